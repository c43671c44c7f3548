"""Compares the members' wall clocks, keeps the agreed time, and warns about wrong clocks.

The rules are in `agreed_time.py`. The coordinator keeps the time, and other members request it periodically.
They also exchange their latest timestamps. A new member therefore issues later versions than its
predecessors, even if the time has moved back and only a store still has the earlier versions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from cache.cluster.agreed_time import AgreedClock, Readings, distance
from cache.cluster.hlc import HybridClock
from cache.cluster.ids import MemberId, parse_address
from cache.cluster.membership.members import Member
from cache.cluster.membership.messages import ClocksCompared, CompareClocks
from cache.cluster.membership.service import MembershipService
from cache.cluster.partitions.coordinator import elect
from cache.cluster.partitions.service import PartitionService
from cache.cluster.raft.founding import CLOCK_TOLERANCE
from cache.cluster.scope import Scope
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.registry import Reply
from cache.errors import CacheError, NoQuorumError
from cache.logs import GuardedLogger
from cache.metrics import Metrics

logger = GuardedLogger(__name__)

COMPARE_INTERVAL: Final = 2.0
"""Seconds between two comparisons."""

CALL_TIMEOUT: Final = 1.0
"""Timeout of one comparison in seconds. It also bounds how long the first one delays a member's start."""


class Timekeeping:
    """Synchronizes a member's `AgreedClock` with those of the other members."""

    def __init__(
        self,
        *,
        member: MemberId,
        clock: AgreedClock,
        hlc: HybridClock,
        membership: MembershipService,
        partitions: PartitionService,
        rpc: RpcEndpoint,
        metrics: Metrics,
        scope: Scope,
    ) -> None:
        self.has_majority = False
        """Whether most of several hosts have chosen the agreed time, even if they have left since."""
        self._me = member
        self._clock = clock
        self._hlc = hlc
        self._membership = membership
        self._partitions = partitions
        self._rpc = rpc
        self._scope = scope
        self._readings = Readings()
        self._has_met_other_member = False
        self._has_met_other_host = False
        """Whether this member has met another host, or has inherited a time that several hosts chose."""
        self._found: tuple[MemberId, float] | None = None
        """The coordinator of the last comparison, and this wall clock's offset from its steady clock."""
        self._wrong_by = 0.0
        self._complained: dict[str, None] = {}
        metrics.gauge("clock.wrong_by", lambda: self._wrong_by)
        rpc.register(CompareClocks, self._on_compare)

    async def start(self) -> None:
        """Learn the cluster's time before this member writes anything, then keep comparing."""
        await self._compare()
        self._scope.spawn(self._keep_comparing(), name="compare_clocks")

    async def confirm(self, *, needs_majority: bool) -> None:
        """Check that the agreed time is not merely that of one wrong clock.

        The coordinator's own clock sets the agreed time until a majority outvotes it. A member that began
        alone also keeps its own time until its next comparison.

        Args:
            needs_majority: whether most hosts must have this time on their own clocks. Processes of one host
                share a clock, so they count once.

        Raises:
            NoQuorumError: another member uses another time, or that majority is missing.
        """
        members, request = self._membership.members(), CompareClocks(None, self._hlc.last)

        async def is_right(member: Member) -> bool:
            if member.id == self._me:
                return abs(self._clock.ahead_of(self._clock.wall())) <= CLOCK_TOLERANCE
            try:
                response = await self._rpc.call(member.address, request, timeout=CALL_TIMEOUT)
            except CacheError:
                return False
            assert isinstance(response, ClocksCompared)
            if abs(response.steady + response.agreed - self._clock.wall()) > CLOCK_TOLERANCE:
                raise NoQuorumError(f"{member.id} does not yet use the same time as this member")
            return abs(response.wrong_by) <= CLOCK_TOLERANCE

        responses = await asyncio.gather(*map(is_right, members))
        hosts = (parse_address(member.address)[0] for member in members)
        votes = set(zip(hosts, responses, strict=True))
        if needs_majority and 2 * sum(vote for _, vote in votes) <= len(votes):
            raise NoQuorumError(
                f"most hosts do not confirm the cluster's time within {CLOCK_TOLERANCE:g} s; set the wrong"
                " clock, or start a further host to outvote it"
            )

    async def _keep_comparing(self) -> None:
        await self._repeat_first_comparison()
        while True:
            await asyncio.sleep(COMPARE_INTERVAL)
            await self._compare()

    async def _repeat_first_comparison(self) -> None:
        """If the coordinator has sent no time to this new member, ask its successor, then the coordinator.

        This member may own partitions before the next regular comparison. One write by a clock that is ahead
        would then keep the versions of all members ahead, and a split could not order them.
        """
        others = [one for one in self._membership.members() if one.id != self._me]
        coordinator = elect(others)
        successor = elect([one for one in others if one is not coordinator])
        for member in (successor, coordinator):
            if member is not None and not self._has_met_other_member:
                await self._compare_with(member)

    async def _compare(self) -> None:
        hosts = {one.id: parse_address(one.address)[0] for one in self._membership.members()}
        self._has_met_other_host |= len(set(hosts.values())) > 1
        coordinator = self._membership.member(self._partitions.coordinator_id())
        if coordinator is None or coordinator.id == self._me:
            self._keep_time(hosts)
        else:
            await self._compare_with(coordinator)

    async def _compare_with(self, coordinator: Member) -> None:
        found = self._found
        known = found[1] if found and found[0] == coordinator.id else None
        request = CompareClocks(known, self._hlc.last)
        requested_at = self._clock.monotonic()
        try:
            response = await self._rpc.call(coordinator.address, request, timeout=CALL_TIMEOUT)
        except CacheError as error:
            logger.debug("clock.compare_failed coordinator=%s error=%s", coordinator.id, error)
            return
        assert isinstance(response, ClocksCompared)
        halfway = (self._clock.monotonic() - requested_at) / 2
        if halfway > CALL_TIMEOUT and self._has_met_other_member:
            return  # This member has stalled, so the age of the response is unknown.
        ahead = self._clock.ahead_of(response.steady + halfway)
        # After a merge, the new coordinator may still use its own wrong clock.
        if response.has_voted or not self._has_met_other_member:
            self._wrong_by = self._clock.follow(ahead - response.agreed, uncertainty=halfway)
            self.has_majority = response.has_majority
            self._has_met_other_host |= response.has_majority
        self._found, self._has_met_other_member = (coordinator.id, ahead), True
        self._hlc.observe(response.hlc, self._clock.wall())
        self._complain(response.wrong)

    def _keep_time(self, hosts: Mapping[MemberId, str]) -> None:
        """Set the agreed time to that of most clocks. Only the coordinator does this.

        A member or a host that is left alone keeps the time that it had agreed on with the others.
        """
        ahead, agreed = self._clock.ahead_of(self._clock.steady()), self._agreed()
        self._readings.note(self._me, ahead)
        voted = self._readings.agreed(hosts, agreed)
        voters = set(hosts.values()) if self._has_met_other_host else hosts
        if len(voters) > 1 or not self._has_met_other_member:
            agreed = voted
            self.has_majority |= self._readings.has_majority
        self._has_met_other_member |= len(hosts) > 1
        self._wrong_by = self._clock.follow(ahead - agreed)
        self._complain(self._readings.wrong(agreed))

    def _agreed(self) -> float:
        return self._clock.wall() - self._clock.steady()

    def _on_compare(self, message: CompareClocks, peer: Peer) -> Reply:
        if peer.member is not None and message.ahead is not None:
            self._readings.note(peer.member, message.ahead)
        self._hlc.observe(message.hlc, self._clock.wall())
        agreed = self._agreed()
        wrong = self._readings.wrong(agreed)
        wrong_by = self._clock.ahead_of(self._clock.wall())
        has_voted = peer.member in self._readings.voters
        return ClocksCompared(
            self._clock.steady(),
            agreed,
            wrong,
            self._hlc.last,
            wrong_by,
            has_voted,
            self.has_majority,
        )

    def _complain(self, wrong: Mapping[str, float]) -> None:
        """Warn once about each wrong clock."""
        for member, ahead in wrong.items():
            if member not in self._complained:
                logger.warning(
                    "clock.wrong member=%s: its clock is %s those of the cluster; it uses the cluster's time "
                    "until its clock is corrected, for example with NTP",
                    member,
                    distance(ahead),
                )
        self._complained = dict.fromkeys(wrong)
