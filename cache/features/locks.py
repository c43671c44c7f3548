"""The lock of a key: a record with a lease, a fencing token and a queue of waiters.

The holder starts counting its lease before the store does, so the lease ends on the holder first.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final, Self

from msgspec import Struct
from msgspec.msgpack import Decoder, encode

from cache.errors import CacheError, LockLostError, LockTimeoutError, OverloadedError, RejectedError
from cache.features.backend import Backend
from cache.features.drivers import Timer, is_blocking
from cache.store.addresses import At
from cache.store.operation import Operation, Seconds
from cache.store.rows import Rows
from cache.values.durations import Wait, lease_of, seconds_of

LOCKS: Final = "locks:"

RENEWALS: Final = 3
"""Renewals per lease, so that a failed one can be repeated."""

POLL_SECONDS: Final = 0.1
PLACE_SECONDS: Final = 1.0
"""A waiter looks at the lock this often, and loses its place in the queue if it does not for that long."""

WAITERS_MAX: Final = 1024


class Claim(Struct, array_like=True):
    """A hold of a lock, or a place in its queue."""

    attempt: int
    holder: int
    """The process. With 0, only time ends the claim."""
    until: float
    token: int = 0


class LockState(Struct, array_like=True):
    """The record of a lock."""

    hold: Claim | None = None
    waiters: list[Claim] = []


_decode = Decoder(LockState).decode


def read_lock(rows: Rows, at: At, now: float) -> LockState:
    """Return the state of a lock, without a hold that has ended or waiters at the front that have gone."""

    def counts(claim: Claim) -> bool:
        return claim.until > now and (not claim.holder or rows.is_alive(claim.holder))

    record = rows.records.get(LOCKS + at[0], at[1], now)
    state = LockState() if record is None else _decode(record)
    state.hold = state.hold if state.hold and counts(state.hold) else None
    while state.waiters and not counts(state.waiters[0]):
        del state.waiters[0]
    return state


def write_lock(rows: Rows, at: At, state: LockState) -> None:
    """Store the state of a lock."""
    if claims := [*filter(None, [state.hold]), *state.waiters]:
        rows.records.put(
            LOCKS + at[0], at[1], encode(state), deadline=max(one.until for one in claims)
        )
    else:
        rows.records.remove(LOCKS + at[0], at[1])


class Acquire(Operation[int], frozen=True):
    """Returns the token if the caller gets the lock, or else 0. A caller that `waits` joins the queue."""

    attempt: int
    lease: Seconds
    waits: bool
    is_exclusive = True

    def apply(self, rows: Rows, now: float) -> int:
        state = read_lock(rows, self.at, now)
        place = next((one for one in state.waiters if one.attempt == self.attempt), None)
        if state.hold is None and (not state.waiters or state.waiters[0] is place):
            state.hold = Claim(self.attempt, rows.caller, now + self.lease, rows.new_version(now))
            del state.waiters[:1]
        elif not self.waits or (place and place.until > now + PLACE_SECONDS / 2):
            return 0
        elif place:
            place.until = now + PLACE_SECONDS
        elif len(state.waiters) < WAITERS_MAX:
            state.waiters.append(Claim(self.attempt, rows.caller, now + PLACE_SECONDS))
        else:
            raise OverloadedError(f"{WAITERS_MAX} callers wait for this lock already")
        write_lock(rows, self.at, state)
        return state.hold.token if state.hold and state.hold.attempt == self.attempt else 0


class RenewLock(Operation[bool], frozen=True):
    """Restarts a lease, and returns whether the caller still held the lock."""

    attempt: int
    lease: Seconds
    is_exclusive = True

    def apply(self, rows: Rows, now: float) -> bool:
        state = read_lock(rows, self.at, now)
        if state.hold is None or state.hold.attempt != self.attempt:
            return False
        state.hold.until = now + self.lease
        write_lock(rows, self.at, state)
        return True


class Release(Operation[bool], frozen=True):
    """Ends a hold or a wait, and returns whether the caller still held the lock."""

    attempt: int
    is_exclusive = True

    def apply(self, rows: Rows, now: float) -> bool:
        state = read_lock(rows, self.at, now)
        if was_held := state.hold is not None and state.hold.attempt == self.attempt:
            state.hold = None
        state.waiters = [one for one in state.waiters if one.attempt != self.attempt]
        write_lock(rows, self.at, state)
        if state.hold is None and state.waiters:
            rows.signal(_turn_of(self.at, state.waiters[0].attempt))
        return was_held


class IsLocked(Operation[bool], frozen=True):
    """Returns whether anybody holds the lock."""

    writes = False
    is_exclusive = True

    def apply(self, rows: Rows, now: float) -> bool:
        return read_lock(rows, self.at, now).hold is not None


def _turn_of(at: At, attempt: int) -> At:
    """Return the address at which one waiter is woken, so that a release does not wake them all."""
    return at[0], at[1], at[2] ^ (attempt & 0xFFFFF)


class LockToken(int):
    """A fencing token: each holder of a lock gets a higher one than the holders before it.

    Pass it to the protected resource, which should reject a token lower than the highest it has seen.
    """

    lost: asyncio.Event
    """Set if the lease expires, or another caller acquires the lock, before the release."""

    def __new__(cls, number: int) -> Self:
        """Return a token that is not lost."""
        token = super().__new__(cls, number)
        token.lost = asyncio.Event()
        return token

    def __str__(self) -> str:
        return str(int(self))

    def __repr__(self) -> str:
        return f"<LockToken {int(self)}{' lost' * self.lost.is_set()}>"


class _Hold:
    def __init__(self, attempt: int, token: int, ends_at: float, *, blocks: bool) -> None:
        self.attempt = attempt
        self.token = LockToken(token)
        self.ends_at = ends_at
        self.blocks = blocks
        self.pid = os.getpid()
        self.timer: Timer | None = None


class Lock:
    """The lock of a key, from `Cache.lock`. It is not reentrant.

    It has one holder at a time, and the longest waiter is next. A hold ends with its process, or with its
    lease. A holder that pauses for longer than its lease may go on while another holds the lock. Only the
    fencing token protects the resource then.
    """

    def __init__(
        self, backend: Backend, at: At, name: str, *, lease: Wait, wait: Wait, renew: bool
    ) -> None:
        self._backend = backend
        self._at = at
        self._name = name
        self._lease = lease_of(lease)
        self._wait = seconds_of(wait, longest=math.inf)
        self._renews = renew
        self._held: _Hold | None = None
        self._is_acquiring = False

    def __repr__(self) -> str:
        return f"<{self._name}, {'held' if self._hold else 'not held'}>"

    @property
    def _hold(self) -> _Hold | None:
        return self._held if self._held and self._held.pid == os.getpid() else None

    @property
    def lost(self) -> asyncio.Event:
        """The `token.lost` of this handle's hold; already set if there is none."""
        if self._hold is not None:
            return self._hold.token.lost
        nothing = asyncio.Event()
        nothing.set()
        return nothing

    async def locked(self) -> bool:
        """Return whether any caller holds the lock."""
        return await self._backend.run(IsLocked(self._at))

    async def acquire(self, *, wait: Wait | None = None) -> LockToken:
        """Wait up to `wait`, by default the handle's, for the lock; return its fencing token.

        Unlike `async with`, this method does not renew the lease in the background. Call `renew`.

        Raises:
            LockTimeoutError: other callers held the lock for the whole wait.
            RejectedError: this handle already holds or awaits the lock, or 1,024 callers wait for it.
        """
        return await self._acquire(wait, renews=False)

    async def _acquire(self, wait: Wait | None, *, renews: bool) -> LockToken:
        seconds = self._wait if wait is None else seconds_of(wait, longest=math.inf)
        if self._hold is not None or self._is_acquiring:
            raise RejectedError(
                f"{self._name}: this handle holds it, or waits for it, already; locks are not reentrant,"
                " make another handle with lock()"
            )
        attempt = self._backend.random.getrandbits(63)
        try:
            self._is_acquiring = True
            hold = self._held = await self._wait_for(attempt, seconds)
            self._watch(hold, renews=renews)
        except BaseException:
            self._held = None
            self._backend.send(Release(self._at, attempt))
            raise
        finally:
            self._is_acquiring = False
        return hold.token

    async def _wait_for(self, attempt: int, seconds: float) -> _Hold:
        backend, blocks = self._backend, await is_blocking()
        deadline = backend.monotonic() + seconds
        while True:
            marks: Mapping[At, int] = backend.marks(_turn_of(self._at, attempt))
            asked_at, left = backend.monotonic(), deadline - backend.monotonic()
            if token := await backend.run(Acquire(self._at, attempt, self._lease, left > 0)):
                ends_at = backend.now() + self._lease - (backend.monotonic() - asked_at)
                return _Hold(attempt, token, ends_at, blocks=blocks)
            if left <= 0:
                raise LockTimeoutError(f"{self._name}: held by another caller for wait={seconds} s")
            await backend.wait(marks, min(left, POLL_SECONDS))

    def _watch(self, hold: _Hold, *, renews: bool) -> None:
        """Plan the next renewal, or the check whether the lease has ended."""

        async def check() -> None:
            if renews:
                with suppress(CacheError):
                    await self._renew(hold)
            if self._held is hold and not self._is_lost(hold):
                self._watch(hold, renews=renews)

        left = max(0.0, hold.ends_at - self._backend.now())
        delay = min(left, self._lease / RENEWALS) if renews else left
        hold.timer = self._backend.tasks.later(delay, check, is_blocking=hold.blocks)

    def _is_lost(self, hold: _Hold) -> bool:
        if self._backend.now() >= hold.ends_at:
            hold.token.lost.set()
        return hold.token.lost.is_set()

    async def renew(self) -> None:
        """Restart the lease.

        Raises:
            LockLostError: this handle does not hold the lock any more.
        """
        if self._hold is None:
            raise LockLostError(f"{self._name}: this handle does not hold it")
        await self._renew(self._hold)

    async def _renew(self, hold: _Hold) -> None:
        asked_at = self._backend.now()
        if self._is_lost(hold) or not await self._backend.run(
            RenewLock(self._at, hold.attempt, self._lease)
        ):
            if self._held is hold:
                hold.token.lost.set()
            raise LockLostError(f"{self._name}: the lease expired before it was renewed")
        hold.ends_at = asked_at + self._lease

    async def release(self) -> bool:
        """Release the lock; return False if it was lost or not held. Another holder is never affected."""
        hold, self._held = self._hold, None
        if hold is None:
            return False
        if hold.timer is not None:
            hold.timer.cancel()
        is_lost = self._is_lost(hold)
        try:
            was_held = await self._backend.run(Release(self._at, hold.attempt))
        except BaseException:
            self._backend.send(Release(self._at, hold.attempt))
            raise
        if not was_held:
            hold.token.lost.set()
        return was_held and not is_lost

    @asynccontextmanager
    async def held(self, *, wait: Wait | None = None) -> AsyncIterator[LockToken]:
        """Return a context manager that acts like `async with lock`, with its own `wait`."""
        token = await self._acquire(wait, renews=self._renews)
        async with AsyncExitStack() as block:
            block.push_async_exit(self)
            yield token

    async def __aenter__(self) -> LockToken:
        """Acquire the lock, and renew it in the background if it was made with `renew=True`."""
        return await self._acquire(None, renews=self._renews)

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        """Release the lock.

        Raises:
            LockLostError: the lock was lost while the body ran, and the body raised nothing.
        """
        if (hold := self._hold) is None:
            return  # The body has released the lock.
        with suppress(CacheError):  # The lease then ends the hold.
            await self.release()
        if hold.token.lost.is_set() and error is None:
            raise LockLostError(
                f"{self._name}: the lease expired while the body ran; another may have held the lock"
            )
