"""`Coordinator`: runs rounds. The oldest member does, and each of the others if those before it do not."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

from msgspec.structs import replace

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.messages import Reply, Request
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.placement.differences import difference
from cache.cluster.placement.messages import (
    Accept,
    Accepted,
    Commit,
    MemberReport,
    Nudge,
    Prepare,
    Renewed,
    RenewLease,
)
from cache.cluster.placement.planning import Planner, TablePlan
from cache.cluster.placement.quorum import MayServe, Refusal, judge
from cache.cluster.placement.service import Placement
from cache.cluster.placement.survey import Survey
from cache.cluster.placement.table import NONCE_BITS, Table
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
            line, now, prepared_at = (
                self.line(),
                self._clock.monotonic(),
                placement.lease_state.prepared_at,
            )
            rank, since = line.index(self._me), placement.needs_round_since
            if rank == 0:
                due = min(since, max(prepared_at, self._tried_at) + self._timing.confirm)
            else:
                # A round that overtook one that is under way would be overtaken in turn.
                busy_until = prepared_at + self._timing.round * placement.lease_state.is_in_round
                due = max(since, busy_until) + rank * self._timing.turn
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
        if self._placement.lease_state.committed_at > self._failing_since:
            self._failing_since = math.inf  # Another member's round has succeeded meanwhile.
        prepared = await self._prepare()
        if prepared is None:
            return False
        version, survey, offsets = prepared
        verdict, commit = judge(survey), Commit(version, self._me, 0)
        addresses = [report.entry.address for report in survey.reports.values()]
        if isinstance(verdict, Refusal):
            self._failing_since = min(self._failing_since, began_at)
            if verdict.reason is not None:
                await self._ask(addresses, replace(commit, refusal=verdict.reason))
            return False
        offset = max(offsets[one] for one in _timekeepers(verdict, survey, self._me))
        table_id = version << NONCE_BITS | self._rng.getrandbits(NONCE_BITS)
        plan = self._planner.plan(verdict, survey, table_id, self._clock.monotonic() + offset)
        if plan.table is not verdict.base:
            self._version = version + 1  # A version names one table.
            if not await self._accept(plan, verdict.base or Table(), survey, offset):
                return False
            _log(plan.table, verdict, survey)
        await self._ask(addresses, replace(commit, table_id=plan.table.id))
        self._failing_since = math.inf
        return plan.is_final or None

    async def _prepare(self) -> tuple[int, Survey, dict[MemberId, float]] | None:
        """Return the version of this round, its survey, and each member's time minus the clock here."""
        lease_state, membership = self._placement.lease_state, self._membership
        known, began_at = lease_state.stored, self._clock.monotonic()
        promised, coordinator = lease_state.promised
        version = max(self._version, promised + (coordinator != self._me))
        is_searching = lease_state.effective is None or self._failing_since < math.inf
        message = Prepare(version, self._me, known.id if known else 0)
        asked, aliases = set[Address](), dict[Address, MemberId]()
        wanted = [member.address for member in membership.members()]
        wanted += _addresses(known, is_searching=is_searching)
        reports: dict[MemberId, MemberReport] = {}
        offsets: dict[MemberId, float] = {}
        while new := [one for one in dict.fromkeys(wanted) if one not in asked]:
            asked.update(new)
            for reply, at in (await self._ask(new, message)).values():
                if isinstance(reply, MemberReport) and self._fits(reply.table):
                    member, is_known = reply.entry.id, reply.table_id == message.known
                    reports[member] = replace(reply, table=known) if is_known else reply
                    offsets[member] = reply.now - at
                    wanted += _addresses(reply.table, is_searching=is_searching)
        if self._me not in reports or any(
            one.promised != (version, self._me) for one in reports.values()
        ):
            self._version = max([version, *(one.promised[0] for one in reports.values())]) + 1
            return None
        if is_searching or known is None or reports.keys() - known.present.keys():
            asked.update(one.addresses[0] for one in (known.voters if known else ()) if one.store)
            aliases = await self._identify(reports.values(), asked)
        order = {member.id: number for number, member in enumerate(membership.members())}
        for member, report in reports.items():
            if (
                member not in order and report.wish == "stay"
            ):  # Only a table knows it, if the seed has left.
                membership.contact(report.entry.address)
        survey = Survey(
            reports=dict(sorted(reports.items(), key=lambda one: order.get(one[0], len(order)))),
            aliases=aliases,
            alive=order,
            waited=max(0.0, began_at - self._failing_since),
            timing=self._timing,
            lets_all_serve=self._config.member_quorum == 1,
        )
        return version, survey, offsets

    def _fits(self, table: Table | None) -> bool:
        return table is None or len(table.assignments) == self._config.partition_count

    async def _identify(
        self, reports: Collection[MemberReport], known: Collection[Address]
    ) -> dict[Address, MemberId]:
        """Return who responds at the other listed addresses, which may be further names of a member."""
        own = {address for one in reports for address in one.listing.own}
        listed = (at for one in reports for at in (*one.listing.peers, *one.listing.answer))
        unknown = [one for one in dict.fromkeys(listed) if one not in known and one not in own]
        replies = await self._ask(unknown, RenewLease(0))
        return {at: one.member for at, (one, _) in replies.items() if isinstance(one, Renewed)}

    async def _accept(self, plan: TablePlan, base: Table, survey: Survey, offset: float) -> bool:
        """Have all members store a table, and wait until no other can be using a lease."""
        groups: dict[bool, list[Address]] = {}
        for report in survey.reports.values():
            groups.setdefault(report.table_id == base.id, []).append(report.entry.address)
        changes = [
            (addresses, difference(base if has_base else Table(), plan.table))
            for has_base, addresses in groups.items()
        ]

        async def longest_lease() -> float | None:
            now, messages = self._clock.monotonic() + offset, dict[Address, Request]()
            for addresses, change in changes:
                messages |= dict.fromkeys(addresses, Accept(change, now))
            replies = await self._ask_each(messages)
            leases = [one.lease for one, _ in replies.values() if isinstance(one, Accepted)]
            return max(leases) if len(leases) == len(survey.reports) else None

        lease = await longest_lease()
        if lease is not None and plan.must_wait:
            await asyncio.sleep(lease)
            # The other half goes on if it sees these members end within their leases, so they must still run.
            lease = await longest_lease()
        return lease is not None

    async def _ask(
        self, addresses: Collection[Address], message: Request
    ) -> dict[Address, tuple[Reply, float]]:
        doubted = self._placement.doubted_addresses() if isinstance(message, Prepare) else ()
        return await self._ask_each(dict.fromkeys(addresses, message), doubted)

    async def _ask_each(
        self, messages: Mapping[Address, Request], doubted: Collection[Address] = ()
    ) -> dict[Address, tuple[Reply, float]]:
        """Return the responses that arrive in time, each with the instant of its arrival."""
        replies: dict[Address, tuple[Reply, float]] = {}
        local = self._membership.local()

        def take(address: Address, call: asyncio.Future[Reply]) -> None:
            if not call.cancelled() and call.exception() is None:
                replies[address] = call.result(), self._clock.monotonic()

        calls = []
        for address, message in messages.items():
            if address != local.address:
                timeout = self._timing.tick if address in doubted else self._timing.lease
                calls.append(self._rpc.call(address, message, timeout=timeout, anybody=True))
                calls[-1].add_done_callback(partial(take, address))
                self._rpc.flush(address)
        if (own := messages.get(local.address)) is not None:
            with suppress(CacheError):
                reply = self._placement.handlers()[type(own)](own, Peer(local.id, local.address))
                replies[local.address] = reply, self._clock.monotonic()
        if calls:
            await asyncio.wait(calls)
        return replies


def _addresses(table: Table | None, *, is_searching: bool) -> list[Address]:
    """Return whom a table says to ask. A side that serves leaves it to gossip to find the absent ones."""
    if table is None:
        return []
    if not is_searching:
        return list(table.addresses.values())
    voters = (voter for one in (table.voters, *table.previous) for voter in one if voter.store)
    return [
        *(entry.address for entry in table.member_entries),
        *(voter.addresses[0] for voter in voters),
    ]


def _timekeepers(verdict: MayServe, survey: Survey, me: MemberId) -> Iterable[MemberId]:
    """Return the members whose time is the cluster's. After a reboot, a store has that of its wall clock."""
    if (base := verdict.base) is None:
        return [me]
    voting = [entry.id for entry in base.present.values() if survey.report_of(entry)]
    return voting or [one for one, report in survey.reports.items() if report.table_id == base.id]


def _log(table: Table, verdict: MayServe, survey: Survey) -> None:
    base, kept = (
        verdict.base,
        {table.cluster, table.parent, *(one.cluster for one in verdict.losers)},
    )
    reports = survey.reports.values()
    if dropped := [
        one.entry.address for one in reports if one.table and one.table.cluster not in kept
    ]:
        logger.warning(
            "cluster.begun_empty members=%s: they drop their entries, because a store that may have had"
            " later writes is late or lost",
            ",".join(dropped),
        )
    if base is not None and (lost := len(table.lost_since(base))):
        logger.warning("partitions.lost count=%d: no member with all their writes is left", lost)
    if base is not None and verdict.is_fork and survey.lets_all_serve:
        others = (one.addresses[0] for one in base.voters if one.member not in table.present)
        logger.warning(
            "cluster.split others=%s: this side serves without a quorum, as member_quorum=1 allows",
            ", ".join(others),
        )
