"""The holder's side of `DistributedLock`, the cluster-wide lock of a key.

The holder starts counting its lease before the owner does: from when it sent the successful request, plus the
seconds that the request waited on the owner. So the lease expires on the holder first, however long the
messages took, provided that both clocks run at approximately the same speed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from types import TracebackType
from typing import Final

from cache.cluster.locks.messages import (
    LOCK_FREE,
    LOCK_FULL,
    LOCK_HELD,
    POLL_SECONDS,
    AcquireLock,
    CheckLock,
    LockTurn,
    ReleaseLock,
    RenewLock,
)
from cache.cluster.routing.access import MapAccess
from cache.durations import Wait, lease_of, seconds_of
from cache.errors import (
    CacheError,
    LockLostError,
    LockTimeoutError,
    OverloadedError,
    RejectedError,
)
from cache.features.locks import LockToken
from cache.keys import Key
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

RENEWALS: Final = 3
"""Renewals per lease, so that a failed one can be repeated."""

RELEASE_PAUSE: Final = 1.0
"""Seconds between the retries of a failed release. Some errors, such as a lost quorum, come at once."""


class _Hold:
    """A successful acquisition: its token, and when its lease expires."""

    def __init__(self, attempt: bytes, token: LockToken) -> None:
        self.attempt = attempt
        self.token = token
        self.ends_at = 0.0
        self.renewing: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    def extend(self, ends_at: float, now: float) -> None:
        """Extend the lease to `ends_at`, an instant of this member's clock."""
        self.ends_at = ends_at
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(ends_at - now, self.token.lost.set)

    def end(self) -> None:
        """Stop the expiry timer and the renewals."""
        if self._timer is not None:
            self._timer.cancel()
        if self.renewing is not None:
            self.renewing.cancel()


class DistributedLock:
    """The lock of a key, from `DistributedMap.lock`. It is not reentrant.

    Guarantees:
        Consistency: while the members can reach each other, at most one holder at a time, even when owners
            die and partitions move. The longest waiter is next. If the lock is free just after a change of
            owner, the first request to reach the new owner wins; otherwise the old order holds.
        An ack means: the lease is in memory on every replica of the key that the table lists (or on
            `write_quorum`), and the token is higher than that of every earlier holder.
        Under partition: **each side with `member_quorum` members may grant the lock to one holder.** Only
            the token protects: the resource must reject a token lower than the highest it has seen. After
            the split the later holder keeps the lock, and the other's next renewal reports it lost. Wall
            clocks decide which side's tokens are higher; within one millisecond they may be equal.
        Under pause: a holder that pauses for longer than its lease may continue while another holds the
            lock. `token.lost` is set when it resumes. Until then, only the token protects.
        Clocks: leases need clocks of approximately equal speed. Tokens rise regardless of wall clocks while
            a replica of the lock survives. If none does, or after `tombstone_lifetime` without use, they
            rise if the members' wall clocks differ by less than the time that has passed.
        Loss is reported by: `token.lost`, `lost`, and `LockLostError` on leaving `async with`. Losing all
            replicas of a partition at once frees its locks, and increments the counter `partitions.lost`.
        Tested by: tests/integration/structures/test_locks.py.

    If a holder dies, the lock stays held until the lease expires, plus half a second for differences between
    clocks and replicas. It is not freed sooner, because a member that is declared dead may still be running.
    """

    def __init__(
        self, access: MapAccess, key: Key, *, lease: Wait, wait: Wait, renew: bool
    ) -> None:
        self._lease = lease_of(lease)
        self._wait = seconds_of(wait, longest=math.inf)
        self._access = access
        self._router = access.router
        self._clock = access.router.clock
        self._key, self._partition = access.locate(key)
        self._name = f"lock of {key!r} in map {access.name!r}"
        self._renews = renew
        self._hold: _Hold | None = None
        self._acquiring = False

    def __repr__(self) -> str:
        return f"<DistributedLock {self._name} {'held' if self._hold else 'not held'}>"

    @property
    def lost(self) -> asyncio.Event:
        """The `token.lost` of this handle's hold; already set if there is none."""
        if self._hold is not None:
            return self._hold.token.lost
        nothing = asyncio.Event()
        nothing.set()
        return nothing

    # -- acquiring ---------------------------------------------------------------------------------

    async def acquire(self, *, wait: Wait | None = None) -> LockToken:
        """Wait up to `wait`, by default the handle's, for the lock; return its fencing token.

        Unlike `async with`, this method does not renew the lease in the background. Call `renew`.

        Raises:
            LockTimeoutError: other callers held the lock for the whole wait.
            OverloadedError: the owner has too many waiters (`limits.lock_waiters_max`).
            RejectedError: the owner was unreachable, or this handle already holds or awaits the lock. Locks
                are not reentrant, so a second handle would wait for the first.
            IndeterminateError: the owner did not respond. The caller does not hold the lock, but the owner
                may have granted it, and may keep other callers waiting until the lease expires.
        """
        wait = self._wait if wait is None else seconds_of(wait, longest=math.inf)
        if self._hold is not None or self._acquiring:
            raise RejectedError(
                f"{self._name}: this handle holds it, or waits for it, already; locks are not reentrant, "
                "make another handle with map.lock"
            )
        self._acquiring = True
        attempt = self._access.router.operations.token()
        try:
            hold = await self._wait_for(attempt, wait)
        except BaseException:
            # The attempt may be queued, or may even hold the lock if the response was lost.
            self._send_release(attempt)
            raise
        finally:
            self._acquiring = False
        self._hold = hold
        return hold.token

    async def _wait_for(self, attempt: bytes, wait: float) -> _Hold:
        if self._router.pacer.must_wait():
            await self._router.pacer.wait()
        began_at = self._clock.monotonic()
        while True:
            reply, sent_at = await self._request(attempt, began_at, wait)
            now = self._clock.monotonic()
            if reply.turn == LOCK_HELD:
                ends_at = sent_at + reply.kept + self._lease
                if now < ends_at:
                    hold = _Hold(attempt, LockToken(reply.token))
                    hold.extend(ends_at, now)
                    return hold
            elif reply.turn == LOCK_FULL:
                raise OverloadedError(
                    f"{self._name}: its owner has too many waiters (limits.lock_waiters_max)"
                )
            if now >= began_at + wait:
                raise LockTimeoutError(f"{self._name}: held by another caller for wait={wait} s")

    async def _request(
        self, attempt: bytes, began_at: float, wait: float
    ) -> tuple[LockTurn, float]:
        """Request the lock, retrying if the owner dies; return the response and the time of sending."""
        timeout = self._router.config.operation_timeout

        def request() -> AcquireLock:
            waited = self._clock.monotonic() - began_at
            left = max(0.0, wait - waited)
            return AcquireLock(
                self._access.name, self._partition, self._key, attempt, self._lease, left, waited
            )

        deadline = max(began_at + wait, self._clock.monotonic() + timeout)
        reply, sent_at = await self._router.call_idempotent(
            self._partition, request, POLL_SECONDS + timeout, deadline
        )
        assert isinstance(reply, LockTurn)
        return reply, sent_at

    async def locked(self) -> bool:
        """Return whether any caller holds the lock."""
        request = CheckLock(self._access.name, self._partition, self._key)
        reply = await self._router.call_owner(self._partition, request)
        assert isinstance(reply, LockTurn)
        return reply.turn == LOCK_HELD

    # -- renewing ----------------------------------------------------------------------------------

    async def renew(self) -> None:
        """Restart the lease.

        Raises:
            LockLostError: this handle does not hold the lock any more.
            RejectedError: the owner was unreachable. The current lease stays valid until it expires.
            IndeterminateError: the owner did not respond. Rely on the current lease only.
        """
        hold = self._require_held()
        timeout = self._router.config.operation_timeout
        request = RenewLock(
            self._access.name, self._partition, self._key, hold.attempt, self._lease
        )
        deadline = min(hold.ends_at, self._clock.monotonic() + timeout)
        reply, sent_at = await self._router.call_idempotent(
            self._partition, lambda: request, timeout, deadline
        )
        assert isinstance(reply, LockTurn)
        now = self._clock.monotonic()
        if reply.turn != LOCK_HELD or hold.token.lost.is_set() or now >= sent_at + self._lease:
            hold.token.lost.set()
            raise LockLostError(f"{self._name}: the lease expired before it was renewed")
        hold.extend(sent_at + self._lease, now)

    def _require_held(self) -> _Hold:
        hold = self._hold
        if hold is None:
            raise LockLostError(f"{self._name}: this handle does not hold it")
        if self._clock.monotonic() >= hold.ends_at:
            hold.token.lost.set()
        if hold.token.lost.is_set():
            raise LockLostError(f"{self._name}: the lease has expired")
        return hold

    async def _keep(self, hold: _Hold) -> None:
        """Renew the lease for as long as the lock is held.

        The interval counts from the start of a renewal, so a timeout does not add to the pause after it.
        """
        began_at = self._clock.monotonic()
        while not hold.token.lost.is_set():
            due_at = began_at + self._lease / RENEWALS
            await asyncio.sleep(max(0.0, due_at - self._clock.monotonic()))
            began_at = self._clock.monotonic()
            try:
                await self.renew()
            except CacheError as error:
                logger.debug("lock.not_renewed lock=%s error=%s", self._name, error)

    # -- releasing ---------------------------------------------------------------------------------

    async def release(self) -> bool:
        """Release the lock; return False if it was lost or not held. Another holder is never affected.

        A release that fails is retried in the background, until the lease expires or the cache closes.

        Raises:
            UnavailableError: the owner was unreachable.
            IndeterminateError: the owner did not respond.
        """
        hold, self._hold = self._hold, None
        if hold is None:
            return False
        hold.end()
        in_time = not hold.token.lost.is_set() and self._clock.monotonic() < hold.ends_at
        if not in_time:
            hold.token.lost.set()
        try:
            reply = await self._request_release(hold)
        except asyncio.CancelledError:
            self._send_release(hold.attempt)
            raise
        except CacheError:
            self._router.site.scope.spawn_if_open(self._retry_release(hold), name="lock.release")
            raise
        if reply.turn != LOCK_FREE:
            hold.token.lost.set()
        return in_time and reply.turn == LOCK_FREE

    async def _request_release(self, hold: _Hold) -> LockTurn:
        timeout = self._router.config.operation_timeout
        deadline = self._clock.monotonic() + timeout
        reply, _ = await self._router.call_idempotent(
            self._partition, lambda: self._release(hold.attempt), timeout, deadline
        )
        assert isinstance(reply, LockTurn)
        return reply

    async def _retry_release(self, hold: _Hold) -> None:
        """Retry a failed release until the lease expires, because even a full stop keeps the lock held."""
        while self._clock.monotonic() < hold.ends_at:
            await asyncio.sleep(RELEASE_PAUSE)
            with suppress(CacheError):
                await self._request_release(hold)
                return

    def _release(self, attempt: bytes) -> ReleaseLock:
        return ReleaseLock(self._access.name, self._partition, self._key, attempt)

    def _send_release(self, attempt: bytes) -> None:
        release = self._release(attempt)
        self._router.notify_owner(self._partition, release, retry=release)

    @asynccontextmanager
    async def held(self, *, wait: Wait | None = None) -> AsyncIterator[LockToken]:
        """Return a context manager that acts like `async with lock`, with its own `wait`."""
        token = await self._enter(wait)
        async with AsyncExitStack() as block:
            block.push_async_exit(self)
            yield token

    async def __aenter__(self) -> LockToken:
        """Acquire the lock, and renew it in the background if it was made with `renew=True`."""
        return await self._enter(None)

    async def _enter(self, wait: Wait | None) -> LockToken:
        token = await self.acquire(wait=wait)
        hold = self._hold
        assert hold is not None, "just acquired"
        if self._renews:
            scope = self._router.site.scope
            hold.renewing = scope.spawn(self._keep(hold), name="lock.renew")
        return token

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release the lock.

        Raises:
            LockLostError: the lock was lost while the body ran, and the body raised nothing.
        """
        hold = self._hold
        if hold is None:
            return  # The body released the lock.
        if isinstance(error, asyncio.CancelledError):
            self._hold = None
            hold.end()
            self._send_release(hold.attempt)
            return
        try:
            released = await self.release()
        except CacheError as failure:
            logger.debug("lock.not_released lock=%s error=%s", self._name, failure)
            released = not hold.token.lost.is_set()  # The release continues in the background.
        if not released and error is None:
            raise LockLostError(
                f"{self._name}: the lease expired while the body ran; another may have held the lock"
            )
