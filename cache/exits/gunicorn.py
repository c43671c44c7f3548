"""Lets a member leave gracefully before gunicorn ends its worker.

gunicorn kills a worker that stays busy or has missed SIGTERM, and it ends a dirty worker with `os._exit`.
The other workers have handed their entries to that worker by then, so all would be lost.
"""

from __future__ import annotations

import functools
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NoReturn

from cache.exits import supervisor
from cache.exits.leave import Leave
from cache.exits.signal_pipes import (
    IS_TAP_SAFE,
    end_pipe_for_signal,
    pipe_for_signal,
    wait_readable,
    write_at_signal,
)
from cache.exits.uvicorn import uvicorn_server
from cache.forks import watch
from cache.threads import is_python_exiting, thread_library

CHECK_INTERVAL: Final = 0.25
"""Seconds between checks whether a worker of gunicorn has been told to stop."""

STOPPED_BEFORE_FORK: Final = "_cachegrid_stopped_before_fork"
"""An attribute of a child's copy of the worker. If it is true, `worker.alive` shows a SIGTERM to the parent,
which does not count: the child of an old worker may outlive a reload.
"""


def call_before_kill(leave: Leave) -> bool:
    """Call `leave` before gunicorn ends this process; return False if gunicorn does not handle its stop."""
    # The application may have replaced gunicorn's handler for SIGTERM.
    aborter = signal.getsignal(signal.SIGABRT)
    worker: Any = getattr(aborter, "__self__", None)  # Any: an object of gunicorn
    if callable(signal.getsignal(signal.SIGTERM)) and hasattr(worker, "max_requests"):
        supervisor.attach(worker)
        _leave_before_kill(leave, worker, pid=os.getpid(), timeout=worker.cfg.graceful_timeout)
        return True
    if hasattr(worker, "app_paths") and worker.pid == os.getpid():  # a dirty worker
        timeout = min(worker.cfg.graceful_timeout, worker.cfg.dirty_graceful_timeout)
        _leave_before_kill(leave, worker, pid=os.getpid(), timeout=timeout)
        _leave_before_os_exit(leave, pid=os.getpid())
        return True
    attach_to_master()  # Under gevent, the member's greenlet cannot see this stack.
    return False


def attach_to_master() -> None:
    """Record the heartbeat file and the timeouts, if this process is a worker of gunicorn."""
    _, worker = _find_gunicorn()
    if worker is not None:
        supervisor.attach(worker)


def stop_poller() -> Callable[[], bool] | None:
    """Return a function that records a stop and says if its time is up, or None outside of gunicorn."""
    worker = supervisor.attached_worker()
    return None if worker is None else _stop_of(worker, os.getpid()).poll


class _Stop:
    """Notices the stop of a worker of any class.

    The worker's own flags are not enough, because only its main thread sets them, and that may be blocked.
    A pipe is not enough either, because it misses an earlier signal, and each new handler disconnects it.
    """

    def __init__(self, worker: Any) -> None:  # Any: an object of gunicorn
        self._worker = worker
        self._uvicorn: Any = None  # Any: an object of uvicorn
        self._handler: object = None
        self._unpiped_address: int | None = None
        """The address of Python's handler in C. If it is current again, the pipe was disconnected."""
        self.pipe, self._writable = os.pipe()
        watch(self, lambda _: end_pipe_for_signal(signal.SIGTERM), signals=[signal.SIGTERM])

    def connect_pipe(self) -> None:
        """Make the next SIGTERM write to `pipe`, unless it does so already."""
        handler, address = signal.getsignal(signal.SIGTERM), _sigterm_address()
        has_own_pipe = hasattr(handler, "watch_main_thread")  # It is the handler of `sigterm.py`.
        is_needed = callable(handler) and not (has_own_pipe or is_python_exiting())
        if is_needed and self._unpiped_address in (None, address):
            write_at_signal(signal.SIGTERM, self._writable)
            self._unpiped_address = address

    def poll(self) -> bool:
        """Record a stop, and return whether its time is up."""
        if (handler := signal.getsignal(signal.SIGTERM)) is not self._handler:
            self._handler, self._uvicorn = handler, self._uvicorn or uvicorn_server()
        is_flagged = _is_stopping(self._worker) or getattr(self._uvicorn, "should_exit", False)
        if is_flagged or wait_readable(self.pipe, timeout=0):
            supervisor.note_stop()
        elif IS_TAP_SAFE or threading.current_thread() is not threading.main_thread():
            # A tap that can crash Python is worth that risk only for a member outside the main thread.
            self.connect_pipe()
        return supervisor.is_stop_out_of_time()


@functools.cache  # All members of a process share one pipe.
def _stop_of(worker: Any, pid: int) -> _Stop:  # Any: an object of gunicorn
    return _Stop(worker)


def _sigterm_address() -> int:
    """Return the address of the handler in C for SIGTERM, or 0 if this Python cannot tell."""
    return _handler_lookup()(signal.SIGTERM) or 0


@functools.cache
def _handler_lookup() -> Callable[[int], int | None]:
    with suppress(ImportError, AttributeError):
        import ctypes  # noqa: PLC0415  # It is optional.

        return ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    return lambda _: None


def _is_stopping(worker: Any) -> bool:  # Any: an object of gunicorn
    """Return whether the graceful timeout of this worker has begun.

    A worker also clears `alive` after `max_requests`. Only aiohttp's and the `asgi` worker then apply
    the graceful timeout.
    """
    is_used_up = hasattr(worker, "max_requests") and worker.nr >= worker.max_requests
    has_no_limit = is_used_up and not hasattr(worker, "loop")
    return not (worker.alive or has_no_limit or getattr(worker, STOPPED_BEFORE_FORK, False))


def repeat_missed_sigterm() -> None:
    """Deliver a SIGTERM that this worker of gunicorn has missed during its start.

    The worker would otherwise take the entries, and keep them until its kill. There are two causes:

    * The handler that it inherited from its master only queues the signal.
    * uvloop holds back a signal that came before the loop ran, until the next signal arrives.
    """
    arbiter, worker = _find_gunicorn()
    if worker is None:
        return
    queued = getattr(arbiter, "SIG_QUEUE", [])
    if not isinstance(queued, list):  # Older versions use a list.
        queued = [queued.get_nowait() for _ in range(queued.qsize())]
    if signal.SIGTERM in queued:
        queued.clear()
        os.kill(os.getpid(), signal.SIGTERM)
    # Only the `asgi` worker has this handler, which does nothing.
    if hasattr(worker, "handle_winch_signal") and worker.loop and not worker.loop.is_closed():
        worker.loop.call_soon_threadsafe(os.kill, os.getpid(), signal.SIGWINCH)


def _find_gunicorn() -> tuple[Any, Any]:  # Any: objects of gunicorn
    """Return this process's copy of gunicorn's master and its worker, or None for both.

    Only a frame on the main thread's stack refers to them.
    """
    if "gunicorn.arbiter" in sys.modules:
        for top in sys._current_frames().values():
            for frame, _ in traceback.walk_stack(top):
                if frame.f_code.co_qualname == "Arbiter.spawn_worker":
                    worker = frame.f_locals.get("worker")
                    if getattr(worker, "pid", None) == os.getpid():
                        return frame.f_locals["self"], worker
    return None, None


@functools.cache  # Runs once for each process, however many caches start in it.
def _leave_before_kill(
    leave: Leave,
    worker: Any,  # Any: an object of gunicorn
    *,
    pid: int,
    timeout: float,
) -> None:
    """Call `leave` if this worker of gunicorn, or its forked child, still runs `timeout / 2` after SIGTERM.

    One open connection keeps a worker until gunicorn kills it. The other workers have handed their entries to
    it by then. The pipe misses a signal that came earlier, or that went to a later handler of the
    application. Only `worker.alive` shows those.
    """

    def wait_and_leave() -> None:
        while not wait_readable(stop.pipe, timeout=CHECK_INTERVAL):
            if _is_stopping(worker):
                break
        supervisor.note_stop()
        time.sleep(timeout / 2)
        # A start that still uses the cache will fail, and a boot error would halt the master.
        worker.booted = True
        leave(task_timeout=(supervisor.STOP_SHARE - 1 / 2) * timeout)

    _wake_at_sigquit(worker)
    stop = _stop_of(worker, pid)
    stop.connect_pipe()
    watch(worker, _in_child)
    threading.Thread(target=wait_and_leave, name="cache.exit", daemon=True).start()


def _wake_at_sigquit(worker: Any) -> None:  # Any: an object of gunicorn
    """Interrupt the main thread's wait after SIGQUIT, so that it runs the worker's handler.

    At Ctrl-C, the master's SIGQUIT can arrive while SIGINT is pending. The kernel then wakes a thread of
    the library, which takes both signals. The main thread would keep sleeping until the kill.
    """
    handler = signal.getsignal(signal.SIGQUIT)
    if getattr(handler, "__name__", "") != "handle_quit" or thread_library() != "_thread":
        return

    def wait_and_wake() -> None:
        wait_readable(quitting)
        # The pipe is written before Python gets the signal.
        time.sleep(CHECK_INTERVAL)
        if worker.alive and (main := threading.main_thread().ident):
            signal.pthread_kill(main, signal.SIGWINCH)  # The worker's handler for it does nothing.

    quitting = pipe_for_signal(signal.SIGQUIT)
    watch(handler, lambda _: end_pipe_for_signal(signal.SIGQUIT), signals=[signal.SIGQUIT])
    threading.Thread(target=wait_and_wake, name="cache.exit", daemon=True).start()


def _in_child(worker: Any) -> None:  # Any: an object of gunicorn
    """Keep a signal to the parent from counting as this forked child's."""
    setattr(worker, STOPPED_BEFORE_FORK, not worker.alive)


@functools.cache  # Runs once for each process.
def _leave_before_os_exit(leave: Leave, *, pid: int) -> None:
    """Call `leave` before `os._exit`, with which gunicorn ends a dirty worker.

    gunicorn has no hook that runs in that process at its end, or after a failed start.
    """
    exit_at_once = os._exit

    def leave_and_exit(status: int) -> NoReturn:
        try:
            if os.getpid() == pid:
                leave()
        finally:
            exit_at_once(status)

    os._exit = leave_and_exit
