"""Lets a worker of Hypercorn end its lifespan at SIGTERM, so that an async cache leaves.

Hypercorn's master stops its workers through an event, and they have no handler for SIGTERM. But the master
also sends that signal to all workers as soon as the first one has exited, and systemd sends it at a stop.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
from contextlib import suppress
from typing import Any, Final

from cache.exits.children import hypercorn_stop_event
from cache.forks import watch

STOP_TIMEOUT: Final = 2.0
"""Seconds after SIGTERM in which the master may begin its own stop. Otherwise the worker exits alone."""


def defer_sigterm_under_hypercorn() -> None:
    """Handle SIGTERM if the running event loop belongs to a worker of Hypercorn that has no handler."""
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        if (stopping := hypercorn_stop_event()) is not None:
            signal.signal(signal.SIGTERM, _SigtermHandler(asyncio.get_running_loop(), stopping))


class _SigtermHandler:
    """Leaves the stop to the master. Without one it ends the event loop, and the member writes a dump."""

    def __init__(self, loop: asyncio.AbstractEventLoop, stopping: Any) -> None:  # Any: an event
        self._loop = loop
        self._stopping = stopping
        self._has_signal = False
        watch(self, _SigtermHandler._in_child, signals=[signal.SIGTERM])

    def __call__(self, *_: object) -> None:
        if not self._has_signal:  # A second exit would interrupt the dump.
            self._has_signal = True
            with suppress(RuntimeError):  # The loop has closed, so the worker is exiting.
                self._loop.call_soon_threadsafe(self._loop.call_later, STOP_TIMEOUT, self._exit)

    def _exit(self) -> None:
        if not self._stopping.is_set():
            sys.exit(128 + signal.SIGTERM)

    def _in_child(self) -> None:
        if signal.getsignal(signal.SIGTERM) is self:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
