"""`CallServer`: runs callers' operations on the partitions that this member owns.

A response leaves only when the records that its operations have written or seen are confirmed: all replicas
in sync have them, and no host can read the rows that they replace.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from cache.cluster.config import ClusterConfig
from cache.cluster.net.callbacks import Postponed
from cache.cluster.net.messages import TEXT_MAX, Reply, WireError
from cache.cluster.net.rpc import Handler, Peer, RpcEndpoint
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Table
from cache.cluster.replication.call_messages import (
    AGAIN,
    MOVED,
    SLOW,
    Attempt,
    Lent,
    Ran,
    Read,
    ReadValues,
    RunOperations,
    WatchMarks,
    WireKey,
    message_bytes,
)
from cache.cluster.replication.gather import Gather, refusal_of
from cache.cluster.replication.messages import WriteId
from cache.cluster.replication.operations import decode_operation
from cache.cluster.replication.owned import OwnedPartition
from cache.cluster.replication.presence import CallerPresence
from cache.cluster.replication.quorums import has_quorums, lacking_quorum
from cache.cluster.replication.responses import HeldRead, HeldRun, Outcome
from cache.cluster.replication.service import Replication
from cache.cluster.replication.watches import Watches
from cache.errors import (
    CacheError,
    NoQuorumError,
    RemoteProtocolError,
    ResultLostError,
    UnavailableError,
)
from cache.features.entries.operations import Put, Remove
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.store.addresses import DATABASE, SHARD_SHIFT, SLOT_SHIFT, partition_of
from cache.store.header import STAMP_SHIFT
from cache.store.member_rows import scope_of
from cache.store.operation import Operation
from cache.store.store import without_store
from cache.values.codec import decode_key
from cache.values.entries import UNKNOWN
from cache.values.keys import Key

logger = GuardedLogger(__name__)

Recorder = Callable[[tuple[str, bool], Sequence[WireKey], float], None]
"""Takes a map and whether a call has only read, its keys, and its seconds."""


class CallServer:
    """The owner's side of calls."""

    def __init__(
        self,
        config: ClusterConfig,
        replication: Replication,
        placement: Placement,
        presence: CallerPresence,
        rpc: RpcEndpoint,
        clock: Clock,
    ) -> None:
        self._config = config
        self._owner = replication.owner
        self._member_store = replication.replicas.member_store
        self._store = self._member_store.store
        self._readers = replication.readers
        self._placement = placement
        self._clock = clock
        self._presence = presence
        self._room = message_bytes(config.limits.frame_bytes_max)
        """Once a response has this many bytes, the caller gets the other results by asking again."""
        self._watches = Watches(self._store)
        self.record: Recorder | None = None
        """Gets the duration of each call on keys, while somebody wants those."""
        self._has_quorums = has_quorums(config)
        replication.subscribe(lambda now: presence.tick(now, rpc.connected()))
        placement.subscribe(self._on_table)
        self.handlers: dict[type, Handler] = {
            Read: self._on_read,
            RunOperations: self._on_run,
            WatchMarks: self._watches.on_watch,
        }
        """The handlers by type of request. This member's own calls use them, too."""

    def _on_table(self, old: Table, new: Table) -> None:
        if new.owned_by(self._placement.member) != old.owned_by(self._placement.member):
            self._presence.note_move(self._clock.monotonic())
        self._watches.wake(wakes_all=True)

    # -- reads ---------------------------------------------------------------------------------

    def _on_read(self, message: Read, peer: Peer) -> Reply | Postponed:
        partitions, readable = message.partitions, self._member_store.cells.readable
        if message.partition_count != self._member_store.count or len(partitions) != len(
            message.keys
        ):
            return ReadValues([MOVED] * len(message.keys))
        if self._placement.table.has_strays and message.map.startswith(DATABASE):
            return ReadValues([SLOW] * len(message.keys))
        keys: list[Any] = message.keys  # Any: a `Key` from here on
        if tuple in map(type, keys):
            keys = [key if type(key) is str else decode_key(key[0]) for key in keys]
        room, store = self._room, self._store
        began_at = 0.0 if self.record is None else store.now()
        values: list[Any] = (  # Any: the items of `ReadValues`
            self._lend(message.map, keys, 1 << message.reader - 1)
            if message.reader
            else store.peek_many(message.map, keys, room)
        )
        if not self._member_store.is_whole:
            return ReadValues([MOVED] * len(keys))
        now = self._owner.called_at = store.now()
        if self.record is not None and keys:
            self.record((message.map, True), message.keys, now - began_at)
        for index, value in enumerate(values):
            if readable[partitions[index]] <= now or value is UNKNOWN:
                owned = self._owner.partitions.get(partitions[index])
                # A hot key is mostly read again just after a write. Several keys must not wait for one.
                if (
                    owned is not None
                    and owned.until > now
                    and owned.confirmed < owned.history.number
                ):
                    if len(keys) == 1 and value is not UNKNOWN:
                        return HeldRead(ReadValues(values), owned)
                values[index] = MOVED if owned is None else SLOW
            elif type(value) is bytes and (room := room - len(value)) < 0 and index:
                del values[index:]
        if len(values) < len(keys):
            values += [AGAIN] * (len(keys) - len(values))
        return ReadValues(values)

    def _lend(self, name: str, keys: list[Key], mask: int) -> list[object]:
        """Return the rows that fit a response, and list a reader for them."""
        store, listed, room = self._store, self._readers.listed, self._room
        moment, rows = store.monotonic(), list[object]()
        for key in keys:
            if (row := store.look(name, key)) is None:
                rows.append(UNKNOWN)
                continue
            slot, _, until, value = row
            if value is not None and (room := room - len(value)) < 0 and rows:
                break
            listed[slot >> STAMP_SHIFT] |= mask
            rows.append(Lent(value, until - moment))
        return rows

    # -- operations ----------------------------------------------------------------------------

    def _on_run(self, message: RunOperations, peer: Peer) -> Reply | Postponed:
        self._presence.note(message.caller, peer.nonce)
        response, room = HeldRun(), self._room
        outcomes, now = response.outcomes, self._store.now()
        self._owner.called_at = now
        if self.record is not None:
            response.on_end = partial(self._record, response, now)
        together = self._run_together(message, now, response) if message.attempts[1:] else {}
        for index, attempt in enumerate(message.attempts):
            if index in together:
                outcome = together[index]
            else:
                outcome = AGAIN if room < 0 else self._run(message, attempt, now, response)
            if type(outcome) is not int:
                room -= len(outcome) if type(outcome) is bytes else 4 * TEXT_MAX
            outcomes.append(AGAIN if room < 0 and outcomes and type(outcome) is bytes else outcome)
        self._announce()
        return Ran(outcomes) if response.end_wait() else response

    def _record(self, response: HeldRun, began_at: float) -> None:
        if (record := self.record) is not None:
            seconds = self._store.now() - began_at
            for one in response.operations:
                if one.at[1] and not one.is_wide:
                    record((one.at[0], not one.writes), ((one.at[1],),), seconds)

    def _run_together(
        self, message: RunOperations, now: float, response: HeldRun
    ) -> dict[int, Outcome]:
        """Run the plain writes at the start of a request in one transaction for each file.

        Return their outcomes by index. Any other operation, and any that fails, then runs by itself.
        """
        shards: dict[tuple[str, int], dict[OwnedPartition, tuple[int, Put | Remove, WriteId]]] = {}
        for index, (number, age, body) in enumerate(message.attempts):
            try:
                operation = decode_operation(body)
                touched = self._admit(operation, now)
            except CacheError:
                break
            if not isinstance(operation, (Put, Remove)) or not touched or not number or age:
                break
            if touched[0].history.knows(message.caller, number) or (
                isinstance(operation, Remove) and operation.returns_value
            ):
                break
            shard = shards.setdefault((operation.at[0], operation.at[2] >> SHARD_SHIFT), {})
            # A record has the result of one call, so a partition's further writes follow by themselves.
            shard.setdefault(
                touched[0], (index, operation, WriteId(message.caller, number, message.low_water))
            )
        outcomes: dict[int, Outcome] = {}
        for shard in shards.values():
            with suppress(Exception):  # Nothing has changed, and `_run` reports the cause.
                results = self._owner.run_together(
                    {owned: (one, call) for owned, (_, one, call) in shard.items()}, message.caller
                )
                for (owned, (index, one, _)), result in zip(shard.items(), results, strict=True):
                    outcomes[index] = result
                    response.note(one, [owned], index)
        return outcomes

    def run_at_once(self, operation: Operation[Any], caller: int) -> bytes | None:
        """Return the result of this member's own operation, or None if that needs a `RunOperations`.

        A partition without another holder or reader confirms at once. Nothing is then repeated, or numbered.
        """
        owned = self._owner.partitions.get(partition_of(operation.at[2], self._member_store.count))
        if owned is None or owned.links or self._readers.hosts - {self._placement.member}:
            return None
        self._presence.note(caller, b"")
        now = self._owner.called_at = self._store.now()
        try:
            touched = self._admit(operation, now)
            return None if touched is None else self._apply(operation, touched, caller, None, 0.0)
        except UnavailableError:
            return None
        finally:
            self._announce()

    def _announce(self) -> None:
        """Tell backups and waiters what has changed."""
        self._owner.flush()
        self._watches.wake()

    def _run(
        self, message: RunOperations, attempt: Attempt, now: float, response: HeldRun
    ) -> Outcome:
        number, age, body = attempt
        try:
            operation = decode_operation(body)
            touched = self._admit(operation, now)
        except CacheError as error:
            return WireError.of(error)
        if touched is None:
            return MOVED
        try:
            call = (
                WriteId(message.caller, number, message.low_water)
                if number and not operation.is_wide
                else None
            )
            outcome: Outcome = self._apply(operation, touched, message.caller, call, age)
        except UnavailableError:
            outcome = MOVED
        except CacheError as error:
            outcome = WireError.of(error)
        except Exception as error:  # The other operations of the message go on.
            logger.exception("call.failed operation=%s", type(operation).__name__)
            outcome = WireError.of(ResultLostError(f"internal error: {type(error).__name__}"))
        response.note(operation, touched, len(response.outcomes))
        return outcome

    def _admit(self, operation: Operation[Any], now: float) -> list[OwnedPartition] | None:
        """Return the partitions of an operation, or None if this member cannot serve it at the moment."""
        name, part, spot = operation.at
        if not name or not 0 <= spot >> SLOT_SHIFT < 1 << 16:
            raise RemoteProtocolError("an operation with an impossible address")
        scope: Collection[int] = (
            _scope_of(part)
            if operation.is_wide
            else (partition_of(spot, self._member_store.count),)
        )
        for other in operation.others():
            if (
                other[2] >> SHARD_SHIFT != spot >> SHARD_SHIFT
                or partition_of(other[2], self._member_store.count) not in scope
            ):
                raise RemoteProtocolError("an operation reaches beyond its partition")
        if (refusal := self._placement.lease_state.refusal) is not None:
            raise NoQuorumError(refusal)
        if (is_gather := type(operation) is Gather) or name.startswith(DATABASE):
            table = self._placement.table
            if table.has_strays and (too_large := refusal_of(table)) is not None:
                raise too_large
            if table.has_strays != is_gather:
                return None
        if operation.is_edit and name in self._placement.table.backed:
            raise without_store(name)
        touched = []
        for partition in scope:
            if (owned := self._owner.partitions.get(partition)) is None:
                return None
            if self._has_quorums:
                table = self._placement.table
                if lack := lacking_quorum(
                    self._config, table, owned.assignment, writes=operation.writes
                ):
                    raise NoQuorumError(lack)
            if owned.until <= now or (operation.writes and self._is_congested(owned)):
                return None
            touched.append(owned)
        return touched

    def _is_congested(self, owned: OwnedPartition) -> bool:
        limits = self._config.limits
        if len(owned.waiting) >= limits.pending_writes_max:
            return True
        for link in owned.links.values():
            if link.feed.queued_bytes > limits.send_buffer_bytes_max // 2:
                if link.is_required:
                    return True
                link.feed.restart()  # A replica that only joins must not slow the writes.
        return False

    def _apply(
        self,
        operation: Operation[Any],
        touched: list[OwnedPartition],
        caller: int,
        call: WriteId | None,
        age: float,
    ) -> bytes:
        if call is not None:
            history = touched[0].history
            if history.knows(caller, call.number):
                if (result := history.result_of(caller, call.number)) is None:
                    raise ResultLostError("the write was applied, and its result is gone")
                return result
            if age and self._owner.called_at - age < history.replies_since:
                raise ResultLostError(
                    "the key's owner has restarted or was lost, so the write may have been applied"
                )
        result = self._owner.run(operation, touched[0], caller, call)
        if operation.sweeps:
            for owned in touched:
                self._owner.note_sweep(owned, operation.at[0])
        return result


def _scope_of(part: bytes) -> frozenset[int]:
    try:
        if scope := scope_of(part):
            return scope
        raise ValueError("it has no partition")
    except (ValueError, msgspec.MsgspecError) as error:
        raise RemoteProtocolError(f"an operation with an impossible part: {error}") from error
