"""Lets the members in a process pool leave with the pool's parent.

A parent that must leave while it is busy does not end its pool, and it hands its entries to the children.
The kill at the end of a container would then lose them all. A signal would break the pool, so the processes
show their state by flags. A flag is a bound name among Linux's abstract sockets, and ends with its process.

A child sets `MEMBER` before it reads `LEFT`. The parent sets `LEFT` before it reads `MEMBER`. At least one
of them therefore sees the other, even if the child's first call comes at that moment.
"""

from __future__ import annotations

import functools
import hashlib
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from cache.exits.children import complete_module
from cache.forks import watch
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

MEMBER: Final = "member"
"""The flag of a child that may hold entries."""

LEFT: Final = "left"
"""The flag of a parent whose members have left."""

CHECK_INTERVAL: Final = 0.1
"""Seconds between two checks of a flag."""

QUEUE_LOCK_TIMEOUT: Final = 1.0
"""Seconds after which a pool that terminates at a stop assumes that a dead worker holds its queue's lock."""


def call_after_parent(leave: Callable[[], None]) -> None:
    """Call `leave` in this child of a pool when its parent has left or died. That may be at once."""
    flags = _own_flags()
    if sys.platform != "linux" or not flags.set(MEMBER):
        return
    parent = sys.modules["multiprocessing"].parent_process().pid

    def has_parent() -> bool:
        return _is_running(parent) and not _is_set(LEFT, parent)

    def wait_and_leave() -> None:
        while has_parent():
            time.sleep(CHECK_INTERVAL)
        try:
            leave()
        finally:
            flags.clear(MEMBER)

    if has_parent():
        threading.Thread(target=wait_and_leave, name="cache.exit", daemon=True).start()
    else:
        wait_and_leave()


def wait_for_children(timeout: float) -> None:
    """Tell the members in this process's pools to leave, and wait for them for at most `timeout` seconds."""
    if sys.platform != "linux" or (multiprocessing := complete_module("multiprocessing")) is None:
        return
    _own_flags().set(LEFT)
    deadline = time.monotonic() + timeout
    for child in multiprocessing.active_children():
        while _is_set(MEMBER, child.pid) and time.monotonic() < deadline:
            time.sleep(CHECK_INTERVAL)
        if _is_set(MEMBER, child.pid):
            logger.warning(
                "cache.not_closed pid=%d: entries may be lost, this child of a pool has not left in %.0f s",
                *(child.pid, timeout),
            )


def terminate_pools() -> None:
    """Terminate the workers of each `multiprocessing.Pool`, as Python does at a normal exit.

    A SIGTERM to all processes kills them while this one still leaves, so the pool replaces them. The new
    workers would wait without end for a lock of the dead ones. `Pool.terminate` needs that lock, too.
    """
    if (pools := complete_module("multiprocessing.pool")) is None:
        return
    for thread in threading.enumerate():
        if getattr(thread, "_target", None) == pools.Pool._handle_workers:
            thread._state = pools.TERMINATE  # type: ignore[attr-defined]  # It is private.
            thread.join(CHECK_INTERVAL)  # It may be starting a worker.
    for child in sys.modules["multiprocessing"].active_children():
        # A child of `os.fork` inherits its parent's list.
        if "PoolWorker-" in child.name and child._parent_pid == os.getpid():
            child.terminate()


def limit_wait_for_pool_lock() -> None:
    """Keep `Pool.terminate`, which Python calls at the exit, from waiting for a dead worker without end.

    A signal to all processes kills the idle worker that holds the lock of the pool's queue. Python has no
    setting for that wait. Call this only in a process that is about to end.
    """
    pool = getattr(complete_module("multiprocessing.pool"), "Pool", None)
    if pool is None or (drain := getattr(pool, "_help_stuff_finish", None)) is None:
        return

    def unlock_and_drain(queue: Any, *rest: object) -> None:  # Any: a queue's lock is private
        queue._rlock.acquire(timeout=QUEUE_LOCK_TIMEOUT)
        with suppress(ValueError):  # A slow worker has released it after all.
            queue._rlock.release()
        drain(queue, *rest)

    pool._help_stuff_finish = staticmethod(unlock_and_drain)


class _Flags:
    """The flags of this process. A forked child starts without any."""

    def __init__(self) -> None:
        self._sockets: dict[str, socket.socket] = {}
        watch(self, _Flags._in_child)

    def set(self, flag: str) -> bool:
        """Set `flag`; return False if it is set already, or if the process has no socket left."""
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as bound:
            bound.bind(_address(flag, os.getpid()))
            self._sockets[flag] = bound.dup()
            return True
        return False

    def clear(self, flag: str) -> None:
        self._sockets[flag].close()

    def _in_child(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()


_own_flags = functools.cache(_Flags)


def _is_running(pid: int) -> bool:
    """Return whether a process exists and is no zombie."""
    try:
        with suppress(PermissionError):  # It may belong to another user.
            os.kill(pid, 0)
    except ProcessLookupError:
        return False
    with suppress(OSError):
        return not Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].startswith(b"Z")
    return True


def _is_set(flag: str, pid: int) -> bool:
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        probe.connect(_address(flag, pid))
        return True
    return False


def _address(flag: str, pid: int) -> str:
    """Return the name of a flag. Strangers cannot guess it, because only related processes have the key."""
    key = sys.modules["multiprocessing"].current_process().authkey
    return "\0cachegrid-" + hashlib.sha256(b"%s %d " % (flag.encode(), pid) + key).hexdigest()
