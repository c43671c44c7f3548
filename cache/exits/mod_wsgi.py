"""Lets a member leave when Apache's mod_wsgi stops its process. Its sub-interpreters never reach `atexit`."""

from __future__ import annotations

import functools
import sys
from types import ModuleType

from cache.exits.leave import Leave


def call_at_mod_wsgi_stop(leave: Leave) -> bool:
    """Call `leave` when mod_wsgi stops this process; return False under any other server.

    If that stop has begun, this calls `leave` now.
    """
    server = sys.modules.get("mod_wsgi")
    if server is None or not hasattr(server, "subscribe_shutdown"):
        return False
    _subscribe(server, leave)
    return True


@functools.cache  # Runs once, however many caches start.
def _subscribe(server: ModuleType, leave: Leave) -> None:
    # Apache kills the process 3 s after a reload, so running tasks get no time.
    server.subscribe_shutdown(lambda *_, **__: leave(task_timeout=0.0))
    if _is_stopping(server):  # A member would take the entries, and keep them until the kill.
        leave()


def _is_stopping(server: ModuleType) -> bool:
    """Return whether this daemon process has begun to stop. mod_wsgi has no function for that."""
    try:
        import ctypes  # noqa: PLC0415  # It is optional.

        stops = ctypes.c_int.in_dll(ctypes.CDLL(None), "wsgi_daemon_shutdown").value
    except (ImportError, ValueError):
        return False
    # In embedded mode, the count can be left over from Apache's previous configuration.
    return stops > 0 and bool(server.process_group)
