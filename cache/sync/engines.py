"""Engines run the coroutines of a cache for a blocking caller.

`Engine` runs them in the calling thread. `LoopEngine` serves the caches that belong to an event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any, Final, TypeVar

from cache.errors import CacheError, ClosedError, WrongLoopError
from cache.features.backend import Backend
from cache.features.drivers import drive
from cache.features.opening import Opening
from cache.features.requests import DIRECT, Requests
from cache.runtime.background import check_may_wait, delay_exit, loop_thread, submit, wait_for
from cache.runtime.deadlocks import note_loop
from cache.runtime.forks import watch
from cache.runtime.threads import running_loop
from cache.store.operation import Operation

# Any: in this module, what a coroutine and its driver pass to each other, and the results of operations.

R = TypeVar("R")

Method = Callable[..., Coroutine[Any, Any, R]]
"""A method of an async cache."""

SCAN_KEYS: Final = 256
"""Results taken from a scan or a query at a time."""


class Engine:
    """Runs the calls of a `SyncCache` and of its namespaces in the calling thread."""

    is_direct = True

    def __init__(self, opening: Opening) -> None:
        self.opening = opening

    @property
    def requests(self) -> Requests:
        """The way to the backend for a load that the calling thread runs."""
        return DIRECT

    def run(self, method: Method[R], /, *args: object, **kwargs: object) -> R:
        """Call an async method and return its result."""
        return drive(method(*args, **kwargs))

    def call(self, method: Callable[..., R], /, *args: object) -> R:
        """Call a plain method where the coroutines run."""
        return method(*args)

    def close_scan(self, keys: AsyncGenerator[object]) -> None:
        """Do nothing, because a scan holds no resources."""

    def start(self) -> None:
        """Start the cache, if it has anything to start."""
        if type(self.opening) is not Opening:
            self.run(self.opening.start)

    def close(self) -> None:
        """Close the cache."""
        drive(self.opening.close())


class LoopEngine(Engine):
    """Calls a cache on its event loop, from other threads. None for `loop` selects the background loop."""

    is_direct = False

    def __init__(
        self, opening: Opening, loop: asyncio.AbstractEventLoop | None, *, may_block_loop: bool
    ) -> None:
        super().__init__(opening)
        self._may_block_loop = may_block_loop
        self._given_loop = loop
        watch(self, LoopEngine._in_child)
        if loop is not None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(note_loop)

    def _in_child(self) -> None:
        self._given_loop = None  # That loop belongs to the parent.

    @property
    def requests(self) -> Requests:
        """The way to the cache's loop."""
        return _OnLoop(self)

    def _loop(self) -> asyncio.AbstractEventLoop:
        """Return the cache's current event loop, starting the background loop if it has none."""
        for loop in (self.opening.loop, self._given_loop):
            if loop is not None and not loop.is_closed():
                return loop
        thread = loop_thread()
        if self.opening.is_member and thread.has_exited:
            raise ClosedError(
                "this process is exiting, and its member has left; register exit handlers after opening"
                " the cache"
            )
        thread.adopt(self.opening)
        return thread.loop()

    def _check_may_wait(self, loop: asyncio.AbstractEventLoop) -> None:
        running = running_loop()
        if running and running is not loop and self.opening.has_member_on(running):
            raise WrongLoopError(
                "a blocking call would wait for a member of the same cluster that runs on this thread's"
                " event loop; await that cache here, or give the blocking backend a cluster of its own,"
                " such as cluster://siblings/shop-limits"
            )
        check_may_wait(loop, may_block_loop=self._may_block_loop)

    def run(self, method: Method[R], /, *args: object, **kwargs: object) -> R:
        """Call an async method and return its result."""
        loop = self._loop()
        self._check_may_wait(loop)
        call = submit(loop, method, *args, on_end=None, **kwargs)
        try:
            return wait_for(call)
        except BaseException:  # A signal handler may raise as `wait_for` begins.
            call.abandon()
            raise

    def call(self, method: Callable[..., R], /, *args: object) -> R:
        """Call a plain method on the loop."""
        result: R = self.run(called, method, *args)
        return result

    def close_scan(self, keys: AsyncGenerator[object]) -> None:
        """Close an unfinished scan in the background."""

        async def end() -> None:
            await keys.aclose()

        submit(self._loop(), end)

    def close(self) -> None:
        """Close the cache."""
        if self.opening.is_member and loop_thread().has_exited and self.opening.loop is None:
            return  # The exit hook has closed it, or it never started.
        loop = self._loop()
        self._check_may_wait(loop)
        future = submit(loop, self.opening.close)
        try:
            delay_exit(future.wait)
        finally:
            future.abandon()  # It is unfinished only if a signal handler has raised, as at Ctrl-C.
        wait_for(future)


class _OnLoop(Requests):
    def __init__(self, engine: LoopEngine) -> None:
        self._engine = engine

    async def ask(self, request: Coroutine[Any, Any, R], *, is_write: bool = False) -> R:
        unsent = [request]
        try:
            return self._engine.run(unsent.pop)
        finally:
            for one in unsent:
                one.close()

    def wait(self, request: Coroutine[Any, Any, R]) -> Coroutine[Any, Any, R]:
        return self.ask(request)

    def send(self, backend: Backend, operation: Operation[Any]) -> None:
        with suppress(CacheError):
            submit(self._engine._loop(), called, backend.send, operation)


async def called(function: Callable[..., R], /, *args: object, **kwargs: object) -> R:
    """Call a plain function as a coroutine."""
    return function(*args, **kwargs)


def iterate(
    engine: Engine, unfinished: list[AsyncGenerator[R]], step: int = SCAN_KEYS
) -> Iterator[R]:
    """Yield the results of the one scan in `unfinished`, taking `step` at a time."""
    try:
        while unfinished:
            yield from engine.run(_take, unfinished, step)
    finally:
        for keys in unfinished:
            engine.close_scan(keys)


async def _take(unfinished: list[AsyncGenerator[R]], step: int) -> list[R]:
    """Return the next results of the one scan in `unfinished`, and remove that scan after its last one.

    The loop thus frees a finished scan. In the caller's thread, that would run a weakref callback of the
    loop, in which Python ignores the exception of a signal handler.
    """
    taken: list[R] = []
    async for key in unfinished[0]:
        taken.append(key)
        if len(taken) == step:
            return taken
    unfinished.clear()
    return taken
