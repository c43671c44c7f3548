"""A command that waits for its retry survives any number of later commands."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster import Node
from cache.testing import TestCluster, run_cluster


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_later_commands_do_not_displace_a_retried_one(seed: int) -> None:
    """200 tasks add while the leader pauses. Some find the new leader long before the others."""

    async def add(node: Node) -> list[int]:
        return [await node.consistent.counter("c").add(1) for _ in range(15)]

    async def add_in_tasks(node: Node) -> list[int]:
        results = await asyncio.gather(*(add(node) for _ in range(200)))
        return sorted(value for values in results for value in values)

    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).run(lambda node: node.consistent.counter("c").get())
        leader = await cluster.wait_for_leader()
        adding = asyncio.ensure_future(cluster.member((leader + 1) % 3).run(add_in_tasks))
        await cluster.sleep(0.003)

        await cluster.pause(leader)

        assert list(range(1, 3001)) == await adding
        await cluster.resume(leader)

    run_cluster(scene, size=3, seed=seed)
