"""An owner evicts entries while it brings an outdated replica up to date."""

from __future__ import annotations

import pytest

from cache.cluster import MapPolicy
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of

pytestmark = pytest.mark.sim

KEYS = range(200, 0, -1)
"""Eviction follows this order, and a transfer does not."""

PADDING = "x" * 8000


@pytest.mark.parametrize("seed", range(3))
def test_a_resumed_member_restores_no_value_whose_replacement_is_evicted(seed: int) -> None:
    async def scenario(cluster: TestCluster) -> None:
        pages, node = cluster.member(0).map("pages"), node_of(cluster, 0)
        await pages.set_many(dict.fromkeys(KEYS, "old"))
        await cluster.pause(1)
        await cluster.sleep(6.0)
        await pages.set_many(dict.fromkeys(KEYS, PADDING))

        await cluster.resume(1)
        while any(len(row.replicas) < 2 for row in node.partition_table().rows):
            await pages.set_many({f"{cluster.now()}-{number}": 0 for number in range(4)})
            await cluster.sleep(0.001)
        await cluster.wait_for_convergence()

        assert "old" not in (await pages.get_many(KEYS)).values()

    policy = MapPolicy(max_entries=len(KEYS))
    run_cluster(scenario, size=2, seed=seed, partition_count=2, maps={"pages": policy})
