"""The owner side of replication: applies a write and waits until the other replicas have it.

The owner applies a write to its own replica, then sends it to all other holders in parallel. The write is
complete when enough of them have confirmed it. A holder that already has a later version of the key says so.
The owner then gives its value a still later timestamp, because the write that it just received came last.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial

from xxhash import xxh3_64_intdigest

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.ids import MemberId
from cache.cluster.replication.budget import EVICTED_MAX, Placed
from cache.cluster.replication.digest import seed_of
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.lag import LagLimit
from cache.cluster.replication.messages import KeyVersion, OperationRecord
from cache.cluster.replication.operations import in_chunks, key_written_by, size_of
from cache.cluster.replication.ownership import (
    BATCH_BYTES_MAX,
    Change,
    Ownership,
    PendingBatch,
    PendingWrite,
    Unconfirmed,
    apart,
)
from cache.cluster.replication.pins import Pins
from cache.cluster.replication.replica import PartitionReplica, apply_plain
from cache.cluster.replication.sending import Sender
from cache.cluster.replication.service import ReplicationService
from cache.errors import (
    CacheError,
    IndeterminateError,
)
from cache.metrics import Metrics


class Written:
    """The outcomes of the writes of one `Commits.put_each` call.

    `unbatched` has the writes that were committed or rejected individually, by index: the result of `commit`,
    or the error. Every other write is in one of the `batches`, or needs no confirmation.
    """

    __slots__ = ("batches", "count", "unbatched")

    def __init__(self, count: int) -> None:
        self.count = count
        self.unbatched: dict[int, PendingWrite | CacheError | None] = {}
        self.batches: list[PendingBatch] = []


class Commits:
    """Commits writes to the partitions that this member owns."""

    def __init__(self, replication: ReplicationService, sender: Sender, metrics: Metrics) -> None:
        self._replication = replication
        self.sender = sender
        self._budget = replication.budget
        self._clock = replication.clock
        self._timeout = replication.config.operation_timeout
        self._bytes_max = payload_bytes_max(replication.config.limits)
        quorum = replication.config.write_quorum
        self._needed = None if quorum is None else quorum - 1
        """Confirmations that a write needs from other replicas; None means all."""
        self._lag = LagLimit(replication.config.limits)
        self._has_limit = self._budget.usage.limit is not None
        self._may_batch = quorum is None and not self._has_limit
        self._writes = metrics.counter("replication.writes")
        self._evicted = metrics.counter("replication.evicted")
        self._overdue = metrics.counter("replication.overdue")

    def commit(
        self,
        ownership: Ownership,
        changes: Sequence[Change],
        operations: Sequence[OperationRecord] = (),
        *,
        merging: bool = False,
        dropping: Sequence[KeyVersion] = (),
        plain: int = 0,
        needs_quorum: bool = True,
        waits_for_all: bool = False,
        bundled: bool = False,
    ) -> PendingWrite | None:
        """Apply `changes` to the owner's replica and send them to every holder.

        Args:
            ownership: the partition, as returned by `ReplicationService.admit`.
            changes: the new entries.
            operations: records that let every replica recognize a retry.
            merging: the changes are versions created earlier, so a holder's later version wins. Otherwise
                they are new writes, which get a new timestamp if a holder has a later one.
            dropping: entries to evict on all replicas.
            plain: the operation number of a plain write, which has no result to record.
            needs_quorum: False lets the write succeed although the partition has fewer replicas than the
                write quorum. It then waits for all holders.
            waits_for_all: wait for all holders, even beyond the write quorum.
            bundled: the caller commits many such writes at once, so they should share messages.

        Returns:
            The pending write, or None if the partition has no other holders.
        """
        self._writes.value += len(changes)
        replica, replication = ownership.replica, self._replication
        held_back = replica.operations.unsent
        unsent = self._take_unsent(ownership, changes, operations) if held_back else ()
        try:
            before = _apply(replica, changes, plain)
            if operations:
                replication.remember(replica, operations)
        except (SystemExit, KeyboardInterrupt):
            # A signal handler has raised. A dump with the effect but no record would let a retry repeat it.
            with suppress(Exception):  # The replica may be half changed, and the exit must go on.
                _apply(replica, changes, plain)
                replication.remember(replica, operations)
            raise
        operations = (*operations, *unsent) if unsent else operations
        may_evict = dropping or self._has_limit or replica.bookkeeping
        evicted = self._evict(ownership, changes, dropping) if may_evict else ()
        if not ownership.holders:
            return None
        needed = self._needed
        if not needs_quorum and needed is not None and needed >= len(ownership.row.replicas):
            needed = None
        pending = PendingWrite(
            ownership,
            changes,
            before,
            needed,
            self._clock.monotonic() + self._timeout,
            self._confirmed,
            operations,
            merging,
            evicted,
            plain,
        )
        pending.carried = unsent
        if may_evict or (operations and needed is not None):
            self._pin(pending)
        if not pending.waits_for_all:
            pending.waits_for_all = waits_for_all or not self._lag.try_count(pending)
        replication.unconfirmed_count += 1
        replication.unconfirmed[pending] = ownership.pending[pending] = None
        if bundled:
            self.sender.send_bundled(pending)
        else:
            is_plain = len(changes) == 1 and not operations and not evicted and not merging
            self.sender.send(pending, is_plain=is_plain)
        return pending

    def _take_unsent(
        self, ownership: Ownership, changes: Sequence[Change], operations: Sequence[OperationRecord]
    ) -> Sequence[OperationRecord]:
        """Return the unsent records that a write must carry.

        An entry that is only resent carries none, because a new owner that has the entry does not fetch it.
        If the records exceed the write's frame, this method sends them first and returns none.
        """
        replica = ownership.replica
        unsent = replica.operations.take_unsent(
            key_written_by(name, key, entry.value)
            for name, key, entry in changes
            if entry is not replica.entry(name, key)
        )
        if not unsent:
            return ()
        size = sum(
            len(name.encode()) + len(key) + len(one.value or b"") for name, key, one in changes
        )
        if size + size_of((*operations, *unsent)) <= self._bytes_max:
            return unsent
        for chunk, _ in in_chunks(unsent, self._bytes_max // 2):
            if (pending := self.commit(ownership, (), chunk)) is not None:
                pending.carried = chunk
        return ()

    def _evict(
        self, ownership: Ownership, changes: Sequence[Change], dropping: Sequence[KeyVersion]
    ) -> Sequence[KeyVersion]:
        """Evict `dropping` and any excess over the limits; return the entries that holders must evict too."""
        replica, budget = ownership.replica, self._budget
        for victim in dropping:
            replica.drop(victim)
        if replica.pins is not None and replica.pins.deferred:
            for name, key, _ in changes:
                replica.pins.cancel_if_replaced(name, key, replica.entry(name, key))
        if changes and (
            budget.accounts or replica.bookkeeping or replica.memory_bytes > budget.share
        ):
            written = {(name, key): None for name, key, _ in changes}
            names = {name: None for name, _ in written} if replica.bookkeeping else ()
            return [*dropping, *self._evict_excess(ownership, names, written)]
        return dropping

    def _pin(self, write: PendingWrite) -> None:
        """Pin the keys of a write if it needs that; see `pins.py`.

        A topic evicts without a limit, so its appends also need pins under a write quorum.
        """
        row = write.ownership.row
        if _needs_pin(write, has_several_holders=len(row.replicas) + len(row.joining) > 2):
            replica = write.ownership.replica
            if replica.pins is None:
                replica.pins = Pins(partial(self._drop_soon, write.ownership.partition))
            write.pinned = [(name, key) for name, key, _ in write.changes]
            replica.pins.add(write.pinned)

    def may_activate(self, ownership: Ownership, holder: MemberId) -> bool:
        """Return whether a joining member may receive the pending writes, because none of them lacks a pin.

        Only the writes from before the table that lists the member can lack one.
        """
        books = ownership.replica.bookkeeping.values()
        may_evict = self._has_limit or any(one.rules.bounded for one in books)
        if not may_evict or holder in ownership.holders:
            return True
        return all(
            write.pinned
            for write in ownership.writes()
            if _needs_pin(write, has_several_holders=True)
        )

    def _drop_soon(self, partition: int) -> None:
        with suppress(RuntimeError):  # A process that exits rolls its writes back without a loop.
            asyncio.get_running_loop().call_soon(self._drop_unpinned, partition)

    def _drop_unpinned(self, partition: int) -> None:
        """Commit the deferred evictions that are due. After a move, the next owner evicts."""
        replica = self._replication.replicas.get(partition)
        victims = [] if replica is None or replica.pins is None else replica.pins.take_due()
        ownership = self._replication.owned.get(partition)
        if ownership is not None and self._replication.serves(ownership):
            self._evicted.add(len(victims))
            for victim in victims:
                self._budget.usage.of(victim.map).evicted += 1
            self.drop(ownership, victims)

    def drop(
        self, ownership: Ownership, victims: Sequence[KeyVersion]
    ) -> list[PendingWrite | None]:
        """Evict `victims` on all replicas."""
        return [
            self.commit(ownership, (), dropping=victims[start : start + EVICTED_MAX])
            for start in range(0, len(victims), EVICTED_MAX)
        ]

    def trim(self, ownership: Ownership, names: Iterable[str]) -> int:
        """Recount a partition and its maps `names`, and evict some excess. Return the number evicted."""
        before = self._evicted.value
        if victims := self._evict_excess(ownership, names, ()):
            self.commit(ownership, (), dropping=victims)
        return int(self._evicted.value - before)

    def _evict_excess(
        self, ownership: Ownership, names: Iterable[str], written: Collection[tuple[str, bytes]]
    ) -> Sequence[KeyVersion]:
        """Evict and return excess entries of this partition, and commit the evictions of others."""
        partition = ownership.partition
        if not ownership.serving:
            return ()
        evicted = self._budget.evict(
            partition, ownership.replica, self._placed, names=names, written=written
        )
        for other, victims in evicted.items():
            self._evicted.add(len(victims))
            if victims and other != partition:
                # No caller waits for this write. The sender resends it as usual.
                self.commit(self._replication.owned[other], (), dropping=victims)
        return evicted.get(partition, ())

    def _placed(self) -> Placed:
        owned = self._replication.owned.values()
        return [(one.partition, one.replica, one.row.holders) for one in owned if one.serving]

    def put_each(
        self,
        map_name: str,
        partitions: Sequence[int],
        keys: Sequence[bytes],
        values: Sequence[bytes],
        expires_at: float,
        first: int,
        finished_below: int,
    ) -> Written:
        """Commit many independent writes to one map. A retried write is not applied twice.

        Writes with the same holders are sent and confirmed as a batch. They are numbered from `first`. See
        `ReplicationService.find` for `finished_below`.

        Raises:
            RejectedError: this member accepts no writes at the moment.
        """
        replication = self._replication
        timestamps = self._admit_batch(len(keys))
        origin, serving, owned = replication.origin, replication.serving, replication.owned
        written, count, seed = Written(len(keys)), len(serving), seed_of(map_name)
        batches: dict[tuple[MemberId, ...], PendingBatch] = {}
        may_batch = self._begin(map_name, first, len(keys), finished_below)
        columns = enumerate(zip(partitions, keys, values, timestamps, strict=True))
        try:
            for place, (partition, key, value, timestamp) in columns:
                if not 0 <= partition < count or (replica := serving[partition]) is None:
                    written.unbatched[place] = replication.not_served(partition)
                    continue
                ownership, entry = owned[partition], Entry(value, timestamp, origin, expires_at)
                done = replica.operations
                if (
                    (done.recent and first + place in done.recent)
                    or (done.before and first + place in done.before)
                    or (done.unsent and (map_name, key) in done.unsent)
                    or not may_batch
                    or ownership.overdue_count
                    or replica.bookkeeping
                    or len(value) >= BATCH_BYTES_MAX
                ):
                    self._send_batches(batches)
                    outcome = self._try_put(ownership, map_name, key, entry, first + place)
                    written.unbatched[place] = outcome
                    continue
                before = apply_plain(replica, map_name, key, entry, seed, xxh3_64_intdigest)
                if before is False:
                    before = replica.entry(map_name, key)
                    replica.apply(map_name, key, entry)
                if not (held_by := ownership.held_by):
                    done.recent[first + place] = key
                    continue
                if (batch := batches.get(held_by)) is None or batch.is_full:
                    if batch is not None:
                        self._send_batches(batches)
                    deadline = self._clock.monotonic() + self._timeout
                    rest = (expires_at, deadline, self._confirmed, self._split, first)
                    batch = batches[held_by] = PendingBatch(map_name, held_by, *rest)
                    written.batches.append(batch)
                batch.add(place, ownership, key, entry, before)
        except (SystemExit, KeyboardInterrupt):  # See `commit`.
            self._record_applied(map_name, partitions, keys, timestamps, first)
            raise
        finally:  # Applied writes must be sent even if a later one raises.
            self._send_batches(batches)
        self._writes.value += len(keys) - len(written.unbatched)
        return written

    def _admit_batch(self, count: int) -> Sequence[int]:
        """Admit `count` writes, and return their timestamps."""
        wall = self._clock.wall()  # Before `admit_batch`; see `replication.next_timestamp`.
        self._replication.admit_batch()
        return self._replication.hlc.next_timestamps(wall, count)

    def _begin(self, map_name: str, first: int, count: int, finished_below: int) -> bool:
        """Prepare the records for the operations of one `put_each`; return whether they may form batches."""
        replication = self._replication
        replication.callers.advance(finished_below)
        replication.unsorted.sort_from(first, count)
        if self._budget.usage.policies.of(map_name).bounded:
            return False  # Batches neither evict nor pin.
        return self._may_batch and first >= replication.callers.lowest(first)

    def _record_applied(
        self,
        map_name: str,
        partitions: Sequence[int],
        keys: Sequence[bytes],
        timestamps: Sequence[int],
        first: int,
    ) -> None:
        """Record the writes that an interrupted `put_each` has applied."""
        for number, (partition, key, hlc) in enumerate(
            zip(partitions, keys, timestamps, strict=True), first
        ):
            if (replica := self._replication.replicas.get(partition)) is not None:
                held = replica.entry(map_name, key)
                if held is not None and held.hlc == hlc:
                    replica.operations.recent[number] = key

    def _try_put(
        self,
        ownership: Ownership,
        map_name: str,
        key: bytes,
        entry: Entry,
        operation: int,
    ) -> PendingWrite | CacheError | None:
        try:
            self._replication.check_write_quorum(ownership)
            ownership.check_not_overdue()
            done = self._replication.find(ownership, operation)
        except CacheError as error:
            return error
        if done is not None:
            return self.repeat(ownership, done, (map_name, key))
        return self.commit(ownership, [(map_name, key, entry)], plain=operation)

    def repeat(
        self, ownership: Ownership, done: OperationRecord, *keys: tuple[str, bytes]
    ) -> PendingWrite | None:
        """Replicate a retried operation again without rerunning it; return the pending write, if any.

        The current entries of `keys` are sent, so later writes stay in effect.
        """
        held = [(name, key, ownership.replica.entry(name, key)) for name, key in keys]
        changes = [(name, key, entry) for name, key, entry in held if entry is not None]
        return self.commit(ownership, changes, [done], merging=True)

    def _send_batches(self, batches: dict[tuple[MemberId, ...], PendingBatch]) -> None:
        for batch in batches.values():
            self._replication.unsorted.add(
                [(batch.first, batch.places)], batch.partitions, batch.keys
            )
            self._replication.unconfirmed_count += len(batch.keys)
            self._replication.unconfirmed[batch] = None
            self.sender.send_batch(batch)
        batches.clear()

    def _confirmed(self, pending: Unconfirmed) -> None:
        del self._replication.unconfirmed[pending]
        self._replication.unconfirmed_count -= (
            len(pending.keys) if type(pending) is PendingBatch else 1
        )

    def _split(self, batch: PendingBatch, parts: Sequence[PendingWrite]) -> None:
        del self._replication.unconfirmed[batch]
        self._replication.unconfirmed.update(dict.fromkeys(parts))

    def time_out_writes(self, now: float) -> float:
        """Make the writes past their deadline overdue; return the instant at which to call this again."""
        self._lag.trim()
        due_at = now + self._timeout
        late: list[Unconfirmed] = []
        for one in self._replication.unconfirmed:
            if one.deadline > now:
                due_at = min(due_at, one.deadline)
            elif one.error is None:
                late.append(one)
        for pending in apart(late):
            self._overdue.add()
            holders = ", ".join(pending.waiting)
            pending.time_out(
                IndeterminateError(f"the replica on {holders} did not confirm in time")
            )
        return due_at


def _needs_pin(write: PendingWrite, *, has_several_holders: bool) -> bool:
    """Return whether a new owner may have to fetch the entries of a pending write.

    A single holder receives all writes in order, so only a record of several changes needs a pin there.
    A merge into absent keys needs none, because it replaces nothing. A backup may still have an evicted
    value of such a key, so removals and transactions check `Ownership.last_discard`.
    """
    has_record = bool(write.operations or write.operation)
    if not has_several_holders:
        return has_record and len(write.changes) > 1
    if has_record or not write.merging:
        return bool(write.changes)
    return any(entry is not None for entry in write.before)


def _apply(replica: PartitionReplica, changes: Sequence[Change], plain: int) -> list[Entry | None]:
    """Apply `changes`, and record a `plain` write. Return the entries that their keys had before."""
    before = []
    for name, key, _ in changes:  # A comprehension costs a call before Python 3.12.
        before.append(replica.entry(name, key))
    for name, key, entry in changes:
        if entry.value is None or (
            apply_plain(replica, name, key, entry, seed_of(name), xxh3_64_intdigest) is False
        ):
            replica.apply(name, key, entry)
    if plain:
        replica.operations.recent[plain] = changes[0][1]
    return before
