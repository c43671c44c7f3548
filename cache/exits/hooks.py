"""Hooks for the end of a process where Python skips `atexit`, or reaches it too late."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from typing import Final

from cache.exits.celery import call_at_celery_exit
from cache.exits.children import child_utilities, is_uvicorn_worker
from cache.exits.main_thread import call_at_main_thread_end
from cache.exits.sigterm import library_handles_sigterm
from cache.threads import executor_threads, threads_delay_exit

LAST_PRIORITY: Final = -1000
"""The priority of a finalizer that runs after those of `multiprocessing`, which end at -100."""


def call_at_child_exit(leave: Callable[[], None], *, finish: Callable[[], None]) -> None:
    """Call `leave` at the end of this process, if `multiprocessing` or Celery runs it.

    `multiprocessing` waits for threads only after its finalizers. Those threads may use the cache, so `leave`
    waits for them, and `finish` runs in its place. A server's worker does not wait, since a kill follows.
    """

    def leave_unless_held() -> None:
        if threads_delay_exit() and library_handles_sigterm() and not is_uvicorn_worker():
            finish()
            sys.modules["multiprocessing.util"].Finalize(
                None, leave_after_threads, exitpriority=LAST_PRIORITY
            )
        else:
            leave()

    def leave_after_threads() -> None:
        try:
            threading._shutdown()  # type: ignore[attr-defined]  # It is private.
        finally:
            leave()

    if util := child_utilities():
        util.Finalize(None, leave_unless_held, exitpriority=0)
    call_at_celery_exit(leave)


def call_before_thread_pools_stop(finish: Callable[[], None]) -> None:
    """Call `finish` when the main thread ends, unless other threads keep the process alive.

    `atexit` is too late for the application's code, because Python has stopped `concurrent.futures` by then,
    and with it `asyncio.to_thread` and the resolution of host names.
    """

    def finish_if_last() -> None:
        ending = {threading.current_thread(), *executor_threads()}
        if all(one.daemon or one in ending for one in threading.enumerate()):
            finish()

    call_at_main_thread_end(finish_if_last)


def are_thread_pools_stopping() -> bool:
    """Return whether the main thread has ended, and Python waits for the work in its thread pools."""
    return getattr(sys.modules.get("concurrent.futures.thread"), "_shutdown", False)
