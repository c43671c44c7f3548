"""The only backup that has some writes to a store dies while the new owner fetches them."""

from __future__ import annotations

import asyncio
from typing import Literal

import pytest

from cache.cluster import StoreConfig
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import forbid_tunnels, node_of, replicas_of_first

pytestmark = pytest.mark.sim

KEYS = range(300)


@pytest.mark.parametrize("chunk_bytes", [1024, 1080, 2**20])
@pytest.mark.parametrize("write", ["behind", "through"])
def test_each_increment_is_stored_once(
    write: Literal["behind", "through"], chunk_bytes: int
) -> None:
    rows = RecordingStore(compares=True)
    rows.after = 0.1

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, ahead = map(cluster.member, replicas_of_first(cluster))
        sums = lagging.map("sums")
        await sums.get(0)
        forbid_tunnels(cluster)
        counting = asyncio.gather(*map(sums.incr, KEYS))
        if write == "through":  # The lagging backup must confirm the intents.
            await cluster.sleep(0.05)
        cluster.cut(owner.index, lagging.index)
        await cluster.sleep(0.1)
        await cluster.kill(owner.index)
        cluster.set_cuts([])

        fetched = node_of(cluster, lagging.index)._services.repair.merger._keys_fetched
        while not fetched.value:
            assert not counting.done(), "the new owner had nothing to fetch"
            await cluster.sleep(0.0001)
        await cluster.kill(ahead.index)

        assert {1} == set(await counting)
        await cluster.sleep(5.0)
        assert dict.fromkeys(KEYS, 1) == rows.rows

    run_cluster(
        scenario,
        size=3,
        replica_count=3,
        partition_count=1,
        chunk_bytes=chunk_bytes,
        stores={"sums": StoreConfig(store=rows, write=write)},
    )
