"""Chooses the voters of a group from the live members. Pure.

The leader turns the choice into a configuration change, which needs a majority. A wrong view of the live
members can therefore cost a replica, but never cause two leaders. The rules, in order:

1. A live voter that is not leaving keeps its vote.
2. Free seats go to members in zones without a voter first, then on hosts without one. Learners come before
   other members, because they have the log already.
3. A leaving voter is removed at once, provided that another member stays. With disks, another member
   must take its seat (`keeps_seats`). A gone or long-dead voter is removed when it is replaced,
   or when there are too many voters.
4. Live voters are a majority of the result. Dead voters are removed as far as that requires.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, Literal

from cache.cluster.raft.messages import ReplicaId

SIZES: Final = ((30, 7), (5, 5), (3, 3), (1, 1))
"""Pairs of minimum member count and voter count for "auto". Two members have one voter, because two voters
would stop when either fails.
"""

VOTERS_KEPT: Final = 3
"""Dead members do not shrink a group below this number of voters."""


class Fate(Enum):
    """The state of a voter's member."""

    LIVE = "live"
    MISSING = "missing"
    """Dead for less than `ConsistentConfig.replace_after`."""
    DEAD = "dead"
    GONE = "gone"
    """The member restarted without the voter's log."""
    LEAVING = "leaving"
    """Live, but leaving the cluster."""


@dataclass(frozen=True, slots=True)
class Voter:
    """A current voter."""

    replica: ReplicaId
    member_id: str
    """Id of the voter's member; the replica id if that member is not live."""
    fate: Fate


@dataclass(frozen=True, slots=True)
class VoterCandidate:
    """A live member that may vote and is not leaving."""

    member_id: str
    zone: str | None = None
    host: str | None = None
    learns: bool = False
    """Whether the member is already a learner."""


@dataclass(frozen=True, slots=True)
class VoterPlan:
    """The voters that a group should have."""

    keep: tuple[ReplicaId, ...]
    """The current voters that stay."""
    add: tuple[str, ...] = ()
    """Ids of the members to add. Each needs the log first."""


def target_size(member_count: int, wanted: Literal["auto"] | int) -> int:
    """Return the number of voters for `member_count` members: odd, or 0 without members."""
    auto = next((size for least, size in SIZES if member_count >= least), 0)
    if wanted == "auto":
        return auto
    return wanted if member_count >= wanted else min(auto, wanted)


def keeps_seats(voter_count: int, wanted: Literal["auto"] | int, *, has_disk: bool) -> bool:
    """Return whether a leaving voter keeps its seat unless another member takes it.

    A log on disk can return, and the others may be about to stop, too. A smaller group would then survive
    fewer lost disks than after a crash. Only a lower `wanted` shows that the operator intends that.
    """
    return has_disk and (wanted == "auto" or voter_count <= wanted)


def choose(
    voters: Sequence[Voter],
    candidates: Sequence[VoterCandidate],
    wanted: Literal["auto"] | int = "auto",
    *,
    has_disk: bool = False,
) -> VoterPlan:
    """Return the voters that the group should have.

    Args:
        voters: the current voters; empty for a new group.
        candidates: all members that may vote, including current voters, in any order.
        wanted: `ConsistentConfig.voters`.
        has_disk: whether the logs outlive their processes.
    """
    living = [voter for voter in voters if voter.fate in (Fate.LIVE, Fate.LEAVING)]
    if voters and len(living) * 2 <= len(voters):
        return VoterPlan(tuple(voter.replica for voter in voters))  # No quorum for a change.
    live = [voter for voter in voters if voter.fate is Fate.LIVE]
    missing = [voter for voter in voters if voter.fate is Fate.MISSING]
    lost = [voter for voter in voters if voter.fate in (Fate.DEAD, Fate.GONE)]
    leaving = [voter for voter in voters if voter.fate is Fate.LEAVING]
    if leaving and keeps_seats(len(voters), wanted, has_disk=has_disk):
        add = _seat(candidates, live, len(lost) + len(leaving))
        replaced = [*lost, *leaving][: len(add)]
        return VoterPlan(tuple(v.replica for v in voters if v not in replaced), add)
    target = target_size(len(candidates), wanted)
    spared, add = _fill(candidates, live, missing, target)
    if not live and not add:
        return VoterPlan(tuple(voter.replica for voter in voters))
    here = len(live) + len(add)
    size = max(target, min(len(voters), VOTERS_KEPT))
    away = [*spared, *lost[: max(0, size - here - len(spared))]]
    kept = [*live, *away[: here - 1]]
    return VoterPlan(tuple(v.replica for v in voters if v in kept), add)


def _fill(
    candidates: Sequence[VoterCandidate], live: list[Voter], missing: list[Voter], target: int
) -> tuple[list[Voter], tuple[str, ...]]:
    """Return the missing voters that may keep their seats (rule 4), and the members for the free seats."""
    for count in range(len(missing), 0, -1):
        spared = missing[:count]
        add = _seat(candidates, [*live, *spared], max(0, target - len(live) - count))
        if count < len(live) + len(add):
            return spared, add
    return [], _seat(candidates, live, max(0, target - len(live)))


def _seat(
    candidates: Iterable[VoterCandidate], seated: Sequence[Voter], seat_count: int
) -> tuple[str, ...]:
    """Return the ids of the members for `seat_count` seats, preferring zones and hosts with few voters."""
    by_id = {candidate.member_id: candidate for candidate in candidates}
    sitting = [by_id.get(voter.member_id, VoterCandidate(voter.member_id)) for voter in seated]
    free = [
        by_id[member_id]
        for member_id in sorted(by_id)
        if all(member_id != one.member_id for one in sitting)
    ]
    chosen: list[VoterCandidate] = []
    while free and len(chosen) < seat_count:
        taken = [*sitting, *chosen]
        best = min(free, key=lambda one: (*_crowding(one, taken), not one.learns, one.member_id))
        free.remove(best)
        chosen.append(best)
    return tuple(candidate.member_id for candidate in chosen)


def _crowding(candidate: VoterCandidate, taken: Sequence[VoterCandidate]) -> tuple[int, int]:
    """Count the voters in the candidate's zone and on its host. Members without a zone share one."""
    zone = sum(one.zone == candidate.zone for one in taken)
    host = sum(one.host == candidate.host for one in taken if candidate.host is not None)
    return zone, host
