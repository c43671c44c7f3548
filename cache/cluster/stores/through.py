"""Write-through: a write reaches the store before memory, and writes of one key run one at a time.

The owner decides the write, replicates an intent, calls the store, and commits. If it fails in between, the
intent remains and blocks other writes of the key. The caller's retry, the key's next write or the owner's
background task then finishes the write as decided. Only a rejection of its first attempt cancels a write.
The owner then removes the intent from all replicas before it responds. If a replica is gone by then, the
owner must finish the write after all, because that replica may store it after a split or from a dump.

A write-behind map has intents only if it inherits them. `Stores.queue_intents` finishes those.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple

from cache.cluster.config.limits import payload_bytes_max
from cache.cluster.hlc import loaded_above
from cache.cluster.loads.leases import Leases
from cache.cluster.maps.messages import Execute, Modify, discards_value
from cache.cluster.owner.committed import check_committed, once_committed
from cache.cluster.owner.replies import ReplyOrAwaitable, confirmed, outcomes
from cache.cluster.partitions.table import Table
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.entries import Entry, is_loaded
from cache.cluster.replication.messages import OperationRecord
from cache.cluster.replication.operations import fitted
from cache.cluster.replication.ownership import Change, Ownership, PendingWrite, after
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.service import ReplicationService
from cache.cluster.stores.intents import RESTORED, decided, decided_at, intended, intents_of
from cache.cluster.stores.retries import Place
from cache.cluster.stores.stores import Stores, queue_of, storing
from cache.cluster.transport.failures import failure_to_exception
from cache.cluster.wire.messages import Done, Failure
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    IndeterminateError,
    StoreError,
    UnavailableError,
    WrongTypeError,
)
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

MOVED: Final = (
    "the partition moved or its owner stopped during the write, which may still take effect"
)

BLOCKED: Final = "an earlier write with an unknown outcome blocks its key, and its retry failed"

INTENT_LEFT: Final = (
    "the rejected write will be retried, because a former backup may still store it"
)

CHECK_INTERVAL: Final = 0.25
"""Seconds between checks for unfinished writes."""

Decision = tuple[Entry | None, Reply, Sequence[OperationRecord]]
"""(entry to store or None for no change, reply, operations to remember)."""


class Decided(NamedTuple):
    """A write of one key that is decided but not yet stored."""

    ownership: Ownership
    key: bytes
    entry: Entry
    reply: Reply
    operations: Sequence[OperationRecord]


class _Replicating(NamedTuple):
    """Changes of intents on their way to the replicas."""

    pending: list[PendingWrite | None]
    has_moved: bool

    async def confirmed(self) -> None:
        """Wait for the replicas. Raise `IndeterminateError` if a partition has moved before its change."""
        for one in self.pending:
            if one is not None:
                await one.future
        if self.has_moved:
            raise IndeterminateError(MOVED)


class WriteThrough:
    """Executes the writes of write-through maps in the partitions owned here."""

    def __init__(
        self, replication: ReplicationService, stores: Stores, commits: Commits, leases: Leases
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._stores = stores
        self._leases = leases
        self._bytes_max = payload_bytes_max(replication.config.limits)
        self._serves = replication.serves
        self._now = replication.clock.monotonic

    def start(self) -> None:
        """Start the task that finds interrupted writes, in case their callers do not retry."""
        if self._stores.writing:
            self._replication.scope.spawn(self._watch(), name="through")

    async def write(
        self,
        message: Any,
        decide: Callable[[Any, Ownership], Decision],
        repeated: Callable[[Any, Ownership], ReplyOrAwaitable | None],
        deadline: float,
    ) -> Reply:
        """Execute `message`, a request that writes one key.

        Raises:
            OverloadedError: the write could not start by `deadline`; nothing was applied.
            StoreError: the store rejected the call; nothing was applied.
            IndeterminateError: the store did not respond in time, or the partition moved during the write.
        """
        (response,) = await self.write_many([message], decide, repeated, deadline)
        if isinstance(response, CacheError):
            raise response
        return await confirmed(response, None)

    async def write_many(
        self,
        messages: Sequence[Any],
        decide: Callable[[Any, Ownership], Decision],
        repeated: Callable[[Any, Ownership], ReplyOrAwaitable | None],
        deadline: float,
    ) -> list[ReplyOrAwaitable | CacheError]:
        """Execute single-key writes of one map as one batch. If the store fails, they all fail."""
        if not messages:
            return []
        map_name, table = messages[0].map, self._replication.partitions.table
        async with self.locked(map_name, [(one.partition, one.key) for one in messages], deadline):
            first = messages[0]  # Requests that read their key are never batched.
            is_absent = isinstance(first, Modify | Execute) and self._stores.needs_load(first)
            if is_absent and not self._stores.invalidates(first):
                await self._stores.bring_in(first, deadline)
            decisions = [self._decide(message, decide, repeated, table) for message in messages]
            to_do = [one for one in decisions if isinstance(one, Decided)]
            try:
                done = iter(await self._carry_out(map_name, to_do, deadline))
            except CacheError as error:
                return [error if isinstance(one, Decided) else one for one in decisions]
            return [next(done) if isinstance(one, Decided) else one for one in decisions]

    def _decide(
        self,
        message: Any,
        decide: Callable[[Any, Ownership], Decision],
        repeated: Callable[[Any, Ownership], ReplyOrAwaitable | None],
        table: Table,
    ) -> Decided | ReplyOrAwaitable | CacheError:
        # Any: a request about one key.
        try:
            self._replication.check_same_epoch(message.partition, table)
            ownership = self._replication.admit(message.partition, frees=discards_value(message))
            try:
                if (response := repeated(message, ownership)) is not None:
                    return response
                entry, reply, operations = decide(message, ownership)
            except WrongTypeError:
                check_committed(self._replication, message)
                raise
            if entry is not None:
                self._stores.check_memory(message.map, ownership, message.key, entry)
        except CacheError as error:
            return error
        if entry is None:
            return once_committed(self._replication, message, reply)
        if is_loaded(entry):  # Only the expiry changes.
            changes = [(message.map, message.key, entry)]
            pending = self._commits.commit(ownership, changes, operations, merging=True)
            return reply if pending is None else after(reply, pending)
        # The intent holds the value and the result, and must fit into a frame.
        space = self._bytes_max - len(message.key) - len(entry.value or b"")
        return Decided(ownership, message.key, entry, reply, fitted([*operations], (), space))

    @asynccontextmanager
    async def locked(
        self, map_name: str, places: Sequence[Place], deadline: float
    ) -> AsyncIterator[None]:
        """Lock the keys against other writers, and first complete their unfinished writes.

        Raises:
            StoreError, IndeterminateError: an earlier write of one of the keys cannot be finished yet.
            UnavailableError, NoQuorumError: too few replicas have confirmed the intent of such a write.
            OverloadedError: `deadline` has passed.
        """
        async with self._stores.locked(map_name, [key for _, key in places], deadline):
            if begun := self._begun(map_name, places):
                _check_confirmed(self._replication, map_name, begun)
                # This request may have waited since before a split, so it must not end a hold.
                self._stores.check_deadline(map_name, deadline)
                finish = partial(self._finish_begun, map_name, begun, deadline)
                await self._stores.complete(map_name, begun[0].key, finish)
            self._stores.check_deadline(map_name, deadline)
            yield

    async def _finish_begun(self, map_name: str, begun: Sequence[Decided], deadline: float) -> None:
        """Store and commit unfinished writes, call by call. An error invalidates the remaining keys."""
        calls = self._stores.through[map_name].group_by_call(
            begun, lambda one: one.entry.value is None
        )
        try:
            while calls:
                await self._store(map_name, calls[0])
                for one in calls.pop(0):
                    self._stores.held.release(map_name, one.key)
                    self._commit(map_name, one)
                self._stores.check_deadline(map_name, deadline)
        except (CacheError, asyncio.CancelledError) as error:
            self._invalidate(map_name, [one for call in calls for one in call])
            if isinstance(error, StoreError):
                raise StoreError(f"{BLOCKED}: {error}") from error.__cause__
            raise

    async def delete(
        self, ownership: Ownership, keys: Sequence[bytes], done: OperationRecord, deadline: float
    ) -> None:
        """Delete locked keys with one call of the store, and wait until the replicas confirm that.

        Their intents are one replicated write, so the next owner finishes all of the deletes or none.

        Raises:
            RejectedError: the store rejected the call, or `deadline` has passed; nothing was applied.
            IndeterminateError: the store or a replica did not respond in time, or the partition moved.
        """
        self._stores.check_deadline(done.map, deadline)
        stamper = self._replication.stamper(done.map)
        deletes = [Decided(ownership, key, stamper.tombstone(), Done(), [done]) for key in keys]
        for reply in await outcomes(await self._write_together(done.map, deletes, as_one=True)):
            if isinstance(reply, Failure):
                raise IndeterminateError(str(failure_to_exception(reply)))

    async def _carry_out(
        self, map_name: str, writes: Sequence[Decided], deadline: float
    ) -> list[ReplyOrAwaitable | CacheError]:
        """Replicate the intents, call the store, and commit. The caller holds the locks of the keys.

        A store without a batch method gets one write after the other, until one fails or `deadline` passes.

        Raises:
            StoreError: the store rejected the call; nothing was applied.
            IndeterminateError: the store did not respond in time, or a partition moved during the write.
        """
        if not writes:
            return []
        if self._stores.through[map_name].is_atomic(deletes=writes[0].entry.value is None):
            return await self._write_together(map_name, writes)
        responses: list[ReplyOrAwaitable | CacheError] = []
        for write in writes:
            try:
                self._stores.check_deadline(map_name, deadline)
                self._replication.check_write_quorum(write.ownership)
                responses += await self._write_together(map_name, [self._restamped(write)])
            except CacheError as error:
                if not responses:
                    raise
                return responses + [error] * (len(writes) - len(responses))
        return responses

    async def _write_together(
        self, map_name: str, writes: Sequence[Decided], *, as_one: bool = False
    ) -> list[ReplyOrAwaitable | CacheError]:
        if self._stores.is_paused:
            raise UnavailableError("the key's owner is stopping")
        now, groups = self._now(), [writes] if as_one else [[one] for one in writes]
        dropped_count = _dropped_count(writes)
        # No await may separate the decision from its intents, so commit them outside the task.
        intents = self._replicate(
            groups, lambda one: [intended(map_name, one.key, one.entry, one.operations, now)]
        )

        async def store_and_commit() -> list[ReplyOrAwaitable | CacheError]:
            try:
                await intents.confirmed()
                await self._store(map_name, writes)
            except (IndeterminateError, asyncio.CancelledError):
                self._invalidate(map_name, writes)
                raise
            except Exception as error:
                if await self._cancel(map_name, groups) and dropped_count == _dropped_count(writes):
                    raise
                self._replicate(groups, lambda one: _restored_intent(map_name, one, now))
                self._invalidate(map_name, writes)
                raise IndeterminateError(f"{INTENT_LEFT}: {error}") from error
            return [self._commit(map_name, one) for one in writes]

        return await self._stores.complete(map_name, writes[0].key, store_and_commit)

    async def _cancel(self, map_name: str, groups: Sequence[Sequence[Decided]]) -> bool:
        """Remove the intents of rejected writes; return whether all remaining holders have confirmed that."""
        removal = partial(self._intent_removal, map_name)
        try:
            await self._replicate(groups, removal, waits_for_all=True).confirmed()
        except IndeterminateError:
            return False
        return True

    def _replicate(
        self,
        groups: Sequence[Sequence[Decided]],
        changes: Callable[[Decided], list[Change]],
        *,
        waits_for_all: bool = False,
    ) -> _Replicating:
        """Commit the changes of each group as one write, if its partition is still served here."""
        pending = [
            self._commits.commit(
                group[0].ownership,
                [c for one in group for c in changes(one)],
                waits_for_all=waits_for_all,
            )
            for group in groups
            if self._serves(group[0].ownership)
        ]
        return _Replicating(pending, has_moved=len(pending) < len(groups))

    async def _store(self, map_name: str, writes: Sequence[Decided]) -> None:
        ownerships = [one.ownership for one in writes]
        if not all(self._serves(one) and self._stores.may_write(one) for one in ownerships):
            raise IndeterminateError(MOVED)
        for one in writes:  # A running load would return a stale value.
            self._leases.outdate((one.ownership.partition, map_name, one.key))
        entries = {one.key: (one.entry.value, one.entry.hlc) for one in writes}
        with storing(ownerships):
            await self._stores.through[map_name].write(entries)

    def _commit(self, map_name: str, write: Decided) -> ReplyOrAwaitable | CacheError:
        """Commit a write that the store has accepted, and remove its intent and any older queued write.

        During the call, a merge may have brought another owner's attempt of this write, and later writes.
        Those stay. Only the store knows which write it has kept, so the key is then invalidated.
        """
        ownership, key, entry, reply, operations = write
        if not self._serves(ownership):
            return IndeterminateError(MOVED)
        changes = self._intent_removal(map_name, write)
        held = ownership.replica.entry(map_name, key)
        # A later write may have been evicted since, but the tombstone of its intent remains.
        is_overtaken = not changes or (held is not None and held.version >= entry.version)
        if not is_overtaken:
            entry = self._above_removal(map_name, write)
        if not is_overtaken or (held is not None and held.version < entry.version):
            changes.append((map_name, key, entry))
        waiting = ownership.replica.entry(queue_of(map_name), key)
        if waiting is not None and waiting.value is not None and waiting.version < entry.version:
            ends_at = self._now() + self._replication.config.tombstone_lifetime
            changes.append((queue_of(map_name), key, Entry(None, *entry.version, ends_at)))
        pending = self._commits.commit(ownership, changes, operations)
        if is_overtaken and held is not None and held.version != entry.version:
            self._invalidate(map_name, [write])
        self._leases.outdate((ownership.partition, map_name, key))
        if len(ownership.row.replicas) < (self._replication.config.write_quorum or 1):
            return IndeterminateError("the partition fell below write_quorum during the write")
        return reply if pending is None else after(reply, pending)

    def _intent_removal(self, map_name: str, write: Decided) -> list[Change]:
        """Return the removal of the write's intent, or nothing if another owner has begun a later write."""
        intent = write.ownership.replica.entry(intents_of(map_name), write.key)
        removal = _, _, tombstone = self._stores.finished(map_name, write.key, write.entry)
        if intent is None or intent.version <= tombstone.version:
            return [removal]
        # `Sender` gives an intent a new timestamp if a backup has a later one.
        is_own = intent.origin == self._replication.origin
        return [self._stores.finished(map_name, write.key, intent)] if is_own else []

    def _above_removal(self, map_name: str, write: Decided) -> Entry:
        """Return the write's entry, with a version that the retry of an earlier removal spares.

        After a failure, the version stays, because another owner may have acknowledged later writes.
        """
        ownership, entry = write.ownership, write.entry
        if entry.hlc > ownership.removed_at:
            return entry
        intent = ownership.replica.entry(intents_of(map_name), write.key)
        if intent is None or intent.value is None:
            return entry
        if intent.version != entry.version:  # A later write of the key follows in this batch.
            return entry
        if self._replication.has_seen_failure(since=decided_at(intent)):
            return entry
        timestamp = min(ownership.removed_at + 1, self._replication.next_timestamp())
        return Entry(entry.value, timestamp, self._replication.origin, entry.expires_at)

    def _restamped(self, write: Decided) -> Decided:
        """Return `write` with a new timestamp, so that it follows every earlier removal and merge."""
        entry = write.entry
        timestamp, origin = self._replication.next_timestamp(), self._replication.origin
        return write._replace(entry=Entry(entry.value, timestamp, origin, entry.expires_at))

    # -- unfinished writes -------------------------------------------------------------------

    async def finish_writes(
        self, ownership: Ownership, map_name: str, starts: tuple[bytes, ...], deadline: float
    ) -> list[bytes]:
        """Finish or await the writes with an intent whose keys have these prefixes; return the keys.

        Raises:
            CacheError: one of the writes cannot be finished by `deadline`.
        """
        keys = ownership.replica.keys(intents_of(map_name), self._now())
        places = [(ownership.partition, key) for key in keys if key.startswith(starts)]
        async with self.locked(map_name, places, deadline):
            return [key for _, key in places]

    def invalidate_unfinished(self) -> None:
        """Invalidate the keys of all unfinished writes, because a dump may outlive their intents."""
        for map_name in self._stores.through:
            self._invalidate(map_name, self._begun(map_name, self._with_intents(map_name)))
        self.invalidate_expired(math.inf)

    def invalidate_expired(self, now: float) -> None:
        """Invalidate the keys whose intents expire by `now`, in all replicas of this member.

        Call this before the intents are swept, because the store may have their writes. A replica that is not
        served decides alone, which is safe because the tombstone loses to every later write.
        """
        replication = self._replication
        for name in self._stores.through:
            if name in self._stores.reading and replication.usage_of(intents_of(name)).pending:
                for partition, replica in replication.replicas.items():
                    for key in _expired_intents(replica, name, now):
                        self._invalidate_in(partition, name, key)

    def _invalidate_in(self, partition: int, map_name: str, key: bytes) -> None:
        """Invalidate a key in all replicas if this member serves it, and otherwise only in its own."""
        replica = self._replication.replicas[partition]
        held = replica.entry(map_name, key)
        if held is None or held.value is None:
            return
        tombstone = self._replication.tombstone_above(held.version)
        if (ownership := self._replication.owned.get(partition)) and self._serves(ownership):
            self._commits.commit(ownership, [(map_name, key, tombstone)], merging=True)
        else:
            replica.apply(map_name, key, tombstone)

    def _with_intents(self, map_name: str) -> list[Place]:
        name, now, owned = intents_of(map_name), self._now(), self._replication.owned.values()
        return [(one.partition, key) for one in owned for key in one.replica.keys(name, now)]

    def _is_held(self, map_name: str, place: Place) -> bool:
        if (ownership := self._replication.owned.get(place[0])) is None:
            return False
        return self._stores.held.find(ownership, intents_of(map_name), place[1]) is not None

    def below_intent(self, ownership: Ownership, invalidation: Change) -> Change:
        """Return `invalidation` with a version below the key's unfinished write, if there is one.

        A later version would discard that write although the store may have it. Its retry would count twice.
        """
        map_name, key, tombstone = invalidation
        if ownership.replica.peek(intents_of(map_name), key, self._now()) is None:
            return invalidation
        version = loaded_above(ownership.replica.version(map_name, key), *tombstone.version)
        return map_name, key, Entry(None, *version, tombstone.expires_at)

    def _invalidate(self, map_name: str, writes: Sequence[Decided]) -> None:
        """Invalidate keys whose writes may or may not be in the store.

        The next read queries the store. The tombstone loses to every write, including the unfinished one.
        """
        for ownership, key, *_ in writes:
            if map_name in self._stores.reading and self._serves(ownership):
                self._invalidate_in(ownership.partition, map_name, key)

    def _begun(self, map_name: str, places: Sequence[Place]) -> list[Decided]:
        """Return the unfinished writes of these keys, whichever owner began them."""
        begun: list[Decided] = []
        for partition, key in places:
            ownership = self._replication.owned.get(partition)
            if ownership is None or not self._serves(ownership):
                continue
            intent = ownership.replica.entry(intents_of(map_name), key)
            if intent is None or intent.value is None or self._now() >= intent.expires_at:
                continue
            if not self._stores.discard_stale(map_name, ownership, key, intent):
                entry, operations = decided(intent)
                begun.append(Decided(ownership, key, entry, Done(), operations))
        return begun

    async def _watch(self) -> None:
        """Start a task for each map that has intents, so that all idle maps share one timer."""
        tasks: dict[str, asyncio.Task[None]] = {}
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            tasks = {name: task for name, task in tasks.items() if not task.done()}
            for name in self._stores.through:
                if name not in tasks and self._with_intents(name):
                    run = self._run(name)
                    tasks[name] = self._replication.scope.spawn(run, name=f"through.{name}")
            for name in self._stores.behind:
                self._queue_intents(name)

    def _queue_intents(self, map_name: str) -> None:
        if self._replication.budget.usage.of(intents_of(map_name)).pending:
            for ownership in filter(self._serves, self._replication.owned.values()):
                with suppress(CacheError):  # A write reports a damaged intent.
                    self._stores.queue_intents(map_name, ownership)

    async def _run(self, map_name: str) -> None:
        """Finish abandoned writes, each in its own call, so that a rejected row blocks no other."""
        warned: set[type] = set()
        while places := self._with_intents(map_name):
            places = [one for one in places if not self._stores.is_locked(map_name, one[1])]
            # An intent may expire before its turn comes, and the old value must not outlive it.
            with suppress(CacheError):  # `locked` reports a damaged intent.
                self._invalidate(map_name, self._begun(map_name, places))
            for place in places:
                if self._is_held(map_name, place):
                    continue
                try:
                    async with self.locked(map_name, [place], self._stores.deadline()):
                        pass
                except CacheError as error:
                    if type(error) not in warned:
                        logger.warning("store.unfinished map=%s error=%s", map_name, error)
                    warned.add(type(error))
                    await asyncio.sleep(CHECK_INTERVAL)
            await asyncio.sleep(CHECK_INTERVAL)


def _dropped_count(writes: Sequence[Decided]) -> int:
    """Return a number that rises whenever a partition of these writes loses a holder."""
    return sum(one.ownership.dropped_count for one in writes)


def _restored_intent(map_name: str, write: Decided, now: float) -> list[Change]:
    """Return the intent of a write that was decided at `now`, to replace its tombstone if it has one."""
    held, entry = write.ownership.replica.entry(intents_of(map_name), write.key), write.entry
    if held is None or held.value is not None or held.hlc != entry.hlc:
        return []
    above = Entry(entry.value, entry.hlc, entry.origin + RESTORED, entry.expires_at)
    return [intended(map_name, write.key, above, write.operations, now)]


def _check_confirmed(
    replication: ReplicationService, map_name: str, writes: Sequence[Decided]
) -> None:
    """Raise a `RejectedError` if too few replicas have confirmed the intent of one of `writes`.

    The store must not receive such a write, because the map would then keep the old value:

    1. The owner is cut off. The intent times out, and the background task finishes its write.
    2. The owner dies, or rolls the write back. The next owner has neither the intent nor the new value.
    """
    if any(one.ownership.last_write(intents_of(map_name), one.key) for one in writes):
        raise UnavailableError("a backup has yet to confirm an earlier write of the key")
    for one in writes:  # An intent that has missed its quorum, or is inherited, is not pending.
        replication.check_write_quorum(one.ownership)


def _expired_intents(replica: PartitionReplica, map_name: str, now: float) -> list[bytes]:
    """Return the keys whose intents expire by `now` and are not swept yet."""
    name = intents_of(map_name)
    bookkeeping, intents = replica.bookkeeping.get(name), replica.entries(name)
    if bookkeeping is None or not bookkeeping.pending:
        return []
    return [key for key in bookkeeping.pending if intents[key].expires_at <= now]
