"""A `RedisSession` has the connections and loads of one event loop, or those of all blocking callers."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from cache.backends.redis.clients import Async, Blocking
from cache.backends.redis.layout import KeyLayout
from cache.backends.redis.routing import RedisRouter
from cache.backends.redis.target import RedisTarget
from cache.features.breaker import Breaker, in_thread
from cache.features.drivers import Tasks, driving_loop
from cache.runtime.asyncio_cleanup import cancel_and_wait
from cache.runtime.forks import watch

RELEASE_TIMEOUT: Final = 1.0
"""Seconds that `close` waits for a loop to release leases. Other processes would wait until those expire."""

Loop = asyncio.AbstractEventLoop | None
Release = Callable[[], Coroutine[Any, Any, None]]


class RedisSession:
    """The connections of a cache on `loop`, and the leases of its loads. None stands for blocking callers."""

    def __init__(
        self, loop: Loop, target: RedisTarget, layout: KeyLayout, breaker: Breaker
    ) -> None:
        self.loop = loop
        self.router = RedisRouter(Blocking() if loop is None else Async(), target, layout, breaker)
        self.tasks = Tasks()
        """Renews the leases."""
        self.leases: dict[int, Release] = {}
        """Ends the lease that each attempt may hold."""
        self._releases: set[asyncio.Task[None]] = set()

    def release_soon(self, release: Release) -> None:
        """End a lease without making the caller wait."""
        if self.loop is None:
            self.tasks.later(0, release, is_blocking=True)
        elif self.loop is driving_loop():  # The garbage collector ends the loads of a closed loop.
            task = self.tasks.spawn(release(), "cache.load.end")
            self._releases.add(task)
            task.add_done_callback(self._releases.discard)

    async def close(self) -> None:
        """Release the leases, and close the connections. Idempotent."""
        try:
            if self.loop is None:
                for release in self.leases.copy().values():
                    await release()
                return
            # Another thread has closed the cache, or a load has outlived its cancellation.
            for release in self.leases.copy().values():
                self.release_soon(release)
            if self._releases:
                await asyncio.wait(self._releases, timeout=RELEASE_TIMEOUT)
                await cancel_and_wait(self._releases)
            await self.tasks.cancel()
        finally:
            await self.router.owners.close()


_all: Final[WeakKeyDictionary[Sessions, None]] = WeakKeyDictionary()


class Sessions:
    """The sessions of one cache. Each begins with its first call, and a loop's ends with that loop."""

    def __init__(self, target: RedisTarget, layout: KeyLayout) -> None:
        self._target = target
        self._layout = layout
        self._breaker = self._new_breaker()
        self._open: dict[Loop, tuple[RedisSession, AsyncGenerator[None, None] | None]] = {}
        self._inherited: list[object] = []
        watch(self, Sessions._in_child)
        _all[self] = None

    def _in_child(self) -> None:
        # They stay referenced, because their finalizers would change the selector of the parent's loop.
        self._inherited.append(self._open)
        self._open, self._breaker = {}, self._new_breaker()

    def _new_breaker(self) -> Breaker:
        return Breaker(self._target.operation_timeout, time.monotonic, in_thread)

    def here(self) -> RedisSession:
        """Return the caller's session."""
        loop = driving_loop()
        if (found := self._open.get(loop)) is not None:
            return found[0]
        for other in self._open.copy():
            if other is not None and other.is_closed():
                self._open.pop(other, None)
        session, life = RedisSession(loop, self._target, self._layout, self._breaker), None
        if loop is not None:
            life = _life(session)
            with suppress(StopIteration):
                life.asend(None).send(None)
        return self._open.setdefault(loop, (session, life))[0]

    def holding(self, attempt: int) -> RedisSession | None:
        """Return the session in which an attempt may hold a lease, if it is one of this process."""
        sessions = (session for session, _ in self._open.copy().values())
        return next((one for one in sessions if attempt in one.leases), None)

    def is_held_here(self, attempt: int) -> bool:
        """Return whether an attempt may hold a lease through any cache that this process has opened."""
        return any((one := reference()) and one.holding(attempt) for reference in _all.keyrefs())

    async def close(self) -> None:
        """End all sessions. Those of other loops end on those loops, soon afterwards."""
        ended, self._open = self._open, {}
        self._breaker.parts.clear()
        here = driving_loop()
        for loop, (session, life) in ended.items():
            if life is None:
                if here is not None:
                    session.leases.clear()  # A release would block this loop. They expire.
                await session.close()
            elif loop is here:
                await life.aclose()


async def _life(session: RedisSession) -> AsyncGenerator[None, None]:
    """Close a session in the end.

    A loop closes a generator that has lost its last reference, and `asyncio.run` closes all after its tasks.
    """
    process = os.getpid()
    try:
        yield
    finally:
        if os.getpid() == process:
            await session.close()
