"""An asyncio event loop on virtual time, one per simulated process.

It does what ordinary asyncio code needs: callbacks, timers, futures, tasks, executors (run inline).
Sockets are not here: simulated processes reach each other through `SimTransport`.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, TypeVar

from cache.testing.sim.kernel import Kernel, ProcessLane, Work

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


class SimHandle(Work):
    """A callback of a loop. It has the public methods of `asyncio.TimerHandle`."""

    __slots__ = ("_args", "_context", "_loop", "_when")

    def __init__(
        self,
        loop: SimLoop,
        callback: Callable[..., object],
        args: tuple[object, ...],
        context: contextvars.Context | None,
        when: float = 0.0,
    ) -> None:
        self.action = callback
        self._loop = loop
        self._args = args
        self._context = contextvars.copy_context() if context is None else context
        self._when = when

    def when(self) -> float:
        """Return the instant of a timer, by the clock of its loop."""
        return self._when

    def cancel(self) -> None:
        """Keep the callback from running, and release it and its arguments."""
        self.action, self._args = None, ()

    def run(self) -> None:
        """Run the callback in its context, and report its exception to the loop."""
        try:
            if self.action is not None:
                self._context.run(self.action, *self._args)
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as error:  # noqa: BLE001  # As asyncio's loops do.
            message = f"Exception in callback {self.label()}"
            self._loop.call_exception_handler({"message": message, "exception": error})
        del self  # The traceback of a task keeps this frame; see `Kernel._step`.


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
        self.lane = ProcessLane(kernel, name, partial(asyncio._set_running_loop, self))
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

    def call_soon(  # type: ignore[override]  # The handle is our own.
        self,
        callback: Callable[..., object],
        *args: Any,  # Any: as asyncio has it
        context: contextvars.Context | None = None,
    ) -> SimHandle:
        """Run a callback after those queued before."""
        handle = SimHandle(self, callback, args, context)
        self.lane.add(handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]  # The handle is our own.
        self,
        callback: Callable[..., object],
        *args: Any,  # Any: as asyncio has it
        context: contextvars.Context | None = None,
    ) -> SimHandle:
        """Same as `call_soon`: there are no threads here."""
        return self.call_soon(callback, *args, context=context)

    def call_later(  # type: ignore[override]  # The handle is our own.
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,  # Any: as asyncio has it
        context: contextvars.Context | None = None,
    ) -> SimHandle:
        """Run a callback after `delay` seconds of this process's clock."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]  # The handle is our own.
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,  # Any: as asyncio has it
        context: contextvars.Context | None = None,
    ) -> SimHandle:
        """Run a callback at an instant of this process's clock."""
        handle = SimHandle(self, callback, args, context, when)
        delay = (when - self.time()) / (1 + self.oscillator.drift)
        now = self.kernel.now
        # A tiny delay must not round to zero, or code that waits again for the remainder would stop the time.
        due_at = math.nextafter(now, math.inf) if delay > 0 and now + delay == now else now + delay
        self.kernel.at(due_at, self.lane, handle)
        return handle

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
