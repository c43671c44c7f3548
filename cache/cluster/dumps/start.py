"""Decides when a starting member may serve. Pure; `service.py` does the I/O.

A start proceeds in rounds. The member requests the progress of all other data members, passes each response
to `Start.receive`, loads the dumps that it has, and calls `Start.advance`. `Phase` lists the results in order
of precedence. Any waiting phase can follow any other, because members come and go.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from cache.cluster.dumps.messages import UNSETTLED, Share, Stage, StartProgress
from cache.cluster.dumps.patience import Patience
from cache.cluster.dumps.rules import BOOT_TOLERANCE, DeleteHistory, Stop, history_at_start
from cache.cluster.ids import Address, MemberId


class Phase(enum.Enum):
    """The condition that a starting member waits for, or the result of its start."""

    LOADING = enum.auto()
    """A member is loading dumps or may be writing one, or a live member has not responded in this round.

    A paused sibling counts as live, unless another member has the entries.
    """
    AWAITING_MEMBER = enum.auto()
    """A process that is not a member has locked a dump in this folder."""
    AWAITING_HOST = enum.auto()
    """The latest entries of some partitions may be on a host that has not started.

    If no member has a dump, that is any peer that has not joined.
    """
    MERGING = enum.auto()
    """Replicas are moving. A merge of clusters that formed together may promote an empty replica."""
    COMPLETE = enum.auto()
    """The member may serve. Final."""
    INCOMPLETE = enum.auto()
    """The member serves because a wait has timed out. Final."""


class Start:
    """The start of one member.

    Args:
        known: the other data members at the time of the join.
        peers: the addresses to wait for while no member has a dump or entries.
        absent_deadline: the end of the wait for processes and hosts that may never join.
        busy_deadline: the end of the wait for live members, which will finish or be declared dead.
        patience: postpones both deadlines, unless the cluster already serves.
    """

    def __init__(
        self,
        me: MemberId,
        *,
        known: Iterable[MemberId],
        partition_count: int,
        absent_deadline: float,
        busy_deadline: float,
        patience: Patience,
        peers: Iterable[Address] = (),
    ) -> None:
        self.phase = Phase.LOADING
        self.is_ordinary_join = False
        """Whether a member of this cluster serves and stays, so that the partitions here may serve, too."""
        self.saw_dumping = False
        """Whether a member has dumped during this start. The other leavers then lack its entries."""
        self.absent_peers = list(peers)
        """The peers that are still awaited, because they may bring the first dump."""
        self.starters: set[MemberId] = set()
        """The other members that were starting in the last round."""
        self.dead: set[Address] = set()
        """The addresses of the data members that are known to be dead or paused."""
        self.missing_partitions: set[int] = set()
        """The partitions of which the members had no replica in the last round."""
        self._is_restart = False
        """Whether a member has written or expected a dump. This stays true if that member is gone."""
        self._saw_migrating = False
        """Whether a companion migrates its entries here, so that this cluster is the one that has them."""
        self._version_at_leave: float = math.inf
        """The earliest `StartProgress.version_at_leave` of the other members."""
        self._me = me
        self.known = tuple(known)
        self.absent_deadline = absent_deadline
        self.busy_deadline = busy_deadline
        self._patience = patience
        self.grace = 0.0
        """Seconds by which all deadlines are postponed. It is 0 once no further process is expected."""
        self._companions = set(self.known)
        """Members that count as part of this cluster, unless they report `may_await_merge`."""
        self._partition_count = partition_count
        self._may_have_joined_starters = True
        """Whether this member may be in an empty cluster that other starting members have formed."""
        self._deadlines = {
            Phase.LOADING: busy_deadline,
            Phase.AWAITING_MEMBER: absent_deadline,
            Phase.AWAITING_HOST: absent_deadline,
            Phase.MERGING: busy_deadline,
        }
        self._readers: set[MemberId] = set()
        """The other live members that have found dumps."""
        self._responses: dict[MemberId, StartProgress] = {}

    @property
    def is_over(self) -> bool:
        """Whether the phase is final."""
        return self.phase not in self._deadlines

    @property
    def saw_entries(self) -> bool:
        """Whether another member has served, migrated or dumped entries during this start."""
        return self.is_ordinary_join or self._saw_migrating or self.saw_dumping

    @property
    def _needs_no_dump(self) -> bool:
        """Whether this member gets all entries from a live one, and needs no dump."""
        return self.is_ordinary_join or (self._saw_migrating and not self.saw_dumping)

    def note_peers(self, joined: Collection[Address]) -> None:
        """Stop waiting for the peers whose workers have joined."""
        self.absent_peers = [peer for peer in self.absent_peers if peer not in joined]

    def receive(self, member: MemberId, response: StartProgress, *, version: int) -> None:
        """Record a response of this round. `version` is `epoch_of` the table of this member.

        Even a member that was known at the join can be on another side:

        1. Restarted hosts form an empty cluster, because the host that stayed is not among their `peers`.
        2. That host finds them. This member joins before its entries are merged.
        """
        is_other_side = self._may_have_joined_starters and response.may_await_merge
        is_unrelated = not self._needs_no_dump and (is_other_side or member not in self._companions)
        if response.stage is Stage.STARTING:
            self._companions.discard(member)
            self.dead.update(response.dead)
        elif response.stage is Stage.DUMPING:
            self.saw_dumping = True
        elif is_unrelated and response.settled_version != version:
            response = replace(response, is_loading=True)  # Its entries arrive with the merge.
        elif response.stage is Stage.SERVING:
            self.is_ordinary_join = True
        elif not is_unrelated and not response.is_loading:
            self._saw_migrating = True
        if response.version_at_leave is not None:
            self._version_at_leave = min(self._version_at_leave, response.version_at_leave)
        self._responses[member] = response

    def advance(
        self,
        mine: StartProgress,
        now: float,
        *,
        others: Collection[MemberId],
        has_unfound_dump: bool,
        last_loss: float = 0,
    ) -> Phase:
        """End the round and return the next phase.

        Args:
            mine: the progress of this member.
            now: the current instant.
            others: the other live data members.
            has_unfound_dump: whether this member's folder has a dump that no member has found. A process that
                starts or exits has locked it, and it may be later than the found ones.
            last_loss: the version of the last table in which a partition lost all replicas; infinity if the
                next table will say so. The responses may be older than that loss.
        """
        assert not self.is_over, "a member that serves does not start again"
        self.saw_dumping |= last_loss > self._version_at_leave
        self.starters = {one for one, it in self._responses.items() if it.stage is Stage.STARTING}
        members, self._responses = {**self._responses, self._me: mine}, {}
        lacks_response = any(other not in members for other in others)
        self._may_have_joined_starters &= bool(self.starters) or lacks_response
        self._is_restart |= self.saw_dumping or any(one.expects_dumps for one in members.values())
        if self.saw_entries or self._is_restart:
            self.absent_peers = []  # Members or dumps say which hosts are needed.
        self.phase = self._next(
            members, lacks_response=lacks_response, has_unfound_dump=has_unfound_dump
        )
        self.missing_partitions = (
            set() if self._needs_no_dump else set(range(self._partition_count)) - _held(members)
        )
        if not self.is_ordinary_join:
            self._postpone(members, others, now)
        if not self.is_over and now >= self._deadlines[self.phase] + self.grace:
            may_be_new = self.phase is Phase.AWAITING_HOST and self.absent_peers
            self.phase = Phase.COMPLETE if may_be_new else Phase.INCOMPLETE
        return self.phase

    def _postpone(
        self, members: Mapping[MemberId, StartProgress], others: Collection[MemberId], now: float
    ) -> None:
        """Postpone the deadlines while entries move, and restart them when the reader of a dump is gone."""
        patience = self._patience
        absent, busy = -math.inf, patience.extended(self.busy_deadline, members.values(), now)
        self._readers.update(one for one, it in members.items() if it.dumps and one != self._me)
        if not self._readers.issubset(others):
            self._readers.intersection_update(others)
            absent, busy = now + patience.host_timeout, now + patience.timeout
        latest = self.busy_deadline + patience.extension_max
        for phase, deadline in self._deadlines.items():
            wanted = busy if phase in (Phase.LOADING, Phase.MERGING) else absent
            self._deadlines[phase] = max(deadline, min(wanted, latest))

    def _next(
        self,
        members: Mapping[MemberId, StartProgress],
        *,
        lacks_response: bool,
        has_unfound_dump: bool,
    ) -> Phase:
        stages = {one.stage for one in members.values()}
        versions = {one.settled_version for one in members.values()}
        is_moving = len(versions) > 1 or UNSETTLED in versions
        rules = (
            (any(one.is_loading or one.awaits_time for one in members.values()), Phase.LOADING),
            (Stage.SERVING in stages, Phase.COMPLETE),
            (lacks_response, Phase.LOADING),
            (Stage.MIGRATING in stages and not self.saw_dumping, Phase.COMPLETE),
            (bool(self.absent_peers), Phase.AWAITING_HOST),
            (has_unfound_dump, Phase.AWAITING_MEMBER),
            (not self._is_restart, Phase.COMPLETE),
            (len(recovered(members)) < self._partition_count, Phase.AWAITING_HOST),
            (any(members[self._me].awaited.values()), Phase.AWAITING_HOST),
            (is_moving, Phase.MERGING),
        )
        return next((phase for applies, phase in rules if applies), Phase.COMPLETE)


def recovered(members: Mapping[MemberId, StartProgress]) -> set[int]:
    """Return the partitions whose latest entries the starting members have, see `Share`.

    An outdated dump counts once every folder of the last run is searched, because no later one can come.
    """
    starting = {member: one for member, one in members.items() if one.stage is Stage.STARTING}
    found = {name for one in starting.values() for name in one.dumps}
    folders = {folder for one in starting.values() for folder in one.counters.folders}
    is_searched = not folders.difference(*(one.counters.searched for one in starting.values()))
    return {
        partition
        for one in starting.values()
        for share in (one.shares if is_searched else _valid_shares(one))
        if found.issuperset(share.dumps) and (share.heir is None or share.heir in starting)
        for partition in share.partitions
    }


def _held(members: Mapping[MemberId, StartProgress]) -> set[int]:
    """Return the partitions of which the members have a replica, even if it may lack the last writes."""
    shares = (share for one in members.values() for share in _valid_shares(one))
    return {p for share in shares if share.heir in (None, *members) for p in share.partitions}


def _valid_shares(member: StartProgress) -> Sequence[Share]:
    """Return the shares that a member has loaded, or none if another member has served after their dump."""
    return () if member.counters.is_outdated else member.shares


def knows_last_run(members: Sequence[StartProgress]) -> bool:
    """Return whether these members may decide which dumps are valid without waiting for another host.

    A host that did not stop last cannot know whether another one has run since. Nor can several, while one
    of their `successors` is missing. Dumps can be compared only once their ages are final.

    The decision also waits until enough members have started, because it begins the delete history. Dumps
    that are not loaded within `tombstone_lifetime` after that are removed.
    """
    if any(one.awaits_time or one.lacks_members for one in members):
        return False
    found = [one for one in members if one.is_loading or one.expects_dumps]
    names = {name for one in members for name in one.dumps}
    is_complete = all(names.issuperset(one.successors) for one in members)
    return not found or any(one.was_last for one in found) or (len(found) > 1 and is_complete)


def history_of(member: StartProgress, now: float) -> DeleteHistory:
    """Return the delete history that a member reports `now`. It is unknown if the member has none yet."""
    if member.lived == math.inf:
        return DeleteHistory()
    began_at = now - member.lived
    return DeleteHistory(began_at, member.before, member.downtime, member.runs, member.span)


def common_history(members: Sequence[StartProgress], now: float) -> DeleteHistory:
    """Return the delete history of a cluster that starts `now` with the dumps of these members.

    Ages cannot be compared if the clocks disagree. A clock that is behind would make an old dump seem the
    latest, and the latest one outlived. If a member has no `Span`, only those that stopped last count.
    """
    loading = [one for one in members if one.is_loading or one.span]
    walls = [one.wall for one in loading]
    if not all(one.span for one in loading) and max(walls) - min(walls) > BOOT_TOLERANCE:
        loading = [one for one in loading if one.was_last] or loading
    stops = [Stop(one.downtime, one.before - one.downtime, one.runs, one.span) for one in loading]
    return history_at_start(now, stops)
