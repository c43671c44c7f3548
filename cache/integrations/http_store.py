"""The stored responses of one URL. A failure of the cache counts as a miss.

The URL's key holds a random generation and the names in `Vary`. The key of each variant depends on both, so
deleting the URL's key invalidates all variants.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from functools import partial
from typing import Any  # Scopes and stored records mix types.

from cache.api import Cache
from cache.integrations import http_rules as rules
from cache.integrations.http_guard import Guard
from cache.integrations.stored import digest

Response = tuple[int, rules.Headers, bytes]
"""(status, headers, body)."""


class Resource:
    """Reads and writes the response to one ASGI request."""

    def __init__(self, cache: Cache[Any], guard: Guard, scope: Mapping[str, Any]) -> None:
        self._cache = cache
        self._guard = guard
        self.request = list(scope["headers"])  # The application may change its scope.
        url = map(scope.get, ("scheme", "root_path", "path", "raw_path", "query_string"))
        self._key = digest(rules.lines(self.request, "host"), *url)

    def _variant(self, generation: str, names: list[str]) -> str:
        # Applications tell an empty header from an absent one, and may read only its first line.
        return digest(generation, *(rules.lines(self.request, name) for name in names))

    async def load(self) -> Response | None:
        """Return the stored response with its `Age`, if the request accepts it."""
        response: Response | None = await self._guard.attempt(self._key, self._load)
        return response

    async def save(self, response: Response) -> None:
        """Store a response for as long as it is fresh."""
        await self._guard.attempt(self._key, partial(self._save, response))

    async def invalidate(self) -> None:
        """Discard all variants of the URL."""
        await self._guard.discard(self._key)

    async def _load(self) -> Response | None:
        index = await self._cache.get(self._key)
        if index and (entry := await self._cache.get_entry(self._variant(*index))):
            status, headers, body, lifetime = entry.value
            age = max(0, lifetime - entry.ttl)
            if rules.is_fresh_enough(self.request, age=age, left=entry.ttl):
                return status, [*headers, (b"age", b"%d" % age)], body
        return None

    async def _save(self, response: Response) -> None:
        status, headers, body = response
        lifetime, names = rules.lifetime(status, headers), rules.vary(headers)
        if (ttl := lifetime - rules.number(rules.field(headers, "age"))) <= 0:
            return
        kept = [[name, value] for name, value in headers if name.lower() != b"age"]
        entry = await self._cache.get_entry(self._key)
        if entry is None or (index := entry.value)[1] != names:
            index = [secrets.token_hex(16), names]
            await self._cache.set(self._key, index, ttl=ttl)
        elif entry.ttl < ttl:  # A `set` could restore a generation that was just invalidated.
            await self._cache.touch(self._key, ttl)
        await self._cache.set(self._variant(*index), [status, kept, body, lifetime], ttl=ttl)
