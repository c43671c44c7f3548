"""The caller's side of a session with one group: sequence numbers, keep-alives and loss.

A command keeps its sequence number across retries. It is *finished* when its caller has a response or has
abandoned it. Each command carries the number up to which all are finished, and the group does not apply a
late command with such a number.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from cache.clock import Clock
from cache.cluster.scope import Scope
from cache.errors import CacheError, SessionLostError

logger = logging.getLogger(__name__)

KEEP_ALIVES: Final = 3
"""Number of keep-alives per time to live of a session."""


@dataclass(slots=True)
class Session:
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
    is_needed: bool = False
    """Whether a holder or waiter depends on the session now."""

    def is_over(self, now: float, ttl: float) -> bool:
        """Return whether the node must stop using the session.

        The node abandons an idle session when its keep-alive is due, so that no call begins in a session that
        is about to expire.
        """
        is_idle = not self.is_needed and not self.pending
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
    def answered(self) -> int:
        """The sequence number up to which all commands are finished."""
        return next(iter(self.pending), self.sequence + 1) - 1

    def confirm(self, sent_at: float) -> None:
        """Extend the session, because the group confirmed a request that was sent at `sent_at`."""
        self.confirmed_at = max(self.confirmed_at, sent_at)


class SessionKeeper(ABC):
    """Base of both kinds of `Group`: keeps this node's session alive and reports its loss.

    Args:
        name: the group's name.
        ttl: seconds for which a session lives without a command or keep-alive.
        retry_interval: seconds until a failed keep-alive is retried.
    """

    def __init__(
        self, name: str, *, ttl: float, retry_interval: float, clock: Clock, scope: Scope
    ) -> None:
        self.name = name
        self._ttl = ttl
        self._retry_interval = retry_interval
        self._clock = clock
        self._scope = scope
        self._session: Session | None = None
        self._opening = asyncio.Lock()
        """Guards the opening of a session, so that concurrent calls share one."""
        self._lost_hooks: dict[Callable[[int], None], None] = {}

    def rest_session(self) -> None:
        """See `Group`."""
        if self._session is not None:
            self._session.is_needed = False

    def on_session_lost(self, hook: Callable[[int], None]) -> Callable[[], None]:
        """See `Group`."""
        self._lost_hooks[hook] = None
        return lambda: self._lost_hooks.pop(hook, None)

    @abstractmethod
    async def _send_keep_alive(self, session: Session) -> bool:
        """Send one keep-alive; return whether the group still has the session."""

    def _keep(self, session: Session) -> int:
        """Keep `session` alive while it is needed; return its number."""
        session.is_needed = True
        if not session.is_kept:
            session.is_kept = True
            self._scope.spawn(self._keep_alive(session), name=f"session.{self.name}")
        return session.number

    def _ends_at(self, session: Session) -> float:
        return session.confirmed_at + self._ttl

    def _living(self) -> Session | None:
        """Return the session if it is certainly alive; otherwise report it as lost."""
        session = self._session
        if session is not None and session.is_over(self._clock.monotonic(), self._ttl):
            self._lose(session)
        return self._session

    def _lose(self, session: Session) -> None:
        if self._session is not session:
            return
        self._session = None
        if session.is_needed:
            logger.info("session.lost group=%s session=%d", self.name, session.number)
        for hook in list(self._lost_hooks):
            hook(session.number)

    def _session_lost(self, session: Session) -> SessionLostError:
        return SessionLostError(
            f"group {self.name}: session {session.number} is over: no keep-alive was confirmed for "
            f"{self._ttl} s (ConsistentConfig.session_ttl)"
        )

    async def _keep_alive(self, session: Session) -> None:
        """Send keep-alives until the session is lost or closed."""
        while self._living() is session:
            now, due_at = self._clock.monotonic(), session.confirmed_at + self._ttl / KEEP_ALIVES
            if now < due_at:
                await asyncio.sleep(due_at - now)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(self._ends_at(session) - now):
                    await self._renew(session, now)

    async def _renew(self, session: Session, now: float) -> None:
        try:
            is_alive = await self._send_keep_alive(session)
        except CacheError as error:
            logger.debug("session.no_sign group=%s error=%s", self.name, error)
            await asyncio.sleep(self._retry_interval)
            return
        if is_alive:
            session.confirm(now)
        else:
            self._lose(session)
