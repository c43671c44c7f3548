"""Lets a member leave when Apache's mod_wsgi stops its process. Its sub-interpreters never reach `atexit`."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import ModuleType


def call_at_mod_wsgi_stop(leave: Callable[[], None]) -> bool:
    """Call `leave` when mod_wsgi stops this process; return False under any other server."""
    server = sys.modules.get("mod_wsgi")
    if server is None or not hasattr(server, "subscribe_shutdown"):
        return False
    _subscribe(server, leave)
    return True


@functools.cache  # Runs once, however many caches start.
def _subscribe(server: ModuleType, leave: Callable[[], None]) -> None:
    server.subscribe_shutdown(lambda *_, **__: leave())
