"""No call outlasts its deadline, whichever member fails to respond."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from cache import LocalCache, cached
from cache.cluster import ClusterConfig, LimitsConfig, StoreConfig
from cache.cluster.opened import ClusterCache
from cache.errors import CacheError, RejectedError
from cache.flights import SingleFlight
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of, run_on

TIMEOUT = 1.5
"""Seconds for an operation: less than it takes to call a silent member dead."""


@pytest.mark.slow
@cluster_test("simulated", size=3, replica_count=2, operation_timeout=TIMEOUT)
async def test_a_call_through_a_member_that_nobody_answers_ends_in_time(
    cluster: TestCluster,
) -> None:
    """Reads try the owner, then the other copies; all attempts share one deadline (invariant 7).

    Member 0 makes the tables; member 1 asks it about them on the way.
    """
    await cluster.member(0).map("users").set_many({number: number for number in range(30)})
    seconds = []
    for index in (0, 1):
        users = cluster.member(index).map("users")
        cluster.isolate(index)
        calls: list[Callable[[], Awaitable[object]]] = [partial(users.get, n) for n in range(12)]
        calls += [partial(users.set, 3, 1), partial(users.delete, 4), users.size]
        calls += [partial(users.get_many, range(12)), partial(users.delete_many, range(12))]
        for call in calls:
            started_at = cluster.now()
            try:
                await call()
            except CacheError:
                seconds.append(cluster.now() - started_at)
            if len(await cluster.member(index).members()) < 3:
                break  # It knows that it is alone: what follows is served here.
        cluster.heal()
        await cluster.wait_for_convergence()

    assert seconds
    assert max(seconds) <= TIMEOUT + 0.01


@cluster_test("simulated", size=3, replica_count=2, operation_timeout=TIMEOUT)
async def test_a_call_of_a_lock_whose_owner_is_silent_ends_in_time(cluster: TestCluster) -> None:
    """An attempt that begins late has only what is left of the call's time."""
    locks = node_of(cluster, 1).map("locks")
    keys = [key for key in range(30) if locks.owner_of(key) != cluster.member(1).id]
    cluster.isolate(1)
    seconds = []
    for key in keys[:8]:
        started_at = cluster.now()
        with pytest.raises(CacheError):
            await run_on(cluster, 1, locks.lock(key, wait=0.0).acquire)
        seconds.append(cluster.now() - started_at)
        if len(await cluster.member(1).members()) < 3:
            break  # It knows that it is alone: what follows is served here.
    cluster.heal()

    assert seconds
    assert max(seconds) <= TIMEOUT + 0.01


@cluster_test("simulated", size=3, replica_count=2)
async def test_a_read_over_a_link_slower_than_its_first_attempt_is_answered(
    cluster: TestCluster,
) -> None:
    """Each attempt has twice as long as the one before: a large value may need more than the first."""
    users = cluster.member(0).map("users")
    await users.set("ada", 1)
    client = await cluster.client()
    assert await client.map("users").get("ada") == 1
    for member in cluster.members:
        cluster.link(member.index, client.index, latency=1.2)

    assert await client.map("users").get("ada") == 1


@cluster_test("simulated", size=2, read_quorum=2, operation_timeout=TIMEOUT)
async def test_a_read_of_many_keys_from_silent_members_ends_in_time(cluster: TestCluster) -> None:
    """The single reads that follow the batch may each take a second for their first attempt."""
    users = (await cluster.client(operation_timeout=TIMEOUT)).map("users")
    await users.get(0)
    for index in (0, 1):
        await cluster.pause(index)
    started_at = cluster.now()

    with pytest.raises(CacheError):
        await users.get_many(range(500))

    assert cluster.now() - started_at <= TIMEOUT + 0.01
    for index in (0, 1):
        await cluster.resume(index)


@cluster_test("simulated", size=1)
async def test_a_read_of_many_keys_that_times_out_names_the_silent_owner(
    cluster: TestCluster,
) -> None:
    """With a short timeout the deadline passes during the first single read, which has no error yet."""
    users = (await cluster.client(operation_timeout=0.5)).map("users")
    await users.get(0)
    await cluster.pause(0)

    with pytest.raises(RejectedError, match=cluster.member(0).id):
        await users.get_many([0])

    await cluster.resume(0)


@pytest.mark.parametrize("read_quorum", [1, 2])
@pytest.mark.parametrize("latency", [0.8, 2.0])
def test_a_read_of_many_keys_from_slow_members_ends_in_time(
    latency: float, read_quorum: int
) -> None:
    """The batch times out. The single reads then succeed one after the other, or outlast the deadline."""

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client(operation_timeout=TIMEOUT)
        await client.map("users").get_many(range(20))
        for member in cluster.members:
            cluster.link(member.index, client.index, latency=latency)
        started_at = cluster.now()

        with pytest.raises(RejectedError, match="operation_timeout"):
            await client.map("users").get_many(range(500))

        assert cluster.now() - started_at <= TIMEOUT + 0.01

    run_cluster(scenario, size=2, read_quorum=read_quorum)


@pytest.mark.parametrize("waits_for", ["backup", "store"])
def test_the_batches_of_a_read_on_their_owner_wait_together(waits_for: str) -> None:
    """One after the other, the ten batches would take longer than the operation timeout."""
    store, entries = RecordingStore(), {key: key for key in range(100)}
    store.rows, store.before = dict(entries.items()), 0.5

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        users = cluster.member(owner).map("users")
        if waits_for == "backup":
            await users.set_many(entries)
            cluster.link(1 - owner, owner, latency=0.5)
        started_at = cluster.now()

        assert entries == await users.get_many(list(entries))

        assert cluster.now() - started_at < 0.6

    run_cluster(
        scenario,
        size=2,
        partition_count=1,
        limits=LimitsConfig(batch_keys_max=10),
        read_quorum=2 if waits_for == "backup" else 1,
        stores={"users": StoreConfig(store=store)} if waits_for == "store" else {},
    )


async def count_scanned(call: Callable[[], Awaitable[object]]) -> int:
    """Make 20 concurrent calls; return the largest number of them that waited on one future."""
    waited: list[object] = []
    wait = asyncio.wait

    def record(futures: Any, **options: Any) -> Any:  # Any: as `asyncio.wait`
        waited.extend(futures)
        return wait(futures, **options)

    with patch("asyncio.wait", record):
        await asyncio.gather(*(call() for _ in range(20)))
    return max(map(waited.count, waited), default=1)


@pytest.mark.parametrize("method", ["open", "size"])
async def test_calls_that_wait_for_a_start_share_no_future(method: str) -> None:
    """Thousands of timeouts would block the loop so long that the start could not go on."""
    shop: ClusterCache[int] = ClusterCache(ClusterConfig.local(partition_count=2), "shop")
    try:
        assert 1 == await count_scanned(getattr(shop, method))
    finally:
        await shop.close()


async def test_calls_that_wait_for_one_load_share_no_future() -> None:
    flights: SingleFlight[int] = SingleFlight()

    assert 1 == await count_scanned(lambda: flights.run("ada", lambda: 1))


def test_reads_that_wait_for_one_query_of_a_store_share_no_future() -> None:
    """All reads of a popular key time out together while the store is slow."""

    async def scenario(cluster: TestCluster) -> None:
        read = partial(node_of(cluster, 0).map("users").get, "ada")

        assert 1 == await run_on(cluster, 0, lambda: count_scanned(read))

    run_cluster(scenario, size=1, stores={"users": StoreConfig(store=RecordingStore())})


async def test_calls_that_wait_for_one_reload_share_no_future() -> None:
    """All calls of a popular key reach their `soft_timeout` while its reload is slow."""

    @cached(LocalCache(), key="price", ttl=1e-9, stale="1h", soft_timeout="1h")
    async def price() -> int:
        return 1

    await price()

    assert 1 == await count_scanned(price)


@cluster_test("simulated", size=2)
async def test_calls_that_wait_for_one_refresh_share_no_future(
    cluster: TestCluster,
) -> None:
    """Each timeout would scan the callbacks of all other calls, and thousands would block the loop."""
    client = await cluster.client()

    assert await client.run(lambda one: count_scanned(one.router._tables.refresh)) == 1
    router = node_of(cluster, 1).map("users")._access.router
    assert await run_on(cluster, 1, lambda: count_scanned(router._tables.refresh)) == 1
