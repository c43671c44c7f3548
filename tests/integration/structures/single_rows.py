"""A store without batch methods."""

from __future__ import annotations

from cache.cluster import MapStore
from cache.keys import Key
from cache.testing import RecordingStore


class SingleRows(MapStore):
    """Gives `rows` one call per key, so that a batch takes many steps."""

    def __init__(self, rows: RecordingStore) -> None:
        self._rows = rows

    async def load(self, key: Key) -> object:
        return await self._rows.load(key)

    async def store(self, key: Key, value: object, version: int) -> None:
        await self._rows.store(key, value, version)

    async def delete(self, key: Key, version: int) -> None:
        await self._rows.delete(key, version)
