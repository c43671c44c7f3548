"""A request waits for a store while its owner is replaced. Its retry and later writes succeed elsewhere."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import pytest

from cache.cluster import DistributedMap, MapPolicy, Node, StoreConfig
from cache.cluster.stores.stores import WAIT_MAX
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of, run_on_workers
from tests.integration.structures.single_rows import SingleRows

RECOVERY_SECONDS = 12.0
"""Seconds after the last resumption within which every member must serve."""

pytestmark = pytest.mark.sim

OWNER, CALLER = 1, 0

SLOW: Final = WAIT_MAX - 0.1
"""Seconds of a store call that outlasts a failover, but not the deadline of its request."""


def _owned_keys(cluster: TestCluster, count: int) -> list[int]:
    owner = node_of(cluster, OWNER)
    return [key for key in range(200) if owner.map("users").owner_of(key) == owner.id][:count]


async def _start_slowly(
    cluster: TestCluster, rows: RecordingStore, seconds: float, call: Awaitable[object]
) -> asyncio.Future[object]:
    """Start `call`, whose first store calls take `seconds`. Later ones take no time."""
    rows.before = seconds
    running = asyncio.ensure_future(call)
    await cluster.sleep(0.1)
    rows.before = 0.0
    return running


async def _pipeline(users: DistributedMap[Any], keys: list[int]) -> None:
    async with users.pipeline() as pipeline:
        for key in keys:
            pipeline.incr(key)


BATCHES: Final[dict[str, Callable[[DistributedMap[Any], list[int]], Awaitable[object]]]] = {
    "set_many": lambda users, keys: users.set_many(dict.fromkeys(keys, 1)),
    "delete_many": lambda users, keys: users.delete_many(keys),
    "clear": lambda users, keys: users.clear(),
    "pipeline": _pipeline,
    "queue at one key": lambda users, keys: asyncio.gather(*(users.incr(keys[0]) for _ in keys)),
}


@pytest.mark.parametrize("batch", BATCHES)
def test_an_isolated_owner_does_not_continue_a_batch(batch: str) -> None:
    """The retry meets a quick store, so the later writes precede the owner's remaining steps."""
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        keys, caller = _owned_keys(cluster, 10), cluster.member(CALLER)
        later = dict.fromkeys(keys, 100)
        await caller.map("users").set_many(dict.fromkeys(keys, 0))

        async def write(node: Node) -> None:
            await BATCHES[batch](node.map("users"), keys)
            await node.map("users").set_many(later)

        writing = await _start_slowly(cluster, rows, SLOW, caller.run(write))
        cluster.isolate(OWNER)
        await asyncio.gather(writing, cluster.sleep(9.0))
        cluster.heal()
        await cluster.wait_for_convergence()

        assert later == await caller.map("users").get_many(keys) == rows.rows

    stores = {"users": StoreConfig(store=SingleRows(rows), timeout=10.0)}
    run_cluster(scenario, size=3, partition_count=6, operation_timeout=20.0, stores=stores)


@pytest.mark.parametrize("compares", [True, False])
@pytest.mark.parametrize("fault", ["cut", "pause"])
def test_the_map_equals_the_row_after_a_store_call_that_outlasts_a_split(
    tmp_path: Path, fault: str, *, compares: bool
) -> None:
    rows = RecordingStore(compares=compares)

    async def scenario(cluster: TestCluster) -> None:
        (key,), users = _owned_keys(cluster, 1), cluster.member(CALLER).map("users")
        first = await _start_slowly(cluster, rows, 15.0, users.set(key, "old"))
        if fault == "cut":
            cluster.isolate(OWNER)
        else:
            await cluster.pause(OWNER)
        await first
        await users.set(key, "new")
        if fault == "cut":
            cluster.heal()
        else:
            await cluster.remove_member(CALLER)
            await cluster.resume(OWNER)
        await cluster.sleep(15.0)

        expected = "new" if compares else "old"
        assert expected == rows.rows[key] == await cluster.member(OWNER).map("users").get(key)

    stores = {"users": StoreConfig(store=rows, timeout=20.0)}
    run_on_workers(scenario, tmp_path, operation_timeout=20.0, stores=stores)


@pytest.mark.parametrize("write", ["through", "behind"])
def test_an_increment_whose_load_outlasts_a_substitute_counts_once(
    tmp_path: Path, write: str
) -> None:
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        (key,), users = _owned_keys(cluster, 1), cluster.member(CALLER).map("users")
        first = await _start_slowly(cluster, rows, SLOW, users.incr(key))
        await cluster.pause(OWNER)
        assert [1, 2] == [await first, await users.incr(key)]
        await cluster.sleep(0.9)  # The substitute discards the records of its finished calls.
        await cluster.remove_member(CALLER)
        await cluster.resume(OWNER)
        await cluster.sleep(SLOW + RECOVERY_SECONDS)

        assert 2 == rows.rows[key] == await cluster.member(OWNER).map("users").get(key)

    stores = {"users": StoreConfig(store=rows, write=write, timeout=20.0)}
    run_on_workers(scenario, tmp_path, operation_timeout=20.0, stores=stores)


@pytest.mark.parametrize("is_isolated", [False, True], ids=["before the cut", "during the split"])
def test_an_invalidation_during_a_store_call_does_not_lift_the_write_above_later_ones(
    *, is_isolated: bool
) -> None:
    rows = RecordingStore(compares=True)

    async def invalidate(node: Node) -> None:
        await node.map("users").invalidate_tags("all")

    async def scenario(cluster: TestCluster) -> None:
        (key,), users = _owned_keys(cluster, 1), cluster.member(CALLER).map("users")
        await users.set(key, "tagged", tags=["all"])
        first = await _start_slowly(cluster, rows, SLOW, users.set(key, "old"))
        if not is_isolated:
            await cluster.member(OWNER).run(invalidate)
        cluster.isolate(OWNER)
        await first
        await users.set(key, "new")
        if is_isolated:
            await cluster.member(OWNER).run(invalidate)
        await cluster.sleep(SLOW)
        cluster.heal()
        await cluster.wait_for_convergence()

        assert "new" == rows.rows[key] == await users.get(key)

    stores = {"users": StoreConfig(store=rows, timeout=10.0)}
    run_cluster(scenario, size=3, partition_count=6, operation_timeout=20.0, stores=stores)


def test_a_replaced_owner_does_not_remove_the_intent_of_a_later_write() -> None:
    """The store has the second increment, but its response times out after the merge."""
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        (key,), users = _owned_keys(cluster, 1), cluster.member(CALLER).map("users")
        await users.set(key, 0)
        first = await _start_slowly(cluster, rows, SLOW, users.incr(key))
        cluster.isolate(OWNER)
        assert 1 == await first
        rows.after = 60.0
        second = asyncio.ensure_future(users.incr(key))
        await cluster.sleep(0.1)
        rows.after = 0.0
        await cluster.sleep(SLOW)
        cluster.heal()

        assert 2 == await second == rows.rows[key] == await users.get(key)

    stores = {"users": StoreConfig(store=rows, timeout=10.0)}
    run_cluster(scenario, size=3, partition_count=6, operation_timeout=20.0, stores=stores)


@pytest.mark.parametrize("read", [True, False])
def test_a_slow_store_call_does_not_take_the_place_of_an_evicted_later_write(
    tmp_path: Path, *, read: bool
) -> None:
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        (key, *others), users = _owned_keys(cluster, 60), cluster.member(CALLER).map("users")
        first = await _start_slowly(cluster, rows, 15.0, users.set(key, "old"))
        await cluster.pause(OWNER)
        await first
        await users.set(key, "new")
        await cluster.remove_member(CALLER)
        await cluster.resume(OWNER)
        await cluster.sleep(5.0)
        users = cluster.member(OWNER).map("users")
        for other in others * 2:
            await users.set(other, 1)
        await cluster.sleep(15.0)

        assert ("new" if read else None) == await users.get(key)

    stores = {"users": StoreConfig(store=rows, read=read, timeout=20.0)}
    run_on_workers(scenario, tmp_path, maps={"users": MapPolicy(max_entries=12)}, stores=stores)


def test_the_failure_of_a_lite_member_makes_a_waiting_write_retry() -> None:
    """An isolated owner may suspect only lite members until the others have replaced it."""
    rows = RecordingStore()
    rows.before = 1.5

    async def scenario(cluster: TestCluster) -> None:
        lite = await cluster.add_member(data=False)
        counting = asyncio.ensure_future(cluster.member(CALLER).map("users").incr("ada"))
        await cluster.sleep(0.1)

        await cluster.kill(lite.index)

        assert (1, 2) == (await counting, len(rows.loads))

    run_cluster(scenario, size=2, partition_count=6, stores={"users": StoreConfig(store=rows)})


def test_a_dumped_row_replaces_the_value_that_an_evicted_write_has_overwritten(
    tmp_path: Path,
) -> None:
    """The row was loaded for an absent key, so its version is below that of the old value."""
    rows = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        (key, *others), users = _owned_keys(cluster, 100), cluster.member(CALLER).map("users")
        await users.set(key, "old")
        await cluster.pause(OWNER)
        await cluster.sleep(6.0)
        for one in (key, *others):
            await users.set(one, "new")
        assert ("new", [[key]]) == (await users.get(key), rows.loads)

        await cluster.remove_member(CALLER)
        await cluster.resume(OWNER)
        await cluster.sleep(RECOVERY_SECONDS)

        assert "new" == await cluster.member(OWNER).map("users").get(key)

    stores = {"users": StoreConfig(store=rows)}
    run_on_workers(scenario, tmp_path, maps={"users": MapPolicy(max_entries=12)}, stores=stores)
