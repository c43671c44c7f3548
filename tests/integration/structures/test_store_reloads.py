"""A reload of a row returns only when the backups have it, so that a failover restores no old value."""

from __future__ import annotations

import asyncio
import math

import pytest

from cache.cluster import Node, StoreConfig
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import replicas_of_first

pytestmark = pytest.mark.sim


@pytest.mark.parametrize("shares_load", [False, True])
def test_a_reloaded_row_survives_the_death_of_its_owner(shares_load: bool) -> None:
    rows = RecordingStore()
    rows.rows["ada"], rows.before = "old", 0.02

    async def reload(node: Node) -> object:
        return await node.map("users").get_or_set("ada", lambda: "absent", min_ttl=math.inf)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        caller = cluster.member(3 - owner - backup)
        await caller.map("users").get("ada")
        await cluster.sleep(0.1)
        rows.rows["ada"] = "new"
        cluster.cut(owner, backup)
        callers = [cluster.member(owner), caller] if shares_load else [caller]
        reloads = asyncio.gather(*(one.run(reload) for one in callers), return_exceptions=True)
        await cluster.sleep(0.05)

        await cluster.kill(owner)
        cluster.set_cuts([])

        assert "new" == (await reloads)[-1]
        assert "new" == await caller.map("users").get("ada")

    run_cluster(scenario, size=3, partition_count=1, stores={"users": StoreConfig(store=rows)})
