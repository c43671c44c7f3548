"""An owner and its backup lose contact during a write-through."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cache.cluster import StoreConfig
from cache.errors import BatchError, IndeterminateError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import replicas_of_first
from tests.integration.structures.single_rows import SingleRows

pytestmark = pytest.mark.sim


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
        owner, backup, *_ = replicas_of_first(cluster)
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


def test_an_isolated_owner_does_not_store_a_rejected_write_that_its_backup_has_cancelled() -> None:
    rows = RecordingStore(compares=True)
    rows.before, rows.is_down = 0.05, True

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, *_ = replicas_of_first(cluster)
        writing = asyncio.ensure_future(cluster.member(owner).map("users").set("ada", 1))
        await cluster.sleep(0.02)
        cluster.cut(backup, owner)
        await cluster.sleep(0.1)
        cluster.isolate(owner)
        rows.is_down = False

        with pytest.raises(IndeterminateError):
            await writing
        await cluster.sleep(10.0)

        assert [] == rows.writes
        cluster.heal()

    stores = {"users": StoreConfig(store=rows)}
    run_cluster(scenario, size=3, partition_count=1, write_quorum=2, stores=stores)


def test_an_isolated_backup_stores_no_inherited_write_below_the_write_quorum() -> None:
    rows = RecordingStore()
    rows.after = 0.05

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, *_ = replicas_of_first(cluster)
        writing = asyncio.ensure_future(cluster.member(owner).map("users").set("ada", 1))
        await cluster.sleep(0.02)

        cluster.isolate(backup)
        await asyncio.gather(writing, cluster.sleep(10.0))

        assert [{"ada": 1}] == rows.writes
        cluster.heal()

    stores = {"users": StoreConfig(store=rows)}
    run_cluster(scenario, size=3, partition_count=1, write_quorum=2, stores=stores)


def test_a_batch_stops_when_its_partition_loses_the_write_quorum() -> None:
    """The backup dies during the first store call, so that write is stored but not acknowledged."""
    rows = RecordingStore()
    rows.after = 0.5

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, *_ = replicas_of_first(cluster)
        users = cluster.member(owner).map("users")
        writing = asyncio.ensure_future(users.set_many({"ada": 1, "bob": 2}))
        await cluster.sleep(0.02)

        await cluster.kill(backup)

        with pytest.raises(BatchError) as raised:
            await writing
        assert {"ada", "bob"} == set(raised.value.failed)
        assert [{"ada": 1}] == rows.writes

    stores = {"users": StoreConfig(store=SingleRows(rows))}
    run_cluster(scenario, size=2, partition_count=1, write_quorum=2, stores=stores)
