"""Keeps an owner from evicting a key until every holder has its writes. Pure.

A new owner fetches an operation record only together with an entry. An early eviction would separate the
two, and a write could take effect twice:

1. An increment reaches the store and the second backup, while the first backup lags.
2. The owner evicts the key, and so does the second backup. Then the owner dies.
3. The first backup is promoted. It finds no entry to fetch, loads the row, and runs the retry again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from cache.cluster.replication.differences import Key
from cache.cluster.replication.entries import Entry


class Pins:
    """The keys of one partition that must not be evicted yet.

    Args:
        on_unblocked: called when a pin ends, if an eviction has stopped at a pin since the last call.
    """

    __slots__ = ("_counts", "_has_blocked", "_keys", "_on_unblocked")

    def __init__(self, on_unblocked: Callable[[], None]) -> None:
        self._on_unblocked = on_unblocked
        self._keys: dict[object, Sequence[Key]] = {}
        self._counts: dict[Key, int] = {}
        """The number of writes that pin each key."""
        self._has_blocked = False

    def add(self, write: object, keys: Sequence[Key]) -> None:
        """Pin `keys` until `write` is discarded."""
        self._keys[write] = keys
        for key in keys:
            self._counts[key] = self._counts.get(key, 0) + 1

    def discard(self, write: object) -> None:
        """End the pins of `write`, if it has any."""
        keys = self._keys.pop(write, ())
        for key in keys:
            if count := self._counts.pop(key) - 1:
                self._counts[key] = count
        if keys and self._has_blocked:
            self._has_blocked = False
            self._on_unblocked()

    def until_pinned(
        self, map_name: str, entries: Iterable[tuple[bytes, Entry]]
    ) -> Iterator[tuple[bytes, Entry]]:
        """Yield the entries before the first pinned one. Skipping pins would take quadratic time."""
        for item in entries:
            if (map_name, item[0]) in self._counts:
                self._has_blocked = True
                return
            yield item
