"""Compares the shared log with Raft on one host: `python benchmarks/bench_shared_log.py`.

Four worker processes increment one counter, each with 1 and then 32 calls in flight. They use a shared log
with `Siblings`, and a Raft group in memory with `peers`. Rounds alternate.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from statistics import median
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.support import print_table, run
from cache.cluster import ClusterConfig, Node, Siblings
from cache.errors import CacheError

PROCESSES: Final = 4
AT_ONCE: Final = (1, 32)
PATIENCE: Final = 60.0


async def serve(kind: str, where: str) -> int:
    """Run a worker: print its address, then run one round for each line of input."""
    if kind == "raft":
        config = ClusterConfig.local(peers=(where,) if where else (), secret="benchmark")
    else:
        config = ClusterConfig.local(discovery=Siblings("bench", where))
    async with Node(config) as node:
        print(node.address, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            at_once, seconds = json.loads(line)
            print(json.dumps(await count(node, at_once, seconds)), flush=True)
    return 0


async def count(node: Node, at_once: int, seconds: float) -> dict[str, float]:
    """Increment from `at_once` tasks; return the number of calls, median latency and processor time."""
    counter, taken = node.consistent.counter("n"), list[float]()
    async with asyncio.timeout(PATIENCE):
        while seconds == 0:  # Wait until the group exists.
            with suppress(CacheError):
                return {"value": await counter.get()}
    ends_at, processor = time.perf_counter() + seconds, time.process_time()

    async def work() -> None:
        while (started := time.perf_counter()) < ends_at:
            await counter.add()
            taken.append(time.perf_counter() - started)

    await asyncio.gather(*(work() for _ in range(at_once)))
    cost = time.process_time() - processor
    return {"count": len(taken), "median": median(taken), "processor": cost}


async def start(stack: AsyncExitStack, kind: str, where: str) -> list[asyncio.subprocess.Process]:
    """Start the workers of one kind."""
    workers = []
    for _ in range(PROCESSES):
        worker = await asyncio.create_subprocess_exec(
            *(sys.executable, __file__, "--serve", kind, where),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        stack.callback(worker.kill)
        assert worker.stdout is not None
        address = (await worker.stdout.readline()).decode().strip()
        where = where or address
        workers.append(worker)
    return workers


async def ask(worker: asyncio.subprocess.Process, at_once: int, seconds: float) -> Any:  # Any: JSON
    """Run one round on `worker` and return its figures."""
    assert worker.stdin is not None
    assert worker.stdout is not None
    worker.stdin.write(json.dumps([at_once, seconds]).encode() + b"\n")
    return json.loads(await worker.stdout.readline())


async def main(rounds: int, seconds: float) -> int:
    """Measure both sides in alternating rounds and print the medians."""
    found: dict[tuple[str, int], list[tuple[float, float, float]]] = {}
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        teams = {
            "shared log": await start(stack, "siblings", folder),
            "Raft": await start(stack, "raft", ""),
        }
        for team in teams.values():
            await asyncio.gather(*(ask(worker, 1, 0) for worker in team))
        for _ in range(rounds):
            for name, team in teams.items():
                for at_once in AT_ONCE:
                    told = await asyncio.gather(*(ask(worker, at_once, seconds) for worker in team))
                    total = sum(one["count"] for one in told)
                    middle = median(one["median"] for one in told)
                    cost = sum(one["processor"] for one in told) / total
                    found.setdefault((name, at_once), []).append((total / seconds, middle, cost))
    rows = []
    for (name, at_once), results in found.items():
        rate, middle, cost = (median(column) for column in zip(*results, strict=True))
        rows.append(
            [name, str(at_once), f"{rate:,.0f}", f"{middle * 1e3:.2f}", f"{cost * 1e6:.0f}"]
        )
    header = ("", "calls at once", "calls/s", "median, ms", "processor time of all, µs/call")
    print_table(f"{PROCESSES} processes, one counter", header, rows)
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--serve", nargs=2, metavar=("KIND", "WHERE"))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0)
    options = parser.parse_args()
    sys.exit(run(serve(*options.serve) if options.serve else main(options.rounds, options.seconds)))
