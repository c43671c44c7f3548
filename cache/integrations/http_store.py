"""The stored responses of one URL. A failure of the cache counts as a miss.

The URL's key holds a random generation and the names in `Vary`. The key of each variant depends on both, so
deleting the URL's key invalidates all variants.

A response is stored only under a generation that no invalidation has followed since its request began.
That is the one that the request has read, or one that is named after its reservation of the URL's key.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from functools import partial
from typing import Any  # Scopes and stored records mix types.

from cache.api import Cache
from cache.features.loads.operations import EndLoad, ReserveLoad, StoreReserved
from cache.integrations import http_rules as rules
from cache.integrations.http_guard import HttpGuard
from cache.integrations.stored import digest

Response = tuple[int, rules.Headers, bytes]
"""(status, headers, body)."""

Index = list[Any]
"""[generation, names in `Vary`]."""


class Resource:
    """Reads and writes the response to one ASGI request."""

    def __init__(self, cache: Cache[Any], guard: HttpGuard, scope: Mapping[str, Any]) -> None:
        self._cache = cache
        self._guard = guard
        self.request = list(scope["headers"])  # The application may change its scope.
        url = map(scope.get, ("scheme", "root_path", "path", "raw_path", "query_string"))
        self._key = digest(rules.lines(self.request, "host"), *url)
        self._index: Index | None = None
        """The value of the URL's key before the application ran."""
        self._right = 0
        """The reservation of that key, or 0."""

    def _variant(self, generation: str, names: list[str]) -> str:
        # Applications tell an empty header from an absent one, and may read only its first line.
        return digest(generation, *(rules.lines(self.request, name) for name in names))

    async def load(self) -> Response | None:
        """Return the stored response with its `Age` if the request accepts it, or else prepare `save`."""
        response: Response | None = await self._guard.attempt(self._key, self._load)
        return response

    async def save(self, response: Response) -> None:
        """Store a response for as long as it is fresh."""
        await self._guard.attempt(self._key, partial(self._save, response))

    def release(self) -> None:
        """End a reservation that `save` has not used."""
        right, self._right = self._right, 0
        if right:
            self._cache._handle.backend.send(EndLoad(self._cache._view.at(self._key), right, 0))

    async def invalidate(self) -> None:
        """Discard all variants of the URL."""
        await self._guard.discard(self._key)

    async def _load(self) -> Response | None:
        index = self._index = await self._cache.get(self._key)
        if index and (entry := await self._cache.get_entry(self._variant(*index))):
            status, headers, body, lifetime = entry.value
            age = max(0, lifetime - entry.ttl)
            if rules.is_fresh_enough(self.request, age=age, left=entry.ttl):
                return status, [*headers, (b"age", b"%d" % age)], body
        backend, at = self._cache._handle.backend, self._cache._view.at(self._key)
        if self._cache._handle.database is None:
            self._right = await backend.run(ReserveLoad(at, backend.random.getrandbits(63) | 1))
        return None

    async def _save(self, response: Response) -> None:
        status, headers, body = response
        lifetime, names = rules.lifetime(status, headers), rules.vary(headers)
        if (ttl := lifetime - rules.number(rules.field(headers, "age"))) <= 0:
            return
        kept = [[name, value] for name, value in headers if name.lower() != b"age"]
        if index := await self._current_index(names, ttl):
            await self._cache.set(self._variant(*index), [status, kept, body, lifetime], ttl=ttl)

    async def _current_index(self, names: list[str], ttl: float) -> Index | None:
        """Return the index of this response, and keep that for `ttl`. Return None if it may be outdated."""
        # Concurrent requests share a reservation, and so the generation that the first of them stores.
        reserved = [digest(self._right, names), names] if self._right else None
        if reserved and (self._index is None or self._index[1] != names):
            if await self._store_reserved(reserved, ttl):
                return reserved
        entry = await self._cache.get_entry(self._key)
        if entry is None or entry.value[1] != names:
            # A reservation also ends by its age. With an empty generation, the next request needs none.
            await self._cache.set(self._key, [secrets.token_hex(16), names], ttl=ttl)
        elif entry.value in (self._index, reserved):
            if entry.ttl < ttl:  # A `set` could restore a generation that was just invalidated.
                await self._cache.touch(self._key, ttl)
            return list(entry.value)
        return None

    async def _store_reserved(self, index: Index, ttl: float) -> bool:
        handle, at = self._cache._handle, self._cache._view.at(self._key)
        right, self._right = self._right, 0
        raw = handle.encode(self._key, index)
        return await handle.backend.run(StoreReserved(at, right, 0, raw, ttl, stores=True))
