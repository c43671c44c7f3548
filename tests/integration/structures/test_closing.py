"""A write that `close` interrupts is not reported as one that had no effect."""

from __future__ import annotations

import asyncio
from typing import Final

import pytest

from cache.cluster import ClusterClient, DistributedMap, Node
from cache.errors import BatchError, ClosedError, IndeterminateError
from cache.testing import TestCluster, run_cluster

KEYS: Final = range(12)


async def increment_in_a_pipeline(counters: DistributedMap[int]) -> None:
    async with counters.pipeline() as batch:
        for key in KEYS:
            batch.incr(key)


@pytest.mark.parametrize("caller", ["client", "member"])
def test_a_write_that_a_close_interrupts_is_indeterminate(caller: str) -> None:
    """No reply reaches the caller. `ClosedError` for a key of a batch would say that nothing was written."""

    async def scenario(cluster: TestCluster) -> None:
        handle = await cluster.client() if caller == "client" else cluster.member(1)

        async def interrupt(site: ClusterClient | Node) -> None:
            await site.map("warm").set_many(dict.fromkeys(KEYS, 0))
            cluster.set_cuts([(one, handle.index) for one in range(2) if one != handle.index])
            writes = asyncio.gather(
                increment_in_a_pipeline(site.map("piped")),
                site.map("batched").set_many(dict.fromkeys(KEYS, 1)),
                site.map("warm").clear(),
                *(site.map("counted").incr(key) for key in KEYS),
                *(site.map("set").set(key, 1) for key in KEYS),
                return_exceptions=True,
            )
            read = asyncio.gather(site.map("warm").get_many(KEYS), return_exceptions=True)
            await asyncio.wait([writes], timeout=0.05)  # The time is virtual.
            assert not writes.done()
            await site.abort()

            errors = await writes
            errors += [
                one for e in errors if isinstance(e, BatchError) for one in e.failed.values()
            ]
            assert [] == [error for error in errors if not isinstance(error, IndeterminateError)]
            assert isinstance((await read)[0], ClosedError)

        await handle.run(interrupt)

    run_cluster(scenario, size=2, replica_count=2, partition_count=8)


def test_a_check_of_a_lock_that_a_close_interrupts_is_not_indeterminate() -> None:
    """`locked` only reads."""

    async def scenario(cluster: TestCluster) -> None:
        handle = await cluster.client()

        async def interrupt(client: ClusterClient) -> None:
            lock = client.map("jobs").lock("report")
            await lock.locked()
            cluster.cut(0, handle.index)
            check = asyncio.ensure_future(lock.locked())
            await asyncio.wait([check], timeout=0.05)  # The time is virtual.
            await client.close()

            with pytest.raises(ClosedError):
                await check

        await handle.run(interrupt)

    run_cluster(scenario, size=1, partition_count=1)


@pytest.mark.parametrize("caller", ["client", "member"])
def test_a_batch_after_a_close_is_not_indeterminate(caller: str) -> None:
    """Nothing was sent, so the batch raises `ClosedError` like any other call."""

    async def scenario(cluster: TestCluster) -> None:
        handle = await cluster.client() if caller == "client" else cluster.member(0)

        async def write_late(site: ClusterClient | Node) -> None:
            counters = site.map("counters")
            await site.close()

            with pytest.raises(ClosedError):
                await counters.set_many(dict.fromkeys(KEYS, 1))
            with pytest.raises(ClosedError):
                await counters.delete_many(KEYS)

        await handle.run(write_late)

    run_cluster(scenario, size=1, partition_count=8)
