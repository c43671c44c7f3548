"""Maintains a group's voters on its leader: adds a learner first, then promotes it by a joint change.

Each step depends only on the current configuration and the live members. A new leader can therefore continue
after any step.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.ids import MemberId, replica_member
from cache.cluster.raft.directory import MemberDirectory, replica_store
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.messages import (
    Configuration,
    Enlisted,
    EnlistReplica,
    EntryKind,
    GroupView,
    KnowGroup,
    ReplicaId,
)
from cache.cluster.raft.voters import Fate, Voter, VoterCandidate, VoterPlan, choose, keeps_seats
from cache.errors import CacheError, RejectedError
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

DECLINED_FOR: Final = 5.0
"""Seconds for which the leader skips a member that it could not enlist."""


class VoterMaintainer:
    """Maintains the voters of one group while the local replica leads."""

    def __init__(
        self,
        group: HostedGroup,
        config: ConsistentConfig,
        directory: MemberDirectory,
        clock: Clock,
        *,
        has_disk: bool,
    ) -> None:
        self._has_disk = has_disk
        self._group = group
        self._config = config
        self._directory = directory
        self._clock = clock
        self._dead_since: dict[str, float] = {}
        self._declined: dict[str, float] = {}
        self._informed: dict[MemberId, bool] = {}
        """Members that responded to the announcement, and whether each accepted this group."""

    def reset(self) -> None:
        """Reset all observations, because this replica does not lead."""
        self._dead_since.clear()
        self._declined.clear()
        self._informed.clear()

    async def step(self) -> bool:
        """Take the next step; return whether nothing remains to do until something changes."""
        group = self._group
        if not group.is_established:
            await self._establish()
        status, replica = group.status(), group.replica
        if status is None or replica is None or not group.leads:
            return True
        members = status.members
        if members.outgoing:
            return False
        self._discard_former_members(members)
        voters = [self._judge(ReplicaId(voter)) for voter in members.voters]
        plan = choose(
            voters, self._candidates(members), self._config.voters, has_disk=self._has_disk
        )
        wanted = await self._next(members, plan)
        if wanted is None:
            if self._fate(group.me) is Fate.LEAVING and (staying := self._staying(members)):
                replica.transfer(min(staying, key=lambda one: status.lag.get(one, 0)))
                return False
            all_know = await self._announce()
            # No event marks the end of `DECLINED_FOR` or of `replace_after`.
            is_waiting = bool(self._declined) or any(one.fate is Fate.MISSING for one in voters)
            return all_know and group.is_established and not is_waiting and not plan.add
        try:
            await replica.change_members(*wanted, timeout=self._directory.timeout)
        except CacheError as error:
            level = logging.DEBUG if isinstance(error, RejectedError) else logging.WARNING
            logger.log(level, "raft.change_failed group=%s error=%s", group.name, error)
            return False
        logger.info("raft.members group=%s voters=%s learners=%s", group.name, *wanted)
        return False

    def can_hand_over(self, members: Configuration) -> bool:
        """Return whether the local voter has a vote or the lead to give up before it leaves."""
        if members.outgoing or not keeps_seats(
            len(members.voters), self._config.voters, has_disk=self._has_disk
        ):
            return True
        seated = {(replica_member(one), replica_store(one)) for one in members.voters}
        has_spare = any(
            (one.name, one.store) not in seated for one in self._directory.eligible_voters()
        )
        return has_spare or (self._group.leads and bool(self._staying(members)))

    def _staying(self, members: Configuration) -> list[ReplicaId]:
        return [one for one in map(ReplicaId, members.voters) if self._fate(one) is Fate.LIVE]

    def _discard_former_members(self, members: Configuration) -> None:
        known = dict.fromkeys((*members.voters, *members.learners))
        self._group.prune_gone(known)
        self._dead_since = {one: at for one, at in self._dead_since.items() if one in known}

    async def _establish(self) -> None:
        """Open a group on disks for calls, once `expected_size` members have stored it; see `founding`.

        A keep-alive of no session records that in the log. It sets `has_state` on every replica, so later
        leaders need only a majority of the voters.
        """
        group, replica = self._group, self._group.replica
        self._informed.clear()  # A member that restarted has two ids, and must count once.
        await self._announce()
        is_stored = 1 + sum(self._informed.values()) >= self._config.expected_size
        if is_stored and replica is not None and not group.is_established:
            with suppress(CacheError):  # The next step tries again.
                await replica.propose(
                    b"", kind=EntryKind.KEEP_SESSION, timeout=self._directory.timeout
                )

    async def _announce(self) -> bool:
        """Announce the group so that no member creates another; return whether all members know it."""
        group = self._group
        live = {member.id: member for member in self._directory.eligible_voters()}
        self._informed = {one: knows for one, knows in self._informed.items() if one in live}
        request = KnowGroup(group.name, group.witness.known, self._has_disk)
        uninformed = {one: member for one, member in live.items() if one not in self._informed}
        uninformed.pop(self._directory.me, None)
        responses = await self._directory.request_all(uninformed.values(), request, GroupView)
        for one, view in responses.items():
            group.learn(view)  # This records a second group of the same name, if any.
            self._informed[one] = view.uuid == request.uuid
        return len(responses) == len(uninformed)

    # -- liveness --------------------------------------------------------------------------------

    def _judge(self, replica: ReplicaId) -> Voter:
        return Voter(replica, self._holder(replica), self._fate(replica))

    def _holder(self, replica: ReplicaId) -> str:
        """Return the id of the member that has `replica`; the replica id if that member is not live."""
        member = self._directory.member_of(replica)
        return replica if member is None else member.id

    def _fate(self, replica: ReplicaId) -> Fate:
        member = self._directory.member_of(replica)
        if replica in self._group.gone:
            return Fate.GONE
        if member is not None:
            self._dead_since.pop(replica, None)
            stays = member.votes and not member.leaving
            return Fate.LIVE if stays else Fate.LEAVING
        now = self._clock.monotonic()
        since = self._dead_since.setdefault(replica, now)
        return Fate.DEAD if now - since >= self._config.replace_after else Fate.MISSING

    def _candidates(self, members: Configuration) -> list[VoterCandidate]:
        now = self._clock.monotonic()
        learning = {self._holder(learner) for learner in self._learners(members)}
        self._declined = {
            member_id: until for member_id, until in self._declined.items() if now < until
        }
        return [
            VoterCandidate(member.id, member.zone, member.host, member.id in learning)
            for member in self._directory.eligible_voters()
            if member.id not in self._declined
        ]

    def _learners(self, members: Configuration) -> list[ReplicaId]:
        learners = map(ReplicaId, members.learners)
        return [learner for learner in learners if learner not in self._group.gone]

    # -- steps -----------------------------------------------------------------------------------

    async def _next(
        self, members: Configuration, plan: VoterPlan
    ) -> tuple[tuple[str, ...], tuple[str, ...]] | None:
        """Enlist missing learners; return the next voters and learners, or None for no change."""
        learning = {self._holder(one): one for one in self._learners(members)}
        new = [member_id for member_id in plan.add if member_id not in learning]
        enlisted = [one for member_id in new if (one := await self._enlist(member_id)) is not None]
        if enlisted:
            there = [learning[member_id] for member_id in plan.add if member_id in learning]
            return members.voters, _sorted([*there, *enlisted])
        if new:
            return None
        voters = _sorted([*plan.keep, *(learning[member_id] for member_id in plan.add)])
        if voters == _sorted(members.voters) and not members.learners:
            return None
        return voters, ()

    async def _enlist(self, member_id: str) -> ReplicaId | None:
        """Have a member start a replica of this group; return its id, or None on failure."""
        member = self._directory.live().get(member_id)
        if member is None:
            return None
        group = self._group
        if member.id == self._directory.me:
            return None
        request = EnlistReplica(group.name, group.witness.known)
        response = await self._directory.request(member, request)
        if isinstance(response, Enlisted) and replica_member(response.replica) == member.name:
            replica = ReplicaId(response.replica)
            group.mark_present(replica)
            return replica
        self._declined[member_id] = self._clock.monotonic() + DECLINED_FOR
        logger.info("raft.not_enlisted group=%s member=%s", group.name, member_id)
        return None


def _sorted(replicas: Sequence[str]) -> tuple[str, ...]:
    return tuple(sorted(replicas))
