"""Acquiring, renewing and releasing: the code that locks, semaphores and elections share.

Each acquire request has its own *owner* number. Several tasks can therefore share a handle, and a caller
that lost a response can withdraw its request without knowing whether it is queued or granted.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import Final, cast

from cache.consistent.access import GroupAccess, error_of
from cache.consistent.state.commands import (
    AcquirePermits,
    AwaitGrant,
    CommandFailure,
    CommandResponse,
    Ended,
    GroupResult,
    PermitsGranted,
    Queued,
    ReleasePermits,
    RenewPermits,
    StructureKind,
    Withdraw,
)
from cache.errors import (
    CacheError,
    ConfigError,
    LockLostError,
    LockTimeoutError,
    RejectedError,
    SessionLostError,
)
from cache.features.locks import LockToken, LostEvent
from cache.runtime.logs import GuardedLogger
from cache.runtime.threads import running_loop
from cache.values.durations import Wait, lease_of, seconds_of

logger = GuardedLogger(__name__)

WITHDRAW_TIMEOUT: Final = 0.25
"""Seconds that a caller whose wait timed out spends on withdrawing its request."""

BLOCKED_THREAD: Final[ContextVar[object]] = ContextVar("blocked_thread", default=None)
"""The thread for which a task makes a call. It then owns the holds, in place of that task."""


def _caller() -> object:
    return BLOCKED_THREAD.get() or (running_loop() and asyncio.current_task())


class Hold:
    """A granted acquire request of this node."""

    def __init__(self, owner: int, session: int, token: LockToken, access: GroupAccess) -> None:
        self.owner = owner
        self.session = session
        self.token = token
        self.depth = 1
        self.caller = _caller()
        self._lease_end = math.inf
        self._lost = cast(LostEvent, token.lost)
        self._lost.is_overdue = self._is_overdue
        self.error: CacheError | None = None
        """The reason why the hold was lost; None while it lasts."""
        self._label = access.label
        self._context = access.context
        self._timer: asyncio.TimerHandle | None = None

    def _is_overdue(self) -> bool:
        ends_at = min(self._lease_end, self._context.group.session_ends_at(self.session))
        return self._context.clock.monotonic() >= ends_at

    def lose(self) -> None:
        """Mark the hold as lost together with its session."""
        self._lose(
            SessionLostError(
                f"{self._label}: session {self.session} of this node ended while it was held; another may "
                "have it"
            )
        )

    def end_lease(self) -> None:
        """Mark the hold as lost because its lease expired."""
        self._lose(LockLostError(f"{self._label}: its lease expired; another caller may hold it"))

    def _lose(self, error: CacheError) -> None:
        if self.error is None:
            self.error = error
            self.token.lost.set()
            self._context.stop_notifying(self)

    def extend(self, seconds: float) -> None:
        """Let the lease expire in `seconds`, or at once if the response took longer than the lease."""
        self._cancel_timer()
        self._lease_end = self._context.clock.monotonic() + seconds
        if seconds > 0:
            self._timer = asyncio.get_running_loop().call_later(seconds, self.end_lease)
        else:
            self.end_lease()

    def stop(self) -> None:
        """Stop watching the lease, because the hold is being released."""
        self._lost.is_overdue = None
        self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class _Attempt:
    """An acquire request in progress. While `is_open`, the group may have it."""

    def __init__(self, owner: int) -> None:
        self.owner = owner
        self.is_open = True


class Acquirer:
    """The acquire requests and holds of one handle of a lock, semaphore or election.

    Args:
        lease: time on the group's clock until a grant expires unless renewed; None: it lasts with the
            session.
    """

    def __init__(
        self,
        access: GroupAccess,
        kind: StructureKind,
        *,
        capacity: int = 1,
        lease: Wait | None = None,
        reentrant: bool = False,
    ) -> None:
        self._access = access
        self._context = access.context
        self._kind = kind
        self._capacity = capacity
        self._lease = 0.0 if lease is None else lease_of(lease)
        self._reentrant = reentrant
        self._holds: dict[int, Hold] = {}
        """The holds by owner number, oldest first."""

    # -- acquiring -------------------------------------------------------------------------------

    async def acquire(self, *, wait: Wait, permits: int = 1, value: bytes = b"") -> LockToken:
        """Wait for a grant; return its fencing token. See `ConsistentLock.acquire`."""
        seconds = seconds_of(wait)
        mine = self._of_this_task()
        if mine is not None and mine.error is not None and not self._reentrant:
            mine = None  # The hold is lost, so this task would not wait for itself.
        if mine is not None and self._kind is not StructureKind.SEMAPHORE:
            return self._reenter(mine)
        attempt = _Attempt(self._context.next_owner())
        command = AcquirePermits(
            self._access.name,
            self._kind,
            attempt.owner,
            self._capacity,
            permits,
            seconds > 0,
            self._lease,
            value,
        )
        with self._context.needing_session():
            # A queued request detects a dead holder while it waits.
            await self._context.group.session(self._context, close_dead=seconds <= 0)
            try:
                return await self._request(command, attempt, seconds)
            except BaseException:
                if attempt.is_open:
                    self._context.settle(Withdraw(self._access.name, self._kind, attempt.owner))
                raise

    def _of_this_task(self) -> Hold | None:
        caller = _caller()
        return next(
            (hold for hold in reversed(self._holds.values()) if hold.caller is caller), None
        )

    def _reenter(self, hold: Hold) -> LockToken:
        if not self._reentrant:
            raise RejectedError(
                f"{self._access.label}: this task holds it through this handle, and would wait for itself; "
                "pass reentrant=True to allow that"
            )
        if hold.error is not None:
            raise hold.error
        hold.depth += 1
        return hold.token

    async def _request(
        self, command: AcquirePermits, attempt: _Attempt, seconds: float
    ) -> LockToken:
        began_at = self._access.clock.monotonic()
        try:
            response: CommandResponse = await self._access.send(command)
        except RejectedError:
            attempt.is_open = False  # Not applied.
            raise
        if isinstance(response, Queued | PermitsGranted):
            await self._require_session(response.session)
        if isinstance(response, Queued):
            response = await self._wait(attempt, response.session, began_at + seconds)
            if isinstance(response, PermitsGranted) and self._lease:
                # The time of the grant is unknown, so renew the lease and count it from now.
                began_at = self._access.clock.monotonic()
                if not await self._renewed(attempt.owner, response.token):
                    response = Ended()
        if isinstance(response, PermitsGranted):
            return self._granted(response, attempt, began_at)
        attempt.is_open = False
        if isinstance(response, CommandFailure):
            raise error_of(self._access.label, response)
        if self._lease:
            raise LockLostError(
                f"{self._access.label}: its lease expired before the grant was known"
            )
        raise SessionLostError(f"{self._access.label}: the session ended during the acquire")

    async def _require_session(self, session: int) -> None:
        """Keep the request's session alive. It may have replaced one that was lost during the call."""
        generation = self._context.generation
        await self._context.group.session(self._context)
        self._access.require_session(session, generation)

    async def _wait(self, attempt: _Attempt, session: int, deadline: float) -> CommandResponse:
        """Return the grant of a queued request, or `Ended`."""
        query = AwaitGrant(self._access.name, self._kind, session, attempt.owner)
        left = deadline - self._access.clock.monotonic()
        response = await self._access.await_response(query, CommandResponse, left, session=session)
        if response is None:
            with suppress(CacheError):  # `acquire` repeats it in the background.
                command = Withdraw(self._access.name, self._kind, attempt.owner)
                await self._access.apply(command, GroupResult, deadline=deadline + WITHDRAW_TIMEOUT)
                attempt.is_open = False
            raise LockTimeoutError(f"{self._access.label}: others held it for the whole wait")
        return response

    def _granted(self, response: PermitsGranted, attempt: _Attempt, began_at: float) -> LockToken:
        token = LockToken(response.token)
        hold = Hold(attempt.owner, response.session, token, self._access)
        self._context.depend(hold)
        if hold.error is None and self._lease:
            hold.extend(began_at + self._lease - self._access.clock.monotonic())
        if hold.error is not None:
            raise hold.error
        self._holds[attempt.owner] = hold
        return token

    # -- renewing --------------------------------------------------------------------------------

    async def renew(self, token: LockToken | None = None) -> None:
        """Restart the lease. See `ConsistentLock.renew`."""
        hold = self._find(token)
        if not self._lease:
            raise ConfigError(f"{self._access.label}: it has no lease, and lasts with the session")
        began_at = self._access.clock.monotonic()
        if hold.error is None and not await self._renewed(hold.owner, hold.token):
            hold.end_lease()
        if hold.error is None:
            hold.extend(began_at + self._lease - self._access.clock.monotonic())
        if hold.error is not None:
            raise hold.error

    async def _renewed(self, owner: int, token: int) -> bool:
        command = RenewPermits(self._access.name, self._kind, owner, int(token))
        return (await self._access.apply(command, GroupResult)).done

    @property
    def lost(self) -> asyncio.Event:
        """The `lost` event of this task's hold, or else of the latest one; already set without a hold."""
        if self._holds:
            return self._find(None).token.lost
        nothing = asyncio.Event()
        nothing.set()
        return nothing

    # -- releasing -------------------------------------------------------------------------------

    async def release(self, token: LockToken | None = None) -> None:
        """Release a hold. See `ConsistentLock.release`."""
        hold = self._find(token)
        if hold.depth > 1 and hold.error is None:
            hold.depth -= 1
            return
        with self._releasing(hold) as command:
            await self._give_back(hold, command)

    @contextmanager
    def _releasing(self, hold: Hold) -> Iterator[ReleasePermits]:
        """Remove `hold` from this handle, and yield the command that releases it."""
        hold.stop()
        del self._holds[hold.owner]
        try:
            with self._context.needing_session():
                yield ReleasePermits(self._access.name, self._kind, hold.owner, int(hold.token))
        finally:
            # This comes last, because the command may discover a lost session.
            self._context.stop_notifying(hold)

    async def _give_back(self, hold: Hold, command: ReleasePermits) -> None:
        if isinstance(hold.error, SessionLostError):
            raise hold.error
        try:
            released = await self._access.apply(command, GroupResult)
        except SessionLostError:
            hold.lose()
            raise
        except BaseException as error:
            self._context.settle(command)
            if hold.error is not None and isinstance(error, RejectedError):
                raise hold.error from error
            raise
        if not released.done:
            hold.end_lease()
        if hold.error is not None:
            raise hold.error

    @asynccontextmanager
    async def held(
        self, *, wait: Wait, permits: int = 1, value: bytes = b""
    ) -> AsyncIterator[LockToken]:
        """Hold a grant during an `async with` block. See `ConsistentLock.held`."""
        token = await self.acquire(wait=wait, permits=permits, value=value)
        try:
            yield token
        except asyncio.CancelledError:
            self._abandon(token)
            raise
        except BaseException:
            await self._release_quietly(token)
            raise
        if (error := await self._release_quietly(token)) is not None:
            raise error

    def _abandon(self, token: LockToken) -> None:
        """Release the hold of `token` in the background."""
        hold = self._held_by(token)
        if hold is None:
            return
        if hold.depth > 1:
            hold.depth -= 1
            return
        with self._releasing(hold) as command:
            self._context.settle(command)

    async def _release_quietly(self, token: LockToken) -> CacheError | None:
        """Release the hold unless the block did; return the error if the hold was lost."""
        if self._held_by(token) is None:
            return None
        try:
            await self.release(token)
        except (SessionLostError, LockLostError) as error:
            return error
        except CacheError as error:
            logger.debug("consistent.not_released %s error=%s", self._access.label, error)
        return None

    def _held_by(self, token: LockToken | None) -> Hold | None:
        # If this task has lost its hold, the latest one may belong to another task.
        if token is None and (own := self._of_this_task()) is not None:
            return own
        holds = reversed(self._holds.values())
        return next((hold for hold in holds if token is None or hold.token is token), None)

    def _find(self, token: LockToken | None) -> Hold:
        hold = self._held_by(token)
        if hold is None:
            raise LockLostError(f"{self._access.label}: this handle does not hold it")
        return hold
