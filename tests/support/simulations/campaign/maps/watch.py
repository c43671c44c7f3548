"""`Watch`: follows the tables of all members, and holds each against the faults that have happened.

The checks of a history excuse a loss or a split only where the tables show one. So the tables must not show
one without its cause: that is checked here, from what the nemesis has done.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from cache.cluster.ids import MemberId
from cache.cluster.placement.messages import Report
from cache.cluster.placement.table import Seat, Table
from cache.cluster.placement.timing import ABSENCE
from cache.cluster.services import Services
from tests.support.simulations.campaign.maps.stage import PRIVATE, Host, Stage
from tests.support.simulations.campaign.schedule import Fault

AFTERMATH: Final = 15.0
"""Seconds after a fault in which connections and gossip may still suffer from it."""


class Watch:
    """The tables of one run.

    Args:
        lets_all_serve: whether `member_quorum` is 1.
    """

    def __init__(self, stage: Stage, *, lets_all_serve: bool, say: Callable[[str], None]) -> None:
        self._stage = stage
        self._say = say
        self.lets_all_serve = lets_all_serve
        self.violations: list[str] = []
        self.counts: Counter[str] = Counter()
        self.effective: dict[int, Table] = {}
        """All tables that have taken effect, in that order."""
        self.served: dict[int, list[float]] = {}
        """The first and the last instant at which each was seen to serve."""
        self.last_of: dict[int, Table] = {}
        """The last table of each host. Its workers read by that for a lease after the member has died."""
        self.clusters: dict[int, int] = {}
        """For each table: the first table of its cluster."""
        self.kinds: set[str] = set()
        """The kinds of the faults so far."""
        self.stirred = asyncio.Event()
        self.stirred_at = 0.0
        """When a fault last began or ended, or a table took effect."""
        self._stored: dict[int, Table] = {}
        self._owners: dict[tuple[int, int], MemberId] = {}
        self._fault_count = 0
        self._troubled_since = self._calm_since = -math.inf
        self._has_network_faults = False
        self._aims: list[tuple[str, int, asyncio.Future[None]]] = []
        self._steps: Counter[str] = Counter()
        self._shelves: list[object] = []
        stage.on_start.append(self._on_start)

    @property
    def now(self) -> float:
        return self._stage.world.now

    def serving(self) -> list[Table]:
        """Return the tables by which members serve, or would if they were not paused."""
        found = {}
        for host in self._stage.hosts:
            if host.services is not None and host.process is not None:
                standing = host.services.placement.standing
                if standing.effective and standing.is_serving(host.process.clock.monotonic()):
                    found[standing.effective.id] = standing.effective
                    self.served[standing.effective.id][1] = self.now
        return list(found.values())

    # -- steps ---------------------------------------------------------------------------------

    async def steps(self, kind: str, count: int) -> None:
        """Return at the instant of the next so many `reports`, `tables` or `rows`."""
        reached = asyncio.get_running_loop().create_future()
        self._aims.append((kind, self._steps[kind] + count, reached))
        await reached

    def _step(self, kind: str) -> None:
        self._steps[kind] += 1
        for aim, number, reached in self._aims:
            if (aim, number) == (kind, self._steps[kind]) and not reached.done():
                reached.set_result(None)

    def _stir(self) -> None:
        self.stirred_at = self.now
        self.stirred.set()
        self.stirred = asyncio.Event()

    def _on_start(self, host: Host, services: Services) -> None:
        services.placement.subscribe(lambda _, table: self._on_effect(host, table))
        shelf, add_news = services.context.shelf, services.replication.add_news

        def on_report(report: Report) -> Report:
            self._step("reports")
            return add_news(report)

        services.replication.add_news = on_report  # type: ignore[method-assign]
        if shelf in self._shelves:
            return
        self._shelves.append(shelf)
        keep, before_change = shelf.keep, shelf.before_change

        def on_keep(table: Table) -> None:
            keep(table)
            self._on_store(table)

        def on_change(partition: int) -> None:
            before_change(partition)
            self._step("rows")

        shelf.keep, shelf.before_change = on_keep, on_change  # type: ignore[method-assign]

    # -- causes --------------------------------------------------------------------------------

    @contextmanager
    def during(self, fault: Fault, *, is_of_network: bool) -> Iterator[None]:
        """Note a fault while the block runs."""
        if not self._is_troubled():
            self._troubled_since = self.now
        self._fault_count += 1
        self._has_network_faults |= is_of_network
        self.kinds.add(fault.kind)
        self._say(f"FAULT {fault}")
        self._stir()
        yield
        self._fault_count, self._calm_since = self._fault_count - 1, self.now
        self._say(f"OVER {fault}")
        self._stir()

    def _is_troubled(self) -> bool:
        patience = AFTERMATH if self._stage.store == PRIVATE else ABSENCE + AFTERMATH
        return self._fault_count > 0 or self.now - self._calm_since < patience

    def _host_of(self, seat: Seat) -> Host | None:
        """Return the host that still has a seat's store."""
        hosts = self._stage.hosts
        return next((one for one in hosts if one.shelf and one.shelf.id == seat.store), None)

    def _runs(self, seat: Seat) -> bool:
        host = self._host_of(seat)
        return bool(host and host.services and host.services.placement.member == seat.id)

    def _is_lost(self, seat: Seat, table: Table) -> bool:
        """Return whether a store is destroyed, or may have been out of reach for the time of an absence."""
        is_long = self._is_troubled() and self.now - self._troubled_since > ABSENCE - 2
        is_back = any(one.store == seat.store for one in table.present.values())
        host = self._host_of(seat)
        if host is None or (host.node is None and self.now - host.ended_at > ABSENCE):
            return True
        return is_long and (not is_back or self._has_begun_anew())

    def _has_begun_anew(self) -> bool:
        return len(set(self.clusters.values())) > 1

    # -- tables --------------------------------------------------------------------------------

    def _on_store(self, table: Table) -> None:
        self._step("tables")
        if table.id in self._stored:
            return
        earlier = [one for one in self._stored.values() if table.descends_from(one)]
        self._say(f"stored {describe(table)}")
        if not earlier:
            self.clusters[table.id] = table.id
            self._check_beginning(table)
            self._stored[table.id] = table
            return
        self._stored[table.id] = table
        base = max(earlier, key=lambda one: one.id)
        self.clusters[table.id] = self.clusters[base.id]
        if all(base.descends_from(one) for one in earlier):
            self._check_losses(base, table)

    def _check_beginning(self, table: Table) -> None:
        if not self.effective:
            return
        self.counts["clusters begun empty"] += 1
        last, newest = (next(reversed(one.values())) for one in (self.effective, self._stored))
        if all(
            2 * sum(seat.id in table.present for seat in one.voters) > len(one.voters)
            for one in (last, newest)
        ):
            self._fail(f"most members of {describe(last)} begin empty")
        # A new store cannot tell a full stop from a first start.
        is_first = not (
            {seat.store for seat in last.seats} & {seat.store for seat in table.voters}
            or any(host.node and not host.is_leaving for host in self._stage.hosts)
        )
        has_cause = self._has_network_faults or any(self._is_lost(one, table) for one in last.seats)
        if not has_cause and not is_first:
            self._fail(f"a cluster begins empty, although all stores of {describe(last)} are there")

    def _check_losses(self, base: Table, table: Table) -> None:
        seats = {seat.id: seat for seat in base.seats}
        for partition in table.lost_since(base):
            self.counts["partitions lost"] += 1
            row = base.rows[partition]
            left = [one for one in row.replicas if not self._is_lost(seats[one], table)]
            if left and not row.healing:
                self._fail(f"partition {partition} begins empty, although {left} have it")

    def _on_effect(self, host: Host, table: Table) -> None:
        self._step("tables")
        self.last_of[host.index] = table
        if table.id not in self.effective:
            self._say(f"effective {table.version} on m{host.index}")
            self.served[table.id] = [self.now, self.now]
            self._check_side(table)
            self.effective[table.id] = table
            self._stir()
            for partition, row in enumerate(table.rows):
                if (
                    row.owner in table.present
                    and self._owners.setdefault((partition, row.epoch), row.owner) != row.owner
                ):
                    self._fail(f"partition {partition} has two owners in one epoch")
        self.serving()

    def _check_side(self, table: Table) -> None:
        """Check that a side has half of the members that may still run, and that only a cut makes two."""
        earlier = [one for one in self.effective.values() if table.descends_from(one)]
        if not earlier or self.lets_all_serve:
            return
        heads = [
            one
            for one in earlier
            if not any(two is not one and two.descends_from(one) for two in earlier)
        ]
        if all(self._is_minority(table, head) for head in heads):
            self._fail(f"a minority of {describe(heads[0])} serves")
        for other in self.effective.values():
            is_later = self.served[other.id][0] > self.served[self._first_of(table)][0]
            if is_later and are_apart(table, other) and not self._has_network_faults:
                self._fail(f"without a cut, {describe(table)} goes on beside {describe(other)}")

    def _is_minority(self, table: Table, base: Table) -> bool:
        stores = {seat.store for seat in table.voters}
        leaving = {host.shelf.id for host in self._stage.hosts if host.shelf and host.is_leaving}
        missing = [
            one for one in base.voters if one.store not in stores | leaving and self._runs(one)
        ]
        return sum(seat.store in stores for seat in base.voters) < len(missing)

    def _first_of(self, table: Table) -> int:
        cluster = self.clusters[table.id]
        return next((one for one in self.effective if self.clusters[one] == cluster), table.id)

    def _fail(self, text: str) -> None:
        self.violations.append(f"at {self.now:.3f}: {text}")


def are_apart(one: Table, other: Table) -> bool:
    """Return whether two tables are those of two sides, which know nothing of each other's writes."""
    if one.descends_from(other) or other.descends_from(one):
        return False
    return not {seat.store for seat in one.voters} & {seat.store for seat in other.voters}


def describe(table: Table) -> str:
    """Return a table on one line. An absent member has a question mark."""

    def names(members: tuple[MemberId, ...]) -> str:
        return ",".join(member[:6] for member in members)

    seats = " ".join(seat.id[:6] + "?" * (seat.absent_at is not None) for seat in table.seats)
    rows = " ".join(
        f"[{names(row.replicas)}{'+' * bool(row.joining)}{names(row.joining)}"
        f" b{row.born % 1000}{' healing' * len(row.healing)}]"
        for row in table.rows
    )
    rivals = " rivals" * bool(table.rivals)
    return f"table {table.version} of {table.coordinator[:6]} ({seats}) {rows}{rivals}"
