"""A cache of decoded values that were recently read on their owner, under the caller's keys. Pure.

Reading a replica encodes the key, hashes it twice and walks tables that are rarely in the processor's caches.
A value in this cache takes one lookup. Rules:

* A value stays only while its replica is served and holds the same entry. `PartitionReplica` removes the
  value *before* it replaces the entry. `ReplicationService.refresh_serving` clears the cache before a
  partition stops being served.
* Only the node's thread adds values, atomically with its read of the replica. Any thread may read them.
* Only immutable values are cached, so that all readers can share one object.
* The entries that are published to siblings follow the first rule, too, so this class withdraws them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final

from cache.cluster.replication.entries import Entry
from cache.cluster.shared_reads.cells import CellWriter

VALUE_BYTES_MAX: Final = 4096
"""Largest encoded value to cache. For larger ones, the memory costs more than decoding does."""

OVERHEAD_BYTES: Final = 260
"""Memory of a value besides its key and its bytes: objects, an instant, its share of the dictionary."""

TURNS: Final = 8
"""Once the limit has been reached, only one in this many reads is cached. Keys that are read once then cost
little, and do not displace frequently read ones.
"""

SHARED: Final = frozenset({bytes, str, int, float, bool})
"""Immutable types, whose values readers can share. A tuple would be mistaken for (value, expiry)."""

TEXT: Final = b"s"


class RecentReads:
    """Caches decoded values of the keys that one member owns, and withdraws their cells from shared memory.

    Args:
        limit: approximate bytes. Reaching the limit clears the cache, which `clear_count` counts.
        is_node_thread: returns whether the caller runs in the node's thread.
    """

    __slots__ = (
        "_is_node_thread",
        "_limit",
        "_maps",
        "_passed",
        "_turns",
        "cells",
        "clear_count",
        "size_bytes",
    )

    def __init__(self, limit: int, is_node_thread: Callable[[], bool] = lambda: True) -> None:
        self._limit = limit
        self._is_node_thread = is_node_thread
        self._maps: dict[str, dict[str, object]] = {}
        self._passed = 0
        self._turns = 1
        self.size_bytes = 0
        """Approximate memory in use."""
        self.clear_count = 0
        """How often the limit was reached."""
        self.cells: CellWriter | None = None
        """The entries in shared memory, once a sibling reads them."""

    def of(self, map_name: str) -> dict[str, object]:
        """Return the values of a map by key, always in the same dictionary. Do not modify it.

        A value that expires is stored as `(value, instant)`, and is valid only before that instant.
        """
        return self._maps.setdefault(map_name, {})

    def keep(self, map_names: Collection[str]) -> None:
        """Discard the maps that are not in `map_names`, when they outnumber the rest."""
        if len(self._maps) > 2 * len(map_names):
            self.clear()
            self._maps = {name: kept for name, kept in self._maps.items() if name in map_names}

    def sample_read(self) -> bool:
        """Count a read, and return whether its value should be cached."""
        self._passed += 1
        if self._passed < self._turns:
            return False
        self._passed = 0
        return self._is_node_thread()

    def note(self, map_name: str, key: bytes, value: object, entry: Entry) -> bool:
        """Cache the value of an entry that is being served; return whether it was added.

        Use `PartitionReplica.cache_read`, which also arranges for the value's removal.
        """
        raw, values = entry.value, self.of(map_name)
        if raw is None or type(value) not in SHARED or len(raw) > VALUE_BYTES_MAX:
            return False
        text = key[1:].decode()
        size = OVERHEAD_BYTES + len(key) + len(raw)
        if text in values or size > self._limit:
            return False
        if self.size_bytes + size > self._limit:
            self.clear()
            self.clear_count += 1
            self._turns = TURNS
        self.size_bytes += size
        values[text] = value if entry.expires_at == math.inf else (value, entry.expires_at)
        return True

    def discard(self, map_name: str, key: bytes, entry: Entry) -> None:
        """Remove the value and the cell of a key whose entry is about to be replaced or removed."""
        if self.cells is not None:
            self.cells.withdraw(map_name, key)
        values, raw = self._maps.get(map_name), entry.value
        if not values or raw is None or key[:1] != TEXT:
            return
        try:
            value = values.pop(key[1:].decode(), None)
        except UnicodeDecodeError:  # From a peer; no caller has such a key.
            return
        if value is not None:
            self.size_bytes -= OVERHEAD_BYTES + len(key) + len(raw)

    def stop_serving(self) -> None:
        """Remove all values and published entries, because a partition is about to stop being served."""
        if self.cells is not None:
            self.cells.clear()
        self.clear()

    def clear(self) -> None:
        """Remove all values. The cells stay valid."""
        for values in self._maps.values():
            values.clear()
        self.size_bytes = 0
