"""Sends an owner's writes to the holders, resends them, and handles confirmations and rejections.

Plain writes to one holder in one iteration of the event loop are batched into one message of columns. A write
is sent immediately if no other is in flight and the last message had a single write. Each write has its own
outcome, so a holder may reject one and accept the others. Any other write flushes the holder's batch first,
so that the holder receives writes in order. A removal writes to many partitions at once, so its writes share
messages, too, as a *bundle*. A holder has either batches or a bundle waiting, never both.

A write is resent until its holder confirms it or is removed, or until the partition moves. The owner's
timeout does not end that, because a caller may have a longer one; see `Sender._send_later`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.ids import Address, MemberId
from cache.cluster.replication.entries import Entry, remaining, to_record
from cache.cluster.replication.handover import Handover
from cache.cluster.replication.messages import (
    ALL_STORED,
    STORED,
    EntryRecord,
    KeyVersion,
    Replicate,
    ReplicateBundle,
    Replicated,
    ReplicatedEach,
    ReplicateEach,
)
from cache.cluster.replication.operations import fitted, size_of, size_of_entries, without_keys
from cache.cluster.replication.ownership import (
    BATCH_BYTES_MAX,
    BATCH_MAX,
    REPEATS_MAX,
    Ownership,
    PendingBatch,
    PendingWrite,
    Unconfirmed,
    apart,
)
from cache.cluster.replication.service import ReplicationService
from cache.cluster.replication.window import BANDWIDTH_MIN
from cache.cluster.transport.failures import failure_to_exception
from cache.cluster.transport.link import ReroutedError
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CodecError,
    IndeterminateError,
    NotOwnerError,
    OverloadedError,
    RemoteProtocolError,
)
from cache.metrics import Metrics

CONFIRM_TIMEOUT: Final = 1.0
"""Seconds for a holder to confirm, beyond the round trip and the queued chunks, before it is reported.

The holder has longer while its link is busy, because a write may not even have left the owner's buffer.
"""

RESEND_INTERVAL: Final = 0.05
"""Seconds before a write is sent again to a replica that did not confirm it."""

BACKOFF_MAX: Final = 30.0
"""Maximum seconds by which age or a queue extends a write's timeout. A silent link fails much earlier."""

UNSENDABLE: Final = (CodecError, RemoteProtocolError)
"""Errors for a message that is too large or malformed. The holder is healthy and would reject it again.
Anti-entropy later sends the missing entries in smaller messages.
"""

ENTRY_BYTES: Final = 40
"""Approximate bytes of an entry in a message, besides its map name, key and value."""

LATE_SECONDS: Final = 0.2
"""Seconds after which a confirmation is late, so that the backup's time to live may be too long. The owner
then resends the write, because the same version with less time left shortens the time to live.
"""


class _Batch:
    """Plain writes to one map that wait to be sent to one holder."""

    __slots__ = ("count", "size", "writes")

    def __init__(self) -> None:
        self.writes: list[Unconfirmed] = []
        self.count = 0
        """Number of writes, counting every write of a `PendingBatch`."""
        self.size = 0


class _Bundle:
    """Writes of removals that wait to be sent to one holder."""

    __slots__ = ("size", "writes")

    def __init__(self) -> None:
        self.writes: list[PendingWrite] = []
        self.size = 0


class _Columns:
    """Writes of one message, in parallel."""

    __slots__ = ("_next", "epochs", "hlcs", "keys", "operations", "partitions", "ttls", "values")

    def __init__(self) -> None:
        self.partitions: list[int] = []
        self.epochs: list[int] = []
        self.keys: list[bytes] = []
        self.values: list[bytes | None] = []
        self.hlcs: list[int] = []
        self.operations: list[tuple[int, list[int]]] = []
        self.ttls: list[float] = []
        self._next: int | None = None
        """The number that would continue the last run of single writes."""

    def add(self, pending: Unconfirmed, now: float) -> None:
        """Add a write, or those of a batch."""
        if isinstance(pending, PendingBatch):
            self.partitions += pending.partitions
            self.keys += pending.keys
            # Most batches are too small to pay for a comprehension.
            for ownership in pending.ownerships:
                self.epochs.append(ownership.epoch)
            for entry in pending.entries:
                self.values.append(entry.value)
                self.hlcs.append(entry.hlc)
            self.operations.append((pending.first, pending.places))
            self._next = None
            self.ttls += [remaining(pending.expires_at, now)] * len(pending.keys)
            return
        _, key, entry = pending.changes[0]
        self.partitions.append(pending.ownership.partition)
        self.epochs.append(pending.ownership.epoch)
        self.keys.append(key)
        self.values.append(entry.value)
        self.hlcs.append(entry.hlc)
        if pending.operation == self._next:
            run = self.operations[-1][1]
            run.append(len(run))
        else:
            self.operations.append((pending.operation, [0]))
        self._next = pending.operation + 1 if pending.operation else None
        self.ttls.append(remaining(entry.expires_at, now))


class Sender:
    """Delivers the writes of this member to the other holders of its partitions."""

    def __init__(
        self, replication: ReplicationService, handover: Handover, metrics: Metrics
    ) -> None:
        self._replication = replication
        self._handover = handover
        self._owned = replication.owned
        self._rpc = replication.rpc
        self._clock = replication.clock
        self._bytes_max = payload_bytes_max(replication.config.limits)
        self._reported_at: dict[MemberId, float] = {}
        self._drained_at: dict[MemberId, float] = {}
        """The instant at which the slowest link would have carried the writes of `_backoff` to a holder.
        It is removed when the holder has responded to the last message in flight.
        """
        self._gathered: dict[MemberId, dict[str, _Batch]] = {}
        self._bundles: dict[MemberId, _Bundle] = {}
        self._is_due = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._in_flight: dict[MemberId, tuple[int, object | None]] = {}
        """For each holder: the number of messages that await a response, and their `open_link`."""
        self._was_unbatched = True
        self._backlog = replication.backlog
        self._renewed_timestamps = metrics.counter("replication.restamped")
        self._resent = metrics.counter("replication.resent")
        self._fenced = metrics.counter("replication.fenced")

    def send(self, pending: PendingWrite, *, is_plain: bool) -> None:
        """Send a write to every holder it waits for. A plain write is one new entry and nothing else."""
        may_join = is_plain and (self._is_due or self._in_flight or not self._was_unbatched)
        if may_join and (size := self._size_in_batch(pending)) is not None:
            self._add(pending, pending.waiting, pending.changes[0][0], 1, size)
        else:
            self._send(pending, pending.waiting)
        if pending.needed is not None:
            pending.settle()

    def activate(self, ownership: Ownership, holder: MemberId) -> None:
        """Send a joining member the pending writes of a partition, and all later ones.

        Without the pending writes, an operation could take effect twice:

        1. A backup misses an increment. The joining member receives only the next one, which includes it.
        2. The owner dies. The promoted backup fetches the sum from the joining member.
        3. Neither has the record of the first increment, so its retry runs it again.

        This includes writes that a lower quorum has acknowledged, because their responses may be lost.
        """
        if holder in ownership.holders:
            return
        ownership.activate(holder)
        for write in ownership.writes():
            if holder not in ownership.holders:  # A failed send deactivates it.
                return
            write.waiting[holder] = None
            is_plain = len(write.changes) == 1 and not (
                write.operations or write.evicted or write.merging
            )
            if is_plain and (size := self._size_in_batch(write)) is not None:
                self._add(write, (holder,), write.changes[0][0], 1, size)
            else:
                self._send(write, (holder,))

    def _size_in_batch(self, plain: PendingWrite) -> int | None:
        """Return the bytes of a write's value; None if it is too large, or has a foreign origin."""
        entry = plain.changes[0][2]
        size = len(entry.value or b"")
        return size if size < BATCH_BYTES_MAX and entry.origin == self._replication.origin else None

    # -- gathered writes -------------------------------------------------------------------------

    def send_batch(self, batch: PendingBatch) -> None:
        """Send plain writes to their holders, batched with the others of this loop iteration."""
        self._add(batch, batch.waiting, batch.map, len(batch.keys), batch.size_bytes)

    def send_bundled(self, pending: PendingWrite) -> None:
        """Send a write in one message with the other bundled ones of this loop iteration, if it is small."""
        size = size_of(pending.operations)
        for name, key, entry in pending.changes:
            size += ENTRY_BYTES + len(name.encode()) + len(key) + len(entry.value or b"")
        if size >= BATCH_BYTES_MAX or pending.evicted:
            self.send(pending, is_plain=False)
            return
        if not self._is_due:
            self._flush_soon()
        for holder in list(pending.waiting):
            bundle = self._bundles.get(holder)
            if bundle is None or bundle.size + size > BATCH_BYTES_MAX:
                self._flush(holder)
                bundle = self._bundles[holder] = _Bundle()
            bundle.writes.append(pending)
            bundle.size += size
        if pending.needed is not None:
            pending.settle()

    def _flush_soon(self) -> None:
        self._is_due = True
        self._loop = self._loop or asyncio.get_running_loop()
        self._loop.call_soon(self._flush_all)

    def _add(
        self, pending: Unconfirmed, holders: Iterable[MemberId], name: str, count: int, size: int
    ) -> None:
        if not self._is_due:
            self._flush_soon()
        for holder in holders:
            if self._bundles:
                self._flush_bundle(holder)
            batches = self._gathered.get(holder)
            batch = None if batches is None else batches.get(name)
            if batch is not None and (
                batch.count + count > BATCH_MAX or batch.size >= BATCH_BYTES_MAX
            ):
                self._flush(holder)
                batch = None
            if batch is None:
                batch = self._gathered.setdefault(holder, {})[name] = _Batch()
            batch.writes.append(pending)
            batch.count += count
            batch.size += size

    def _flush_all(self) -> None:
        self._is_due = False
        self._was_unbatched = True
        for holder in [*self._gathered, *self._bundles]:
            self._flush(holder)
            if (address := self._replication.address_of(holder)) is not None:
                self._rpc.flush(address)

    def _flush(self, holder: MemberId) -> None:
        """Send the batched or bundled writes that `holder` still has to confirm."""
        if self._bundles:
            self._flush_bundle(holder)
        batches = self._gathered.pop(holder, None)
        if batches is None:
            return
        address = self._replication.address_of(holder)
        for name, batch in batches.items():
            if batch.count > 1 or len(batches) > 1:
                self._was_unbatched = False
            if address is None:
                for pending in apart(batch.writes):
                    if self._is_awaited(holder, pending):
                        self._missed(holder, pending)
            elif writes := self._awaited(holder, batch.writes):
                if holder in self._backlog:
                    self._backlog[holder].update(dict.fromkeys(apart(writes)))
                else:
                    self._send_each(holder, address, name, writes)

    def _flush_bundle(self, holder: MemberId) -> None:
        if (bundle := self._bundles.pop(holder, None)) is None:
            return
        address, now = self._replication.address_of(holder), self._clock.monotonic()
        writes = [one for one in bundle.writes if self._is_awaited(holder, one)]
        if address is None or holder in self._backlog:
            for pending in writes:
                self._send(pending, (holder,))
        elif writes:
            messages = [self._message(one, now) for one in writes]
            epochs = [one.epoch for one in messages]
            self._call(holder, address, ReplicateBundle(messages), writes, epochs)

    def _awaited(self, holder: MemberId, gathered: list[Unconfirmed]) -> list[Unconfirmed]:
        """Return the writes that `holder` still needs. Losing a partition splits all its batches."""
        awaited: list[Unconfirmed] = []
        for pending in gathered:
            if isinstance(pending, PendingWrite):
                if self._is_awaited(holder, pending):
                    awaited.append(pending)
            elif pending.parts is None:
                awaited.append(pending)
            else:
                awaited += [one for one in pending.parts if self._is_awaited(holder, one)]
        return awaited

    def _is_awaited(self, holder: MemberId, pending: PendingWrite) -> bool:
        ownership = pending.ownership
        return holder in pending.waiting and self._owned.get(ownership.partition) is ownership

    def _send_each(
        self, holder: MemberId, address: Address, name: str, sent: list[Unconfirmed]
    ) -> None:
        now = self._clock.monotonic()
        columns = _Columns()
        for pending in sent:
            columns.add(pending, now)
        message = ReplicateEach(
            name,
            self._replication.origin,
            columns.partitions,
            columns.epochs,
            columns.keys,
            columns.values,
            columns.hlcs,
            columns.operations,
            columns.ttls if len(set(columns.ttls)) > 1 else columns.ttls[:1],
            self._replication.callers.lowest(columns.operations[0][0]),
        )
        self._call(holder, address, message, sent, columns.epochs)

    # -- single writes ---------------------------------------------------------------------------

    def _send(
        self,
        pending: PendingWrite,
        holders: Iterable[MemberId],
        transit: float = 0.0,
        victims: Sequence[KeyVersion] = (),
        *,
        only_ttls: bool = False,
    ) -> None:
        """Send a write in a message of its own, with its times to live shortened by `transit` seconds.

        The holders evict `victims` together with the write's own evictions.
        """
        message = self._message(pending, self._clock.monotonic() + transit, victims)
        if only_ttls:
            message = _without_values(message)
        elif message.operations:
            message.operations[:] = fitted(message.operations, message.entries, self._bytes_max)
        backs_off = pending.merging or pending.is_over or pending.error
        for holder in list(holders):
            if self._gathered or self._bundles:
                self._flush(holder)
            if holder in self._backlog:
                self._backlog[holder][pending] = None
            elif (address := self._replication.address_of(holder)) is None:
                self._missed(holder, pending)
            else:
                extra = self._backoff(holder, pending, message) if backs_off else 0.0
                self._call(holder, address, message, (pending,), (message.epoch,), extra)

    def _backoff(self, holder: MemberId, pending: PendingWrite, message: Replicate) -> float:
        """Return the additional timeout of a merge, or of a write that is overdue or has its outcome.

        A write that has timed out stays in its stream, so repetitions that all time out would fill a narrow
        link. The timeout therefore grows with the write's size and age, and with such writes before it.
        Other writes keep the short timeout, so that they complete in time without a slow holder.
        """
        now, own_seconds = self._clock.monotonic(), size_of_entries(message.entries) / BANDWIDTH_MIN
        self._drained_at = {one: at for one, at in self._drained_at.items() if at > now}
        queued_seconds = self._drained_at.get(holder, now) - now
        self._drained_at[holder] = now + min(queued_seconds + own_seconds, BACKOFF_MAX)
        return own_seconds + min(max(queued_seconds, now - pending.deadline), BACKOFF_MAX)

    def _message(
        self, pending: PendingWrite, now: float, victims: Sequence[KeyVersion] = ()
    ) -> Replicate:
        operations, plain, entries = [*pending.operations], pending.operation, []
        for name, key, entry in pending.changes:  # A comprehension costs a call before Python 3.12.
            entries.append(to_record(name, key, entry, now))
        finished_below = self._replication.callers.lowest(
            operations[-1].id if operations else plain
        )
        partition, epoch = pending.ownership.partition, pending.ownership.epoch
        evicted = [*pending.evicted, *victims]
        return Replicate(partition, epoch, entries, operations, evicted, plain, finished_below)

    def _is_owned(self, ownership: Ownership) -> bool:
        return self._owned.get(ownership.partition) is ownership

    # -- calls and outcomes ----------------------------------------------------------------------

    def _call(
        self,
        holder: MemberId,
        address: Address,
        message: Replicate | ReplicateEach | ReplicateBundle,
        sent: Sequence[Unconfirmed],
        epochs: Sequence[int],
        extra_seconds: float = 0.0,
    ) -> None:
        """Send `message`, which has the writes `sent` in their `epochs`, and handle the response later."""
        link = self._rpc.open_link(address)
        if self._may_overtake(holder, link):
            for write in apart(sent):
                self._send_later(holder, write)
            return
        now = self._clock.monotonic()
        transit = self._replication.round_trips.to(address)
        transit += self._replication.windows.delay(address)
        timeout = CONFIRM_TIMEOUT + transit + extra_seconds
        call = self._rpc.call(address, message, timeout=timeout, is_patient=True)
        if call.done():
            for write in apart(sent):
                self._send_later(holder, write)
        count, _ = self._in_flight.get(holder, (0, None))
        self._in_flight[holder] = count + 1, link
        call.add_done_callback(partial(self._on_response, holder, sent, epochs, now))

    def _may_overtake(self, holder: MemberId, link: object | None) -> bool:
        """Return whether a message on `link` could reach `holder` without an earlier one that is in flight.

        Only one open link delivers messages in order. On a link that is still connecting, the earlier
        message can time out unsent. After a link has ended, its failures arrive in the next loop iteration.
        """
        count, earlier_link = self._in_flight.get(holder, (0, None))
        return count > 0 and (link is None or link is not earlier_link)

    def _on_response(
        self,
        holder: MemberId,
        sent: Sequence[Unconfirmed],
        epochs: Sequence[int],
        sent_at: float,
        call: asyncio.Future[Reply],
    ) -> None:
        count, link = self._in_flight.pop(holder)
        if count > 1:
            self._in_flight[holder] = count - 1, link
        if call.cancelled():
            return
        reply = call.exception() or call.result()
        if self._drained_at and count == 1 and not isinstance(reply, BaseException):
            self._drained_at.pop(holder, None)
        if reply in (STORED, ALL_STORED) and self._clock.monotonic() - sent_at <= LATE_SECONDS:
            for pending in sent:
                pending.confirm(holder)
            return
        special: dict[int, Replicated | BaseException] = {}
        if isinstance(reply, ReplicatedEach):
            special = {place: failure_to_exception(failure) for place, failure in reply.rejected}
            special.update(reply.newer)
            reply = STORED
        assert isinstance(reply, (Replicated, BaseException))
        for place, write in enumerate(apart(sent)):
            self._outcome(holder, write, (sent_at, epochs[place]), special.get(place, reply))

    def _outcome(
        self,
        holder: MemberId,
        pending: PendingWrite,
        sent: tuple[float, int],
        outcome: Replicated | BaseException,
    ) -> None:
        """Handle a holder's response or error. `sent` is the instant and the epoch of the request."""
        if isinstance(outcome, Replicated):
            seconds = self._clock.monotonic() - sent[0]
            if seconds > LATE_SECONDS and pending.may_repeat():
                self._correct_ttls(holder, pending, seconds, has_write=not outcome.newer)
                return
            if outcome.newer and self._is_owned(pending.ownership):
                self._reconcile(pending, outcome)
                return
            pending.confirm(holder)
        elif isinstance(outcome, NotOwnerError):
            self._on_rejection(holder, pending, sent[1])
        else:
            self._missed(holder, pending, outcome)

    def _correct_ttls(
        self, holder: MemberId, pending: PendingWrite, seconds: float, *, has_write: bool
    ) -> None:
        """Resend a write whose confirmation took `seconds`, because it may have arrived late.

        A repetition is enough after a stall. On a link that stays slow it is as late as the original, so the
        last one subtracts half of `seconds`. All holders share the count of repetitions.
        A holder that `has_write` gets no values, because they would lengthen the queue that delayed it.
        """
        if holder not in pending.waiting:
            self._note_delay(holder, pending)
            return
        round_trip = self._replication.round_trips.to(self._replication.address_of(holder))
        if pending.repeats < REPEATS_MAX and round_trip <= LATE_SECONDS:
            self._resend(holder, pending, has_write=has_write)
            return
        pending.repeats = REPEATS_MAX
        for waiting in list(pending.waiting):
            self._resend(waiting, pending, seconds / 2, has_write=has_write and waiting == holder)

    def _on_rejection(self, holder: MemberId, pending: PendingWrite, epoch: int) -> None:
        """Handle a rejection by a holder that knows a newer epoch than `epoch`."""
        ownership = pending.ownership
        if self._is_owned(ownership) and epoch < ownership.epoch:
            self._resend(holder, pending)  # The newer epoch is this member's own.
            return
        self._fenced.add()
        self._handover.fence(ownership, ownership.epoch + 1)

    def _missed(
        self, holder: MemberId, pending: PendingWrite, error: BaseException | None = None
    ) -> None:
        """Handle a missing confirmation: drop a joining holder, or resend to a backup.

        A backup that does not respond is reported to the coordinator. It is not reported if the message was
        invalid, if either member is overloaded, or if only the route to it failed.
        """
        ownership = pending.ownership
        self._note_delay(holder, pending)
        if holder not in pending.waiting:
            return
        ownership.deactivate(holder)
        if holder not in pending.waiting:
            return  # The ownership keeps the write until no other holder is awaited.
        # `_reconcile` may send a write that is no longer pending. No table would end its resending.
        if isinstance(error, UNSENDABLE) or pending not in ownership.pending:
            # The partition keeps accepting writes, because the repair might never succeed.
            ownership.remove_pending(pending)
            pending.fail(IndeterminateError(f"the replica on {holder} did not confirm: {error}"))
            self._replication.request_repair(ownership.partition)
            return
        if not isinstance(error, (OverloadedError, ReroutedError)):
            self._report_unreachable(holder)
        self._send_later(holder, pending)

    def _note_delay(self, holder: MemberId, pending: PendingWrite) -> None:
        """Record that `holder` may get a write late, so that the next repair corrects its times to live."""
        if (address := self._replication.address_of(holder)) is not None:
            partition = pending.ownership.partition
            self._replication.delayed_ttls.note(partition, address, pending.expiring_keys())

    def _send_later(self, holder: MemberId, pending: PendingWrite) -> None:
        """Resend a write to `holder` shortly, and hold back all later writes until then.

        Otherwise an operation could take effect twice:

        1. The holder misses an increment.
        2. It receives the next increment of the key, whose value includes both.
        3. The owner dies, and the holder is promoted.
        4. The caller retries the first increment. The new owner has no record of it and runs it again.
        """
        if holder not in self._backlog:
            self._backlog[holder] = {}
            self._schedule_backlog(holder)
        self._backlog[holder][pending] = None

    def _schedule_backlog(self, holder: MemberId) -> None:
        asyncio.get_running_loop().call_later(RESEND_INTERVAL, self._send_backlog, holder)

    def _send_backlog(self, holder: MemberId) -> None:
        """Resend the backlog. After a rejection, the rest is held back again.

        The backlog of a stranded holder waits, because it would be resent throughout a split.
        """
        if self._replication.scope.is_closed:
            return
        is_awaited = any(self._is_awaited(holder, one) for one in self._backlog[holder])
        if is_awaited and (self._replication.is_stranded(holder) or self._awaits_link(holder)):
            self._schedule_backlog(holder)
            return
        self._flush(holder)  # The writes of this loop iteration belong behind the backlog.
        # A later write may have failed or been held back first.
        for pending in sorted(self._backlog.pop(holder), key=attrgetter("serial")):
            self._resend(holder, pending)

    def _awaits_link(self, holder: MemberId) -> bool:
        """Return whether `_call` would hold back a message to `holder`."""
        address = self._replication.address_of(holder)
        return address is not None and self._may_overtake(holder, self._rpc.open_link(address))

    def _resend(
        self,
        holder: MemberId,
        pending: PendingWrite,
        transit: float = 0.0,
        *,
        has_write: bool = False,
    ) -> None:
        if self._is_awaited(holder, pending):
            self._resent.add()
            self._send(pending, (holder,), transit, pending.evicted_since(), only_ttls=has_write)

    def _report_unreachable(self, holder: MemberId) -> None:
        """Report `holder` to the coordinator as unreachable, at most once per `CONFIRM_TIMEOUT`."""
        now = self._clock.monotonic()
        if now - self._reported_at.get(holder, -CONFIRM_TIMEOUT) < CONFIRM_TIMEOUT:
            return
        self._reported_at[holder] = now
        owned, table = self._owned, self._replication.partitions
        partitions = [p for p, ownership in owned.items() if holder in ownership.row.replicas]
        self._replication.scope.spawn_if_open(
            table.report_unreachable(holder, partitions), name="report_unreachable"
        )

    def _reconcile(self, pending: PendingWrite, reply: Replicated) -> None:
        """Resolve the later versions that a holder reported, and send the winners to all holders.

        A write past its deadline gets no new timestamp. It may have waited throughout a split, and would
        undo the writes of the other side.
        """
        newer, ownership = reply.newer, pending.ownership
        changes: dict[tuple[str, bytes], Entry] = {
            (name, key): entry for name, key, entry in pending.changes
        }
        is_old = pending.is_over and self._clock.monotonic() >= pending.deadline
        if pending.merging or pending.is_overdue or is_old:
            replica, overtaken = ownership.replica, []
            for name, key, entry in self._replication.screened(
                replica, newer, self._clock.monotonic()
            ):
                held = replica.entry(name, key)
                if replica.apply(name, key, entry):
                    ownership.note_replaced(name, key, held, entry)
                elif replica.is_later(name, key, entry):
                    overtaken.append((name, key))
            self._replication.remember(replica, without_keys(reply.operations, overtaken))
        else:
            self._renew_timestamps(ownership, newer)
        for record in newer:
            current = ownership.replica.entry(record.map, record.key)
            if current is not None:
                changes[record.map, record.key] = current
        pending.changes = [(name, key, entry) for (name, key), entry in changes.items()]
        pending.waiting = dict.fromkeys(ownership.holders)
        self._send(pending, pending.waiting, victims=pending.evicted_since())
        pending.settle()

    def _renew_timestamps(self, ownership: Ownership, newer: Sequence[EntryRecord]) -> None:
        """Give newly written values a later timestamp than the versions that a holder already has."""
        wall, origin = self._clock.wall(), self._replication.origin
        for record in newer:
            self._replication.hlc.observe(record.hlc, wall)
            current = ownership.replica.entry(record.map, record.key)
            if current is not None and current.version < (record.hlc, record.origin):
                self._renewed_timestamps.add()
                timestamp = self._replication.next_timestamp()
                renewed = Entry(current.value, timestamp, origin, current.expires_at)
                ownership.replica.apply(record.map, record.key, renewed)
                ownership.note_replaced(record.map, record.key, current, renewed)


def _without_values(write: Replicate) -> Replicate:
    """Return a message that only corrects the times to live of a write that its holder has."""
    entries = [replace(one, value=b"") for one in write.entries if one.value is not None]
    return Replicate(write.partition, write.epoch, entries, [], [], only_ttls=True)
