"""Decides whether a dump may be loaded, and when a starting cluster may serve. Pure.

A dump may hold a key that was deleted later. It is valid while the cluster has the tombstones of all deletes
since it was written. Members discard a tombstone after `tombstone_lifetime`, but downtime does not count,
because dumps contain tombstones. Dumps therefore stay valid through hours of downtime, whichever host starts
first. A dump written more than `tombstone_lifetime` before the other members stopped is invalid.

Hosts that stopped together may each have all partitions, and none knows whether another has run since. Only a
host that stopped last therefore starts alone. Any other waits for a second host.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

UNSETTLED: Final = -1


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


@dataclass(frozen=True, slots=True)
class StartState:
    """The progress of one member's start."""

    is_open: bool
    """Whether the member holds data and serves its application."""
    is_loading: bool
    """Whether the member has dumps whose entries have not reached their owners."""
    whole: frozenset[int] | None
    """Partitions that the member's dumps contain completely; None if it found no dump."""
    was_last: bool = False
    """Whether the writers of the member's dumps owned all partitions."""
    settled_version: int = 0
    """`epoch_of` the member's table, or `UNSETTLED` while entries are moving to their owners."""


def knows_last_run(members: Sequence[StartState]) -> bool:
    """Return whether these members may judge dumps without waiting for another host."""
    found = [one for one in members if one.is_loading or one.whole is not None]
    return len(found) != 1 or found[0].was_last


def is_merging(members: Sequence[StartState]) -> bool:
    """Return whether nobody serves yet, and loaded entries may not be with their owners.

    Hosts that start together can form several clusters and load their dumps there. The merge of these
    clusters may make an empty replica the owner's, until the replicas have been compared.
    """
    if any(one.is_open for one in members) or all(one.whole is None for one in members):
        return False
    versions = {one.settled_version for one in members}
    return len(versions) > 1 or UNSETTLED in versions


def may_open(members: Sequence[StartState], partition_count: int) -> bool:
    """Return whether a member may start serving, given its own state and that of all others.

    It must wait while any member is loading. If no member serves yet, it must also wait until the dumps cover
    all partitions, because the missing ones are on hosts that have not started.
    """
    if any(one.is_loading for one in members):
        return False
    found = [one.whole for one in members if one.whole is not None]
    is_served = any(one.is_open for one in members)
    is_complete = len(frozenset().union(*found)) >= partition_count
    return is_served or not found or (is_complete and knows_last_run(members))
