"""The caller's side of a session with one group: sequence numbers, keep-alives and loss.

A command keeps its sequence number across retries. It is *finished* when its caller has a response or has
abandoned it. Each command carries the number up to which all are finished, and the group does not apply a
late command with such a number.
"""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import ClassVar, Final

from cache.cluster.raft.calls import CallOutcome
from cache.cluster.raft.messages import EntryKind, GroupReply
from cache.errors import (
    CacheError,
    IndeterminateError,
    OverloadedError,
    RejectedError,
    SessionLostError,
)
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

KEEP_ALIVES: Final = 3
"""Number of keep-alives per time to live of a session."""


@dataclass(slots=True)
class GroupCall:
    """The state of one call across its attempts."""

    deadline: float
    count: int = 0
    maybe_applied: bool = False
    """Whether the outcome of an earlier attempt is unknown."""
    group: bytes = b""
    """The uuid of the Raft group that got the last attempt."""
    is_finished: bool = False


@dataclass(slots=True)
class GroupSession:
    """A session that a group opened."""

    number: int
    confirmed_at: float
    """The time at which the last confirmed command or keep-alive was *sent*."""
    sequence: int = 0
    pending: dict[int, None] = field(default_factory=dict)
    """Sequence numbers of the unfinished commands, in order."""
    group: bytes = b""
    """The uuid of the group that opened the session. A later group of that name may reuse the number."""
    is_kept: bool = False
    """Whether the keep-alive task was started."""
    users: set[object] = field(default_factory=set)
    """The users that requested the session and have not released it."""

    def is_over(self, now: float, ttl: float) -> bool:
        """Return whether the node must stop using the session.

        The node abandons an idle session when its keep-alive is due, so that no call begins in a session that
        is about to expire.
        """
        is_idle = not self.users and not self.pending
        return now >= self.confirmed_at + (ttl / KEEP_ALIVES if is_idle else ttl)

    def begin(self) -> int:
        """Return the number of a new command."""
        self.sequence += 1
        self.pending[self.sequence] = None
        return self.sequence

    def end(self, sequence: int) -> None:
        """Mark the command `sequence` as finished."""
        del self.pending[sequence]

    @property
    def finished_through(self) -> int:
        """The sequence number up to which all commands are finished."""
        return next(iter(self.pending), self.sequence + 1) - 1

    def confirm(self, sent_at: float) -> None:
        """Extend the session, because the group confirmed a request that was sent at `sent_at`."""
        self.confirmed_at = max(self.confirmed_at, sent_at)


class SessionKeeper(ABC):
    """Base of both kinds of `Group`: opens this node's session, runs commands in it and reports its loss.

    Args:
        name: the group's name.
        ttl: seconds for which a session stays open without a command or keep-alive.
        retry_interval: seconds until a failed keep-alive is retried.
    """

    _unavailable: ClassVar[type[RejectedError]]
    """The error for a session that could not be opened."""

    def __init__(
        self, name: str, *, ttl: float, retry_interval: float, clock: Clock, scope: Scope
    ) -> None:
        self.name = name
        self._ttl = ttl
        self._retry_interval = retry_interval
        self._clock = clock
        self._scope = scope
        self._session: GroupSession | None = None
        self._opening = asyncio.Lock()
        """Guards the opening of a session, so that concurrent calls share one."""
        self._lost_hooks: dict[Callable[[int], None], None] = {}

    def release_session(self, user: object = None) -> None:
        """See `Group`."""
        if self._session is not None:
            self._session.users.discard(user)

    def session_ends_at(self, session: int) -> float:
        """See `Group`."""
        current = self._session
        return self._ends_at(current) if current and current.number == session else -math.inf

    def on_session_lost(self, hook: Callable[[int], None]) -> Callable[[], None]:
        """See `Group`."""
        self._lost_hooks[hook] = None
        return lambda: self._lost_hooks.pop(hook, None)

    @abstractmethod
    async def _commit(
        self,
        kind: EntryKind,
        data: bytes,
        call: GroupCall,
        session: GroupSession | None,
        sequence: int = 0,
    ) -> GroupReply:
        """Append one entry to the group's log; return the outcome of applying it."""

    async def _acquire(self, acquiring: Awaitable[bool], call: GroupCall) -> None:
        """Wait for a lock. A group whose calls have deadlines limits the wait."""
        await acquiring

    async def _command(self, data: bytes, call: GroupCall) -> bytes:
        while True:
            session = self._check_session() or await self._open(call)
            sequence, sent_at = session.begin(), self._clock.monotonic()
            try:
                response = await self._commit(EntryKind.COMMAND, data, call, session, sequence)
            finally:
                session.end(sequence)
            if response.outcome == CallOutcome.DONE:
                session.confirm(sent_at)
                return response.data
            if response.outcome != CallOutcome.SESSION_UNKNOWN:
                raise IndeterminateError(f"group {self.name}: the command's response was discarded")
            self._lose(session)
            if call.maybe_applied:
                raise IndeterminateError(
                    f"group {self.name}: the session ended before the command got a response"
                )
            if session.users:
                raise self._session_lost(session)
            # The command was not applied and nothing depended on the session: retry in a new one.

    async def _open(self, call: GroupCall) -> GroupSession:
        """Open a session, unless a concurrent call does."""
        await self._acquire(self._opening.acquire(), call)
        try:
            self._session = self._check_session() or await self._open_another(
                GroupCall(call.deadline)
            )
            return self._session
        finally:
            self._opening.release()

    async def _open_another(self, call: GroupCall) -> GroupSession:
        while True:
            sent_at = self._clock.monotonic()
            try:
                response = await self._commit(
                    EntryKind.OPEN_SESSION, str(self._ttl).encode(), call, None
                )
            except IndeterminateError as error:  # An unused session is harmless: it expires.
                raise self._unavailable(str(error)) from error
            if response.outcome == CallOutcome.TOO_MANY_SESSIONS:
                raise OverloadedError(f"group {self.name}: no further session can be opened")
            if response.data.isdigit() and self._clock.monotonic() < sent_at + self._ttl:
                return GroupSession(int(response.data), sent_at, group=call.group)

    def _keep(self, session: GroupSession, user: object) -> int:
        """Keep `session` alive for `user`; return its number."""
        session.users.add(user)
        if not session.is_kept:
            session.is_kept = True
            self._scope.spawn(self._keep_alive(session), name=f"session.{self.name}")
        return session.number

    def _ends_at(self, session: GroupSession) -> float:
        return session.confirmed_at + self._ttl

    def _check_session(self) -> GroupSession | None:
        """Return the session if it is certainly alive; otherwise report it as lost."""
        session = self._session
        if session is not None and session.is_over(self._clock.monotonic(), self._ttl):
            self._lose(session)
        return self._session

    def _lose(self, session: GroupSession) -> None:
        if self._session is not session:
            return
        self._session = None
        if session.users:
            logger.info("session.lost group=%s session=%d", self.name, session.number)
        for hook in list(self._lost_hooks):
            hook(session.number)

    def _lose_current(self) -> None:
        if self._session is not None:
            self._lose(self._session)

    def _session_lost(self, session: GroupSession) -> SessionLostError:
        return SessionLostError(
            f"group {self.name}: session {session.number} is over: no keep-alive was confirmed for "
            f"{self._ttl} s (ConsistentConfig.session_ttl)"
        )

    async def _keep_alive(self, session: GroupSession) -> None:
        """Send keep-alives until the session is lost or closed."""
        while self._check_session() is session:
            now, due_at = self._clock.monotonic(), session.confirmed_at + self._ttl / KEEP_ALIVES
            if now < due_at:
                await asyncio.sleep(due_at - now)
                continue
            with suppress(TimeoutError):
                async with time_limit(self._ends_at(session) - now):
                    await self._renew(session, now)

    async def _renew(self, session: GroupSession, now: float) -> None:
        try:
            response = await self._commit(
                EntryKind.KEEP_SESSION, b"", GroupCall(self._ends_at(session)), session
            )
        except CacheError as error:
            logger.debug("session.no_sign group=%s error=%s", self.name, error)
            await asyncio.sleep(self._retry_interval)
            return
        if response.outcome == CallOutcome.DONE:
            session.confirm(now)
        else:
            self._lose(session)
