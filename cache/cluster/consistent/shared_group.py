"""`SharedGroup`: a `Group` for the processes of one host, each of which applies a shared log.

No process depends on another, and one is enough. An acknowledged command is in a file and outlives all
processes. The file is flushed to disk in the background, and no response waits for that.

`SharedReplica` has the state and the log. This module adds the session, long polling, and the closing of the
sessions of dead processes.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from xxhash import xxh3_64_intdigest

from cache.asyncio_cleanup import time_limit
from cache.clock import Clock
from cache.cluster.consistent.folder_changes import FolderChanges
from cache.cluster.consistent.session import GroupCall, Session, SessionKeeper
from cache.cluster.consistent.session_files import SUFFIX, SessionFiles
from cache.cluster.consistent.shared_replica import CARE_INTERVAL, SharedReplica
from cache.cluster.consistent.shared_state import Operation, SizedMachine
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.raft.calls import OUTCOMES
from cache.cluster.raft.messages import GroupReply, Kind
from cache.cluster.raft.status import GroupInfo
from cache.cluster.scope import Scope
from cache.cluster.waiters import TopicWaiters
from cache.errors import (
    CacheError,
    ClosedError,
    OperationTimeoutError,
    UnavailableError,
)
from cache.forks import watch
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

R = TypeVar("R")

DEATH_CHECK_INTERVAL: Final = 0.25
"""Seconds between checks for dead processes while a query waits, unless inotify reports one sooner."""

LOOK_MIN: Final = 0.001
LOOK_MAX: Final = 0.03
"""Seconds between polls of the log while a query waits."""

RETRY_INTERVAL: Final = 0.1
"""Seconds until a keep-alive that could not be written is retried."""


class SharedGroup(SessionKeeper):
    """A `Group` that appends its commands to the shared log of this host.

    Args:
        name: names the group and its files.
        folder: holds the files; the same for all processes of the application on this host.
        machine: an empty state machine, to which the log is applied.
        ttl: seconds for which a session stays open without a command or keep-alive.
        boot: identifies the current boot of the machine.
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
        machine: SizedMachine,
        *,
        ttl: float,
        boot: str,
        clock: Clock,
        scope: Scope,
        guard: LoopGuard | None = None,
        timeout: float = 10.0,
    ) -> None:
        super().__init__(name, ttl=ttl, retry_interval=RETRY_INTERVAL, clock=clock, scope=scope)
        self._folder = folder
        self._guard = guard
        self._timeout = timeout
        self._closed = False
        """The reason why calls are currently rejected, or None."""
        self._held = TopicWaiters(on_wait=self._start_following)
        self._replica = SharedReplica(
            name, folder, machine, boot=boot, clock=clock, scope=scope, on_changed=self._held.wake
        )
        self._is_following = self._is_cared_for = False
        self._changes: FolderChanges | None = None

        self._session_files = SessionFiles(folder, name)
        watch(self, SharedGroup._forked)

    # -- Group -----------------------------------------------------------------------------------

    async def command(self, data: bytes, *, deadline: float | None = None) -> bytes:
        """See `Group`."""
        self._check()
        work = self._command(data, GroupCall(math.inf))
        response = await self._until(deadline, work, OperationTimeoutError)
        self._replica.flush_soon()
        return response

    async def _until(
        self, deadline: float | None, work: Awaitable[R], error: type[CacheError], wait: float = 0.0
    ) -> R:
        """Return the result of `work`; raise `error` if it still runs `wait` seconds after the deadline."""
        left = self._timeout if deadline is None else deadline - self._clock.monotonic()
        with suppress(TimeoutError):
            async with time_limit(left + wait):
                return await work
        raise error(f"group {self.name}: the log in {self._folder} was busy until the deadline")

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
        ends_at, machine = self._clock.monotonic() + wait, self._replica.state.machine
        await asyncio.sleep(0)  # Otherwise a caller that polls would block the event loop.
        while True:
            await self._replica.catch_up()
            await self._expire()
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
            with suppress(OSError):  # Those sessions still expire.
                await self._close_dead_sessions()
        session = self._check_session() or await self._open(GroupCall(math.inf))
        if not session.is_kept:
            with suppress(OSError):  # Without its file the session still expires.
                self._session_files.begin(session.number)
        return self._keep(session, user)

    async def close(self, timeout: float) -> None:
        """Try to close the session and to verify and flush the log within `timeout` seconds, then stop."""
        session = self._session
        try:
            with suppress(TimeoutError, OSError, CacheError):
                async with time_limit(timeout):
                    if session is not None:
                        self._lose(session)
                        await self._replica.enter(
                            Operation(Kind.CLOSE_SESSION, session=session.number)
                        )
                        self._session_files.remove(session.number)
                    await self._replica.leave()
        finally:
            self.stop()

    def stop(self) -> None:
        """Close the log and fail the calls in progress."""
        if self._closed:
            return
        self._closed = True
        self._lose_current()
        self._replica.close()
        self._held.wake_all()

    def _forked(self) -> None:
        """Close the inherited files in a forked child, so that only the parent holds their locks."""
        self._closed = True
        self._replica.forked()
        self._session_files.end()
        changes, self._changes = self._changes, None  # The child's children run this hook too.
        if changes is not None:
            changes.close_in_child()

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
        is_known = self._replica.is_open
        index = self._replica.state.index
        return GroupInfo(
            group=self.name,
            uuid=self._replica.uuid,
            replica=None,
            halted=self._replica.damage or None,
            role=None,
            leader="",
            term=0,
            voters=[],
            learners=[],
            gone=[],
            commit=index,
            applied=index,
            first_index=0,
            last_index=index,
            snapshot_index=0,
            lag={},
            waits_for="" if is_known else "it is opened when it is first used here",
            other_groups=[],
            shared_log=str(self._replica.path),
            flushed=self._replica.state.flushed,
        )

    def digest(self) -> tuple[int, int]:
        """Return the index of the last entry applied, and a digest of the state after it."""
        return self._replica.state.index, xxh3_64_intdigest(self._replica.state.snapshot())

    async def give_up(self, uuid: str) -> None:
        """Continue without the unreadable part of a damaged file; see `SharedReplica.give_up`."""
        self._check()
        await self._replica.give_up(uuid)

    # -- waiting ---------------------------------------------------------------------------------

    def _start_following(self) -> None:
        if not self._is_following:
            self._is_following = True
            self._scope.spawn(self._follow(), name=f"follow.{self.name}")

    async def _follow(self) -> None:
        """Apply the entries of other processes and close dead sessions, as long as a query waits."""
        pause, looked_at = LOOK_MIN, -DEATH_CHECK_INTERVAL
        with suppress(OSError, NotImplementedError):
            self._changes = FolderChanges(self._folder)
        try:
            while self._held and not self._closed:
                if self._clock.monotonic() >= looked_at + DEATH_CHECK_INTERVAL:
                    looked_at = self._clock.monotonic()
                    await self._close_dead_sessions()
                index = self._replica.state.index
                await self._replica.catch_up()
                await self._expire()
                pause = (
                    LOOK_MIN if index != self._replica.state.index else min(1.2 * pause, LOOK_MAX)
                )
                if self._changes is None:
                    await asyncio.sleep(pause)
                    continue
                # The pause limits the rate when other processes write continuously.
                await asyncio.sleep(LOOK_MIN)
                due_in = self._replica.state.due_at - self._replica.now()
                events = await self._changes.wait(min(CARE_INTERVAL, max(LOOK_MIN, due_in)))
                if SUFFIX.encode() in events:
                    looked_at = -DEATH_CHECK_INTERVAL
        except (OSError, CacheError) as error:
            logger.debug("shared_log.not_followed group=%s error=%s", self.name, error)
            await asyncio.sleep(LOOK_MAX)
            self._held.wake_all()  # The waiters repeat their queries and get the error.
        finally:
            self._is_following = False
            changes, self._changes = self._changes, None
            if changes is not None:
                changes.close()

    # -- sessions --------------------------------------------------------------------------------

    async def _care(self) -> None:
        """Periodically close the sessions of dead processes and maintain the log."""
        while not self._closed:
            await asyncio.sleep(CARE_INTERVAL)
            try:
                await self._close_dead_sessions()
                await self._replica.look_after()
            except (OSError, CacheError) as error:
                logger.debug("shared_log.unusable group=%s error=%s", self.name, error)

    async def _close_dead_sessions(self) -> None:
        """Close the sessions of dead processes."""
        for session in self._session_files.dead():
            await self._replica.enter(Operation(Kind.CLOSE_SESSION, session=session))
            self._session_files.remove(session)

    async def _expire(self) -> None:
        """Append an empty entry if a session or lease is due to expire."""
        if self._replica.now() >= self._replica.state.due_at:
            await self._replica.enter(Operation(Kind.NOOP))

    async def _commit(
        self, kind: Kind, data: bytes, call: GroupCall, session: Session | None, sequence: int = 0
    ) -> GroupReply:
        numbers = (
            (0, 0, 0) if session is None else (session.number, sequence, session.finished_through)
        )
        done = await self._replica.enter(Operation(kind, data, *numbers))
        return GroupReply(OUTCOMES[done.effect], done.response)

    def _lose(self, session: Session) -> None:
        if self._session is session:
            self._session_files.end()  # Other processes close the session if it is still open.
        super()._lose(session)
