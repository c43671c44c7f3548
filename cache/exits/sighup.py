"""Turns a SIGHUP that would kill a member into SIGTERM, at which the member leaves.

A closed terminal sends that signal to a script. `pkill -HUP gunicorn` sends it to all workers at once, and
uvicorn with a single worker has no master that would handle it.
"""

from __future__ import annotations

import signal
import sys

from cache.exits.uwsgi import running_uwsgi
from cache.forks import watch
from cache.threads import can_set_signal_handler


def forward_sighup() -> None:
    """Handle SIGHUP like SIGTERM, unless the application or its server handles or ignores SIGHUP."""
    if _may_set_handler() and signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
        signal.signal(signal.SIGHUP, _raise_sigterm)
        # A forked child is no member yet.
        watch(_raise_sigterm, lambda _: stop_forwarding_sighup())


def stop_forwarding_sighup() -> None:
    """Undo `forward_sighup`."""
    if _may_set_handler() and signal.getsignal(signal.SIGHUP) is _raise_sigterm:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


def _may_set_handler() -> bool:
    return can_set_signal_handler() and sys.platform != "win32" and not running_uwsgi()


def _raise_sigterm(*_: object) -> None:
    """Raise SIGTERM. If no handler would run for that signal, let SIGHUP end the process."""
    if callable(signal.getsignal(signal.SIGTERM)):
        signal.raise_signal(signal.SIGTERM)
    else:
        stop_forwarding_sighup()
        signal.raise_signal(signal.SIGHUP)
