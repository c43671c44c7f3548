"""The caller side of a Raft group: keeps a session, and retries calls over a `LeaderRoute`.

A call without a response is sent again to the current leader until its deadline. A command keeps its sequence
number, so it takes effect once. A call fails as indeterminate only if it may have been applied.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.raft.calls import CallOutcome
from cache.cluster.raft.directory import request_timeout
from cache.cluster.raft.founding import NO_GROUP
from cache.cluster.raft.messages import (
    CallDatabase,
    CallGroup,
    EntryKind,
    GroupReply,
    GroupRequest,
    QueryGroup,
)
from cache.cluster.raft.route import LeaderRoute, LongPolls
from cache.cluster.raft.sessions import RESPONSES_MAX
from cache.consistent.group import EVERY_SESSION
from cache.consistent.session import GroupCall, GroupSession, SessionKeeper
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    NoQuorumError,
    OperationTimeoutError,
    OverloadedError,
    RejectedError,
    require,
)
from cache.runtime.asyncio_cleanup import time_limit
from cache.runtime.clock import Clock
from cache.runtime.logs import GuardedLogger
from cache.runtime.loop_guard import LoopGuard
from cache.runtime.retries import Backoff
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

COMMANDS_MAX: Final = RESPONSES_MAX // 2
"""Size of one node's sliding window of commands in a group, counted from the oldest unfinished one.

A command shares a window with fewer than twice as many others, so its session can store all their responses.
"""

BACKOFF: Final = Backoff(first=0.02, longest=0.5)

FRAME_BYTES_MIN: Final = 2 * 1024 * 1024
"""Smallest frame limit that holds the largest command, and a message of Raft with its default settings."""

HOLD_MIN: Final = 2.0
"""Minimum time limit of one long poll, in seconds. A network split is noticed only after that limit."""


MakeRequest = Callable[[bytes, float], GroupRequest]
"""Builds the request of one attempt from the group's uuid and the attempt's timeout in seconds."""


class GroupCaller(SessionKeeper):
    """A `Group` that sends its calls to the Raft leader."""

    _unavailable = NoQuorumError

    def __init__(
        self,
        name: str,
        *,
        route: LeaderRoute,
        polls: LongPolls,
        guard: LoopGuard | None,
        config: ClusterConfig,
        clock: Clock,
        rng: Random,
        scope: Scope,
    ) -> None:
        super().__init__(
            name,
            ttl=config.consistent.session_ttl,
            retry_interval=BACKOFF.longest,
            clock=clock,
            scope=scope,
        )
        route.on_given_up(self._lose_current)
        self._route = route
        self._polls = polls
        self._guard = guard
        self._config = config
        self._rng = rng
        self._attempt_timeout = request_timeout(config.consistent)
        self._hold_max = max(HOLD_MIN, self._attempt_timeout)
        self._closed = False
        self._last_group = NO_GROUP
        """The uuid of the group that opened the latest session."""
        self._slots = asyncio.Semaphore(COMMANDS_MAX)
        self._window: deque[GroupCall] = deque()
        """The commands that hold a slot, oldest first."""

    # -- Group -----------------------------------------------------------------------------------

    async def command(self, data: bytes, *, deadline: float | None = None) -> bytes:
        """See `Group`."""
        call = self._begin(deadline)
        if self._slots.locked():
            await self._acquire(self._slots.acquire(), call)
        else:
            await self._slots.acquire()  # A slot is free, so no timer is needed.
        self._window.append(call)
        try:
            return await self._command(data, call)
        finally:
            call.is_finished = True
            while self._window and self._window[0].is_finished:
                self._window.popleft()
                self._slots.release()

    async def query(
        self,
        data: bytes,
        *,
        wait: float = 0.0,
        lease: bool = False,
        is_watch: bool = False,
        deadline: float | None = None,
    ) -> bytes | None:
        """See `Group`."""
        call = self._begin(deadline)
        ends_at = self._clock.monotonic() + wait
        call.deadline += wait
        held_max = self._config.limits.in_flight_max // (4 if is_watch else 2)
        while True:
            hold = min(max(0.0, ends_at - self._clock.monotonic()), self._hold_max)
            if hold and self._polls.count >= held_max:
                # Poll instead, so that keep-alives and other calls still reach the leader's member.
                await asyncio.sleep(min(hold, self._hold_max * self._rng.random()))
                if is_watch and self._clock.monotonic() >= ends_at:
                    return None  # Otherwise watches that began together all poll now.
                hold = 0.0

            def make_request(uuid: bytes, remaining: float, hold: float = hold) -> QueryGroup:
                return QueryGroup(self.name, uuid, data, hold, lease, remaining)

            with self._polls.holding(hold):
                response = await self._call(make_request, call, hold=hold)
            if response.outcome == CallOutcome.DONE:
                return response.data
            if self._clock.monotonic() >= ends_at:
                return None

    async def call_database(
        self, name: str, data: bytes, timeout: float, *, wait: float = 0.0, writes: bool = False
    ) -> bytes:
        """Return the leader's response to a request for the database `name`.

        Args:
            name: that of the application.
            data: the encoded request.
            timeout: seconds for all attempts, not counting `wait`.
            wait: seconds for which the leader may hold the request.
            writes: whether it may change rows. It is then repeated only while it was certainly rejected.
        """
        call = self._begin(self._clock.monotonic() + timeout + wait)

        def make_request(uuid: bytes, remaining: float) -> CallDatabase:
            return CallDatabase(self.name, uuid, name, data, wait, remaining)

        with self._polls.holding(wait):
            return (await self._call(make_request, call, hold=wait, is_single=writes)).data

    async def session(self, user: object = None, *, close_dead: bool = False) -> int:
        """See `Group`. `close_dead` is ignored, because the leader ends sessions."""
        call = self._begin(None)
        return self._keep(self._check_session() or await self._open(call), user)

    async def close(self, timeout: float) -> None:
        """Try to close the session within `timeout` seconds, then stop."""
        session = self._session
        try:
            if session is not None:
                self._lose(session)
                if session.is_kept and timeout > 0:
                    call = GroupCall(self._clock.monotonic() + timeout)
                    await self._commit(EntryKind.CLOSE_SESSION, b"", call, session)
        except CacheError as error:
            logger.info("session.not_closed group=%s error=%s", self.name, error)
        finally:
            self.stop()

    def stop(self) -> None:
        """Prevent further attempts and report the session as lost."""
        self._closed = True
        self._lose_current()

    def _begin(self, deadline: float | None) -> GroupCall:
        if self._guard is not None:
            self._guard.check()
        if self._closed:
            raise ClosedError(f"group {self.name}: this node is closed")
        frame = self._config.limits.frame_bytes_max
        rule = "must be at least 2 MiB for consistent structures on Raft"
        require(frame >= FRAME_BYTES_MIN, "limits.frame_bytes_max", frame, rule)
        now = self._clock.monotonic()
        return GroupCall(now + self._config.operation_timeout if deadline is None else deadline)

    # -- the session -----------------------------------------------------------------------------

    async def _commit(
        self,
        kind: EntryKind,
        data: bytes,
        call: GroupCall,
        session: GroupSession | None,
        sequence: int = 0,
    ) -> GroupReply:
        def make_request(uuid: bytes, remaining: float) -> CallGroup:
            if session is None:
                return CallGroup(self.name, uuid, kind, data, 0, 0, 0, remaining)
            numbers = session.number, sequence, session.finished_through
            return CallGroup(self.name, session.group, kind, data, *numbers, remaining)

        # Only closing continues after the session was reported as lost.
        response = await self._call(
            make_request, call, None if kind is EntryKind.CLOSE_SESSION else session
        )
        if response.outcome == CallOutcome.DONE and call.group != self._route.uuid:
            raise IndeterminateError(f"group {self.name}: it was given up, with all its data")
        return response

    async def _open_another(self, call: GroupCall) -> GroupSession:
        session = await super()._open_another(call)
        if self._last_group not in (NO_GROUP, session.group):  # Session numbers restart.
            for hook in list(self._lost_hooks):
                hook(EVERY_SESSION)
        self._last_group = session.group
        return session

    # -- one call --------------------------------------------------------------------------------

    async def _call(
        self,
        make_request: MakeRequest,
        call: GroupCall,
        session: GroupSession | None = None,
        *,
        hold: float = 0.0,
        is_single: bool = False,
    ) -> GroupReply:
        """Send a request to the current leader, and retry until the group responds or the deadline passes.

        With `is_single`, an attempt has all the remaining time, and none follows an unknown outcome.

        Raises:
            RejectedError: the request was not applied.
            IndeterminateError: the request may be applied, now or later.
        """
        route = self._route
        while True:
            if self._clock.monotonic() >= call.deadline:
                raise self._timeout_error(call)
            if session is not None and self._check_session() is not session:
                return GroupReply(CallOutcome.SESSION_UNKNOWN)
            is_found = await route.find(self._next_timeout(call))
            if is_found and (timeout := self._next_timeout(call)) > 0:
                if is_single:
                    timeout = call.deadline - self._clock.monotonic()
                request, call.group = make_request(route.uuid, timeout), route.uuid
                try:
                    # A hint may be stale, so every other attempt searches for the leader instead.
                    reply = await route.send(
                        request, timeout + hold, follows_hint=call.count % 2 == 0
                    )
                except (IndeterminateError, ClosedError) as error:
                    call.maybe_applied = (
                        call.maybe_applied or is_single or isinstance(request, CallGroup)
                    )
                    logger.debug("group.unanswered group=%s %s", self.name, error)
                except OverloadedError:
                    if not call.maybe_applied:
                        raise
                except RejectedError as error:
                    logger.debug("group.unreachable group=%s %s", self.name, error)
                else:
                    if reply.outcome == CallOutcome.UNKNOWN:
                        call.maybe_applied = True
                    elif reply.outcome not in (CallOutcome.NOT_LEADER, CallOutcome.NO_GROUP):
                        return reply
            if self._closed:
                raise self._closed_error(call)
            if is_single and call.maybe_applied:
                raise IndeterminateError(
                    f"group {self.name}: its leader did not confirm the call: {route.explain_outage()}"
                )
            await self._pause(call)

    def _next_timeout(self, call: GroupCall) -> float:
        """Return the timeout of the next request, in seconds."""
        return min(call.deadline - self._clock.monotonic(), self._attempt_timeout)

    async def _pause(self, call: GroupCall) -> None:
        """Back off before the next attempt; return early when a leader of a later term becomes known."""
        call.count += 1
        pause = BACKOFF.pause(call.count) * self._rng.uniform(0.5, 1.0)
        left = max(0.0, call.deadline - self._clock.monotonic())
        await self._route.await_leader(min(left, pause))

    async def _acquire(self, acquiring: Awaitable[bool], call: GroupCall) -> None:
        try:
            async with time_limit(max(0.0, call.deadline - self._clock.monotonic())):
                await acquiring
        except TimeoutError:
            raise self._timeout_error(call) from None

    # -- errors ----------------------------------------------------------------------------------

    def _timeout_error(self, call: GroupCall) -> CacheError:
        text = f"group {self.name} did not respond in time: {self._route.explain_outage()}"
        return OperationTimeoutError(text) if call.maybe_applied else NoQuorumError(text)

    def _closed_error(self, call: GroupCall) -> CacheError:
        text = f"group {self.name}: this node was closed"
        return IndeterminateError(text) if call.maybe_applied else ClosedError(text)
