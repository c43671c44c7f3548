"""`Process`: the supervisor's handle of one child, with all that the child has reported."""

from __future__ import annotations

import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from typing import Final

import msgspec

from cache.durable.supervisor.messages import Armed, Disarmed, Joining, Leaving, Report, Settings

PROGRAM: Final = """\
import json, sys
sys.path[:], *arguments = json.loads(sys.argv.pop())
from cache.durable.supervisor.child import main
main(*arguments)
"""

_REPORTS: Final = msgspec.json.Decoder(Report)


class Process:
    """A new interpreter, which inherits no thread, lock or connection.

    It leads a process group. So a terminal's Ctrl-C reaches only the supervisor, and a kill also ends the
    programs that its tasks have started.
    """

    def __init__(self, settings: Settings) -> None:
        self.worker: str | None = None
        """Its name in the database, once its app has started."""
        self.armed: dict[int, Armed] = {}
        self.leaving_since = math.inf
        self._unread = b""
        self._link, far_link = socket.socketpair()
        far_lifeline, self._lifeline = os.pipe()
        passed = far_link.fileno(), far_lifeline
        arguments = [[*map(str, sys.path)], msgspec.json.encode(settings).decode(), *passed]
        try:
            self._popen = subprocess.Popen(  # noqa: S603  # It is this interpreter.
                [sys.executable, "-P", "-c", PROGRAM, json.dumps(arguments)],
                stdin=subprocess.DEVNULL,
                pass_fds=passed,
                process_group=0,
            )
        except OSError:
            self._close()
            raise
        finally:
            far_link.close()
            os.close(far_lifeline)
        self.pid = self._popen.pid

    @property
    def has_exited(self) -> bool:
        """Whether it has ended. It keeps its id until `kill`, so that no signal can hit a stranger."""
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def read(self, timeout: float) -> None:
        """Take the reports that have arrived, or wait up to `timeout` seconds for some."""
        if not select.select([self._link], [], [], timeout)[0]:
            return
        if not (arrived := self._link.recv(1 << 22)):
            time.sleep(min(timeout, 0.01))  # It is exiting.
        *lines, self._unread = (self._unread + arrived).split(b"\n")
        for line in lines:
            match report := _REPORTS.decode(line):
                case Joining(worker):
                    self.worker = worker
                case Armed(number):
                    self.armed[number] = report
                case Disarmed(number):
                    self.armed.pop(number, None)
                case Leaving():
                    self.leaving_since = min(self.leaving_since, time.monotonic())

    def stop(self) -> None:
        """Ask it to finish its tasks and exit. Idempotent."""
        if self.leaving_since == math.inf:
            self.leaving_since = time.monotonic()
            os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> int:
        """End what is left of its group; return its exit code, or the negative number of a signal."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        code = self._popen.wait()
        self.read(0)
        self._close()
        return code

    def _close(self) -> None:
        self._link.close()
        os.close(self._lifeline)
