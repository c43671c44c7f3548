"""Lets a worker of Hypercorn end its lifespan at SIGTERM, so that an async cache leaves.

Hypercorn's master stops its workers through an event, and they have no handler for SIGTERM. But the master
also sends that signal to all workers as soon as the first one has exited, and systemd sends it at a stop.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import suppress
from typing import Any, Final

from cache.exits.children import hypercorn_stop_event
from cache.exits.sigterm import claim_sigterm
from cache.forks import watch
from cache.threads import can_set_signal_handler

STOP_TIMEOUT: Final = 2.0
"""Seconds after SIGTERM in which the master may begin its own stop. Otherwise the worker exits alone."""


def defer_sigterm_under_hypercorn() -> None:
    """Handle SIGTERM in a worker of Hypercorn, unless the application handles that signal."""
    stopping = hypercorn_stop_event()
    if stopping is not None and can_set_signal_handler() and claim_sigterm():
        signal.signal(signal.SIGTERM, _DeferredExit(stopping))


class _DeferredExit:
    """Exits `STOP_TIMEOUT` after SIGTERM, unless the master is stopping. The member then writes a dump."""

    def __init__(self, stopping: Any) -> None:  # Any: an event of `multiprocessing`
        self._stopping = stopping
        self._is_exiting = False
        watch(self, _DeferredExit._in_child, signals=[signal.SIGTERM])

    def __call__(self, *_: object) -> None:
        # Look the loop up now, because the first member may have run in another one during the import.
        with suppress(RuntimeError):  # No loop runs, so the worker is starting or exiting.
            loop = asyncio.get_running_loop()
            loop.call_soon_threadsafe(loop.call_later, STOP_TIMEOUT, self._exit)

    def _exit(self) -> None:
        if not (self._is_exiting or self._stopping.is_set()):
            self._is_exiting = True  # A second exit would interrupt the dump.
            sys.exit(128 + signal.SIGTERM)

    def _in_child(self) -> None:
        if signal.getsignal(signal.SIGTERM) is self:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
