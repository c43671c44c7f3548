"""The partition table: the members of a cluster, and who holds each partition. It is immutable."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Annotated, Final

from msgspec import Meta, Struct

from cache.cluster.ids import Address, MemberId

NONCE_BITS: Final = 24
"""An id is a table's version and these random bits, so the sides of a split never share one."""

Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Version = Annotated[int, Meta(ge=0, lt=2 ** (62 - NONCE_BITS))]


def version_of(table_id: int) -> int:
    """Return the version in the id of a table, an epoch or a cluster."""
    return table_id >> NONCE_BITS


class MemberEntry(Struct, frozen=True, array_like=True):
    """A member's place in a table."""

    id: MemberId
    store: str
    """Identifies its rows. A member that restarts with them has a new `id`, and the same `store`."""
    address: Address
    weight: Annotated[int, Meta(ge=0, le=1000)] = 1
    """Its share of the partitions. A lite member has 0, and no vote."""
    host: str | None = None
    zone: str | None = None
    limit: Number = 0
    """The bytes that its store may hold."""
    replica_count: Annotated[int, Meta(ge=1, le=16)] = 2
    is_kept: bool = False
    """Whether its store outlives its process."""
    is_draining: bool = False
    since: Version = 0
    """The version from which it has been present without a break."""
    absent_at: float | None = None
    """When a table first went without it, in the cluster's time. None while it is present."""
    stores: tuple[tuple[str, bool], ...] = ()
    """The maps whose `MapStore` it has, each with whether that loads missing keys."""
    backed: tuple[str, ...] = ()
    """The maps that it or its workers write to a database."""
    databases: tuple[tuple[Number, Number], ...] = ()
    """Its partitions with large Redis databases, each with their bytes; see `budgets.py`."""
    strays: tuple[tuple[str, Number], ...] = ()
    """The Redis databases that it has from an older release; see `cache.upgrades.redis_databases`."""


class TableVoter(Struct, frozen=True, array_like=True):
    """One vote. It belongs to a store, because only that remembers what its member has promised."""

    addresses: Annotated[tuple[Address, ...], Meta(min_length=1)]
    """The advertised address, and then the others under which it is listed."""
    store: str = ""
    """Empty for an entry of `peers` that has never joined."""
    member: MemberId = MemberId("")
    """Its process. Empty if the table goes without it."""
    is_listed: bool = False
    """Whether a discovery source has listed it. Only then can that source remove it."""


Configuration = tuple[TableVoter, ...]
"""The voters of a table. The first is the oldest present one, and breaks a tie."""


class Healing(Struct, frozen=True, array_like=True):
    """A member of a smaller cluster. An owner drops the keys that it has written, before it serves."""

    source: MemberId
    since: Version
    """The `Table.forked_at` of that cluster."""


class Assignment(Struct, frozen=True, array_like=True):
    """The holders of one partition."""

    epoch: Number = 0
    """The id of the last table that changed its owner or went without a member, with the owner present."""
    replicas: tuple[MemberId, ...] = ()
    """The members that are in sync: each has every acknowledged write. The first is the owner."""
    joining: tuple[MemberId, ...] = ()
    """The members that are catching up."""
    creation_epoch: Number = 0
    """The id of the table in which the partition last began empty."""
    healing: tuple[Healing, ...] = ()

    @property
    def owner(self) -> MemberId | None:
        """The member that serves this partition while it is present."""
        return self.replicas[0] if self.replicas else None

    @property
    def holders(self) -> tuple[MemberId, ...]:
        """All members that get its writes."""
        return self.replicas + self.joining


class Table(Struct, frozen=True, array_like=True, dict=True):
    """One version of the partition table."""

    id: Number = 0
    coordinator: MemberId = MemberId("")
    member_entries: tuple[MemberEntry, ...] = ()
    """The members, oldest first, and those that are absent but may return."""
    assignments: tuple[Assignment, ...] = ()
    voters: Configuration = ()
    previous: tuple[Configuration, ...] = ()
    """The voters of earlier tables. They count, too, until this one is known to have taken effect."""
    forgotten: tuple[Address, ...] = ()
    """The entries of `peers` that an operator has given up."""
    cluster: Number = 0
    """The id of the cluster's first table. The tables of one cluster take effect one after the other."""
    founded_at: float = 0.0
    """When that table was made, in the cluster's time."""
    parent: Number = 0
    forked_at: Version = 0
    """The cluster and the version from which this one went on without a quorum, or 0 if it began empty."""

    @property
    def version(self) -> int:
        """A number that rises with each table."""
        return version_of(self.id)

    @cached_property
    def present(self) -> Mapping[MemberId, MemberEntry]:
        """The members that had to store this table."""
        return {entry.id: entry for entry in self.member_entries if entry.absent_at is None}

    @cached_property
    def stores(self) -> dict[str, tuple[bool, list[MemberId]]]:
        """For each map with a `MapStore`: whether it loads missing keys, and the members that have it."""
        found: dict[str, tuple[bool, list[MemberId]]] = {}
        for entry in self.present.values():
            for name, reads in entry.stores:
                found.setdefault(name, (reads, []))[1].append(entry.id)
        return found

    @cached_property
    def backed(self) -> frozenset[str]:
        """The maps that no caller may change without their database."""
        return frozenset(name for entry in self.member_entries for name in entry.backed)

    @cached_property
    def has_strays(self) -> bool:
        """Whether a member that serves, or may return to do so, has `MemberEntry.strays`."""
        having = {entry.id for entry in self.member_entries if entry.strays}
        return bool(having) and (
            not having.isdisjoint(self.present)
            or any(having.intersection(one.replicas) for one in self.assignments)
        )

    @cached_property
    def data_members(self) -> tuple[MemberEntry, ...]:
        """The present members that hold data."""
        return tuple(entry for entry in self.present.values() if entry.weight)

    @cached_property
    def addresses(self) -> Mapping[MemberId, Address]:
        """The addresses of the present members."""
        return {member: entry.address for member, entry in self.present.items()}

    @cached_property
    def replica_count(self) -> int:
        """The setting of the oldest member with data."""
        return self.data_members[0].replica_count if self.data_members else 1

    def owner(self, partition: int) -> MemberId | None:
        """Return the owner of a partition, or None while nobody owns it."""
        return self.assignments[partition].owner

    def owned_by(self, member: MemberId) -> list[int]:
        """Return the partitions that `member` owns, ascending."""
        return [
            number
            for number, assignment in enumerate(self.assignments)
            if assignment.owner == member
        ]

    def held_by(self, member: MemberId) -> list[int]:
        """Return the partitions that `member` holds or is joining, ascending."""
        return [
            number
            for number, assignment in enumerate(self.assignments)
            if member in assignment.holders
        ]

    def share_of(self, member: MemberId) -> tuple[int, int]:
        """Return the number of partitions that a member owns, and of all that it holds."""
        return len(self.owned_by(member)), len(self.held_by(member))

    def under_replicated(self) -> int:
        """Count the partitions with fewer present replicas than the present members could give them."""
        present = self.present
        wanted = min(self.replica_count, sum(not entry.is_draining for entry in self.data_members))
        return sum(
            sum(one in present for one in assignment.replicas) < wanted
            for assignment in self.assignments
        )

    def lost_since(self, old: Table) -> list[int]:
        """Return the partitions that have lost their entries since an earlier table."""
        pairs = enumerate(zip(old.assignments, self.assignments, strict=True))
        return [
            number
            for number, (before, now) in pairs
            if before.creation_epoch not in (0, now.creation_epoch)
        ]
