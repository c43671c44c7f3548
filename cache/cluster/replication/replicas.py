"""`Replicas`: a member's copies of partitions, whether it owns them or not."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar

from cache.cluster.ids import MemberId
from cache.cluster.replication.history import EMPTY, UNKNOWN, History
from cache.cluster.replication.member_store import MemberStore
from cache.cluster.replication.messages import Position
from cache.cluster.replication.rows import (
    CountShares,
    DropRows,
    ExportRows,
    ListRowNames,
    TakeRows,
    WeighMap,
    by_shard,
    shard_at,
)
from cache.errors import IndeterminateError, UnavailableError
from cache.features.redis.arguments import DATABASES
from cache.runtime.system.processor import yield_turn
from cache.store.addresses import (
    DATABASE,
    SHARD_SHIFT,
    locate_in_cluster,
    partition_of,
)
from cache.store.changes import Change, Mark, RecordChange
from cache.store.header import VOIDS
from cache.store.operation import Check, Operation
from cache.store.shards import BusyError

R = TypeVar("R")

LOG_BYTES: Final = 64 << 20
LOG_BYTES_MIN: Final = 16 << 10
"""The memory of the logs of all partitions together, and the least for one."""

DATABASE_LOG_BYTES: Final = 4 << 20
"""That of the partition of a Redis database, whose whole copy may take minutes."""

TORN: Final = 1
"""A creation epoch that no table has."""

SPINS: Final = 50
"""Attempts at a locked file. Workers write to it only to state their settings and their counts."""


class PartitionCopy:
    """One partition on one member."""

    __slots__ = ("doomed", "fence", "history", "partition", "source")

    def __init__(self, partition: int, history: History) -> None:
        self.partition = partition
        self.history = history
        self.source: MemberId | None = None
        """The owner whose records it takes."""
        self.fence = 0
        """The highest epoch in which an owner has opened it."""
        self.doomed: set[Mark] | None = None
        """During a copy: the rows that go at its end, unless the owner names them."""


class Replicas:
    """The rows and the histories of a member.

    Args:
        on_changes: called when an operation that was no caller's has left changes in `Files.committed`.
    """

    def __init__(self, member_store: MemberStore, on_changes: Callable[[], None]) -> None:
        self._on_changes = on_changes
        self.member_store = member_store
        self.store = member_store.store
        self.held: dict[int, PartitionCopy] = {}
        spots = (locate_in_cluster(f"{DATABASE}{number}", b"")[2] for number in range(DATABASES))
        self._homes = {partition_of(spot, member_store.count) for spot in spots}
        self.copied = 0
        """The rows that were sent to replicas that catch up."""

    def get(self, partition: int) -> PartitionCopy:
        """Return a replica. One from before a restart knows only its position."""
        if (replica := self.held.get(partition)) is None:
            cells = self.member_store.cells
            known = cells.epochs[partition], cells.positions[partition]
            replica = self._begin(partition, UNKNOWN if cells.doubts[partition] else known)
        return replica

    def _begin(self, partition: int, position: Position) -> PartitionCopy:
        bytes_max = max(LOG_BYTES_MIN, LOG_BYTES // self.member_store.count)
        if partition in self._homes:
            bytes_max = max(bytes_max, DATABASE_LOG_BYTES)
        replica = self.held[partition] = PartitionCopy(
            partition, History(position, self.store.now(), bytes_max)
        )
        self.save(replica)
        return replica

    def save(self, replica: PartitionCopy) -> None:
        """Note that a replica's rows are those of its last record."""
        cells, partition, history = self.member_store.cells, replica.partition, replica.history
        cells.doubts[partition] = 1
        cells.epochs[partition], cells.positions[partition] = history.epoch, history.number
        cells.doubts[partition] = 0

    def attempt(self, operation: Operation[R], check: Check | None = None) -> R:
        """Run an operation. The caller must take its changes from `Files.committed`.

        Raises:
            UnavailableError: a stopped worker is in the way, or the store has just lost rows.
        """
        for _ in range(SPINS):
            try:
                return self.store.run(operation, check)
            except BusyError as error:
                reason = str(error)
                yield_turn()
            except (
                IndeterminateError
            ):  # The rows may now differ from the log, so they count as lost.
                self.store.files.header.numbers[VOIDS] += 1
                self.member_store.cells.end_reads()
                raise
            finally:
                if not self.member_store.is_whole:
                    self.store.files.committed = []
                    raise UnavailableError("this member's store has lost rows")
        raise UnavailableError(reason)

    def run(self, operation: Operation[R]) -> R:
        """Run an operation of the member's own, and log what it has changed in partitions that it owns."""
        result = self.attempt(operation)
        if self.store.files.committed:
            self._on_changes()
        return result

    def take(self, changes: Iterable[Change], *, is_copy: bool = True) -> None:
        """Make rows what the changes say."""
        shards: dict[int, list[Change]] = {}
        for change in changes:
            shards.setdefault(change.spot >> SHARD_SHIFT, []).append(change)
        for some in shards.values():
            self.run(TakeRows(shard_at(some[0].spot), some, is_copy))

    def marks(self, partition: int, *, is_brief: bool = False) -> list[Mark]:
        """Return the names of a partition's rows. With `is_brief`, one stands for a Redis database."""
        shards = by_shard([partition], self.member_store.count)
        return [
            mark for at, _ in shards for mark in self.run(ListRowNames(at, partition, is_brief))
        ]

    def database_bytes(self) -> Counter[int]:
        """Return the size of the Redis databases in each partition that has any."""
        sizes: Counter[int] = Counter()
        for name in sorted(self.member_store.databases):
            if size := self.run(WeighMap(at := locate_in_cluster(name, b""))):
                sizes[partition_of(at[2], self.member_store.count)] += size
        return sizes

    def export(self, marks: list[Mark], limit: int, bytes_max: int = 1 << 20) -> list[Change]:
        """Return some rows as they are now, and remove them from the end of `marks`."""
        if not marks:
            return []
        changes, marks[-limit:] = self.run(
            ExportRows(shard_at(marks[-1][3]), marks[-limit:], bytes_max, limit)
        )
        return changes

    def drop(
        self, partitions: Sequence[int], creation_epoch: Sequence[int], limit: int | None = None
    ) -> list[RecordChange]:
        """Empty partitions, and give them these creation epochs. Return their queued writes.

        With a `limit`, a larger Redis database stays in part, and its partition gets the epoch `TORN`.
        """
        cells, queued = self.member_store.cells, list[RecordChange]()
        for partition in partitions:
            cells.creation_epoch[partition] = 0
        for at, some in by_shard(partitions, self.member_store.count):
            queued += self.run(DropRows(at, some, limit))
        shards = by_shard(partitions, self.member_store.count) if limit else ()
        left = {one for at, _ in shards for one, _, _ in self.run(CountShares(at))}
        for partition, table_id in zip(partitions, creation_epoch, strict=True):
            self._begin(partition, EMPTY)
            cells.creation_epoch[partition] = TORN if partition in left else table_id
        return queued
