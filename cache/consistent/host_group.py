"""`HostGroup`: a `Group` for the processes of one host, each of which applies the host's log.

No process depends on another, and one is enough. `HostReplica` has the state and the files. This module
runs it in a thread, batches the calls, and adds sessions and long polling.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from cache.cluster.raft.calls import OUTCOMES
from cache.cluster.raft.messages import EntryKind, GroupReply
from cache.cluster.raft.sessions import AppliedEntry, Effect
from cache.cluster.raft.status import GroupInfo
from cache.consistent.host_replica import CARE_INTERVAL, HostReplica, Operation
from cache.consistent.session import GroupCall, GroupSession, SessionKeeper
from cache.consistent.session_files import SessionFiles
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    OperationTimeoutError,
    UnavailableError,
)
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.clock import Clock
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.loop_guard import LoopGuard
from cache.runtime.scope import Scope
from cache.runtime.threads import in_thread, thread_pool
from cache.runtime.waiters import TopicWaiters
from cache.store.shards import BusyError

logger = GuardedLogger(__name__)

R = TypeVar("R")

BATCH_MAX: Final = 256
"""Calls in one turn of the thread, and so entries in one transaction."""

PAUSE_MIN: Final = 0.001
PAUSE_MAX: Final = 0.02
"""Seconds between looks at the log, while a query waits or another process is in the way."""

DEATH_CHECK_INTERVAL: Final = 0.1
"""Seconds between checks for dead processes while a query waits."""

RETRY_INTERVAL: Final = 0.1
"""Seconds until a keep-alive that could not be written is retried."""

_Work = Callable[[], None] | None
"""A call of the replica, or None for the append of the callers' operations."""


@dataclass(slots=True)
class _GroupCall:
    future: asyncio.Future[AppliedEntry]
    operation: Operation | None
    attempts: GroupCall


class HostGroup(SessionKeeper):
    """A `Group` that appends its commands to the log of this host.

    Args:
        name: names the group and its files.
        folder: holds the files; the same for all processes of the application on this host.
        ttl: seconds for which a session stays open without a command or keep-alive.
        clock: its monotonic time must be the same in all processes of the host.
        scope: owns the tasks.
        guard: checks the event loop of each call; None allows any.
        timeout: seconds after which a call without a deadline fails.
    """

    _unavailable = UnavailableError

    def __init__(
        self,
        name: str,
        folder: Path,
        *,
        ttl: float,
        clock: Clock,
        scope: Scope,
        guard: LoopGuard | None = None,
        timeout: float = 10.0,
    ) -> None:
        super().__init__(name, ttl=ttl, retry_interval=RETRY_INTERVAL, clock=clock, scope=scope)
        self._guard = guard
        self._timeout = timeout
        self._replica = HostReplica(name, folder, clock)
        self._session_files = SessionFiles(folder, name)
        self._held = TopicWaiters(on_wait=self._start_following)
        self._queues: dict[_Work, list[_GroupCall]] = {}
        self._running: list[_GroupCall] = []
        self._obstacles: dict[_Work, str] = {}
        """The reasons why turns have to be repeated."""
        self._closed = self._is_driving = self._is_following = self._is_cared_for = False
        watch(self, HostGroup._forked)

    # -- Group -----------------------------------------------------------------------------------

    async def command(self, data: bytes, *, deadline: float | None = None) -> bytes:
        """See `Group`."""
        self._check()
        work = self._command(data, GroupCall(math.inf))
        return await self._until(deadline, work, OperationTimeoutError)

    async def query(
        self,
        data: bytes,
        *,
        wait: float = 0.0,
        lease: bool = False,
        is_watch: bool = False,
        deadline: float | None = None,
    ) -> bytes | None:
        """See `Group`. `lease` is ignored, because reads are local."""
        self._check()
        return await self._until(deadline, self._query(data, wait), UnavailableError, wait)

    async def _query(self, data: bytes, wait: float) -> bytes | None:
        ends_at, machine = self._clock.monotonic() + wait, self._replica.machine
        await asyncio.sleep(0)  # Otherwise a caller that polls would block the event loop.
        while True:
            await self._catch_up()
            response = machine.query(data)
            left = ends_at - self._clock.monotonic()
            if response is not None or left <= 0:
                return response
            await self._held.wait(machine.topic(data), left)
            self._check()

    async def session(self, user: object = None, *, close_dead: bool = False) -> int:
        """See `Group`."""
        self._check()
        return await self._until(None, self._use(user, close_dead=close_dead), UnavailableError)

    async def _use(self, user: object, *, close_dead: bool) -> int:
        if close_dead:
            await self._close_dead_sessions()
        session = self._check_session() or await self._open(GroupCall(math.inf))
        if not session.is_kept:
            with suppress(OSError):  # Without its file the session still expires.
                self._session_files.begin(session.number)
        return self._keep(session, user)

    async def _until(
        self, deadline: float | None, work: Awaitable[R], error: type[CacheError], wait: float = 0.0
    ) -> R:
        """Return the result of `work`; raise `error` if it still runs `wait` seconds after the deadline."""
        left = self._timeout if deadline is None else deadline - self._clock.monotonic()
        with suppress(TimeoutError):
            async with time_limit(left + wait):
                return await work
        cause = next(iter(self._obstacles.values()), "the disk or this process is too slow")
        raise error(f"group {self.name}: {self._replica.path} was busy until the deadline: {cause}")

    async def close(self, timeout: float) -> None:
        """Try to close the session and to verify the log within `timeout` seconds, then stop."""
        session = self._session
        try:
            with suppress(TimeoutError, CacheError):
                async with time_limit(timeout):
                    if session is not None:
                        self._lose(session)
                        await self._close_session(session.number)
                    if self._is_cared_for:
                        await self._enter(self._replica.leave)
        finally:
            self.stop()

    def stop(self) -> None:
        """Close the log and fail the calls in progress."""
        if self._closed:
            return
        self._closed = True
        self._replica.close()
        self._lose_current()
        for call in self._running:
            call.attempts.maybe_applied = True
        for calls in (self._running, *self._queues.values()):
            _fail(calls, ClosedError(f"group {self.name}: this node is closed"))
        self._held.wake_all()

    def _forked(self) -> None:
        self._closed = True
        self._session_files.end()  # Only the parent may hold its lock.

    def _check(self) -> None:
        """Reject a call that cannot be served. The first call starts the maintenance task."""
        if self._guard is not None:
            self._guard.check()
        if self._closed:
            raise ClosedError(f"group {self.name}: this node is closed")
        if not self._is_cared_for:
            self._is_cared_for = True
            self._scope.spawn(self._care(), name=f"log.{self.name}")

    # -- for operators ---------------------------------------------------------------------------

    def info(self) -> GroupInfo:
        """Return how far this process has read the log."""
        replica = self._replica
        return GroupInfo(
            group=self.name,
            uuid=replica.uuid,
            replica=None,
            halted=replica.damage or None,
            role=None,
            leader="",
            term=0,
            voters=[],
            learners=[],
            gone=[],
            commit=replica.index,
            applied=replica.index,
            first_index=0,
            last_index=replica.index,
            snapshot_index=0,
            lag={},
            waits_for="" if replica.uuid else "it is opened when it is first used here",
            other_groups=[],
            shared_log=str(replica.path),
            flushed=replica.index,
        )

    async def give_up(self, uuid: str) -> None:
        """Continue without the unreadable part of a damaged file."""
        self._check()
        await self._until(
            None, self._enter(partial(self._replica.give_up, uuid)), IndeterminateError
        )

    # -- turns of the thread ---------------------------------------------------------------------

    def _enter(
        self, work: _Work, operation: Operation | None = None, attempts: GroupCall | None = None
    ) -> asyncio.Future[AppliedEntry]:
        """Queue a call. Its caller resumes before the next turn begins, and may then read the state."""
        if self._closed:
            raise ClosedError(f"group {self.name}: this node is closed")
        future: asyncio.Future[AppliedEntry] = asyncio.get_running_loop().create_future()
        call = _GroupCall(future, operation, attempts or GroupCall(math.inf))
        self._queues.setdefault(work, []).append(call)
        if not self._is_driving:
            self._restart()
        return future

    def _restart(self, _: object = None) -> None:
        """Start the driver if calls wait. An ending loop cancels it, and then closes the session."""
        self._is_driving = bool(self._queues) and not self._closed
        if self._is_driving:
            try:
                self._scope.spawn(self._drive(), name=self.name).add_done_callback(self._restart)
            except RuntimeError:  # The scope is closed.
                self.stop()

    async def _drive(self) -> None:
        """Serve the queues in rotation, so that a blocked write delays no read."""
        pause = PAUSE_MIN
        while self._queues and not self._closed:
            work = next(iter(self._queues))
            calls = [call for call in self._queues.pop(work) if not call.future.done()]
            self._running = calls
            try:
                if calls and (obstacle := await self._serve(work, calls[:BATCH_MAX])):
                    self._obstacles[work] = obstacle
                else:
                    self._obstacles.pop(work, None)
            finally:
                self._running = []
                if left := [call for call in calls if not call.future.done()]:
                    self._queues[work] = left + self._queues.pop(work, [])
            await asyncio.sleep(pause if work in self._obstacles else 0)
            pause = min(1.2 * pause, PAUSE_MAX) if self._obstacles else PAUSE_MIN

    async def _serve(self, work: _Work, calls: list[_GroupCall]) -> str:
        """Run one turn; return the reason if it has to be repeated."""
        obstacle = ""

        def run() -> list[AppliedEntry]:
            with self._replica.turn():
                try:
                    if work is None:
                        return self._replica.append(
                            [one.operation for one in calls if one.operation]
                        )
                    work()
                    return [AppliedEntry(Effect.APPLIED)] * len(calls)
                except BaseException:
                    for call in calls:
                        call.attempts.maybe_applied |= self._replica.has_written
                    raise

        try:
            results = await in_thread(run)
        except BusyError as error:
            obstacle = str(error)
        except asyncio.CancelledError:  # The thread goes on, and the next driver repeats the calls.
            for call in calls:
                call.attempts.maybe_applied = True
            raise
        except Exception as error:  # noqa: BLE001  # The callers get it.
            _fail(calls, error)
        else:
            for call, result in zip(calls, results, strict=True):
                if not call.future.done():
                    call.future.set_result(result)
        self._held.wake(self._replica.machine.take_changed())
        return obstacle

    async def _commit(
        self,
        kind: EntryKind,
        data: bytes,
        call: GroupCall,
        session: GroupSession | None,
        sequence: int = 0,
    ) -> GroupReply:
        number, finished = (0, 0) if session is None else (session.number, session.finished_through)
        done = await self._enter(None, (kind, data, number, sequence, finished), call)
        return GroupReply(OUTCOMES[done.effect], done.response)

    async def _catch_up(self) -> None:
        if self._running or not self._replica.is_current():
            await self._enter(self._replica.catch_up)
        if self._replica.is_due():
            await self._enter(None, (EntryKind.NOOP, b"", 0, 0, 0))

    # -- in the background -----------------------------------------------------------------------

    def _start_following(self) -> None:
        if not self._is_following:
            self._is_following = True
            self._scope.spawn(self._follow(), name=f"follow.{self.name}")

    async def _follow(self) -> None:
        """Apply the entries of other processes and close dead sessions, as long as a query waits."""
        pause, looked_at = PAUSE_MIN, -math.inf
        try:
            while self._held and not self._closed:
                if self._clock.monotonic() >= looked_at + DEATH_CHECK_INTERVAL:
                    looked_at = self._clock.monotonic()
                    await self._close_dead_sessions()
                index = self._replica.index
                await self._catch_up()
                pause = min(1.2 * pause, PAUSE_MAX) if index == self._replica.index else PAUSE_MIN
                await asyncio.sleep(pause)
        except CacheError:
            await asyncio.sleep(PAUSE_MAX)
            self._held.wake_all()  # The waiters repeat their queries and get the error.
        finally:
            self._is_following = False

    async def _care(self) -> None:
        _pool = thread_pool("disk")  # Holding it keeps its thread between turns.
        while not self._closed:
            await asyncio.sleep(CARE_INTERVAL)
            try:
                await self._enter(self._replica.look_after)
                await self._close_dead_sessions()
            except CacheError as error:
                logger.debug("shared_log.unusable group=%s error=%s", self.name, error)

    async def _close_dead_sessions(self) -> None:
        with suppress(OSError):  # Those sessions still expire.
            for session in self._session_files.dead():
                await self._close_session(session)

    async def _close_session(self, session: int) -> None:
        with suppress(IndeterminateError, OSError):  # Its file stays, so somebody tries again.
            await self._enter(None, (EntryKind.CLOSE_SESSION, b"", session, 0, 0))
            self._session_files.remove(session)

    def _lose(self, session: GroupSession) -> None:
        if self._session is session:
            self._session_files.end()  # Other processes close the session if it is still open.
        super()._lose(session)


def _fail(calls: list[_GroupCall], error: Exception) -> None:
    for call in calls:
        if not call.future.done():
            is_open = call.operation is not None and call.attempts.maybe_applied
            doubt = IndeterminateError(f"{error}; the operation may have been written")
            call.future.set_exception(doubt if is_open else error)
