"""Compares this checkout with another commit: `python benchmarks/bench_revisions.py COMMIT`.

Each revision runs three members in one process, over loopback TCP, with one backup. The two processes take
turns on one core. The figure is the processor time of an operation on all members together.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
KEYS: Final = [f"user:{number}" for number in range(2048)]
VALUE: Final = b"v" * 100
HUNDRED: Final = dict.fromkeys(KEYS[:100], VALUE)

Call = Callable[[Any, str], Awaitable[object]]  # Any: the map class of either revision


async def send_pipeline(users: Any, key: str) -> None:
    """Send 50 `set` and 50 `incr` operations in one pipeline."""
    async with users.pipeline() as batch:
        for each in KEYS[:50]:
            batch.set(each, VALUE)
            batch.incr(f"count:{each}")


LOADS: Final[dict[str, tuple[Call, int, int]]] = {
    "get": (lambda users, key: users.get(key), 1, 512),
    "get, 64 in flight": (lambda users, key: users.get(key), 64, 2048),
    "set": (lambda users, key: users.set(key, VALUE), 1, 256),
    "set, 64 in flight": (lambda users, key: users.set(key, VALUE), 64, 2048),
    "set_many of 100": (lambda users, key: users.set_many(HUNDRED), 1, 32),
    "incr": (lambda users, key: users.incr(f"count:{key}"), 1, 256),
    "pipeline of 100": (send_pipeline, 1, 16),
}
"""By name: the call, how many are in flight, and how many make one round."""

REMOVALS: Final[dict[str, tuple[Call, int]]] = {
    "invalidate 1": (lambda pages, tag: pages.invalidate_tags(tag), 1),
    "invalidate 100": (lambda pages, tag: pages.invalidate_tags(tag), 100),
    "clear 1,000": (lambda pages, tag: pages.clear(), 1000),
}
"""By name: the call, and how many entries it removes. One call makes a round."""


async def serve(cluster: Any) -> None:  # Any: the `TestCluster` of either revision
    """Run one round of each load named on standard input, and print its seconds per operation."""
    users, pages = map(cluster.member(0).node.map, ("users", "pages"))
    await users.set_many(dict.fromkeys(KEYS, VALUE))

    async def call_each(call: Call, keys: list[str]) -> None:
        for key in keys:
            await call(users, key)

    async def time_load(call: Call, in_flight: int, count: int) -> float:
        began_at = time.process_time()
        await asyncio.gather(
            *(call_each(call, KEYS[at:count:in_flight]) for at in range(in_flight))
        )
        return (time.process_time() - began_at) / count

    async def time_removal(call: Call, count: int) -> float:
        await pages.set_many(dict.fromkeys(KEYS[:count], VALUE), tags=["old"])
        began_at = time.process_time()
        await call(pages, "old")
        return time.process_time() - began_at

    while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
        timing = time_load(*LOADS[name]) if name in LOADS else time_removal(*REMOVALS[name])
        print(await timing, flush=True)


def start(checkout: Path) -> subprocess.Popen[str]:
    """Start the members of a checkout."""
    command, pipe = [sys.executable, __file__, "--serve"], subprocess.PIPE
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment)


def measure(process: subprocess.Popen[str], name: str) -> float:
    """Return the seconds per operation of one round."""
    assert process.stdout is not None
    print(name, file=process.stdin, flush=True)
    return float(process.stdout.readline())


def report(name: str, pairs: list[tuple[float, float]]) -> None:
    """Print a load's cost and ratio. Each pair has the seconds of the other commit and of this checkout."""
    low, ratio, high = statistics.quantiles(now / then for then, now in pairs)
    cost = statistics.median(now for _, now in pairs) * 1e6
    print(f"{name:20}{cost:8.1f} µs  {ratio:.3f}× (quartiles {low:.2f} to {high:.2f})")


def compare(commit: str, round_count: int) -> None:
    """Print the cost of each load here, as a ratio to its cost at `commit`."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", commit, "cache"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
        # The removals get new processes, because what the loads leave in memory distorts their ratios.
        for names in (LOADS, REMOVALS):
            with start(Path(folder)) as old, start(ROOT) as new:
                for name in names:
                    pairs = [(measure(old, name), measure(new, name)) for _ in range(round_count)]
                    report(name, pairs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default="HEAD")
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        from cache.testing import run_cluster

        run_cluster(serve, world="sockets", size=3, partition_count=271)
    else:
        compare(options.commit, options.rounds)


if __name__ == "__main__":
    main()
