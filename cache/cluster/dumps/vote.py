"""Lets the hosts vote on the time after a reboot, because the age of a dump then depends on a wall clock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cache.cluster.dumps.folder import DumpFolder
from cache.cluster.dumps.messages import Stage, StartProgress
from cache.cluster.dumps.rules import clock_error
from cache.cluster.ids import MemberId, parse_address
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.replication.service import ReplicationService
from cache.cluster.timekeeping import Timekeeping


class ClockVote:
    """Collects the times of the other hosts, and passes the result to `DumpFolder.settle_time`.

    Args:
        fetch_progress: returns a member's progress, or None if it does not respond.
    """

    def __init__(
        self,
        folder: DumpFolder,
        membership: MembershipService,
        replication: ReplicationService,
        timekeeping: Timekeeping,
        fetch_progress: Callable[[Member], Awaitable[StartProgress | None]],
    ) -> None:
        self._folder = folder
        self._clock = folder.clock
        self._awake = replication.partitions.stalls.awake_instant
        self._membership = membership
        self._replication = replication
        self._timekeeping = timekeeping
        self._fetch_progress = fetch_progress
        self._queried: set[MemberId] = set()
        """The members at the last comparison of clocks."""
        self._third_host_deadline: float | None = None
        """The end of the wait for a majority, counted from the join of a second host."""

    async def compare_clocks(self, *, is_late: bool) -> None:
        """Settle the time if most hosts agree on it, if the wait is over, or if others have begun to serve.

        Lite members have a vote, as in `Timekeeping`.
        """
        host = parse_address(self._membership.local().address)[0]
        ahead: dict[str, float] = {}

        async def compare(member: Member) -> StartProgress | None:
            response = await self._fetch_progress(member)
            if response is not None and (theirs := parse_address(member.address)[0]) != host:
                ahead[theirs] = self._clock.wall() - response.wall
            return response

        members = self._membership.members()
        others = [one for one in members if one.id != self._replication.member]
        responses = await asyncio.gather(*map(compare, others))
        self._queried = {one.id for one in members}
        has_served = None not in responses and any(
            member.holds_data and one is not None and one.stage is not Stage.STARTING
            for member, one in zip(others, responses, strict=True)
        )
        if not ahead:
            self._third_host_deadline = None
        elif self._third_host_deadline is None:
            self._third_host_deadline = self._awake() + self._replication.config.join_timeout
        error = clock_error(ahead.values())
        if error is not None or (self._folder.awaits_time and (has_served or is_late)):
            self._folder.settle_time(error)

    def own_time(self) -> float:
        """Return the time that this member reports when hosts date a dump.

        The agreed time is preferred, because it follows clocks that are set after the start.
        """
        return (
            self._replication.clock.wall()
            if self._timekeeping.has_majority
            else self._folder.wall()
        )

    def expects_host(self) -> bool:
        """Return whether joiners must wait, because a further host may make an unconfirmed dump valid."""
        if not self._folder.needs_vote:
            return False
        deadline = self._third_host_deadline
        is_in_time = deadline is not None and self._awake() < deadline
        return is_in_time or any(one.id not in self._queried for one in self._membership.members())
