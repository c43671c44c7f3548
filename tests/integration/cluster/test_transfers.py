"""Rebuilding replicas uses a limited number of concurrent transfers."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster.replication.copying import Copier
from cache.testing import TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of

KEYS = {f"key-{number}": number for number in range(500)}


@cluster_test("simulated", size=3, partition_count=64, migration_parallelism=2)
async def test_copies_after_a_death_are_made_a_few_at_a_time(cluster: TestCluster) -> None:
    """P10: `migration_parallelism` holds for all that one member sends, and is made use of."""
    await cluster.member(0).map("users").set_many(KEYS)
    under_way: Counter[int] = Counter()
    most: Counter[int] = Counter()
    send = Copier.send

    async def counted(copier: Copier, *arguments: Any) -> None:  # Any: as the method
        under_way[id(copier)] += 1
        most[id(copier)] = max(most[id(copier)], under_way[id(copier)])
        try:
            await send(copier, *arguments)
        finally:
            under_way[id(copier)] -= 1

    with patch.object(Copier, "send", counted):
        await cluster.kill(2)
        await cluster.wait_for_convergence(2)

    assert 2 == max(most.values())


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [300_000, 700_000, 2_000_000])
def test_writes_that_wait_behind_chunks_remove_no_replica(value_bytes: int) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.remove_member(1)
        users = cluster.member(0).map("users")
        for key in range(30):
            await users.set(key, Random(key).randbytes(value_bytes))
        cluster.link(0, 1, bandwidth=1e6, latency=0.001)
        await cluster.restart(1)

        complete: set[int] = set()
        while len(complete) < 32:
            await users.set(f"at-{cluster.now()}", 1)
            await cluster.sleep(0.2)
            rows = node_of(cluster, 0).partition_table().rows
            before, complete = complete, {p for p, row in enumerate(rows) if len(row.replicas) == 2}
            assert before <= complete

    run_cluster(scenario, size=2, partition_count=32)
