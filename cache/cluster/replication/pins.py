"""Keeps an owner from evicting a key until every holder has its writes.

A new owner fetches an operation record only together with an entry. An early eviction would separate the
two, and a write could take effect twice:

1. An increment reaches the store and the second backup, while the first backup lags.
2. The owner evicts the key, and so does the second backup. Then the owner dies.
3. The first backup is promoted. It finds no entry to fetch, loads the row, and runs the retry again.

With several holders, a write without a record also pins its key, such as a reload or an idle expiry. A later
removal or transaction relies on that write, so a backup that gets their record must lose the older value.

A pin hardly changes the choice of victims. The eviction of a pinned victim is *deferred*: its entry stops
counting toward the limits at once, and is dropped when the pin ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice

from cache.cluster.replication.differences import Key
from cache.cluster.replication.entries import Entry, weight
from cache.cluster.replication.messages import KeyVersion


class Pins:
    """The pinned keys of one partition, and their deferred evictions.

    Args:
        on_due: called when the first eviction becomes due. It must schedule a call of `take_due`.
    """

    __slots__ = ("_counts", "_due", "_loads", "_on_due", "deferred")

    def __init__(self, on_due: Callable[[], None]) -> None:
        self._on_due = on_due
        self._counts: dict[Key, int] = {}
        """The number of writes that pin each key."""
        self.deferred: dict[str, dict[bytes, Entry]] = {}
        """The victims of each map that are still stored."""
        self._loads: Counter[tuple[str | None, bool]] = Counter()
        self._due: list[Key] = []

    def __contains__(self, key: Key) -> bool:
        return key in self._counts

    def add(self, keys: Iterable[Key]) -> None:
        """Pin the keys of one write."""
        for key in keys:
            self._counts[key] = self._counts.get(key, 0) + 1

    def remove(self, keys: Iterable[Key]) -> None:
        """End the pins of one write."""
        for name, key in keys:
            if count := self._counts.pop((name, key)) - 1:
                self._counts[name, key] = count
            elif key in self.deferred.get(name, ()):
                self._due.append((name, key))
                if len(self._due) == 1:
                    self._on_due()

    def defer(self, name: str, key: bytes, entry: Entry) -> None:
        """Evict a pinned entry when its last pin ends."""
        self.deferred.setdefault(name, {})[key] = entry
        self._count(name, key, entry, 1)

    def cancel(self, name: str, key: bytes) -> Entry | None:
        """Cancel the deferred eviction of a key, and return its entry if it had one."""
        if (entry := self.deferred.get(name, {}).pop(key, None)) is not None:
            self._count(name, key, entry, -1)
            if not self.deferred[name]:
                del self.deferred[name], self._loads[name, True], self._loads[name, False]
        return entry

    def cancel_if_replaced(self, name: str, key: bytes, held: Entry | None) -> None:
        """Cancel the deferred eviction of a key unless its current entry `held` is still the victim."""
        if self.deferred.get(name, {}).get(key) is not held:
            self.cancel(name, key)

    def take_due(self) -> list[KeyVersion]:
        """Return the victims whose pins have ended. They count toward the limits again."""
        due, self._due = self._due, []
        ended = [(key, self.cancel(*key)) for key in due if key not in self]
        return [KeyVersion(*key, *entry.version) for key, entry in ended if entry is not None]

    def deferred_load(self, name: str | None, *, is_count: bool) -> int:
        """Return the live entries or the bytes of a map's deferred victims, or all their bytes for None."""
        return self._loads[name, is_count]

    def without_deferred(
        self, name: str, entries: Iterable[tuple[bytes, Entry]]
    ) -> Iterable[tuple[bytes, Entry]]:
        """Skip the deferred victims in a map's order of eviction. Almost all of them are at its start."""
        if (victims := self.deferred.get(name)) is None:
            return entries
        return (item for item in islice(entries, len(victims), None) if item[0] not in victims)

    def _count(self, name: str, key: bytes, entry: Entry, sign: int) -> None:
        self._loads[name, True] += sign * (entry.value is not None)
        for scope in (name, None):
            self._loads[scope, False] += sign * weight(key, entry)
