"""`Spread`: draws the maps of a shard in proportion to their bytes, at the same cost for any number."""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate
from typing import Final

from cache.store.addresses import DATABASE
from cache.store.records import Run

MAPS_PER_USE: Final = 8
"""A reading of the sizes serves one `draw` for each so many maps."""


class Spread:
    """The sizes of a shard's maps, as they were a few draws ago."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._names: list[str] = []
        self._ends: list[int] = []
        self._uses = 0

    @property
    def has_many(self) -> bool:
        """Whether the maps are so many that each may have only a few entries."""
        return len(self._names) > MAPS_PER_USE

    def draw(self, chance: float, spares_databases: bool) -> str:
        """Return a map, or "" if none has an entry."""
        if self._uses <= 0:
            found = self._run("select name, bytes from maps where number and bytes").fetchall()
            found = [one for one in found if not (spares_databases and one[0].startswith(DATABASE))]
            self._names = [name for name, _ in found]
            self._ends = list(accumulate(size for _, size in found))
            self._uses = len(found) // MAPS_PER_USE
        self._uses -= 1
        return (
            self._names[bisect_right(self._ends, int(chance * self._ends[-1]))]
            if self._ends
            else ""
        )
