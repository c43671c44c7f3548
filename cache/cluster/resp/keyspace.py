"""`Keyspace`: the databases of the Redis port, as maps of a host or of a cluster."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Any, Final

from cache.cluster.resp.database import WholeDatabase
from cache.entries import ABSENT, UNKNOWN
from cache.features.all_keys import BATCH_MAX, Scan
from cache.features.drivers import is_blocking
from cache.keys import Key
from cache.store.addresses import IN_SHARD
from cache.store.schema import MAP_SHIFT, PROBE_BITS

if TYPE_CHECKING:
    from cache.backends.maps import Maps
    from cache.features.maps import SharedMap

PLACES: Final = 1 << MAP_SHIFT
"""A cursor is a part of a map and a place in the hash order of its keys. Neither changes for a key, so any
process can continue a scan. Cursors stay below 2^53, so that JavaScript can represent them."""


class Keyspace:
    """The databases, their limit, and the order in which `SCAN` visits their keys.

    Args:
        map_of: returns a handle of a map.
        memory_bytes_max: returns the size at which entries are evicted.
        is_replicated: whether a transaction travels in one message, which limits its size.
    """

    def __init__(
        self,
        maps: Maps,
        map_of: Callable[[str], SharedMap[Any]],
        memory_bytes_max: Callable[[], int],
        *,
        is_replicated: bool,
    ) -> None:
        self.processors = maps.processors
        self._map_of = map_of
        self._backend = maps.backend
        self.memory_bytes_max = memory_bytes_max
        self.is_replicated = is_replicated

    def database(self, name: str) -> WholeDatabase:
        """Return the database in a map."""
        return _Database(self._map_of(name))

    async def page(self, name: str, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Return the next cursor of a map, and at least `count` encoded keys unless there are no more."""
        backend, found = self._backend, list[bytes]()
        parts = backend.parts(name)
        while cursor < len(parts) * PLACES:
            if len(found) >= count:
                return cursor, found
            part, place = divmod(cursor, PLACES)
            scan = Scan(parts[part], place, min(count - len(found), BATCH_MAX), b"")
            pages = [page for _, page in await backend.run_parts([scan])]
            end = min(after or PLACES for _, after in pages)  # Each owner has gone at least so far.
            found += [key for keys, _ in pages for key in keys if self._place_of(name, key) < end]
            cursor += end - place
            await is_blocking()
        return 0, found

    def _place_of(self, name: str, key: bytes) -> int:
        return (self._backend.locate(name, key)[2] & IN_SHARD) << PROBE_BITS

    def random_cursor(self, name: str, rng: Random) -> int:
        """Return any cursor of a map."""
        return rng.randrange(len(self._backend.parts(name)) * PLACES)


class _Database:
    """A map as a `WholeDatabase`."""

    def __init__(self, of: SharedMap[Any]) -> None:  # Any: values of all types
        self.name = of.name
        self._map = of
        self.get, self.get_many, self.exists, self.ttl = of.get, of.get_many, of.exists, of.ttl
        self.set, self.set_many, self.delete_many = of.set, of.set_many, of.delete_many
        self.scan, self.size, self.clear = of.scan, of.size, of.clear
        self.execute, self._execute_together = of.execute, of._execute_together

    def read_counts(self) -> tuple[int, int]:
        return self._map._hits, self._map._misses

    def read_here(self, key: Key, missing: object) -> object:
        value = self._map.read_here(key, ABSENT)
        return missing if value is UNKNOWN else value

    def slot_of(self, key: Key) -> int:
        return self._map._backend.part_of(self._map._at(key))
