"""Converts the partition table of the format `table-1`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from cache.cluster.ids import Address, MemberId
from cache.cluster.placement.table import Assignment, MemberEntry, Table, TableVoter
from cache.store.addresses import DATABASE

FILE: Final = "table-1"


class _Seat(Struct, array_like=True):
    id: MemberId
    store: str
    address: Address
    weight: int
    host: str | None
    zone: str | None
    limit: int
    replica_count: int
    is_kept: bool
    has_workers: bool
    is_draining: bool
    is_listed: bool
    since: int
    absent_at: float | None
    has_dumps: bool
    stores: tuple[tuple[str, bool], ...]
    backed: tuple[str, ...]


class _Row(Struct, array_like=True):
    epoch: int
    replicas: tuple[MemberId, ...]
    joining: tuple[MemberId, ...]
    creation_epoch: int
    healing: list[object]


class _OldTable(Struct, array_like=True):
    id: int
    coordinator: MemberId
    seats: list[_Seat]
    rows: list[_Row]
    branch: int
    ancestors: dict[int, int]
    doubts: list[list[_Seat]]


def read_table(folder: Path, *, effective: int) -> tuple[str, Table]:
    """Return the id of the store in a folder, and its table. That must not pass for effective.

    Its release let a minority go on. So the first round needs every member that may have been serving.

    Args:
        folder: the folder of the store's life.
        effective: the id of the last table that has taken effect there.

    Raises:
        FileNotFoundError, MsgspecError: the folder has no such table.
    """
    store, old = msgspec.msgpack.decode((folder / FILE).read_bytes(), type=tuple[str, _OldTable])
    voters = tuple(_voter(one) for one in old.seats if one.weight and one.absent_at is None)
    earlier = [_voter(one) for seats in old.doubts for one in seats] if effective != old.id else []
    return store, Table(
        old.id,
        old.coordinator,
        tuple(map(_seat, old.seats)),
        tuple(map(_row, old.rows)),
        voters,
        previous=tuple((one,) for one in dict.fromkeys((*voters, *earlier))),
        cluster=min([old.branch, *old.ancestors]),
    )


def remove_table(folder: Path) -> None:
    """Remove the old table, which would pass for the last one if that release ran again."""
    (folder / FILE).unlink(missing_ok=True)


def _voter(seat: _Seat) -> TableVoter:
    return TableVoter((seat.address,), seat.store, seat.id)


def _seat(old: _Seat) -> MemberEntry:
    """Return an entry. Until its member reports, it may have keys of any Redis database."""
    names = set(MemberEntry.__struct_fields__) & set(_Seat.__struct_fields__)
    return MemberEntry(**{name: getattr(old, name) for name in names}, strays=((DATABASE, 0),))


def _row(old: _Row) -> Assignment:
    """Return a row. One that has not taken in the other side of a split begins empty."""
    return (
        Assignment()
        if old.healing
        else Assignment(old.epoch, old.replicas, old.joining, old.creation_epoch)
    )
