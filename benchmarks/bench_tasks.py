"""Processor time per task, beside other job runners: `./task bench-tasks` (Linux).

All processes count: the submitter, the workers and the server. 64 callers submit tasks that do nothing.
The contenders take turns, and each round starts its own server. Redis runs without persistence, whereas
PostgreSQL and cachegrid flush to the disk. A contender that is not installed is left out.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import importlib.util
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from benchmarks.support import print_table, redis_server  # noqa: E402
from tests.integration.postgres_server import PROGRAMS, postgres_server  # noqa: E402
from tests.ports import free_port  # noqa: E402

CALLERS: Final = 64
TIMEOUT: Final = 300.0


class Case(NamedTuple):
    """One contender in one set-up."""

    library: str
    server: str
    tasks: int
    workers: int = 1
    steps: int = 0


CASES: Final = {
    "cachegrid, one worker": Case("cachegrid", "folder", 10_000),
    "cachegrid, three workers": Case("cachegrid", "folder", 10_000, workers=3),
    "cachegrid, one process": Case("cachegrid", "folder", 10_000, workers=0),
    "cachegrid, one process, 10 steps": Case("cachegrid", "folder", 2000, workers=0, steps=10),
    "cachegrid, Raft in memory": Case("cachegrid", "raft in memory", 10_000, workers=3),
    "cachegrid, Raft in memory, 10 steps": Case(
        "cachegrid", "raft in memory", 2000, workers=3, steps=10
    ),
    "cachegrid, Raft on disks": Case("cachegrid", "raft", 5000, workers=3),
    "cachegrid on PostgreSQL": Case("cachegrid", "postgres", 5000),
    "taskiq": Case("taskiq", "redis", 2000),
    "arq": Case("arq", "redis", 1000),
    "Celery": Case("celery", "redis", 1000),
    "procrastinate": Case("procrastinate", "postgres", 500),
    "DBOS": Case("dbos", "postgres", 300),
    "DBOS, 10 steps": Case("dbos", "postgres", 60, steps=10),
}


def processor_seconds(process: int) -> float:
    """Return the processor time of a process and all its descendants."""
    with suppress(OSError):
        fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
        lists = Path(f"/proc/{process}/task").glob("*/children")
        children = [int(child) for one in lists for child in _text(one).split()]
        own = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        return own + sum(map(processor_seconds, children))
    return 0.0


def _text(path: Path) -> str:
    with suppress(OSError):  # The thread has ended.
        return path.read_text()
    return ""


@asynccontextmanager
async def running(command: list[str]) -> AsyncIterator[None]:
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd="/",
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def start_server(kind: str, folder: Path, stack: AsyncExitStack, roots: list[int]) -> str:
    """Start a server that the stack stops; return its URL. One that detaches itself is added to `roots`."""
    if kind == "folder":
        return f"cluster://siblings/bench?data_dir={folder}"
    if kind == "redis":
        return f"redis://127.0.0.1:{await stack.enter_async_context(redis_server())}"
    if kind.startswith("raft"):
        peers = ",".join(f"127.0.0.1:{free_port()}" for _ in range(3))
        disk = f"&data_dir={folder}/{{port}}" if kind == "raft" else ""
        return f"cluster://127.0.0.1:{{port}}/bench?partitions=8&peers={peers}{disk}"
    server = stack.enter_context(postgres_server())
    roots.append(server.process)
    return server.url


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not condition():  # noqa: ASYNC110  # Another process makes it true.
            await asyncio.sleep(0.02)


async def run_tasks(submit: Callable[[int], Awaitable[object]], count: int, done: Path) -> None:
    numbers, wanted = iter(range(count)), done.stat().st_size + count  # noqa: ASYNC240

    async def call() -> None:
        for number in numbers:
            await submit(number)

    await asyncio.gather(*(call() for _ in range(CALLERS)))
    await until(lambda: done.stat().st_size >= wanted)


async def measure(case: Case, folder: Path) -> tuple[float, float]:
    """Return the processor milliseconds per task, and the tasks per second."""
    (done := folder / "done").touch()
    roots = [os.getpid()]
    async with AsyncExitStack() as stack:
        os.environ.update(
            PYTHONPATH=str(ROOT),
            BENCH_URL=await start_server(case.server, folder, stack, roots),
            BENCH_DONE=str(done),
            BENCH_WORKERS=str(case.workers),
            BENCH_STEPS=str(case.steps),
        )
        module = importlib.import_module(f"benchmarks.tasks.with_{case.library}")
        submit = await stack.enter_async_context(module.submitting())
        for arguments in module.WORKERS:
            await stack.enter_async_context(running([sys.executable, *arguments]))
        if case.library == "cachegrid":
            await until(module.has_all_workers)
        await run_tasks(submit, case.tasks // 5, done)
        used, started = sum(map(processor_seconds, roots)), time.perf_counter()
        await run_tasks(submit, case.tasks, done)
        used, took = sum(map(processor_seconds, roots)) - used, time.perf_counter() - started
    return 1000 * used / case.tasks, case.tasks / took


def is_installed(case: Case) -> bool:
    servers = {"redis": shutil.which("redis-server"), "postgres": PROGRAMS}
    return bool(servers.get(case.server, True)) and (
        case.library == "cachegrid" or importlib.util.find_spec(case.library) is not None
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="", help="run the contenders whose names contain this")
    parser.add_argument("--case", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.case:
        with tempfile.TemporaryDirectory() as folder:
            print(json.dumps(asyncio.run(measure(CASES[arguments.case], Path(folder)))))
        return
    names = [name for name, case in CASES.items() if arguments.only in name and is_installed(case)]
    figures: dict[str, list[list[float]]] = {name: [] for name in names}
    for name in names * arguments.rounds:
        printed = subprocess.check_output([sys.executable, __file__, "--case", name], text=True)
        figures[name].append(json.loads(printed.splitlines()[-1]))
    medians = {name: [*map(statistics.median, zip(*figures[name], strict=True))] for name in names}
    ours = medians[names[0]][0]
    print_table(
        f"Medians of {arguments.rounds} rounds",
        ("", "processor ms per task", "ratio to the first row", "tasks per second"),
        [
            (name, f"{ms:.3f}", f"{ms / ours:.1f}×", f"{rate:,.0f}")
            for name, (ms, rate) in medians.items()
        ],
    )


if __name__ == "__main__":
    main()
