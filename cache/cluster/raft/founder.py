"""Creates a group or discovers the existing one, by sending the requests that `founding` describes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.ids import MemberId
from cache.cluster.membership.members import Member
from cache.cluster.raft.directory import MemberDirectory
from cache.cluster.raft.founding import (
    NO_GROUP,
    Known,
    OfferVerdict,
    WaitToCreate,
    decide,
    new_uuid,
    time_of_most,
    why_not_create,
)
from cache.cluster.raft.hosted_group import HostedGroup
from cache.cluster.raft.messages import (
    Enlisted,
    FindGroup,
    GroupView,
    OfferGroup,
    OfferReply,
    ReplicaId,
    ReserveMember,
)
from cache.cluster.raft.voters import VoterCandidate, choose
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.metrics import MetricCounter

logger = GuardedLogger(__name__)

RESERVED_FOR: Final = 3
"""Duration of a member's reservation, in request timeouts."""

Accept = Callable[[HostedGroup, bytes, str, tuple[ReplicaId, ...]], Awaitable[OfferVerdict]]
"""Offers a new group to this member."""


class Founder:
    """Creates missing groups if this member has the lowest id."""

    def __init__(
        self,
        config: ConsistentConfig,
        directory: MemberDirectory,
        clock: Clock,
        rng: Random,
        accept: Accept,
        foundings: MetricCounter,
    ) -> None:
        self._config = config
        self._directory = directory
        self._clock = clock
        self._rng = rng
        self._accept = accept
        self._foundings = foundings
        """Counts this member's attempts to create a group."""
        self._reserved_for = RESERVED_FOR * directory.timeout
        self._mistake: WaitToCreate | None = None
        """The last misconfiguration that was logged."""

    def note_obstacle(self, group: HostedGroup) -> bool:
        """Record why `group` cannot be created now; return whether it must wait for a membership change."""
        present = [member.id for member in self._directory.eligible_voters()]
        wait = why_not_create(self._directory.me, present, self._config.expected_size)
        known = wait or self._mistake
        group.note_delay("" if known is None else known.reason)
        return wait is not None

    async def found(self, group: HostedGroup) -> None:
        """Create `group` if all members agree that it does not exist."""
        present = {member.id: member for member in self._directory.eligible_voters()}
        responses = await self._query_views(group)
        if group.witness.known != NO_GROUP:
            return
        known = {
            one: Known(view.uuid, view.expected_size)
            for one, view in responses.items()
            if one in present
        }
        decision = decide(self._directory.me, list(present), known, self._config.expected_size)
        wall = time_of_most({one: view.wall for one, view in responses.items() if view.wall})
        if isinstance(decision, WaitToCreate):
            self._postpone(group, decision)
        elif isinstance(wall, WaitToCreate):
            self._postpone(group, wall)
        else:
            self._mistake = None
            group.note_delay("it is being created")
            chosen = [present[member] for member in decision.members]
            await self._reserve(group, new_uuid(wall, self._rng), chosen)

    def _postpone(self, group: HostedGroup, wait: WaitToCreate) -> None:
        group.note_delay(wait.reason)
        if wait.is_mistake and wait != self._mistake:
            logger.warning("raft.not_founded group=%s: %s", group.name, wait.reason)
            self._mistake = wait

    async def _query_views(self, group: HostedGroup) -> dict[MemberId, GroupView]:
        """Return each member's view of `group`, and learn of the group if it exists.

        Members without a vote are included, because they may still use a group whose voters restarted.
        """
        members = [one for one in self._directory.live().values() if not one.leaving]
        views = await self._directory.request_all(members, FindGroup(group.name), GroupView)
        for view in views.values():
            group.learn(view)
        return {**views, self._directory.me: group.view()}

    async def _reserve(self, group: HostedGroup, uuid: bytes, chosen: list[Member]) -> None:
        now = self._clock.monotonic()
        self._foundings.add()
        if not group.witness.reserve(uuid, now, self._reserved_for):
            return
        replicas = {self._directory.me: group.me}
        request = ReserveMember(group.name, uuid, self._reserved_for)
        for one, response in (await self._directory.request_all(chosen, request, Enlisted)).items():
            if response.replica:
                replicas[one] = ReplicaId(response.replica)
        # If this member stalled during the requests, the reservations may have expired. Two founders could
        # then both count on the same members.
        is_late = self._clock.monotonic() - now >= self._reserved_for / 2
        if is_late or len(replicas) < len(chosen):
            group.note_delay(
                "a member is reserved for another founder, or does not respond in time"
            )
            group.witness.release(uuid)
            await self._directory.request_all(
                chosen, ReserveMember(group.name, uuid, 0.0), Enlisted
            )
            return
        await self._offer_first(group, uuid, chosen, replicas)

    async def _offer_first(
        self,
        group: HostedGroup,
        uuid: bytes,
        chosen: list[Member],
        replicas: dict[MemberId, ReplicaId],
    ) -> None:
        """Offer the new group to its voters, and to this member last."""
        candidates = [VoterCandidate(one.id, one.zone, one.host) for one in chosen]
        seated = choose((), candidates, self._config.voters).add
        voters = tuple(sorted(replicas[MemberId(one)] for one in seated))
        logger.info("raft.founding group=%s uuid=%s voters=%s", group.name, uuid.hex(), voters)
        members = [one for one in chosen if one.id in seated and one.id != self._directory.me]
        offers = (self._offer(group, uuid, one, replicas[one.id], voters) for one in members)
        await asyncio.gather(*offers)
        if replicas[self._directory.me] in voters:
            await self._accept(group, uuid, replicas[self._directory.me], voters)

    async def offer_again(self, group: HostedGroup) -> None:
        """Offer an unborn group to its other voters again, and record their replies in `group.birth`."""
        birth = group.birth
        assert birth is not None, "or the group is not unborn"
        uuid = group.witness.known

        async def offer(voter: ReplicaId) -> None:
            member = self._directory.member_of(voter)
            if member is not None and voter != group.me:
                birth.note_reply(voter, await self._offer(group, uuid, member, voter, birth.voters))

        await asyncio.gather(*map(offer, birth.voters))

    async def _offer(
        self,
        group: HostedGroup,
        uuid: bytes,
        member: Member,
        replica: ReplicaId,
        voters: tuple[ReplicaId, ...],
    ) -> OfferVerdict:
        message = OfferGroup(group.name, uuid, replica, list(voters))
        response = await self._directory.request(member, message)
        if isinstance(response, OfferReply) and response.reply in tuple(OfferVerdict):
            return OfferVerdict(response.reply)
        return OfferVerdict.LATER  # The member may have accepted.
