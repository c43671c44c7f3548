"""A storage for aiohttp-session."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final  # `AbstractStorage` checks its own options.

from aiohttp import web
from aiohttp_session import AbstractStorage, Session

from cache.api import Cache
from cache.integrations.stored import digest
from cache.values.keys import Ttl

ENDED: Final = "{}"
"""The record of an ended session, as in the storages of aiohttp-session."""


class Storage(AbstractStorage):
    """Stores sessions in a cache.

    Args:
        cache: the cache.
        ttl: the time to live of sessions without `max_age`.
        key_factory: returns the id of a new session.
        options: the options of `aiohttp_session.AbstractStorage`.
    """

    def __init__(
        self,
        cache: Cache[str],
        *,
        ttl: Ttl = "30d",
        key_factory: Callable[[], str] = secrets.token_hex,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._cache = cache.namespace(self.cookie_name)
        self._ttl = ttl
        self._key_factory = key_factory

    async def load_session(self, request: web.Request) -> Session:
        identity = self.load_cookie(request)
        text = await self._cache.get(digest(identity), ENDED) if identity else ENDED
        if text == ENDED:
            # An unknown or ended id is discarded, because an attacker may have chosen it.
            return Session(None, data=None, new=True, max_age=self.max_age)
        data = None
        with suppress(ValueError):
            data = self._decoder(text)
        return Session(identity, data=data, new=False, max_age=self.max_age)

    async def save_session(
        self, request: web.Request, response: web.StreamResponse, session: Session
    ) -> None:
        identity, max_age = str(session.identity or self._key_factory()), session.max_age
        if (session.identity and session.empty) or (max_age is not None and max_age <= 0):
            await self._cache.set(digest(identity), ENDED, ttl="1m")
            identity = ""
        else:
            text = self._encoder(self._get_session_data(session))
            await self._cache.set(digest(identity), text, ttl=max_age or self._ttl)
        self.save_cookie(response, identity, max_age=max_age)
