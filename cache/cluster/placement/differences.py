"""A table as its differences from an earlier one, so that a change costs each member little. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, zip_longest
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

from cache.cluster.placement.table import Assignment, MemberEntry, Number, Table, TableVoter

T = TypeVar("T")

Splices = tuple[tuple[Number, Number, tuple[T, ...]], ...]
"""A sequence in pieces. Each has the start and the stop of a slice of an earlier one, and then new items."""


class TableDifference(Struct, frozen=True, array_like=True):
    """How to make a table from another. From `Table()`, it is the whole table."""

    base: Number
    """The id of that other table."""
    head: Table
    """The table without the fields below."""
    member_entries: Splices[MemberEntry]
    voters: Splices[TableVoter]
    previous: tuple[Splices[TableVoter], ...]
    is_new_epoch: bool
    """Whether the assignments that are left out get the table's id as their epoch, as after a loss."""
    assignments: dict[Number, Assignment]


def difference(base: Table, table: Table) -> TableDifference:
    """Return how to make `table` from `base`."""
    is_new_epoch = 2 * sum(one.epoch == table.id for one in table.assignments) > len(
        table.assignments
    )
    pairs = zip_longest(_kept(base, table.id, is_new_epoch), table.assignments)
    return TableDifference(
        base.id,
        replace(table, member_entries=(), assignments=(), voters=(), previous=()),
        _splices(base.member_entries, table.member_entries),
        _splices(base.voters, table.voters),
        tuple(_splices(base.voters, one) for one in table.previous),
        is_new_epoch,
        {partition: new for partition, (old, new) in enumerate(pairs) if old != new},
    )


def applied(base: Table, change: TableDifference) -> Table:
    """Return the table that a difference from `base` stands for."""
    kept = dict(enumerate(_kept(base, change.head.id, change.is_new_epoch)))
    return replace(
        change.head,
        member_entries=_spliced(base.member_entries, change.member_entries),
        assignments=tuple((kept | change.assignments).values()),
        voters=_spliced(base.voters, change.voters),
        previous=tuple(_spliced(base.voters, one) for one in change.previous),
    )


def _kept(base: Table, table_id: int, is_new_epoch: bool) -> Sequence[Assignment]:
    if not is_new_epoch:
        return base.assignments
    return [replace(one, epoch=table_id) for one in base.assignments]


def _splices(old: Sequence[T], new: Sequence[T]) -> Splices[T]:
    places = {item: place for place, item in enumerate(old)}
    pieces: list[tuple[int, int, tuple[T, ...]]] = []
    start = stop = 0
    added: list[T] = []
    for item in new:
        if (place := places.get(item)) is None:
            added.append(item)
            continue
        if added or place != stop:
            pieces.append((start, stop, tuple(added)))
            start, added = place, []
        stop = place + 1
    return (*pieces, (start, stop, tuple(added)))


def _spliced(old: Sequence[T], splices: Splices[T]) -> tuple[T, ...]:
    return tuple(chain.from_iterable((*old[start:stop], *added) for start, stop, added in splices))
