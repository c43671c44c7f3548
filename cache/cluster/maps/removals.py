"""The owner's side of `clear` and `invalidate_tags`.

A removal is one operation per partition. Its timestamp orders it among the writes, so later writes stay.
A retry reports the number of keys that the first attempt found, and removes those that remain. Count and
timestamp are replicated with the first keys, so that no replica has the effect without them. Nothing is
awaited between listing the keys and taking the timestamp, because a retry removes every earlier entry.

A removal that needs several writes also records its request, so that the next owner finishes it before it
admits a write. An `incr` or a `touch` would otherwise give an old value a timestamp that the retry spares.
A removal after an unconfirmed eviction records its request, too, because a backup may still have the victim.

An owner finishes a limited share of a large removal for each request, and the caller requests the remaining
partitions. The backups thus keep up, and the caller can tell a long removal from an unresponsive owner.

A write-through `clear` waits for the store, so no single timestamp describes it. It deletes the keys in
ascending order, in steps. The record of each step has the count so far and the last key. A retry deletes all
keys after that one, whatever their versions, and no others.
A write-behind owner that inherits such a `clear` also resumes after the last key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from cache.cluster.entry_events.owner import EventOwner
from cache.cluster.hlc import creation_timestamp, is_before, is_certainly_before
from cache.cluster.loads.leases import Leases
from cache.cluster.maps.messages import ClearEntries, Counted, InvalidateTags
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.messages import OperationRecord
from cache.cluster.replication.ownership import Change, Ownership, PendingWrite, after
from cache.cluster.replication.service import ReplicationService
from cache.cluster.stores.intents import intents_of
from cache.cluster.stores.stores import Stores, queued
from cache.cluster.stores.through import WriteThrough
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.encoding import decode_request, encode_message
from cache.cluster.wire.registry import Reply
from cache.codec import key_starts
from cache.errors import IndeterminateError, NotOwnerError, RejectedError

BATCH: Final = 256
"""Most changes per write. The number is even, so that a delete stays with its write-behind queue entry."""

SLICE_KEYS: Final = 2_000
"""Keys to check before yielding to the event loop."""

REQUEST_KEYS: Final = 8_192
"""Removed keys after which a request begins no further partition."""

REQUEST_SHARE: Final = 0.1
"""Share of `operation_timeout` after which a request that has removed keys begins no further partition."""

Confirmations = list[PendingWrite]
"""The writes that the replicas must confirm before a removal responds."""


class _Result(NamedTuple):
    """The result in the record of a removal."""

    key_count: int
    timestamp: int
    loaded_until: int
    """The latest timestamp at which one of the keys was loaded, or 0."""

    @classmethod
    def of(cls, record: OperationRecord) -> _Result:
        return cls(*map(int, (record.result or b"0 0 0").split()))

    def pack(self) -> bytes:
        return b"%d %d %d" % self

    def covers(self, version: tuple[int, int]) -> bool:
        """Return whether a retry removes an entry with this version."""
        return is_before(*version, self.timestamp, max(self.timestamp, self.loaded_until))


def _advanced(record: OperationRecord, key_count: int, resume_after: bytes) -> OperationRecord:
    """Return the record of a `clear` after a step that deletes `key_count` keys."""
    result = _Result.of(record)
    result = result._replace(key_count=result.key_count + key_count)
    return replace(record, result=result.pack(), resume_after=resume_after)


class _Removal(NamedTuple):
    """One operation on one partition."""

    record: OperationRecord
    left: list[bytes]
    """The keys that remain to be removed."""
    removed: list[Change]
    """The deletes of an earlier attempt, which some replicas may lack."""
    key_count: int = 0
    """The number of keys that the first attempt found."""


@dataclass(slots=True)
class _Attempt:
    """The progress of one request; see `Counted` for the fields of its response."""

    stops_at: float
    count: int = 0
    rejected: list[int] = field(default_factory=list)
    postponed: Sequence[int] = ()
    """The partitions for the next request. They precede `rejected`, whose failure would block them."""
    confirmations: Confirmations = field(default_factory=list)
    lacks_dump: bool = False

    async def reply(self) -> Counted:
        """Wait for the replicas, and return the response."""
        if self.confirmations:
            await after(None, *self.confirmations)
        left = [*self.postponed, *self.rejected]
        return Counted(self.count, left, bool(self.postponed), self.lacks_dump)


class Removals:
    """Handles `ClearEntries` and `InvalidateTags`."""

    def __init__(
        self,
        replication: ReplicationService,
        commits: Commits,
        stores: Stores,
        leases: Leases,
        events: EventOwner,
        through: WriteThrough,
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._stores = stores
        self._leases = leases
        self._events = events
        self._through = through
        self._clock = replication.clock
        limits = replication.config.limits
        fitting = limits.frame_bytes_max // (2 * limits.key_bytes_max + 1280)
        self._batch = min(BATCH, max(2, fitting - fitting % 2))
        """Changes per write. With the longest keys and map names, they fill approximately half a frame."""
        self._step_keys = max(1, min(self._batch // 2, limits.pending_writes_max // 4))
        """Keys per step of a `clear`. They fit into one write, and into a quarter of the key locks."""
        self._request_seconds = REQUEST_SHARE * replication.config.operation_timeout
        self._attempts: dict[int, _Attempt] = {}
        """The latest attempt of each running operation."""

    async def clear(self, message: ClearEntries, peer: Peer | None) -> Reply:
        """Delete the entries of a map, or of one of its namespaces."""
        looked, deadline = 0, self._stores.deadline()
        starts, has_store = key_starts(message.prefix), message.map in self._stores.writing
        with self._attempt(message.operation) as attempt:
            for ownership in self._admitted(message, attempt):
                if message.deletes_rows:
                    self._stores.held.release_queue(ownership, message.map, starts)
                self._stores.queue_intents(message.map, ownership)
                self._leases.outdate_map(ownership.partition, message.map, starts)
                if has_store and message.deletes_rows and self._has_steps(ownership, message):
                    try:
                        attempt.count += await self._remove_in_steps(
                            ownership, message, attempt, deadline
                        )
                    except RejectedError:
                        if not attempt.count:
                            raise
                        # The caller must still receive the count of the earlier partitions.
                        attempt.rejected.append(ownership.partition)
                else:
                    keys = self._keys(ownership, message)
                    attempt.count += self._remove(ownership, message, keys, attempt.confirmations)
                looked += ownership.replica.entry_count
                if looked > SLICE_KEYS:
                    looked = 0
                    await asyncio.sleep(0)
        return await attempt.reply()

    async def invalidate(self, message: InvalidateTags, peer: Peer | None) -> Reply:
        """Delete the entries of a map that have one of the tags."""
        looked, tags = 0, frozenset(message.tags)
        with self._attempt(message.operation) as attempt:
            for ownership in self._admitted(message, attempt):
                self._stores.queue_intents(message.map, ownership)
                self._leases.invalidate(ownership.partition, message.map, message.tags)
                keys = ownership.replica.tagged(message.map, tags, self._clock.monotonic())
                attempt.count += self._remove(ownership, message, keys, attempt.confirmations)
                looked += ownership.replica.entry_count
                if looked > SLICE_KEYS:
                    looked = 0
                    await asyncio.sleep(0)
        return await attempt.reply()

    def finish_interrupted(self, ownership: Ownership) -> None:
        """Remove the keys that a former owner's removals have left, if their callers may still retry."""
        for done in ownership.replica.operations.with_request():
            if done.id >= self._replication.callers.lowest(done.id):
                self._finish(ownership, done)

    def _finish(self, ownership: Ownership, done: OperationRecord) -> None:
        """Finish a removal. Spare every key that may be later, because the call may already have returned.

        A load in the removal's millisecond, or one whose version is ahead of the clock, may have followed it.
        """
        message = decode_request(done.request)
        assert isinstance(message, ClearEntries | InvalidateTags), "`_begin` has encoded it"
        timestamp = _Result.of(done).timestamp
        ownership.removed_at = max(ownership.removed_at, timestamp)
        version = partial(ownership.replica.version, done.map)
        left = [
            key
            for key in self._keys(ownership, message)
            if is_certainly_before(*version(key), timestamp)
        ]
        self._commit(ownership, message, _Removal(done, left, []), [], needs_quorum=False)

    def _keys(self, ownership: Ownership, message: ClearEntries | InvalidateTags) -> list[bytes]:
        """Return the live keys of a partition that `message` selects, sorted."""
        replica, now = ownership.replica, self._clock.monotonic()
        if isinstance(message, InvalidateTags):
            return replica.tagged(message.map, frozenset(message.tags), now)
        starts = key_starts(message.prefix)
        return [key for key in replica.keys(message.map, now) if key.startswith(starts)]

    @contextmanager
    def _attempt(self, operation: int) -> Iterator[_Attempt]:
        """Register an attempt as the latest of its operation, and yield it.

        Earlier attempts then begin no further partition, because an empty one keeps no record. Otherwise:

        1. The first attempt waits for a store or a backup. The retry passes an empty partition and returns.
        2. The caller writes a key of that partition.
        3. The first attempt reaches the partition and removes the key.
        """
        attempt = _Attempt(self._clock.monotonic() + self._request_seconds)
        self._attempts[operation] = attempt
        try:
            yield attempt
        finally:
            if self._attempts.get(operation) is attempt:
                del self._attempts[operation]

    def _admitted(
        self, message: ClearEntries | InvalidateTags, attempt: _Attempt
    ) -> Iterator[Ownership]:
        """Yield the partitions of `message` that this attempt may change, and reject the others.

        Once the attempt has done its share, postpone all remaining partitions.

        Raises:
            RejectedError: this member rejects writes; no key was removed.
        """
        is_any, rejected, checked_count = False, attempt.rejected, 0
        for place, partition in enumerate(message.partitions):
            if attempt.count > checked_count:
                checked_count = attempt.count
                if checked_count >= REQUEST_KEYS or self._clock.monotonic() >= attempt.stops_at:
                    attempt.postponed = message.partitions[place:]
                    return
            if self._attempts.get(message.operation) is not attempt:
                rejected.append(partition)
                continue
            try:
                ownership = self._replication.admit(partition, frees=True)
            except RejectedError as error:
                if not is_any and not isinstance(error, NotOwnerError):
                    raise
                rejected.append(partition)
            else:
                is_any = True
                attempt.lacks_dump |= partition in self._replication.guarded.partitions
                yield ownership

    def _begin(
        self, ownership: Ownership, message: ClearEntries | InvalidateTags, keys: Sequence[bytes]
    ) -> _Removal:
        """Plan the removal of `keys`, or of those that an earlier attempt has left."""
        number, name = message.operation + ownership.partition, message.map
        replica, timestamp = ownership.replica, self._replication.next_timestamp()
        if done := self._replication.find(ownership, number, message.finished_below):
            earlier = _Result.of(done)
            left = [key for key in keys if earlier.covers(replica.version(name, key))]
            return _Removal(done, left, self._deletes_since(ownership, done), earlier.key_count)
        ownership.removed_at = max(ownership.removed_at, timestamp)
        # Each reload or `touch` of a key adds a millisecond, so its version may be ahead of the clock.
        created = 0
        if keys and name in self._replication.config.stores:
            created = max(creation_timestamp(*replica.version(name, key)) for key in keys)
        request = b""
        follows_eviction = ownership.last_discard(name, now=self._clock.monotonic()) is not None
        if len(keys) > self._batch // 2 or follows_eviction:
            request = encode_message(replace(message, partitions=[]))
        result = _Result(len(keys), timestamp, created).pack()
        record = OperationRecord(number, name, b"", result, request=request)
        return _Removal(record, list(keys), [], len(keys))

    def _deletes_since(self, ownership: Ownership, done: OperationRecord) -> list[Change]:
        """Return the deletes of a map that have followed the beginning of the removal `done`."""
        replica, timestamp = ownership.replica, _Result.of(done).timestamp
        return [
            (*place, held)
            for key, entry in replica.entries(done.map).items()
            if entry.value is None and entry.hlc > timestamp
            for place in self._stores.keys(done.map, key)
            if (held := replica.entry(*place)) is not None
        ]

    def _remove(
        self,
        ownership: Ownership,
        message: ClearEntries | InvalidateTags,
        keys: Sequence[bytes],
        confirmations: Confirmations,
    ) -> int:
        """Delete keys of one partition; return how many the operation has deleted in all."""
        if ownership.pending:
            confirmations += _unconfirmed(ownership, message.map, self._clock.monotonic())
        records = ownership.replica.operations
        if not keys and (
            not records or records.get(message.operation + ownership.partition) is None
        ):
            return 0  # Nothing to remove, and no retry.
        removal = self._begin(ownership, message, keys)
        self._commit(ownership, message, removal, confirmations)
        return removal.key_count

    def _commit(
        self,
        ownership: Ownership,
        message: ClearEntries | InvalidateTags,
        removal: _Removal,
        confirmations: Confirmations,
        *,
        needs_quorum: bool = True,
    ) -> None:
        done, left, removed, _ = removal
        gone = self._replication.tombstones(message.map, left)
        if isinstance(message, ClearEntries) and message.deletes_rows:
            # A write-through owner also queues the deletes when it finishes a write-behind owner's `clear`.
            if message.map in self._stores.writing:
                gone = [change for one in gone for change in (one, queued(*one))]
        elif message.map in self._stores.through:
            gone = [self._through.below_intent(ownership, change) for change in gone]
        operations = [done]  # Sent with the first keys; replicas receive writes in order.
        with self._events.invalidating() if isinstance(message, InvalidateTags) else nullcontext():
            for changes, is_repeated in ((removed, True), (gone, False)):
                for start in range(0, len(changes), self._batch):
                    batch = changes[start : start + self._batch]
                    pending = self._commits.commit(
                        ownership,
                        batch,
                        operations,
                        merging=is_repeated,
                        needs_quorum=needs_quorum,
                        bundled=True,
                    )
                    operations = []
                    if pending is not None:
                        confirmations.append(pending)

    # -- a clear in steps --------------------------------------------------------------------

    def _has_steps(self, ownership: Ownership, message: ClearEntries) -> bool:
        """Return whether a `clear` runs in steps. A retry uses the mode of the first attempt."""
        done = ownership.replica.operations.get(message.operation + ownership.partition)
        if done is not None and (done.resume_after or done.request):
            return not done.request
        return message.map in self._stores.through

    async def _remove_in_steps(
        self, ownership: Ownership, message: ClearEntries, attempt: _Attempt, deadline: float
    ) -> int:
        """Delete a map's keys of one partition from the store and from memory; return the total count.

        A write that gets a key's lock before its step precedes the removal. A key that expires after this
        attempt has listed it still loses its row, and counts. Keys that are created during an attempt stay,
        unless a retry finds them.
        """
        name, number = message.map, message.operation + ownership.partition
        keys, starts = self._keys(ownership, message), key_starts(message.prefix)
        listed_at, written = self._replication.next_timestamp(), set[bytes]()
        if (store := self._stores.through.get(name)) is not None:
            # An intent may carry a later record than the replica has.
            if written := set(await self._through.finish_writes(ownership, name, starts, deadline)):
                # Add the new keys whose writes were stored. The steps also delete keys that have expired.
                keys = sorted({*keys, *written.intersection(self._keys(ownership, message))})
        self._check_current(ownership, message, attempt)
        unconfirmed = _unconfirmed(ownership, name, self._clock.monotonic())
        attempt.confirmations += unconfirmed
        if record := self._replication.find(ownership, number, message.finished_below):
            repeated = _Removal(record, [], self._deletes_since(ownership, record))
            self._commit(ownership, message, repeated, attempt.confirmations)
            keys = [key for key in keys if record.resume_after and key > record.resume_after]
        else:
            result = _Result(0, self._replication.next_timestamp(), 0)
            record = OperationRecord(number, name, b"", result.pack())
        if keys and unconfirmed:  # A retry would skip a key that only a backup still has.
            await after(None, *unconfirmed)
        size = self._step_keys if store is None or store.is_atomic(deletes=True) else 1
        for start in range(0, len(keys), size):
            step, is_last = keys[start : start + size], start + size >= len(keys)
            try:
                async with self._locked(ownership, name, step, deadline):
                    self._check_current(ownership, message, attempt)
                    if record.resume_after:
                        ownership.replica.operations.keep_for_rollback(record)
                    count = sum(
                        not self._is_deleted(
                            ownership, name, key, 0 if key in written else listed_at
                        )
                        for key in step
                    )
                    record = _advanced(record, count, b"" if is_last else step[-1])
                    await self._delete(ownership, message, _Removal(record, step, []), deadline)
            except RejectedError as error:
                if not start:
                    raise
                raise IndeterminateError(
                    f"some keys may have been removed; then: {error}"
                ) from error
        return _Result.of(record).key_count

    def _locked(
        self, ownership: Ownership, name: str, keys: Sequence[bytes], deadline: float
    ) -> AbstractAsyncContextManager[None]:
        if name not in self._stores.through:
            self._stores.check_deadline(name, deadline)
            return nullcontext()
        return self._through.locked(name, [(ownership.partition, key) for key in keys], deadline)

    def _is_deleted(self, ownership: Ownership, name: str, key: bytes, since: int) -> bool:
        """Return whether a write that began after the timestamp `since` has deleted the row of a key.

        Expiry and invalidation leave a tombstone, too, but only a write-through call finishes an intent.
        """
        held = written = ownership.replica.entry(name, key)
        if name in self._stores.through:
            written = ownership.replica.entry(intents_of(name), key)
        is_tombstone = held is not None and held.value is None
        return is_tombstone and written is not None and written.hlc > since

    async def _delete(
        self, ownership: Ownership, message: ClearEntries, step: _Removal, deadline: float
    ) -> None:
        """Delete the keys of one step, and wait until the replicas confirm that."""
        if message.map in self._stores.through:
            await self._through.delete(ownership, step.left, step.record, deadline)
            return
        confirmations: Confirmations = []
        self._commit(ownership, message, step, confirmations)
        if confirmations:
            await after(None, *confirmations)

    def _check_current(
        self, ownership: Ownership, message: ClearEntries, attempt: _Attempt
    ) -> None:
        """Raise a `RejectedError` unless an attempt that has waited may still change its partition."""
        if self._replication.admit(ownership.partition, frees=True) is not ownership:
            raise NotOwnerError(
                f"partition {ownership.partition} moved away and back during the clear"
            )
        if self._attempts.get(message.operation) is not attempt:
            raise NotOwnerError("a retry has replaced this attempt")
        number = message.operation + ownership.partition
        if number < self._replication.callers.lowest(number):
            raise NotOwnerError("the caller has stopped waiting")


def _unconfirmed(ownership: Ownership, map_name: str, now: float) -> Confirmations:
    """Return the confirmations of the pending writes that may have removed keys of a map.

    A removal waits for them, because a backup may still have those keys. It waits even if it finds keys,
    because a retry spares later writes and may then commit nothing.
    """
    confirmations = list(ownership.unconfirmed(map_name).values())
    if discard := ownership.last_discard(map_name, now=now):
        confirmations.append(discard)
    return confirmations
