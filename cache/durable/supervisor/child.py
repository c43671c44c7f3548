"""The program of one child: it is a worker until SIGTERM."""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import sys

import msgspec

from cache.durable.supervisor.loading import load
from cache.durable.supervisor.messages import Leaving, Settings
from cache.durable.supervisor.monitor import Monitor
from cache.durable.sync import SyncApp
from cache.errors import CacheError
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)


def main(encoded_settings: str, link: int, lifeline: int) -> None:
    """Work, with the descriptors of a socket to the supervisor and of a pipe that it never writes."""
    _die_with_supervisor(lifeline)
    os.set_inheritable(link, False)
    settings = msgspec.json.decode(encoded_settings, type=Settings)
    monitor = Monitor(socket.socket(fileno=link), settings.memory_bytes_max)
    app = load(settings)
    app._monitor, app._start_thread = monitor, monitor.start_thread
    stops = _catch_stops()
    try:
        (jobs := SyncApp(app)).start()
    except CacheError as error:
        sys.exit(f"cache: {error}")
    logger.info("durable.process_started")
    with jobs:
        while os.read(stops, 1)[0] not in (signal.SIGTERM, signal.SIGINT):
            pass
        monitor.send(Leaving())


def _die_with_supervisor(lifeline: int) -> None:
    """Have the kernel kill this process group when the pipe closes. That needs no thread, and so no GIL."""
    os.set_inheritable(lifeline, False)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    try:
        os.read(lifeline, 1)
    except BlockingIOError:
        return
    sys.exit("the supervisor has ended")


def _catch_stops() -> int:
    """Return a pipe with the number of each signal, whichever thread has got it."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)

    def restore() -> None:  # A task's process pool must be able to terminate its own children.
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, signal.SIG_DFL)

    os.register_at_fork(after_in_child=restore)
    return reader
