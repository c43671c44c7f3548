"""Runs one Raft replica: feeds events to the machine, performs its outputs and resolves requests.

Outputs run in order and wait for each write. A failed write *halts* the replica: it performs no further
output, sends no vote or acknowledgement, and fails pending requests as indeterminate. Its earlier votes and
acknowledgements remain valid, even if the disk is full or broken.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final, Protocol, assert_never

from xxhash import xxh3_64_intdigest

from cache.cluster.config.raft import RaftConfig
from cache.cluster.net.driver import Driver
from cache.cluster.raft.consensus import Consensus
from cache.cluster.raft.messages import AnyMessage, EntryKind, GroupId, ReplicaId
from cache.cluster.raft.outputs import (
    ApplyEntries,
    CancelRequest,
    ChangeMembers,
    Event,
    MakeSnapshot,
    Output,
    Persist,
    Persisted,
    Propose,
    ReadIndex,
    ReadReady,
    Reason,
    Received,
    RequestFailed,
    RestoreSnapshot,
    RoleChanged,
    SendMessage,
    SnapshotMade,
    Transfer,
)
from cache.cluster.raft.sessions import AppliedEntry, AppliedState, Effect
from cache.cluster.raft.status import ReplicaStatus
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    NoQuorumError,
    NotLeaderError,
    OperationTimeoutError,
    OverloadedError,
    RejectedError,
    StorageError,
)
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

INBOX_MAX: Final = 65_536
"""Limit of events queued for one iteration of the event loop. Further messages are dropped."""


class LogStorage(Protocol):
    """Stores the terms, votes, entries and snapshots of replicas."""

    async def write(self, group: GroupId, persist: Persist) -> None:
        """Store `persist`; return when it is durable. After an exception it may not be stored.

        Writes of one group come one at a time; those of several groups may share one sync.
        """
        ...

    async def write_ahead(self, group: GroupId, index: int, data: bytes) -> None:
        """Store a snapshot's data in advance. It counts only after the `write` of that snapshot.

        It runs beside the group's writes. The caller cancels it before any write that has a snapshot.
        """
        ...


class ReplicaRunner:
    """Runs one replica of one group, on one event loop.

    Args:
        persisted: the stored state. An initial voter passes `bootstrap(…)` after storing it, and a joining
            replica passes `Persisted()`.
        storage: None for an in-memory replica, which needs a new id at each start.
        send: sends a message, best effort; must not raise or block.
        on_role: called when this replica's role, term or leader changes.
        on_applied: called when the applied state changes. A `StorageError` halts the replica.
    """

    def __init__(
        self,
        group: GroupId,
        me: ReplicaId,
        *,
        config: RaftConfig,
        persisted: Persisted,
        storage: LogStorage | None,
        state: AppliedState,
        send: Callable[[ReplicaId, AnyMessage], None],
        on_role: Callable[[RoleChanged], None] | None = None,
        on_applied: Callable[[], None] | None = None,
        clock: Clock,
        rng: Random,
        scope: Scope,
    ) -> None:
        self.group = group
        self.halted: str | None = None
        """The reason why this replica stopped; None while it runs."""
        self._storage = storage
        self._state = state
        self._send = send
        self._on_role = on_role
        self._on_applied = on_applied
        self._scope = scope
        self._requests: dict[int, asyncio.Future[AppliedEntry]] = {}
        self._ids = itertools.count(1)
        self._queue: deque[Output] = deque()
        self._writing = False
        self._write_task: asyncio.Task[None] | None = None
        self._snapshot_task: asyncio.Task[None] | None = None
        self._machine = Consensus(group, me, config, persisted, rng=rng, now=clock.monotonic())
        self._driver: Driver[Event, Output] = Driver(
            self._machine,
            clock=clock,
            perform=self._enqueue,
            interrupted=self._halt_on_exit,
            inbox_max=INBOX_MAX,
        )

    def start(self) -> None:
        """Restore the applied state and start the replica."""
        self._driver.wake()

    def close(self) -> None:
        """Stop the replica. Pending requests fail as indeterminate."""
        self._stop("it was closed")

    def halt(self, error: Exception) -> None:
        """Stop the replica, because its disk has failed."""
        logger.error("raft.halted group=%s", self.group, exc_info=error)
        self._stop(f"a write failed: {error}")

    async def wait_written(self) -> None:
        """Wait for the last write of a closed replica."""
        if self._write_task is not None:
            await asyncio.wait((self._write_task,))

    @property
    def has_state(self) -> bool:
        """Whether a session or a command was applied here, or a snapshot restored."""
        return self._state.is_used

    @property
    def leader(self) -> ReplicaId | None:
        """The leader that this replica knows, or None."""
        return self._machine.leader

    @property
    def term(self) -> int:
        """The latest term that this replica knows."""
        return self._machine.term

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log."""
        return self._machine.last_index

    def status(self) -> ReplicaStatus:
        """Return the state of this replica."""
        return self._machine.status()

    def digest(self) -> tuple[int, int]:
        """Return the index of the last entry applied, and a digest of the state after it."""
        return self._state.index, xxh3_64_intdigest(self._state.snapshot())

    def receive(self, message: AnyMessage) -> None:
        """Queue a message from another replica."""
        self._driver.post(Received(message))

    # -- requests --------------------------------------------------------------------------------

    async def propose(
        self,
        data: bytes,
        *,
        timeout: float,
        kind: EntryKind = EntryKind.COMMAND,
        session: int = 0,
        sequence: int = 0,
        finished_through: int = 0,
    ) -> AppliedEntry:
        """Commit an entry; return the result of applying it. Leader only.

        Raises:
            NotLeaderError, OverloadedError: the entry was not applied.
            OperationTimeoutError, IndeterminateError: the entry may be applied, now or later.
            ClosedError: this replica was closed or halted before the call.
        """
        event = Propose(
            request=next(self._ids),
            data=data,
            kind=kind,
            session=session,
            sequence=sequence,
            finished_through=finished_through,
        )
        return await self._await(event, timeout, OperationTimeoutError)

    async def read(self, *, timeout: float, lease: bool = False) -> None:
        """Wait until the applied state contains every write acknowledged before this call. Leader only.

        The caller then reads the state without an await in between.

        Raises:
            NotLeaderError, NoQuorumError, OverloadedError: the read failed and may be retried.
            ClosedError: this replica was closed or halted.
        """
        event = ReadIndex(request=next(self._ids), lease=lease)
        await self._await(event, timeout, NoQuorumError)

    async def change_members(
        self, voters: tuple[str, ...], learners: tuple[str, ...] = (), *, timeout: float
    ) -> None:
        """Change the configuration, and wait until the change is committed. Leader only.

        Raises:
            NotLeaderError, RejectedError: nothing was changed.
            OperationTimeoutError, IndeterminateError: the change may take effect, now or later.
        """
        event = ChangeMembers(request=next(self._ids), voters=voters, learners=learners)
        await self._await(event, timeout, OperationTimeoutError)

    def transfer(self, target: ReplicaId | None = None) -> None:
        """Start a leadership transfer if this replica leads. `on_role` reports its completion."""
        self._driver.post(Transfer(target))

    async def _await(
        self,
        event: Propose | ReadIndex | ChangeMembers,
        timeout: float,
        timed_out: type[CacheError],
    ) -> AppliedEntry:
        if self.halted is not None:
            raise ClosedError(f"group {self.group}: this replica stopped: {self.halted}")
        request = event.request
        future: asyncio.Future[AppliedEntry] = asyncio.get_running_loop().create_future()
        self._requests[request] = future

        # A plain timer, because `asyncio.wait` and `asyncio.timeout` cost several times as much.
        def expire() -> None:
            text = f"group {self.group}: no majority responded within {timeout} s"
            if not future.done():
                future.set_exception(timed_out(text))

        timer = asyncio.get_running_loop().call_later(timeout, expire)
        self._driver.post(event)
        try:
            return await future
        finally:
            timer.cancel()
            if self._requests.pop(request, None) is not None:
                self._driver.post(CancelRequest(request))

    # -- outputs ---------------------------------------------------------------------------------

    def _enqueue(self, output: Output) -> None:
        self._queue.append(output)
        if not self._writing:
            self._perform_all()

    def _perform_all(self) -> None:
        """Perform the queued outputs up to the next write. `_write` continues once that is durable."""
        while self._queue and self.halted is None:
            output = self._queue.popleft()
            if not isinstance(output, Persist):
                self._perform(output)
                continue
            if output.snapshot is not None:
                # The store takes one snapshot at a time.
                self._abandon_snapshot()
            if self._storage is not None:
                self._writing = True
                self._driver.hold()  # All entries that arrive during this write share the next one.
                writing = self._write(self._storage, output)
                self._write_task = self._scope.spawn(writing, name=f"raft.write.{self.group}")
                return

    async def _write(self, storage: LogStorage, persist: Persist) -> None:
        try:
            await storage.write(self.group, persist)
        except Exception as error:  # noqa: BLE001  # `halt` logs it.
            self.halt(error)
            return
        try:
            self._writing = False
            self._driver.release()
            self._perform_all()
        except (SystemExit, KeyboardInterrupt):
            self._halt_on_exit()
            raise

    def _halt_on_exit(self) -> None:
        """Stop, because the replica may have dropped a write to its disk, or skipped an entry."""
        self._stop("a signal handler has interrupted it")

    def _perform(self, output: Output) -> None:
        match output:
            case SendMessage(to, message):
                self._send(to, message)
            case ApplyEntries():
                self._apply(output)
            case ReadReady(request):
                self._resolve(request, AppliedEntry(Effect.APPLIED))
            case RequestFailed(request, reason, leader):
                self._fail(request, _error_of(self.group, reason, leader))
            case RestoreSnapshot(snapshot):
                self._state.restore(snapshot.data)
                self._notify_applied()
            case MakeSnapshot(index):
                self._begin_snapshot(index)
            case RoleChanged():
                if self._on_role is not None:
                    self._on_role(output)
            case Persist():
                raise AssertionError("a write waits; it is not performed")
            case _:
                assert_never(output)

    def _begin_snapshot(self, index: int) -> None:
        """Begin a snapshot, unless one is under way. If each request restarted it, it might never finish."""
        if self._snapshot_task is None:
            making = self._make_snapshot(index, self._state.snapshot())
            self._snapshot_task = self._scope.spawn(making, name=f"raft.snapshot.{self.group}")

    async def _make_snapshot(self, index: int, data: bytes) -> None:
        if self._storage is not None:
            try:
                await self._storage.write_ahead(self.group, index, data)
            except Exception as error:  # noqa: BLE001  # `halt` logs it.
                self.halt(error)
                return
        self._snapshot_task = None
        self._driver.post(SnapshotMade(index, data))

    def _abandon_snapshot(self) -> None:
        if self._snapshot_task is not None:
            self._snapshot_task.cancel()
            self._snapshot_task = None

    def _apply(self, output: ApplyEntries) -> None:
        for entry in output.entries:
            applied = self._state.apply(entry)
            if entry.index in output.requests:
                self._resolve(output.requests[entry.index], applied)
        self._notify_applied()

    def _notify_applied(self) -> None:
        self._machine.due_at = self._state.due_at
        if self._on_applied is not None:
            try:
                self._on_applied()
            except StorageError as error:
                self.halt(error)

    def _resolve(self, request: int, applied: AppliedEntry) -> None:
        future = self._requests.pop(request, None)
        if future is not None and not future.done():
            future.set_result(applied)

    def _fail(self, request: int, error: CacheError) -> None:
        future = self._requests.pop(request, None)
        if future is not None and not future.done():
            future.set_exception(error)

    def _stop(self, reason: str) -> None:
        if self.halted is not None:
            return
        self.halted = reason
        self._driver.close()
        self._queue.clear()
        self._abandon_snapshot()
        for request in list(self._requests):
            text = f"group {self.group}: this replica stopped: {reason}"
            self._fail(request, IndeterminateError(text))


def _error_of(group: GroupId, reason: Reason, leader: ReplicaId | None) -> CacheError:
    subject = f"group {group}"
    match reason:
        case Reason.NOT_LEADER:
            return NotLeaderError(f"{subject}: not the leader; the leader is {leader or 'unknown'}")
        case Reason.LOST:
            return IndeterminateError(f"{subject}: leadership was lost during the request")
        case Reason.OVERLOADED:
            return OverloadedError(f"{subject}: too many requests wait (RaftConfig.waiting_max)")
        case Reason.TRANSFERRING:
            return NotLeaderError(f"{subject}: leadership is being transferred; retry")
        case Reason.CHANGING:
            return RejectedError(f"{subject}: another change of members is under way")
        case Reason.BAD_MEMBERS:
            return RejectedError(
                f"{subject}: no voters, a replica named twice, or a new voter that is not a learner "
                "that has caught up; add it as a learner first"
            )
        case _:
            assert_never(reason)
