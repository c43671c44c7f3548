"""The program of one child: it is a worker until SIGTERM."""

from __future__ import annotations

import signal
import sys
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final

import msgspec

from cache.durable.app import App
from cache.durable.supervisor.loading import load
from cache.durable.supervisor.messages import Leaving, WorkerSettings
from cache.durable.supervisor.monitor import BEAT_INTERVAL, Monitor
from cache.durable.sync import SyncApp
from cache.errors import CacheError
from cache.runtime.background import loop_thread
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.system.processes import INTERRUPT, join_parent
from cache.runtime.threads import start_daemon

logger = GuardedLogger(__name__)

STOPS: Final = (signal.SIGTERM, signal.SIGINT)


def main(encoded_settings: str, parent: str) -> None:
    """Work for the supervisor. `parent` is the argument of `join_parent`."""
    link = join_parent(parent)
    settings = msgspec.json.decode(encoded_settings, type=WorkerSettings)
    monitor = Monitor(link, settings.memory_bytes_max)
    app = load(settings)
    app._monitor, app._start_thread = monitor, monitor.start_thread
    stops = _Stops()
    signal.signal(INTERRUPT, monitor.interrupt_blocker)
    loop_thread().lend_thread(partial(_work, app, monitor, stops))


def _work(app: App, monitor: Monitor, stops: _Stops) -> None:
    try:
        (jobs := SyncApp(app)).start()
    except CacheError as error:
        sys.exit(f"cache: {error}")
    logger.info("durable.process_started")
    start_daemon(monitor.guard_loop, "cache.guard")
    with jobs:
        stops.wait()
        monitor.send(Leaving())


class _Stops:
    """Catches SIGTERM and SIGINT."""

    def __init__(self) -> None:
        self._caught = SimpleQueue[int]()  # Only its `put` is safe in a signal handler.
        for number in STOPS:
            signal.signal(number, lambda caught, _: self._caught.put(caught))
        watch(self, _Stops._forked, signals=STOPS)

    def _forked(self) -> None:
        """A task's process pool must be able to end its own children."""
        signal.set_wakeup_fd(-1)
        for number in STOPS:
            signal.signal(number, signal.SIG_DFL)

    def wait(self) -> None:
        """Return after the first of them."""
        # A main thread that waits would not handle a signal that another thread has got.
        while True:
            with suppress(Empty):
                self._caught.get(timeout=BEAT_INTERVAL)
                return
