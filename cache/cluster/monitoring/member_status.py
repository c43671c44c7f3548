"""`Monitoring`: builds the `HostStatus` of a member, and counts what its engine does."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from xxhash import xxh3_64_hexdigest

from cache.cluster.client.member_backend import MemberBackend
from cache.cluster.ids import MemberId, member_name
from cache.cluster.membership.service import MembershipService
from cache.cluster.monitoring.census import Census, MapCensus, take_census
from cache.cluster.monitoring.entries import EntryFinder, KeyPlace
from cache.cluster.monitoring.history import EventHistory
from cache.cluster.monitoring.inspection import UNFINISHED, Inspection
from cache.cluster.monitoring.meter import Meter
from cache.cluster.monitoring.readings import COUNTERS
from cache.cluster.monitoring.status import STEP, ClusterStatus, HostStatus, Readings
from cache.cluster.monitoring.stopwatch import Stopwatch
from cache.cluster.monitoring.store_status import (
    function_counts,
    map_counts,
    store_readings,
    store_status,
    workers_of,
)
from cache.cluster.net.environment import Environment
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table, version_of
from cache.cluster.replication.gather import refusal_of
from cache.cluster.replication.service import Replication
from cache.cluster.replication.serving import CallServer
from cache.errors import CacheError, UnavailableError
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.runtime.version import __version__
from cache.store.addresses import partition_of
from cache.store.policies import HIDDEN


class Monitoring:
    """Adds the status to the reports of `Inspection`, and the engine's readings to the metrics."""

    def __init__(
        self,
        *,
        environment: Environment,
        metrics: Metrics,
        scope: Scope,
        membership: MembershipService,
        placement: Placement,
        replication: Replication,
        server: CallServer,
        backend: MemberBackend,
        inspection: Inspection,
    ) -> None:
        self._environment = environment
        self._metrics = metrics
        self._membership = membership
        self._placement = placement
        self._replication = replication
        self._backend = backend
        self._inspection = inspection
        clock, meter, replicas = environment.clock, Meter(), replication.replicas
        self._store, self._meter = replicas.store, meter
        self._finder = EntryFinder(
            member_name(placement.member), replicas.store, replicas.run, self._place_of
        )
        self._has_workers = replication.replicas.member_store.has_workers
        self._history = EventHistory(membership, placement, replication.healer, clock)
        self.stopwatch = Stopwatch(meter, self._look, server, clock, scope)
        self._own = Census()
        """The calls of this process. Workers add theirs to the store."""
        self._counts = Counter[str]()
        self._lagging: set[MemberId] = set()
        self._was_refusing = False
        self._taken_at = -math.inf
        placement.subscribe(self._on_table)
        replication.subscribe(self._on_tick)
        metrics.include(self._readings)

    def report(self, what: str) -> object:
        """Return the report that `what` names; see `Node.inspect`."""
        topic, _, rest = what.partition(":")
        if topic in ("host", "metrics"):
            self.stopwatch.start()
        reports: dict[str, Callable[[], object]] = {
            "host": self._status,
            "metrics": self.readings,
            "explain": lambda: self._finder.explain(rest),
            "entries": lambda: self._finder.search(rest, list(self._census().maps)),
        }
        return reports[topic]() if topic in reports else self._inspection.report(what)

    # -- counts --------------------------------------------------------------------------------

    def _on_table(self, old: Table, new: Table) -> None:
        counts, me = self._counts, self._placement.member
        counts["partitions.tables_adopted"] += 1
        counts["partitions.lost"] += len(new.lost_since(old))
        counts["partitions.forks_merged"] += _is_healing(old) and not _is_healing(new)
        counts["repair.copies_completed"] += sum(
            one in now.replicas
            for before, now in zip(old.assignments, new.assignments, strict=True)
            if before.owner == me
            for one in before.joining
        )

    def _on_tick(self, now: float) -> None:
        lagging = {*self._replication.owner.lagging(), *self._placement.silent_members()}
        self._counts["replication.overdue"] += len(lagging - self._lagging)
        is_refusing = self._placement.lease_state.refusal is not None
        self._counts["partitions.refusals"] += is_refusing and not self._was_refusing
        self._lagging, self._was_refusing = lagging, is_refusing
        if now - self._taken_at > STEP:
            self._taken_at = now
            self._take_calls()

    def _take_calls(self) -> None:
        self._meter.add_samples(self._backend.tally.sample.take())
        calls, functions = self._backend.tally.take()
        maps = {name: MapCensus(calls=one) for name, one in calls.items() if HIDDEN not in name}
        self._own = self._own.plus(Census(maps, functions))

    def _census(self) -> Census:
        self._take_calls()
        run = self._replication.replicas.run
        return take_census(run, run).plus(self._own)

    def _look(self) -> None:
        with suppress(CacheError):  # A stopped worker is in the way.
            census = self._census()
            self._meter.look(self._store.now(), map_counts(self._store, census), census.samples)

    def _readings(self) -> dict[str, float]:
        table, replication = self._placement.table, self._replication
        of_store = store_readings(self._store, self._census())
        return {
            **self._counts,
            **of_store,
            "host.processes": of_store["host.processes"] + 1,
            "partitions.serving": int(not self._inspection.refusal()),
            "partitions.under_replicated": table.under_replicated(),
            "repair.keys_sent": replication.replicas.copied,
            "replication.lagging": len(self._lagging),
            "replication.partitions_owned": len(replication.owner.partitions),
            "router.retries": self._backend.retries,
        }

    def readings(self, census: Census | None = None) -> Readings:
        """Return all counters and gauges. This does not start the stopwatch."""
        gauges = {name: float(one) for name, one in self._metrics.snapshot().items()}
        # Some counters are created by their first event, which `increase` would miss without a 0 before it.
        counters = {name: gauges.pop(name, 0.0) for name in COUNTERS}
        census = census or self._census()
        return {
            "name": member_name(self._placement.member),
            "counters": counters,
            "gauges": gauges,
            "maps": map_counts(self._store, census),
            "functions": function_counts(census),
            "durations": self._meter.durations(),
        }

    # -- the status ----------------------------------------------------------------------------

    def _status(self) -> HostStatus:
        me, members, store = self._placement.member, self._inspection.members(), self._store
        if all(one["id"] != me for one in members):
            raise UnavailableError("the member has left the cluster")
        census, brief, config = (
            self._census(),
            self._inspection.report("status"),
            self._backend.config,
        )
        readings = self.readings(census)
        return {
            "id": me,
            "now": self._environment.clock.wall(),
            "application": config.cluster_name,
            "version": __version__,
            "pid": self._environment.pid(),
            "uptime": brief["uptime"],
            "readings": readings,
            "recent": self._meter.look(store.now(), readings["maps"], census.samples),
            "store": store_status(store, census, config),
            "workers": workers_of(store) if self._has_workers else None,
            "members": members,
            "cluster": self._cluster({name: brief[name] for name in UNFINISHED if brief[name]}),
            "groups": self._inspection.report("consensus"),
            "events": self._history.events(),
        }

    def _cluster(self, unfinished: dict[str, int]) -> ClusterStatus:
        config, table = self._backend.config, self._placement.table
        live = {one.id: one for one in self._membership.members()}
        staying = sum(one.holds_data and not one.leaving for one in live.values())
        possible = max(1, min(table.replica_count, staying))
        held = [sum(holder in live for holder in row.replicas) for row in table.assignments]
        return {
            "is_one_host": False,
            "births": sorted({row.creation_epoch for row in table.assignments} - {0}),
            "admit": config.admit,
            "refusal": self._inspection.refusal(),
            "absent_voters": [one.addresses[0] for one in table.voters if not one.member],
            "member_quorum": config.member_quorum or 1,
            "min_members": config.min_members,
            "replica_quorum": max(
                (config.read_quorum, "read_quorum"), (config.write_quorum or 1, "write_quorum")
            ),
            "table": f"{table.id}/{xxh3_64_hexdigest(' '.join(live).encode())}",
            "partitions": len(table.assignments),
            "wanted": table.replica_count,
            "possible": possible,
            "missing": sum(max(0, possible - count) for count in held),
            "closed_ports": [],
            "redis_move": (bool(why := refusal_of(table)), str(why or ""))
            if table.has_strays
            else None,
            "unheld": held.count(0),
            "unfinished": unfinished,
            "dropped": self._history.dropped(),
        }

    def _place_of(self, name: str, key: bytes) -> KeyPlace:
        table = self._placement.table
        partition = partition_of(self._store.layout.locate(name, key)[2], len(table.assignments))
        row = table.assignments[partition]
        return {
            "partition": partition,
            "epoch": version_of(row.epoch),
            "owner": member_name(row.owner) if row.owner else None,
            "address": table.addresses.get(row.owner) if row.owner else None,
            "copies": [member_name(one) for one in row.replicas[1:]],
        }


def _is_healing(table: Table) -> bool:
    return any(row.healing for row in table.assignments)
