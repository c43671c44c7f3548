"""Lets a member run in a worker of uWSGI, and leave gracefully when uWSGI stops that worker.

uWSGI handles signals in C. At SIGINT and SIGTERM it exits at once, and skips `atexit` if a request is under
way. A second signal interrupts an `atexit` that has begun. A member would then lose its entries.
"""

from __future__ import annotations

import atexit
import functools
import math
import os
import re
import signal
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from cache.errors import ConfigError
from cache.exits.pools import limit_wait_for_pool_lock, terminate_pools
from cache.exits.signal_pipes import tap_signal, untap_signal, wait_readable
from cache.forks import watch
from cache.threads import is_python_exiting, threads_delay_exit

REQUEST_TIMEOUT: Final = 2.0
"""Seconds for which requests may continue after SIGINT or SIGTERM, before the member leaves."""

DEFAULT_MERCY: Final = 60
"""Seconds after which uWSGI kills a worker that it has asked to stop, without `worker-reload-mercy`."""

CHECK_INTERVAL: Final = 0.01
"""Seconds between checks whether the worker has imported the application, or has finished a timer's job."""

WORKER_HEAD: Final = struct.Struct("2iQl")
"""The first fields of `struct uwsgi_worker`: `id`, `pid`, `status` and `last_spawn`."""

KILL_TIME_OFFSET: Final = struct.calcsize(WORKER_HEAD.format + "4Q2lQi3Q3iPQiQ3iBl")
"""The position of `no_mercy_at` in that structure, in all versions 2.0 with 64 bits."""

WORKER_BYTES_MAX: Final = 1024
"""An upper bound for the size of that structure."""

RECYCLING_CHECK_INTERVAL: Final = 0.5
"""Seconds between checks whether uWSGI is recycling this worker, for example at `max-requests`."""

OPTIONS_WITHOUT_ATEXIT: Final = (
    *("skip-atexit", "skip-atexit-teardown"),
    *("async", "asyncio", "gevent", "tornado"),
)
FIRST_VERSION_FOR_THREADS: Final = (2, 0, 25)
"""Earlier versions cancel their threads at a reload, and then skip `atexit`."""

EXIT_CODE: Final = 30
"""The status by which a worker tells uWSGI's master that it was asked to stop."""


def running_uwsgi() -> ModuleType | None:
    """Return the module that uWSGI adds to its processes, or None in any other process."""
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi if hasattr(uwsgi, "has_threads") else None  # An application may have this name.


def check_thread_can_run(uwsgi: ModuleType) -> None:
    """Raise `ConfigError` if uWSGI would stall or lose a thread, because calls would wait without end."""
    if not uwsgi.has_threads:
        raise ConfigError("uWSGI runs no background thread between requests; set `enable-threads`")
    if _will_fork(uwsgi):
        # uWSGI skips Python's fork hooks, so a worker would not notice that it lacks the thread.
        raise ConfigError(
            "uWSGI has not forked its workers yet, and they cannot inherit a running cache; set"
            " `lazy-apps`, or make the first call in a worker"
        )


def call_at_worker_stop(uwsgi: ModuleType, leave: Callable[[], None]) -> None:
    """Make sure that `atexit` runs or `leave` is called before a signal ends this worker.

    Raises:
        ConfigError: uWSGI's settings make it skip `atexit` at a reload.
    """
    for option in OPTIONS_WITHOUT_ATEXIT:
        if option in uwsgi.opt:
            raise ConfigError(
                f"with `{option}`, uWSGI ends its workers without `atexit`, so a reload would lose the"
                " entries; remove that option, or connect as a client"
            )
    if uwsgi.cores > 1 and uwsgi.version_info[:3] < FIRST_VERSION_FOR_THREADS:
        raise ConfigError(
            "with `threads` above 1, uWSGI before 2.0.25 ends busy workers without `atexit`, so a reload"
            " would lose the entries; upgrade uWSGI, use more `processes` instead, or connect as a client"
        )
    # No handler helps a spooler, because the master stops it with SIGKILL.
    is_spooler = uwsgi.masterpid() and not (uwsgi.worker_id() or uwsgi.mule_id())
    if not is_spooler and uwsgi.has_threads and not _will_fork(uwsgi):
        _worker_stop(uwsgi, leave)


def _will_fork(uwsgi: ModuleType) -> bool:
    master = uwsgi.masterpid()
    return bool(master == os.getpid() or not (master or uwsgi.worker_id() or uwsgi.numproc == 1))


def _number(uwsgi: ModuleType, option: str, default: int = 0) -> int:
    value = uwsgi.opt.get(option, b"")
    last = value[-1] if isinstance(value, list) else value
    digits = re.match(rb"\d+", last)
    return int(digits[0]) if digits else default


def _find_kill_time(uwsgi: ModuleType) -> int | None:
    """Return the address of the time at which the master kills this worker, or None if it is unknown.

    uWSGI has no function for that time. It keeps a record of each worker in anonymous shared memory. This
    function recognises the record by the figures that `uwsgi.workers()` reports. It needs 64-bit Linux.
    """
    import ctypes  # noqa: PLC0415  # Only workers of uWSGI need it.

    is_layout_known = uwsgi.version_info[:2] == (2, 0) and struct.calcsize("l") == 8
    if not (is_layout_known and uwsgi.masterpid() and uwsgi.worker_id()):
        return None
    own = uwsgi.workers()[uwsgi.worker_id() - 1]
    head = WORKER_HEAD.pack(own["id"], own["pid"], 0, own["last_spawn"])
    with suppress(OSError):
        maps = Path("/proc/self/maps").read_bytes()
        # uWSGI's mappings are the oldest, so they come last. The application may unmap its own at any time.
        for bounds in reversed(re.findall(rb"^(\w+)-(\w+) rw-s .* /dev/zero", maps, re.MULTILINE)):
            start, end = (int(bound, 16) for bound in bounds)
            size = min(end - start, (uwsgi.numproc + 1) * WORKER_BYTES_MAX)
            if (position := ctypes.string_at(start, size).find(head)) >= 0:
                return start + position + KILL_TIME_OFFSET
    return None


class _WorkerStop:
    """Catches the signals that stop a worker, and turns them into one graceful stop.

    A handler in Python would never run, because an idle worker waits in C. `tap_signal` sets one in C,
    which wakes a thread of this class through a pipe.
    """

    def __init__(self, uwsgi: ModuleType, leave: Callable[[], None]) -> None:
        import ctypes  # noqa: PLC0415  # Only workers of uWSGI need it.

        self._uwsgi, self._leave = uwsgi, leave
        python, address = ctypes.pythonapi, ctypes.c_void_p
        current, main = (
            ctypes.PYFUNCTYPE(address)((f"PyInterpreterState_{name}", python))()
            for name in ("Get", "Main")
        )
        if current != main:
            raise ConfigError(
                "uWSGI runs this application in a subinterpreter without `atexit`, so a reload would lose"
                " the entries; set `single-interpreter`, or connect as a client"
            )
        # The package `pyuwsgi` is an extension module, whose symbols are not global.
        library = ctypes.PyDLL(getattr(sys.modules.get("pyuwsgi"), "__file__", None))
        self._handler_of = ctypes.PYFUNCTYPE(address, ctypes.c_int)(("PyOS_getsig", python))
        self._set_handler = ctypes.PYFUNCTYPE(address, ctypes.c_int, address)(("signal", python))
        """Sets a handler that runs on the thread's ordinary stack.

        Python's own handlers run on the small signal stack of `faulthandler`. The whole exit of a worker runs
        inside a handler, so it would overflow that stack and corrupt the heap.
        """
        self._exit_at_once = ctypes.cast(library.end_me, address).value
        self._exit_after_requests = ctypes.cast(library.gracefully_kill, address).value
        self._mercy = _number(uwsgi, "worker-reload-mercy", DEFAULT_MERCY)
        self._now = ctypes.PYFUNCTYPE(ctypes.c_long)(("uwsgi_now", library))
        found = _find_kill_time(uwsgi)
        self._kill_time = ctypes.c_long.from_address(found) if found else ctypes.c_long()
        """The second of uWSGI's clock after which the master kills this worker, or 0."""
        (self._reloaded, reload), (self._stopped, stop) = os.pipe(), os.pipe()
        self._pipes = dict.fromkeys([signal.SIGINT, signal.SIGQUIT, signal.SIGTERM], stop)
        self._pipes[signal.SIGHUP] = reload
        for number in list(self._pipes) if uwsgi.mule_id() else ():
            if (
                callable(signal.getsignal(number))
                and self._handler_of(number) != self._exit_at_once
            ):
                del self._pipes[number]  # A mule's script can run handlers of its own.
        is_serving = uwsgi.mule_id() or self._is_serving()
        if not is_serving and hasattr(library, "uwsgi_python_atexit"):
            # uWSGI skips this function, and so `atexit`, if the import fails. A second call does nothing.
            ctypes.CDLL(None)["__cxa_atexit"](library.uwsgi_python_atexit, None, None)
        self._catch_signals()
        watch(self, _WorkerStop._in_child, signals=list(self._pipes))
        threading.Thread(
            target=self._run, args=[is_serving], name="cache.exit", daemon=True
        ).start()

    def _is_serving(self) -> bool:
        """Return whether the import of the application has ended. uWSGI then sets its own handlers."""
        return self._handler_of(signal.SIGTERM) == self._exit_at_once or self._is_busy()

    def _is_busy(self) -> bool:
        """Return whether the worker runs a request ("busy") or the job of a timer ("sig")."""
        return self._status().startswith((b"busy", b"sig"))

    def _status(self) -> bytes:
        return bytes(self._figures()["status"])

    def _figures(self) -> dict[str, Any]:  # Any: numbers and bytes of uWSGI
        return dict(self._uwsgi.workers()[self._uwsgi.worker_id() - 1])

    def _seconds_to_kill(self) -> float:
        """Return the time until the master kills this worker. It is infinite until a stop has begun."""
        return self._kill_time.value - self._now() if self._kill_time.value else math.inf

    def _catch_signals(self) -> None:
        for number, pipe in self._pipes.items():
            os.set_blocking(pipe, False)
            untap_signal(number)
            tap_signal(number, pipe, chains=False)
            # The handler that exits may interrupt this one, and then stays on its stack.
            self._set_handler(number, self._handler_of(number))

    def _in_child(self) -> None:
        for number in self._pipes:  # A signal to the child must not stop its parent.
            is_pending = number in signal.sigpending()
            # This can restore `SIG_IGN`, which discards a pending signal.
            untap_signal(number)
            signal.signal(number, signal.SIG_DFL)
            if is_pending:
                signal.raise_signal(number)
        self._pipes.clear()  # The child's own children keep its handlers.

    def _run(self, was_serving: bool) -> None:
        """Wait for a signal, and let uWSGI end the worker. Leave from this thread if it stays busy."""
        if not was_serving:
            while not self._is_serving():
                is_stopped = wait_readable(self._stopped, timeout=CHECK_INTERVAL)
                if is_stopped or self._seconds_to_kill() <= self._mercy / 2:
                    # The leave can make the import fail, and that exit status would stop the master.
                    atexit.register(self._leave_and_exit)
                    self._leave_and_exit()
            self._catch_signals()  # uWSGI has replaced the handlers after the import.
        self._wait_for_stop()
        if self._uwsgi.mule_id():  # uWSGI's handler would exit amid its script, which can deadlock.
            self._leave_and_exit()
        limit_wait_for_pool_lock()
        # The other workers hand their entries to a busy one, so its kill would lose them all.
        deadline = time.monotonic() + min(self._seconds_to_kill(), self._mercy) - self._mercy / 2
        if not is_python_exiting():
            self._stop_after_requests(deadline)
        if wait_readable(self._stopped, timeout=max(0, deadline - time.monotonic())):
            time.sleep(REQUEST_TIMEOUT)
        if self._is_busy():
            self._leave_and_exit()
        if is_python_exiting() and not threads_delay_exit():
            # Exit handlers may still use the cache.
            time.sleep(max(0, deadline - time.monotonic()))
        self._leave()
        if self._uwsgi.cores > 1 and not is_python_exiting():
            # uWSGI wakes idle threads by closing a pipe. A forked child keeps that pipe open.
            self._set_handler(signal.SIGUSR1, self._exit_at_once)
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    def _wait_for_stop(self) -> None:
        """Wait for a signal, or until the master has set a time for the kill.

        That time shows two stops that no signal reports. A reload may have begun before the cache was opened.
        uWSGI also recycles a worker at the end of a request that exceeds a limit, and the master kills that
        worker if another thread or a process pool stays busy.
        """
        is_stopping = self._seconds_to_kill() < math.inf
        while not is_stopping:
            if wait_readable(self._reloaded, self._stopped, timeout=RECYCLING_CHECK_INTERVAL):
                return
            # A recycled worker without threads exits by itself, and a signal would cut that short.
            if self._uwsgi.cores > 1 or is_python_exiting():
                is_stopping = self._seconds_to_kill() < math.inf

    def _stop_after_requests(self, deadline: float) -> None:
        # A spare signal runs uWSGI's handler, so that repeats of the others stay without effect.
        self._set_handler(signal.SIGUSR1, self._exit_after_requests)
        if self._uwsgi.cores > 1:  # The handler only tells the threads to stop.
            os.kill(os.getpid(), signal.SIGUSR1)
            return
        # The handler would exit within a timer or cron job, and uWSGI would skip `atexit`.
        while self._status().startswith(b"sig"):
            if wait_readable(self._stopped, timeout=0):
                deadline = min(deadline, time.monotonic() + REQUEST_TIMEOUT)
            if time.monotonic() >= deadline:
                self._leave_and_exit()
            time.sleep(CHECK_INTERVAL)
        # The handler calls `exit`. In another thread, the main thread's own `exit` would cut it short.
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    def _leave_and_exit(self) -> None:
        try:
            self._leave()
            terminate_pools()
        finally:
            os._exit(EXIT_CODE)


_worker_stop = functools.cache(_WorkerStop)
"""Installs the handlers once, however often a cache or an app starts in this worker."""
