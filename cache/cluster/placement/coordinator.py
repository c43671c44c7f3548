"""`Coordinator`: runs rounds. The oldest member does, and each of the others if those before it do not."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

from msgspec.structs import replace

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.service import MembershipService
from cache.cluster.placement.messages import Commit, Gather, Nudge, Report, Store, Stored
from cache.cluster.placement.planning import Plan, Planner
from cache.cluster.placement.quorum import Refusal, Survey, Verdict, judge
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import NONCE_BITS, Table
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.registry import Reply, Request
from cache.errors import CacheError
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)

PAUSE: Final = 0.02
"""Seconds between two rounds, in which further needs gather."""


class Coordinator:
    """The rounds of one member."""

    def __init__(
        self,
        config: ClusterConfig,
        placement: Placement,
        membership: MembershipService,
        rpc: RpcEndpoint,
        clock: Clock,
        rng: Random,
    ) -> None:
        self._config = config
        self._placement = placement
        self._membership = membership
        self._rpc = rpc
        self._clock = clock
        self._rng = rng
        self._timing = placement.timing
        self._me = placement.member
        self._planner = Planner(self._me, config.partition_count)
        self._version = 0
        """The highest version that this coordinator has seen promised or stored."""
        self._failing_since = math.inf
        self._tried_at = -math.inf
        self._live: set[MemberId] = set()
        rpc.register_one_way(
            Nudge, lambda _, peer: placement.ask_for_round() if peer.member else None
        )
        membership.subscribe(self._on_members)

    def _on_members(self) -> None:
        before, self._live = self._live, {member.id for member in self._membership.members()}
        if before - self._live or (self._live - before and self.line()[0] == self._me):
            self._placement.ask_for_round()
            self._placement.need.set()  # This member's rank may have changed.

    def line(self) -> list[MemberId]:
        """Return the members in the order in which they coordinate."""
        members = sorted(
            self._membership.members(), key=lambda one: (one.leaving, not one.holds_data)
        )
        return list(dict.fromkeys([*(member.id for member in members), self._me]))

    async def run(self) -> None:
        """Run a round whenever one is due, until cancelled."""
        placement = self._placement
        while not placement.has_left:
            placement.need.clear()
            line, now, gathered_at = (
                self.line(),
                self._clock.monotonic(),
                placement.standing.gathered_at,
            )
            rank, since = line.index(self._me), placement.needs_round_since
            if rank == 0:
                due = min(since, max(gathered_at, self._tried_at) + self._timing.confirm)
            else:
                due = max(since, gathered_at) + rank * self._timing.turn
                if since < math.inf and (first := self._membership.member(line[0])):
                    self._rpc.notify(first.address, Nudge())
            if now >= due:
                self._tried_at = now
                is_done = await self._round()
                if not is_done:
                    placement.ask_for_round()
                is_stuck = self._clock.monotonic() - self._failing_since > self._timing.tick
                await asyncio.sleep(
                    self._timing.tick if is_stuck else 0 if is_done is None else PAUSE
                )
                continue
            with suppress(TimeoutError):
                async with time_limit(
                    min(
                        due - now,
                        self._timing.tick if since < math.inf else math.inf,
                        self._timing.confirm,
                    )
                ):
                    await placement.need.wait()

    async def _round(self) -> bool | None:
        """Return True if all is done, None if another round must follow, and False after a failure."""
        began_at = self._clock.monotonic()
        if self._placement.standing.committed_at > self._failing_since:
            self._failing_since = math.inf  # Another member's round has succeeded meanwhile.
        gathered = await self._gather()
        if gathered is None:
            return False
        version, survey, offsets = gathered
        verdict, commit = judge(survey), Commit(version, self._me, 0)
        addresses = [report.seat.address for report in survey.reports.values()]
        if isinstance(verdict, Refusal):
            self._failing_since = min(self._failing_since, began_at)
            if verdict.reason is not None:
                commit = replace(commit, refusal=verdict.reason, has_founder=verdict.has_founder)
                await self._ask(addresses, commit)
            return False
        offset = max(offsets[one] for one in _timekeepers(verdict, survey, self._me))
        table_id = version << NONCE_BITS | self._rng.getrandbits(NONCE_BITS)
        plan = self._planner.plan(verdict, survey, table_id, self._clock.monotonic() + offset)
        if plan.table is not verdict.base:
            self._version = version + 1  # A version names one table.
            if not await self._store(plan, addresses, offset):
                return False
            _log(plan.table, verdict, survey)
            if verdict.missing and any(seat.has_workers for seat in plan.table.seats):
                await asyncio.sleep(self._timing.lease)  # A dead member's workers read that long.
        elif not any(report.is_effective for report in survey.reports.values()):
            await asyncio.sleep(self._timing.lease)  # Its round may have ended before the leases.
        await self._ask(addresses, replace(commit, table_id=plan.table.id))
        self._failing_since = math.inf
        return plan.is_final or None

    async def _gather(self) -> tuple[int, Survey, dict[MemberId, float]] | None:
        """Return the version of this round, its survey, and each member's time minus the clock here."""
        standing, membership = self._placement.standing, self._membership
        known, began_at = standing.stored, self._clock.monotonic()
        promised, coordinator = standing.promised
        version = max(self._version, promised + (coordinator != self._me))
        message = Gather(version, self._me, known.id if known else 0)
        asked, aliases = set[Address](), set[Address]()
        wanted = [member.address for member in membership.members()] + _addresses(known, self._me)
        reports: dict[MemberId, Report] = {}
        offsets: dict[MemberId, float] = {}
        while new := [one for one in dict.fromkeys(wanted) if one not in asked]:
            asked.update(new)
            for address, (reply, at) in (await self._ask(new, message)).items():
                if isinstance(reply, Report):
                    report = (
                        replace(reply, table=known) if reply.table_id == message.known else reply
                    )
                    if (
                        report.table is not None
                        and len(report.table.rows) != self._config.partition_count
                    ):
                        continue
                    reports[report.seat.id], offsets[report.seat.id] = report, report.now - at
                    aliases.add(address)
                    wanted += _addresses(reply.table, None)
        if self._me not in reports or any(
            one.promised != (version, self._me) for one in reports.values()
        ):
            self._version = max([version, *(one.promised[0] for one in reports.values())]) + 1
            return None
        order = {member.id: number for number, member in enumerate(membership.members())}
        refused = self._placement.refused_at
        recent = {one: at for one, at in refused.items() if began_at - at < self._timing.confirm}
        survey = Survey(
            reports=dict(sorted(reports.items(), key=lambda one: order.get(one[0], len(order)))),
            refusing={one for one, at in recent.items() if at >= began_at or one not in asked},
            aliases=aliases,
            alive=order,
            waited=max(0.0, began_at - self._failing_since),
            timing=self._timing,
            lets_all_serve=self._config.member_quorum == 1,
        )
        return version, survey, offsets

    async def _store(self, plan: Plan, addresses: list[Address], offset: float) -> bool:
        message = Store(plan.table, self._clock.monotonic() + offset, plan.ended)
        replies = [reply for reply, _ in (await self._ask(addresses, message)).values()]
        waits = [reply.wait for reply in replies if isinstance(reply, Stored)]
        if len(waits) == len(addresses) and max(waits):
            await asyncio.sleep(max(waits))
            # The other side discounts a member that dies within its lease, so it must not count here.
            return len(
                await self._ask(addresses, replace(message, now=self._clock.monotonic() + offset))
            ) == len(addresses)
        return len(waits) == len(addresses)

    async def _ask(
        self, addresses: Collection[Address], message: Request
    ) -> dict[Address, tuple[Reply, float]]:
        """Return the responses that arrive in time, each with the instant of its arrival."""
        replies: dict[Address, tuple[Reply, float]] = {}
        local = self._membership.local()

        def take(address: Address, call: asyncio.Future[Reply]) -> None:
            if not call.cancelled() and call.exception() is None:
                replies[address] = call.result(), self._clock.monotonic()

        calls = []
        for address in addresses:
            if address != local.address:
                calls.append(
                    self._rpc.call(address, message, timeout=self._timing.lease, anybody=True)
                )
                calls[-1].add_done_callback(partial(take, address))
                self._rpc.flush(address)
        if local.address in addresses:
            with suppress(CacheError):
                reply = self._placement.handlers()[type(message)](
                    message, Peer(local.id, local.address)
                )
                replies[local.address] = reply, self._clock.monotonic()
        if calls:
            await asyncio.wait(calls)
        return replies


def _addresses(table: Table | None, member: MemberId | None) -> list[Address]:
    """Return whom a table says to ask. A member that has restarted needs the absent ones, too."""
    if table is None:
        return []
    seats = (
        table.seats
        if member is not None and member not in table.present
        else table.present.values()
    )
    return [seat.address for seat in (*seats, *table.rivals)]


def _timekeepers(verdict: Verdict, survey: Survey, me: MemberId) -> Iterable[MemberId]:
    """Return the members whose time is the cluster's. After a reboot, a store has that of its wall clock."""
    if (base := verdict.base) is None:
        return [me]
    voting = [seat.id for seat in base.present.values() if survey.vote_of(seat)]
    return voting or [one for one, report in survey.reports.items() if report.table_id == base.id]


def _log(table: Table, verdict: Verdict, survey: Survey) -> None:
    base = verdict.base
    if dropped := [
        one.seat.address
        for one in survey.reports.values()
        if one.table and one.table not in verdict.forks and not table.is_related_to(one.table)
    ]:
        logger.warning(
            "cluster.begun_empty members=%s: they drop their entries, because a store that may have had"
            " later writes is late or lost",
            ",".join(dropped),
        )
    if base is not None and (lost := len(table.lost_since(base))):
        logger.warning("partitions.lost count=%d: no member with all their writes is left", lost)
    if table.rivals and not (base and base.rivals):
        names = ", ".join(seat.address for seat in table.rivals)
        logger.warning("cluster.split others=%s: this side serves, but grants no locks", names)
