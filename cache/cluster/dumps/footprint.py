"""Estimates how many members the entries of a cluster need. Pure.

Entries that nearly fill one member stay where they are, on a closing member or in a dump, until enough
members are there to take them. The memory limit and the limits of maps count alike.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

import msgspec

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import MemberId
from cache.cluster.partitions.coordinator import RELIEF_MIN
from cache.cluster.partitions.table import Table
from cache.cluster.replication.budget import NEARLY_FULL
from cache.cluster.replication.replica import PartitionReplica
from cache.store.policies import Policies


class Footprint(msgspec.Struct, frozen=True, array_like=True):
    """The size of a cluster's entries, without backups."""

    member_count: int = 1
    """The number of members that hold the entries."""
    memory_bytes: float = 0.0
    maps: dict[str, tuple[float, float]] = {}
    """The entries and the bytes of each map that has bookkeeping."""
    replicas_max: int = 0
    """The largest number of replicas that one member holds; 0 if that is unknown."""

    def fill(self, config: ClusterConfig) -> float:
        """Return the size of the entries as a multiple of one member's tightest limit."""
        policies = Policies(config.maps)
        fill = self.memory_bytes / (config.limits.memory_bytes_max or math.inf)
        for name, (count, size_bytes) in self.maps.items():
            rules = policies.of(name)
            fill = max(fill, count / rules.max_entries, size_bytes / rules.max_bytes)
        return fill

    def members_needed(self, config: ClusterConfig, *, replaced: int) -> int:
        """Return the number of members that must be there before `replaced` members give up their entries.

        Partitions differ in size, so the estimate leaves a quarter of each limit free. Each replaced member
        needs a successor, too.
        """
        fill = self.fill(config)
        if fill <= NEARLY_FULL or self.member_count <= config.replica_count:
            return 1
        with_room = math.ceil(fill * config.replica_count / NEARLY_FULL)
        return min(self.member_count, max(replaced, with_room))

    def overloads_one(self, table: Table, config: ClusterConfig) -> bool:
        """Return whether `table` takes a member over its limit by giving it more replicas than the others.

        That happens to the first worker of a host, because the replicas of a partition span the hosts.
        A member that is no fuller than before does not count, because the hosts may always be unequal.
        """
        held = _holder_counts(table)
        most = max(held.values(), default=0)
        is_uneven = _exceeds_average(most, held)
        return is_uneven and most > self.replicas_max and most * self.fill(config) > len(table.rows)

    def with_all_backups(self, config: ClusterConfig) -> Footprint:
        """Return the footprint with a `member_count` that also has room for the deferred backups."""
        if not (config.defer_backups and self.replicas_max):
            return self
        needed = math.ceil(config.replica_count * config.partition_count / self.replicas_max)
        return msgspec.structs.replace(self, member_count=max(self.member_count, needed))

    def inherit(self, loaded: Footprint, config: ClusterConfig) -> Footprint:
        """Return the footprint for the dump of a cluster that has loaded dumps with the footprint `loaded`.

        Fewer members with room to spare may be scripts without the workers' limits. The next workers must
        then wait for each other as if those had not run. Any other member reports what it has measured.
        """
        inherited = Footprint(loaded.member_count, self.memory_bytes, loaded.maps | self.maps)
        has_room = inherited.members_needed(config, replaced=inherited.member_count) == 1
        return inherited if self.member_count < loaded.member_count and has_room else self


def is_crowded(member: MemberId, table: Table, fill: float) -> bool:
    """Return whether `member` has more replicas than the others, and a cache of `fill` nearly fills it.

    `NEARLY_FULL` leaves room, because partitions differ in size and a serving cluster takes new writes.
    """
    held = _holder_counts(table)
    count = held[member]
    return _exceeds_average(count, held) and count * fill > NEARLY_FULL * len(table.rows)


def _holder_counts(table: Table) -> Counter[MemberId]:
    return Counter(holder for row in table.rows for holder in row.holders)


def _exceeds_average(count: int, held: Counter[MemberId]) -> bool:
    return held.total() < (1 - RELIEF_MIN) * count * len(held)


def footprint_of(
    member: MemberId, table: Table, replicas: Mapping[int, PartitionReplica]
) -> Footprint:
    """Extrapolate from the complete replicas of one member to all partitions."""
    held = [partition for partition, row in enumerate(table.rows) if member in row.replicas]
    complete = [replicas[partition] for partition in held if partition in replicas]
    scale = len(table.rows) / max(len(held), 1)
    maps: dict[str, tuple[float, float]] = {}
    for replica in complete:
        for name, bookkeeping in replica.bookkeeping.items():
            count, size_bytes = maps.get(name, (0.0, 0.0))
            maps[name] = (
                count + bookkeeping.live * scale,
                size_bytes + bookkeeping.size_bytes * scale,
            )
    counts = Counter(holder for row in table.rows for holder in row.replicas)
    memory_bytes = sum(one.memory_bytes for one in complete) * scale
    return Footprint(len(counts), memory_bytes, maps, max(counts.values(), default=0))
