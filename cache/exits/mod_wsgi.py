"""Lets a member leave when Apache's mod_wsgi stops its process. Its sub-interpreters never reach `atexit`."""

from __future__ import annotations

import functools
import sys
from types import ModuleType

from cache.exits.gunicorn import Leave


def call_at_mod_wsgi_stop(leave: Leave) -> bool:
    """Call `leave` when mod_wsgi stops this process; return False under any other server."""
    server = sys.modules.get("mod_wsgi")
    if server is None or not hasattr(server, "subscribe_shutdown"):
        return False
    _subscribe(server, leave)
    return True


@functools.cache  # Runs once, however many caches start.
def _subscribe(server: ModuleType, leave: Leave) -> None:
    # Apache kills the process 3 s after a reload, so running tasks get no time.
    server.subscribe_shutdown(lambda *_, **__: leave(task_timeout=0.0))
