"""Tells whether a server is loading the application, as opposed to a script, a build or a test."""

from __future__ import annotations

import sys
import traceback
from typing import Final

from cache.runtime.system.users import user_id

SERVERS: Final = frozenset(
    {"daphne", "fastapi_cli", "granian", "gunicorn", "hypercorn", "uvicorn", "waitress"}
)


def will_change_user() -> bool:
    """Return whether gunicorn is loading the application for workers that will be another user's."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_globals.get("__name__", "").startswith("gunicorn."):
            settings = getattr(frame.f_locals.get("self"), "cfg", None)
            if getattr(settings, "uid", user_id()) != user_id():
                return True
    return False


def is_forked_by_server() -> bool:
    """Return, in a hook of a fork, whether a known server itself forks, and not the application."""
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    packages = (name.partition(".")[0] for name in callers)
    return next((one for one in packages if one not in ("cache", "gevent")), "") in SERVERS


def is_in_server() -> bool:
    """Return whether a known server has called the running code. Importing one is not enough."""
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    return "uwsgi" in sys.modules or any(name.partition(".")[0] in SERVERS for name in callers)
