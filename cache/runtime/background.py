"""The background event loop for blocking code: one per process, in a thread, started on first use.

`SyncCache` runs operations there that need a loop. The thread is a daemon. When the interpreter exits, it
closes the adopted workers, then the adopted caches, and stops.
A forked child starts its own loop. It is uvloop's if that is installed; under gevent, see `greenlets.py`.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import contextlib
import os
import threading
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from types import ModuleType
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakSet

from cache.errors import ClosedError, ConfigError, WrongLoopError
from cache.runtime.asyncio_cleanup import SystemTimeLoop, time_limit
from cache.runtime.deadlocks import check_no_deadlock, note_loop
from cache.runtime.forks import delaying_forks, watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.threads import (
    LastingPool,
    is_refused_thread,
    keep_spare_threads,
    late_lock,
    reserve_standard_descriptors,
    running_loop,
    running_uwsgi,
    singleton,
    thread_library,
)

logger = GuardedLogger(__name__)

R = TypeVar("R")

EXIT_MARGIN: Final = 5.0
"""Seconds that a close at exit may take beyond its `leave_timeout`."""

LEAVE_TIMEOUT: Final = 20.0
"""The `leave_timeout` of a cache that has no such setting."""

STOP_MARGIN: Final = 1.0
"""Seconds that the loop may take to stop after the closes have ended."""

CHECK_INTERVAL: Final = 0.25
"""Seconds between two checks by a waiting thread of whether the loop has closed, or waits for that thread."""

IS_INSPECTED: Final = ContextVar("is_inspected", default=False)
"""True while a command such as `cache check` imports the application, which must not start as a worker."""


class Closable(Protocol):
    """A cache that the background loop can close at exit."""

    async def close(self) -> None:
        """Close the cache. Idempotent."""
        ...


class _Start:
    """One start of the loop. If a signal handler interrupts it, the next call continues it.

    A second loop would replace the first one, and the exit would not close the caches on the first loop.
    This is no `Future`, because an interrupted thread can keep a future's lock, which would block all others.
    """

    def __init__(self) -> None:
        self.unclaimed = [new_runner()]  # `pop` is atomic, so only one thread gets the runner.
        self.claimed_by: int | None = None
        """The identifier of the thread that has got the runner."""
        self.result: threading.Thread | Exception | None = None
        """The thread that runs the loop, or the reason why none does. It is None until the start ends."""
        self._end = threading.Lock()
        self._end.acquire()

    def end(self, result: threading.Thread | Exception) -> None:
        """Store the result, and wake the waiting thread."""
        self.result = result
        self._end.release()

    def wait(self) -> threading.Thread:
        """Return the thread once its loop runs, or raise its error. One thread at a time may wait."""
        while self.result is None:
            self._end.acquire()
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


class LoopThread:
    """An event loop in a thread of its own."""

    def __init__(self) -> None:
        self._renew()
        watch(self, LoopThread._forked)
        atexit.register(self.exit)

    def _renew(self) -> None:
        self._lock = late_lock()  # guards the start
        self._callers: set[int] = set()
        """The threads that are inside `loop`."""
        self._is_starting = False
        self._unfinished: _Start | None = None
        self.has_exited = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._stopping: asyncio.Event | None = None
        self._stopped: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._adopted: WeakSet[Closable] = WeakSet()
        self._workers: WeakSet[Closable] = WeakSet()
        self.is_ending = False
        """Whether the exit has begun to close the workers."""

    def _forked(self) -> None:
        # Keep a reference to the parent's loop, because its finalizer would warn that it was not closed.
        self._inherited = self._loop
        self._renew()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this thread."""
        return threading.get_ident() == getattr(self._thread, "ident", None)

    def loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop, starting it if necessary.

        Raises:
            ConfigError: eventlet has patched `threading`, or gevent has and this is not the main thread, or
                uWSGI would stall the thread.
            OSError: the process has no file descriptor left for a loop. A later call tries again.
            WrongLoopError: a finalizer or signal handler calls this, and has interrupted the start.
        """
        caller, start = threading.get_ident(), self._unfinished
        # The new thread continues its start after a signal handler has interrupted `_start`.
        is_own_start = start is not None and start.result is None and start.claimed_by == caller
        if is_own_start or (self._is_starting and self.is_current) or caller in self._callers:
            raise WrongLoopError(
                "a finalizer or signal handler has interrupted the start of the cache's event loop, and"
                " its blocking call would wait for itself"
            )
        try:
            self._callers.add(caller)
            with self._lock():
                if self._unfinished or self._loop is None or self._loop.is_closed():
                    with delaying_forks():
                        self._start()
                assert self._loop is not None, "the thread said that it was ready"
                return self._loop
        finally:
            self._callers.discard(caller)

    def _start(self) -> None:
        start = self._unfinished
        if start is None or isinstance(start.result, Exception):
            self._stopped = concurrent.futures.Future()
            start = self._unfinished = _Start()
        try:
            self._is_starting = True
            # An interrupted `Thread.start` may or may not have started its thread.
            if start.unclaimed:
                self._thread = threading.Thread(
                    target=self._run, args=[start], name="cache.loop", daemon=True
                )
                self._thread.start()
            self._thread = start.wait()
        finally:
            self._is_starting = False
        self._unfinished = None

    def _run(self, start: _Start) -> None:
        try:
            opening = start.unclaimed.pop()
        except IndexError:
            return
        self._run_claimed(start, opening)

    def lend_thread(self, work: Callable[[], None]) -> None:
        """Call `work` in a new thread, and run the loop in this one. Both end as at the exit.

        On the main thread, signals can then interrupt the loop's code. A loop that runs stays where it is.
        """
        with self._lock():
            start = _Start() if self._thread is None else None
            if start is not None:
                self._unfinished, opening = start, start.unclaimed.pop()
        if start is None:
            return work()
        with concurrent.futures.ThreadPoolExecutor(1, "cache.main") as pool:
            working = pool.submit(self._work_beside, work)
            self._run_claimed(start, opening)
        return working.result()

    def _work_beside(self, work: Callable[[], None]) -> None:
        try:
            self.loop()
            work()
        finally:
            self.exit()

    def _run_claimed(self, start: _Start, opening: AbstractContextManager[asyncio.Runner]) -> None:
        start.claimed_by, stopped = threading.get_ident(), self._stopped
        try:
            with opening as runner:
                runner.run(self._serve(start))
        except Exception as error:
            if start.result is None:
                start.end(error)
            elif not is_refused_thread(error):  # asyncio wants one to stop its pool.
                raise
        finally:
            stopped.set_result(None)

    async def _serve(self, start: _Start) -> None:
        self._loop = asyncio.get_running_loop()
        note_loop()
        self._loop.set_exception_handler(_log_loop_error)
        self._loop.set_default_executor(LastingPool(thread_name_prefix="cache.loop"))
        self._stopping = asyncio.Event()
        start.end(threading.current_thread())
        await self._stopping.wait()
        await _close_all(list(self._adopted))
        self._adopted.clear()
        self._workers.clear()

    def adopt(self, cache: Closable) -> None:
        """Register a cache on this loop to be closed at exit. The reference is weak."""
        self._adopted.add(cache)

    def adopt_worker(self, worker: Closable) -> None:
        """Register an app to be closed first at exit, because its tasks need the caches."""
        self.adopt(worker)
        self._workers.add(worker)
        keep_spare_threads()

    def exit(self) -> None:
        """Close the apps and then the caches, because the process ends."""
        self.is_ending = True
        try:
            if self._loop is not None and (workers := list(self._workers)):
                with contextlib.suppress(ClosedError):
                    _wait_until_closed(submit(self._loop, _close_all, workers), workers)
        finally:  # A signal handler may have called `sys.exit`.
            self.has_exited = True
            self.stop()

    def stop(self) -> None:
        """Close the adopted caches and stop the thread. A later call of `loop` starts a new one."""
        thread, loop, stopping = self._thread, self._loop, self._stopping
        if thread is None or loop is None or stopping is None:
            return
        adopted = list(self._adopted)
        with contextlib.suppress(RuntimeError):  # The loop was closed already.
            loop.call_soon_threadsafe(stopping.set)
        # Python 3.11 takes a thread for finished once its `join` was interrupted (bpo-45274).
        _wait_until_closed(self._stopped, adopted)
        thread.join(STOP_MARGIN * thread.daemon)  # A lent thread goes on.
        with self._lock():
            self._loop = self._thread = self._stopping = self._unfinished = None


def new_runner() -> AbstractContextManager[asyncio.Runner]:
    """Return the runner that suits this process. It creates its loop when a thread enters it."""
    if uwsgi := running_uwsgi():
        _check_thread_can_run(uwsgi)
    if thread_library() == "eventlet":
        raise ConfigError(
            "eventlet has patched `threading`, which this cache does not support; use gevent, threads or"
            " processes as workers (gunicorn: --worker-class gthread, Celery: --pool threads)"
        )
    if thread_library() == "gevent":
        from cache.runtime.greenlets import check_main_thread, green_runner  # noqa: PLC0415  # Imports gevent.

        check_main_thread()
        return green_runner()
    try:
        import uvloop  # noqa: PLC0415  # It is optional.
    except ImportError:
        return asyncio.Runner(loop_factory=SystemTimeLoop)
    reserve_standard_descriptors()
    return asyncio.Runner(loop_factory=uvloop.new_event_loop)


def _check_thread_can_run(uwsgi: ModuleType) -> None:
    """Raise `ConfigError` if uWSGI would stall or lose a thread, because calls would wait without end."""
    if not uwsgi.has_threads:
        raise ConfigError("uWSGI runs no background thread between requests; set `enable-threads`")
    master = uwsgi.masterpid()
    if master == os.getpid() or not (master or uwsgi.worker_id() or uwsgi.numproc == 1):
        # uWSGI skips Python's fork hooks, so a worker would not notice that it lacks the thread.
        raise ConfigError(
            "uWSGI has not forked its workers yet, and they cannot inherit a running cache; set"
            " `lazy-apps`, or make the first call in a worker"
        )


def _log_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an unhandled error as asyncio does. A logging filter that raises must not end the loop."""
    # Any: asyncio's exception context.
    try:
        loop.default_exception_handler(context)
    except Exception:
        logger.exception("cache.loop_error error=%r", context.get("exception", context["message"]))


def _patience(closables: Sequence[Closable]) -> float:
    """Return the seconds for which an exit waits. Without a limit, a close that hangs would block it."""
    configs = [getattr(one, "config", None) for one in closables]
    timeouts = (getattr(one, "leave_timeout", LEAVE_TIMEOUT) for one in configs)
    return max(timeouts, default=LEAVE_TIMEOUT) + EXIT_MARGIN


def _wait_until_closed(
    closing: concurrent.futures.Future[None], closables: Sequence[Closable]
) -> None:
    seconds = _patience(closables) + STOP_MARGIN
    with contextlib.suppress(TimeoutError, concurrent.futures.CancelledError):
        delay_exit(lambda: closing.exception(seconds))


async def _close_all(closables: Sequence[Closable]) -> None:
    seconds = _patience(closables)
    try:
        async with time_limit(seconds), asyncio.TaskGroup() as group:
            for closable in closables:
                group.create_task(_close(closable))
    except TimeoutError:
        logger.warning(
            "cache.not_closed: the exit has stopped waiting after %.0f s. Call close() before it to wait"
            " longer",
            seconds,
        )


async def _close(cache: Closable) -> None:
    try:
        await cache.close()
    except Exception:
        logger.exception("cache.close_failed cache=%r", cache)


@singleton
def loop_thread() -> LoopThread:
    """Return the `LoopThread` of this process."""
    return LoopThread()


def check_may_wait(target: asyncio.AbstractEventLoop, *, may_block_loop: bool = False) -> None:
    """Check that this thread may block until the loop `target` has run a call.

    Raises:
        WrongLoopError: this thread runs a loop that must not block, or `target` is not running.
    """
    running = running_loop()
    if running is target:
        raise WrongLoopError(
            "a blocking call on the cache's own event loop would wait for itself; await the async "
            "cache here"
        )
    if running is not None and not may_block_loop:
        raise WrongLoopError(
            "a blocking call would block the event loop that runs in this thread; make the call "
            "with `asyncio.to_thread` (in Django, `sync_to_async`), or pass blocking='allow' to the "
            "SyncCache. Under an ASGI server you can also await the async cache here (`cache.open`)"
        )
    if not target.is_running():
        raise WrongLoopError("the cache's event loop is not running")


class LoopCall(concurrent.futures.Future[R]):
    """The future of a coroutine that runs on another thread's loop. One thread may wait for it.

    A signal handler can interrupt that thread anywhere, and `asyncio.run_coroutine_threadsafe` then has
    two faults:

    * Its caller takes the future's lock. A handler that then waits for the cache deadlocks with the loop.
      `abandon` never takes that lock, and `wait` takes it only after the loop has closed.
    * Its future keeps the task, so the caller frees it. That runs a weakref callback of asyncio, in which
      Python ignores the exception of a handler, such as `SystemExit`.

    Use `abandon` to stop the coroutine. The inherited `cancel` only records that it has ended.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, R]) -> None:
        super().__init__()
        self._loop = loop
        self._unstarted = [coroutine]  # `pop` is atomic, so only one thread gets the coroutine.
        self._task: asyncio.Task[R] | None = None  # Used only on the loop.
        self._has_ended = False
        self._end = threading.Lock()
        self._end.acquire()
        self.add_done_callback(LoopCall._wake)  # type: ignore[arg-type]  # The argument is this call.

    def wait(self) -> None:
        """Block until the call has ended. A call that its loop has discarded ends as cancelled."""
        while not self._has_ended and not self._end.acquire(timeout=CHECK_INTERVAL):
            if self._loop.is_closed():
                self._discard_unstarted()
                self.cancel()
            else:
                check_no_deadlock(self._loop)

    def abandon(self) -> None:
        """Have the loop cancel the call, because its thread was interrupted."""
        if not self._has_ended:
            self._discard_unstarted()
            with contextlib.suppress(RuntimeError):  # The loop was closed already.
                self._loop.call_soon_threadsafe(self._cancel_task)

    def _discard_unstarted(self) -> None:
        with contextlib.suppress(IndexError):
            self._unstarted.pop().close()

    def _start(self) -> None:
        try:
            coroutine = self._unstarted.pop()
        except IndexError:
            self.cancel()
        else:
            self._task = self._loop.create_task(coroutine)
            self._task.add_done_callback(self._settle)

    def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _settle(self, task: asyncio.Task[R]) -> None:
        self._task = None
        if task.cancelled():
            self.cancel()
        elif (error := task.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(task.result())

    def _wake(self) -> None:
        self._has_ended = True
        self._end.release()


def wait_for(call: LoopCall[R]) -> R:
    """Wait for a coroutine on another thread's loop and return its result. An interruption cancels it.

    Raises:
        ClosedError: the loop stopped.
    """
    try:
        call.wait()
        return call.result()
    except concurrent.futures.CancelledError:
        raise ClosedError("the event loop of this cache ended") from None
    except BaseException:
        call.abandon()
        raise


def delay_exit(wait: Callable[[], object]) -> None:
    """Wait for a cache that closes, and hold back the `SystemExit` of a signal handler until then.

    An application that calls `sys.exit` at SIGTERM would otherwise cut its tasks or its drain short.
    """
    try:
        wait()
    except SystemExit:
        delay_exit(wait)
        raise


def submit(
    loop: asyncio.AbstractEventLoop,
    method: Callable[..., Coroutine[Any, Any, R]],
    *args: object,
    on_end: Callable[[object], None] | None = None,
    **kwargs: object,
) -> LoopCall[R]:
    """Start a coroutine on a loop that runs in another thread. The loop calls `on_end` after it.

    Raises:
        ClosedError: the loop stopped.
    """
    coroutine = method(*args, **kwargs)
    if not asyncio.iscoroutine(coroutine):
        raise TypeError(
            f"an async function is required, but it returned {type(coroutine).__name__}"
        )
    call = LoopCall(loop, coroutine)
    if on_end is not None:
        call.add_done_callback(on_end)
    try:
        loop.call_soon_threadsafe(call._start)
    except SystemExit:  # A `close` that has begun must finish, see `delay_exit`.
        call._discard_unstarted()
        raise
    except BaseException as error:  # A signal handler may raise after the loop has the call.
        call.abandon()
        if type(error) is RuntimeError:  # Not its subclass `RecursionError`.
            raise ClosedError("the event loop of this cache ended") from error
        raise
    return call
