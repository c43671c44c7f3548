"""A row from a store gets the time to live and tags of the call that loads it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cache.cluster.config import ClusterConfig, StoreConfig
from cache.cluster.ids import Address
from cache.cluster.near.settings import NearCache
from cache.cluster.opened import ClusterCache
from cache.cluster.stores.loading import Loading
from cache.sync import SyncCache
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.slow_store import SlowResponses

# Any: nodes, clients and caches, in the whole file.


@pytest.mark.parametrize("near", [None, NearCache()])
@pytest.mark.parametrize("stale", [0, 20])
def test_members_and_clients_pass_ttl_and_tags(stale: int, near: NearCache | None) -> None:
    """The row also gets the decorator's grace period, or it would be stale at once."""
    store = RecordingStore()
    store.rows.update({"n:a": 7, "n:b": 7})

    async def two() -> int:
        return 2

    async def call(node: Any) -> None:
        users = node.map("users", near_cache=near).namespace("n")
        cached = users.cached(key=lambda: "a", ttl=10, stale=stale or None, tags=["t"])(two)
        for _ in range(3):
            assert (7, 7) == (await cached(), await users.get_or_set("b", two, ttl=10, tags=["t"]))
        assert pytest.approx([10 + stale, 10], abs=1) == [await users.ttl(key) for key in "ab"]
        assert 2 == await users.invalidate_tags("t")

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).run(call)
        await (await cluster.client()).run(call)

    stores = {"users": StoreConfig(store=store, write=None)}
    run_cluster(scenario, size=2, seed=1, partition_count=8, stores=stores)


@pytest.mark.slow
@pytest.mark.parametrize("stale", [0, 2000])
async def test_blocking_calls_pass_ttl_and_tags(stale: int) -> None:
    """The first call also opens the cache."""
    store = RecordingStore()
    store.rows.update({"a": 7, "b": 7})
    stores = {"users": StoreConfig(store=store, write=None)}
    opened: Any = ClusterCache(ClusterConfig(bind=Address("127.0.0.1:0"), stores=stores), "users")
    users: Any = SyncCache(opened)

    def call() -> None:
        assert (
            7
            == users.cached(key=lambda: "a", ttl=1000, stale=stale or None, tags=["t"])(lambda: 2)()
        )
        assert 7 == users.get_or_set("b", lambda: 2, ttl=1000, tags=["t"])
        assert pytest.approx([1000 + stale, 1000], abs=200) == [users.ttl(key) for key in "ab"]
        assert 2 == users.invalidate_tags("t")

    try:
        await asyncio.to_thread(call)
    finally:
        await opened.close()


def test_invalidating_a_blocking_cached_call_deletes_no_row() -> None:
    store = RecordingStore()
    store.rows["ada"] = "old"
    stores = {"users": StoreConfig(store=store)}

    with SyncCache[str].open("cluster://127.0.0.1:0/users?partitions=1", stores=stores) as users:

        @users.cached(key="ada")
        def find() -> str:
            return "computed"

        assert "old" == find()
        store.rows["ada"] = "new"

        assert find.invalidate()

        assert "new" == find()


def _slow_row() -> SlowResponses:
    store = SlowResponses(0.2)
    store.rows["ada"] = "old"
    return store


async def _compute() -> str:
    return "computed"


@pytest.mark.parametrize("write", [None, "through", "behind"])
def test_concurrent_invalidations_share_one_query(write: Any) -> None:
    """With a query for each of them, the last ones would time out."""
    store = _slow_row()

    async def call(node: Any) -> None:
        find = node.map("users").cached(key="ada")(_compute)

        await asyncio.gather(*(find.invalidate() for _ in range(40)))

        assert [["ada"]] == store.loads
        store.rows["ada"] = "new"
        assert "new" == await find()

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).run(call)

    stores = {"users": StoreConfig(store=store, write=write)}
    run_cluster(scenario, size=3, partition_count=2, stores=stores)


def test_concurrent_deletes_share_one_query_if_they_keep_the_row() -> None:
    store = _slow_row()

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")

        assert any(await asyncio.gather(*(users.delete("ada") for _ in range(40))))

        assert [["ada"]] == store.loads

    run_cluster(scenario, size=3, stores={"users": StoreConfig(store=store, write=None)})


@pytest.mark.parametrize("write", ["through", "behind"])
def test_a_delete_finds_its_row_after_a_concurrent_invalidation(write: Any) -> None:
    """The invalidation removes the value that their shared query has loaded."""
    store = _slow_row()

    async def call(node: Any) -> None:
        users = node.map("users")
        find = users.cached(key="ada")(_compute)

        _, was_present = await asyncio.gather(find.invalidate(), users.delete("ada"))

        assert was_present

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).run(call)

    run_cluster(scenario, size=1, stores={"users": StoreConfig(store=store, write=write)})


def test_loaded_rows_count_towards_the_size_of_a_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    store = RecordingStore()
    store.rows.update(dict.fromkeys(range(8), bytes(1000)))
    counts: list[int] = []
    load = Loading._many_loaded

    async def counted(*arguments: Any) -> Any:
        reply: Any = await load(*arguments)
        counts.append(len(reply.values))
        return reply

    async def scenario(cluster: TestCluster) -> None:
        assert store.rows == await (await cluster.client()).map("users").get_many(range(8))

    monkeypatch.setattr("cache.cluster.maps.messages.MANY_BYTES_MAX", 2500)
    monkeypatch.setattr(Loading, "_many_loaded", counted)
    run_cluster(
        scenario, size=1, seed=1, partition_count=1, stores={"users": StoreConfig(store=store)}
    )
    assert [2] == counts
