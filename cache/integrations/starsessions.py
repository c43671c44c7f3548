"""A store for starsessions, which gives Starlette and FastAPI server-side sessions."""

from __future__ import annotations

from starsessions import SessionStore

from cache.api import Cache
from cache.integrations.stored import digest
from cache.values.durations import DEFAULT
from cache.values.keys import Ttl


class Store(SessionStore):
    """Stores sessions in a cache. `ttl` applies to sessions that last until the browser closes."""

    def __init__(self, cache: Cache[bytes], *, ttl: Ttl = "30d") -> None:
        self._cache = cache.namespace("starsessions", ttl=ttl)

    async def read(self, session_id: str, lifetime: int) -> bytes:
        return await self._cache.get(digest(session_id), b"")

    async def write(self, session_id: str, data: bytes, lifetime: int, ttl: int) -> str:
        await self._cache.set(digest(session_id), data, ttl=max(ttl, 1) if lifetime else DEFAULT)
        return session_id

    async def remove(self, session_id: str) -> None:
        await self._cache.delete(digest(session_id))
