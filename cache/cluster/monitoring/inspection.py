"""Read-only reports on a node, for `node.stats()`, the command line and the test cluster."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from xxhash import xxh3_64_intdigest

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId, member_name
from cache.cluster.membership.service import MembershipService
from cache.cluster.net.messages import PROTOCOL_VERSION
from cache.cluster.placement.coordinator import Coordinator
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.raft import reports
from cache.cluster.raft.host import RaftHost
from cache.cluster.replication.rows import CountShares
from cache.cluster.replication.service import Replication
from cache.errors import RemoteProtocolError
from cache.runtime.clock import Clock
from cache.runtime.metrics import Metrics
from cache.store.addresses import locate_in_cluster, partition_of, parts_in_cluster
from cache.store.changes import ENTRY, EntryChange, Mark

if TYPE_CHECKING:
    from cache.cluster.monitoring.status import ListedMember

UNFINISHED: Final = ("under_replicated", "migrating", "unsettled", "orphans")
"""The counts of `NodeStats` that are 0 on a settled member."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStats:
    """A snapshot of one node."""

    name: str
    address: Address
    uptime: float
    """Seconds since the start."""
    members: int
    """Live members, this one included."""
    table_version: int
    table_id: str
    """Equal on two members exactly if they have the same table."""
    coordinator: MemberId
    owned: int
    """Partitions that this member owns."""
    backups: int
    """Partitions of which it is a backup in sync."""
    under_replicated: int
    """Partitions of the cluster with fewer replicas in sync than they could have."""
    migrating: int
    """Partitions of the cluster that are being copied to a present member."""
    unsettled: int
    """Partitions that this member owns and cannot serve at the moment, or that have no present owner."""
    orphans: int
    """Partitions whose rows this member is about to drop."""
    entries: int
    """Entries in its store, backups included."""
    bytes: int
    readings: dict[str, float]

    @property
    def settled(self) -> bool:
        """Whether, as far as this member knows, all replicas are complete and no partition has to move."""
        return not (self.under_replicated or self.migrating or self.unsettled or self.orphans)


class Inspection:
    """Builds the reports on one node."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        membership: MembershipService,
        placement: Placement,
        coordinator: Coordinator,
        replication: Replication,
        raft: RaftHost,
        clock: Clock,
        metrics: Metrics,
    ) -> None:
        self._config = config
        self._membership = membership
        self._placement = placement
        self._coordinator = coordinator
        self._replication = replication
        self._replicas = replication.replicas
        self._raft = raft
        self._clock = clock
        self._metrics = metrics
        self._started_at = clock.monotonic()
        self.lost: set[int] = set()
        """The partitions that have lost their entries while this member ran."""
        self._has_met_others = False
        self.was_complete = False
        """Whether some table has had no partition that lacked a replica, since one had `min_members`."""
        self._was_ready = False
        placement.subscribe(self._on_table)

    def _on_table(self, old: Table, new: Table) -> None:
        self.lost.update(new.lost_since(old))
        self._has_met_others = self._has_met_others or not self.missing_members()
        self.was_complete = self.was_complete or (
            self._has_met_others and not new.under_replicated()
        )
        self._was_ready |= self.why_unready() is None

    def stats(self) -> NodeStats:
        """Take a snapshot."""
        return self._stats(self._metrics.snapshot())

    def _stats(self, readings: dict[str, float]) -> NodeStats:
        table, me, now = self._placement.table, self._placement.member, self._replicas.store.now()
        present, rows = table.present, Counter(table.assignments)
        shares = [one for at in parts_in_cluster("") for one in self._replicas.run(CountShares(at))]
        touched = self._replication.owner.partitions.values()
        ownerless = sum(
            count for row, count in rows.items() if row.owner not in present or row.healing
        )
        return NodeStats(
            name=member_name(me),
            address=self._membership.local().address,
            uptime=self._clock.monotonic() - self._started_at,
            members=len(self._membership.members()),
            table_version=table.version,
            table_id=str(table.id),
            coordinator=self._coordinator.line()[0],
            owned=sum(count for row, count in rows.items() if row.owner == me),
            backups=sum(count for row, count in rows.items() if me in row.replicas[1:]),
            under_replicated=table.under_replicated(),
            migrating=sum(count for row, count in rows.items() if present.keys() & row.joining),
            unsettled=sum(one.until <= now or one.confirmed < 0 for one in touched)
            + ownerless * bool(table.data_members),
            orphans=len(self._replication.unwanted),
            entries=sum(one[1] for one in shares),
            bytes=sum(one[2] for one in shares),
            readings=readings,
        )

    def missing_members(self) -> int:
        """Count the members with data that this one lacks for `min_members`."""
        wanted = self._config.min_members
        return max(wanted - len(self._placement.table.data_members), 0) if wanted > 1 else 0

    def refusal(self) -> str | None:
        """Return why this member rejects every call, or None."""
        count, wanted = len(self._placement.table.data_members), self._config.member_quorum or 1
        lack = f"the cluster has {count} of the {wanted} members of its member_quorum"
        return self._placement.lease_state.refusal or (lack if wanted > max(count, 1) else None)

    def why_no_traffic(self) -> str | None:
        """Return `why_unready`, or None once that was. A cache's outage must not take its application out."""
        why = self.why_unready()
        return None if self._was_ready and self._placement.wish == "stay" else why

    def why_unready(self) -> str | None:
        """Return why this member is not ready, or None. Another member's death is no reason."""
        if refusal := self.refusal():
            return refusal
        if self._placement.wish != "stay":
            return "the member is leaving"
        if self.was_complete:
            return None
        if not self._placement.table.id:
            return "the member is starting"
        if not self._has_met_others:
            wanted, missing = self._config.min_members, self.missing_members()
            return f"{wanted - missing} of {wanted} members have joined (min_members)"
        return f"{self._placement.table.under_replicated()} partitions lack a replica"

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
                return [asdict(report) for report in self._replication.healer.reports]
            case "lost":
                return sorted(self.lost)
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
        stats, lease_state = self._stats({}), self._placement.lease_state
        fields = {name: getattr(stats, name) for name in NodeStats.__slots__ if name != "readings"}
        live = {member.id for member in self._membership.members()}
        is_current = (
            lease_state.effective is lease_state.stored
            and live == self._placement.table.present.keys()
        )
        is_ready = lease_state.is_serving(self._clock.monotonic())
        return {
            **fields,
            "id": self._placement.member,
            "lacks_data": not self._placement.table.data_members,
            "memory_bytes_max": self._replicas.store.files.settings.limit,
            "missing_members": self.missing_members(),
            "ready": is_ready,
            "refusal": self.refusal(),
            "settled": is_ready and is_current and stats.settled,
            "stores": sorted(self._config.stores),
            "unready": self.why_unready(),
            "version": PROTOCOL_VERSION,
        }

    def members(self) -> list[ListedMember]:
        """Return the live members, oldest first, each with its share of the partitions."""
        coordinator, members = self._coordinator.line()[0], self._membership.members()
        shares = [self._placement.table.share_of(member.id) for member in members]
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
                "holds_data": member.holds_data,
            }
            for member, (owned, copies) in zip(members, shares, strict=True)
        ]

    def _table(self) -> dict[str, Any]:  # Any: MessagePack values
        table = self._placement.table
        rows = [[row.epoch, list(row.replicas), list(row.joining)] for row in table.assignments]
        return {"version": table.version, "coordinator": table.coordinator, "rows": rows}

    def _entries(self, marks: list[Mark]) -> list[EntryChange]:
        now, marks, found = (
            self._replicas.store.now(),
            [one for one in marks if one[0] == ENTRY],
            [],
        )
        while marks:
            found += self._replicas.export(marks, 1024)
        return [one for one in found if isinstance(one, EntryChange) and one.deadline > now]

    def _digests(self) -> dict[int, list[int]]:
        """Return the entry count and a hash of the entries of every replica in sync here, by partition."""
        digests = {}
        for partition, row in enumerate(self._placement.table.assignments):
            if self._placement.member in row.replicas:
                entries = self._entries(self._replicas.marks(partition))
                hashes = (
                    xxh3_64_intdigest(one.key + (one.value or b""), one.spot) for one in entries
                )
                digests[partition] = [len(entries), sum(hashes) % 2**63]
        return digests

    def _groups(self, rest: str) -> dict[str, Any]:  # Any: MessagePack values
        if rest == "states":
            return reports.digests(self._raft)
        if rest == "members":
            return reports.members(self._raft)
        return {name: asdict(group) for name, group in reports.info(self._raft).items()}

    def _local_entry(self, map_name: str, key: bytes) -> dict[str, Any]:  # Any: MessagePack values
        at = locate_in_cluster(map_name, key)
        partition = partition_of(at[2], self._config.partition_count)
        entry = next(iter(self._entries([(ENTRY, *at)])), None)
        return {
            "held": entry is not None,
            "value_bytes": entry and entry.value,
            "version": entry and entry.version,
            "owner": partition in self._replication.owner.partitions,
            "partition": partition,
        }

    def _keys(self, map_name: str) -> dict[str, list[bytes]]:
        shares = (
            one for at in parts_in_cluster(map_name) for one in self._replicas.run(CountShares(at))
        )
        marks = {partition: self._replicas.marks(partition) for partition, _, _ in shares}
        return {
            str(partition): [
                one.key for one in self._entries([one for one in found if one[1] == map_name])
            ]
            for partition, found in marks.items()
        }


def _key(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError as error:
        raise RemoteProtocolError(f"key {text!r} is not hexadecimal") from error
