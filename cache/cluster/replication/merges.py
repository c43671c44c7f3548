"""Reports of merges after a split. Each member reports on the partitions that it owns. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from operator import is_
from typing import Final

from cache.cluster.partitions.table import Table
from cache.cluster.replication.differences import Version
from cache.cluster.replication.messages import KeyVersion

REPORTS_MAX: Final = 16
"""Number of reports to keep. The oldest is discarded first."""


@dataclass(slots=True)
class MergeReport:
    """Counts the versions that this member, as owner, compared while one split healed."""

    table: str
    """The first table that included both sides."""
    compared: int = 0
    """How many entries the other side offered, or this member fetched from it."""
    won: int = 0
    """How many of the compared entries were later than this side's, and replaced them."""
    lost: int = 0
    """How many of the compared entries were not later than this side's."""
    tombstones: int = 0
    """How many of the winning versions were deletes."""
    complete: bool = False
    """Whether all replicas have been filled since the merge began."""


class Merges:
    """Opens a report when two branches of the table merge, and completes it when no replica is missing."""

    def __init__(self) -> None:
        self._reports: deque[MergeReport] = deque(maxlen=REPORTS_MAX)
        self.latest: MergeReport | None = None
        """The report that was opened last, even if it had nothing to merge."""
        self.on_difference: Callable[[str, bytes, Version, Version], None] = lambda *_: None
        """Receives the map, the key and both versions of an entry that differs in a merge or an offer."""

    @property
    def is_merging(self) -> bool:
        """Whether a merge is in progress."""
        return self.latest is not None and not self.latest.complete

    def compare(self, mine: Sequence[KeyVersion], theirs: Sequence[KeyVersion]) -> None:
        """Report the keys of which both sides have a version, but not the same one."""
        here = {(one.map, one.key): (one.hlc, one.origin) for one in mine}
        for other in theirs:
            version = (other.hlc, other.origin)
            if (held := here.get((other.map, other.key), version)) != version:
                self.on_difference(other.map, other.key, held, version)

    def reports(self) -> list[MergeReport]:
        """Return the reports, oldest first."""
        return list(self._reports)

    def follow(self, old: Table, new: Table) -> MergeReport | None:
        """Process an adopted table; return the report that it completes, if any."""
        current = self._reports[-1] if self._reports else None
        if current is not None and not current.complete:
            if any(row.joining for row in new.rows):
                return None
            current.complete = True
            if current.compared:
                return current
            self._reports.pop()  # Every epoch changed, but there was nothing to merge.
        elif may_join_branches(old, new):
            self.latest = MergeReport(str(new.id))
            self._reports.append(self.latest)
        return None

    def count(self, *, won: int, lost: int, tombstones: int) -> None:
        """Add to the report of the merge in progress, if there is one."""
        if self._reports and not self._reports[-1].complete:
            report = self._reports[-1]
            report.compared += won + lost
            report.won += won
            report.lost += lost
            report.tombstones += tombstones


def may_join_branches(old: Table, new: Table) -> bool:
    """Return whether every partition has a new epoch, as in a table that joins two branches."""
    if any(map(is_, old.rows, new.rows)):
        return False
    latest = max((row.epoch for row in old.rows), default=0)
    return old.id.version > 0 and all(row.epoch > latest for row in new.rows)
