"""Keeps an owner from evicting a key until every holder has its writes.

A new owner fetches an operation record only together with an entry. An early eviction would separate the
two, and a write could take effect twice:

1. An increment reaches the store and the second backup, while the first backup lags.
2. The owner evicts the key, and so does the second backup. Then the owner dies.
3. The first backup is promoted. It finds no entry to fetch, loads the row, and runs the retry again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from cache.cluster.replication.differences import Key
from cache.cluster.replication.entries import Entry


class Pin(NamedTuple):
    """The keys of one pending write."""

    keys: Sequence[Key]
    bounded_bytes: int
    """Memory of its entries in maps that have their own limit."""


class Pins:
    """The keys of one partition that must not be evicted yet.

    Args:
        trim_soon: called when `ended` gets its first pin. It schedules the postponed evictions.
    """

    __slots__ = ("_counts", "_trim_soon", "bounded_bytes", "ended")

    def __init__(self, trim_soon: Callable[[], None]) -> None:
        self._trim_soon = trim_soon
        self._counts: dict[Key, int] = {}
        """The number of writes that pin each key."""
        self.bounded_bytes = 0
        """Memory that the limits of maps may still free. The member's limit evicts no other map for it."""
        self.ended: list[Pin] = []
        """The pins that were removed since `mark_trimmed`. They still count in `bounded_bytes`."""

    def __contains__(self, key: Key) -> bool:
        return key in self._counts

    def add(self, pin: Pin) -> None:
        """Keep the keys of `pin` until `remove`."""
        self.bounded_bytes += pin.bounded_bytes
        for key in pin.keys:
            self._counts[key] = self._counts.get(key, 0) + 1

    def remove(self, pin: Pin) -> None:
        """End a pin, and schedule the evictions that it may have postponed."""
        for key in pin.keys:
            if count := self._counts.pop(key) - 1:
                self._counts[key] = count
        self.ended.append(pin)
        if len(self.ended) == 1:
            self._trim_soon()

    def mark_trimmed(self) -> int:
        """Let the entries of the ended pins count toward the member's limit; return their bytes."""
        size = sum(pin.bounded_bytes for pin in self.ended)
        self.bounded_bytes -= size
        self.ended.clear()
        return size

    def until_pinned(
        self, map_name: str, entries: Iterable[tuple[bytes, Entry]]
    ) -> Iterator[tuple[bytes, Entry]]:
        """Yield the entries before the first pinned one. Skipping pins would take quadratic time."""
        for item in entries:
            if (map_name, item[0]) in self._counts:
                return
            yield item
