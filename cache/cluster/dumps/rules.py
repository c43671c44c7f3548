"""Decides whether a dump may be loaded. Pure.

A dump may hold a key that was deleted later. It is valid while the cluster has the tombstones of all deletes
since it was written. Members discard a tombstone after `tombstone_lifetime`, but downtime does not count,
because dumps contain tombstones. Dumps therefore stay valid through hours of downtime, whichever host starts
first. A dump written more than `tombstone_lifetime` before the other members stopped is invalid.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DeleteHistory:
    """The period for which the cluster has the tombstones of all deletes.

    Args:
        began_at: the instant at which the cluster started.
        before: seconds before that in which no tombstone was discarded; infinite without earlier runs.
        downtime: the age of the latest dump at the start; 0 without one.
    """

    began_at: float = -math.inf
    before: float = 0.0
    downtime: float = 0.0

    @property
    def is_known(self) -> bool:
        """Whether the member has learned when its cluster started."""
        return self != DeleteHistory()

    def began_stale(self, remembered_since: float) -> bool:
        """Return whether the first dumps are older than the deletes that a later one remembers."""
        return self.began_at - self.downtime < remembered_since < self.began_at

    def reach(self, now: float, lifetime: float) -> float:
        """Return the seconds before `now` for which all tombstones exist, given their `lifetime`."""
        lived = now - self.began_at
        return lived + self.before if lived < lifetime else lifetime


def reach_at_start(found: Iterable[tuple[float, float]]) -> float:
    """Return the seconds of complete delete history for a cluster that starts with these dumps.

    `found` has the age of each dump and the length of its own history. The latest dump decides, because the
    cluster kept running after a much older one was written.
    """
    return sum(min(found, default=(0.0, math.inf)))
