"""Lets a worker of Hypercorn end its lifespan at SIGTERM, so that an async cache leaves.

Hypercorn's master stops its workers through an event, and they have no handler for SIGTERM. But the master
also sends that signal to all workers as soon as the first one has exited, and systemd sends it at a stop.

The graceful timeout does not end a request that waits for a thread. Since Python 3.12, it does not end any
connection of the `asyncio` worker. `time_limits.py` then closes the caches.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from cache.clock import SystemClock
from cache.exits.children import hypercorn_argument
from cache.exits.main_thread import find_main_task
from cache.exits.sigterm import THREADS_TIMEOUT, claim_sigterm
from cache.forks import watch
from cache.threads import can_set_signal_handler, threads_delay_exit

STOP_TIMEOUT: Final = 2.0
"""Seconds after SIGTERM in which the master may begin its own stop. Otherwise the worker exits alone."""


def defer_sigterm_under_hypercorn() -> None:
    """Handle SIGTERM in a worker of Hypercorn, unless the application handles that signal."""
    stopping = hypercorn_argument("shutdown_event")
    if stopping is not None and can_set_signal_handler() and claim_sigterm():
        signal.signal(signal.SIGTERM, _DeferredExit(stopping))


def stop_poller() -> Callable[[], bool] | None:
    """Return a function that records a stop and says if its time is up, or None outside of Hypercorn."""
    stopping, config = hypercorn_argument("shutdown_event"), hypercorn_argument("config")
    if stopping is None or config.worker_class == "trio":
        return None
    return _Stop(stopping.is_set, config.graceful_timeout).poll


class _Stop:
    """Reports when connections or threads outlast Hypercorn's graceful timeout by `THREADS_TIMEOUT`.

    The end of the lifespan may take longer, because it can wait for running tasks.
    """

    def __init__(self, has_begun: Callable[[], bool], graceful_timeout: float) -> None:
        self._has_begun = has_begun
        self._seconds = graceful_timeout + THREADS_TIMEOUT
        self._due_at: float | None = None
        self._server: asyncio.Task[object] | None = None

    def poll(self) -> bool:
        """Follow the stop, and return whether its time is up."""
        now = SystemClock.monotonic()
        if self._due_at is None:
            if self._has_begun():
                self._due_at, self._server = now + self._seconds, find_main_task()
            return False
        if self._server is None or self._server.done():
            return now >= self._due_at and threads_delay_exit()
        if any(map(_is_connection, asyncio.all_tasks(self._server.get_loop()))):
            return now >= self._due_at
        self._due_at = max(self._due_at, now + THREADS_TIMEOUT)  # The lifespan is ending.
        return False


def _is_connection(task: asyncio.Task[object]) -> bool:
    return getattr(task.get_coro(), "__qualname__", "") == "worker_serve.<locals>._server_callback"


class _DeferredExit:
    """Exits `STOP_TIMEOUT` after SIGTERM, unless the master is stopping. The member then writes a dump."""

    def __init__(self, stopping: Any) -> None:  # Any: an event of `multiprocessing`
        self._stopping = stopping
        self._is_exiting = False
        watch(self, _DeferredExit._in_child, signals=[signal.SIGTERM])

    def __call__(self, *_: object) -> None:
        # Look the loop up now, because the first member may have run in another one during the import.
        with suppress(RuntimeError):  # No loop runs, so the worker is starting or exiting.
            loop = asyncio.get_running_loop()
            loop.call_soon_threadsafe(loop.call_later, STOP_TIMEOUT, self._exit)

    def _exit(self) -> None:
        if not (self._is_exiting or self._stopping.is_set()):
            self._is_exiting = True  # A second exit would interrupt the dump.
            sys.exit(128 + signal.SIGTERM)

    def _in_child(self) -> None:
        if signal.getsignal(signal.SIGTERM) is self:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
