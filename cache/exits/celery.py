"""Lets a member leave where Celery skips `atexit`: at the end of a pool's child, and at a restart."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any, Final

EXIT_DELAY: Final = 1.0
"""Seconds in which a child may end by itself after a second signal and the leave. It then holds no lock."""


def call_at_celery_exit(leave: Callable[[], None]) -> None:
    """Call `leave` before Celery ends or replaces this process. Do nothing if Celery is not imported."""
    if (signals := sys.modules.get("celery.signals")) is None:
        return
    own_pid = os.getpid()

    def leave_own_process(exitcode: int = 0, **_: object) -> None:
        # An inherited receiver would run before the application's later ones, which may use the cache.
        if os.getpid() == own_pid:
            signal.signal(signal.SIGTERM, lambda *_: None)  # This child is ending anyway.
            try:
                leave()
            finally:
                signal.signal(signal.SIGTERM, lambda *_: _exit_when_unblocked(exitcode))

    signals.worker_process_shutdown.connect(leave_own_process, weak=False)
    _leave_at_second_signal(leave)
    if "celery.apps.worker" in sys.modules:
        _leave_before_restart(leave)
    else:
        signals.worker_init.connect(lambda **_: _leave_before_restart(leave), weak=False)


def is_celery_child_exiting() -> bool:
    """Return whether this thread sends `worker_process_shutdown`. A new receiver misses that signal."""
    sender = getattr(sys.modules.get("celery.concurrency.prefork"), "process_destructor", None)
    return sender is not None and any(
        frame.f_code is sender.__code__ for frame, _ in traceback.walk_stack(sys._getframe())
    )


def _exit_when_unblocked(status: int) -> None:
    """End the process with `status` as soon as the main thread accepts SIGTERM.

    Celery blocks that signal while an ending child holds the lock of the pool's queue. It blocks it only in
    the main thread, and the event loop leaves native threads behind, in which the signal would end the child.
    The pool sends SIGTERM to every child that ends, and logs an error if the child dies of that signal.
    """
    if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ()):
        os._exit(status)
    signal.raise_signal(signal.SIGTERM)  # It stays pending, and calls the handler again.


def _leave_at_second_signal(leave: Callable[[], None]) -> None:
    """Call `leave` before a second signal ends a child of the pool, as at a cold shutdown under systemd.

    The first signal raises `SystemExit`, and its handler makes the next one end the child at once. This
    function wraps the call that does so, because a cache may start in any thread, or before that handler.
    """
    common: Any = sys.modules.get("billiard.common")  # Any: the handler is private
    if (first_handler := getattr(common, "_shutdown_cleanup", None)) is None:
        return
    own_pid, set_signal = os.getpid(), common.maybe_setsignal

    def leave_and_exit() -> None:
        try:
            leave()
            time.sleep(EXIT_DELAY)
        finally:
            os._exit(common.EX_SOFTWARE)

    def second_handler(*_: object) -> None:
        threading.Thread(target=leave_and_exit, name="cache.exit", daemon=True).start()

    def set_own_signal(number: int, handler: object) -> None:
        if handler is not signal.SIG_DFL or os.getpid() != own_pid:
            set_signal(number, handler)
            return
        for one in signal.Signals:
            if one == number or signal.getsignal(one) is first_handler:
                set_signal(one, second_handler)

    common.maybe_setsignal = set_own_signal


def _leave_before_restart(leave: Callable[[], None]) -> None:
    """Call `leave` before the `os.execv` with which a worker restarts at SIGHUP. Celery has no hook there."""
    worker: Any = sys.modules.get("celery.apps.worker")  # Any: the function is private
    if (restart := getattr(worker, "_reload_current_worker", None)) is None:
        return

    def leave_and_restart() -> None:
        try:
            leave()
        finally:
            restart()

    worker._reload_current_worker = leave_and_restart
