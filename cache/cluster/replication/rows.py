"""The operations with which a member copies and drops the rows of partitions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import cast

from cache.store.addresses import SHARD_SHIFT, At, spans_of
from cache.store.changes import Change, Mark, RecordChange, size_of
from cache.store.member_rows import MemberRows
from cache.store.operation import Operation
from cache.store.records import PLACE
from cache.store.rows import Rows


def shard_at(spot: int) -> At:
    """Return an address in the shard of a spot."""
    return "", b"", spot


def by_shard(partitions: Iterable[int], count: int) -> Iterator[tuple[At, list[int]]]:
    """Yield an address in each shard of some partitions, with those that have rows there."""
    found: dict[int, list[int]] = {}
    for partition in partitions:
        for low, _ in spans_of(partition, count):
            found.setdefault(low >> SHARD_SHIFT, []).append(partition)
    return ((shard_at(shard << SHARD_SHIFT), some) for shard, some in found.items())


class TakeRows(Operation[bool], frozen=True):
    """Makes rows what the changes say."""

    changes: list[Change]
    is_copy: bool = True

    def try_alone(self, rows: Rows, now: float) -> bool | None:
        is_lone = self.is_copy and len(self.changes) == 1
        return (is_lone and cast(MemberRows, rows).take_alone(self.changes[0], now)) or None

    def apply(self, rows: Rows, now: float) -> bool:
        cast(MemberRows, rows).take(self.changes, now, is_copy=self.is_copy)
        return True


class ListRowNames(Operation[list[Mark]], frozen=True):
    """Returns the names of a partition's rows."""

    partition: int
    is_brief: bool
    writes = False

    def apply(self, rows: Rows, now: float) -> list[Mark]:
        return cast(MemberRows, rows).marks(self.partition, is_brief=self.is_brief)


class ExportRows(Operation[tuple[list[Change], list[Mark]]], frozen=True):
    """Returns rows of one shard, up to `bytes_max`, and the marks that are left. The last mark is first."""

    marks: list[Mark]
    bytes_max: int
    count_max: int
    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[list[Change], list[Mark]]:
        changes, left, size = list[Change](), list(self.marks), 0
        while (
            left
            and size < self.bytes_max
            and len(changes) < self.count_max
            and left[-1][3] >> SHARD_SHIFT == self.at[2] >> SHARD_SHIFT
        ):
            for found in cast(MemberRows, rows).export(left.pop()):
                if isinstance(found, tuple):
                    left.append(found)
                else:
                    changes.append(found)
                    size += size_of(found)
        return changes, left


class DropRows(Operation[list[RecordChange]], frozen=True):
    """Removes partitions, and returns their writes for databases."""

    partitions: list[int]
    limit: int | None
    removes = True

    def apply(self, rows: Rows, now: float) -> list[RecordChange]:
        own = cast(MemberRows, rows)
        return [found for one in self.partitions for found in own.drop(one, self.limit)]


class EndLoads(Operation[bool], frozen=True):
    """Ends the running loads of partitions that this member is about to own."""

    partitions: list[int]
    removes = True

    def apply(self, rows: Rows, now: float) -> bool:
        for partition in self.partitions:
            cast(MemberRows, rows).end_loads_in(partition)
        return True


class NoteGap(Operation[bool], frozen=True):
    """Tells the readers of both sides of a split that a log lacks messages of the other side.

    It appends a message without a value, beyond the places that readers of either side can have.
    """

    log: str
    other_end: bytes

    def apply(self, rows: Rows, now: float) -> bool:
        if end := max(rows.logs.end(self.log), self.other_end):
            segment, origin, number = PLACE.unpack(end)
            rows.logs.append(self.log, b"", now, place=PLACE.pack(segment, origin, number + 2))
        return True


class CountShares(Operation[list[tuple[int, int, int]]], frozen=True):
    """Returns the number, the entries and the bytes of each partition, for one map or for all."""

    writes = False

    def apply(self, rows: Rows, now: float) -> list[tuple[int, int, int]]:
        return cast(MemberRows, rows).shares(self.at[0] or None)


class WeighMap(Operation[int], frozen=True):
    """Returns what a map takes of the limit in a shard."""

    writes = False

    def apply(self, rows: Rows, now: float) -> int:
        return cast(MemberRows, rows).counted_bytes(self.at[0])
