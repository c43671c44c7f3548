"""The sorted keys of one map in one partition. Pure.

The first scan of a large partition builds the order, a slice at a time. Writes keep it up to date while scans
continue. A map that is not scanned costs nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from sortedcontainers import SortedList

from cache.cluster.replication.entries import Entry

IDLE_SECONDS: Final = 30.0
"""Seconds without a scan after which the order is discarded."""

SLICE: Final = 1_000
"""Keys to sort or examine in one iteration of the event loop, which takes one or two milliseconds."""

KEY_BYTES: Final = 10
"""Approximate memory per key, without the key's own bytes. Measured by `benchmarks/bench_query.py`."""


class KeyOrder:
    """A `View` that keeps keys sorted, tombstones included."""

    def __init__(self, entries: Mapping[bytes, Entry], now: float) -> None:
        self._keys: SortedList[bytes] = SortedList()
        self._pending = list(entries)
        self._entries = entries
        self.idle_at = now + IDLE_SECONDS
        self.sorted_count = 0
        """The number of keys that `grow` has processed."""

    @property
    def size_bytes(self) -> int:
        """The approximate memory use."""
        return KEY_BYTES * len(self._keys)

    @property
    def is_complete(self) -> bool:
        """Whether all keys are sorted."""
        return not self._pending

    def grow(self) -> None:
        """Sort another slice of keys."""
        taken = self._pending[-SLICE:]
        del self._pending[-SLICE:]
        present = [key for key in taken if key in self._entries]
        if len(self._keys):
            present = [key for key in present if key not in self._keys]
        self._keys.update(present)
        self.sorted_count += len(taken)

    def changed(self, key: bytes, old: Entry | None, new: Entry | None) -> None:
        """Add a new key, or discard a removed one."""
        if new is None:
            self._keys.discard(key)
        elif old is None and key not in self._keys:
            self._keys.add(key)

    def after(self, after: bytes, prefix: bytes) -> Iterator[bytes]:
        """Yield the keys after `after` in order. A `prefix` selects text and bytes that begin with it."""
        if not prefix:
            yield from self._keys.irange(minimum=after, inclusive=(False, True))
            return
        for start in (b"b" + prefix, b"s" + prefix):
            inclusive = (start > after, True)
            for key in self._keys.irange(minimum=max(start, after), inclusive=inclusive):
                if not key.startswith(start):
                    break
                yield key
