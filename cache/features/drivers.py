"""Lets blocking and async callers run the same coroutines.

A feature is a coroutine. An event loop runs it as usual, and `drive` runs it in the calling thread. The two
differ only where it has to wait. There it asks `is_blocking`, and either suspends or blocks.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import Context
from types import coroutine
from typing import Any, Final, Protocol, TypeVar

from cache.runtime.asyncio_cleanup import cancel_and_wait, mark_retrieved
from cache.runtime.threads import running_loop, singleton, start_daemon

R = TypeVar("R")

_BLOCKING: Final = object()

_blocked: Final[set[asyncio.AbstractEventLoop]] = set()
"""The loops that wait for a `drive` in one of their callbacks."""

TIMER_THREAD_IDLE: Final = 1.0
"""Seconds without a timer after which their thread ends."""


def drive(steps: Coroutine[Any, Any, R]) -> R:  # Any: only `is_blocking` yields
    """Run a feature's coroutine in this thread, and return its result."""
    outcome: list[R] = []
    runner = _keeping(steps, outcome)
    if (loop := running_loop()) is not None and loop in _blocked:
        loop = None
    try:
        if loop is not None:
            _blocked.add(loop)
        next(runner, None)  # Most calls end here, and an exception would take longer than this.
        while not outcome:
            try:  # noqa: SIM105  # `suppress` takes a microsecond.
                runner.send(_BLOCKING)
            except StopIteration:
                pass
        return outcome[0]
    except RuntimeError as error:
        # Python wraps a `StopIteration` when it leaves a coroutine (PEP 479).
        if error.args == ("coroutine raised StopIteration",) and error.__cause__ is not None:
            raise error.__cause__ from None
        raise
    finally:
        if loop is not None:
            _blocked.discard(loop)
        if not outcome:
            steps.close()  # A signal handler may raise between two steps.


@coroutine
def _keeping(steps: Any, outcome: list[R]) -> Generator[None, object, None]:  # Any: a coroutine
    outcome.append((yield from steps))


def driving_loop() -> asyncio.AbstractEventLoop | None:
    """Return the loop that runs the caller, or None under `drive`. Unlike `is_blocking`, it never waits."""
    loop = running_loop()
    return None if loop in _blocked else loop


@coroutine
def is_blocking() -> Generator[None, object, bool]:
    """Return whether `drive` runs the caller. An event loop runs its other tasks first, as in `sleep(0)`."""
    return (yield) is _BLOCKING


async def sleep(seconds: float) -> None:
    """Wait, under either driver."""
    if await is_blocking():
        time.sleep(seconds)  # noqa: ASYNC251
    else:
        await asyncio.sleep(seconds)


class Timer(Protocol):
    """A call that is planned for later."""

    def cancel(self) -> object:
        """Give up the call."""


class Tasks:
    """Owns the tasks of one backend, on any number of event loops."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()  # Any: results that their waiters read
        self._inherited: list[asyncio.Task[Any]] = []

    def leave_to_parent(self) -> None:
        """Forget the tasks in a forked child. They stay referenced, or asyncio would report them as lost."""
        self._inherited += self._running
        self._running = set()

    def spawn(
        self, work: Coroutine[Any, Any, R], name: str, context: Context | None = None
    ) -> asyncio.Task[R]:
        """Start a task on the running loop."""
        task = asyncio.get_running_loop().create_task(work, name=name, context=context)
        self._running.add(task)
        task.add_done_callback(self._end)
        return task

    def _end(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        mark_retrieved(task)

    def forget(self, task: asyncio.Task[Any]) -> None:
        """Stop referring to a task that never ends, because its loop is closed."""
        self._running.discard(task)

    def later(
        self, seconds: float, work: Callable[[], Coroutine[Any, Any, None]], *, is_blocking: bool
    ) -> Timer:
        """Run a coroutine after a delay: on the running loop, or for a blocking caller in a thread."""
        if is_blocking:
            return _timer_thread().plan(seconds, lambda: drive(work()))
        loop = asyncio.get_running_loop()
        return loop.call_later(
            seconds, lambda: self.spawn(work(), "cache.timer"), context=Context()
        )

    async def cancel(self) -> None:
        """Cancel all tasks, and wait for those of this loop."""
        here = None if not self._running or await is_blocking() else running_loop()
        tasks = self._running.copy()
        for task in list(tasks):
            if (loop := task.get_loop()) is not here:
                self._running.discard(task)
                with suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(task.cancel)
                tasks.discard(task)
            else:
                task.add_done_callback(tasks.discard)
        if here is not None:
            await cancel_and_wait(tasks)


class _Planned:
    def __init__(self, plans: dict[_Planned, float], call: Callable[[], None]) -> None:
        self._plans = plans
        self.call = call

    def cancel(self) -> None:
        self._plans.pop(self, None)


class _TimerThread:
    """Renews the locks of blocking callers. It runs only while they hold one."""

    def __init__(self) -> None:
        self._pid = 0

    def plan(self, seconds: float, call: Callable[[], None]) -> _Planned:
        if self._pid != os.getpid():  # A child has neither the thread nor its parent's locks.
            self._plans: dict[_Planned, float] = {}
            self._changed = threading.Condition()
            self._wakes_at: float | None = None
            self._pid = os.getpid()
        planned, at = _Planned(self._plans, call), time.monotonic() + seconds
        with self._changed:
            self._plans[planned] = at
            if self._wakes_at is None:
                with suppress(
                    RuntimeError
                ):  # No thread can start, so the lock lasts for one lease.
                    start_daemon(self._run, "cache.locks")
                    self._wakes_at = at
            elif at < self._wakes_at:
                self._changed.notify()
        return planned

    def _run(self) -> None:
        was_idle = False
        while True:
            with self._changed:
                now, plans = time.monotonic(), self._plans.copy()
                if was_idle and not plans:
                    self._wakes_at = None
                    return
                was_idle = not plans
                self._wakes_at = min([*plans.values(), now + TIMER_THREAD_IDLE])
                self._changed.wait(self._wakes_at - now)
            for planned, at in plans.items():
                if at <= time.monotonic() and self._plans.pop(planned, None) is not None:
                    planned.call()


@singleton
def _timer_thread() -> _TimerThread:
    return _TimerThread()
