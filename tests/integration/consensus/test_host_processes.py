"""Consistent structures of one host, used by real processes that are killed and stopped at any time."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from cache.testing.history import Operation, Outcome, read_history
from cache.testing.linearizability import check
from cache.testing.models import Counter, Register
from tests.support import host_processes
from tests.support.waiting import eventually

PATIENCE = 60.0


class Host:
    """Processes that share a log."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._nursery = subprocess.Popen(
            [sys.executable, "-m", host_processes.__name__, str(folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.running: list[int] = []
        self.stopped: list[int] = []
        self.count = 0

    def start(self, *, stop_at: int = 0) -> int:
        """Start a process; return its number."""
        assert self._nursery.stdin is not None
        assert self._nursery.stdout is not None
        self.count += 1
        self._nursery.stdin.write(f"{self.count} {stop_at}\n")
        self._nursery.stdin.flush()
        (self.stopped if stop_at else self.running).append(int(self._nursery.stdout.readline()))
        return self.count

    def signal(self, pids: list[int], number: signal.Signals) -> None:
        for pid in pids:
            os.kill(pid, number)

    def operations(self, number: int) -> list[Operation]:
        """Return what a process was told until now."""
        path = self.folder / f"history.{number}"
        return read_history(path) if path.exists() else []

    async def wait_for(self, number: int, name: str, count: int) -> None:
        """Return when a process has been told so many results."""

        async def are_there() -> bool:
            told = [o for o in self.operations(number) if o.outcome is Outcome.OK]
            return sum(o.name == name for o in told) >= count

        await eventually(are_there, within=PATIENCE, what=f"{count} x {name} in process {number}")

    def end(self) -> list[Operation]:
        """Kill all; return what they were told."""
        self.signal([*self.running, *self.stopped], signal.SIGKILL)
        self.running, self.stopped = [], []
        self._nursery.kill()
        self._nursery.communicate()
        return [one for number in range(1, self.count + 1) for one in self.operations(number)]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    one = Host(tmp_path)
    yield one
    one.end()


def check_history(operations: list[Operation]) -> None:
    """Everything is linearizable, and tokens rise in the order of time."""
    check([o for o in operations if o.key == "r"], Register()).require()
    check([o for o in operations if o.key == "n"], Counter()).require()
    granted = [o for o in operations if o.key == "l" and o.outcome is Outcome.OK]
    granted.sort(key=lambda o: o.result)
    latest = 0.0
    for before, after in itertools.pairwise(granted):
        assert before.result < after.result, "a token was granted twice"
        latest = max(latest, before.started_at)
        assert after.ended_at > latest, "a later claim got a lower token"


@pytest.mark.parametrize("seed", range(2))
async def test_histories_of_killed_and_stopped_processes_are_linearizable(
    host: Host, seed: int
) -> None:
    """Now and then all are killed at once, and others begin from what is in the files."""
    rng = Random(seed)
    for _ in range(4):
        host.start()
    for turn in range(24):
        await host.wait_for(host.count, "add", 3)
        match "all" if turn % 8 == 7 else rng.choice(["kill", "stop", "continue"]):
            case "kill":
                host.signal([host.running.pop(0)], signal.SIGKILL)
            case "stop" if len(host.running) > 2:
                host.stopped.append(host.running.pop(0))
                host.signal(host.stopped[-1:], signal.SIGSTOP)
            case "continue" if host.stopped:
                host.running.append(host.stopped.pop(0))
                host.signal(host.running[-1:], signal.SIGCONT)
            case "all":
                host.signal([*host.running, *host.stopped], signal.SIGKILL)
                host.running, host.stopped = [], []
            case _:
                pass  # There is nobody to stop or to continue.
        while len(host.running) < 3:
            host.start()

    operations = host.end()
    assert sum(o.outcome is Outcome.OK for o in operations) > 500
    check_history(operations)


async def test_processes_stopped_at_any_system_call_keep_nobody_waiting(host: Host) -> None:
    """Also not for a lock that they hold: their sessions end by time."""
    for stop_at in range(1, 41):
        host.start(stop_at=stop_at)
    number = host.start()
    await host.wait_for(number, "add", 20)
    await host.wait_for(number, "acquire", 5)

    assert all(_is_stopped(pid) for pid in host.stopped)
    check_history(host.end())


def _is_stopped(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
