"""`Keyspace`: the databases of the Redis port, as maps of a host or of a cluster."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

from cache.features.all_keys import BATCH_MAX
from cache.features.drivers import is_blocking
from cache.features.entries.wide import Scan
from cache.features.redis.values import to_key
from cache.store.addresses import IN_SHARD, At
from cache.store.schema import MAP_SHIFT, PROBE_BITS

if TYPE_CHECKING:
    from cache.api import Cache
    from cache.backends.maps import Maps

PLACES: Final = 1 << MAP_SHIFT
"""A cursor is a place in the hash order of a database's keys. That never changes for a key, so any process
can continue a scan. Cursors stay below 2^53, so that JavaScript can represent them."""


class Keyspace:
    """The databases, their limit, and the order in which `SCAN` visits their keys.

    Args:
        map_of: returns a handle of a map.
        memory_bytes_max: returns the size at which entries are evicted.
        is_replicated: whether a transaction travels in one message, which limits its size.
        begin: runs a coroutine until it waits, and returns what it has yielded.
    """

    def __init__(
        self,
        maps: Maps,
        map_of: Callable[[str], Cache[Any]],
        memory_bytes_max: Callable[[], int],
        *,
        is_replicated: bool,
        begin: Callable[[Coroutine[object, None, object]], object] = lambda steps: steps.send(None),
    ) -> None:
        self.processors = maps.processors
        self._map_of = map_of
        self.backend = maps.backend
        self.memory_bytes_max = memory_bytes_max
        self.is_replicated = is_replicated
        self.begin = begin

    def database(self, name: str) -> Cache[Any]:  # Any: in this class, values of all types
        """Return the map of a database."""
        return self._map_of(name)

    def at(self, of: Cache[Any], key: bytes) -> At:
        """Return the address of a client's key, or raise `CodecError` if it is too long."""
        return of._view.at(to_key(key))

    def is_backed(self, of: Cache[Any]) -> bool:
        """Return `has_store`, as far as this process knows without asking."""
        return of._handle.database is not None

    async def has_store(self, of: Cache[Any]) -> bool:
        """Return whether a map has a store."""
        return (
            self.is_backed(of) if not self.is_replicated else bool(await of._handle.find_database())
        )

    def default_ttl(self, of: Cache[Any]) -> float | None:
        """Return the time to live of a key that gets none, or None for that of the map's policy."""
        return of._view.ttl

    def read_counts(self, of: Cache[Any]) -> tuple[int, int]:
        """Return the hits and the misses of the port's clients."""
        return of._handle.hits, of._handle.misses

    async def page(self, name: str, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Return the next cursor of a map, and at least `count` encoded keys unless there are no more."""
        (part,), found = self.backend.parts(name), list[bytes]()
        while cursor < PLACES and len(found) < count:
            scan = Scan(part, cursor, min(count - len(found), BATCH_MAX), b"")
            ((_, (keys, after)),) = await self.backend.run_parts([scan])
            found, cursor = found + keys, after or PLACES
            await is_blocking()
        return cursor if cursor < PLACES else 0, found

    def cursor_of(self, name: str, key: bytes) -> int:
        """Return the cursor at which a scan meets a key."""
        return (self.backend.locate(name, key)[2] & IN_SHARD) << PROBE_BITS
