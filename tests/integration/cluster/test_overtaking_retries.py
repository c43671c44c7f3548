"""The retry of an operation does not overtake its first attempt, which came in a pipeline, batch or clear."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from cache.cluster import DistributedMap, StoreConfig
from cache.cluster.maps import removals
from cache.cluster.maps.messages import InvalidateTags, Modification, Modify
from cache.cluster.wire.messages import NEVER
from cache.codec import encode_key
from cache.errors import UnavailableError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of, run_on
from tests.integration.slow_store import SlowResponses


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
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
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


def test_the_first_attempt_of_an_invalidation_begins_no_partition_after_its_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first attempt yields after partition 0. A retry and a write follow."""
    monkeypatch.setattr(removals, "SLICE_KEYS", -1)

    async def scenario(cluster: TestCluster) -> None:
        node = node_of(cluster, 0)
        users = node.map("users")
        invalidate: Any = node._rpc._handlers[InvalidateTags]  # Any: it needs no peer
        key = next(key for key in range(100) if users.partition_of(key) == 1)

        async def retry_and_write() -> None:
            await invalidate(InvalidateTags("users", [], ["t"], 7), None)
            await users.set(key, "later", tags=["t"])

        async def race() -> None:
            first = invalidate(InvalidateTags("users", [0, 1], ["t"], 7), None)
            await asyncio.gather(first, retry_and_write())

        await run_on(cluster, 0, race)

        assert "later" == await cluster.member(0).map("users").get(key)

    run_cluster(scenario, size=1, partition_count=2)


def test_a_write_that_has_waited_for_a_load_does_not_run_in_a_new_epoch() -> None:
    """The earlier writes of its pipeline may have been rolled back, so the caller must retry them first."""
    rows = SlowResponses(1.0)

    async def scenario(cluster: TestCluster) -> None:
        node = node_of(cluster, 0)
        request = Modify("users", 0, encode_key("ada"), 7, Modification.ADD, b"\x01", NEVER, 0)
        modify: Any = node._rpc._handlers[Modify]  # Any: it needs no peer
        adding = asyncio.ensure_future(run_on(cluster, 0, lambda: modify(request, None)))
        await cluster.sleep(0.1)

        node._services.partitions._coordinator.renew([0])
        node._services.partitions._wake.set()

        with pytest.raises(UnavailableError, match="moved while the request waited"):
            await adding

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scenario, size=1, partition_count=1, stores=stores)
