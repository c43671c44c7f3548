"""The latency of `submit`, the cost of waiting timers, and the time of a takeover after SIGKILL.

`python benchmarks/bench_task_bars.py [--timers 1000000]`. `bench_tasks.py` compares with other libraries.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import statistics
import sys
import tempfile
import time
import timeit
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.support import print_table, resident_bytes
from cache.cluster.config.raft import RaftConfig
from cache.cluster.consistent.machine import ConsistentMachine
from cache.cluster.consistent.state.commands import (
    ClaimShards,
    Command,
    JoinOwners,
    WriteShards,
    encode,
)
from cache.cluster.raft.sessions import AppliedState
from cache.durable import App, AppConfig
from tests.integration.postgres_server import PROGRAMS, postgres_server
from tests.simulations.kills import WORKERS, raft_urls, running

SUBMITS: Final = 1000
KILLS: Final = 7
IDLE_SECONDS: Final = 5.0


async def nothing() -> None:
    pass


async def submit_milliseconds(url: str) -> float:
    """Return the median time of a `submit` while no other one is in flight."""
    app, times = App(url), []
    job = app.task(nothing)
    async with app:
        for _ in range(SUBMITS):
            started = time.perf_counter()
            await job.submit()
            times.append(time.perf_counter() - started)
    return 1000 * statistics.median(times)


async def idle_cost(url: str, timers: int) -> tuple[float, float]:
    """Return the percentage of a core that a worker with waiting timers takes, and its bytes per timer."""
    app = App(url, AppConfig(waiting_max=timers))
    job, before = app.task(nothing).options(delay="1d"), resident_bytes("self")
    async with app:
        for _ in range(timers // SUBMITS):
            await asyncio.gather(*(job.submit() for _ in range(SUBMITS)))
        shares = []
        for _ in range(3):  # A compaction may still run during the first.
            used = time.process_time()
            await asyncio.sleep(IDLE_SECONDS)
            shares.append(100 * (time.process_time() - used) / IDLE_SECONDS)
        return statistics.median(shares), (resident_bytes("self") - before) / timers


async def takeover_seconds(folder: Path, urls: Sequence[str]) -> float:
    """Return the longest time from killing the worker of a waiting run until another has finished it."""
    times = []
    async with running(folder, WORKERS, urls) as (shop, workers):
        for _ in range(KILLS):
            await asyncio.sleep(1)  # The shards spread over the workers.
            run = await shop.order.submit([])
            while (await run.status()).why != "signal":  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            # The ledger ends with the process of the last step.
            owner = int((folder / "ledger").read_text().split()[-2])
            started = time.perf_counter()
            await workers.kill([one for one in workers.processes if one.pid == owner])
            await run.send("approved", value=True)
            await run.result()
            times.append(time.perf_counter() - started)
            await workers.start()
    return max(times)


def snapshot_rows(count: int) -> list[tuple[str, str, str]]:
    """Return the processor time of a snapshot of `count` records of 100 bytes, as medians of five."""
    machine = ConsistentMachine()
    commands: list[Command] = [JoinOwners(b"app", "a", b"")]
    for shard in range(250):
        records = {os.urandom(25): os.urandom(100) for _ in range(count // 250)}
        data = msgspec.msgpack.encode([(shard, 1, records)])
        commands.append(ClaimShards(b"app", [(shard, 0, 1, "a")]))
        commands.append(WriteShards(b"app", "a", shard + 1, 0, data, is_last=True))
    for index, command in enumerate(commands, 1):
        machine.apply(encode(command), index=index, time=0.0, session=1)
    assert len(machine.snapshot()) > count * 125
    state = AppliedState(machine)
    steps = [snapshot_steps(state) for _ in range(5)]
    seconds = {
        "in one piece": timeit.repeat(state.snapshot, timer=time.thread_time, number=1),
        "longest step": [max(one[:-1]) for one in steps],
        "all steps": [sum(one[:-1]) for one in steps],
        "freeing it": [one[-1] for one in steps],
    }
    return [
        (
            f"Raft snapshot of {count:,} records, {name}",
            f"{1000 * statistics.median(it):.1f} ms",
            "",
        )
        for name, it in seconds.items()
    ]


def snapshot_steps(state: AppliedState) -> list[float]:
    """Return the processor seconds of each step of a snapshot, and of freeing it, as its successor does."""
    times = [time.thread_time()]
    pending = state.freeze(RaftConfig().snapshot_chunk_bytes)
    times.append(time.thread_time())
    while pending.advance() is None:
        times.append(time.thread_time())
    times.append(time.thread_time())
    del pending
    times.append(time.thread_time())
    return [after - before for before, after in itertools.pairwise(times)]


async def main(timers: int, folder: Path) -> None:
    url = f"cluster://siblings/bench?data_dir={folder}"
    rows = [
        ("submit, median, in memory", f"{await submit_milliseconds('local://'):.2f} ms", "1.5 ms"),
        ("submit, median, on the disk", f"{await submit_milliseconds(url):.2f} ms", ""),
        *snapshot_rows(30_000),
        *snapshot_rows(300_000),
        *snapshot_rows(900_000),
    ]
    with ExitStack() as stack:
        stores = {"folder": [""] * WORKERS, "Raft": raft_urls(folder)}
        if PROGRAMS is not None:
            stores["PostgreSQL"] = [stack.enter_context(postgres_server()).url] * WORKERS
        for name, urls in stores.items():
            (folder / name).mkdir()
            seconds = await takeover_seconds(folder / name, urls)
            rows.append((f"SIGKILL to result, {name}, worst of {KILLS}", f"{seconds:.2f} s", "1 s"))
    share, size = await idle_cost(url, timers)
    rows.append((f"idle with {timers:,} timers", f"{share:.2f} % of a core", "1 %"))
    rows.append(("memory per timer", f"{size:,.0f} bytes", ""))
    print_table("Durable work", ("", "measured", "bar"), rows)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--timers", type=int, default=1_000_000)
    with tempfile.TemporaryDirectory() as made:
        asyncio.run(main(parser.parse_args().timers, Path(made)))
