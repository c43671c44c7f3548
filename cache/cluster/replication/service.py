"""Copies of each key: the owner's commit. What a holder answers stands in `holder.py`.

A write runs like this: the owner stamps it, applies it, sends it to every holder in parallel and resolves
when they confirmed (`commit`). A holder refuses an owner whose epoch is older than its own table's, which is
what makes a deposed owner harmless. A holder that has a *later* version of the key says so; the owner then
gives its value a still later stamp, because in order of events the write it was asked for came last.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

from cache.clock import Clock
from cache.cluster.config import ClusterConfig
from cache.cluster.config.maps import Policies
from cache.cluster.hlc import HybridClock, origin_hash
from cache.cluster.ids import Address, MemberId
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.partitions.service import PartitionService
from cache.cluster.partitions.table import Table
from cache.cluster.replication.budget import MemoryBudget
from cache.cluster.replication.entries import Entry, from_record
from cache.cluster.replication.handover import Handover
from cache.cluster.replication.holder import Holder
from cache.cluster.replication.operations import DROPPED, SPAN_BITS, Callers, Unsorted
from cache.cluster.replication.owned import Validity
from cache.cluster.replication.ownership import (
    BATCH_BYTES_MAX,
    Change,
    Ownership,
    Pending,
    PendingBatch,
    PendingWrite,
    ServingHook,
)
from cache.cluster.replication.recent import RecentReads
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.sending import Sender
from cache.cluster.replication.transit import DelayedTtls, Ways
from cache.cluster.replication.upkeep import STALL_LIMIT, stay_valid, sweep
from cache.cluster.replication.usage import RESULT_BYTES_MIN, MapUsage
from cache.cluster.scope import Scope
from cache.cluster.transport.rpc import RpcEndpoint
from cache.cluster.wire.messages import (
    EntryRecord,
    KeyVersion,
    OperationRecord,
)
from cache.errors import (
    CacheError,
    IndeterminateError,
    NoQuorumError,
    NotOwnerError,
    OverloadedError,
    UnavailableError,
)
from cache.metrics import Metrics

logger = logging.getLogger(__name__)

OVERDUE_SECONDS: Final = 0.5
"""Seconds after its deadline when a write is failed, should what sends it to the copies not have done so."""

ORIGINS_MAX: Final = 1024
"""Origins of entries that are remembered at once: members that wrote, about."""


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


class ReplicationService:
    """Holds this member's copies; commits writes of the partitions it owns."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        member: MemberId,
        partitions: PartitionService,
        rpc: RpcEndpoint,
        clock: Clock,
        metrics: Metrics,
        scope: Scope,
    ) -> None:
        self.config = config
        self.member = member
        self.partitions = partitions
        self.rpc = rpc
        self.clock = clock
        self.scope = scope
        self.home = LoopGuard(member)
        self.hlc = HybridClock()
        self.late = DelayedTtls()
        self.ways = Ways()
        self.origin = origin_hash(member)
        self._origins = {self.origin: self.origin}
        self.policies = Policies(config.maps)
        self.room = MemoryBudget(config.limits.memory_bytes_max, self.policies)
        self.callers = Callers()
        self.copies: dict[int, PartitionReplica] = {}
        self.unsorted = Unsorted(self.callers, self.copies)
        self.wanted = [0] * config.partition_count
        """Per partition: how often an owner asked what this copy holds."""
        self.owned: dict[int, Ownership] = {}
        self.serving: list[PartitionReplica | None] = [None] * config.partition_count
        """Per partition: the copy to read when this member serves it now, else None. The hot path."""
        self.validity = Validity(self.clock.monotonic() + STALL_LIMIT)
        """Until when this member may believe its table; put off as long as its event loop runs."""
        self.recent = RecentReads(config.limits.recent_bytes_max, self.home.is_here)
        """Values of what is served, as callers get them; forgotten when it is not served any more."""
        self._has_quorum, self._has_retired, self.awaits_dumps = True, False, False
        self._needed = None if config.write_quorum is None else config.write_quorum - 1
        self.unconfirmed: dict[Pending, None] = {}
        """Writes that wait for other copies."""
        self._unconfirmed_count = 0  # Those of batches one by one.
        self.doubtful: dict[int, None] = {}
        """Partitions with a write that some copies may lack: to be compared before long."""
        self.on_doubt: Callable[[], None] = lambda: None
        self.on_serving: ServingHook | None = None
        self._table_hooks: list[Callable[[Table, Table], None]] = []
        self._writes = metrics.counter("replication.writes")
        self.evicted = metrics.counter("replication.evicted")
        self._overdue = metrics.counter("replication.overdue")
        self._absurd = metrics.counter("replication.absurd_versions")
        self.stalls = metrics.counter("replication.stalls")
        self.expired = metrics.counter("replication.expired")
        self._register_gauges(metrics)
        partitions.subscribe(self._on_table)
        self.yielding = Handover(self)
        partitions.set_releaser(self.yielding.release)
        self._sender = Sender(self, metrics)
        Holder(self, metrics)

    def start(self) -> None:
        """Begin to expire entries and to watch for stalls."""
        self.scope.spawn(sweep(self), name="sweep")
        self.scope.spawn(stay_valid(self), name="stay_valid")

    def on_table(self, hook: Callable[[Table, Table], None]) -> None:
        """Call `hook(old, new)` after this service followed a new table."""
        self._table_hooks.append(hook)

    def copy_of(self, partition: int) -> PartitionReplica:
        """Return this member's copy of a partition, made empty on first use."""
        replica = self.copies.get(partition)
        if replica is None:
            replica = self.copies[partition] = PartitionReplica(
                tombstone_lifetime=self.config.tombstone_lifetime,
                usage=self.room.usage,
                unsorted=self.unsorted,
            )
        return replica

    def drop_copy(self, partition: int) -> None:
        """Give up this member's copy of a partition."""
        self.unsorted.sort()
        replica = self.copies.pop(partition, None)
        if replica is not None:
            replica.close()

    def address_of(self, member: MemberId) -> Address | None:
        """Return where a holder listens, if the table knows it."""
        return self.partitions.table.addresses.get(member)

    def usage_of(self, map_name: str) -> MapUsage:
        """Return what happened to the entries of a map on this member."""
        return self.room.usage.of(map_name)

    def stamp(self) -> int:
        """Return a version stamp later than any seen."""
        return self.hlc.stamp(self.clock.wall())

    @property
    def has_lower_quorum(self) -> bool:
        """Whether a write may be acknowledged that a complete copy lacks."""
        return self.config.write_quorum not in (None, self.config.replica_count)

    @property
    def stalled(self) -> bool:
        """Whether the event loop stood still and this member has not asked yet what it missed."""
        return self.clock.monotonic() > self.validity.until

    def set_quorum(self, *, reached: bool) -> None:
        """Serve only while enough members are in view."""
        if reached != self._has_quorum:
            self._has_quorum = reached
            self._refresh_all()

    def set_awaiting_dumps(self, *, awaits: bool) -> None:
        """Serve nobody while dumps are awaited, because a counter that is missing would restart at 0."""
        if awaits != self.awaits_dumps:
            self.awaits_dumps = awaits
            self._refresh_all()

    def retire(self) -> None:
        """Serve nothing any more: what is held here is written down, and must not change."""
        self._has_retired = True
        self._refresh_all()

    def _refresh_all(self) -> None:
        for partition in sorted(self.owned):
            self.refresh_serving(partition)

    def check_member_quorum(self) -> None:
        """Raise `NoQuorumError` while fewer members are in view than the member quorum.

        Every operation comes through here, so that one from another thread or a forked child is
        refused here, too.
        """
        self.home.check()
        if not self._has_quorum:
            if self._has_retired or self.config.member_quorum == 1:
                raise NotOwnerError(f"{self.member} has left the cluster")
            raise NoQuorumError(
                f"fewer live members in view than member_quorum={self.config.member_quorum}"
            )

    # -- owner side --------------------------------------------------------------------------

    def check_current(self) -> None:
        """Raise unless this member may say that nothing has changed, as `serve` does."""
        self.check_member_quorum()
        if self.stalled:
            raise NotOwnerError(f"{self.member} was stalled and checks what it owns")

    def serves(self, ownership: Ownership) -> bool:
        """Return whether `serve` would return this ownership; for callers that have awaited since."""
        partition = ownership.partition
        is_owner = self.owned.get(partition) is ownership and ownership.serving
        return is_owner and self.serving[partition] is not None and not self.stalled

    def serve(self, partition: int, *, merging: bool = False) -> Ownership:
        """Return the ownership of a partition that this member serves now.

        With `merging` the caller brings earlier entries, which are accepted while dumps are awaited.

        Raises:
            NoQuorumError: too few members in view, or too few copies for the write quorum.
            NotOwnerError: another member owns it, or it is being handed over.
        """
        self.check_member_quorum()
        if self.stalled:
            raise NotOwnerError(f"{self.member} was stalled and checks what it still owns")
        ownership = self.owned.get(partition)
        if ownership is None or not ownership.serving or self._has_retired:
            raise NotOwnerError(f"partition {partition} is not served by {self.member}")
        if self.awaits_dumps and not merging:
            raise NotOwnerError(
                f"{self.member} is starting, and waits for the dumps of the last run"
            )
        return ownership

    def admit(self, partition: int) -> Ownership:
        """Return the ownership of a partition that may be written to now.

        Raises:
            NotOwnerError: this member does not serve the partition.
            NoQuorumError: too few members or replicas are left.
            OverloadedError: too much memory is held, or too many writes are unconfirmed.
        """
        ownership = self.serve(partition)
        if self._needed is not None:
            self.check_write_quorum(ownership)
        self.check_room()
        return ownership

    def check_room(self) -> None:
        """Raise `OverloadedError` when too much memory is held or too many writes are unconfirmed."""
        if self.room.full:
            raise OverloadedError(
                f"{self.member} holds {self.room.usage.bytes} bytes, far over "
                f"limits.memory_bytes_max={self.room.usage.limit}"
            )
        if self._unconfirmed_count >= self.config.limits.pending_writes_max:
            raise OverloadedError(
                f"{self._unconfirmed_count} writes of {self.member} wait for other copies "
                "(limits.pending_writes_max)"
            )

    def check_write_quorum(self, ownership: Ownership) -> None:
        """Raise `NoQuorumError` when the table lists fewer copies than the write quorum."""
        quorum = self.config.write_quorum
        if quorum is not None and len(ownership.row.replicas) < quorum:
            if len(ownership.row.holders) >= quorum:  # The caller retries.
                raise UnavailableError(
                    f"partition {ownership.partition} is still being copied to reach write_quorum={quorum}"
                )
            raise NoQuorumError(
                f"partition {ownership.partition} has {len(ownership.row.replicas)} of "
                f"write_quorum={quorum} copies; add members or lower write_quorum"
            )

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
            self.remember(replica, operations)
        if replica.operations.untold:
            operations = (*operations, *replica.operations.take_untold())
        evicted = [victim for victim in dropping if replica.drop(victim)]
        if replica.memory_bytes > self.room.share or replica.kept:
            # Holders hear of it with the write itself.
            made = self.room.make(replica, [(map_name, key) for map_name, key, _ in changes])
            self.evicted.add(len(made))
            evicted += made
        if not ownership.holders:
            return None
        pending = PendingWrite(
            ownership,
            changes,
            before,
            self._needed,
            self.clock.monotonic() + self.config.operation_timeout,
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
        if replica.kept or self.room.usage.limit is not None or replica.operations.untold:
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
            self.clock.monotonic() + self.config.operation_timeout,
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
        self.check_current()
        self.check_room()
        wall, deadline = self.clock.wall(), self.clock.monotonic() + self.config.operation_timeout
        stamps = self.hlc.stamps(wall, len(keys))
        origin, count, serving, owned = self.origin, len(self.serving), self.serving, self.owned
        each_alone = self._needed is not None or self.room.usage.limit is not None
        written = Written(len(keys))
        batches: dict[tuple[MemberId, ...], PendingBatch] = {}
        self.callers.hear(over)
        common = (expires_at, deadline, self._confirmed, self._split, first)
        self.unsorted.sort_from(first, len(keys))
        each_alone = each_alone or first < self.callers.lowest(first)
        columns = enumerate(zip(partitions, keys, values, stamps, strict=True))
        try:
            for place, (partition, key, value, stamp) in columns:
                if not 0 <= partition < count or (replica := serving[partition]) is None:
                    text = f"partition {partition} is not served by {self.member}"
                    written.alone[place] = NotOwnerError(text)
                    continue
                ownership, entry = owned[partition], Entry(value, stamp, origin, expires_at)
                done = replica.operations
                if (
                    (done.recent and first + place in done.recent)
                    or (done.before and first + place in done.before)
                    or done.untold
                    or each_alone
                    or replica.kept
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
            self.check_write_quorum(ownership)
            done = self.find(ownership, operation)
        except CacheError as error:
            return error
        if done is not None:
            return self.repeat(ownership, done, (map_name, key))
        return self.put(ownership, map_name, key, entry, operation)

    def find(self, ownership: Ownership, operation: int, over: int = 0) -> OperationRecord | None:
        """Return an operation if it was done already; `over` is what its caller said with it.

        Raises:
            IndeterminateError: its caller does not wait for it any more. This request was long on the
                way, and what came of an earlier one is forgotten. Or it took effect, and its result was
                dropped because entries needed the memory.
        """
        callers, done = self.callers, ownership.replica.operations
        if over:
            callers.hear(over)
        if operation < callers.over.get(operation >> SPAN_BITS, 0):
            raise IndeterminateError("an operation that is over was asked for again")
        found = done.get(operation)
        if found is not None and found.result == DROPPED:
            raise IndeterminateError("it took effect, but its large result is not kept any more")
        return found

    def remember(self, replica: PartitionReplica, operations: Sequence[OperationRecord]) -> None:
        """Keep operations with a copy; when results take much memory, drop those that can go."""
        for operation in operations:
            replica.operations.remember(operation)
        usage = self.room.usage
        if usage.result_bytes > usage.result_bytes_due:
            for copy in self.copies.values():
                copy.operations.forget_over(self.callers)
            if usage.result_bytes > usage.result_bytes_max:
                for copy in self.copies.values():
                    copy.operations.drop_results()
            least = min(RESULT_BYTES_MIN, usage.result_bytes_max)
            usage.result_bytes_due = max(least, 2 * usage.result_bytes)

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
        self._unconfirmed_count += 1
        self.unconfirmed[pending] = pending.ownership.pending[pending] = None
        self._sender.send(pending, plain=plain)
        return pending

    def _send_batches(self, batches: dict[tuple[MemberId, ...], PendingBatch]) -> None:
        for batch in batches.values():
            self.unsorted.add([(batch.first, batch.places)], batch.partitions, batch.keys)
            self._unconfirmed_count += len(batch.keys)
            self.unconfirmed[batch] = None
            self._sender.send_batch(batch)
        batches.clear()

    def _confirmed(self, pending: Pending) -> None:
        del self.unconfirmed[pending]
        self._unconfirmed_count -= len(pending.keys) if type(pending) is PendingBatch else 1

    def _split(self, batch: PendingBatch, parts: Sequence[PendingWrite]) -> None:
        del self.unconfirmed[batch]
        self.unconfirmed.update(dict.fromkeys(parts))

    def end_overdue(self, now: float) -> None:
        """Fail writes that nobody ended in time: whoever waits for one waits no longer than was promised."""
        overdue: list[PendingWrite] = []
        for one in [one for one in self.unconfirmed if now >= one.deadline + OVERDUE_SECONDS]:
            overdue += one.take_apart() if isinstance(one, PendingBatch) else (one,)
        for pending in overdue:
            self._overdue.add()
            pending.fail(IndeterminateError("no copy confirmed it in time"))

    # -- following the table -----------------------------------------------------------------

    def _on_table(self, old: Table, new: Table) -> None:
        rows, owned = new.rows, self.owned
        frozen = [partition for partition, ownership in owned.items() if ownership.frozen]
        for partition in dict.fromkeys((*new.changed_since(old), *frozen)):
            row, ownership = rows[partition], owned.get(partition)
            if row.owner == self.member:
                if ownership is None:
                    self._take_over(partition, new)
                elif row != ownership.row or ownership.frozen:
                    ownership.update(row)
            elif ownership is not None:
                del self.owned[partition]
                ownership.replica.rest()
                ownership.abandon(IndeterminateError("the partition moved during the write"))
            self.refresh_serving(partition)
        self.room.follow(old, new)
        for hook in self._table_hooks:
            hook(old, new)

    def _take_over(self, partition: int, table: Table) -> None:
        row = table.rows[partition]
        ownership = Ownership(partition, row, self.copy_of(partition))
        ownership.replica.take_over(self.clock.monotonic())
        if self.has_lower_quorum and len(row.holders) > 1:
            ownership.settled = False  # A quorum write may be on another copy only.
        self.owned[partition] = ownership

    def refresh_serving(self, partition: int) -> None:
        """Recompute the hot path's answer for one partition."""
        ownership = self.owned.get(partition)
        serves = ownership is not None and ownership.serving and self._has_quorum
        serves = serves and not self._has_retired and not self.awaits_dumps
        before, now = self.serving[partition], ownership.replica if ownership and serves else None
        if before is not None and before is not now and before.recent is not None:
            before.recent.clear()
            before.recent = None
        self.serving[partition] = now
        if self.on_serving is not None and now is not before:
            self.on_serving(partition, before, now)

    # -- copies ------------------------------------------------------------------------------

    def shared_origin(self, origin: int) -> int:
        """Return an equal number, the same object for all entries from there: they keep it alive."""
        if len(self._origins) >= ORIGINS_MAX:
            self._origins.clear()
        return self._origins.setdefault(origin, origin)

    def received(self, record: EntryRecord, at: float) -> Entry:
        """Return the entry of a record, whose time to live counts from the instant `at`."""
        origin, lifetime = self.shared_origin(record.origin), self.config.tombstone_lifetime
        return from_record(record, at, tombstone_lifetime=lifetime, origin=origin)

    def apply_records(
        self, replica: PartitionReplica, records: Sequence[EntryRecord], *, observed: bool = False
    ) -> list[EntryRecord]:
        """Apply by version; return the entries held here that are later than the ones given.

        `observed` says that the clock has taken note of the latest of them.
        """
        now, wall = self.clock.monotonic(), self.clock.wall()
        newer = []
        for record in records:
            if not observed and not self.hlc.observe(record.hlc, wall):
                self._absurd.add()
                continue  # Far in the future: it would beat every write from now on.
            entry = self.received(record, now)
            applied = replica.apply(record.map, record.key, entry)
            if not applied and replica.is_later(record.map, record.key, entry):
                newer += replica.records_for([(record.map, record.key)], now)
        return newer

    # -- readings ----------------------------------------------------------------------------

    def _register_gauges(self, metrics: Metrics) -> None:
        metrics.gauge("replication.partitions_owned", lambda: len(self.owned))
        metrics.gauge("replication.entries", self._count_entries)
        metrics.gauge("replication.bytes", self._count_bytes)
        metrics.gauge("replication.result_bytes", lambda: self.room.usage.result_bytes)
        metrics.gauge("replication.recent_bytes", lambda: self.recent.size_bytes)
        metrics.gauge("replication.recent_forgotten", lambda: self.recent.forgotten)

    def _count_entries(self) -> float:
        return sum(copy.entry_count for copy in self.copies.values())

    def _count_bytes(self) -> float:
        return sum(copy.size_bytes for copy in self.copies.values())
