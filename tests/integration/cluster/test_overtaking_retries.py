"""The retry of an operation does not overtake its first attempt, which came in a pipeline, batch or clear."""

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from cache.cluster import DistributedMap, StoreConfig
from cache.cluster.maps import removals
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of


async def _replace(users: DistributedMap[str]) -> int:
    async with users.pipeline() as batch:
        replaced = batch.replace("ada", "replaced")
    return replaced.result()


async def _delete_many(users: DistributedMap[str]) -> int:
    return await users.delete_many(["ada"])


@pytest.mark.parametrize("write", [_replace, _delete_many])
def test_a_write_that_reports_no_effect_spares_a_later_one(
    write: Callable[[DistributedMap[str]], Coroutine[None, None, int]],
) -> None:
    """The paused owner receives the first attempt, its retry and a `set` in one iteration of its loop."""

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client(operation_timeout=1)
        users = client.map("users")
        await users.get("ada")
        await cluster.pause(0)
        writing = asyncio.ensure_future(client.run(lambda one: write(one.map("users"))))
        await cluster.sleep(0.65)
        setting = asyncio.ensure_future(users.set("ada", "set"))
        await cluster.sleep(0.05)

        await cluster.resume(0)

        assert not await writing
        await setting
        assert "set" == await users.get("ada")

    run_cluster(scenario, size=1, partition_count=1)


def test_the_first_attempt_of_a_clear_spares_writes_that_follow_its_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The retry passes two empty partitions while the first attempt waits for a backup, then for a write."""
    monkeypatch.setattr(removals, "REQUEST_SHARE", 1.0)  # A shorter request would need no retry.
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        users, owner = (await cluster.client()).map("users"), cluster.member(0)
        local = node_of(cluster, 0).map("users")
        owned = {local.partition_of(k): k for k in range(200) if local.owner_of(k) == owner.id}
        first, second, during, after = (owned[partition] for partition in sorted(owned))
        await users.set_many({first: "old", second: "old"})
        cluster.link(0, 1, latency=0.1)
        rows.before = 1.075  # The retry arrives while the backup confirms the second delete.
        clearing = asyncio.ensure_future(users.clear())
        while rows.rows:
            await cluster.sleep(0.01)
        rows.before = 0.1
        await cluster.sleep(0.07)
        writing = asyncio.ensure_future(owner.map("users").set(during, "during"))
        assert 2 == await clearing

        await users.set(after, "after")

        await writing
        await cluster.sleep(2.0)
        assert ("after", "after") == (await users.get(after), rows.rows.get(after))

    run_cluster(scenario, size=2, partition_count=8, stores={"users": StoreConfig(store=rows)})
