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

from cache.cluster.hosting.services import Services
from cache.cluster.ids import MemberId
from cache.cluster.membership.members import MemberState
from cache.cluster.placement.messages import MemberReport
from cache.cluster.placement.table import MemberEntry, Table, TableVoter
from cache.cluster.placement.timing import ABSENCE
from tests.support.simulations.campaign.maps.stage import PRIVATE, SEED, SOURCE, Host, Stage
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
        self.kinds: set[str] = set()
        """The kinds of the faults so far."""
        self.stirred = asyncio.Event()
        self.stirred_at = 0.0
        """When a fault last began or ended, or a table took effect."""
        self._stored: dict[int, Table] = {}
        self._last_stored: dict[str, Table] = {}
        """The last table of each store."""
        self._taken_by: dict[int, set[str]] = {}
        """For each table: the stores whose members know that it has taken effect."""
        self._owners: dict[tuple[int, int], MemberId] = {}
        self._fault_count = 0
        self._troubled_since = self._calm_since = -math.inf
        self._has_network_faults = False
        self._aims: list[tuple[str, int, asyncio.Future[None]]] = []
        self._steps: Counter[str] = Counter()
        self._member_stores: list[object] = []
        stage.on_start.append(self._on_start)

    @property
    def now(self) -> float:
        return self._stage.world.now

    @property
    def lets_sides_serve(self) -> bool:
        """Whether the settings allow two sides. A seed that has lost its store is a cluster of its own."""
        return self.lets_all_serve or (self._stage.finding == SEED and self._has_begun_anew())

    def serving(self) -> list[Table]:
        """Return the tables by which members serve, or would if they were not paused."""
        found = {}
        for host in self._stage.hosts:
            if host.services is not None and host.process is not None:
                lease_state = host.services.placement.lease_state
                if lease_state.effective and lease_state.is_serving(host.process.clock.monotonic()):
                    found[lease_state.effective.id] = lease_state.effective
                    self.served[lease_state.effective.id][1] = self.now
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
        member_store, add_news = services.context.member_store, services.replication.add_news

        def on_report(report: MemberReport) -> MemberReport:
            self._step("reports")
            return add_news(report)

        services.replication.add_news = on_report  # type: ignore[method-assign]
        if member_store in self._member_stores:
            return
        self._member_stores.append(member_store)
        keep, before_change = member_store.keep, member_store.before_change

        def on_keep(table: Table) -> None:
            keep(table)
            self._on_store(table)
            self._last_stored[member_store.id] = table

        def on_change(partition: int) -> None:
            before_change(partition)
            self._step("rows")

        member_store.keep, member_store.before_change = on_keep, on_change  # type: ignore[method-assign]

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

    def _host_of(self, entry: MemberEntry | TableVoter) -> Host | None:
        """Return the host that still has a seat's store."""
        hosts = self._stage.hosts
        return next(
            (one for one in hosts if one.member_store and one.member_store.id == entry.store), None
        )

    def _is_lost(self, entry: MemberEntry, table: Table) -> bool:
        """Return whether a store is destroyed, or may have been out of reach for the time of an absence."""
        is_long = self._is_troubled() and self.now - self._troubled_since > ABSENCE - 2
        is_back = any(one.store == entry.store for one in table.present.values())
        host = self._host_of(entry)
        if entry.store not in self._last_stored:  # Without a table, it has never had a row.
            return True
        if host is None or (host.node is None and self.now - host.ended_at > ABSENCE):
            return True
        if self._drains_last(host) or self._has_given_up(host):
            return True
        return is_long and (not is_back or self._has_begun_anew())

    def _drains_last(self, host: Host) -> bool:
        """Return whether a member gives up its store while no member stays that could take its rows."""
        is_draining = host.services is not None and host.services.placement.wish == "drain"
        return is_draining and all(one.is_leaving for one in self._stage.hosts if one.node)

    def _has_given_up(self, host: Host) -> bool:
        """Return whether a member has said that it has ended, and its store ends with its process."""
        if self._stage.store != PRIVATE or host.services is None:
            return False
        return host.services.membership.local().state is MemberState.LEFT

    def _has_begun_anew(self) -> bool:
        return len({one.cluster for one in self._stored.values()}) > 1

    # -- tables --------------------------------------------------------------------------------

    def _on_store(self, table: Table) -> None:
        self._step("tables")
        if table.id in self._stored:
            return
        self._say(f"stored {describe(table)}")
        stores = {entry.store for entry in table.present.values()}
        held = [one for store, one in self._last_stored.items() if store in stores]
        if table.cluster == table.id and not table.parent:
            self._check_beginning(table)
        elif earlier := [one for one in held if one.cluster in (table.cluster, table.parent)]:
            # A member of another side that leaves cannot name its keys, so all are dropped.
            leaving = (one.member_store for one in self._stage.hosts if one.is_leaving)
            held += filter(None, (self._last_stored.get(one.id) for one in leaving if one))
            base = max(earlier, key=lambda one: one.id)
            # After a pause, a member may store a table that has been overtaken, and never takes effect.
            if base.id < table.id and all(one.cluster == table.cluster for one in held):
                self._check_losses(base, table)
        self._stored[table.id] = table

    def _check_beginning(self, table: Table) -> None:
        if not self.effective:
            return
        self.counts["clusters begun empty"] += 1
        last, newest = (next(reversed(one.values())) for one in (self.effective, self._stored))
        stores = {entry.store for entry in table.data_members}
        configurations = [last.voters, newest.voters]
        for one in (last, newest):
            if stores.isdisjoint(self._taken_by.get(one.id, ())):  # It may never have taken effect.
                configurations += filter(None, one.previous)
        if all(2 * sum(v.store in stores for v in one) > len(one) for one in configurations):
            # A source may have dropped the members while they were away, and let a missing one serve.
            is_missing = any(one.store not in stores for one in last.voters)
            if not self._has_begun_anew() and not (self._stage.finding == SOURCE and is_missing):
                self._fail(f"most voters of {describe(last)} begin empty")
        is_whole = all(self._host_of(one) for one in last.voters)
        has_cause = self._has_network_faults or any(
            self._is_lost(one, table) for one in last.member_entries
        )
        # With `member_quorum=1`, a member that reaches none of them serves by itself.
        # So do new hosts that are most of a longer `peers`, while all earlier ones are stopped.
        are_stopped = not any(
            host.node and not host.is_leaving for one in last.voters if (host := self._host_of(one))
        )
        is_most = are_stopped and 2 * len(stores) > len(table.voters) > len(last.voters)
        is_apart = (self.lets_all_serve or is_most) and stores.isdisjoint(
            one.store for one in last.voters
        )
        if is_whole and not (has_cause or is_apart):
            self._fail(f"a cluster begins empty, although all stores of {describe(last)} are there")

    def _check_losses(self, base: Table, table: Table) -> None:
        member_entries = {entry.id: entry for entry in base.member_entries}
        for partition in table.lost_since(base):
            self.counts["partitions lost"] += 1
            row = base.assignments[partition]
            left = [one for one in row.replicas if not self._is_lost(member_entries[one], table)]
            if left and not row.healing:
                self._fail(f"partition {partition} begins empty, although {left} have it")

    def _on_effect(self, host: Host, table: Table) -> None:
        self._step("tables")
        self.last_of[host.index] = table
        taken_by = self._taken_by.setdefault(table.id, set())
        if host.member_store is not None:
            taken_by.add(host.member_store.id)
        if table.id not in self.effective:
            self._say(f"effective {table.version} on m{host.index}")
            self.served[table.id] = [self.now, self.now]
            self._check_side(table)
            self.effective[table.id] = table
            self._stir()
            for partition, row in enumerate(table.assignments):
                if (
                    row.owner in table.present
                    and self._owners.setdefault((partition, row.epoch), row.owner) != row.owner
                ):
                    self._fail(f"partition {partition} has two owners in one epoch")
        self.serving()

    def _check_side(self, table: Table) -> None:
        """Check that the tables of a cluster follow each other, each with half of the voters before it."""
        before = [one for one in self.effective.values() if one.cluster == table.cluster]
        if before and before[-1].id > table.id:
            return  # Its commit was slow. The later table was made from it.
        stores = {store for store, one in self._last_stored.items() if one.id >= table.id}
        if before and 2 * sum(one.store in stores for one in before[-1].voters) < len(
            before[-1].voters
        ):
            if not any(before[-1].id < one.id < table.id for one in self._stored.values()):
                self._fail(f"a minority of {describe(before[-1])} serves")

    def _fail(self, text: str) -> None:
        self.violations.append(f"at {self.now:.3f}: {text}")


def are_apart(one: Table, other: Table) -> bool:
    """Return whether two tables are those of two sides, which know nothing of each other's writes.

    A member may have gone over to the other side. Those that it left are still a side.
    """
    stores = [{entry.store for entry in table.data_members} for table in (one, other)]
    return one.cluster != other.cluster and not (stores[0] <= stores[1] or stores[1] <= stores[0])


def describe(table: Table) -> str:
    """Return a table on one line. An absent member has a question mark."""

    def names(members: tuple[MemberId, ...]) -> str:
        return ",".join(member[:6] for member in members)

    member_entries = " ".join(
        entry.id[:6] + "?" * (entry.absent_at is not None) for entry in table.member_entries
    )
    rows = " ".join(
        f"[{names(row.replicas)}{'+' * bool(row.joining)}{names(row.joining)}"
        f" b{row.creation_epoch % 1000}{' healing' * len(row.healing)}]"
        for row in table.assignments
    )
    voters = f"{len(table.voters)} voters of {table.cluster % 1000}"
    return f"table {table.version} of {table.coordinator[:6]} ({member_entries}; {voters}) {rows}"
