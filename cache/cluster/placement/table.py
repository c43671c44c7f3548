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
    """Return the version in the id of a table, an epoch or a branch."""
    return table_id >> NONCE_BITS


class Seat(Struct, frozen=True, array_like=True):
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
    has_workers: bool = False
    """Whether other processes read its store, so that its lease matters after its death."""
    is_draining: bool = False
    is_listed: bool = False
    """Whether the `peers` or the discovery of every member have named its address."""
    since: Version = 0
    """The version from which it has been present without a break."""
    absent_at: float | None = None
    """When a table first went without it, in the cluster's time. None while it is present."""
    has_dumps: bool = False
    """Whether it brings the data of an older release; see `cache.upgrades.first_cluster`."""
    stores: tuple[tuple[str, bool], ...] = ()
    """The maps whose `MapStore` it has, each with whether that loads missing keys."""
    backed: tuple[str, ...] = ()
    """The maps that it or its workers write to a database."""


class Healing(Struct, frozen=True, array_like=True):
    """The other side of a split, whose writes an owner must take in before it serves."""

    source: MemberId
    since: Version
    """The last version that both sides share, or 0 for another cluster."""
    is_blank: bool
    """Whether the source lacks the entries from before the split."""


class Row(Struct, frozen=True, array_like=True):
    """The holders of one partition."""

    epoch: Number = 0
    """The id of the last table that changed its owner or went without a member, with the owner present."""
    replicas: tuple[MemberId, ...] = ()
    """The members that are in sync: each has every acknowledged write. The first is the owner."""
    joining: tuple[MemberId, ...] = ()
    """The members that are catching up."""
    born: Number = 0
    """The id of the table in which the partition last began empty."""
    healing: tuple[Healing, ...] = ()
    lost: Number = 0
    """The last epoch whose writes are lost."""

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
    seats: tuple[Seat, ...] = ()
    """The members, oldest first, and those that are absent but may return."""
    rows: tuple[Row, ...] = ()
    branch: Number = 0
    """The id of the last table that went without a member. That member may have gone on by itself."""
    ancestors: dict[Number, Version] = {}
    """For each branch: the last version that this table was made with knowledge of."""
    doubts: tuple[tuple[Seat, ...], ...] = ()
    """The voters of earlier tables. They count, too, until this one is known to have taken effect."""
    rivals: tuple[Seat, ...] = ()
    """Members that may be granting locks on the other side of a split."""

    @property
    def version(self) -> int:
        """A number that rises with each table."""
        return version_of(self.id)

    @cached_property
    def present(self) -> Mapping[MemberId, Seat]:
        """The members that had to store this table."""
        return {seat.id: seat for seat in self.seats if seat.absent_at is None}

    @cached_property
    def stores(self) -> dict[str, tuple[bool, list[MemberId]]]:
        """For each map with a `MapStore`: whether it loads missing keys, and the members that have it."""
        found: dict[str, tuple[bool, list[MemberId]]] = {}
        for seat in self.present.values():
            for name, reads in seat.stores:
                found.setdefault(name, (reads, []))[1].append(seat.id)
        return found

    @cached_property
    def backed(self) -> frozenset[str]:
        """The maps that no caller may change without their database."""
        return frozenset(name for seat in self.seats for name in seat.backed)

    @cached_property
    def voters(self) -> tuple[Seat, ...]:
        """The present members that hold data."""
        return tuple(seat for seat in self.present.values() if seat.weight)

    @cached_property
    def addresses(self) -> Mapping[MemberId, Address]:
        """The addresses of the present members."""
        return {member: seat.address for member, seat in self.present.items()}

    @cached_property
    def replica_count(self) -> int:
        """The setting of the oldest member with data."""
        return self.voters[0].replica_count if self.voters else 1

    def owner(self, partition: int) -> MemberId | None:
        """Return the owner of a partition, or None while nobody owns it."""
        return self.rows[partition].owner

    def owned_by(self, member: MemberId) -> list[int]:
        """Return the partitions that `member` owns, ascending."""
        return [number for number, row in enumerate(self.rows) if row.owner == member]

    def held_by(self, member: MemberId) -> list[int]:
        """Return the partitions that `member` holds or is joining, ascending."""
        return [number for number, row in enumerate(self.rows) if member in row.holders]

    def share_of(self, member: MemberId) -> tuple[int, int]:
        """Return the number of partitions that a member owns, and of all that it holds."""
        return len(self.owned_by(member)), len(self.held_by(member))

    def under_replicated(self) -> int:
        """Count the partitions with fewer present replicas than the present members could give them."""
        present = self.present
        wanted = min(self.replica_count, sum(not seat.is_draining for seat in self.voters))
        return sum(sum(one in present for one in row.replicas) < wanted for row in self.rows)

    def lost_since(self, old: Table) -> list[int]:
        """Return the partitions that have lost their entries since an earlier table."""
        pairs = enumerate(zip(old.rows, self.rows, strict=True))
        return [number for number, (before, now) in pairs if before.born not in (0, now.born)]

    def descends_from(self, other: Table) -> bool:
        """Return whether this table is `other`, or was made with knowledge of it."""
        return self.id == other.id or other.version <= self.ancestors.get(other.branch, -1)

    def parted_at(self, other: Table) -> int:
        """Return the last version that two tables share, or 0 if they are of different clusters."""
        own, theirs = (one.ancestors for one in (self, other))
        return max((min(own[one], theirs[one]) for one in own.keys() & theirs.keys()), default=0)

    def is_related_to(self, other: Table) -> bool:
        """Return whether two tables are of one cluster."""
        return self.descends_from(other) or other.descends_from(self) or self.parted_at(other) > 0
