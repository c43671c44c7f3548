"""A `Session` has the connections and loads of one event loop, or those of all blocking callers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final

from cache.backends.redis.clients import Async, Blocking
from cache.backends.redis.routing import Router
from cache.backends.redis.target import Target
from cache.features.drivers import Tasks, driving_loop
from cache.features.loads.flights import SingleFlight
from cache.runtime.asyncio_cleanup import cancel_and_wait
from cache.runtime.forks import watch
from cache.values.unusable import LoadResult

RELEASE_TIMEOUT: Final = 1.0
"""Seconds that `close` waits for a loop to release leases. Other processes would wait until those expire."""

Loop = asyncio.AbstractEventLoop | None
Release = Callable[[], Coroutine[Any, Any, None]]


class Session:
    """The resources of a cache on `loop`. None stands for the blocking callers."""

    def __init__(self, loop: Loop, target: Target, slots: Sequence[int]) -> None:
        self.loop = loop
        self.router = Router(Blocking() if loop is None else Async(), target, slots)
        self.flights: SingleFlight[LoadResult] = SingleFlight()
        self.reads: SingleFlight[bytes | None] = SingleFlight()
        self.tasks = Tasks()
        self.leases: set[Release] = set()
        """Ends each lease that a load may hold."""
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
        """Cancel the loads, release their leases, and close the connections. Idempotent."""
        try:
            await self.reads.close()
            await self.flights.close()
            if self.loop is None:
                for release in self.leases.copy():
                    await release()
            elif self._releases:
                await asyncio.wait(self._releases, timeout=RELEASE_TIMEOUT)
                await cancel_and_wait(self._releases)
            if self.loop is not None:
                await self.tasks.cancel()
        finally:
            await self.router.owners.close()


class Sessions:
    """The sessions of one cache. Each begins with its first call, and a loop's ends with that loop."""

    def __init__(self, target: Target, slots: Sequence[int]) -> None:
        self._target = target
        self._slots = slots
        self._open: dict[Loop, tuple[Session, AsyncGenerator[None, None] | None]] = {}
        self._inherited: list[object] = []
        watch(self, Sessions._in_child)

    def _in_child(self) -> None:
        # They stay referenced, because their finalizers would change the selector of the parent's loop.
        self._inherited.append(self._open)
        self._open = {}

    def here(self) -> Session:
        """Return the caller's session."""
        loop = driving_loop()
        if (found := self._open.get(loop)) is not None:
            return found[0]
        for other in self._open.copy():
            if other is not None and other.is_closed():
                self._open.pop(other, None)
        session, life = Session(loop, self._target, self._slots), None
        if loop is not None:
            life = _life(session)
            with suppress(StopIteration):
                life.asend(None).send(None)
        return self._open.setdefault(loop, (session, life))[0]

    def flights(self) -> list[SingleFlight[LoadResult]]:
        """Return the loads of all sessions."""
        return [session.flights for session, _ in self._open.copy().values()]

    async def close(self) -> None:
        """End all sessions. Those of other loops end on those loops, soon afterwards."""
        ended, self._open = self._open, {}
        here = driving_loop()
        for loop, (session, life) in ended.items():
            if life is None:
                if here is not None:
                    session.leases.clear()  # A release would block this loop. They expire.
                await session.close()
            elif loop is here:
                await life.aclose()


async def _life(session: Session) -> AsyncGenerator[None, None]:
    """Close a session in the end.

    A loop closes a generator that has lost its last reference, and `asyncio.run` closes all after its tasks.
    """
    process = os.getpid()
    try:
        yield
    finally:
        if os.getpid() == process:
            await session.close()
