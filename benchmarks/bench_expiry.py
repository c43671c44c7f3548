"""Measures expiry at scale: `python benchmarks/bench_expiry.py [--keys 100000]`.

All keys of one member expire within the same second, first by time to live, then by idle time. The figures
are the delay until the last value is freed, and the longest iteration of the event loop until then. The
iteration is measured in processor time, because wall time would include other work on the machine.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.support import print_table, run, write_json
from cache.cluster import ClusterConfig, MapPolicy, Node

VALUE: Final = b"v" * 1000
LIFE: Final = 8.0
BATCH: Final = 2000


async def fill(node: Node, name: str, count: int, ttl: float | None) -> float:
    """Write keys that all expire together; return the instant of their expiry."""
    users = node.map(name)
    started = time.monotonic()
    for start in range(0, count, BATCH):
        left = None if ttl is None else ttl - (time.monotonic() - started)
        await users.set_many({f"{name}{n}": VALUE for n in range(start, start + BATCH)}, ttl=left)
    return started + LIFE if ttl is not None else time.monotonic() + LIFE


async def held_up(longest: list[float], done: asyncio.Event) -> None:
    """Record the processor time of the longest loop iteration in `longest[0]`."""
    while not done.is_set():
        began_at = time.thread_time()
        await asyncio.sleep(0)
        longest[0] = max(longest[0], time.thread_time() - began_at)


async def measure(node: Node, name: str, count: int, ttl: float | None) -> list[str]:
    """Return a table row: delay until all values are freed, longest iteration, bytes before and after."""
    usage = node._services.replication.budget.usage
    before = usage.bytes
    ends_at = await fill(node, name, count, ttl)
    full = usage.bytes
    await asyncio.sleep(max(0.0, ends_at - time.monotonic() - 0.5))
    longest, done = [0.0], asyncio.Event()
    watching = asyncio.ensure_future(held_up(longest, done))
    while full - usage.bytes < count * len(VALUE):  # noqa: ASYNC110  No event.
        await asyncio.sleep(0.01)
    late = time.monotonic() - ends_at
    done.set()
    await watching
    kept = usage.bytes - before
    return [name, f"{late:.2f} s", f"{longest[0] * 1000:.1f} ms", f"{full - before:,}", f"{kept:,}"]


async def main(arguments: argparse.Namespace) -> int:
    config = ClusterConfig.local(
        maps={"idle": MapPolicy(max_idle=LIFE)}, leave_timeout=0.5, replica_count=1
    )
    async with Node(config) as node:
        rows = [
            await measure(node, "ttl", arguments.keys, LIFE),
            await measure(node, "idle", arguments.keys, None),
        ]
    header = ["ends by", "all values freed after", "longest turn", "bytes before", "bytes kept"]
    print_table(f"{arguments.keys:,} entries of 1000 bytes that end at once", header, rows)
    write_json(arguments.json, {"expiry": [dict(zip(header, row, strict=True)) for row in rows]})
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--json", type=Path, help="write the figures there")
    raise SystemExit(run(main(parser.parse_args())))
