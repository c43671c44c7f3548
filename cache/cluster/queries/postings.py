"""The sorted values of one indexed field in one partition, each with its key. Pure.

Small indexes use a plain list. Most of the default 1024 partitions hold few keys, and a `SortedList` for each
would give the garbage collector many more objects to visit.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Sequence
from typing import Any, Final

from sortedcontainers import SortedList

Posting = tuple[int, Any, bytes]
"""(number of the value's type, value, key)."""

FEW: Final = 1_000
"""A plain list is fast enough up to this length, because an insertion takes less than a microsecond."""


class Postings:
    """One index of one partition."""

    __slots__ = ("_few", "_many", "names", "pending")

    def __init__(self, names: tuple[str, ...], keys: Iterable[bytes]) -> None:
        self.names = names
        """The path to the field."""
        self.pending: list[bytes] | None = list(keys)
        """Keys that remain to be indexed; None when the index is complete."""
        self._few: list[Posting] = []
        self._many: SortedList[Posting] | None = None
        """Replaces `_few` once there are more than `FEW` postings."""

    def take(self, count: int) -> Sequence[bytes]:
        """Remove and return up to `count` keys that remain to be indexed."""
        if self.pending is None:
            return ()
        taken = self.pending[-count:]
        del self.pending[-count:]
        if not self.pending:
            self.pending = None
        return taken

    def __contains__(self, posting: Posting) -> bool:
        if self._many is not None:
            return posting in self._many
        at = bisect_left(self._few, posting)
        return at < len(self._few) and self._few[at] == posting

    def add(self, posting: Posting) -> None:
        """Add a posting, which must be new."""
        if self._many is None:
            insort(self._few, posting)
            self._divide()
        else:
            self._many.add(posting)

    def update(self, postings: Iterable[Posting]) -> None:
        """Add postings, which must be new."""
        if self._many is None:
            self._few.extend(postings)
            self._few.sort()
            self._divide()
        else:
            self._many.update(postings)

    def _divide(self) -> None:
        if len(self._few) > FEW:
            self._many, self._few = SortedList(self._few), []

    def remove(self, posting: Posting) -> None:
        """Remove a posting, which must be present."""
        if self._many is None:
            del self._few[bisect_left(self._few, posting)]
        else:
            self._many.remove(posting)

    def before(self, least: tuple[Any, ...]) -> int:
        """Return how many postings are less than `least`, a posting or a prefix of one."""
        if self._many is None:
            return bisect_left(self._few, least)
        return self._many.bisect_left(least)

    def up_to(self, last: Posting) -> int:
        """Return how many postings are less than or equal to `last`."""
        return (
            bisect_right(self._few, last) if self._many is None else self._many.bisect_right(last)
        )

    def between(self, start: int, end: int) -> Iterable[Posting]:
        """Return the slice `start:end` of the postings."""
        return self._few[start:end] if self._many is None else self._many.islice(start, end)
