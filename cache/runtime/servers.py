"""Tells whether a server is loading the application, as opposed to a script, a build or a test."""

from __future__ import annotations

import inspect
import sys
import traceback
from pathlib import Path
from typing import Final

from cache.runtime.system.users import user_id

SERVERS: Final = frozenset(
    {"daphne", "fastapi_cli", "granian", "gunicorn", "hypercorn", "uvicorn", "waitress"}
)
ABRUPT: Final = ("billiard.", "multiprocessing.popen_fork", "rq.worker")
DJANGO_SERVERS: Final = ("runserver", "runserver_plus")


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
    packages = (name.partition(".")[0] for name in _callers())
    return next((one for one in packages if one not in ("cache", "gevent")), "") in SERVERS


def will_exit_abruptly() -> bool:
    """Return whether this is the child of a library that ends its children without exit handlers."""
    return any(name.startswith(ABRUPT) for name in _callers()) and not is_in_server()


def is_in_server() -> bool:
    """Return whether a known server has called the running code. Importing one is not enough."""
    return _is_whole_process() or any(name.partition(".")[0] in SERVERS for name in _callers())


def may_be_in_server() -> bool:
    """Return whether this process has imported a known server. Its threads show no more than that."""
    return _is_whole_process() or not SERVERS.isdisjoint(sys.modules)


def is_django_command() -> bool:
    """Return whether this process runs a command of `manage.py`, other than a server."""
    return _django_command() not in (None, *DJANGO_SERVERS)


def _callers() -> list[str]:
    """Return the modules of the running functions, from the innermost outwards."""
    frames = traceback.walk_stack(inspect.currentframe())
    return [frame.f_globals.get("__name__", "") for frame, _ in frames]


def _is_whole_process() -> bool:
    return (
        "uwsgi" in sys.modules or "mod_wsgi" in sys.modules or _django_command() in DJANGO_SERVERS
    )


def _django_command() -> str | None:
    program = Path(sys.argv[0] if sys.argv else "")
    is_django = program.name in ("manage.py", "django-admin") or program.match("django/__main__.py")
    return "".join(sys.argv[1:2]) if is_django else None
