"""Thousands of concurrent calls succeed, and cost no member."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cache.cluster import DistributedMap, GossipConfig, LimitsConfig, Node
from cache.cluster.routing.pacing import UNPACED_MAX
from cache.testing import TestCluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

Map = DistributedMap[Any]  # Any: numbers


async def pipeline(shop: Map, key: int) -> None:
    async with shop.pipeline() as queued:
        queued.set(key, 1)


CALLS: dict[str, Callable[[Map, int], Awaitable[object]]] = {
    "set": lambda shop, key: shop.set(key, 1),
    "incr": lambda shop, key: shop.incr(key),
    "get_and_set": lambda shop, key: shop.get_and_set(key, 1),
    "set_many": lambda shop, key: shop.set_many({key: 1}),
    "pipeline": pipeline,
    "get_or_set": lambda shop, key: shop.get_or_set(key, lambda: 1),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_burst_of_writes_lets_the_event_loop_run(name: str) -> None:
    """A lone member responds without suspending, so its size shows how many calls have started."""
    count = 3 * UNPACED_MAX

    async def burst(node: Node) -> None:
        shop = node.map("shop")
        calls = [asyncio.ensure_future(CALLS[name](shop, key)) for key in range(count)]
        await calls[0]

        assert not calls[-1].done()
        await asyncio.gather(*calls)
        assert count == await shop.size()

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).run(burst)

    run_cluster(scenario, size=1, partition_count=8)


@pytest.mark.parametrize("name", ["clear", "invalidate_tags"])
def test_a_removal_waits_for_the_burst_before_it(name: str) -> None:
    async def burst(node: Node) -> None:
        shop = node.map("shop")
        writes = [shop.set(key, 1, tags=["all"]) for key in range(3 * UNPACED_MAX)]

        await asyncio.gather(
            *writes, shop.clear() if name == "clear" else shop.invalidate_tags("all")
        )

        assert 0 == await shop.size()

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).run(burst)

    run_cluster(scenario, size=1, partition_count=8)


def test_a_close_lets_an_earlier_burst_finish() -> None:
    count = 3 * UNPACED_MAX

    async def burst(node: Node) -> None:
        calls = [asyncio.ensure_future(node.map("shop").incr("hits")) for _ in range(count)]
        await asyncio.sleep(0)

        await node.close()

        assert list(range(1, count + 1)) == await asyncio.gather(*calls)

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).run(burst)

    run_cluster(scenario, size=1, partition_count=8)


@pytest.mark.parametrize("name", ["incr", "ttl"])
def test_the_retries_of_a_burst_do_not_stall_their_member(name: str) -> None:
    """The link rejects most first attempts. Only the retries of `ttl` are paced."""
    count = 12_000

    async def burst(node: Node) -> set[object]:
        call = getattr(node.map("shop"), name)
        return set(await asyncio.gather(*(call("hits") for _ in range(count))))

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(cluster.member(0).node.map("shop").partition_of("hits"))
        caller = 1 - owner
        cluster.slow(caller, 70e-6)

        results = await cluster.member(caller).run(burst)

        assert (set(range(1, count + 1)) if name == "incr" else {None}) == results

    limits = LimitsConfig(in_flight_max=256)
    run_cluster(scenario, size=2, partition_count=8, gossip=GossipConfig(), limits=limits)
