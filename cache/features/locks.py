"""The lock of a key: a record with a lease, a fencing token and a queue of waiters.

The holder starts counting its lease before the store does, so the lease ends on the holder first.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, Literal, Self, cast

from msgspec import Struct
from msgspec.msgpack import Decoder, encode

from cache.errors import CacheError, LockLostError, LockTimeoutError, OverloadedError, RejectedError
from cache.features.backend import Backend
from cache.features.drivers import Timer, driving_loop, is_blocking
from cache.features.holders import Holders
from cache.runtime.asyncio_cleanup import time_limit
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

LOOK_SECONDS: Final = 0.01
"""Seconds between two looks at the store's files, while somebody awaits the loss of a lock."""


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
    frees = True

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
    frees = True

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

    def apply(self, rows: Rows, now: float) -> bool:
        return read_lock(rows, self.at, now).hold is not None


def _turn_of(at: At, attempt: int) -> At:
    """Return the address at which one waiter is woken, so that a release does not wake them all."""
    return at[0], at[1], at[2] ^ (attempt & 0xFFFFF)


class LostEvent(asyncio.Event):
    """An event that also looks at the clock, and at the store, whose files may be gone."""

    def __init__(self) -> None:
        super().__init__()
        self.is_intact: Callable[[], bool] | None = None
        self.is_overdue: Callable[[], bool] | None = None
        """Both exist while the lock is held. After a pause, its holder may ask before any timer has run."""

    def __getstate__(self) -> object:
        return vars(self) | {"is_intact": None, "is_overdue": None}  # A copy watches nothing.

    def is_set(self) -> bool:
        if (is_intact := self.is_intact) is not None and not is_intact():
            self.set()
        return super().is_set() or ((is_overdue := self.is_overdue) is not None and is_overdue())

    async def wait(self) -> Literal[True]:
        while not self.is_set():
            with suppress(TimeoutError):
                async with time_limit(LOOK_SECONDS if self.is_intact else None):
                    await super().wait()
        return True


class LockToken(int):
    """A fencing token: each holder of a lock gets a higher one than the holders before it.

    Pass it to the protected resource, which should reject a token lower than the highest it has seen.
    """

    lost: asyncio.Event
    """Set if the lease expires, or another caller can acquire the lock, before the release."""

    def __new__(cls, number: int) -> Self:
        """Return a token that is not lost."""
        token = super().__new__(cls, number)
        token.lost = LostEvent()
        return token

    def __str__(self) -> str:
        return str(int(self))

    def __repr__(self) -> str:
        return f"<LockToken {int(self)}{' lost' * self.lost.is_set()}>"


class _Hold:
    def __init__(self, attempt: int, token: int, ends_at: float, *, blocks: bool) -> None:
        self.attempt = attempt
        self.token = LockToken(token)
        self.lost = cast(LostEvent, self.token.lost)
        self.ends_at = ends_at
        self.blocks = blocks
        self.is_released = False
        self.timer: Timer | None = None


def _caller() -> object:
    return threading.get_ident() if driving_loop() is None else asyncio.current_task()


class Lock:
    """The lock of a key, from `Cache.lock`. It is not reentrant.

    Tasks may share it, and one task may release what another acquired.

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
        self._holders: Holders[_Hold] = Holders()

    def __repr__(self) -> str:
        return f"<{self._name}, {'held' if self._holders.find(None) else 'not held'}>"

    @property
    def lost(self) -> asyncio.Event:
        """The `token.lost` of the hold that `release` would end; already set if there is none."""
        if (hold := self._holders.find(_caller())) is not None:
            return hold.token.lost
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
            RejectedError: this task already holds the lock through this handle, or 1,024 callers wait for it.
        """
        return await self._acquire(wait, renews=False)

    async def _acquire(self, wait: Wait | None, *, renews: bool) -> LockToken:
        seconds = self._wait if wait is None else seconds_of(wait, longest=math.inf)
        if (caller := _caller()) in self._holders:
            raise RejectedError(
                f"{self._name}: this task has acquired it through this handle already; locks are not"
                " reentrant, so release it first"
            )
        attempt = self._backend.random.getrandbits(63)
        try:
            hold = await self._wait_for(attempt, seconds)
            self._holders.add(caller, hold)
            self._watch(hold, renews=renews)
        except BaseException:
            self._holders.take_own(caller)
            self._backend.send(Release(self._at, attempt))
            raise
        return hold.token

    async def _wait_for(self, attempt: int, seconds: float) -> _Hold:
        backend, blocks = self._backend, await is_blocking()
        deadline = backend.monotonic() + seconds
        while True:
            marks: Mapping[At, int] = backend.marks(_turn_of(self._at, attempt))
            asked_at, left = backend.monotonic(), deadline - backend.monotonic()
            era = backend.era(self._at)
            token = await backend.run(Acquire(self._at, attempt, self._lease, left > 0))
            while token and era != (later := backend.era(self._at)):  # Files have opened or gone.
                era = later
                token *= await backend.run(RenewLock(self._at, attempt, self._lease))
            if token:
                ends_at = backend.now() + self._lease - (backend.monotonic() - asked_at)
                hold = _Hold(attempt, token, ends_at, blocks=blocks)
                hold.lost.is_overdue = partial(self._is_overdue, hold)
                if era is not None:
                    hold.lost.is_intact = partial(self._is_in, era)
                return hold
            if left <= 0:
                raise LockTimeoutError(f"{self._name}: held by another caller for wait={seconds} s")
            await backend.wait(marks, min(left, POLL_SECONDS))

    def _is_in(self, era: object) -> bool:
        return self._backend.era(self._at) == era

    def _watch(self, hold: _Hold, *, renews: bool) -> None:
        """Plan the next renewal, or the check whether the lease has ended."""

        async def check() -> None:
            if renews:
                with suppress(CacheError):
                    await self._renew(hold)
            if not hold.is_released and not self._is_lost(hold):
                self._watch(hold, renews=renews)

        left = max(0.0, hold.ends_at - self._backend.now())
        delay = min(left, self._lease / RENEWALS) if renews else left
        hold.timer = self._backend.tasks.later(delay, check, is_blocking=hold.blocks)

    def _is_overdue(self, hold: _Hold) -> bool:
        return self._backend.now() >= hold.ends_at

    def _is_lost(self, hold: _Hold) -> bool:
        if self._is_overdue(hold):
            hold.token.lost.set()
        return hold.token.lost.is_set()

    async def renew(self) -> None:
        """Restart the lease.

        Raises:
            LockLostError: this handle does not hold the lock any more.
        """
        if (hold := self._holders.find(_caller())) is None:
            raise LockLostError(f"{self._name}: this handle does not hold it")
        await self._renew(hold)

    async def _renew(self, hold: _Hold) -> None:
        asked_at = self._backend.now()
        if self._is_lost(hold) or not await self._backend.run(
            RenewLock(self._at, hold.attempt, self._lease)
        ):
            if not hold.is_released:
                hold.token.lost.set()
            raise LockLostError(f"{self._name}: the lease expired before it was renewed")
        hold.ends_at = asked_at + self._lease

    async def release(self) -> bool:
        """Release this task's hold, or else the handle's oldest; return False if it was lost or not held."""
        hold = self._holders.take(_caller())
        return hold is not None and await self._release(hold)

    async def _release(self, hold: _Hold) -> bool:
        hold.is_released, hold.lost.is_intact, hold.lost.is_overdue = True, None, None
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
        caller, token = _caller(), await self._acquire(wait, renews=self._renews)
        try:
            yield token
        except BaseException as error:
            await self._leave(self._holders.take_own(caller), error)
            raise
        await self._leave(self._holders.take_own(caller), None)

    async def __aenter__(self) -> LockToken:
        """Acquire the lock, and renew it in the background if it was made with `renew=True`."""
        token = await self._acquire(None, renews=self._renews)
        self._holders.begin_block(_caller())
        return token

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        """Release the lock.

        Raises:
            LockLostError: the lock was lost while the body ran, and the body raised nothing.
        """
        await self._leave(self._holders.end_block(_caller()), error)

    async def _leave(self, hold: _Hold | None, error: object) -> None:
        if hold is None:
            return  # The body has released the lock.
        with suppress(CacheError):  # The lease then ends the hold.
            await self._release(hold)
        if hold.token.lost.is_set() and error is None:
            raise LockLostError(
                f"{self._name}: the lease expired while the body ran; another may have held the lock"
            )
