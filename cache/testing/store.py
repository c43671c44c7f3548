"""A store for tests of maps that load and write through."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from cache.cluster.config import MapStore
from cache.values.keys import Key


class RecordingStore(MapStore):
    """An in-memory database that records its calls. All members of a test share one instance.

    Args:
        compares: whether to ignore a write whose version is lower than the stored one.
    """

    def __init__(self, *, compares: bool = False) -> None:
        self.compares = compares
        self.reset()

    def reset(self) -> None:
        """Discard all rows, recorded calls and injected faults."""
        self.rows: dict[Key, Any] = {}  # Any: values of the map, here and below
        self.versions: dict[Key, int] = {}
        self.loads: list[list[Key]] = []
        """Keys of each call that loads."""
        self.writes: list[dict[Key, Any]] = []
        """The items of each applied write call. None stands for a delete."""
        self.is_down = False
        """Whether every call fails."""
        self.before = self.after = 0.0
        """Seconds that a call takes before its effect, and that a write takes after it."""

    async def load_many(self, keys: list[Key]) -> Mapping[Key, Any]:
        """Record the call and return the rows that exist."""
        self.loads.append(keys)
        await self._begin()
        return {key: self.rows[key] for key in keys if key in self.rows}

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        """Record the call and store the rows."""
        await self._begin()
        self.writes.append(dict(items))
        for key, value in items.items():
            self._put(key, value, versions[key])
        await asyncio.sleep(self.after)

    async def delete_many(self, versions: Mapping[Key, int]) -> None:
        """Record the call and delete the rows."""
        await self._begin()
        self.writes.append(dict.fromkeys(versions))
        for key, version in versions.items():
            self._put(key, None, version)
        await asyncio.sleep(self.after)

    async def _begin(self) -> None:
        await asyncio.sleep(self.before)
        if self.is_down:
            raise OSError("the database is down")

    def _put(self, key: Key, value: Any, version: int) -> None:
        if self.compares and version < self.versions.get(key, 0):
            return
        self.versions[key] = version
        if value is None:
            self.rows.pop(key, None)
        else:
            self.rows[key] = value

    def last(self, key: Key) -> Any:
        """Return the value of the last recorded write of `key`."""
        return next(write[key] for write in reversed(self.writes) if key in write)
