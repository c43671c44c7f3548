"""Lets a member leave before SIGTERM ends its process.

Python skips `atexit` at a SIGTERM without a handler. A worker of uvicorn raises that signal again after its
own shutdown, with the same effect. `gunicorn.py` and `uwsgi.py` handle the workers of those servers.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final

from cache.errors import ConfigError
from cache.exits.async_members import POLL_INTERVAL, AsyncMember, async_members
from cache.exits.children import (
    call_after_child_import,
    child_utilities,
    complete_module,
    is_pool_child,
)
from cache.exits.gunicorn import call_before_kill, repeat_missed_sigterm
from cache.exits.leave import Leave
from cache.exits.main_thread import call_at_main_thread_end
from cache.exits.mod_wsgi import call_at_mod_wsgi_stop
from cache.exits.pools import terminate_pools
from cache.exits.sighup import forward_sighup, stop_forwarding_sighup
from cache.exits.signal_pipes import end_pipe_for_signal, pipe_for_signal, wait_readable
from cache.exits.supervisor import note_stop
from cache.exits.uvicorn import uvicorn_server
from cache.exits.uwsgi import call_at_worker_stop, running_uwsgi
from cache.forks import watch
from cache.threads import (
    can_set_signal_handler,
    is_python_exiting,
    running_loop,
    thread_library,
    threads_delay_exit,
)

HANDLER_TIMEOUT: Final = 2.0
"""Seconds for which the SIGTERM handler blocks the main thread. The thread then continues, because it may
hold a lock that the member needs to leave. The main thread has the same time to run the handler, and to end
the process after the leave.
"""

SIGNAL_COUNT: Final = 10
"""How often SIGTERM is sent after the leave, because Python misses one just before a blocking call."""

THREADS_TIMEOUT: Final = 2.0
"""Seconds for which a process may continue after its server's shutdown, before the member leaves."""


def call_at_sigterm(
    leave: Leave, *, is_member: bool = True, is_worker: bool = False, is_starting: bool = True
) -> bool:
    """Call `leave` before SIGTERM ends this process. A handler of the application stays in place.

    Only a member interferes with the stop of gunicorn, because only its kill loses entries. uWSGI would
    also end the tasks of an app's worker at once, so that worker interferes if uWSGI's settings allow it.

    A cache that is only opened passes `is_starting=False`. Its process may still fork or become a daemon, so
    the handler gets no thread yet, except in a child of `multiprocessing`.

    Returns:
        False if SIGTERM will kill the process at once, because only the main thread can set a handler.

    Raises:
        ConfigError: uWSGI runs this member with settings that prevent a graceful leave.
    """
    if (uwsgi := running_uwsgi()) and not child_utilities():
        if is_member:
            call_at_worker_stop(uwsgi, leave)
        elif is_worker:
            with suppress(ConfigError):
                call_at_worker_stop(uwsgi, leave)
        return True
    if not child_utilities() and call_at_mod_wsgi_stop(leave):
        return True
    handler = signal.getsignal(signal.SIGTERM)
    if isinstance(handler, _SigtermHandler):
        handler.is_temporary = False
    # Any: an object of uvicorn
    server: Any = None if isinstance(handler, _SigtermHandler) else uvicorn_server()
    captured = None if server is None else server._captured_signals
    has_missed_sigterm = False
    if isinstance(captured, _UvicornSignals) and captured.is_inherited():
        # No server runs here, so the inherited handler only records the signal.
        if getattr(handler, "__self__", None) is server:
            has_missed_sigterm, handler = signal.SIGTERM in captured, signal.SIG_DFL
        captured = None
    if captured is not None:
        # uvicorn has no setting for this.
        server._captured_signals = _UvicornSignals(leave, captured)
        watch(server, lambda copy: copy._captured_signals.clear(), signals=[signal.SIGTERM])
    elif not (is_member and call_before_kill(leave)):
        if handler is signal.SIG_DFL and can_set_signal_handler():
            _set_handler(leave)
        if is_starting and isinstance(own := signal.getsignal(signal.SIGTERM), _SigtermHandler):
            own.watch_main_thread()
    if has_missed_sigterm:
        signal.raise_signal(signal.SIGTERM)
    if is_member:
        _restore_handler_once(leave, os.getpid())
        forward_sighup()
        repeat_missed_sigterm()  # Under gevent, the member's greenlet cannot see this stack.
    return signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL


def restore_handler_at_exit(leave: Leave, pid: int) -> None:
    """Handle SIGTERM again when the main thread of process `pid` ends, if nothing else handles it then.

    asyncio removes a server's handler when it closes the loop. Threads can keep the process long after that.
    """

    def restore() -> None:
        is_unhandled = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL and not running_uwsgi()
        if is_unhandled and os.getpid() == pid and can_set_signal_handler():
            signal.signal(signal.SIGTERM, _SigtermHandler(leave))

    call_at_main_thread_end(restore)


_restore_handler_once = cache(restore_handler_at_exit)


def _set_handler(leave: Leave) -> None:
    signal.signal(signal.SIGTERM, own := _SigtermHandler(leave))
    if not child_utilities():
        call_after_child_import(own.watch_main_thread)
        return
    own.watch_main_thread()  # `terminate()` is followed by a wait without a kill.
    if running_uwsgi() and signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        # uWSGI's children have no `KeyboardInterrupt`, so Ctrl-C would kill the member.
        signal.signal(signal.SIGINT, lambda *_: signal.raise_signal(signal.SIGTERM))


def track_async_member(member: AsyncMember, leave: Leave) -> Callable[[], None]:
    """Let `member` leave at SIGTERM and SIGHUP; return the function to call when it has stopped.

    If SIGTERM would kill the process, this sets a handler until the last async member has stopped. That
    handler calls `leave`, too. It needs no watchdog thread, because a signal wakes the event loop.
    A pool's child gets a permanent handler with a watchdog thread, because its loop stops between two jobs.

    Raises:
        ClosedError: the members of this process are leaving, so nothing would close the member.
    """
    async_members().add(member)
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL and can_set_signal_handler():
        if is_pool_child():
            _set_handler(leave)
        elif not running_uwsgi():
            signal.signal(signal.SIGTERM, _SigtermHandler(leave, is_temporary=True))
    forward_sighup()
    return partial(_untrack_async_member, member)


def _untrack_async_member(member: AsyncMember) -> None:
    is_last, handler = async_members().remove(member), signal.getsignal(signal.SIGTERM)
    is_temporary = isinstance(handler, _SigtermHandler) and handler.is_temporary
    if is_temporary and is_last and can_set_signal_handler():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        stop_forwarding_sighup()


def library_handles_sigterm() -> bool:
    """Return whether SIGTERM runs this module's handler. The one in `hypercorn.py` does not count."""
    return isinstance(signal.getsignal(signal.SIGTERM), _SigtermHandler)


def claim_sigterm() -> bool:
    """Prepare for another handler of SIGTERM; return False if the current one must stay.

    This module's handler would skip the application's shutdown, so it stays only if its leave has begun.
    """
    handler = signal.getsignal(signal.SIGTERM)
    if isinstance(handler, _SigtermHandler) and not handler._is_leaving:
        handler._stop_watching()
        return True
    return handler is signal.SIG_DFL


class _UvicornSignals(list[int]):
    """Replaces the list of signals that uvicorn raises again after it has restored the previous handlers.

    uvicorn reads the list with `reversed`. That omits the signals that would end the process at once, so
    uvicorn returns and `atexit` runs. It also sets the handler for SIGTERM, because systemd and uvicorn's
    master may each send that signal. Three things can then delay `atexit` until the kill:

    * The main thread continues with other work. SIGTERM then ends the process, as without the library.
    * `multiprocessing` waits for a forked child, which has uvicorn's handler and so ignores `terminate()`.
      SIGTERM ends the process in that case, too.
    * Python waits for the thread of a cancelled request. The member then leaves, and the process stays.
    """

    def __init__(self, leave: Leave, captured: list[int]) -> None:
        super().__init__(captured)
        self._leave = leave
        self._pid = os.getpid()

    def is_inherited(self) -> bool:
        """Return whether this is a child of the server that needs SIGTERM. A pool follows its parent."""
        return self._pid != os.getpid() and child_utilities() is not None and not is_pool_child()

    def __reversed__(self) -> Iterator[int]:
        call_at_sigterm(self._leave)
        if signal.SIGTERM in self:
            threading.Thread(target=self._leave_if_held, name="cache.exit", daemon=True).start()
        for number in super().__reversed__():
            handler = signal.getsignal(number)
            if callable(handler) and not isinstance(handler, _SigtermHandler):
                yield number

    def _leave_if_held(self) -> None:
        time.sleep(THREADS_TIMEOUT)
        util = complete_module("multiprocessing.util")
        has_begun_exit = is_python_exiting() or (util is not None and util.is_exiting())
        awaits_children = util is not None and util.is_exiting() and util.process._children
        if (awaits_children or not has_begun_exit) and library_handles_sigterm():
            os.kill(os.getpid(), signal.SIGTERM)
        elif awaits_children or threads_delay_exit():
            self._leave()


class _SigtermHandler:
    """Leaves the cluster in a thread, and then lets SIGTERM end the process. Repeated signals wait.

    A forked child has no handler until it joins by itself. Python misses a signal that arrives just before a
    blocking call, so a worker of `multiprocessing.Pool` could survive `terminate()` and hang its parent.
    """

    def __init__(self, leave: Callable[[], None], *, is_temporary: bool = False) -> None:
        self._leave = leave
        self.is_temporary = is_temporary
        """Whether the last async member may remove this handler."""
        self._is_leaving = self._has_left = self._is_watching = False
        self._unclaimed = [True]  # `pop` is atomic, so only one thread runs `_leave_and_exit`.
        watch(self, _SigtermHandler._in_child, signals=[signal.SIGTERM])

    def watch_main_thread(self) -> None:
        """Leave and exit at SIGTERM even if the main thread does not run this handler.

        Python runs no handler while that thread waits in C code. It also keeps sleeping if the kernel gives
        the signal to another thread, as can happen when a pool's children die at the same instant.
        """
        is_installed = signal.getsignal(signal.SIGTERM) == self
        if (
            self._is_watching
            or self._is_leaving
            or not is_installed
            or thread_library() != "_thread"
        ):
            return
        if sys.platform == "win32" or is_python_exiting():
            return
        stopped = pipe_for_signal(signal.SIGTERM)
        self._is_watching = True
        threading.Thread(
            target=self._leave_if_stuck, args=[stopped], name="cache.exit", daemon=True
        ).start()

    def _leave_if_stuck(self, stopped: int) -> None:
        wait_readable(stopped)
        time.sleep(HANDLER_TIMEOUT)
        if not self._is_leaving:
            self._is_leaving = True
            self._leave_and_exit()

    def _stop_watching(self) -> None:
        if self._is_watching:
            self._is_watching = False
            end_pipe_for_signal(signal.SIGTERM)

    def _in_child(self) -> None:
        self._stop_watching()
        if signal.getsignal(signal.SIGTERM) is self:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def __call__(self, *_: object) -> None:
        if self._has_left:
            # In any other thread, `_leave_and_exit` ends the process.
            if can_set_signal_handler() and async_members().finish():
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                signal.raise_signal(signal.SIGTERM)
                # The first process of a container ignores the signal, and would continue without its locks.
                os._exit(128 + signal.SIGTERM)
        elif not self._is_leaving:
            try:
                self._is_leaving = True
                self._begin_leave()
            except BaseException:
                # Another handler has raised, and no later SIGTERM would begin the leave.
                self._begin_leave()
                raise

    def _begin_leave(self) -> None:
        self.is_temporary = False
        self._stop_watching()
        note_stop()
        # A handler of the application may have called this one, in any thread. It must not run again.
        if can_set_signal_handler():
            signal.signal(signal.SIGTERM, self)
        if thread_library() == "gevent":
            from cache.greenlets import spawn_from_signal  # noqa: PLC0415  # It imports gevent.

            spawn_from_signal(self._leave_and_exit)
            return
        thread = threading.Thread(target=self._leave_and_exit, name="cache.exit")
        try:
            thread.start()
        except RuntimeError:  # The process is at its thread limit, or Python 3.12 is exiting.
            self._leave_without_thread()
        else:
            if running_loop() is None:  # An async member needs this thread's loop to leave.
                thread.join(HANDLER_TIMEOUT)

    def _leave_without_thread(self) -> None:
        """Leave in this thread. If a member needs the thread, SIGALRM polls until that member has left."""
        members = async_members()
        if not members.is_interrupted():
            self._leave_and_exit()
        elif sys.platform == "win32" or is_python_exiting() or not can_set_signal_handler():
            self._is_leaving = False  # A leave here would wait for this thread.
        else:
            members.begin_leave()
            # Python removes its handlers at the exit, so the next SIGALRM would kill the process.
            atexit.register(signal.setitimer, signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, self._exit_unless_busy)
            signal.setitimer(signal.ITIMER_REAL, POLL_INTERVAL, POLL_INTERVAL)

    def _exit_unless_busy(self, *_: object) -> None:
        if not async_members().is_busy():
            signal.setitimer(signal.ITIMER_REAL, 0)
            self._leave_and_exit()

    def _leave_and_exit(self) -> None:
        try:
            self._unclaimed.pop()
        except IndexError:
            return
        members, signal_count = async_members(), 0
        try:
            members.begin_leave()
            self._leave()
            members.wait_while_busy()
            terminate_pools()
        finally:
            self._has_left = True
            while signal_count < SIGNAL_COUNT:
                os.kill(os.getpid(), signal.SIGTERM)
                time.sleep(HANDLER_TIMEOUT / SIGNAL_COUNT)
                members.wait_while_busy()
                if not members.are_awaited():  # Until then, the handler may ignore a signal.
                    signal_count += 1
            os._exit(128 + signal.SIGTERM)  # The main thread is stuck in C code.
