"""`SharedGroup`: a `Group` for the processes of one host. Each applies the log that they share.

No process is needed by another one, and one is enough. What was answered stands in a file, and outlives all
processes. The system writes it to the disk in the background: no answer waits for that.

`SharedReplica` has the state and the log. This is what a group is besides: a session that is kept alive,
questions that wait for their answer, and the end of the sessions of dead processes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.clock import Clock
from cache.cluster.consistent.folder_changes import FolderChanges
from cache.cluster.consistent.lives import SUFFIX, Lives
from cache.cluster.consistent.session import Session, SessionKeeper
from cache.cluster.consistent.shared_replica import CARE_INTERVAL, SharedReplica
from cache.cluster.consistent.shared_state import Operation
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.raft.messages import Kind
from cache.cluster.raft.sessions import Effect
from cache.cluster.raft.status import GroupInfo
from cache.cluster.scope import Scope
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    OverloadedError,
    UnavailableError,
)
from cache.forks import watch

logger = logging.getLogger(__name__)

BURY_INTERVAL: Final = 0.25
"""Seconds between two looks for dead processes, while somebody here waits and the system tells nothing."""

LOOK_MIN: Final = 0.001
LOOK_MAX: Final = 0.03
"""Seconds between two looks for what others wrote, while somebody here waits."""

RETRY_INTERVAL: Final = 0.1
"""Seconds until a sign of life that could not be written is tried again."""


class SharedGroup(SessionKeeper):
    """Implements `Group`, see there.

    Args:
        name: of the group, and of its files.
        folder: for the files; the same for all processes of the application on this host.
        ttl: seconds for which a session lives without a sign of life.
        boot: names this life of the machine.
        clock: its monotonic clock is the same in all processes of the host.
        scope: owns the tasks.
        home: the loop from which calls may come; None: any.
    """

    def __init__(
        self,
        name: str,
        folder: Path,
        *,
        ttl: float,
        boot: str,
        clock: Clock,
        scope: Scope,
        home: LoopGuard | None = None,
    ) -> None:
        super().__init__(name, ttl=ttl, retry_interval=RETRY_INTERVAL, clock=clock, scope=scope)
        self._folder = folder
        self._boot = boot
        self._home = home
        self._closed = False
        self._rejection: str | None = None
        """Why no call can be answered for certain, as long as that is so."""
        self._replica = SharedReplica(
            name, folder, boot=boot, clock=clock, scope=scope, on_changed=self._wake
        )
        self._held: dict[bytes, dict[asyncio.Future[None], None]] = {}
        self._is_following = self._is_cared_for = False
        self._changes: FolderChanges | None = None

        self._lives = Lives(folder, name)
        watch(self, SharedGroup._forked)

    # -- Group -----------------------------------------------------------------------------------

    async def command(self, data: bytes, *, deadline: float | None = None) -> bytes:
        """See `Group`; the deadline is of no use, because nobody else is asked."""
        self._check()
        while True:
            session = self._living() or await self._open_session()
            sequence, sent_at = session.begin(), self._clock.monotonic()
            operation = Operation(Kind.COMMAND, data, session.number, sequence, session.answered)
            try:
                done = await self._replica.enter(operation)
            finally:
                session.end(sequence)
            if done.effect in (Effect.APPLIED, Effect.REPEATED):
                session.confirm(sent_at)
                self._replica.flush_soon()
                return done.answer
            if done.effect is Effect.FORGOTTEN:
                raise IndeterminateError(f"group {self.name}: the answer was not kept")
            self._lose(session)
            if session.is_needed:
                raise self._session_lost(session)

    async def query(
        self,
        data: bytes,
        *,
        wait: float = 0.0,
        lease: bool = False,
        is_watch: bool = False,
        deadline: float | None = None,
    ) -> bytes | None:
        """See `Group`; `lease` makes no difference, because a read asks nobody."""
        self._check()
        ends_at, machine = self._clock.monotonic() + wait, self._replica.state.machine
        while True:
            await self._replica.catch_up()
            await self._expire()
            answer = machine.query(data)
            left = ends_at - self._clock.monotonic()
            if answer is not None or left <= 0:
                return answer
            await self._changed(machine.topic(data), left)
            self._check()

    async def session(self) -> int:
        """See `Group`."""
        self._check()
        session = self._living() or await self._open_session()
        if not session.is_kept:
            with suppress(OSError):  # Without its file a session ends by time.
                self._lives.begin(session.number)
        return self._keep(session)

    async def close(self, timeout: float) -> None:
        """Give the session back and leave the log whole, if possible in time; no call succeeds then."""
        session = self._session
        try:
            with suppress(TimeoutError, OSError, CacheError):
                async with asyncio.timeout(timeout):
                    if session is not None:
                        self._lose(session)
                        await self._replica.enter(
                            Operation(Kind.CLOSE_SESSION, session=session.number)
                        )
                        self._lives.bury(session.number)
                    await self._replica.leave()
        finally:
            self.stop()

    def stop(self) -> None:
        """Take no part any more; calls under way end."""
        if self._closed:
            return
        self._closed = True
        if self._session is not None:
            self._lose(self._session)
        self._replica.close()
        self._wake(list(self._held))

    def reject_calls(self, reason: str | None) -> None:
        """Reject all calls with `reason` from now on; None accepts them again."""
        self._rejection = reason

    def _forked(self) -> None:
        """Let go of the parent's files in a child, so that its locks end with the parent alone."""
        self._closed = True
        self._replica.forked()
        self._lives.end()
        if self._changes is not None:
            self._changes.forget()

    def _check(self) -> None:
        """Refuse a call that cannot be answered; from the first one on, look after the log."""
        if self._home is not None:
            self._home.check()
        if self._closed:
            raise ClosedError(f"group {self.name}: this node is closed")
        if self._rejection is not None:
            raise UnavailableError(f"group {self.name}: {self._rejection}")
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
        """Go on without what a damaged file does not give any more; see `SharedReplica.give_up`."""
        self._check()
        await self._replica.give_up(uuid)

    # -- waiting ---------------------------------------------------------------------------------

    async def _changed(self, topic: bytes, timeout: float) -> None:
        """Return when an object changed, or the time is over."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._held.setdefault(topic, {})
        waiting[future] = None
        if not self._is_following:
            self._is_following = True
            self._scope.spawn(self._follow(), name=f"follow.{self.name}")
        try:
            await asyncio.wait((future,), timeout=timeout)
        finally:
            waiting.pop(future, None)
            if not waiting and self._held.get(topic) is waiting:
                del self._held[topic]

    def _wake(self, topics: Iterable[bytes]) -> None:
        for topic in topics:
            for future in self._held.pop(topic, {}):
                if not future.done():
                    future.set_result(None)

    async def _follow(self) -> None:
        """Apply what others write, while somebody here waits for it; end the sessions of the dead."""
        pause, looked_at = LOOK_MIN, -BURY_INTERVAL
        with suppress(OSError, NotImplementedError):
            self._changes = FolderChanges(self._folder)
        try:
            while self._held and not self._closed:
                if self._clock.monotonic() >= looked_at + BURY_INTERVAL:
                    looked_at = self._clock.monotonic()
                    await self._bury()
                index = self._replica.state.index
                await self._replica.catch_up()
                await self._expire()
                pause = (
                    LOOK_MIN if index != self._replica.state.index else min(1.2 * pause, LOOK_MAX)
                )
                if self._changes is None:
                    await asyncio.sleep(pause)
                    continue
                await asyncio.sleep(LOOK_MIN)  # Others may write without a break.
                patience = self._replica.state.due_at - self._replica.now()
                events = await self._changes.wait(min(CARE_INTERVAL, max(LOOK_MIN, patience)))
                if SUFFIX.encode() in events:
                    looked_at = -BURY_INTERVAL
        except (OSError, CacheError) as error:
            logger.debug("shared_log.not_followed group=%s error=%s", self.name, error)
            await asyncio.sleep(LOOK_MAX)
            self._wake(list(self._held))  # Who waits asks again, and gets the error.
        finally:
            self._is_following = False
            changes, self._changes = self._changes, None
            if changes is not None:
                changes.close()

    # -- sessions --------------------------------------------------------------------------------

    async def _care(self) -> None:
        """Look after the log and the dead while nobody here uses it."""
        while not self._closed:
            await asyncio.sleep(CARE_INTERVAL)
            try:
                await self._bury()
                await self._replica.look_after()
            except (OSError, CacheError) as error:
                logger.debug("shared_log.unusable group=%s error=%s", self.name, error)

    async def _bury(self) -> None:
        """End the sessions of dead processes."""
        for session in self._lives.dead():
            await self._replica.enter(Operation(Kind.CLOSE_SESSION, session=session))
            self._lives.bury(session)

    async def _expire(self) -> None:
        """Expire sessions and leases although nobody writes."""
        if self._replica.now() >= self._replica.state.due_at:
            await self._replica.enter(Operation(Kind.NOOP))

    async def _open_session(self) -> Session:
        async with self._opening:
            while (session := self._living()) is None:
                sent_at = self._clock.monotonic()
                opening = Operation(Kind.OPEN_SESSION, str(self._ttl).encode())
                try:
                    done = await self._replica.enter(opening)
                except IndeterminateError as error:  # A session too many ends by itself.
                    raise UnavailableError(str(error)) from error
                if done.effect is Effect.TOO_MANY_SESSIONS:
                    raise OverloadedError(f"group {self.name}: no further session can be opened")
                self._session = Session(int(done.answer), sent_at)
            return session

    def _lose(self, session: Session) -> None:
        if self._session is session:
            self._lives.end()  # Other processes close the session if it is still open.
        super()._lose(session)

    async def _send_keep_alive(self, session: Session) -> bool:
        done = await self._replica.enter(Operation(Kind.KEEP_SESSION, session=session.number))
        return done.effect is Effect.APPLIED
