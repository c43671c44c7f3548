"""A write takes effect once, although a full map would evict its key before a lagging backup has it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cache.cluster import MapPolicy, StoreConfig
from cache.testing import RecordingStore, TestCluster, run_cluster
from cache.testing.members import MemberHandle
from tests.integration.inside import replicas_of_first

pytestmark = pytest.mark.sim

LIMIT = 100
FILLERS = dict.fromkeys(range(2 * LIMIT), 0)
SETTINGS: dict[str, Any] = {
    "size": 3,
    "replica_count": 3,
    "partition_count": 1,
    "maps": {"users": MapPolicy(max_entries=LIMIT)},
}


async def overfill_and_kill(cluster: TestCluster, owner: MemberHandle, *, loads: bool) -> None:
    """Let the owner load or write more than fits, kill it, and mend all links."""
    users = owner.map("users")
    filling = asyncio.ensure_future(users.get_many(FILLERS) if loads else users.set_many(FILLERS))
    await cluster.sleep(0.02)
    await cluster.kill(owner.index)
    cluster.set_cuts([])
    await asyncio.gather(filling, return_exceptions=True)


def test_an_increment_counts_once_if_only_the_second_backup_has_it() -> None:
    rows = RecordingStore(compares=True)
    rows.rows.update(dict.fromkeys(("sum", *FILLERS), 100))

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, _ = map(cluster.member, replicas_of_first(cluster))
        await lagging.map("users").get(0)
        counting = asyncio.ensure_future(lagging.map("users").incr("sum"))
        cluster.cut(owner.index, lagging.index)
        await cluster.sleep(0.04)

        await overfill_and_kill(cluster, owner, loads=True)

        assert 101 == await counting

    run_cluster(scenario, stores={"users": StoreConfig(store=rows, write="behind")}, **SETTINGS)


def test_a_retried_set_restores_no_value_that_a_lower_quorum_has_overwritten() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, other = map(cluster.member, replicas_of_first(cluster))
        await lagging.map("users").set("ada", "first")
        cluster.cut(owner.index, lagging.index)
        retried = asyncio.ensure_future(lagging.map("users").set("ada", "old"))
        await cluster.sleep(0.02)
        assert "old" == await other.map("users").get("ada")
        await other.map("users").set("ada", "new")

        await overfill_and_kill(cluster, owner, loads=False)
        await retried

        assert await other.map("users").get("ada") in ("new", None)

    run_cluster(scenario, write_quorum=2, **SETTINGS)


@pytest.mark.parametrize("write_quorum", [None, 1, 2])
def test_the_owner_evicts_a_burst_as_soon_as_its_backups_have_it(write_quorum: int | None) -> None:
    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")

        await users.set_many(dict.fromkeys(range(10 * LIMIT), 0))
        await cluster.sleep(
            0.05
        )  # Several round trips, but a tenth of the time between two sweeps.

        assert LIMIT == await users.size()

    run_cluster(scenario, write_quorum=write_quorum, **SETTINGS)
