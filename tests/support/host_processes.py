"""Processes that use a host's shared log until they are killed, forked from a preloaded parent.

Each input line, `<number> <stop at>`, starts one process. The response is its process id. With `stop at` n,
the process stops itself before its n-th system call on the log and stays stopped. It records the results
of its operations in `history.<number>` in the folder.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import sys
from collections.abc import Awaitable
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from cache.consistent import host_file, host_replica
from cache.consistent.consistent import Consistent
from cache.consistent.host_group import HostGroup
from cache.errors import CacheError, RejectedError
from cache.runtime.clock import SystemClock
from cache.runtime.scope import Scope
from cache.testing.history import Outcome, Recorder
from tests.unit.consistent.groups import pause

SESSION_TTL: Final = 1.0
FILE_BYTES: Final = 10_000
"""Many files: their change is what is delicate."""


def stop_at_call(number: int) -> None:
    """Let this process stop itself at one of the calls by which the log uses its files."""
    calls = itertools.count(1)

    def counted(function: Any) -> Any:  # Any: a function of any kind
        def call(*arguments: Any) -> Any:
            if next(calls) == number:
                os.kill(os.getpid(), signal.SIGSTOP)
            return function(*arguments)

        return call

    names = vars(host_file)
    names.update({name: counted(names[name]) for name in ("open_file", "read_at", "write_at")})
    names["os"] = SimpleNamespace(
        **vars(os) | {"close": counted(os.close), "fstat": counted(os.fstat)}
    )


async def note(
    recorder: Recorder, name: str, key: str, argument: Any, call: Awaitable[Any]
) -> None:
    """Make a call and note how it ended.  # Any: what it takes and gives."""
    operation = recorder.begin(name, key, argument)
    try:
        result = await call
    except RejectedError:
        recorder.end(operation, Outcome.FAIL)
    except CacheError:
        pass  # The outcome stays unknown.
    else:
        recorder.end(operation, Outcome.OK, result)


async def count(grid: Consistent, recorder: Recorder, rng: Random) -> None:
    """Write, read, and count up."""
    register, counter = grid.register("r"), grid.counter("n")
    for number in range(1_000_000):
        value = f"{recorder.client}.{number}"
        match rng.randrange(4):
            case 0:
                await note(recorder, "write", "r", value, register.set(value))
            case 1:
                await note(recorder, "read", "r", None, register.get())
            case 2:
                await note(recorder, "add", "n", 1, counter.add())
            case _:
                await note(recorder, "get", "n", None, counter.get())
        await pause(rng.uniform(0, 0.02))


async def hold(grid: Consistent, recorder: Recorder, rng: Random) -> None:
    """Take the lock and give it back."""
    while True:
        operation = recorder.begin("acquire", "l")
        try:
            async with grid.lock("l", wait=60) as token:
                recorder.end(operation, Outcome.OK, int(token))
                await pause(rng.uniform(0, 0.02))
        except CacheError:
            await pause(0.01)


async def live(folder: Path, number: int) -> None:
    """Use the log until the process is killed."""
    scope, clock, rng = Scope("test"), SystemClock(), Random(number)
    group = HostGroup(
        "main",
        folder / "app" / "log",
        ttl=SESSION_TTL,
        clock=clock,
        scope=scope,
    )
    grid = Consistent(lambda _: group, clock, scope, info=dict)
    with (folder / f"history.{number}").open("w") as file:
        recorder = Recorder(number, file=file)
        await asyncio.gather(count(grid, recorder, rng), hold(grid, recorder, rng))


def main(folder: Path) -> None:
    """Start what is asked for."""
    host_replica.LOG_BYTES_MAX = FILE_BYTES  # type: ignore[misc]
    for line in sys.stdin:
        number, stop_at = map(int, line.split())
        if (pid := os.fork()) == 0:
            if stop_at:
                stop_at_call(stop_at)
            try:
                asyncio.run(live(folder, number))
            finally:
                os._exit(1)
        sys.stdout.write(f"{pid}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
