"""Read-only reports on a node, for `node.stats()`, the command line and the test cluster."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, Final

from cache.cluster.config import ClusterConfig
from cache.cluster.consensus import ConsensusService
from cache.cluster.ids import Address, MemberId, member_name, parse_address
from cache.cluster.membership.members import Member
from cache.cluster.membership.service import MembershipService
from cache.cluster.monitoring.report_types import ListedMember
from cache.cluster.partitions.service import PartitionService
from cache.cluster.partitions.table import Table, key_hasher, map_seed, partition_of
from cache.cluster.replication.repair import Repair
from cache.cluster.replication.service import ReplicationService
from cache.cluster.wire.messages import PROTOCOL_VERSION
from cache.errors import RemoteProtocolError
from cache.metrics import Metrics

UNFINISHED: Final = ("under_replicated", "migrating", "unsettled", "orphans", "awaiting_dumps")
"""The counts of `NodeStats` that are 0 on a settled member."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStats:
    """A snapshot of one node."""

    name: str
    address: Address
    uptime: float
    """Seconds since start."""
    members: int
    table_version: int
    table_id: str
    """The version and the coordinator of the table. The sides of a split never share one."""
    coordinator: MemberId
    """The member that currently publishes partition tables."""
    owned: int
    """Partitions owned here."""
    backups: int
    """Partitions of which this member holds a complete backup."""
    under_replicated: int
    """Partitions in the cluster with fewer complete replicas than they could have.

    With a lower `write_quorum`, this includes owned partitions whose backup may lack an acknowledged write.
    """
    migrating: int
    """Partitions in the cluster with a replica that is being filled."""
    unsettled: int
    """Owned partitions whose replicas are being compared, and those in the cluster that must still spread
    over hosts or zones. The coordinator counts all that are still to move.
    """
    orphans: int
    """Partitions held here that are still to be handed to their owner."""
    awaiting_dumps: int
    """Owned partitions that reject calls until a dump is loaded or a sibling resumes; 0 below the quorum."""
    entries: int
    """Live entries held here, including backups, locks, queued writes and messages.

    The gauge `replication.entries` also counts tombstones.
    """
    bytes: int
    """Bytes of keys and values held here."""
    readings: dict[str, float]
    """Every counter and gauge by name."""

    @property
    def settled(self) -> bool:
        """Whether, as far as this member knows, all replicas are complete and no partition has to move.

        An orchestrator should use `cache ready`, which also waits until the table lists starting members.
        """
        return not any(getattr(self, name) for name in UNFINISHED)


class Inspection:
    """Builds the reports on one node."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        worker: MemberId,
        awaits_worker: Callable[[], bool],
        membership: MembershipService,
        partitions: PartitionService,
        replication: ReplicationService,
        repair: Repair,
        consensus: ConsensusService,
        metrics: Metrics,
    ) -> None:
        self._config = config
        self._membership = membership
        self._partitions = partitions
        self._replication = replication
        self._repair = repair
        self._consensus = consensus
        self._metrics = metrics
        self._started_at = replication.clock.monotonic()
        self.has_met_others = False
        """Whether `min_members` were in view at some change of the members."""
        self._worker = worker
        self._awaits_worker = awaits_worker
        self.has_seen_no_transfer = not replication.config.data
        """Whether some table has listed this member and no joining replica. A lite member needs none."""
        membership.subscribe(self._on_members)
        replication.on_table(self._on_table)

    def _on_table(self, old: Table, new: Table) -> None:
        has_met_others = self.has_met_others or len(new.addresses) >= self._config.min_members
        is_listed = self._replication.member in new.addresses
        if has_met_others and is_listed and not self.has_seen_no_transfer:
            self.has_seen_no_transfer = not any(row.joining for row in new.rows)

    def _on_members(self) -> None:
        self.has_met_others = self.has_met_others or not self.missing_members()

    def stats(self) -> NodeStats:
        """Take a snapshot."""
        return self._stats(self._metrics.snapshot())

    def _stats(self, readings: dict[str, float]) -> NodeStats:
        rows = self._partitions.table.rows
        me = self._replication.member
        replicas = self._replication.replicas.values()
        now = self._replication.clock.monotonic()
        settling = sum(one.only_settles for one in self._replication.owned.values())
        owned, has_quorum = self._replication.owned.keys(), self._membership.standing().has_quorum
        waiting = list(filter(self._replication.awaits_entries, owned))
        return NodeStats(
            name=member_name(me),
            address=self._membership.local().address,
            uptime=now - self._started_at,
            members=len(self._membership.members()),
            table_version=self._partitions.table.id.version,
            table_id=str(self._partitions.table.id),
            coordinator=self._partitions.coordinator_id(),
            owned=sum(row.owner == me for row in rows),
            backups=sum(me in row.replicas[1:] for row in rows),
            under_replicated=self.under_replicated(),
            migrating=sum(bool(row.joining) for row in rows),
            unsettled=self._partitions.unsettled() + settling,
            orphans=len(self._repair.orphans()),
            awaiting_dumps=len(waiting) if has_quorum else 0,
            entries=sum(replica.live_total(now) for replica in replicas),
            bytes=sum(replica.size_bytes for replica in replicas),
            readings=readings,
        )

    def missing_members(self) -> int:
        """Count the members with data that this one lacks for `min_members`."""
        count = sum(member.holds_data for member in self._membership.members())
        return max(self._config.min_members - count, 0) if self._config.min_members > 1 else 0

    def under_replicated(self) -> int:
        """Count the partitions with fewer complete, live replicas than they could have."""
        members = self._membership.members()
        live = {member.id: None for member in members}
        holders = sum(not m.leaving and m.holds_data for m in members)
        wanted = min(self._partitions.replica_count(), holders)
        return sum(
            sum(replica in live for replica in row.replicas) < wanted
            or self._replication.may_lack_write(partition)
            or self._replication.has_write_below_quorum(partition, live)
            for partition, row in enumerate(self._partitions.table.rows)
        )

    def report(self, what: str) -> Any:  # Any: MessagePack values
        """Return the report that `what` names; see `Node.inspect`."""
        topic, _, rest = what.partition(":")
        match topic:
            case "status":
                return self._status()
            case "members":
                return self.members()
            case "table":
                return self._table()
            case "stats":
                return self._metrics.snapshot()
            case "digests":
                return self._digests()
            case "merges":
                return [asdict(report) for report in self._repair.merges.reports()]
            case "lost":
                return sorted(self._partitions.lost)
            case "consensus":
                return self._groups(rest)
            case "copies":
                map_name, _, key = rest.rpartition(":")
                return self._local_entry(map_name, _key(key))
            case "keys":
                return self._keys(rest)
            case _:
                raise RemoteProtocolError(f"cannot inspect {what!r}")

    def _status(self) -> dict[str, Any]:  # Any: MessagePack values
        stats = self._stats({})
        fields = {name: getattr(stats, name) for name in NodeStats.__slots__ if name != "readings"}
        ready = self._replication.member in self._partitions.table.addresses
        return {
            **fields,
            "id": self._replication.member,
            "lacks_data": self._lacks_data(),
            "memory_bytes_max": self._config.limits.memory_bytes_max,
            "missing_dump_seconds": self._replication.missing_dump_seconds(),
            "missing_members": self.missing_members(),
            "ready": ready,
            "refusal": self._membership.standing().refusal,
            "settled": ready
            and stats.settled
            and not (self._awaits_worker() or self._awaits_holder()),
            "stores": sorted(self._config.stores),
            "version": PROTOCOL_VERSION,
            "worker_address": self._worker_address(),
        }

    def _worker_address(self) -> str:
        """Return the address of a worker with data for a host member, preferably its own; otherwise ""."""
        worker = self._membership.member(self._worker)
        if self._worker == self._replication.member or worker is None:
            return ""
        here = (one for one in self._membership.members() if _host_of(one) == _host_of(worker))
        return next((one.address for one in (worker, *here) if one.holds_data), "")

    def _lacks_data(self) -> bool:
        """Return whether no data member serves: on this host for a host member, otherwise in the cluster.

        A process with `data=False` can keep the host member running while all workers are stopped.
        """
        members = [one for one in self._membership.members() if one.holds_data and not one.leaving]
        worker = self._membership.member(self._worker)
        if self._worker == self._replication.member or worker is None:
            return not members
        return all(_host_of(one) != _host_of(worker) for one in members)

    def _awaits_holder(self) -> bool:
        """Return whether a starting member is about to get replicas that the table does not show yet."""
        members, listed = self._membership.members(), self._partitions.table.addresses
        return any(member.holds_data and member.id not in listed for member in members)

    def members(self) -> list[ListedMember]:
        """Return the live members, oldest first, each with its share of the partitions."""
        coordinator, members = self._partitions.coordinator_id(), self._membership.members()
        shares = [self._partitions.table.share_of(member.id) for member in members]
        return [
            {
                "id": member.id,
                "name": member.name,
                "address": member.address,
                "state": member.state.name.lower(),
                "leaving": member.leaving,
                "lag": member.lag,
                "seniority": member.seniority,
                "owned": owned,
                "copies": copies,
                "zone": member.zone,
                "host": member.host,
                "tags": dict(member.tags),
                "is_coordinator": member.id == coordinator,
            }
            for member, (owned, copies) in zip(members, shares, strict=True)
        ]

    def _table(self) -> dict[str, Any]:  # Any: MessagePack values
        table = self._partitions.table
        rows = [[row.epoch, list(row.replicas), list(row.joining)] for row in table.rows]
        return {"version": table.id.version, "coordinator": table.id.coordinator, "rows": rows}

    def _digests(self) -> dict[int, list[int]]:
        """Return the entry count and the digest of every complete replica here, by partition."""
        rows, me = self._partitions.table.rows, self._replication.member
        return {
            partition: [replica.entry_count, replica.digest()]
            for partition, replica in sorted(self._replication.replicas.items())
            if me in rows[partition].replicas
        }

    def _groups(self, rest: str) -> dict[str, Any]:  # Any: MessagePack values
        if rest == "states":
            return self._consensus.digests()
        if rest == "members":
            return self._consensus.members()
        return {name: asdict(group) for name, group in self._consensus.info().items()}

    def _local_entry(self, map_name: str, key: bytes) -> dict[str, Any]:  # Any: MessagePack values
        count = self._config.partition_count
        partition = partition_of(key, map_seed(map_name), count, key_hasher(map_name))
        replica = self._replication.replicas.get(partition)
        now = self._replication.clock.monotonic()
        entry = None if replica is None else replica.entry(map_name, key)
        value = None if replica is None else replica.peek(map_name, key, now)
        return {
            "held": value is not None,
            "value_bytes": value,
            "version": None if entry is None else [entry.hlc, entry.origin],
            "owner": partition in self._replication.owned,
            "partition": partition,
        }

    def _keys(self, map_name: str) -> dict[str, list[bytes]]:
        now = self._replication.clock.monotonic()
        return {
            str(partition): list(replica.keys(map_name, now))
            for partition, replica in sorted(self._replication.replicas.items())
        }


def _host_of(member: Member) -> tuple[str, str | None]:
    """Return the IP address and the machine that identify a member's host. Containers share the machine."""
    return parse_address(member.address)[0], member.host


def _key(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError as error:
        raise RemoteProtocolError(f"key {text!r} is not hexadecimal") from error
