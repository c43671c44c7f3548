"""Runs the background event loop in a greenlet, after gevent has patched `threading`.

The loop then waits in gevent's hub like any other greenlet. A real thread would have to share gevent's locks,
queues and sockets with the application, and most of those belong to one thread. This module imports gevent,
so only a patched process imports it.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import gevent
import greenlet
from gevent.selectors import GeventSelector

from cache.errors import ConfigError
from cache.runtime.asyncio_cleanup import SystemTimeLoop, swap_running


def check_main_thread() -> None:
    """Refuse to start the loop in another native thread, whose greenlets stall while it is idle."""
    if not gevent.get_hub().main_hub:
        raise ConfigError(
            "under gevent, the first call must come from the main thread, and not from a native thread"
            " such as one of gevent's threadpool; call `start()` when the worker boots"
        )


@contextmanager
def green_runner() -> Iterator[asyncio.Runner]:
    """Return a runner whose loop is the running loop for the current greenlet only.

    asyncio records the running loop and its hooks for generators per real thread. Every request would
    otherwise seem to run on that loop, so both are exchanged whenever this greenlet pauses or continues.
    """
    own = greenlet.getcurrent()
    aside = (swap_running(None), sys.get_asyncgen_hooks())

    def exchange() -> None:
        nonlocal aside
        running, hooks = aside
        aside = (swap_running(running), sys.get_asyncgen_hooks())
        sys.set_asyncgen_hooks(*hooks)

    def trace(event: str, pair: tuple[Any, Any]) -> None:  # Any: the origin and the target greenlet
        if own is not None and (pair[0] is own) != (pair[1] is own):
            exchange()
        if previous is not None:
            previous(event, pair)

    previous = greenlet.settrace(trace)
    try:
        with asyncio.Runner(loop_factory=lambda: SystemTimeLoop(_Selector())) as runner:
            yield runner
    finally:
        exchange()
        own = None  # A later tracer may still call this one.
        if greenlet.gettrace() is trace:
            greenlet.settrace(previous)


def spawn_from_signal(function: Callable[[], None]) -> None:
    """Run `function` in a new greenlet. A signal handler may interrupt the hub, which must not wait."""
    gevent.get_hub().loop.run_callback_threadsafe(gevent.spawn, function)


class _Selector(GeventSelector):
    """Stops the loop in a forked child, which inherits greenlets and would run the parent's member, too."""

    def __init__(self) -> None:
        super().__init__()
        self._process = os.getpid()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready: list[tuple[selectors.SelectorKey, int]] = super().select(timeout)
        if os.getpid() != self._process:
            self.close()
            while True:
                gevent.get_hub().switch()
        return ready
