"""The owner's side of map operations: one handler per request type, for local and remote callers alike.

A handler responds at once, or returns a future that resolves when enough replicas have confirmed the write.
It does not await between reading and writing, except under the key lock of write-through. A handler that
waits before it runs a part of a pipeline must then call `ReplicationService.check_same_epoch`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeVar, get_args

from msgspec.structs import replace

from cache.cluster.loads.leases import Leases
from cache.cluster.maps.messages import (
    Counted,
    CountEntries,
    DeleteMany,
    Execute,
    Found,
    Get,
    GetEntry,
    GetMany,
    Many,
    Modification,
    Modify,
    Pipelined,
    PipelineReplies,
    Raised,
    Remaining,
    Set,
    SetMany,
    TimeToLive,
    Value,
    discards_value,
    is_removal,
    is_touch,
    keeps_row,
)
from cache.cluster.near.owner import NearOwner
from cache.cluster.owner.builtin import INCREMENTS
from cache.cluster.owner.changes import ChangeFeed
from cache.cluster.owner.committed import once_committed, read_committed
from cache.cluster.owner.gathered import GatheredReads
from cache.cluster.owner.operations import Outcome, modify, pack_reply, unpack_reply
from cache.cluster.owner.processors import ExecutionError, MutableEntry, Processors
from cache.cluster.owner.quorum import QuorumReads
from cache.cluster.owner.replies import (
    Handler,
    ReplyOrAwaitable,
    ReplyOrFuture,
    after_each,
    outcome,
    outcomes,
    settle_each,
)
from cache.cluster.partitions.table import Table
from cache.cluster.replication.commits import Commits
from cache.cluster.replication.entries import Entry, Stamper, expiry_of, is_loaded
from cache.cluster.replication.merger import Merger
from cache.cluster.replication.messages import OperationRecord
from cache.cluster.replication.ownership import Change, Ownership, after
from cache.cluster.replication.replica import PartitionReplica, read_values
from cache.cluster.replication.service import ReplicationService
from cache.cluster.shared_reads.owner import SharedOwner
from cache.cluster.stores.behind import WriteBehind
from cache.cluster.stores.loading import Loading
from cache.cluster.stores.stores import Stores, overdue
from cache.cluster.stores.through import Decision, WriteThrough
from cache.cluster.transport.failures import exception_to_failure, failure_to_exception
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.encoding import decode_request, encode_message
from cache.cluster.wire.messages import NEVER, Done, Failure
from cache.cluster.wire.registry import Reply
from cache.codec import decode_counter
from cache.errors import (
    CacheError,
    IndeterminateError,
    NoQuorumError,
    NotOwnerError,
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.sliding_window import COUNT_HIT

W = TypeVar("W", bound=Set | Modify | Execute)

Part = Get | Set | Modify | Execute | TimeToLive | GetEntry
"""One operation of a pipeline."""

DONE: Final = Done()

SHORT_COUNTER_SECONDS: Final = 120.0
"""A counter that lives at most this long may restart while its dump is missing.

Limits per minute thus keep working if that dump never arrives. A sliding one keeps two periods.
"""


@dataclass(slots=True)
class _PipelineRun:
    """The state of one pipeline message on its owner."""

    table: Table
    """The table with which the pipeline began."""
    peer: Peer | None
    broken: dict[tuple[str, bytes], None] = field(default_factory=dict)
    """The (map, key) of each failed part. A later part on that key would overtake the retry."""
    reply_bytes: int = 0
    """Bytes of the values that the finished parts may return."""
    expected_bytes: int = 0
    """Bytes of the stored value that the current part may return."""

    def add_reply(self, response: ReplyOrAwaitable | CacheError) -> None:
        """Add the current part to `reply_bytes`. A load or a processor can differ from the stored value."""
        size = len(response.value or b"") if isinstance(response, Value) else self.expected_bytes
        self.reply_bytes += size
        self.expected_bytes = 0


class MapOwner:
    """Runs map operations on partitions this member owns.

    Args:
        handlers: the handlers of other features (locks, queries and so on), by request type.
    """

    def __init__(  # noqa: PLR0913  Every feature of a map meets here.
        self,
        *,
        replication: ReplicationService,
        commits: Commits,
        merger: Merger,
        processors: Processors,
        leases: Leases,
        changes: ChangeFeed,
        near: NearOwner,
        stores: Stores,
        through: WriteThrough,
        behind: WriteBehind,
        handlers: Mapping[type, Handler],
        loading: Loading,
        shared: SharedOwner,
    ) -> None:
        self._replication = replication
        self._commits = commits
        self._processors = processors
        self._leases = leases
        self.stores = stores
        self.changes, self.near, self.shared = changes, near, shared
        self.through, self.behind = through, behind
        self._config = replication.config
        self._clock = replication.clock
        self._now = replication.clock.monotonic
        self._serving = replication.serving
        self._handlers: dict[type, Handler] = {
            Get: self._read_one,
            GetMany: self._on_get_many,
            Set: self._on_set,
            Modify: self._on_modify,
            Execute: self._on_execute,
            Pipelined: self._on_pipelined,
            SetMany: self._on_set_many,
            DeleteMany: self._on_delete_many,
            TimeToLive: self._on_time_to_live,
            CountEntries: self._on_count,
            GetEntry: self._on_get_entry,
            **handlers,
        }
        loading.wrap(self._handlers)
        QuorumReads(replication, merger).wrap(self._handlers)
        self._uncommitted = self._handlers
        self._in_pipelines: dict[type, Handler] = {
            kind: _without_peer(self._uncommitted[kind]) for kind in get_args(Part)
        }
        self._unwrapped: dict[type, Handler] = {}
        self._handlers = read_committed(replication, self._uncommitted)
        # `_on_get` skips the wrappers above, so it must exclude every read on which one of them acts.
        self._wrapped_get = self._handlers[Get]
        self._handlers[Get] = self._on_get
        GatheredReads(replication, stores.reading).wrap(self._handlers)
        shared.wrap(self._handlers)
        for message_type, handler in self._handlers.items():
            replication.rpc.register(message_type, handler)

    def start(self) -> None:
        """Start the background tasks that write to stores."""
        self.behind.start()
        self.through.start()

    def register(self, handlers: Mapping[type, Handler]) -> None:
        """Register handlers that need neither read-through nor read committed, such as those of topics."""
        for message_type, handler in handlers.items():
            self._handlers[message_type] = handler
            self._replication.rpc.register(message_type, handler)

    def intercept(self, kinds: Iterable[type], wrap: Callable[[Handler], Handler] | None) -> None:
        """Replace the handlers of these request types by wrapped ones. None restores them."""
        for kind in kinds:
            plain = self._unwrapped.setdefault(kind, self._handlers[kind])
            self._handlers[kind] = plain if wrap is None else wrap(plain)
            self._replication.rpc.replace_handler(kind, self._handlers[kind])
            if kind in self._in_pipelines:
                part = _without_peer(self._uncommitted[kind])
                self._in_pipelines[kind] = part if wrap is None else wrap(part)

    def dispatch(self, request: Any) -> ReplyOrAwaitable:  # Any: a registered request
        """Run a request that was made on this member."""
        return self._handlers[type(request)](request, None)

    # -- reads -------------------------------------------------------------------------------

    def _on_get(self, message: Get, peer: Peer | None) -> ReplyOrAwaitable:
        """Respond at once to a read that needs no quorum, load or confirmation.

        Any other read passes the wrappers for read committed, the quorum and read-through, in that order.
        It ends in `_read_one`, unless the store provides the value.
        """
        partition, now = message.partition, self._now()
        if (
            peer is not None  # A local call needs the check of the event loop.
            and self._config.read_quorum == 1
            and 0 <= partition < len(self._serving)
            and now <= self._replication.validity.until
            and (replica := self._serving[partition]) is not None
            and not replica.pending
            and message.map not in self.stores.reading
        ):
            return Value(replica.get(message.map, message.key, now))
        return self._wrapped_get(message, peer)

    def _read_one(self, message: Get, peer: Peer | None) -> ReplyOrAwaitable:
        return Value(self._read(message.map, message.partition, message.key, message.backup))

    def _read(self, map_name: str, partition: int, key: bytes, backup: bool) -> bytes | None:
        replication = self._replication
        is_backup = backup and self._is_complete_backup(partition)
        if is_backup and not replication.backups_may_lag:
            replication.check_member_quorum()
            return replication.replica_of(partition).get(map_name, key, self._clock.monotonic())
        replica = replication.serve(partition, reading=True).replica
        return replica.get(map_name, key, self._clock.monotonic())

    def _is_complete_backup(self, partition: int) -> bool:
        if partition in self._replication.owned or self._replication.has_retired:
            return False
        if self._replication.stalled or self._replication.awaits_entries(partition):
            return False
        rows = self._replication.partitions.table.rows
        return 0 <= partition < len(rows) and self._replication.member in rows[partition].replicas

    def _on_get_many(self, message: GetMany, peer: Peer | None) -> ReplyOrAwaitable:
        reply = self._read_many(message)
        return reply if peer is None else reply.shortened(self._config.limits.frame_bytes_max)

    def _read_many(self, message: GetMany) -> Many:
        replication, now = self._replication, self._clock.monotonic()
        name, backup = message.map, message.backup
        replication.check_member_quorum()

        def read(partition: int, key: bytes) -> bytes | None:
            """Reject a partition that is not served, and record the access if the map tracks them."""
            return self._read(name, partition, key, backup)

        serving = [] if now > replication.validity.until else replication.serving
        return Many(read_values(serving, name, message.partitions, message.keys, now, read))

    def _on_time_to_live(self, message: TimeToLive, peer: Peer | None) -> ReplyOrAwaitable:
        ownership = self._replication.serve(message.partition, reading=True)
        if message.operation and (done := self._replication.find(ownership, message.operation)):
            return unpack_reply(done.result)
        replica, now = ownership.replica, self._clock.monotonic()
        if replica.get(message.map, message.key, now) is None:
            return Remaining(exists=False, ttl=NEVER)
        remaining = replica.remaining(message.map, message.key, now)
        return Remaining(exists=True, ttl=NEVER if remaining is None else remaining)

    def _on_get_entry(self, message: GetEntry, peer: Peer | None) -> ReplyOrAwaitable:
        replica = self._replication.serve(message.partition, reading=True).replica
        now = self._clock.monotonic()
        value = replica.get(message.map, message.key, now)
        remaining = replica.remaining(message.map, message.key, now)
        hlc, origin = (0, 0) if value is None else replica.version(message.map, message.key)
        return Found(value, NEVER if remaining is None else remaining, hlc, origin)

    def _on_count(self, message: CountEntries, peer: Peer | None) -> ReplyOrAwaitable:
        count, rejected, now = 0, [], self._clock.monotonic()
        for partition in message.partitions:
            try:
                replica = self._replication.serve(partition).replica
            except NotOwnerError:
                rejected.append(partition)
            else:
                count += replica.live_count(message.map, now)
        return Counted(count=count, rejected=rejected)

    # -- writes ------------------------------------------------------------------------------

    def _on_set(self, message: Set, peer: Peer | None) -> ReplyOrAwaitable:
        replication, name, key = self._replication, message.map, message.key
        replication.check_size(key, message.value)
        if name in self.stores.writing:
            return self._write(message, self._decide_set)
        # The rest is `_write` for a map without a store. It builds no records, so that it can join a batch.
        wall = self._clock.wall()  # Before `admit`; see `replication.next_timestamp`.
        ownership = replication.admit(message.partition)
        operation = message.operation
        if peer is not None or message.finished_below:  # A local retry always carries it.
            if (response := self._repeated(message, ownership)) is not None:
                return response
        elif not ownership.holders:
            operation = 0  # The local caller gets the response at once and never retries.
        expires_at = expiry_of(message.ttl, replication.policies.of(name).ttl, self._now())
        timestamp = replication.hlc.next_timestamp(wall)
        entry = Entry(message.value, timestamp, replication.origin, expires_at)
        pending = self._commits.commit(ownership, [(name, key, entry)], plain=operation)
        if self._leases.granted:
            self._leases.outdate((message.partition, name, key))
        return DONE if pending is None else after(DONE, pending)

    def _decide_set(self, message: Set, _: Ownership) -> Decision:
        stamper = self._replication.stamper(message.map)
        entry = stamper.live(message.value, stamper.expires_at(message.ttl))
        return entry, DONE, _records(message, None)

    def _write(self, message: W, decide: Callable[[W, Ownership], Decision]) -> ReplyOrAwaitable:
        """Commit the decision about a key, and respond when the replicas have confirmed it.

        A retry gets the response of the first attempt.
        """
        if message.map in self.stores.through:
            return self.through.write(message, decide, self._repeated, self.stores.deadline())
        frees, queues = discards_value(message), not keeps_row(message)
        ownership = self.stores.admit(
            message.map, message.partition, message.key, frees=frees, queues=queues
        )
        if (response := self._repeated(message, ownership)) is not None:
            return response
        entry, reply, records = decide(message, ownership)
        if entry is None:
            return reply
        self.stores.check_frame(message.map, message.key, entry)
        self.stores.check_memory(message.map, ownership, message.key, entry)
        changes = self.stores.changes(message.map, message.key, entry)
        touched = ownership.replica.entry(message.map, message.key) if is_touch(message) else None
        pending = self._commits.commit(ownership, changes, records, merging=is_loaded(entry))
        if self._leases.granted:
            place = (message.partition, message.map, message.key)
            if touched is None:
                self._leases.outdate(place)
            else:
                self._leases.follow(place, touched.version, entry.version)
        return reply if pending is None else after(reply, pending)

    def _expire_idle(self, ownership: Ownership, map_name: str, keys: Iterable[bytes]) -> None:
        """Expire the idle `keys` on all replicas, because an operation has treated them as absent.

        The next owner would count them as just used, which would undo a delete.
        """
        if ended := ownership.replica.idle_among(map_name, keys, self._now()):
            self._commits.commit(ownership, ended, merging=True)

    def _on_modify(self, message: Modify, peer: Peer | None) -> ReplyOrAwaitable:
        self._replication.check_size(message.key, message.value)
        if message.name == Modification.INVALIDATE and message.map not in self.stores.writing:
            message = replace(message, name=Modification.DELETE)
        return self._write(message, partial(self._decide, modify, outdates=discards_value(message)))

    def _on_execute(self, message: Execute, peer: Peer | None) -> ReplyOrAwaitable:
        if message.others:
            return self._execute_together(message)
        return self._write(message, partial(self._decide, self._execution))

    def _execute_together(self, message: Execute) -> ReplyOrFuture:
        """Run a processor on several keys. One commit carries all changes, so a replica has all or none."""
        name, keys = message.map, (message.key, *message.others)
        if name in self._config.stores:
            raise RemoteProtocolError(f"the store of map {name!r} cannot change keys together")
        self._replication.check_size(max(keys, key=len), b"")
        ownership = self._replication.admit(message.partition)
        if (response := self._repeated(message, ownership)) is not None:
            return response
        replica, stamper = ownership.replica, self._replication.stamper(name)
        first, *others = entries = [
            MutableEntry(key, replica.use(name, key, stamper.now), stamper, default_ttl=message.ttl)
            for key in keys
        ]
        try:
            stored, result = self._processors.run(
                message.function, first, message.arguments, *others
            )
        except ExecutionError as error:
            return Raised(error.packed)
        self._expire_idle(ownership, name, keys)
        for key, one in zip(keys, entries, strict=True):
            if one.was_deleted:
                self._leases.outdate((message.partition, name, key))
        taken = zip(keys, (stored, *(entry.take() for entry in others)), strict=True)
        changes = [(name, key, entry) for key, entry in taken if entry is not None]
        reply = Value(result)
        if not changes:
            return reply
        if ownership.pending and replica.watermarks():
            changes += self._repeated_evictions(ownership, name, keys, changes)
        record = OperationRecord(message.operation, name, b"", pack_reply(reply))
        if (pending := self._commits.commit(ownership, changes, [record])) is not None:
            pending.read = [(name, key) for key in keys]
        for _, key, _ in changes:
            self._leases.outdate((message.partition, name, key))
        return reply if pending is None else after(reply, pending)

    def _repeated_evictions(
        self, ownership: Ownership, name: str, keys: Iterable[bytes], changes: Iterable[Change]
    ) -> list[Change]:
        """Return tombstones for the unchanged keys of a transaction whose eviction is not confirmed yet.

        A promoted backup could otherwise replay a result that calls a key absent, and keep its old value.
        """
        changed, entries = {key for _, key, _ in changes}, ownership.replica.entries(name)
        absent = [key for key in keys if key not in changed and key not in entries]
        evicted = [key for key in absent if ownership.last_discard(name, key, now=self._now())]
        return self._replication.tombstones(name, evicted)

    def _execution(self, message: Execute, replica: PartitionReplica, stamper: Stamper) -> Outcome:
        held = replica.use(message.map, message.key, stamper.now)
        entry = MutableEntry(message.key, held, stamper, default_ttl=message.ttl)
        result = self._processors.run(message.function, entry, message.arguments)
        if entry.was_deleted:
            self._leases.outdate((message.partition, message.map, message.key))
        return result

    def _repeated(
        self, message: Set | Modify | Execute, ownership: Ownership
    ) -> ReplyOrFuture | None:
        """Return the response to an operation that was already applied, or None for a new one.

        The response waits until the replicas have the effect of the first attempt. If that had none, it waits
        for the key's unconfirmed write, as a read does.
        """
        done = self._replication.find(ownership, message.operation, message.finished_below)
        if done is None:
            if message.map in self.stores.reading:
                self.stores.lost_records.check(message, ownership)
            return None
        self.stores.held.release(message.map, message.key)
        reply = unpack_reply(done.result)
        if isinstance(reply, Failure):
            raise failure_to_exception(reply)
        if not isinstance(message, Set) and ownership.replica.operations.is_unsent(done):
            # Only a write of the key may carry the record, see `Operations.remember_unchanged`.
            return once_committed(self._replication, message, reply)
        keys = self.stores.keys(message.map, message.key)
        if isinstance(message, Execute):
            keys = [*keys, *((message.map, key) for key in message.others)]
        pending = self._commits.repeat(ownership, done, *keys)
        return reply if pending is None else after(reply, pending)

    def _decide(
        self,
        decide: Callable[[W, PartitionReplica, Stamper], Outcome],
        message: W,
        ownership: Ownership,
        *,
        outdates: bool = False,
    ) -> Decision:
        stamper = self.stores.stamper(message.map)
        # This may be a retry whose first attempt still waits in a pipeline or batch.
        may_run_again = self._may_wait(message.map)
        try:
            entry, result = decide(message, ownership.replica, stamper)
            reply: Reply = Value(result)
        except ExecutionError as error:
            entry, reply = None, Raised(error.packed)
        except CacheError as error:
            if may_run_again and not isinstance(error, RejectedError):
                self._remember_unchanged(message, error)
            raise
        if message.partition in self._replication.guarded.partitions:
            held = ownership.replica.entry(message.map, message.key)
            if is_touch(message) and self._replication.guarded.is_outdated(held):
                # A new version of this entry would replace the one in the missing dump.
                entry, reply = None, Value(None)
            elif _increments(message) or (entry is not None and _adds_counter(message)):
                self._check_counter_is_known(message, held, stamper.expires_at(message.ttl))
            elif entry is not None and _counts_hit(message):
                self._check_counter_is_known(message, held, entry.expires_at)
        if outdates:
            self._leases.outdate((message.partition, message.map, message.key))
        if entry is None and self._needs_tombstone(message, stamper):
            entry = stamper.tombstone()
        if entry is None:
            self._expire_idle(ownership, message.map, (message.key,))
        if entry is None and may_run_again:
            self._remember_unchanged(message, reply)
        return entry, reply, () if entry is None else _records(message, pack_reply(reply))

    def _needs_tombstone(self, message: Set | Modify | Execute, stamper: Stamper) -> bool:
        """Return whether a request for an absent key must remove a value that may exist elsewhere.

        A `pop` spares the value on the other side of a split, because no caller has received it.
        """
        is_delete = type(message) is Modify and message.name == Modification.DELETE
        if is_delete and self._replication.may_regain_entries(message.partition):
            return True
        return is_removal(message) and stamper.needs_tombstone_if_absent

    def _check_counter_is_known(
        self, message: Set | Modify | Execute, held: Entry | None, expires_at: float
    ) -> None:
        """Raise `NoQuorumError` if a missing dump may have the sum of a request's counter.

        A new counter would expire at `expires_at`. The request is exempt if that is soon.
        A loaded row may lack the dumped sum.
        A map that writes rows has no exemption, because they never expire.
        """
        is_outdated = self._replication.guarded.is_outdated(held)
        if message.map in self.stores.through and message.map in self.stores.reading:
            may_be_dumped = is_outdated  # The store has the sum, but only an absent key is loaded.
        else:
            is_short = expires_at <= self._now() + SHORT_COUNTER_SECONDS
            is_exempt = is_short and message.map not in self.stores.writing
            may_be_dumped = (is_outdated or held is None or is_loaded(held)) and not is_exempt
        if may_be_dumped:
            raise NoQuorumError(
                f"a counter of map {message.map!r} may be in the dump of a host that has not started; start"
                " all hosts, or set the key (reset it in a Limiter) to discard its sum. That dump expires in"
                f" {self._replication.missing_dump_seconds():.0f} s at the latest"
            )

    def _may_wait(self, map_name: str) -> bool:
        """Return whether the parts of a pipeline or batch may wait for a store or for quorum reads.

        Parts that cannot wait must run on arrival, because a single write without effect in such a map leaves
        no record. If they ran in a task:

        1. A pipeline, the retry of its `replace` and another caller's `set` arrive together.
        2. The retry finds the key absent and returns False. The `set` creates the key.
        3. A task starts the pipeline, whose `replace` overwrites the key.
        """
        return map_name in self._config.stores or self._config.read_quorum > 1

    def _on_set_many(self, message: SetMany, peer: Peer | None) -> ReplyOrAwaitable:
        name = message.map
        if name in self.stores.through:
            return self._set_many_through(message)
        if name in self.stores.behind:
            return settle_each([self._try(self._on_set, each) for each in _sets_of(message)])
        self._replication.check_size(
            max(message.keys, key=len, default=b""), max(message.values, key=len, default=b"")
        )
        expires_at = expiry_of(message.ttl, self._replication.policies.of(name).ttl, self._now())
        written = self._commits.put_each(
            name,
            message.partitions,
            message.keys,
            message.values,
            expires_at,
            message.operation,
            message.finished_below,
        )
        if self._leases.granted:
            for partition, key in zip(message.partitions, message.keys, strict=True):
                self._leases.outdate((partition, name, key))
        return after_each(written)

    def _on_delete_many(self, message: DeleteMany, peer: Peer | None) -> ReplyOrAwaitable:
        if self._may_wait(message.map):
            return self._delete_many_later(message, peer)
        return settle_each(self._delete_each(message, peer))

    async def _delete_many_later(self, message: DeleteMany, peer: Peer | None) -> Reply:
        """Start the deletes in the task that awaits them, so that no coroutine is left unawaited."""
        return await settle_each(self._delete_each(message, peer))

    def _delete_each(
        self, message: DeleteMany, peer: Peer | None
    ) -> list[ReplyOrAwaitable | CacheError]:
        responses: list[ReplyOrAwaitable | CacheError] = []
        columns = zip(message.partitions, message.keys, strict=True)
        for operation, (partition, key) in enumerate(columns, message.operation):
            what = (Modification.DELETE, b"", NEVER, 0, message.finished_below)
            request = Modify(message.map, partition, key, operation, *what)
            responses.append(self._try(self._handlers[Modify], request, peer))
        return responses

    def _try(
        self, handler: Handler, request: Any, peer: Peer | None = None
    ) -> ReplyOrAwaitable | CacheError:
        # Any: the request type that belongs to the handler.
        try:
            return handler(request, peer)
        except CacheError as error:
            return error

    async def _set_many_through(self, message: SetMany) -> Reply:
        requests = _sets_of(message)
        for request in requests:
            self._replication.check_size(request.key, request.value)
        responses = await self.through.write_many(
            requests, self._decide_set, self._repeated, self.stores.deadline()
        )
        return await settle_each(responses)

    def _on_pipelined(self, message: Pipelined, peer: Peer | None) -> ReplyOrAwaitable:
        requests = [_part_of_pipeline(body) for body in message.requests]
        if any(map(self._may_wait, {request.map: None for request in requests})):
            return self._run_with_waits(requests, peer)
        run = _PipelineRun(self._replication.partitions.table, peer)
        return _pipeline_replies(
            [self._end_part(request, self._start_part(request, run), run) for request in requests]
        )

    async def _run_with_waits(self, requests: Iterable[Part], peer: Peer | None) -> Reply:
        """Run a pipeline whose parts may wait. Each part starts when the previous one is decided."""
        responses: list[ReplyOrAwaitable | CacheError] = []
        deadline, is_overdue = self.stores.deadline(), False
        run = _PipelineRun(self._replication.partitions.table, peer)
        for request in requests:
            if is_overdue:
                responses.append(overdue(request.map))
                continue
            response = self._start_part(request, run)
            if asyncio.iscoroutine(response):  # Without a verdict, the next part would overtake it.
                response = await outcome(response, None)
                is_overdue = self.stores.is_overdue(deadline)
                if isinstance(response, IndeterminateError):
                    run.broken[request.map, request.key] = None  # The store may lack the write.
            responses.append(self._end_part(request, response, run))
        return await _pipeline_replies(responses)

    def _start_part(self, request: Part, run: _PipelineRun) -> ReplyOrAwaitable | CacheError:
        """Run one operation of a pipeline."""
        if (request.map, request.key) in run.broken:
            return UnavailableError("an earlier operation on the key failed")
        try:
            self._replication.check_same_epoch(request.partition, run.table)
            if run.peer is not None and _may_return_value(request):
                self._check_reply_size(request, run)
            return self._in_pipelines[type(request)](request, run.peer)
        except CacheError as error:
            return error

    def _check_reply_size(self, request: Part, run: _PipelineRun) -> None:
        """Raise `OverloadedError`, which callers retry, if the key's value makes the reply too large.

        A reply that exceeds a frame is lost, and a memory limit may discard a popped value before the retry.
        """
        replica = self._replication.replicas.get(request.partition)
        entry = None if replica is None else replica.entry(request.map, request.key)
        size = 0 if entry is None else len(entry.value or b"")
        if run.reply_bytes and run.reply_bytes + size > self._config.limits.frame_bytes_max // 2:
            raise OverloadedError("the reply to a pipeline is full")
        run.expected_bytes = size

    def _end_part(
        self, request: Part, response: ReplyOrAwaitable | CacheError, run: _PipelineRun
    ) -> ReplyOrAwaitable | CacheError:
        """Record a rejection or a result without effect; return the response for the caller."""
        run.add_reply(response)
        if isinstance(response, RejectedError):
            run.broken[request.map, request.key] = None
        elif not (
            isinstance(response, Awaitable | IndeterminateError)
            or isinstance(request, Get | GetEntry | Set)
            # A new epoch has discarded the earlier results. This one alone would reverse the order.
            or self._replication.has_new_epoch(request.partition, run.table)
        ):
            self._remember_unchanged(request, response)
        if not isinstance(response, Awaitable | CacheError) and not isinstance(request, Set):
            return once_committed(self._replication, request, response)
        return response

    def _remember_unchanged(
        self, request: Set | Modify | Execute | TimeToLive, response: Reply | CacheError
    ) -> None:
        """Record the result of an operation that changed nothing, unless it has a record already.

        Another attempt must get the same result, even if the key has changed by then.
        """
        ownership = self._replication.owned.get(request.partition)
        if ownership is not None and ownership.replica.operations.get(request.operation) is None:
            reply = exception_to_failure(response) if isinstance(response, CacheError) else response
            for record in _records(request, pack_reply(reply)):
                self._replication.remember_unchanged(ownership.replica, record)


def _adds_counter(message: Set | Modify | Execute) -> bool:
    """Return whether a request is the `add` of a whole number, which may precede an increment."""
    if isinstance(message, Modify) and message.name == Modification.ADD:
        with suppress(CacheError):
            return type(decode_counter(message.value)) is int
    return False


def _increments(message: Set | Modify | Execute) -> bool:
    if isinstance(message, Modify):
        return message.name == Modification.INCREMENT
    return isinstance(message, Execute) and message.function in INCREMENTS


def _counts_hit(message: Set | Modify | Execute) -> bool:
    return isinstance(message, Execute) and message.function == COUNT_HIT


def _may_return_value(request: Part) -> bool:
    if isinstance(request, Modify):
        return request.name in (Modification.POP, Modification.NOTHING)
    return not isinstance(request, Set | TimeToLive)


def _without_peer(handler: Handler) -> Handler:
    """Return a handler that treats each request as local. Only a wrapper around it sees the peer."""
    return lambda request, _: handler(request, None)


async def _pipeline_replies(responses: Sequence[ReplyOrAwaitable | CacheError]) -> Reply:
    return PipelineReplies([encode_message(reply) for reply in await outcomes(responses)])


def _part_of_pipeline(body: bytes) -> Part:
    request = decode_request(body)
    if not isinstance(request, Part):
        raise RemoteProtocolError(f"{type(request).__name__} cannot be in a pipeline")
    return request


def _records(
    message: Set | Modify | Execute | TimeToLive, result: bytes | None
) -> list[OperationRecord]:
    """Return the record by which a retry is recognised; none if the operation has no id."""
    number = message.operation
    return [OperationRecord(number, message.map, message.key, result)] if number else []


def _sets_of(message: SetMany) -> list[Set]:
    places = zip(message.partitions, message.keys, message.values, strict=True)
    return [
        Set(message.map, *place, message.ttl, operation, message.finished_below)
        for operation, place in enumerate(places, message.operation)
    ]
