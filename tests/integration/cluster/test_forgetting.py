"""Deleted entries do not count, and the names of empty maps take no memory (invariant 7)."""

from __future__ import annotations

import gc

import pytest

from cache.cluster import MapPolicy, NearCache, Node
from cache.cluster.maps.open_maps import RECENT_MAX
from cache.cluster.replication.usage import MAPS_MAX
from cache.testing import TestCluster, cluster_test


@pytest.mark.slow
@cluster_test("simulated", size=1, tombstone_lifetime=20.0, maps={"*0": MapPolicy(max_idle=5.0)})
async def test_maps_that_are_empty_and_unused_are_forgotten(cluster: TestCluster) -> None:
    """A map that has a handle keeps its statistics, and a forgotten one can be used again."""

    async def use(node: Node) -> None:
        kept = node.map("kept")
        await kept.set("key", 1)
        for number in range(MAPS_MAX + 100):
            await node.map(f"session-{number}", near_cache=NearCache()).set("key", 1, ttl=1.0)
        assert 1 == node.map("kept").stats().sets

    async def look(node: Node) -> None:
        gc.collect()
        again, replication = node.map("session-0"), node._services.replication
        assert ["kept"] == [name for copy in replication.replicas.values() for name in copy._maps]
        assert len(node._services.maps._states) <= RECENT_MAX + 1
        assert len(replication.recent._maps) <= 2 * (RECENT_MAX + 2)
        assert len(node._services.maps.near.entries.maps) <= 2 * (RECENT_MAX + 2)
        assert MAPS_MAX == len(replication.budget.usage._maps)
        await again.set("key", 2)
        assert 2 == await again.get("key")

    await cluster.member(0).run(use)
    await cluster.sleep(25.0)
    await cluster.member(0).run(look)


@cluster_test("simulated", size=1)
async def test_deleted_and_expired_entries_do_not_count(cluster: TestCluster) -> None:
    """Not in the statistics of an owner or a new copy, and not as a loss when the last member leaves."""

    async def count(node: Node) -> int:
        return node.stats().entries

    users = cluster.member(0).map("users")
    await users.set_many({"deleted": 1, "again": 1, "stays": 1})
    await users.set("expires", 1, ttl=1.0)
    await users.delete_many(["deleted", "again"])
    await users.set("again", 2)
    await cluster.add_member()
    await cluster.wait_for_convergence()
    await cluster.sleep(2.0)
    assert [2, 2] == [await member.run(count) for member in cluster.members]

    assert 2 == await users.clear()
    receipts = [await cluster.remove_member(index) for index in (0, 1)]

    assert [(True, 0)] * 2 == [(one["complete"], one["keys"]) for one in receipts]


@cluster_test("simulated", size=1)
async def test_an_entry_stops_counting_at_the_instant_of_its_expiry(cluster: TestCluster) -> None:
    """The sweep removes it later."""
    member = cluster.member(0)
    await member.map("users").set("early", 1, ttl=0.01)
    await member.map("users").set("late", 1, ttl=0.03)

    for count in (2, 1, 0):
        assert count == member.node.stats().entries
        await cluster.sleep(0.02)


@cluster_test("simulated", size=1)
async def test_an_entry_that_has_just_expired_is_no_loss_of_a_drain(cluster: TestCluster) -> None:
    """The sweep has not removed it yet."""
    await cluster.member(0).map("users").set("ada", 1, ttl=0.01)
    await cluster.sleep(0.02)

    receipt = await cluster.remove_member(0)

    assert (True, 0) == (receipt["complete"], receipt["keys"])
