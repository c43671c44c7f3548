"""The owner side of replication: applies a write and waits until the other replicas have it.

The owner applies a write to its own replica, then sends it to all other holders in parallel. The write is
complete when enough of them have confirmed it. A holder that already has a later version of the key says so.
The owner then gives its value a still later timestamp, because the write that it just received came last.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cache.cluster.ids import MemberId
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.ownership import (
    BATCH_BYTES_MAX,
    Change,
    Ownership,
    Pending,
    PendingBatch,
    PendingWrite,
)
from cache.cluster.replication.sending import Sender
from cache.cluster.replication.service import ReplicationService
from cache.cluster.wire.messages import (
    KeyVersion,
    OperationRecord,
)
from cache.errors import (
    CacheError,
    IndeterminateError,
    NotOwnerError,
)
from cache.metrics import Metrics

OVERDUE_SECONDS: Final = 0.5
"""Seconds after its deadline when a write is failed, should what sends it to the copies not have done so."""


class Written:
    """What became of many writes that were asked for together.

    `alone` are those that were done, or refused, each by itself, by their places: as `put` returns. The
    others have no other copy, or are in one of the `batches`.
    """

    __slots__ = ("alone", "batches", "count")

    def __init__(self, count: int) -> None:
        self.count = count
        self.alone: dict[int, PendingWrite | CacheError | None] = {}
        self.batches: list[PendingBatch] = []


class Commits:
    """Commits writes to the partitions that this member owns."""

    def __init__(self, replication: ReplicationService, sender: Sender, metrics: Metrics) -> None:
        self._replication = replication
        self._sender = sender
        self._budget = replication.budget
        self._clock = replication.clock
        self._timeout = replication.config.operation_timeout
        quorum = replication.config.write_quorum
        self._needed = None if quorum is None else quorum - 1
        """Confirmations that a write needs from other replicas; None means all."""
        self._may_batch = quorum is None and self._budget.usage.limit is None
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
    ) -> PendingWrite | None:
        """Apply `changes` here and send them to every holder.

        `merging` says that they are versions made earlier, by whomever: a holder's later version wins.
        Otherwise they are writes of this moment, and a holder's later version makes them later still.
        `dropping` are entries that make room for the new ones, here and on the holders. `plain` is the number
        of a plain write, which has no result to be remembered.

        Returns:
            None when no other copy is needed, else the write, which ends when enough copies have it.
        """
        self._writes.add(len(changes))
        replica = ownership.replica
        before = [replica.entry(map_name, key) for map_name, key, _ in changes]
        for map_name, key, entry in changes:
            replica.apply(map_name, key, entry)
        if plain:
            replica.operations.recent[plain] = changes[0][1]
        if operations:
            self._replication.remember(replica, operations)
        if replica.operations.untold:
            operations = (*operations, *replica.operations.take_untold())
        evicted = [victim for victim in dropping if replica.drop(victim)]
        if replica.memory_bytes > self._budget.share or replica.bookkeeping:
            # Holders hear of it with the write itself.
            made = self._budget.make(replica, [(map_name, key) for map_name, key, _ in changes])
            self._evicted.add(len(made))
            evicted += made
        if not ownership.holders:
            return None
        pending = PendingWrite(
            ownership,
            changes,
            before,
            self._needed,
            self._clock.monotonic() + self._timeout,
            self._confirmed,
            operations,
            merging,
            evicted,
            plain,
        )
        is_plain = len(changes) == 1 and not operations and not evicted and not merging
        return self._send(pending, plain=is_plain)

    def put(
        self, ownership: Ownership, map_name: str, key: bytes, entry: Entry, operation: int
    ) -> PendingWrite | None:
        """Commit one entry of this moment, as `commit`; `operation` is the number of the write."""
        replica = ownership.replica
        if replica.bookkeeping or self._budget.usage.limit is not None or replica.operations.untold:
            return self.commit(ownership, [(map_name, key, entry)], plain=operation)
        self._writes.value += 1
        before = replica.entry(map_name, key)
        replica.apply(map_name, key, entry)
        if operation:
            replica.operations.recent[operation] = key
        if not ownership.holders:
            return None
        change = (map_name, key, entry)
        pending = PendingWrite(
            ownership,
            (change,),
            (before,),
            self._needed,
            self._clock.monotonic() + self._timeout,
            self._confirmed,
            operation=operation,
        )
        return self._send(pending, plain=True)

    def put_each(
        self,
        map_name: str,
        partitions: Sequence[int],
        keys: Sequence[bytes],
        values: Sequence[bytes],
        expires_at: float,
        first: int,
        over: int,
    ) -> Written:
        """Write many keys of one map, each for itself, but for those that were written already.

        Those with the same holders go to them, and are confirmed by them, together. The writes are numbered
        from `first`; see `find` for `over`.

        Raises:
            RejectedError: nothing can be written here at present.
        """
        replication = self._replication
        replication.check_current()
        replication.check_capacity()
        wall, deadline = self._clock.wall(), self._clock.monotonic() + self._timeout
        stamps = replication.hlc.stamps(wall, len(keys))
        origin, serving, owned = replication.origin, replication.serving, replication.owned
        written = Written(len(keys))
        batches: dict[tuple[MemberId, ...], PendingBatch] = {}
        replication.callers.advance(over)
        common = (expires_at, deadline, self._confirmed, self._split, first)
        replication.unsorted.sort_from(first, len(keys))
        each_alone = not self._may_batch or first < replication.callers.lowest(first)
        columns = enumerate(zip(partitions, keys, values, stamps, strict=True))
        try:
            for place, (partition, key, value, stamp) in columns:
                if not 0 <= partition < len(serving) or (replica := serving[partition]) is None:
                    text = f"partition {partition} is not served by {replication.member}"
                    written.alone[place] = NotOwnerError(text)
                    continue
                ownership, entry = owned[partition], Entry(value, stamp, origin, expires_at)
                done = replica.operations
                if (
                    (done.recent and first + place in done.recent)
                    or (done.before and first + place in done.before)
                    or done.untold
                    or each_alone
                    or replica.bookkeeping
                    or len(value) >= BATCH_BYTES_MAX
                ):
                    self._send_batches(batches)
                    write = (ownership, map_name, key, entry, first + place)
                    written.alone[place] = self._try_put(*write)
                    continue
                before = replica.entry(map_name, key)
                replica.apply(map_name, key, entry)
                held_by = ownership.held_by
                if not held_by:
                    done.recent[first + place] = key
                    continue
                batch = batches.get(held_by)
                if batch is None or batch.is_full:
                    if batch is not None:
                        self._send_batches(batches)
                    batch = batches[held_by] = PendingBatch(map_name, held_by, *common)
                    written.batches.append(batch)
                batch.add(place, ownership, key, entry, before)
        finally:  # What was applied is sent, whatever became of the rest.
            self._send_batches(batches)
        self._writes.value += len(keys) - len(written.alone)
        return written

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
            done = self._replication.find(ownership, operation)
        except CacheError as error:
            return error
        if done is not None:
            return self.repeat(ownership, done, (map_name, key))
        return self.put(ownership, map_name, key, entry, operation)

    def repeat(
        self, ownership: Ownership, done: OperationRecord, *keys: tuple[str, bytes]
    ) -> PendingWrite | None:
        """Bring to every copy what an operation that was done before changed; returns as `commit`.

        Its effect stands where it was: what the keys hold now goes to the copies, later writes included.
        """
        held = [(name, key, ownership.replica.entry(name, key)) for name, key in keys]
        changes = [(name, key, entry) for name, key, entry in held if entry is not None]
        return self.commit(ownership, changes, [done], merging=True)

    def _send(self, pending: PendingWrite, *, plain: bool) -> PendingWrite:
        self._replication.unconfirmed_count += 1
        self._replication.unconfirmed[pending] = pending.ownership.pending[pending] = None
        self._sender.send(pending, plain=plain)
        return pending

    def _send_batches(self, batches: dict[tuple[MemberId, ...], PendingBatch]) -> None:
        for batch in batches.values():
            self._replication.unsorted.add(
                [(batch.first, batch.places)], batch.partitions, batch.keys
            )
            self._replication.unconfirmed_count += len(batch.keys)
            self._replication.unconfirmed[batch] = None
            self._sender.send_batch(batch)
        batches.clear()

    def _confirmed(self, pending: Pending) -> None:
        del self._replication.unconfirmed[pending]
        self._replication.unconfirmed_count -= (
            len(pending.keys) if type(pending) is PendingBatch else 1
        )

    def _split(self, batch: PendingBatch, parts: Sequence[PendingWrite]) -> None:
        del self._replication.unconfirmed[batch]
        self._replication.unconfirmed.update(dict.fromkeys(parts))

    def end_overdue(self, now: float) -> None:
        """Fail writes that nobody ended in time: whoever waits for one waits no longer than was promised."""
        overdue: list[PendingWrite] = []
        for one in [
            one for one in self._replication.unconfirmed if now >= one.deadline + OVERDUE_SECONDS
        ]:
            overdue += one.take_apart() if isinstance(one, PendingBatch) else (one,)
        for pending in overdue:
            self._overdue.add()
            pending.fail(IndeterminateError("no copy confirmed it in time"))
