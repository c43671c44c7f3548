"""The partition table lists the members that hold each partition. It is immutable, and validated on arrival.

A key always belongs to the same partition; only the holders change. Tables form a tree. Each lists its
ancestors, so that a member can distinguish a descendant of its table from a table of the other side of a
split. `assignment.py` chooses the holders, and `coordinator.py` decides when they change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from operator import is_not
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest, xxh32_intdigest

from cache.cluster.ids import Address, MemberId, parse_address
from cache.cluster.partitions.messages import RowRecord, TableChanges, TableId, TableRecord
from cache.errors import RemoteProtocolError

ANCESTORS_MAX: Final = 64
"""Maximum number of ancestors in a table. Each stands for all earlier tables of its coordinator."""

KeyHasher = Callable[[bytes, int], int]
"""Hashes an encoded key with the seed of its map."""

EPOCH_BITS: Final = 20
"""Low bits of an epoch: a hash of the coordinator that began it."""

EPOCH_MAX: Final = 2**62
VERSION_MAX: Final = EPOCH_MAX >> EPOCH_BITS
"""Highest accepted table version. It keeps a hostile version from overflowing the wire's integers."""


@dataclass(frozen=True, slots=True, order=True)
class TableVersion:
    """Identity of one table: no two tables share it. Ordered by version, then coordinator."""

    version: int
    coordinator: MemberId

    def __str__(self) -> str:
        return f"{self.version}@{self.coordinator}"


class Row(msgspec.Struct, frozen=True, gc=False, cache_hash=True):
    """The holders of one partition. Most rows of a table are equal, and share an object and its hash.

    `epoch` rises whenever the owner changes and is never used by two owners, see `epoch_of`.
    """

    epoch: int
    replicas: tuple[MemberId, ...]
    """Members with a complete replica. The first is the owner."""
    joining: tuple[MemberId, ...]
    """Members whose replicas are being filled. They receive every write, but may lack older entries."""
    lost: int = 0
    """Version of the last table in which the partition lost all complete replicas; 0 if it never did."""

    @property
    def owner(self) -> MemberId | None:
        """The member that serves this partition, or None while nobody does."""
        return self.replicas[0] if self.replicas else None

    @property
    def holders(self) -> tuple[MemberId, ...]:
        """All members that receive writes, those with complete replicas first."""
        return self.replicas + self.joining


@dataclass(frozen=True, slots=True)
class Table:
    """One version of the partition table."""

    id: TableVersion
    ancestors: tuple[TableVersion, ...]
    """Newest first: tables that this one descends from or has merged."""
    rows: tuple[Row, ...]
    addresses: Mapping[MemberId, Address]
    """The address of each member in this table, including every holder."""
    owners: tuple[MemberId | None, ...] = field(init=False, repr=False, compare=False)
    """The owner of each partition, precomputed because every operation looks it up."""
    _compared: tuple[tuple[Row, ...], tuple[int, ...]] = field(
        default=((), ()), init=False, repr=False, compare=False
    )
    """The rows and the result of the last `changed_since`, because every listener needs the same."""

    def __post_init__(self) -> None:
        owners = [row.replicas[0] if row.replicas else None for row in self.rows]
        object.__setattr__(self, "owners", tuple(owners))

    def descends_from(self, other: TableVersion) -> bool:
        """Return whether this table is `other` or was made with knowledge of it.

        One coordinator never forks from itself, so that each table listed (this one included) vouches for
        all earlier ones of its coordinator. Everything descends from the empty table.
        """
        return other.version == 0 or any(
            known.coordinator == other.coordinator and known.version >= other.version
            for known in (self.id, *self.ancestors)
        )

    def owner(self, partition: int) -> MemberId | None:
        """Return the owner of a partition, or None while nobody owns it."""
        return self.owners[partition]

    def owned_by(self, member: MemberId) -> list[int]:
        """Return the partitions that `member` owns, ascending."""
        return [partition for partition, owner in enumerate(self.owners) if owner == member]

    def share_of(self, member: MemberId) -> tuple[int, int]:
        """Return the number of partitions that a member owns, and of all that it holds."""
        return self.owners.count(member), sum(member in row.replicas for row in self.rows)

    def held_by(self, member: MemberId) -> list[int]:
        """Return the partitions that `member` holds or is joining, ascending."""
        return [
            partition
            for partition, row in enumerate(self.rows)
            if member in row.replicas or member in row.joining
        ]

    def changed_since(self, other: Table) -> list[int]:
        """Return the partitions whose rows may differ from those in `other`, ascending.

        Consecutive tables share the objects of unchanged rows, so a fast identity check is enough.
        """
        assert len(other.rows) == len(self.rows), "a cluster has one partition count"
        rows, changed = self._compared
        if rows is not other.rows:
            changed = tuple(compress(range(len(self.rows)), map(is_not, other.rows, self.rows)))
            object.__setattr__(self, "_compared", (other.rows, changed))
        return list(changed)

    def to_record(self) -> TableRecord:
        """Return the wire form, the same for equal tables."""
        return self._record(range(len(self.rows)))

    def changes_record(self, base: Table) -> TableChanges:
        """Return the wire form for a member that has `base`: only the rows that changed."""
        places = self.changed_since(base)
        return TableChanges(_version_to_record(base.id), places, self._record(places))

    def _record(self, places: Sequence[int]) -> TableRecord:
        members = sorted(self.addresses)
        index = {member: position for position, member in enumerate(members)}
        rows = [self.rows[place] for place in places]
        number = index.__getitem__
        records = {
            row: RowRecord(
                row.epoch,
                tuple(map(number, row.replicas)),
                tuple(map(number, row.joining)),
                row.lost,
            )
            for row in dict.fromkeys(rows)
        }
        return TableRecord(
            id=_version_to_record(self.id),
            ancestors=[_version_to_record(ancestor) for ancestor in self.ancestors],
            members=[str(member) for member in members],
            addresses=[str(self.addresses[member]) for member in members],
            rows=list(map(records.__getitem__, rows)),
        )

    @staticmethod
    def from_record(record: TableRecord, partition_count: int) -> Table:
        """Return the table that a peer sent.

        Raises:
            RemoteProtocolError: when the record contradicts itself or this cluster's partition count.
        """
        _require(len(record.rows) == partition_count, f"has {len(record.rows)} rows")
        return Table._taken(record, ())

    def with_changes(self, record: TableChanges) -> Table:
        """Return the table that a peer sent as changes to this one.

        Raises:
            RemoteProtocolError: when the record contradicts itself or this table.
        """
        _require(record.base == _version_to_record(self.id), "changes another table")
        places = record.places
        _require(len(record.table.rows) == len(places), f"changes {len(places)} rows")
        _require(
            all(0 <= place < len(self.rows) for place in places), "changes a row that is not there"
        )
        table = Table._taken(record.table, self.rows, places)
        if not self.addresses.keys() <= table.addresses.keys():
            holders = (holder for row in table.rows for holder in row.holders)
            _require(
                all(holder in table.addresses for holder in holders),
                "has a holder without an address",
            )
        return table

    @staticmethod
    def _taken(record: TableRecord, rows: Sequence[Row], places: Sequence[int] = ()) -> Table:
        _require(len(record.ancestors) <= ANCESTORS_MAX, "lists too many ancestors")
        members = [MemberId(member) for member in record.members]
        _require(all(members), "has a member without an id")
        _require(len(dict.fromkeys(members)) == len(members), "lists a member twice")
        _require(len(record.addresses) == len(members), "does not have one address per member")
        taken = _rows_from_records(record.rows, members)
        if rows:
            changed = list(rows)
            for place, row in zip(places, taken, strict=True):
                changed[place] = row
            taken = tuple(changed)
        table = Table(
            id=_version_from_record(record.id),
            ancestors=tuple(_version_from_record(ancestor) for ancestor in record.ancestors),
            rows=taken,
            addresses=dict(zip(members, map(_checked_address, record.addresses), strict=True)),
        )
        if table.id.version == 0:
            _require(not any(row.holders for row in table.rows), "is version 0 but has holders")
        return table


def empty_table(partition_count: int) -> Table:
    """Return the table that every line of tables starts from: version 0, nobody holds anything."""
    row = Row(epoch=0, replicas=(), joining=())
    return Table(
        id=TableVersion(0, MemberId("")),
        ancestors=(),
        rows=(row,) * partition_count,
        addresses={},
    )


def epoch_of(table: TableVersion) -> int:
    """Return the epoch of the owners that a table names for the first time.

    It rises with the version. Two coordinators that make the same version on two sides of a split
    begin different epochs, so that an epoch names one owner and can serve as a fencing token.
    """
    return table.version << EPOCH_BITS | xxh32_intdigest(table.coordinator.encode()) >> 12


def map_seed(name: str) -> int:
    """Return the hash seed of the map called `name`, so that maps spread equal keys differently."""
    return xxh3_64_intdigest(name.encode())


def key_hasher(map_name: str) -> KeyHasher:
    """Return the function that places a map's keys. Only the maps of Redis clients have hash tags."""
    return _hash_by_tag if map_name.startswith("resp:") else xxh3_64_intdigest


def _hash_by_tag(key: bytes, seed: int) -> int:
    """Hash `a{tag}b` like the key `tag`. Source: Redis cluster specification, hash tags."""
    if (start := key.find(b"{") + 1) and (end := key.find(b"}", start)) > start:
        key = b"s" + key[start:end]
    return xxh3_64_intdigest(key, seed)


def partition_of(
    key: bytes, seed: int, partition_count: int, hasher: KeyHasher = xxh3_64_intdigest
) -> int:
    """Return the partition of an encoded key; `seed` is the `map_seed` of its map."""
    return hasher(key, seed) % partition_count


def partitions_of(
    keys: Iterable[bytes], seed: int, partition_count: int, hasher: KeyHasher, /
) -> list[int]:
    """Return the partition of each key, as `partition_of` would, without a call for each."""
    return [hasher(key, seed) % partition_count for key in keys]


def _version_to_record(version: TableVersion) -> TableId:
    return TableId(version=version.version, coordinator=version.coordinator)


def _version_from_record(record: TableId) -> TableVersion:
    _require(0 <= record.version <= VERSION_MAX, f"names version {record.version}")
    return TableVersion(record.version, MemberId(record.coordinator))


def _rows_from_records(records: list[RowRecord], members: list[MemberId]) -> tuple[Row, ...]:
    """Decode rows, sharing equal ones, because tables arrive often while data moves."""
    made = {record: _row_from_record(record, members) for record in dict.fromkeys(records)}
    return tuple(map(made.__getitem__, records))


def _row_from_record(record: RowRecord, members: list[MemberId]) -> Row:
    if not 0 <= record.epoch <= EPOCH_MAX:
        raise _invalid_table(f"has a row of epoch {record.epoch}")
    if not 0 <= record.lost <= VERSION_MAX:
        raise _invalid_table(f"has a row lost in version {record.lost}")
    holders = record.replicas + record.joining
    if len(set(holders)) != len(holders):
        raise _invalid_table("lists a holder twice in a row")
    if holders and not 0 <= min(holders) <= max(holders) < len(members):
        raise _invalid_table("has a holder that is not a member")
    return Row(
        record.epoch,
        tuple([members[holder] for holder in record.replicas]),
        tuple([members[holder] for holder in record.joining]),
        record.lost,
    )


def _checked_address(text: str) -> Address:
    try:
        parse_address(text)
    except ValueError as error:
        raise RemoteProtocolError(f"partition table has a bad address: {error}") from error
    return Address(text)


def _require(condition: bool, complaint: str) -> None:
    if not condition:
        raise _invalid_table(complaint)


def _invalid_table(complaint: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"partition table rejected: it {complaint}")
