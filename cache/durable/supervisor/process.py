"""`WorkerProcess`: the supervisor's handle of one child, with all that the child has reported."""

from __future__ import annotations

import json
import math
import sys
import time
from typing import Final

import msgspec

from cache.durable.supervisor.messages import (
    Armed,
    Beat,
    Disarmed,
    Drained,
    Joining,
    Leaving,
    Report,
    Retiring,
    WorkerSettings,
)
from cache.runtime.system.processes import Child

PROGRAM: Final = """\
import json, sys
parent = sys.argv.pop()
sys.path[:], settings = json.loads(sys.argv.pop())
from cache.durable.supervisor.child import main
main(settings, parent)
"""

GAP_MAX: Final = 0.25

_REPORTS: Final = msgspec.json.Decoder(Report)


class WorkerProcess:
    """A new interpreter, which inherits no thread, lock or connection."""

    def __init__(self, settings: WorkerSettings) -> None:
        self.worker: str | None = None
        """Its name in the database, once its app has started."""
        self.armed: dict[int, Armed] = {}
        self.leaving_since = math.inf
        self.is_retiring = self.is_drained = False
        self.silence = 0.0
        """Seconds since its event loop last reported."""
        self._unread, self._read_at = b"", time.monotonic()
        arguments = [[*map(str, sys.path)], msgspec.json.encode(settings).decode()]
        self._child = Child([sys.executable, "-P", "-c", PROGRAM, json.dumps(arguments)])
        self.pid = self._child.pid

    @property
    def has_exited(self) -> bool:
        """Whether it has ended."""
        return self._child.has_exited

    def read(self, timeout: float) -> None:
        """Take the reports that have arrived, or wait up to `timeout` seconds for some."""
        *lines, self._unread = (self._unread + self._child.receive(timeout)).split(b"\n")
        now = time.monotonic()
        if (
            self.worker is not None
        ):  # A long gap is a pause of this process, perhaps with the child.
            self.silence += min(now - self._read_at, GAP_MAX)
        self._read_at = now
        for line in lines:
            match report := _REPORTS.decode(line):
                case Joining(worker, pid):
                    self.worker, self.pid = worker, pid
                case Armed(number):
                    self.armed[number] = report
                case Disarmed(number):
                    self.armed.pop(number, None)
                case Beat():
                    self.silence = 0.0
                case Retiring():
                    self.is_retiring = True
                case Drained():
                    self.is_drained = True
                case Leaving():
                    self.leaving_since = min(self.leaving_since, time.monotonic())

    def stop(self) -> bool:
        """Ask it to finish its tasks and exit; return False if it does so already."""
        if is_new := self.leaving_since == math.inf:
            self.leaving_since = time.monotonic()
            self._child.terminate()
        return is_new

    def kill(self) -> int:
        """End what is left of its group; return its exit code, or the negative number of a signal."""
        code = self._child.kill()
        self.read(0)
        self._child.close()
        return code
