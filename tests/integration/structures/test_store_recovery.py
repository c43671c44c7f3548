"""Maps with a store recover from outages and from calls that hang, and rest when they are idle."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import pytest

from cache.cluster import MapStore
from cache.cluster.config import LimitsConfig, StoreConfig
from cache.cluster.partitions.service import LONG_SEARCH_TIMEOUT
from cache.errors import CacheError, IndeterminateError
from cache.keys import Key
from cache.testing import RecordingStore, TestCluster, run_cluster

pytestmark = pytest.mark.sim
LATENCY = 0.1


class Table(MapStore):
    def __init__(self, error: type[Exception] | None) -> None:
        self.error = error
        self.rows: dict[Key, object] = {}

    async def write(self, items: Mapping[Key, object]) -> None:
        await asyncio.wait([asyncio.Future()], timeout=LATENCY)
        if self.error or "bad" in items.values():
            raise self.error or ValueError
        self.rows.update(items)

    async def store(self, key: Key, value: object, version: int) -> None:
        await self.write({key: value})

    async def delete(self, key: Key, version: int) -> None:
        del self.rows[key]


class BatchTable(Table):
    async def store_many(self, items: Mapping[Key, object], versions: Mapping[Key, int]) -> None:
        await self.write(items)


@pytest.mark.slow
@pytest.mark.parametrize("error", [OSError, TimeoutError, RuntimeError])
@pytest.mark.parametrize("outage", [2, 40])
@pytest.mark.parametrize("kind", [Table, BatchTable])
@pytest.mark.parametrize("hot_count", [0, 15])
@pytest.mark.parametrize("bad_count", [0, 3])
def test_a_backlog_drains_at_near_the_speed_of_the_store(
    error: type[Exception], outage: int, kind: type[Table], hot_count: int, bad_count: int
) -> None:
    table = kind(error)

    async def scene(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many({n: "bad" if n < 0 else "old" for n in range(-bad_count, 100)})
        await cluster.sleep(outage)
        table.error = None
        call_count = 120 + 2 * hot_count if kind is Table else 20 + 16 * bad_count
        for second in range(4 + round(call_count * LATENCY)):
            await users.set_many({f"hot-{n}": second for n in range(hot_count)})
            await cluster.sleep(1)
        assert 100 + hot_count == len(table.rows)

    config = StoreConfig(store=table, read=False, write="behind", delay=1, backoff_max=2)
    run_cluster(scene, size=1, partition_count=4, stores={"users": config})


def test_a_call_whose_rollback_hangs_is_abandoned(caplog: pytest.LogCaptureFixture) -> None:
    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set("ada", 1)
        await cluster.sleep(10)
        assert {"ada": 1} == table.rows
        await cluster.sleep(15)

    class Hanging(Table):
        async def write(self, items: Mapping[Key, object]) -> None:
            if self.error:
                self.error = None
                try:
                    await asyncio.Future()
                finally:
                    await asyncio.wait([asyncio.Future()], timeout=20)
            await super().write(items)

    table = Hanging(OSError)
    config = StoreConfig(store=table, read=False, write="behind", timeout=1)
    run_cluster(scene, size=1, partition_count=4, stores={"users": config})
    assert 1 == caplog.text.count("store.abandoned")


def test_an_abandoned_call_returns_its_connection_when_another_call_fails() -> None:
    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set("ada", 1)
        await cluster.sleep(15)
        assert {"ada": 1} == table.rows

    class Pooled(Table):
        async def write(self, items: Mapping[Key, object]) -> None:
            async with pool:
                if self.error:
                    self.error = None
                    try:
                        await asyncio.Future()
                    finally:
                        await asyncio.Future()
                await super().write(items)

    table, pool = Pooled(OSError), asyncio.Semaphore(1)
    config = StoreConfig(store=table, read=False, write="behind", timeout=1)
    run_cluster(scene, size=1, partition_count=4, stores={"users": config})


def test_bad_rows_that_are_rewritten_do_not_starve_a_row_that_failed_once() -> None:
    async def scene(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        for step in range(60):
            await users.set_many(dict.fromkeys(range(8), "bad"))
            if step == 30:
                await users.set("ada", 1)
            await cluster.sleep(0.5)
        assert {"ada": 1} == table.rows

    class Flaky(Table):
        async def write(self, items: Mapping[Key, object]) -> None:
            if "ada" in items and errors:
                raise errors.pop()
            await super().write(items)

    table, errors = Flaky(None), [OSError()]
    config = StoreConfig(store=table, read=False, write="behind")
    run_cluster(scene, size=1, partition_count=4, stores={"users": config})


def test_an_error_without_a_text_does_not_stop_the_queue() -> None:
    class BrokenError(Exception):
        def __str__(self) -> str:
            raise AttributeError("message")

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set("ada", 1)
        await cluster.sleep(2)
        table.error = None
        await cluster.sleep(5)
        assert {"ada": 1} == table.rows

    table = Table(BrokenError)
    stores = {"users": StoreConfig(store=table, read=False, write="behind")}
    run_cluster(scenario, size=1, seed=1, partition_count=1, stores=stores)


@pytest.mark.parametrize(
    ("write", "partition_count", "is_queued"),
    [("behind", 4, True), ("behind", 64, False), ("through", 4, False), ("through", 64, False)],
)
def test_writes_for_a_store_that_is_down_keep_the_memory_limit(
    write: str, partition_count: int, is_queued: bool
) -> None:
    """Neither a key that is queued already nor the first key of a partition is exempt."""

    async def scenario(cluster: TestCluster) -> None:
        member = cluster.member(0)
        users = member.map("users")
        if is_queued:
            await users.set_many(dict.fromkeys(range(60), "small"))
        for key in range(60):
            with suppress(CacheError):
                await users.set(key, bytes(50_000))

        assert limit >= member.node.stats().bytes
        await member.map("pages").set_many(dict.fromkeys(range(20), "page"))
        assert 20 == await member.map("pages").size()

    limit = 2**20
    run_cluster(
        scenario,
        size=1,
        seed=1,
        partition_count=partition_count,
        operation_timeout=0.05,
        stores={"users": StoreConfig(store=Table(TimeoutError), read=False, write=write)},
        limits=LimitsConfig(memory_bytes_max=limit),
    )


@pytest.mark.parametrize("is_flushing", [False, True])
def test_a_write_through_owner_stores_an_inherited_queue(is_flushing: bool) -> None:
    """A deploy changes the mode. New writes come before or during the flush of the old ones."""

    class SlowTable(Table):
        def __init__(self) -> None:
            super().__init__(OSError)
            self.flushed: list[Key] = []

        async def store(self, key: Key, value: object, version: int) -> None:
            if value == "old" and not self.error:
                self.flushed.append(key)
                await asyncio.wait([asyncio.Future()], timeout=1)
            await super().store(key, value, version)

    async def has_begun() -> bool:
        return bool(table.flushed) or not is_flushing

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set_many(dict.fromkeys(range(4), "old"))
        member = await cluster.add_member(stores={"users": StoreConfig(store=table, read=False)})
        await cluster.wait_for_convergence()
        await cluster.kill(0)
        await cluster.wait_for_convergence()
        table.error = None

        await cluster.eventually(has_begun)
        first, second, *others = dict.fromkeys([*table.flushed, *range(4)])
        await member.map("users").set_many({first: "new", second: "new"})
        await cluster.sleep(20)

        assert {first: "new", second: "new", **dict.fromkeys(others, "old")} == table.rows

    table = SlowTable()
    stores = {"users": StoreConfig(store=table, read=False, write="behind")}
    run_cluster(scenario, size=1, seed=1, partition_count=2, stores=stores)


@pytest.mark.parametrize("then", ["retry", "nothing", "incr", "clear"])
@pytest.mark.parametrize("ttl", [None, 0.001])
def test_a_write_behind_owner_finishes_an_inherited_write(then: str, ttl: float | None) -> None:
    """A deploy changes the mode while the store's response to an increment is under way."""

    async def has_row() -> bool:
        return bool(table.rows)

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client(operation_timeout=30.0 if then == "retry" else 0.1)
        table.after = 100.0
        first = asyncio.ensure_future(client.run(lambda one: one.map("users", ttl=ttl).incr("n")))
        await cluster.eventually(has_row)
        table.after = 0.0
        if then != "retry":
            with pytest.raises(IndeterminateError):
                await first
            table.rows.clear()  # The owner cannot know whether the store has the write.
        behind = {"users": StoreConfig(store=table, write="behind")}
        users = (await cluster.add_member(stores=behind)).map("users")
        await cluster.wait_for_convergence()
        await cluster.kill(0)

        if then == "retry":
            assert 1 == await first
        elif then == "incr":
            assert 2 == await users.incr("n")
        elif then == "clear":
            await users.clear(delete_rows=True)
        await cluster.sleep(5)

        is_cleared = then == "clear" and ttl is None  # `clear` misses an expired key.
        assert ({} if is_cleared else {"n": 2 if then == "incr" else 1}) == table.rows

    table = RecordingStore()
    stores = {"users": StoreConfig(store=table, timeout=60.0)}
    run_cluster(scenario, size=1, partition_count=1, stores=stores)


@pytest.mark.parametrize("write", ["through", "behind"])
def test_idle_maps_with_a_store_share_their_tasks(write: str) -> None:
    """A task for each map would wake an idle member hundreds of times a second."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.sleep(1)

        assert await cluster.member(0).run(count_tasks) < len(stores)

    async def count_tasks(_: object) -> int:
        return len(asyncio.all_tasks())

    stores = {f"map{n}": StoreConfig(store=Table(None), read=False, write=write) for n in range(50)}
    run_cluster(scenario, size=1, partition_count=2, stores=stores)


@pytest.mark.parametrize("outage", [1, 130])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_no_old_value_outlives_an_unfinished_write_below_the_member_quorum(
    outage: int, is_stopped: bool, tmp_path: Path
) -> None:
    """The owner dies when only the store has the write, and no member can finish it during the outage."""
    table, keys = RecordingStore(), range(8)

    async def scenario(cluster: TestCluster) -> None:
        users, peers = cluster.member(0).map("users"), tuple(one.address for one in cluster.members)
        await users.set_many(dict.fromkeys(keys, 1))
        table.after = 1.5
        calls = asyncio.gather(*(users.incr(key) for key in keys), return_exceptions=True)
        await cluster.sleep(0.2)
        table.after = 0.0

        await cluster.kill(0)
        if is_stopped:
            await cluster.remove_member(1)
        await cluster.sleep(outage)
        stopped = [0, 1] if is_stopped else [0]
        await asyncio.gather(calls, *(cluster.restart(index, peers=peers) for index in stopped))
        await cluster.wait_for_convergence()
        await cluster.sleep(3)

        assert dict.fromkeys(keys, 2) == table.rows
        assert table.rows == await cluster.member(0).map("users").get_many(keys)

    stores, folder = {"users": StoreConfig(store=table)}, str(tmp_path)
    run_cluster(
        scenario, size=2, seed=1, partition_count=4, member_quorum=2, stores=stores, dump_dir=folder
    )


@pytest.mark.parametrize("outage", [130, 700])
@pytest.mark.parametrize("is_killed", [False, True])
def test_no_old_value_outlives_an_unfinished_write_while_the_members_are_paused(
    outage: int, is_killed: bool
) -> None:
    """The intents expire while no member runs. The longer outage also outlasts their tombstones."""
    table, keys = RecordingStore(), range(8)

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(dict.fromkeys(keys, 1))
        table.after = 1.5
        calls = asyncio.gather(*(users.incr(key) for key in keys), return_exceptions=True)
        await cluster.sleep(0.2)
        table.after = 0.0

        await (cluster.kill(0) if is_killed else cluster.pause(0))
        await cluster.pause(1)
        await cluster.sleep(outage)
        for index in [1] if is_killed else [0, 1]:
            await cluster.resume(index)
        await calls
        await cluster.sleep(LONG_SEARCH_TIMEOUT + 20)

        assert dict.fromkeys(keys, 2) == table.rows
        assert table.rows == await cluster.member(1).map("users").get_many(keys)

    stores = {"users": StoreConfig(store=table)}
    run_cluster(scenario, size=2, seed=1, partition_count=4, stores=stores)
