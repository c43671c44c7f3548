"""`Server`: runs callers' operations on the partitions that this member owns.

A response leaves only when all replicas in sync have the records that its operations have written or seen.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Any, Final

import msgspec

from cache.cluster.calls.lines import message_bytes
from cache.cluster.calls.messages import (
    AGAIN,
    MOVED,
    SLOW,
    Attempt,
    Marks,
    Ran,
    Read,
    Run,
    Values,
    WatchMarks,
)
from cache.cluster.calls.operations import decode_operation
from cache.cluster.calls.presence import CallerPresence
from cache.cluster.config import ClusterConfig
from cache.cluster.placement.service import Placement
from cache.cluster.placement.table import Row, Table
from cache.cluster.replication.leads import Lead
from cache.cluster.replication.messages import Call
from cache.cluster.replication.service import Replication
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.messages import TEXT_MAX, Failure
from cache.cluster.wire.registry import Reply
from cache.errors import (
    CacheError,
    IndeterminateError,
    NoQuorumError,
    RemoteProtocolError,
    ResultLostError,
    UnavailableError,
)
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.store.addresses import SHARD_SHIFT, SLOT_SHIFT, partition_of
from cache.store.member_rows import scope_of
from cache.store.operation import Operation
from cache.store.store import without_store
from cache.upgrades.operations import Import
from cache.values.codec import decode_key
from cache.values.entries import UNKNOWN

logger = GuardedLogger(__name__)

Outcome = bytes | int | Failure

_ABANDONED: Final = Failure.of(
    IndeterminateError("the partition moved before its backups had the write")
)


class _Response:
    """The outcomes of one `Run`, some of which wait for backups."""

    __slots__ = ("future", "outcomes", "waits")

    def __init__(self) -> None:
        self.outcomes: list[Outcome] = []
        self.waits = 0
        self.future: asyncio.Future[Reply] | None = None

    def release(self, index: int, *, is_confirmed: bool) -> None:
        """End the wait of one outcome for one partition."""
        if not is_confirmed:
            self.outcomes[index] = _ABANDONED
        self.waits -= 1
        if not self.waits and self.future is not None and not self.future.done():
            self.future.set_result(Ran(self.outcomes))


class Server:
    """The owner's side of calls."""

    def __init__(
        self,
        config: ClusterConfig,
        replication: Replication,
        placement: Placement,
        rpc: RpcEndpoint,
        clock: Clock,
    ) -> None:
        self._config = config
        self._owner = replication.owner
        self._shelf = replication.replicas.shelf
        self._store = self._shelf.store
        self._placement = placement
        self._clock = clock
        self._presence = CallerPresence()
        self._room = message_bytes(config.limits.frame_bytes_max)
        """Once a response has this many bytes, the caller gets the other results by asking again."""
        self._watches: dict[tuple[int, int], dict[asyncio.Future[Reply], WatchMarks]] = {}
        self._signal_count = 0
        self._has_quorums = (
            max(config.member_quorum or 1, config.read_quorum, config.write_quorum or 1) > 1
        )
        self._shelf.is_present = self._presence.is_present
        self._owner.why_unreadable = lambda row: self._lack(row, config.read_quorum, "read_quorum")
        replication.listeners.append(lambda now: self._presence.tick(now, rpc.connected()))
        placement.subscribe(self._on_table)
        self.handlers: dict[type, Callable[[Any, Peer], Reply | asyncio.Future[Reply]]] = {
            Read: self._on_read,
            Run: self._on_run,
            WatchMarks: self._on_watch,
        }
        """The handlers by type of request. This member's own calls use them, too."""
        for kind, handler in self.handlers.items():
            rpc.register(kind, handler)

    def _on_table(self, old: Table, new: Table) -> None:
        if new.owned_by(self._placement.member) != old.owned_by(self._placement.member):
            self._presence.note_move(self._clock.monotonic())
        self._wake(wakes_all=True)

    # -- reads ---------------------------------------------------------------------------------

    def _on_read(self, message: Read, peer: Peer) -> Reply:
        partitions, readable = message.partitions, self._shelf.cells.readable
        if message.partition_count != self._shelf.count or len(partitions) != len(message.keys):
            return Values([MOVED] * len(message.keys))
        keys: list[Any] = message.keys  # Any: a `Key` from here on
        if tuple in map(type, keys):
            keys = [key if type(key) is str else decode_key(key[0]) for key in keys]
        room = self._room
        values: list[Any] = self._store.peek_many(message.map, keys, room)  # Any: values and codes
        if not self._shelf.is_whole:
            return Values([MOVED] * len(keys))
        now = self._owner.called_at = self._store.now()
        for index, value in enumerate(values):
            if readable[partitions[index]] <= now or value is UNKNOWN:
                values[index] = SLOW if partitions[index] in self._owner.leads else MOVED
            elif value is not None and (room := room - len(value)) < 0 and index:
                del values[index:]
        if len(values) < len(keys):
            values += [AGAIN] * (len(keys) - len(values))
        return Values(values)

    # -- operations ----------------------------------------------------------------------------

    def _on_run(self, message: Run, peer: Peer) -> Reply | asyncio.Future[Reply]:
        self._presence.note(message.caller, peer.nonce)
        response, room = _Response(), self._room
        outcomes, now = response.outcomes, self._store.now()
        self._owner.called_at = now
        for attempt in message.attempts:
            outcome = AGAIN if room < 0 else self._run(message, attempt, now, response)
            if type(outcome) is not int:
                room -= len(outcome) if type(outcome) is bytes else 4 * TEXT_MAX
            outcomes.append(AGAIN if room < 0 and outcomes and type(outcome) is bytes else outcome)
        self._announce()
        if not response.waits:
            return Ran(response.outcomes)
        response.future = asyncio.get_running_loop().create_future()
        return response.future

    def run_at_once(self, operation: Operation[Any], caller: int) -> bytes | None:
        """Return the result of this member's own operation, or None if that needs a `Run`.

        A partition without another holder confirms at once. Nothing is then repeated, or needs a number.
        """
        lead = self._owner.leads.get(partition_of(operation.at[2], self._shelf.count))
        if lead is None or lead.links:
            return None
        self._presence.note(caller, b"")
        now = self._owner.called_at = self._store.now()
        try:
            leads = self._admit(operation, now)
            return None if leads is None else self._apply(operation, leads, caller, None, 0.0)
        except UnavailableError:
            return None
        finally:
            self._announce()

    def _announce(self) -> None:
        """Tell backups and waiters what has changed."""
        self._owner.flush()
        if self._watches and self._store.files.signal_count != self._signal_count:
            self._wake()

    def _run(self, message: Run, attempt: Attempt, now: float, response: _Response) -> Outcome:
        number, age, body = attempt
        try:
            operation = decode_operation(body)
            leads = self._admit(operation, now)
        except CacheError as error:
            return Failure.of(error)
        if leads is None:
            return MOVED
        try:
            call = (
                Call(message.caller, number, message.over)
                if number and not operation.is_wide
                else None
            )
            outcome: Outcome = self._apply(operation, leads, message.caller, call, age)
        except UnavailableError:
            outcome = MOVED
        except CacheError as error:
            outcome = Failure.of(error)
        except Exception as error:  # The other operations of the message go on.
            logger.exception("call.failed operation=%s", type(operation).__name__)
            outcome = Failure.of(ResultLostError(f"internal error: {type(error).__name__}"))
        for lead in leads:
            if lead.confirmed < lead.history.number:
                lead.waiting.append((lead.history.number, response, len(response.outcomes)))
                response.waits += 1
        return outcome

    def _admit(self, operation: Operation[Any], now: float) -> list[Lead] | None:
        """Return the partitions of an operation, or None if this member cannot serve it at the moment."""
        name, part, spot = operation.at
        if not name or not 0 <= spot >> SLOT_SHIFT < 1 << 16:
            raise RemoteProtocolError("an operation with an impossible address")
        scope: Collection[int] = (
            _scope_of(part) if operation.is_wide else (partition_of(spot, self._shelf.count),)
        )
        for other in operation.others():
            if (
                other[2] >> SHARD_SHIFT != spot >> SHARD_SHIFT
                or partition_of(other[2], self._shelf.count) not in scope
            ):
                raise RemoteProtocolError("an operation reaches beyond its partition")
        if (refusal := self._placement.standing.refusal) is not None:
            raise NoQuorumError(refusal)
        if self._shelf.is_held != (type(operation) is Import):
            return None
        if operation.is_edit and name in self._placement.table.backed:
            raise without_store(name)
        config, leads = self._config, []
        for partition in scope:
            if (lead := self._owner.leads.get(partition)) is None:
                return None
            if self._has_quorums:
                lack = self._lack(lead.row, config.read_quorum, "read_quorum")
                if operation.writes and not lack:
                    lack = self._lack(lead.row, config.write_quorum or 1, "write_quorum")
                if lack is not None:
                    raise NoQuorumError(lack)
            if lead.until <= now or (operation.writes and self._is_congested(lead)):
                return None
            leads.append(lead)
        if operation.is_exclusive and (rivals := self._placement.table.rivals):
            names = ", ".join(one.address for one in rivals)
            raise NoQuorumError(
                f"locks are granted on the other side of a split, by {names}; restore the network, or remove"
                " those members from `peers` if they are gone for good"
            )
        return leads

    def _lack(self, row: Row, quorum: int, option: str) -> str | None:
        """Return which quorum a partition lacks, or None."""
        count, wanted = len(self._placement.table.voters), self._config.member_quorum or 1
        if count < wanted:
            return (
                f"the cluster has {count} of the {wanted} members of its member_quorum; start more"
            )
        if len(row.replicas) < quorum:
            held = len(row.replicas)
            return f"a partition has {held} of the {quorum} replicas of its {option}; start more members"
        return None

    def _is_congested(self, lead: Lead) -> bool:
        limits = self._config.limits
        if len(lead.waiting) >= limits.pending_writes_max:
            return True
        for link in lead.links.values():
            if link.feed.queued_bytes > limits.send_buffer_bytes_max // 2:
                if link.is_required:
                    return True
                link.feed.restart()  # A replica that only joins must not slow the writes.
        return False

    def _apply(
        self,
        operation: Operation[Any],
        leads: list[Lead],
        caller: int,
        call: Call | None,
        age: float,
    ) -> bytes:
        if call is not None:
            history = leads[0].history
            if history.knows(caller, call.number):
                if (result := history.result_of(caller, call.number)) is None:
                    raise ResultLostError("the write was applied, and its result is gone")
                return result
            if age and self._owner.called_at - age < history.replies_since:
                raise ResultLostError(
                    "the key's owner has restarted or was lost, so the write may have been applied"
                )
        result = self._owner.run(operation, caller, call)
        if operation.sweeps:
            for lead in leads:
                self._owner.note_sweep(lead, operation.at[0])
        return result

    # -- waits ---------------------------------------------------------------------------------

    def _on_watch(self, message: WatchMarks, peer: Peer) -> Reply | asyncio.Future[Reply]:
        if any(self._mark(spot) != mark for spot, mark in message.marks):
            return self._marks_now(message)
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[Reply] = loop.create_future()
        for watched in message.marks:
            self._watches.setdefault(watched, {})[woken] = message
        timer = loop.call_later(message.seconds, self._end_watch, woken, message)
        woken.add_done_callback(lambda _: timer.cancel())
        return woken

    def _end_watch(self, woken: asyncio.Future[Reply], message: WatchMarks) -> None:
        if woken.done():
            return
        for watched in set(message.marks):
            del self._watches[watched][woken]
            if not self._watches[watched]:
                del self._watches[watched]
        woken.set_result(self._marks_now(message))

    def _marks_now(self, message: WatchMarks) -> Marks:
        return Marks([self._mark(spot) for spot, _ in message.marks])

    def _mark(self, spot: int) -> int:
        return self._store.mark(("", b"", spot))

    def _wake(self, *, wakes_all: bool = False) -> None:
        self._signal_count = self._store.files.signal_count
        due = [
            watch
            for (spot, mark), watches in self._watches.items()
            if wakes_all or self._mark(spot) != mark
            for watch in watches.items()
        ]
        for woken, message in due:
            self._end_watch(woken, message)


def _scope_of(part: bytes) -> frozenset[int]:
    try:
        return scope_of(part)
    except (ValueError, msgspec.MsgspecError) as error:
        raise RemoteProtocolError(f"an operation with an impossible part: {error}") from error
