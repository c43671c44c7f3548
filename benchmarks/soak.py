"""Looks for leaks under a steady load on real processes: `./task soak`.

Three members with two replicas serve reads, writes with and without a time to live, deletes and increments.
The resident size, open files and running tasks of each member are sampled. From the second to the last fifth
of the run, memory may grow by 5 %, and files and tasks by 20 %.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from random import Random

import psutil

from cache.cluster import LimitsConfig
from cache.testing import TestCluster, run_cluster

SAMPLE_INTERVAL = 2.0
KEYS = 20_000
CLIENTS = 6
MIB = 2**20
GROWTH_MAX = {"resident MiB": 0.05, "open files": 0.2, "tasks": 0.2}


async def work(cluster: TestCluster, number: int, until: float, counts: list[int]) -> None:
    """Run one client: batches of writes, reads, deletes and increments through random members."""
    rng = Random(number)
    while time.monotonic() < until:
        users = cluster.member(rng.randrange(3)).map("users")
        keys = [f"k{rng.randrange(KEYS)}" for _ in range(50)]
        await users.set_many({key: rng.randbytes(rng.randint(10, 400)) for key in keys[:25]})
        await users.set_many(dict.fromkeys(keys[25:35], b"short"), ttl=rng.uniform(0.5, 20))
        await users.get_many(keys)
        await users.delete_many(keys[35:])
        await users.incr(f"c{rng.randrange(20)}")
        counts[0] += 126


async def watch(cluster: TestCluster, until: float, samples: list[dict[str, float]]) -> None:
    """Sample the largest figures of any member."""
    while time.monotonic() < until:
        processes = psutil.Process().children(recursive=True)
        readings = [await member.inspect("stats") for member in cluster.members]
        samples.append(
            {
                "resident MiB": max(process.memory_info().rss for process in processes) / MIB,
                "open files": max(process.num_fds() for process in processes),
                "tasks": max(reading["node.tasks"] for reading in readings),
            }
        )
        await asyncio.sleep(SAMPLE_INTERVAL)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1800.0)
    seconds, samples, counts = parser.parse_args().seconds, list[dict[str, float]](), [0]

    async def scenario(cluster: TestCluster) -> None:
        until = time.monotonic() + seconds
        async with asyncio.TaskGroup() as group:
            group.create_task(watch(cluster, until, samples))
            for number in range(CLIENTS):
                group.create_task(work(cluster, number, until, counts))

    limits = LimitsConfig(memory_bytes_max=32 * MIB)
    run_cluster(
        scenario, world="processes", size=3, replica_count=2, partition_count=256, limits=limits
    )
    print(f"{counts[0]:,} operations in {seconds:.0f} s")
    fifth, has_leaked = max(1, len(samples) // 5), False
    for name, growth_max in GROWTH_MAX.items():
        early = max(sample[name] for sample in samples[fifth : 2 * fifth] or samples)
        late = max(sample[name] for sample in samples[-fifth:])
        print(f"{name}: {early:.0f} in the second fifth, {late:.0f} in the last")
        has_leaked |= late > early * (1 + growth_max)
    return has_leaked


if __name__ == "__main__":
    sys.exit(main())
