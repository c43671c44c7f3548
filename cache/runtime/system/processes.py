"""Child processes that end with their parent, and take the programs that they have started with them.

A child and its descendants are a process group, or on Windows a job. So a terminal's Ctrl-C reaches only the
parent. Nothing here forks.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from typing import BinaryIO, Final

if sys.platform == "win32":
    import msvcrt
    from queue import Empty, SimpleQueue

    from cache.runtime.system import win32
else:
    import fcntl

    from cache.runtime.system.sockets import wait_for_socket

# ruff: noqa: PLC0415, S603  (psutil is heavy; the command is the caller's)

RECEIVE_BYTES: Final = 1 << 20

if sys.platform == "win32":
    INTERRUPT: Final = signal.SIGFPE
else:
    INTERRUPT: Final = signal.SIGURG


class Child:
    """Runs a command with one more argument, which the child passes to `join_parent`."""

    def __init__(self, command: list[str]) -> None:
        self._link, far_link = os.pipe()
        far_lifeline, self._lifeline = os.pipe()
        passed = [far_link, far_lifeline]
        try:
            if sys.platform == "win32":
                passed = list(map(msvcrt.get_osfhandle, passed))
                for handle in passed:
                    os.set_handle_inheritable(handle, True)
                self._popen = subprocess.Popen(
                    [*command, ",".join(map(str, passed))],
                    stdin=subprocess.DEVNULL,
                    startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": passed}),
                    creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
                )
                self._job = win32.job_with(self._popen.pid)
                self._arrived: SimpleQueue[bytes] = SimpleQueue()
                self._reader = threading.Thread(target=self._read_all, daemon=True)
                self._reader.start()
            else:
                self._popen = subprocess.Popen(
                    [*command, ",".join(map(str, passed))],
                    stdin=subprocess.DEVNULL,
                    pass_fds=passed,
                    process_group=0,
                )
        except OSError:
            self.close()
            raise
        finally:
            os.close(far_link)
            os.close(far_lifeline)
        self.pid = self._popen.pid

    if sys.platform == "win32":  # It cannot wait for a pipe with a timeout.

        def _read_all(self) -> None:
            while data := os.read(self._link, RECEIVE_BYTES):
                self._arrived.put(data)

    def receive(self, timeout: float) -> bytes:
        """Return what it has written to the result of `join_parent`, or wait a while for that."""
        if sys.platform == "win32":
            with suppress(Empty):
                parts = [self._arrived.get(timeout=timeout)]
                return b"".join(parts + [self._arrived.get() for _ in range(self._arrived.qsize())])
        elif wait_for_socket(self._link, timeout):
            if data := os.read(self._link, RECEIVE_BYTES):
                return data
            time.sleep(min(timeout, 0.01))  # It is exiting.
        return b""

    @property
    def has_exited(self) -> bool:
        """Whether it has ended. It keeps its id until `kill`, so that no signal can hit a stranger."""
        if sys.platform == "win32":
            return self._popen.poll() is not None
        elif sys.platform == "linux":
            return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        else:  # Before 3.13, Python has no `waitid` on macOS.
            import psutil

            with suppress(psutil.NoSuchProcess):
                return psutil.Process(self.pid).status() == psutil.STATUS_ZOMBIE
            return True

    def terminate(self) -> None:
        """Let it handle SIGTERM."""
        if sys.platform == "win32":  # `os.kill` would end it at once.
            with suppress(OSError):
                os.write(self._lifeline, b"\0")
        else:
            os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> int:
        """End what is left of its group; return its exit code, or the negative number of a signal."""
        if sys.platform == "win32":
            self._popen.kill()
            win32.close_handle(self._job)
            self._reader.join()
        else:
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies.
                os.killpg(self.pid, signal.SIGKILL)
        return self._popen.wait()

    def close(self) -> None:
        """Close the pipes."""
        os.close(self._link)
        os.close(self._lifeline)


def join_parent(argument: str) -> BinaryIO:
    """Tie this process and its group to the life of the one that has its `Child`; return a pipe to that."""
    link, lifeline = map(int, argument.split(","))
    if sys.platform == "win32":
        link, lifeline = (msvcrt.open_osfhandle(one, os.O_BINARY) for one in (link, lifeline))
    os.set_inheritable(link, False)
    os.set_inheritable(lifeline, False)
    if sys.platform == "linux":  # The kernel does it, which needs no thread, and so no GIL.
        fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
        with suppress(BlockingIOError):
            os.read(lifeline, 1)
            sys.exit("the parent process has ended")
    else:
        threading.Thread(target=_follow, args=[lifeline], name="cache.parent", daemon=True).start()
    return os.fdopen(link, "wb", 0)


def _follow(lifeline: int) -> None:
    with suppress(OSError):
        while os.read(lifeline, 1):
            terminate_self()
    if sys.platform != "win32":
        os.killpg(0, signal.SIGKILL)
    os._exit(1)


def terminate_self() -> None:
    """Let this process handle SIGTERM."""
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGTERM)
    else:
        os.kill(os.getpid(), signal.SIGTERM)


def interrupt_main_thread() -> None:
    """Let the main thread handle `INTERRUPT`. Except on Windows, that also ends its wait in a system call."""
    if sys.platform == "win32":
        signal.raise_signal(INTERRUPT)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, INTERRUPT)


def is_running(pid: int) -> bool:
    """Return whether a process of this user exists, and has not exited."""
    import psutil

    with suppress(psutil.NoSuchProcess):
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    return False


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process; 0 if it has ended."""
    import psutil

    with suppress(psutil.Error, OSError):
        return int(psutil.Process(pid).memory_info().rss)
    return 0
