"""An asyncio event loop on virtual time, one per simulated process.

It does what ordinary asyncio code needs: callbacks, timers, futures, tasks, executors (run inline).
Sockets are not here: simulated processes reach each other through `SimTransport`.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from asyncio import events
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, TypeVar

from cache.testing.sim.kernel import Kernel, Lane

T = TypeVar("T")


class SimTask(asyncio.Task[T]):
    """A task that hashes to its creation number, so that sets of tasks iterate deterministically."""

    __slots__ = ("_number",)

    def __init__(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],  # Any: as asyncio has it
        *,
        number: int,
        loop: SimLoop,
        name: str | None,
        context: contextvars.Context | None,
    ) -> None:
        self._number = number  # Set first, because the base constructor hashes the task.
        super().__init__(coro, loop=loop, name=name, context=context)

    def __hash__(self) -> int:
        return self._number


class Oscillator:
    """The monotonic clock that the processes of one host share."""

    def __init__(self, since: float, reading: float) -> None:
        self.since, self.reading = since, reading
        """An instant of virtual time, and what the clock showed then."""
        self.drift = 0.0
        """Fraction by which it runs fast, or slow if negative."""


class SimLoop(asyncio.AbstractEventLoop):
    """The event loop of one simulated process. Methods not listed here raise `NotImplementedError`."""

    def __init__(self, kernel: Kernel, name: str, oscillator: Oscillator | None = None) -> None:
        self.kernel = kernel
        self.lane = Lane(kernel, name, partial(events._set_running_loop, self))
        self.name = name
        self.errors: list[dict[str, Any]] = []  # Any: asyncio's exception context
        self.tasks: dict[SimTask[Any], None] = {}  # Any: results are not used here
        self._task_count = 0
        self._context = contextvars.Context()  # It saves each task a copy of the current one.
        # Every future calls these two, so they are built-in callables, which need no Python frame.
        self.create_future = partial(asyncio.Future, loop=self)  # type: ignore[method-assign]
        self.get_debug = bool  # type: ignore[method-assign]  # False: debug mode reads the real clock.
        reading = 1000.0 + kernel.random(f"origin/{name}").uniform(0, 1000)
        self.oscillator = oscillator or Oscillator(kernel.now, reading)
        self._origin = self.time()

    # -- time --------------------------------------------------------------------------------

    def time(self) -> float:
        """Return this process's monotonic clock, seconds; the origin differs for each host."""
        clock = self.oscillator
        return clock.reading + (self.kernel.now - clock.since) * (1 + clock.drift)

    def elapsed(self) -> float:
        """Return the seconds since this process started, by its own clock."""
        return self.time() - self._origin

    def set_drift(self, drift: float) -> None:
        """Let the host's clocks run fast or slow from now on."""
        clock = self.oscillator
        clock.since, clock.reading, clock.drift = self.kernel.now, self.time(), drift

    # -- callbacks ---------------------------------------------------------------------------

    def call_soon(  # type: ignore[override]  # typeshed binds *args to the callback
        self,
        callback: Callable[..., object],
        *args: Any,  # Any: as asyncio has it
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Run a callback after those queued before."""
        handle = asyncio.Handle(callback, args, self, context)
        self.lane.add(handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]  # typeshed binds *args to the callback
        self,
        callback: Callable[..., object],
        *args: Any,  # Any: as asyncio has it
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Same as `call_soon`: there are no threads here."""
        return self.call_soon(callback, *args, context=context)

    def call_later(  # type: ignore[override]  # typeshed binds *args to the callback
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,  # Any: as asyncio has it
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run a callback after `delay` seconds of this process's clock."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]  # typeshed binds *args to the callback
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,  # Any: as asyncio has it
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run a callback at an instant of this process's clock."""
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        delay = (when - self.time()) / (1 + self.oscillator.drift)
        now = self.kernel.now
        # A tiny delay must not round to zero, or code that waits again for the remainder would stop the time.
        due_at = math.nextafter(now, math.inf) if delay > 0 and now + delay == now else now + delay
        self.kernel.at(due_at, self.lane, handle)
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Cancelled timers are skipped when they are due."""

    # -- futures and tasks -------------------------------------------------------------------

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
    ) -> SimTask[T]:
        """Return a task of this loop."""
        text = None if name is None else str(name)
        self._task_count += 1
        number = self._task_count
        task: SimTask[T] = SimTask(coro, number=number, loop=self, name=text, context=context)
        self.tasks[task] = None
        task.add_done_callback(self.tasks.pop, context=self._context)
        return task

    def run_in_executor(  # type: ignore[override]  # the arguments are untyped
        self, executor: object, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run the function inline, because threads are not deterministic."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:  # noqa: BLE001  # The future raises it.
            future.set_exception(error)
        return future

    # -- other methods that asyncio calls ----------------------------------------------------

    def get_task_factory(self) -> None:
        """Return None, because this loop has no factory. The task groups of anyio request it."""

    def is_running(self) -> bool:
        """Return whether the process is alive."""
        return not self.lane.dead

    def is_closed(self) -> bool:
        """Return whether the process is over."""
        return self.lane.dead

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Store the error, to be raised at the end of the run."""
        if not self.lane.dead:
            self.errors.append(context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Pass the error to `default_exception_handler`."""
        self.default_exception_handler(context)

    async def shutdown_asyncgens(self) -> None:
        """Nothing to do."""

    def bury(self) -> None:
        """End the process: discard its queued work and ignore its later errors."""
        self.lane.dead = True
        self.lane.ready.clear()
