"""A backup is cut off and serves a map with a store, while the owner continues to serve it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cache.cluster import StoreConfig
from cache.errors import IndeterminateError
from cache.testing import RecordingStore, TestCluster, run_cluster

pytestmark = pytest.mark.sim


async def _owner_and_backup(cluster: TestCluster) -> tuple[int, int]:
    owner = await cluster.owner_of(0)
    await cluster.member(owner).map("plain").set("probe", 1)
    await cluster.sleep(0.1)
    return owner, next(one for one in await cluster.copies("plain", "probe") if one != owner)


@pytest.mark.parametrize(
    "settings", [{}, {"write_quorum": 1}, {"replica_count": 3, "write_quorum": 2}], ids=str
)
@pytest.mark.parametrize("ending", ["heals", "dies"])
def test_the_owner_finishes_a_rejected_write_that_the_backup_may_store(
    ending: str,
    settings: dict[str, Any],  # Any: fields of `ClusterConfig`
) -> None:
    """The store rejects the owner's call, and the backup still has the intent."""
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = await _owner_and_backup(cluster)
        users = cluster.member(owner).map("users")
        await users.set("ada", 100)
        rows.before, rows.is_down = 0.05, True
        counting = asyncio.ensure_future(users.incr("ada"))
        await cluster.sleep(0.02)
        cluster.isolate(backup)
        await cluster.sleep(0.1)
        rows.is_down = False

        assert 101 == await counting
        await cluster.sleep(5.0)
        if ending == "dies":
            await cluster.kill(backup)
        cluster.heal()
        await cluster.wait_for_convergence()

        assert 101 == rows.rows["ada"] == await users.get("ada")

    stores = {"users": StoreConfig(store=rows)}
    run_cluster(scenario, size=3, partition_count=1, stores=stores, **settings)


@pytest.mark.parametrize("write", ["through", "behind"])
def test_a_row_that_is_loaded_after_an_invalidation_loses_to_a_write(write: str) -> None:
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = map(cluster.member, await _owner_and_backup(cluster))
        await owner.map("users").set("ada", "old", tags=["all"])
        await cluster.sleep(2.0)
        cluster.isolate(backup.index)
        await cluster.sleep(6.0)
        rows.before = 0.1
        writing = asyncio.ensure_future(owner.map("users").set("ada", "new"))
        await cluster.sleep(0.02)
        rows.before = 0.0

        assert 1 == await backup.run(lambda node: node.map("users").invalidate_tags("all"))
        assert "old" == await backup.map("users").get("ada")
        await asyncio.gather(writing, cluster.sleep(2.0))
        cluster.heal()
        await cluster.wait_for_convergence()

        assert "new" == rows.rows["ada"] == await backup.map("users").get("ada")

    stores = {"users": StoreConfig(store=rows, write=write)}
    run_cluster(scenario, size=3, partition_count=1, stores=stores)


def test_a_write_is_not_rejected_after_its_intent_was_copied_to_a_lost_backup() -> None:
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set("ada", 100)
        rows.before, rows.is_down = 0.6, True
        counting = asyncio.ensure_future(users.incr("ada"))
        await cluster.sleep(0.01)
        backup = await cluster.add_member()
        await cluster.sleep(0.4)
        cluster.isolate(backup.index)
        await cluster.sleep(0.4)
        rows.before, rows.is_down = 0.0, False

        assert 101 == await counting == rows.rows["ada"]
        cluster.heal()

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


@pytest.mark.parametrize("replica_count", [2, 3])
def test_an_isolated_owner_stores_no_write_that_has_missed_its_quorum(replica_count: int) -> None:
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        users = cluster.member(owner).map("users")
        await users.set("ada", "old")
        cluster.isolate(owner)

        with pytest.raises(IndeterminateError):
            await users.set("ada", "new")
        await cluster.sleep(10.0)

        assert [{"ada": "old"}] == rows.writes
        cluster.heal()
        await cluster.wait_for_convergence()
        await cluster.sleep(1.0)
        assert rows.rows["ada"] == await users.get("ada")

    stores = {"users": StoreConfig(store=rows)}
    run_cluster(
        scenario,
        size=3,
        partition_count=1,
        replica_count=replica_count,
        write_quorum=2,
        stores=stores,
    )
