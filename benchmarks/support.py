"""Shared benchmark tools: server processes, alternating rounds, and tables of ratios.

Contenders are compared only within one run, because machines are shared and noisy. Their rounds alternate,
each figure is a median over the rounds, and the result is a ratio.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import platform
import shutil
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from tests.support.ports import free_port

START_TIMEOUT: Final = 20.0
"""Seconds until a started server must answer."""

Operation = Callable[[int], Awaitable[Any]]
"""A measured call. It receives a running number, and its result is ignored."""


def optional(name: str) -> Any | None:  # Any: a module that may be missing
    """Return a module, or None where it is not installed."""
    try:
        return importlib.import_module(name)
    except ImportError:
        return None


class MissingServerError(Exception):
    """The server to compare with is not installed."""


@asynccontextmanager
async def redis_server() -> AsyncIterator[int]:
    """Run a redis-server without persistence on a free port; yield the port."""
    binary = shutil.which("redis-server")
    if binary is None:
        raise MissingServerError("redis-server is not installed: `apt-get install redis-server`")
    port = free_port()
    process = await asyncio.create_subprocess_exec(
        binary,
        *["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"],
        stdout=asyncio.subprocess.DEVNULL,
        stdin=asyncio.subprocess.DEVNULL,
    )
    try:
        await _answering(port)
        yield port
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


async def _answering(port: int) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while True:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.02)
        else:
            writer.close()
            return


@dataclass(slots=True)
class Contender:
    """A named operation and its rate in each round."""

    name: str
    operation: Operation
    rates: list[float] = field(default_factory=list)

    @property
    def rate(self) -> float:
        """Median operations per second over the rounds."""
        return statistics.median(self.rates)


async def measure(operation: Operation, *, in_flight: int, seconds: float) -> float:
    """Return operations per second with `in_flight` workers, each making one call at a time."""
    done = 0
    started = time.perf_counter()
    until = started + seconds

    async def work(number: int) -> None:
        nonlocal done
        count = number
        while time.perf_counter() < until:
            await operation(count)
            count += in_flight
            done += 1

    async with asyncio.TaskGroup() as group:
        for number in range(in_flight):
            group.create_task(work(number))
    return done / (time.perf_counter() - started)


async def compete(
    contenders: Sequence[Contender], *, in_flight: int, rounds: int, seconds: float
) -> None:
    """Let the contenders take turns, `rounds` times; the first round warms up and is not counted."""
    for turn in range(rounds + 1):
        order = contenders if turn % 2 else list(reversed(contenders))
        for contender in order:
            rate = await measure(contender.operation, in_flight=in_flight, seconds=seconds)
            if turn:
                contender.rates.append(rate)


def print_table(title: str, header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a Markdown table, so that it can be pasted into the README."""
    print(f"\n## {title}\n")
    print("| " + " | ".join(header) + " |")
    print("| " + " | ".join("---" for _ in header) + " |")
    for row in rows:
        print("| " + " | ".join(row) + " |")
    sys.stdout.flush()


def write_json(path: Path | None, results: Mapping[str, Any]) -> None:  # Any: JSON values
    """Write the figures and a description of the machine, unless `path` is None."""
    if path is None:
        return
    path.write_text(json.dumps({"machine": about_machine(), **results}, indent=2) + "\n")
    print(f"\nfigures: {path}")


def about_machine() -> dict[str, Any]:  # Any: JSON values
    """Return the Python version, platform, core count and load average."""
    return {
        "python": platform.python_version(),
        "system": platform.system(),
        "architecture": platform.machine(),
        "cores": os.cpu_count(),
        "load": round(os.getloadavg()[0], 1),
    }


def run(main: Awaitable[int], *, loop: str = "auto") -> int:
    """Run `main` on uvloop if it is installed, as `cache node` does, unless `loop` is "asyncio"."""
    factory = None
    if loop == "auto" and (uvloop := optional("uvloop")):
        factory = uvloop.new_event_loop

    async def body() -> int:
        return await main

    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(body())


def resident_bytes(process: int | str) -> int:
    """Return the resident size of a process, "self" or a process id (Linux)."""
    for line in Path(f"/proc/{process}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise ProcessLookupError(f"process {process} has no resident size")


def open_files(process: int | str) -> int:
    """Return how many files and sockets a process has open (Linux)."""
    return len(list(Path(f"/proc/{process}/fd").iterdir()))
