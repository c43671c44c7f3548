"""Map stores receive acknowledged writes in order. A write that the store rejects is applied nowhere."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster import MapStore, Node
from cache.cluster.config import LimitsConfig, MapPolicy, StoreConfig
from cache.cluster.maps.messages import Get
from cache.cluster.near.settings import NearCache
from cache.cluster.owner.replies import confirmed
from cache.codec import encode_key
from cache.errors import (
    BatchError,
    CacheError,
    IndeterminateError,
    OverloadedError,
    RejectedError,
    StoreError,
)
from cache.flights import Loaded
from cache.keys import Key
from cache.sync import SyncCache
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from cache.testing.sim.world import ProcessKilledError
from tests.integration.inside import node_of, run_on


def through(**options: Any) -> dict[str, Any]:  # Any: settings of the cluster
    """A cluster's settings, with a fresh store for each test."""
    return {
        "stores": {"users": StoreConfig(store=RecordingStore(**options), timeout=1.0)},
        "size": 3,
    }


def behind(**options: Any) -> dict[str, Any]:  # Any: as above
    """The same for write-behind, with a delay that a test can act in."""
    config = {"delay": 1.0, "timeout": 1.0, "batch_max": 50, "backoff_max": 4.0, **options}
    compares = config.pop("compares", False)
    config["store"] = config.get("store") or RecordingStore(compares=compares)
    return {"stores": {"users": StoreConfig(write="behind", **config)}, "size": 3}


def _rows(cluster: TestCluster) -> RecordingStore:
    store = cluster._config.stores["users"].store
    assert isinstance(store, RecordingStore)
    return store


def _fresh(cluster: TestCluster) -> RecordingStore:
    """Empty the store: one object serves every run of a test."""
    rows = _rows(cluster)
    rows.reset()
    return rows


async def _owner(cluster: TestCluster, key: Key) -> int:
    return await cluster.owner_of(
        node_of(cluster, cluster.members[0].index).map("users").partition_of(key)
    )


async def _flushed(cluster: TestCluster, within: float = 30.0) -> None:
    async def empty() -> bool:
        stats = [await member.inspect("stats") for member in cluster.members]
        return all(s["stores.queued"] == 0 for s in stats)

    await cluster.eventually(empty, within=within, what="an empty queue")


# -- read-through ----------------------------------------------------------------------------


@cluster_test("simulated", partition_count=8, **through())
async def test_an_absent_key_is_loaded_once_for_all_who_ask(cluster: TestCluster) -> None:
    """The owner loads the key for callers on all members, and every replica stores it."""
    rows = _fresh(cluster)
    rows.rows["ada"], rows.before = 36, 0.2
    users = [cluster.member(index).map("users") for index in range(3)]

    found = await asyncio.gather(*(users[n % 3].get("ada") for n in range(300)))

    assert {36} == set(found)
    assert [["ada"]] == rows.loads

    async def is_copied() -> bool:
        return len(await cluster.copies("users", "ada")) == 2

    await cluster.eventually(is_copied, within=1.0, what="a value on both copies")


@cluster_test("simulated", partition_count=8, **through())
async def test_many_absent_keys_are_one_load_for_each_owner(cluster: TestCluster) -> None:
    """Present keys are not loaded, and keys that the store lacks are not cached."""
    rows = _fresh(cluster)
    rows.rows.update({f"key{n}": n for n in range(50)})
    users = cluster.member(0).map("users")
    await users.get("key0")

    found = await users.get_many([f"key{n}" for n in range(60)])

    assert {f"key{n}": n for n in range(50)} == found
    assert 1 + 3 >= len(rows.loads)
    assert 1 == sum("key0" in keys for keys in rows.loads)
    assert [] == await cluster.copies("users", "key55")


@cluster_test("simulated", partition_count=8, **through())
async def test_operations_see_what_the_store_has(cluster: TestCluster) -> None:
    """A sum, a condition and a near read begin with the row; absent in memory is not absent."""
    rows = _fresh(cluster)
    rows.rows.update({"counter": 41, "ada": 36, "near": 5})
    node = node_of(cluster, 0)
    users, near = node.map("users"), node.map("users", near_cache=NearCache())

    assert 42 == await run_on(cluster, 0, partial(users.incr, "counter"))
    assert not await run_on(cluster, 0, partial(users.add, "ada", 1))
    assert await run_on(cluster, 0, partial(users.delete, "ada"))
    assert 5 == await run_on(cluster, 0, lambda: near.get("near"))
    assert {"counter": 42, "near": 5} == rows.rows


@cluster_test("simulated", partition_count=8, **through())
async def test_a_store_that_fails_is_an_error_not_a_miss(cluster: TestCluster) -> None:
    """Otherwise callers would believe that there is no such row."""
    rows = _fresh(cluster)
    rows.rows["ada"], rows.is_down = 36, True

    for index in range(3):
        with pytest.raises(StoreError, match="load"):
            await run_on(cluster, index, partial(node_of(cluster, index).map("users").get, "ada"))
    rows.is_down = False
    assert 36 == await cluster.member(0).map("users").get("ada")


@cluster_test("simulated", partition_count=8, **through())
async def test_a_row_is_loaded_once_also_in_place_of_what_ended(cluster: TestCluster) -> None:
    """A load replaces an expired entry, written or loaded. The new entry has the time of the load."""
    rows, users = _fresh(cluster), cluster.member(0).map("users")
    await users.set("ada", 1, ttl=1.0)
    loaded = []
    for value in (Loaded(2, ttl=1.0), 3):
        await cluster.sleep(5.0)
        rows.rows["ada"] = value
        loaded.append(await users.get_entry("ada"))
    await cluster.sleep(5.0)
    kept = await users.get_entry("ada")

    assert [2, 3] == [entry.value for entry in loaded if entry is not None]
    assert [["ada"], ["ada"]] == rows.loads
    assert kept is not None
    assert 5.0 == pytest.approx(kept.age, abs=0.1)
    assert await users.set("ada", 4, if_version=kept.version)


@cluster_test("simulated", partition_count=8, **through())
async def test_a_write_during_a_load_wins(cluster: TestCluster) -> None:
    rows = _fresh(cluster)
    rows.rows["ada"], rows.before = 1, 0.3
    reading = asyncio.ensure_future(cluster.member(0).map("users").get("ada"))
    await cluster.sleep(0.1)
    await cluster.member(1).map("users").set("ada", 2)
    await reading

    assert 2 == await cluster.member(2).map("users").get("ada") == rows.rows["ada"]


# -- write-through ---------------------------------------------------------------------------


@cluster_test("simulated", partition_count=8, **through())
async def test_an_acknowledged_write_is_in_the_store(cluster: TestCluster) -> None:
    """By each operation that writes; a batch is one call for each owner."""
    rows = _fresh(cluster)
    users = cluster.member(0).map("users")
    await users.set("ada", 1)
    await users.add("bob", 2)
    await users.incr("count", 3)
    await users.delete("ada")
    assert {"bob": 2, "count": 3} == rows.rows

    before = len(rows.writes)
    await users.set_many({f"key{n}": n for n in range(50)})
    assert 3 >= len(rows.writes) - before
    assert {"bob": 2, "count": 3, **{f"key{n}": n for n in range(50)}} == rows.rows
    await users.clear(delete_rows=True)
    assert {} == rows.rows


@cluster_test("simulated", partition_count=8, **through())
async def test_what_the_store_refuses_is_not_applied_anywhere(cluster: TestCluster) -> None:
    """Callers on every member get `StoreError`, a `RejectedError`, for single and batched writes."""
    rows = _fresh(cluster)
    users = cluster.member(0).map("users")
    await users.set("ada", 1)
    rows.is_down = True

    for index in range(3):
        handle = node_of(cluster, index).map("users")
        for call in (
            partial(handle.set, "ada", 2),
            partial(handle.set, "new", 2),
            partial(handle.set_many, {"new": 2, "newer": 3}),
        ):
            with pytest.raises(RejectedError, match="store"):
                await run_on(cluster, index, call)
    rows.is_down = False
    assert 1 == await users.get("ada")
    assert [] == await cluster.copies("users", "new") + await cluster.copies("users", "newer")
    assert {"ada": 1} == rows.rows


@cluster_test("simulated", partition_count=8, **through())
async def test_a_store_that_does_not_answer_leaves_the_key_to_the_next_load(
    cluster: TestCluster,
) -> None:
    """The store may have the write, so the cache must not keep serving the old value."""
    rows = _fresh(cluster)
    users = cluster.member(0).map("users")
    await users.set("ada", 1)
    rows.after = 60.0  # The store applies the write but responds too late.

    with pytest.raises(IndeterminateError):
        await users.set("ada", 2)
    rows.after = 0.0

    assert 2 == rows.rows["ada"] == await users.get("ada")


@cluster_test("simulated", partition_count=8, **through())
async def test_writes_of_a_key_reach_the_store_in_the_order_of_memory(cluster: TestCluster) -> None:
    """From three members at once; the last call is what is read."""
    rows = _fresh(cluster)
    rows.before = 0.01
    writes = [cluster.member(n % 3).map("users").set("ada", n) for n in range(60)]
    await asyncio.gather(*writes)

    assert rows.last("ada") == await cluster.member(0).map("users").get("ada")
    assert 60 == len(rows.writes)


@cluster_test("simulated", partition_count=8, **through())
async def test_sums_through_a_slow_store_are_exact(cluster: TestCluster) -> None:
    """Nobody decides on a value while the store is being told of another one."""
    rows = _fresh(cluster)
    rows.before = 0.01
    await asyncio.gather(*(cluster.member(n % 3).map("users").incr("sum") for n in range(60)))

    assert 60 == await cluster.member(0).map("users").get("sum") == rows.rows["sum"]


@cluster_test("simulated", partition_count=8, **through())
async def test_an_owner_that_dies_between_store_and_ack_leaves_one_value(
    cluster: TestCluster,
) -> None:
    """The caller's retry stores again at the next owner: at least once, with the same effect."""
    rows = _fresh(cluster)
    owner = await _owner(cluster, "ada")
    caller = cluster.member((owner + 1) % 3).map("users")
    await caller.set("ada", 1)
    rows.after = 0.5
    writing = asyncio.ensure_future(caller.set("ada", 2))

    async def stored() -> bool:
        return bool(rows.rows["ada"] == 2)

    await cluster.eventually(stored, what="the first store call")
    await cluster.kill(owner)
    rows.after = 0.0
    await writing

    assert [{"ada": 1}, {"ada": 2}, {"ada": 2}] == rows.writes
    assert 2 == await caller.get("ada")


async def _owner_dies_with(
    cluster: TestCluster, key: Key, operation: Callable[[Any], Awaitable[Any]]
) -> Any:
    """Let the owner of a key die when only the store has the write; return what its caller gets."""
    # Any: a map, and what one of its methods returns.
    rows, owner = _rows(cluster), await _owner(cluster, key)
    before, rows.after = len(rows.writes), 0.5
    calling = asyncio.ensure_future(operation(cluster.member((owner + 1) % 3).map("users")))

    async def is_stored() -> bool:
        return len(rows.writes) > before

    await cluster.eventually(is_stored, what="the first store call")
    await cluster.kill(owner)
    rows.after = 0.0
    return await calling


@cluster_test("simulated", partition_count=8, **through())
async def test_a_write_takes_effect_once_when_its_owner_dies_after_the_store_has_it(
    cluster: TestCluster,
) -> None:
    """The next owner finishes what the first one decided, and the retry gets that result."""
    rows = _fresh(cluster)

    total = await _owner_dies_with(cluster, "sum", lambda users: users.incr("sum", 5))

    assert 5 == total == await cluster.members[0].map("users").get("sum") == rows.rows["sum"]


@pytest.mark.parametrize(
    ("method", "arguments", "answer", "left"),
    [
        ("add", ("new", 1), True, {"old": 1, "new": 1}),
        ("pop", ("old",), 1, {}),
        ("delete", ("old",), True, {}),
        ("clear", (), 1, {}),
    ],
)
def test_the_answer_of_a_write_is_that_of_its_first_attempt(
    method: str, arguments: tuple[Any, ...], answer: object, left: dict[Key, int]
) -> None:
    """Which the store had, when the owner died. Any: as methods take them."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set("old", 1)
        key = arguments[0] if arguments else "old"
        options = {"delete_rows": True} if method == "clear" else {}

        assert answer == await _owner_dies_with(
            cluster, key, lambda users: getattr(users, method)(*arguments, **options)
        )
        users = cluster.members[0].map("users")
        assert left == await users.get_many(["old", "new"]) == _rows(cluster).rows

    run_cluster(scenario, world="simulated", partition_count=8, seed=1, **through())


@cluster_test("simulated", partition_count=8, **through())
async def test_memory_gets_what_the_store_has_when_owner_and_caller_die(
    cluster: TestCluster,
) -> None:
    """Nobody asks again: the next owner finishes the write by itself."""
    rows = _fresh(cluster)
    owner = await _owner(cluster, "ada")
    await cluster.member(0).map("users").set("ada", 1)
    rows.after = 0.5
    writing = asyncio.ensure_future(cluster.member(owner).map("users").set("ada", 2))

    async def is_stored() -> bool:
        return bool(rows.rows["ada"] == 2)

    await cluster.eventually(is_stored, what="the store call")
    await cluster.kill(owner)
    rows.after = 0.0
    with pytest.raises(ProcessKilledError):
        await writing

    async def is_read() -> bool:
        return bool(await cluster.members[0].map("users").get("ada") == 2)

    await cluster.eventually(is_read, what="the value that the store has")


@cluster_test("simulated", partition_count=8, **through())
async def test_a_write_whose_caller_gave_up_is_finished(cluster: TestCluster) -> None:
    """The store may have it; memory does not differ for long."""
    rows = _fresh(cluster)
    owner = await _owner(cluster, "ada")
    users = node_of(cluster, owner).map("users")
    await run_on(cluster, owner, partial(users.set, "ada", 1))
    await cluster.sleep(1.0)  # The owner has looked for what others left, and does not look again.
    rows.after = 0.5

    async def give_up() -> None:
        async with asyncio.timeout(0.1):
            await users.set("ada", 2)

    with pytest.raises(TimeoutError):
        await run_on(cluster, owner, give_up)
    rows.after = 0.0

    async def is_finished() -> bool:
        return bool(2 == await cluster.member(0).map("users").get("ada"))

    await cluster.eventually(is_finished, what="the commit of the write")
    assert ([{"ada": 1}, {"ada": 2}], []) == (rows.writes, rows.loads)


@pytest.mark.parametrize("ending", ["cancelled", "fails", "stores nothing"])
def test_a_query_that_readers_share_outlasts_the_call_that_holds_its_lease(ending: str) -> None:
    """A `get` joins the query of a `get_or_set`, or starts one while the factory runs."""
    rows = RecordingStore()

    async def scene(cluster: TestCluster) -> None:
        users, may_end = node_of(cluster, 0).map("users"), asyncio.Event()

        async def factory() -> Loaded[str]:
            await may_end.wait()
            if ending == "fails":
                raise ValueError("no such user")
            return Loaded("computed", store=False)

        def add_row() -> None:
            rows.rows["ada"], rows.before = "row", 0.5

        async def load() -> None:
            if ending == "cancelled":
                add_row()
            holder = asyncio.ensure_future(users.get_or_set("ada", factory, ttl=60))
            await cluster.sleep(0.1)
            add_row()
            reader = asyncio.ensure_future(cluster.member(1).map("users").get("ada"))
            await cluster.sleep(0.1)
            if ending == "cancelled":
                holder.cancel()
            may_end.set()
            await asyncio.gather(holder, return_exceptions=True)
            assert "row" == await reader

        await run_on(cluster, 0, load)

        assert (1 if ending == "cancelled" else 2) == len(rows.loads)
        assert await cluster.copies("users", "ada")

    run_cluster(scene, size=2, partition_count=8, stores={"users": StoreConfig(store=rows)})


@cluster_test("simulated", partition_count=8, **through())
async def test_readers_of_an_absent_row_do_not_keep_a_factory_from_running(
    cluster: TestCluster,
) -> None:
    """The owner's next read starts a query before a request from another member can arrive."""
    rows, owner = _fresh(cluster), await _owner(cluster, "ada")
    rows.before = 0.02
    cluster.link((owner + 1) % 3, owner, latency=0.001)

    async def poll() -> None:
        while await node_of(cluster, owner).map("users").get("ada") is None:
            assert len(rows.loads) < 10

    polling = asyncio.ensure_future(run_on(cluster, owner, poll))
    await cluster.sleep(0.01)
    users = node_of(cluster, (owner + 1) % 3).map("users")

    await run_on(cluster, (owner + 1) % 3, partial(users.get_or_set, "ada", lambda: 1, ttl=60))

    await polling


@pytest.mark.parametrize("row", ["row", None])
@pytest.mark.parametrize("first", ["get", "get_or_set"])
def test_the_next_call_takes_over_a_query_with_its_own_ttl_and_tags(
    first: str, row: str | None
) -> None:
    """The call that started the query has given up."""
    rows = RecordingStore()
    rows.before = 0.5
    rows.rows.update({"ada": row} if row else {})

    async def calls(node: Node) -> None:
        users = node.map("users")
        call = users.get("ada") if first == "get" else users.get_or_set("ada", str, ttl=3600)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call, 0.1)

        found = await users.get_or_set("ada", lambda: "computed", ttl=60, tags=["t"])

        assert (row or "computed", 1 if row else 2) == (found, len(rows.loads))
        assert pytest.approx(60, abs=1) == await users.ttl("ada")
        assert 1 == await users.invalidate_tags("t")

    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).run(calls)

    run_cluster(scene, size=2, partition_count=8, stores={"users": StoreConfig(store=rows)})


@pytest.mark.parametrize("seconds", [0.1, 1.2])
def test_a_tag_that_is_invalidated_during_every_query_hangs_no_call(
    seconds: float,
) -> None:
    """The plain read has begun before the first invalidation, so it gets the row. Nothing is cached."""
    rows = RecordingStore()
    rows.before, rows.rows["ada"] = seconds, "row"

    async def calls(cluster: TestCluster) -> None:
        users = node_of(cluster, 0).map("users")
        reading = asyncio.ensure_future(users.get("ada"))
        loading = asyncio.ensure_future(users.get_or_set("ada", str, ttl=60, tags=["t"]))
        for _ in range(200):
            await cluster.sleep(0.05)
            await users.invalidate_tags("t")

        assert "row" == reading.result()
        with pytest.raises(StoreError, match="invalidated or given up"):
            loading.result()
        assert 0 == await users.size()

    async def scene(cluster: TestCluster) -> None:
        await run_on(cluster, 0, partial(calls, cluster))

    run_cluster(scene, size=2, partition_count=8, stores={"users": StoreConfig(store=rows)})


@pytest.mark.parametrize("tag", ["of the row", "of the call"])
def test_a_read_after_an_invalidation_gets_no_row_from_a_query_whose_lease_ends(tag: str) -> None:
    """The read joins the query, because only the query's result shows that the row has the tag."""
    rows = RecordingStore()
    rows.before, rows.rows["ada"] = 0.5, Loaded("old", tags=("of the row",))

    async def calls(cluster: TestCluster) -> None:
        users = node_of(cluster, 0).map("users")
        first = asyncio.ensure_future(users.get("ada"))
        await cluster.sleep(0.05)
        await users.invalidate_tags("of the row")
        later = asyncio.ensure_future(users.get("ada"))
        await cluster.sleep(0.05)
        loading = asyncio.ensure_future(users.get_or_set("ada", str, tags=[tag]))
        await cluster.sleep(0.05)
        if tag == "of the call":
            await users.invalidate_tags(tag)
        await cluster.sleep(0.4)
        rows.rows["ada"] = "new"  # The first query has ended, and the second has not.

        assert "new" == await later
        await asyncio.gather(first, loading)

    async def scene(cluster: TestCluster) -> None:
        await run_on(cluster, 0, partial(calls, cluster))

    run_cluster(scene, size=2, partition_count=8, stores={"users": StoreConfig(store=rows)})


@cluster_test("simulated", partition_count=8, **through())
async def test_a_miss_of_a_query_from_before_the_call_does_not_let_its_factory_run(
    cluster: TestCluster,
) -> None:
    """Another program has inserted the row in between."""
    rows, users = _fresh(cluster), node_of(cluster, 0).map("users")

    async def load(key: Key) -> object:
        row = rows.rows.get(key)
        await cluster.sleep(0.5)
        return row

    with patch.object(rows, "load", load):
        reading = asyncio.ensure_future(cluster.member(1).map("users").get("ada"))
        await cluster.sleep(0.1)
        rows.rows["ada"] = "row"

        assert "row" == await run_on(cluster, 0, partial(users.get_or_set, "ada", str, ttl=60))

        assert await reading is None


@cluster_test("simulated", partition_count=8, **through())
async def test_what_the_store_refused_does_not_appear_when_its_owner_dies(
    cluster: TestCluster,
) -> None:
    """The replicas have discarded the intent by the time the caller gets the error."""
    rows = _fresh(cluster)
    owner = await _owner(cluster, "ada")
    users = node_of(cluster, (owner + 1) % 3).map("users")
    rows.is_down = True
    with pytest.raises(StoreError):
        await run_on(cluster, (owner + 1) % 3, partial(users.set, "ada", 1))
    rows.is_down = False

    await cluster.kill(owner)
    await cluster.wait_for_convergence()
    await cluster.sleep(5.0)

    assert {} == rows.rows
    assert await cluster.members[0].map("users").get("ada") is None


@cluster_test("simulated", partition_count=8, **{**through(), "size": 1})
async def test_a_store_that_answers_too_late_has_a_write_once(cluster: TestCluster) -> None:
    """It has the first attempt; the next one stores the same value again."""
    rows, users = _fresh(cluster), cluster.member(0).map("users")
    await users.set("sum", 10)
    rows.after = 1.5
    adding = asyncio.ensure_future(users.incr("sum", 5))
    await cluster.sleep(1.2)
    rows.after = 0.0

    assert 15 == await adding == await users.get("sum") == rows.rows["sum"]


@cluster_test("simulated", partition_count=8, **through())
async def test_an_exception_of_a_processor_reaches_its_caller(cluster: TestCluster) -> None:
    """From any owner; nothing is written."""
    rows = _fresh(cluster)

    def fail(entry: Any) -> None:  # Any: as processors are given entries
        raise KeyError("unknown")

    for index in range(3):
        node_of(cluster, index).register_processor("fail", fail)
    users = node_of(cluster, 0).map("users")

    for key in "abcdefgh":
        with pytest.raises(KeyError, match="unknown"):
            await run_on(cluster, 0, partial(users.execute, key, "fail"))
    assert [] == rows.writes


@cluster_test("simulated", partition_count=8, **through())
async def test_clearing_a_namespace_spares_the_other_rows(cluster: TestCluster) -> None:
    """The owners select the keys before they call the store."""
    rows, users = _fresh(cluster), node_of(cluster, 0).map("users")
    await cluster.member(0).map("users").set_many({"a:ada": 1, "b:ada": 2})

    assert 1 == await run_on(cluster, 0, partial(users.namespace("a").clear, delete_rows=True))

    assert {"b:ada": 2} == rows.rows


@cluster_test("simulated", partition_count=8, **through())
async def test_two_that_clear_a_map_count_each_key_once(cluster: TestCluster) -> None:
    """So does one that clears while another one deletes."""
    rows = _fresh(cluster)
    rows.before = 0.01
    users = [cluster.member(index).map("users") for index in range(3)]
    await users[0].set_many({f"key{n}": n for n in range(40)})

    counts = await asyncio.gather(
        users[0].clear(delete_rows=True), users[1].clear(delete_rows=True), users[2].delete("key7")
    )

    assert 40 == sum(counts)
    assert {} == rows.rows
    assert 0 == await users[0].size()


@pytest.mark.parametrize("seed", [10, 20, 42])
def test_what_is_cleared_and_what_is_left_is_what_was_added(seed: int) -> None:
    """While keys are added, and members die."""
    rng, rows = Random(seed), RecordingStore(compares=True)
    rows.before = rows.after = rng.choice([0.0005, 0.002, 0.01])

    async def scenario(cluster: TestCluster) -> None:
        adder, clearer = [await cluster.add_member(data=False) for _ in range(2)]
        await cluster.wait_for_convergence()

        async def add(first: int) -> int:
            added = 0
            for number in range(first, 120, 4):
                added += await adder.map("users").add(f"k{number}", number)
                await cluster.sleep(rng.random() * 0.02)
            return added

        async def clear() -> int:
            removed = 0
            for _ in range(20):
                await cluster.sleep(rng.random() * 0.1)
                removed += await clearer.map("users").clear(delete_rows=True)
            return removed

        async def die() -> int:
            for index in rng.sample(range(4), rng.randint(1, 3)):
                await cluster.sleep(rng.random() * 0.6)
                await cluster.kill(index)
                await cluster.wait_for_convergence()
            return 0

        removed, _, *added = await asyncio.gather(clear(), die(), *map(add, range(4)))

        assert sum(added) == 120 == removed + await clearer.map("users").size()
        assert len(rows.rows) == 120 - removed

    stores = {"users": StoreConfig(store=rows, read=bool(seed % 2), timeout=1.0)}
    run_cluster(scenario, size=4, replica_count=2, partition_count=4, seed=seed, stores=stores)


class _KeepsOne(RecordingStore):
    """Refuses to delete one row."""

    kept: Key = ""

    async def delete_many(self, versions: Mapping[Key, int]) -> None:
        """See `MapStore`."""
        if self.kept in versions:
            raise OSError("the row is referenced")
        await super().delete_many(versions)


def test_a_clear_that_the_store_refuses_in_part_is_not_called_rejected() -> None:
    """The keys of other partitions are gone."""
    rows = _KeepsOne()

    async def scenario(cluster: TestCluster) -> None:
        users = node_of(cluster, 0).map("users")
        await run_on(cluster, 0, partial(users.set_many, {f"key{n}": n for n in range(20)}))
        rows.kept = max((f"key{n}" for n in range(20)), key=users.partition_of)

        with pytest.raises(IndeterminateError, match="were removed, or may have been"):
            await run_on(cluster, 0, partial(users.clear, delete_rows=True))

        assert rows.kept in rows.rows
        assert len(rows.rows) < 20

    stores = {"users": StoreConfig(store=rows)}
    run_cluster(scenario, size=1, partition_count=8, operation_timeout=1.0, stores=stores)


# -- write-behind ----------------------------------------------------------------------------


@cluster_test("simulated", partition_count=8, **behind())
async def test_writes_of_a_key_become_one_and_are_gathered(cluster: TestCluster) -> None:
    """By time: nothing at first, all after the delay; in batches of at most `batch_max`."""
    rows = _fresh(cluster)
    users = cluster.member(0).map("users")
    for number in range(10):
        await users.set("ada", number)
    await users.set("gone", 1)
    await users.delete("gone")
    assert [] == rows.writes

    await _flushed(cluster, within=2.5)
    assert {"ada": 9} == rows.rows
    assert 1 == sum("ada" in write for write in rows.writes)
    await users.set_many({f"key{n}": n for n in range(1000)})
    await _flushed(cluster)
    assert 50 >= max(len(write) for write in rows.writes)
    assert {"ada": 9, **{f"key{n}": n for n in range(1000)}} == rows.rows


@cluster_test("simulated", partition_count=8, **behind())
async def test_clear_reaches_the_store_and_an_invalidation_does_not(cluster: TestCluster) -> None:
    """An invalidated entry is loaded again."""
    rows, users = _fresh(cluster), node_of(cluster, 0).map("users")
    await run_on(cluster, 0, partial(users.set, "ada", 1, tags=["team"]))
    await _flushed(cluster)

    assert 1 == await run_on(cluster, 0, partial(users.invalidate_tags, "team"))
    await _flushed(cluster)
    assert 1 == rows.rows["ada"] == await cluster.member(1).map("users").get("ada")

    assert 1 == await cluster.member(0).map("users").clear(delete_rows=True)
    await _flushed(cluster)
    assert {} == rows.rows


@cluster_test("simulated", partition_count=8, **behind())
async def test_the_queue_survives_its_owner(cluster: TestCluster) -> None:
    """Killed between the acknowledgement and the flush: the next owner brings all of it."""
    rows = _fresh(cluster)
    await cluster.member(0).map("users").set_many({f"key{n}": n for n in range(40)})
    assert [] == rows.writes

    await cluster.kill(1)
    await _flushed(cluster)

    assert {f"key{n}": n for n in range(40)} == rows.rows


@cluster_test("simulated", partition_count=8, **behind())
async def test_an_owner_that_dies_after_the_store_had_it_has_it_stored_again(
    cluster: TestCluster,
) -> None:
    """At least once; the value is the same."""
    rows = _fresh(cluster)
    owner = await _owner(cluster, "ada")
    await cluster.member((owner + 1) % 3).map("users").set("ada", 1)
    rows.after = 0.5

    async def stored() -> bool:
        return "ada" in rows.rows

    await cluster.eventually(stored, what="the first store call")
    await cluster.kill(owner)
    rows.after = 0.0
    await _flushed(cluster)

    assert [{"ada": 1}, {"ada": 1}] == [write for write in rows.writes if "ada" in write]


@cluster_test("simulated", partition_count=8, **behind(queue_max=100))
async def test_a_store_that_is_down_for_a_while_gets_everything_later(cluster: TestCluster) -> None:
    """Meanwhile the queue fills up to its limit, and what comes after is refused, not applied."""
    rows = _fresh(cluster)
    rows.is_down = True
    users = cluster.member(0).map("users")
    acknowledged = {}
    refused = []
    for number in range(300):
        try:
            async with asyncio.timeout(0.5):
                await users.set(f"key{number}", number)
            acknowledged[f"key{number}"] = number
        except TimeoutError:
            refused.append(f"key{number}")
            break
    queued = [(await m.inspect("stats"))["stores.queued"] for m in cluster.members]
    with pytest.raises(RejectedError, match="queue_max"):
        await run_on(cluster, 0, lambda: node_of(cluster, 0).map("users").set(refused[0], 0))

    rows.is_down = False
    await _flushed(cluster)

    assert max(queued) <= 100 < sum(queued)
    assert acknowledged == rows.rows
    assert [] == await cluster.copies("users", refused[0])


@pytest.mark.slow
@cluster_test("simulated", partition_count=8, **behind(delay=20.0))
async def test_a_full_queue_moves_with_its_partitions(cluster: TestCluster) -> None:
    """To a member that joins, and on from one that dies then."""
    rows = _fresh(cluster)
    rows.is_down = True
    await cluster.member(0).map("users").set_many({f"key{n}": n for n in range(40)})
    await cluster.add_member()
    await cluster.wait_for_convergence()
    await cluster.kill(0)
    await cluster.wait_for_convergence()
    rows.is_down = False
    await cluster.member(3).map("users").set("key7", "later")

    await _flushed(cluster, within=120.0)

    assert {**{f"key{n}": n for n in range(40)}, "key7": "later"} == rows.rows


@cluster_test("simulated", partition_count=8, **behind(delay=60.0))
async def test_who_leaves_flushes_first_and_says_so(cluster: TestCluster) -> None:
    """The receipt waits for the store; the last member has nobody to leave anything to."""
    rows = _fresh(cluster)
    await cluster.member(0).map("users").set_many({f"key{n}": n for n in range(40)})
    receipts = [await cluster.remove_member(index) for index in range(3)]

    assert [0, 0, 0] == [receipt["queued"] for receipt in receipts]
    assert {f"key{n}": n for n in range(40)} == rows.rows


@pytest.mark.slow
@cluster_test("simulated", partition_count=8, leave_timeout=5.0, **behind(delay=60.0))
async def test_the_last_one_to_leave_says_what_the_store_did_not_get(cluster: TestCluster) -> None:
    """Its receipt is not complete."""
    rows = _fresh(cluster)
    await cluster.member(0).map("users").set_many({f"key{n}": n for n in range(40)})
    rows.is_down = True
    receipts = [await cluster.remove_member(index) for index in range(3)]

    assert [(True, 0), (True, 0), (False, 40)] == [(r["complete"], r["queued"]) for r in receipts]


@cluster_test(
    "simulated",
    partition_count=8,
    maps={"users": MapPolicy(max_entries=16)},
    limits=LimitsConfig(memory_bytes_max=60_000),
    **behind(),
)
async def test_what_made_room_before_it_was_stored_is_not_lost(cluster: TestCluster) -> None:
    """The queue is not evicted, and reads look there before they ask the store."""
    rows = _fresh(cluster)
    users = cluster.member(0).map("users")
    rows.is_down = True
    await users.set_many({f"key{n}": n for n in range(150)})
    assert 3 * 16 >= 2 * await users.size()  # Three members hold two replicas of each entry.

    assert {f"key{n}": n for n in range(150)} == await users.get_many(
        [f"key{n}" for n in range(150)]
    )
    rows.is_down = False
    await _flushed(cluster)
    assert {f"key{n}": n for n in range(150)} == rows.rows


@cluster_test("simulated", partition_count=8, **behind(compares=True))
async def test_both_sides_of_a_split_flush_and_versions_settle_it(cluster: TestCluster) -> None:
    """The store that compares versions ends with what the map ends with."""
    rows = _fresh(cluster)
    keys = [f"key{n}" for n in range(30)]
    await cluster.member(0).map("users").set_many(dict.fromkeys(keys, "before"))
    await _flushed(cluster)
    cluster.partition([0], [1, 2])
    await cluster.sleep(20.0)
    await cluster.member(1).map("users").set_many(dict.fromkeys(keys[:20], "two"))
    await cluster.member(0).map("users").set_many(dict.fromkeys(keys[10:], "one"))
    await cluster.sleep(5.0)
    sides = {value for write in rows.writes for value in write.values()}
    cluster.heal()
    await cluster.wait_for_convergence(timeout=120.0)
    await _flushed(cluster)

    assert {"before", "one", "two"} == sides
    assert rows.rows == await cluster.member(2).map("users").get_many(keys)
    assert "two" == rows.rows["key0"]
    assert "one" == rows.rows["key15"] == rows.rows["key25"]


@cluster_test("simulated", partition_count=8, operation_timeout=20.0, **behind(delay=0.2))
async def test_what_is_not_confirmed_is_not_brought_to_the_store(cluster: TestCluster) -> None:
    """Its owner may yet be overtaken and take it back, and the store would keep it."""
    rows = _fresh(cluster)
    users = [cluster.member(index).map("users") for index in range(3)]
    owner = await _owner(cluster, "ada")
    await users[owner].set("ada", 1)
    await _flushed(cluster)
    cluster.isolate(owner)
    losing = asyncio.ensure_future(users[owner].set("ada", 2))
    await cluster.sleep(1.5)  # Its copy has not confirmed, and is not struck yet.
    waiting = (await cluster.member(owner).inspect("stats"))["stores.queued"]
    cluster.heal()
    await losing
    await _flushed(cluster)

    assert 1 == waiting
    assert {"ada": 2} == rows.rows
    assert [{"ada": 1}, {"ada": 2}] == rows.writes


@pytest.mark.slow
@cluster_test("simulated", partition_count=8, **behind(delay=0.2))
async def test_a_key_that_is_always_being_written_reaches_the_store(cluster: TestCluster) -> None:
    """Some write of it is always on its way to its copies; what was found is waited for."""
    rows = _fresh(cluster)
    owner = await _owner(cluster, "ada")
    users = cluster.member(owner).map("users")
    for other in {0, 1, 2} - {owner}:
        cluster.link(owner, other, latency=0.02)

    async def write(number: int) -> None:
        for count in range(200):
            await users.set("ada", 1000 * number + count)

    async with asyncio.TaskGroup() as group:
        for number in range(8):
            group.create_task(write(number))
        await cluster.sleep(2.0)
        brought = len(rows.writes)
    await _flushed(cluster)

    assert brought > 5


@pytest.mark.slow
@cluster_test("simulated", partition_count=8, replica_count=1, **behind(delay=90.0))
async def test_what_a_side_of_a_split_loads_yields_to_writes_that_waited_on_the_other(
    cluster: TestCluster,
) -> None:
    """A load is no write: it comes later, and brings what was true before an acknowledged one."""
    rows = _fresh(cluster)
    owned = [f"key{n}" for n in range(60) if await _owner(cluster, f"key{n}") == 0][:3]
    written, deleted, made = owned
    rows.rows.update({written: "old", deleted: "old"})
    ours, theirs = (cluster.member(index).map("users") for index in range(2))
    await ours.set_many({written: "new", deleted: "new", made: "new"})
    await ours.delete(deleted)
    cluster.partition([0], [1, 2])
    await cluster.sleep(20.0)
    loaded = await theirs.get_many([written, deleted])
    there = node_of(cluster, 1).map("users")
    loaded[made] = await run_on(cluster, 1, lambda: there.get_or_set(made, lambda: "old"))
    cluster.heal()
    await cluster.wait_for_convergence(timeout=60.0)
    merged = await theirs.get_many(owned)
    await _flushed(cluster, within=120.0)

    assert dict.fromkeys(owned, "old") == loaded
    assert {written: "new", made: "new"} == merged == rows.rows


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("write", ["behind", "through"])
def test_owners_die_at_random_and_the_store_ends_with_what_was_acknowledged(
    seed: int, write: str
) -> None:
    """Each key's last call of the store is its last acknowledged value; unknown ones may come after it."""
    rows = RecordingStore()
    config = StoreConfig(store=rows, write=write, delay=0.5, timeout=1.0, batch_max=8)
    rng = Random(seed)
    rows.before = rows.after = 0.02

    async def scenario(cluster: TestCluster) -> None:
        acknowledged: dict[Key, int] = {}
        unknown: dict[Key, set[int]] = {}

        async def write_on() -> None:
            for number in range(120):
                key = f"key{number % 12}"
                users = cluster.members[rng.randrange(len(cluster.members))].map("users")
                try:
                    await users.set(key, number)
                except (CacheError, ProcessKilledError):
                    unknown.setdefault(key, set()).add(number)
                else:
                    acknowledged[key] = number
                    unknown.pop(key, None)
                await cluster.sleep(rng.uniform(0.0, 0.2))

        async with asyncio.TaskGroup() as group:
            writing = group.create_task(write_on())
            for _ in range(3):
                await cluster.sleep(rng.uniform(1.0, 3.0))
                victim = rng.choice(cluster.members[1:]).index
                rows.is_down = write == "behind"
                await cluster.kill(victim)
                await cluster.wait_for_convergence()
                rows.is_down = False
                await cluster.restart(victim)
                await cluster.wait_for_convergence()
            await writing
        await _flushed(cluster)
        for key, value in acknowledged.items():
            assert rows.last(key) in {value} | unknown.get(key, set())
            assert rows.last(key) == await cluster.member(0).map("users").get(key)
        assert len(acknowledged) == 12

    settings: dict[str, Any] = {"stores": {"users": config}, "partition_count": 8}
    run_cluster(scenario, world="simulated", size=3, seed=seed, **settings)


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.parametrize("bad_count", [1, 40])
def test_rows_that_the_store_refuses_hold_back_no_others(
    bad_count: int, caplog: pytest.LogCaptureFixture
) -> None:
    """They are set aside and named once. Later writes do not wait, and a better value gets through."""
    rows: dict[Key, Any] = {}  # Any: values of the map
    good = {f"good-{number}": number for number in range(500)}
    bad = [f"bad-{number}" for number in range(bad_count)]

    class Table(MapStore):
        async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
            if "too long" in items.values():
                raise ValueError("a value is too long")
            rows.update(items)

        async def delete(self, key: Key, version: int) -> None:
            del rows[key]

    config = StoreConfig(store=Table(), read=False, write="behind", delay=0.5, batch_max=100)

    async def scene(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many({**dict.fromkeys(bad, "too long"), **good})
        await cluster.sleep(4 * config.delay)
        assert good == rows
        assert bad_count == (await cluster.member(0).inspect("stats"))["stores.set_aside"]

        await users.set("later", 1)
        await cluster.sleep(2 * config.delay)
        assert "later" in rows

        await users.set_many(dict.fromkeys(bad, "short"))
        await cluster.sleep(config.backoff_max + 1)
        assert {**good, "later": 1, **dict.fromkeys(bad, "short")} == rows

        await users.set_many(dict.fromkeys(range(300), "too long"))  # This looks like an outage.
        await cluster.sleep(2 * config.backoff_max)
        await users.set("last", 1)
        await cluster.sleep(config.backoff_max + 1)
        assert "last" in rows

    run_cluster(scene, size=1, partition_count=16, stores={"users": config})
    assert bad_count == caplog.text.count("store.set_aside map=users key='bad-")


@pytest.mark.sim
def test_a_slow_store_does_not_hold_up_a_drain() -> None:
    """Flushing everything would take a hundred seconds; the rest moves with its partitions."""

    class Slow(RecordingStore):
        async def store(self, key: Key, value: Any, version: int) -> None:  # Any: values of the map
            await asyncio.wait([asyncio.Future()], timeout=1.0)

    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set_many(dict.fromkeys(range(200), 1))

        receipt = await cluster.remove_member(0)

        assert receipt["complete"]
        assert receipt["seconds"] < 10.0

    stores = {"users": StoreConfig(store=Slow(), write="behind", batch_max=1)}
    run_cluster(scene, size=2, partition_count=16, stores=stores, leave_timeout=10.0)


class Picky(RecordingStore):
    """Fails for three values, each in its own way."""

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        if "refused" in items.values():
            raise ValueError("refused")
        if "in a group" in items.values():
            async with asyncio.TaskGroup() as group:  # Python 3.11 leaves this task as cancelling.
                group.create_task(self.store_many({"": "refused"}, {}))
        if "cancelled" in items.values():
            raise asyncio.CancelledError
        await super().store_many(items, versions)


class Utf8:
    def encode(self, value: object, context: str = "") -> bytes:
        return value if isinstance(value, bytes) else str(value).encode()

    def decode(self, data: bytes, context: str = "") -> object:
        return data.decode()


@pytest.mark.sim
@pytest.mark.parametrize("bad", ["refused", "in a group", "cancelled", b"\xff"])
def test_no_row_ends_the_flushing_and_a_full_queue_takes_its_remedy(bad: str | bytes) -> None:
    rows = Picky()

    async def write(node: Node) -> None:
        await node.map("users", serializer=Utf8()).set("ada", bad)

    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).run(write)
        await cluster.sleep(3)
        assert 1 == (await cluster.member(0).inspect("stats"))["stores.set_aside"]
        await cluster.member(0).run(
            lambda node: node.map("users", serializer=Utf8()).set("ada", "good")
        )
        await _flushed(cluster)
        assert {"ada": "good"} == rows.rows

    config = StoreConfig(store=rows, write="behind", serializer=Utf8(), batch_max=1, queue_max=1)
    run_cluster(scene, size=1, partition_count=8, stores={"users": config})


@pytest.mark.sim
def test_a_refused_row_does_not_keep_a_drain_from_flushing_other_maps() -> None:
    stores = {"first": Picky(), "second": Picky()}

    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).map("first").set("ada", "refused")
        await cluster.member(0).map("second").set("ada", "good")
        await cluster.remove_member(0)
        assert {"ada": "good"} == stores["second"].rows

    configs = {
        name: StoreConfig(store=one, write="behind", delay=60) for name, one in stores.items()
    }
    run_cluster(scene, size=1, partition_count=8, stores=configs)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("written_before", [0.0, 5.0])
def test_a_drain_does_not_wait_for_a_refused_row(written_before: float) -> None:
    """The process may be killed during that wait, before it has migrated or dumped anything."""
    rows = Picky()

    async def scene(cluster: TestCluster) -> None:
        users = cluster.member(1).map("users")
        await users.set_many(dict.fromkeys(range(8), "refused"))
        await cluster.sleep(written_before)
        await users.set("ada", "good")

        receipt = await cluster.remove_member(0)

        assert receipt["complete"]
        assert receipt["seconds"] < 5  # Virtual seconds; half of `leave_timeout` is 10.
        await cluster.sleep(2)
        assert {"ada": "good"} == rows.rows
        assert 8 == (await cluster.member(1).inspect("stats"))["stores.queued"]

    config = StoreConfig(store=rows, read=False, write="behind")
    run_cluster(scene, size=2, partition_count=8, stores={"users": config})


@pytest.mark.slow
@pytest.mark.sim
def test_a_drain_waits_for_a_store_that_is_down() -> None:
    rows = RecordingStore()

    async def recover(cluster: TestCluster) -> None:
        await cluster.sleep(3)
        rows.is_down = False

    async def scene(cluster: TestCluster) -> None:
        rows.is_down = True
        await cluster.member(0).map("users").set_many(dict.fromkeys(range(8), "good"))

        receipt, _ = await asyncio.gather(cluster.remove_member(0), recover(cluster))

        assert receipt["seconds"] >= 3

    config = StoreConfig(store=rows, read=False, write="behind")
    run_cluster(scene, size=2, partition_count=8, stores={"users": config})


@pytest.mark.sim
def test_a_stream_of_refused_rows_starves_no_key_that_is_set_aside() -> None:
    rows = Picky()

    async def scene(cluster: TestCluster) -> None:
        users, rows.is_down = cluster.member(0).map("users"), True
        await users.set("met an outage", "good")
        await cluster.sleep(20)
        rows.is_down = False
        for number in range(200):
            await users.set(number, "refused")
            if number == 150:
                await users.set(0, "corrected")
            await cluster.sleep(0.1)
        assert {"met an outage": "good", 0: "corrected"} == rows.rows

    config = StoreConfig(store=rows, write="behind", backoff_max=2.0)
    run_cluster(scene, size=1, partition_count=8, stores={"users": config})


@pytest.mark.sim
@pytest.mark.parametrize("write", ["through", "behind"])
@pytest.mark.parametrize("tag", ["own", "other", None])
def test_a_removal_during_a_load_does_not_restart_a_stored_counter(
    write: str, tag: str | None
) -> None:
    rows = RecordingStore()
    rows.rows["visits"], rows.before = Loaded(100, tags=("own",)), 0.2

    async def scene(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        counting = asyncio.ensure_future(users.incr("visits"))
        await cluster.sleep(0.1)
        await (
            users.clear(delete_rows=True)
            if tag is None
            else cluster.member(0).run(lambda node: node.map("users").invalidate_tags(tag))
        )
        assert 101 == await counting

    run_cluster(
        scene, size=1, partition_count=8, stores={"users": StoreConfig(store=rows, write=write)}
    )


@pytest.mark.sim
def test_a_store_without_batch_methods_that_fails_halfway_agrees_with_memory() -> None:
    rows: dict[Key, object] = {}

    class Table(MapStore):
        async def store(self, key: Key, value: object, version: int) -> None:
            if len(rows) == 2:
                raise OSError("down")
            rows[key] = value

        async def delete(self, key: Key, version: int) -> None:
            if len(rows) == 1:
                raise OSError("down")
            del rows[key]

    async def use(node: Node) -> None:
        users = node.map("users")
        with pytest.raises(BatchError):
            await users.set_many(dict.fromkeys("abcd", 1))
        assert {"a": 1, "b": 1} == rows == await users.get_many(list("abcd"))
        with pytest.raises(IndeterminateError, match="down"):
            await users.clear(delete_rows=True)
        assert {"b": 1} == rows == await users.get_many(list("abcd"))

    stores = {"users": StoreConfig(store=Table(), read=False)}
    run_cluster(
        lambda cluster: cluster.member(0).run(use), size=1, partition_count=1, stores=stores
    )


@cluster_test("simulated", partition_count=1, **behind())
async def test_a_read_that_loads_shows_no_unconfirmed_delete(cluster: TestCluster) -> None:
    _fresh(cluster)
    owner = await _owner(cluster, "ada")
    users = cluster.member(owner).map("users")
    await users.set("ada", 1)
    (backup,) = set(await cluster.copies("users", "ada")) - {owner}
    cluster.link(owner, backup, latency=0.2)
    deleting = asyncio.ensure_future(users.delete("ada"))
    await cluster.sleep(0.01)

    reads = [
        asyncio.ensure_future(one) for one in (users.get("ada"), users.get_many(["ada", "absent"]))
    ]
    await cluster.sleep(0.1)

    assert not any(read.done() for read in reads)
    await asyncio.gather(deleting, *reads)


@cluster_test("simulated", partition_count=8, **through())
async def test_an_invalidation_during_a_store_call_does_not_count_twice(
    cluster: TestCluster,
) -> None:
    rows, member = _fresh(cluster), cluster.member(0)
    await member.map("users").set("visits", 10, tags=["t"])
    rows.after = 5.0  # The store applies the write, and its response is late.
    counting = asyncio.ensure_future(member.map("users").incr("visits"))
    await cluster.sleep(0.1)
    rows.after = 0.0

    await member.run(lambda node: node.map("users").invalidate_tags("t"))

    assert 11 == await counting == rows.rows["visits"]


@cluster_test("simulated", partition_count=8, **behind())
async def test_a_load_that_starts_after_a_write_leaves_it_alone(cluster: TestCluster) -> None:
    _fresh(cluster).rows["ada"] = "old"

    async def race(node: Node) -> None:
        users = node.map("users")
        place = ("users", users.partition_of("ada"), encode_key("ada"))
        reading = node._services.map_owner.dispatch(Get(*place, False))
        await users.set("ada", "new", ttl=60)
        await confirmed(reading, None)
        assert pytest.approx(60, abs=1) == await users.ttl("ada")

    await cluster.member(await _owner(cluster, "ada")).run(race)


@cluster_test("simulated", partition_count=8, **through())
async def test_get_or_set_with_min_ttl_reads_through(cluster: TestCluster) -> None:
    _fresh(cluster).rows.update(lasting="row", ending=Loaded("row", ttl=1))

    async def read(node: Node) -> list[str]:
        users, keys = node.map("users"), ("lasting", "ending", "absent")
        return [await users.get_or_set(key, lambda: "made", min_ttl=5) for key in keys]

    assert ["row", "row", "made"] == await cluster.member(0).run(read)


class RowByRow(MapStore):
    """A healthy store without batch methods, which takes 20 ms a row."""

    def __init__(self) -> None:
        self.rows = RecordingStore()
        self.rows.after = 0.02

    async def load(self, key: Key) -> Key:
        await self.rows.store(key, key, 0)
        return key

    async def store(self, key: Key, value: object, version: int) -> None:
        await self.rows.store(key, value, version)

    async def delete(self, key: Key, version: int) -> None:
        await self.rows.delete(key, version)


@cluster_test("simulated", partition_count=1, **behind(store=RowByRow(), timeout=0.1))
async def test_each_single_row_load_has_its_own_timeout(cluster: TestCluster) -> None:
    rows = {f"key-{number}": f"key-{number}" for number in range(20)}

    assert rows == await cluster.member(0).map("users").get_many(list(rows))
    assert not any([(await one.inspect("stats"))["stores.failures"] for one in cluster.members])


@cluster_test("simulated", partition_count=1, **behind(store=RowByRow(), timeout=0.1))
async def test_each_single_row_write_has_its_own_timeout(cluster: TestCluster) -> None:
    await cluster.member(0).map("users").set_many({f"key-{number}": 1 for number in range(20)})
    await _flushed(cluster)

    assert not any([(await one.inspect("stats"))["stores.failures"] for one in cluster.members])


@pytest.mark.sim
def test_idle_write_behind_maps_share_one_task() -> None:
    """A map has a task, and so a timer, only while its queue holds writes."""
    rows = {name: RecordingStore() for name in "abc"}
    stores = {name: StoreConfig(store=store, write="behind") for name, store in rows.items()}

    async def flushers(_: Node) -> int:
        return sum(".behind" in task.get_name() for task in asyncio.all_tasks())

    async def scenario(cluster: TestCluster) -> None:
        for value in (1, 2):
            await cluster.member(0).map("b").set("key", value)
            await cluster.sleep(1.2)

            assert value == rows["b"].last("key")
            assert 1 == await cluster.member(0).run(flushers)

    run_cluster(scenario, size=1, stores=stores, partition_count=8)


@pytest.mark.sim
@pytest.mark.parametrize("size", [1, 2])
def test_steady_writes_neither_prolong_a_drain_nor_miss_the_store(size: int) -> None:
    """The queue never empties while the member serves, and a lone member here has no dump."""
    rows = RecordingStore()
    rows.before = 0.3
    acknowledged: dict[Key, int] = {}

    async def scene(cluster: TestCluster) -> None:
        users = (await cluster.client()).map("users")

        async def write() -> None:
            for number in range(10_000):
                await users.set(number, number)
                acknowledged[number] = number
                await cluster.sleep(0.02)

        writer = asyncio.create_task(write())
        await cluster.sleep(0.2)
        receipt = await cluster.remove_member(0)
        writer.cancel()
        await asyncio.wait([writer])
        await cluster.sleep(2)

        assert acknowledged.items() <= rows.rows.items()
        assert 0 == receipt["queued"]
        assert receipt["seconds"] < 3  # Virtual seconds; half of `leave_timeout` is 10.

    config = StoreConfig(store=rows, write="behind")
    run_cluster(scene, size=size, partition_count=8, stores={"users": config})


async def _close_during_a_handover(cluster: TestCluster) -> Mapping[str, Any]:
    """Close a lone member whose partition has a queued write and is released. Return its receipt."""
    member = cluster.member(0)
    leaving = node_of(cluster, 0)._services.leaving
    until_taken, release = leaving._until_taken, leaving._replication.partitions._releaser
    assert release is not None

    async def write_and_release(deadline: float) -> int:
        await node_of(cluster, 0).map("users").set("ada", 1)
        await release([0])
        return await until_taken(deadline)

    with patch.object(leaving, "_until_taken", write_and_release):
        return await cluster.remove_member(member.index)


@pytest.mark.sim
@pytest.mark.parametrize(("leave_timeout", "stored", "queued"), [(20, {"ada": 1}, 0), (1, {}, 1)])
def test_the_last_member_stores_or_reports_the_queue_of_a_released_partition(
    leave_timeout: float, stored: dict[Key, int], queued: int
) -> None:
    """The successor has left during the handover, and the release ends after 3 s."""
    rows = RecordingStore()

    async def scene(cluster: TestCluster) -> None:
        receipt = await _close_during_a_handover(cluster)

        assert (stored, queued) == (rows.rows, receipt["queued"])

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scene, size=1, partition_count=1, leave_timeout=leave_timeout, stores=stores)


def test_a_lagging_backup_that_stops_with_its_owner_flushes_no_older_write() -> None:
    """The backup must not stay for a promotion, because its queue lacks the owner's last write."""
    store = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        await cluster.member(owner).map("users").set("k", 1)
        cluster.link(owner, 1 - owner, bandwidth=200_000)
        await asyncio.gather(
            *(cluster.member(owner).map("big").set(key, bytes(10_000)) for key in range(100))
        )
        await cluster.member(owner).map("users").set("k", 2)

        await asyncio.gather(cluster.remove_member(1 - owner), cluster.remove_member(owner))

    stores = {"users": StoreConfig(store=store, write="behind", delay=30.0)}
    run_cluster(scenario, size=2, seed=0, partition_count=1, write_quorum=1, stores=stores)

    assert {"k": 2} == store.rows


@pytest.mark.sim
@pytest.mark.parametrize("delay_ms", range(5, 80, 10))
def test_members_that_stop_together_without_dumps_store_every_write(delay_ms: int) -> None:
    """The second member closes while the partitions of the first one move to it."""
    rows = RecordingStore()
    acknowledged: dict[Key, int] = {}

    async def scene(cluster: TestCluster) -> None:
        users = (await cluster.client()).map("users")
        cluster.link(0, 1, latency=0.01)
        cluster.link(1, 0, latency=0.01)

        async def write(number: int) -> None:
            await cluster.sleep(number / 500)
            with suppress(CacheError):
                await users.set(number, number)
                acknowledged[number] = number

        async def leave_later() -> None:
            await cluster.sleep(delay_ms / 1000)
            await cluster.remove_member(1)

        await asyncio.gather(cluster.remove_member(0), leave_later(), *map(write, range(40)))

        assert acknowledged
        assert acknowledged.items() <= rows.rows.items()

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scene, size=2, partition_count=8, stores=stores)


@pytest.mark.sim
@pytest.mark.parametrize("hung", [0, 2])
def test_members_that_stop_together_store_the_queue_of_a_hung_owner(hung: int) -> None:
    """They stop waiting for it when it is declared dead, which is before a table promotes its backups."""
    rows, written = RecordingStore(), dict[Key, int].fromkeys(range(60), 1)

    async def scene(cluster: TestCluster) -> None:
        await cluster.member(1).map("users").set_many(written)
        await cluster.pause(hung)

        await asyncio.gather(cluster.remove_member(1), cluster.remove_member(2 - hung))
        await cluster.kill(hung)

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scene, size=3, seed=1, partition_count=16, stores=stores)

    assert written == rows.rows


@pytest.mark.sim
@pytest.mark.parametrize("stall_after_ms", [1, 3])
@pytest.mark.parametrize("has_crash", [False, True])
def test_a_replaced_backup_that_stops_last_overwrites_no_newer_row(
    stall_after_ms: int, has_crash: bool
) -> None:
    """A leaving backup stalls briefly, and the others replace it, accept writes and stop.

    Without their last table, it would promote itself and flush the writes that it had queued before.
    After the crash, only the coordinator sends that table, and it does not know which table the backup has.
    """
    rows = RecordingStore()
    acknowledged: list[int] = []

    async def scene(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(dict.fromkeys(range(20), "old"))
        leave = asyncio.ensure_future(cluster.remove_member(2))
        await cluster.sleep(stall_after_ms / 1000)
        await cluster.pause(2)
        await cluster.sleep(0.1)

        async def write(key: int) -> None:
            with suppress(CacheError, ProcessKilledError):
                await users.set(key, "new")
                acknowledged.append(key)

        async def stop(index: int, delay: float) -> None:
            await cluster.sleep(delay)
            with suppress(ProcessKilledError):
                await cluster.remove_member(index)

        async def resume() -> None:
            await cluster.sleep(0.2)
            if has_crash:
                await cluster.kill(1)
            await cluster.sleep(0.6 if has_crash else 0.2)
            await cluster.resume(2)

        stops = stop(0, 0.3 if has_crash else 0.05), stop(1, 0.05)
        await asyncio.gather(leave, *stops, resume(), *map(write, range(20)))

        assert acknowledged
        assert [] == [key for key in acknowledged if rows.rows[key] != "new"]

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scene, size=3, partition_count=8, stores=stores)


@pytest.mark.sim
@pytest.mark.parametrize(
    ("delay", "compares", "stored"),
    [(0.5, False, {"new"}), (7.0, True, {"new"}), (7.0, False, {"old", "new"})],
)
def test_an_outdated_dump_overwrites_rows_only_without_newer_dumps_and_versions(
    delay: float, compares: bool, stored: set[str], tmp_path: Path
) -> None:
    """A backup stalls during a full stop, dumps an outdated queue, and starts `delay` before the others.

    The last case is a documented limit: after `join_timeout` it flushes that queue.
    """
    rows = RecordingStore(compares=compares)

    async def scene(cluster: TestCluster) -> None:
        for index in range(3):
            await cluster.add_member(dump_dir=str(tmp_path / str(index)))
        await cluster.wait_for_convergence()
        peers = tuple(member.address for member in cluster.members)
        users, new = cluster.member(0).map("users"), dict.fromkeys(range(20), "new")
        await users.set_many(dict.fromkeys(new, "old"))

        async def after(seconds: float, step: Callable[[], Awaitable[object]]) -> None:
            await cluster.sleep(seconds)
            await step()

        await asyncio.gather(
            cluster.remove_member(2),
            after(0.01, partial(cluster.pause, 2)),
            after(0.11, partial(users.set_many, new)),
            *(after(0.16, partial(cluster.remove_member, index)) for index in (0, 1)),
            after(0.51, partial(cluster.resume, 2)),
        )
        await asyncio.gather(
            cluster.restart(2, peers=peers),
            *(after(delay, partial(cluster.restart, index, peers=peers)) for index in (0, 1)),
        )
        await cluster.wait_for_convergence()
        await cluster.sleep(3)

        assert new == await cluster.member(0).map("users").get_many(list(new))
        assert stored == set(rows.rows.values())

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scene, size=0, seed=0, partition_count=8, stores=stores)


@pytest.mark.sim
@pytest.mark.parametrize("alone", [0, 2])
@pytest.mark.parametrize("seed", [1, 2])
def test_members_that_stop_together_during_a_merge_store_every_write(alone: int, seed: int) -> None:
    """The merged table takes the partitions from the smaller side, which has not flushed their queues.

    It lists that side as joining for some of them, and not at all for the others.
    """
    rows = RecordingStore()
    written: dict[Key, int] = {number: number for number in range(40)}

    async def scene(cluster: TestCluster) -> None:
        for other in (1, 2 - alone):
            cluster.link(alone, other, latency=0.01)
        cluster.isolate(alone)
        await cluster.sleep(10.0)
        await cluster.member(alone).map("users").set_many(written)
        cluster.heal()

        async def has_orphans() -> bool:
            return bool(node_of(cluster, alone)._services.repair.orphans())

        await cluster.eventually(has_orphans)
        await asyncio.gather(*map(cluster.remove_member, range(3)))

        assert written == rows.rows

    stores = {"users": StoreConfig(store=rows, write="behind", delay=100.0)}
    run_cluster(scene, size=3, seed=seed, partition_count=32, stores=stores)


@cluster_test("simulated", **through())
async def test_a_refresh_to_nothing_deletes_no_row(cluster: TestCluster) -> None:
    """The row is written after the function has found nothing."""
    _fresh(cluster)
    users = node_of(cluster, 0).map("users")

    @users.namespace("shop").cached(key=lambda: "ada", skip_none=True)
    async def find() -> None:
        await users.namespace("shop").set("ada", "new")

    assert await run_on(cluster, 0, find.refresh) is None

    assert "new" == await run_on(cluster, 0, lambda: users.namespace("shop").get("ada"))


@cluster_test("simulated", **through())
async def test_a_refresh_to_nothing_outlasts_its_timeout_in_a_slow_store(
    cluster: TestCluster,
) -> None:
    """`timeout` never limits the query of a map's store. Source: docs/decorator.md."""
    _fresh(cluster).before = 0.5

    @node_of(cluster, 0).map("users").cached(key=lambda: "ada", skip_none=True, timeout=0.2)
    async def find() -> None:
        return None

    assert await run_on(cluster, 0, find.refresh) is None


def test_a_blocking_refresh_to_nothing_removes_the_cached_value_and_keeps_the_row() -> None:
    rows = RecordingStore()
    stores = {"users": StoreConfig(store=rows)}
    with SyncCache[str].open("cluster://127.0.0.1:0/users?partitions=1", stores=stores) as users:

        @users.cached(key=lambda: "ada", skip_none=True)
        def find() -> None:
            users.set("ada", "new")

        assert find.refresh() is None

        assert users.ttl("ada") is None
        assert "new" == users.get("ada")


@pytest.mark.parametrize("write", ["through", "behind"])
@pytest.mark.parametrize("read", [True, False])
def test_invalidating_a_cached_call_deletes_no_row(
    write: Any, read: bool
) -> None:  # Any: a literal
    """Another program has changed the row, and the next call returns its new value."""
    rows = RecordingStore()

    async def scene(cluster: TestCluster) -> None:
        for index in range(3):
            users = node_of(cluster, index).map("users")

            @users.namespace("shop").cached(key="ada")
            async def find() -> object:
                return rows.rows.get("shop:ada")

            rows.rows["shop:ada"] = "old"
            await run_on(cluster, index, find.invalidate)
            await _flushed(cluster)
            assert "old" == await run_on(cluster, index, find)
            rows.rows["shop:ada"] = "new"

            assert await run_on(cluster, index, find.invalidate)
            await _flushed(cluster)

            assert {"shop:ada": "new"} == rows.rows
            assert "new" == await run_on(cluster, index, find)

    config = StoreConfig(store=rows, read=read, write=write)
    run_cluster(scene, size=3, partition_count=8, stores={"users": config})


@pytest.mark.parametrize("write", ["through", "behind"])
@pytest.mark.parametrize("read", [True, False])
def test_invalidating_a_cached_call_discards_its_load(
    write: Any, read: bool
) -> None:  # Any: a literal
    """The load runs on another member, so only the key's owner can discard its result."""

    async def scene(cluster: TestCluster) -> None:
        began, may_end = asyncio.Event(), asyncio.Event()

        async def find() -> str:
            began.set()
            await may_end.wait()
            return "old"

        here, there = (node_of(cluster, n).map("users").cached(key="ada")(find) for n in (0, 1))
        loading = asyncio.ensure_future(run_on(cluster, 0, here))
        await began.wait()

        await run_on(cluster, 1, there.invalidate)
        may_end.set()

        assert "old" == await loading
        assert await cluster.member(2).map("users").get("ada") is None

    config = StoreConfig(store=RecordingStore(), read=read, write=write)
    run_cluster(scene, size=3, partition_count=8, stores={"users": config})


@cluster_test("simulated", **behind())
async def test_invalidating_a_cached_call_keeps_a_queued_write(cluster: TestCluster) -> None:
    """The write is acknowledged, so it stays readable and reaches the store."""
    rows = _fresh(cluster)
    users = node_of(cluster, 0).map("users")

    @users.cached(key="ada")
    async def find() -> str:
        return "computed"

    await cluster.member(1).map("users").set("ada", "queued")

    await run_on(cluster, 0, find.invalidate)

    assert "queued" == await run_on(cluster, 0, find)
    await _flushed(cluster)
    assert {"ada": "queued"} == rows.rows


@pytest.mark.parametrize("write", ["through", "behind"])
def test_a_full_member_invalidates_a_cached_call(write: Any) -> None:  # Any: a literal
    """Like a delete, an invalidation needs no memory. A rejection would leave the old value."""

    async def scene(cluster: TestCluster) -> None:
        node = node_of(cluster, 0)

        @node.map("users").cached(key="ada")
        async def find() -> str:
            return "old"

        await run_on(cluster, 0, find)

        with patch.object(node._services.replication.budget, "full_bytes", 0):
            assert await run_on(cluster, 0, find.invalidate)

        assert await cluster.member(0).map("users").get("ada") is None

    config = StoreConfig(store=RecordingStore(), write=write)
    run_cluster(scene, size=1, partition_count=8, stores={"users": config})


def test_a_full_queue_admits_the_calls_that_queue_nothing() -> None:
    """An invalidation and a `touch` never reach the store. A delete does, so it needs room."""
    rows = RecordingStore()
    rows.rows.update(ada="old", bob="old")

    async def calls(node: Node) -> None:
        users = node.map("users")

        @users.cached(key="ada")
        async def find() -> str:
            return "computed"

        await users.get_many(["ada", "bob"])
        rows.is_down = True
        await users.set("eve", 1)

        assert await find.invalidate()
        assert await users.touch("bob", 60)
        async with users.pipeline() as pipeline:
            pipeline.get("bob")
            pipeline.touch("bob", 60)
        with pytest.raises(OverloadedError):
            await users.delete("bob")
        rows.is_down = False

    config = StoreConfig(store=rows, write="behind", queue_max=1)
    run_cluster(lambda cluster: cluster.member(0).run(calls), size=1, stores={"users": config})


@pytest.mark.parametrize("awaited", ["a dump", "a blocked worker"])
def test_a_partition_that_awaits_entries_flushes_no_queued_write(awaited: str) -> None:
    """The awaited entries may include a later write of the key, which the store already has."""
    rows = RecordingStore()

    async def calls(node: Node) -> None:
        users, replication = node.map("users"), node._services.replication
        await users.set_many({"ada": 1, "bob": 1})

        if awaited == "a dump":
            replication.hold_partitions(None)
        else:
            replication.hold_partitions(frozenset([users.partition_of("ada")]))

    async def release(node: Node) -> None:
        node._services.replication.hold_partitions(frozenset())

    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).run(calls)
        await cluster.sleep(5.0)
        assert ({} if awaited == "a dump" else {"bob": 1}) == rows.rows

        await cluster.member(0).run(release)
        await _flushed(cluster)
        assert {"ada": 1, "bob": 1} == rows.rows

    run_cluster(scene, size=1, stores={"users": StoreConfig(store=rows, write="behind")})
