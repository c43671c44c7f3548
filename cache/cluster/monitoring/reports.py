"""The reports of one member from which `Observer` describes the cluster. `Node.inspect` serves them."""

from __future__ import annotations

import sys

from cache.cluster.discovery.siblings import Siblings
from cache.cluster.hlc import made_at, origin_hash
from cache.cluster.ids import member_name, parse_address
from cache.cluster.inspection import UNFINISHED, Inspection
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.monitoring.history import History
from cache.cluster.monitoring.meter import Meter
from cache.cluster.monitoring.readings import COUNTERS
from cache.cluster.monitoring.report_types import (
    NUMBER_MAX,
    KeyReport,
    MetricsReport,
    SampleReport,
    ViewReport,
)
from cache.cluster.replication.service import ReplicationService
from cache.cluster.routing.updates import format_version
from cache.cluster.stores.stores import Stores
from cache.errors import UnavailableError
from cache.metrics import Metrics


class Monitoring:
    """Adds the reports for monitoring to those of `Inspection`."""

    def __init__(
        self,
        inspection: Inspection,
        membership: MembershipService,
        replication: ReplicationService,
        history: History,
        meter: Meter,
        metrics: Metrics,
        *,
        stores: Stores,
        pid: int | None,
    ) -> None:
        self.meter = meter
        self._inspect = inspection.report
        self._members = inspection.members
        self._membership = membership
        self._replication = replication
        self._config = replication.config
        self._history = history
        self._metrics = metrics
        self._stores = stores
        self._pid = pid

    def report(self, what: str) -> object:
        """Return the report that `what` names; see `Node.inspect`."""
        topic, _, rest = what.partition(":")
        match topic:
            case "view":
                return self._view()
            case "sample":
                return self._sample()
            case "trends":
                return self.meter.trends()
            case "history":
                return self._history.events()
            case "dropped":
                return self._history.dropped()
            case "metrics":  # With an address, only the members that share this HTTP port report.
                if rest not in ("", self._config.http_bind):
                    return None
                self.meter.start()
                return self.readings()
            case "explain":
                return self._explain(rest)
            case _:
                return self._inspect(what)

    def _view(self) -> ViewReport:
        config, table = self._config, self._replication.partitions.table
        live: dict[str, Member] = {one.id: one for one in self._membership.members()}
        if self._replication.member not in live:
            raise UnavailableError("the member has left the cluster")
        staying = sum(one.holds_data and not one.leaving for one in live.values())
        wanted = self._replication.partitions.replica_count()
        possible = max(1, min(wanted, staying))
        held = [sum(holder in live for holder in row.replicas) for row in table.rows]
        discovery, own = config.discovery, self._replication.member
        standing = self._membership.standing()
        hosts = {"localhost", *(parse_address(one.address)[0] for one in live.values())}
        return {
            "now": self._replication.clock.wall(),
            "cluster": discovery.app if isinstance(discovery, Siblings) else config.cluster_name,
            "has_siblings": isinstance(discovery, Siblings),
            "expects_other_hosts": any(parse_address(one)[0] not in hosts for one in config.peers),
            "seen_by": self._membership.local().name,
            "version": sys.modules["cache"].__version__,  # An import would form a circle.
            "members": [
                {**one, "holds_data": live[one["id"]].holds_data, "is_self": one["id"] == own}
                for one in self._members()
            ],
            "admit": config.admit,
            "awaits_approval": standing.awaits_approval,
            "member_quorum": standing.member_quorum,
            "quorum_count": standing.quorum_count,
            "min_members": config.min_members,
            "replica_quorum": max(
                (config.read_quorum, "read_quorum"), (config.write_quorum or 1, "write_quorum")
            ),
            "table": f"{table.id}/{origin_hash(' '.join(live)):x}",
            "partitions": len(table.rows),
            "wanted": wanted,
            "possible": possible,
            "missing": sum(max(0, possible - count) for count in held),
            "unheld": held.count(0),
        }

    def _sample(self) -> SampleReport:
        status = self._inspect("status")
        return {
            **self.meter.recent(),
            "uptime": status["uptime"],
            "name": status["name"],
            "pid": self._pid,
            "unfinished": {name: status[name] for name in UNFINISHED if status[name]},
            "memory": self._replication.budget.usage.bytes,
            "memory_limit": status["memory_bytes_max"],
            "is_memory_full": self._replication.budget.is_full(),
            "is_clock_wrong": bool(self._metrics.snapshot()["clock.wrong_by"]),
            "missing_dump_seconds": self._replication.missing_dump_seconds(),
            "failing_stores": self._stores.failing(),
            "full_queues": self._stores.full_queues(),
            "groups": self._inspect("consensus"),
        }

    def readings(self) -> MetricsReport:
        """Return all counters and gauges. This does not start the meter."""
        gauges = self._metrics.snapshot()
        # Some counters are created by their first event, which `increase` would miss without a 0 before it.
        counters = {name: gauges.pop(name, 0.0) for name in COUNTERS}
        name = self._membership.local().name
        return {"name": name, "counters": counters, "gauges": gauges, **self.meter.totals()}

    def _explain(self, place: str) -> KeyReport:
        """Describe the key in "<map>:<hex key>" by this member's table and replica, without its value."""
        local, table = self._inspect(f"copies:{place}"), self._replication.partitions.table
        map_name, _, key = place.rpartition(":")
        row, clock = table.rows[local["partition"]], self._replication.clock
        found: KeyReport = {
            "partition": local["partition"],
            "epoch": row.epoch,
            "owner": member_name(row.owner) if row.owner else None,
            "address": table.addresses[row.owner] if row.owner else None,
            "copies": [member_name(one) for one in row.replicas[1:]],
            "present": local["held"],
            "bytes": None,
            "version": None,
            "age": None,
            "ttl": None,
            "written_by": None,
        }
        if not local["held"]:
            return found
        (hlc, origin), replica = local["version"], self._replication.replicas[local["partition"]]
        writers = (member_name(one) for one in table.addresses if origin_hash(one) == origin)
        ttl = replica.remaining(map_name, bytes.fromhex(key), clock.monotonic())
        return {
            **found,
            "bytes": len(local["value_bytes"]),
            "version": format_version(hlc, origin),
            "age": max(0.0, clock.wall() - made_at(hlc, origin)),
            "ttl": None if ttl is None or ttl > NUMBER_MAX else ttl,
            "written_by": next(writers, None),
        }
