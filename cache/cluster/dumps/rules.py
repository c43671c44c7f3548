"""When a dump counts, and when a cluster that starts may serve. Pure.

A dump may hold a key that was deleted after it was written. It counts as long as the cluster remembers every
delete since then. Members forget a delete after `tombstone_lifetime`, but not while nobody runs: dumps have
the deletes, too. So after a stop of hours every dump counts, whichever host starts first. One that was
written more than `tombstone_lifetime` before the others stopped does not.

Hosts that stopped together may each have a copy of everything. None of them can know whether another one ran
again since. So only a host that was the last one starts by itself, and any other waits for a second one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

UNSETTLED: Final = -1


@dataclass(frozen=True, slots=True)
class Memory:
    """How far back the cluster remembers every delete.

    Args:
        began_at: instant at which it started, after nobody had run.
        before: seconds before, in which earlier runs forgot no delete; infinite if there were none.
        downtime: age of the latest dump that it started with; 0 without one.
    """

    began_at: float = -math.inf
    before: float = 0.0
    downtime: float = 0.0

    def began_stale(self, remembered_since: float) -> bool:
        """Return whether the first dumps are older than the deletes that a later one remembers."""
        return self.began_at - self.downtime < remembered_since < self.began_at

    def reach(self, now: float, lifetime: float) -> float:
        """Return the seconds up to now in which no delete was forgotten; `lifetime` is that of tombstones."""
        lived = now - self.began_at
        return lived + self.before if lived < lifetime else lifetime


def reach_at_start(found: Iterable[tuple[float, float]]) -> float:
    """Return how far back a cluster remembers that starts with these dumps.

    `found` has the age of each, and for how long before its cluster had forgotten no delete. The latest one
    says it: what is much older was written by a member whose cluster went on without it.
    """
    return sum(min(found, default=(0.0, math.inf)))


@dataclass(frozen=True, slots=True)
class StartState:
    """How far a member is with its start."""

    is_open: bool
    """It holds data, and serves its application."""
    is_loading: bool
    """It has dumps whose entries are not with their owners yet."""
    whole: frozenset[int] | None
    """Partitions of which its dumps have complete copies; None if it found no dump."""
    was_last: bool = False
    """The writers of its dumps owned all partitions."""
    settled_version: int = 0
    """`epoch_of` its table; `UNSETTLED` while entries are on the way to their owners."""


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
    """Return whether a member may begin to serve, going by itself and all others.

    Not while somebody loads. And if nobody serves yet, not before the dumps that were found are all there
    are: what is missing in them is on hosts that have not started.
    """
    if any(one.is_loading for one in members):
        return False
    found = [one.whole for one in members if one.whole is not None]
    is_served = any(one.is_open for one in members)
    is_complete = len(frozenset().union(*found)) >= partition_count
    return is_served or not found or (is_complete and knows_last_run(members))
