"""Neither a load nor a failover after a reload restores an old row."""

from __future__ import annotations

import asyncio
import math

import pytest

from cache import Loaded
from cache.cluster import MapPolicy, Node, StoreConfig
from cache.errors import StoreError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import replicas_of_first
from tests.integration.slow_store import SlowResponses

pytestmark = pytest.mark.sim


@pytest.mark.parametrize("shares_load", [False, True])
def test_a_reloaded_row_survives_the_death_of_its_owner(shares_load: bool) -> None:
    rows = RecordingStore()
    rows.rows["ada"], rows.before = "old", 0.02

    async def reload(node: Node) -> object:
        return await node.map("users").get_or_set("ada", lambda: "absent", min_ttl=math.inf)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        caller = cluster.member(3 - owner - backup)
        await caller.map("users").get("ada")
        await cluster.sleep(0.1)
        rows.rows["ada"] = "new"
        cluster.cut(owner, backup)
        callers = [cluster.member(owner), caller] if shares_load else [caller]
        reloads = asyncio.gather(*(one.run(reload) for one in callers), return_exceptions=True)
        await cluster.sleep(0.05)

        await cluster.kill(owner)
        cluster.set_cuts([])

        assert "new" == (await reloads)[-1]
        assert "new" == await caller.map("users").get("ada")

    run_cluster(scenario, size=3, partition_count=1, stores={"users": StoreConfig(store=rows)})


@pytest.mark.parametrize("seconds", [0.2, 1.5])
@pytest.mark.parametrize("earlier", ["get", "get_or_set"])
def test_a_refresh_does_not_take_an_earlier_query(earlier: str, seconds: float) -> None:
    rows = SlowResponses(seconds)
    rows.rows["ada"] = "old"

    async def read(node: Node) -> object:
        users = node.map("users")
        return await (
            users.get("ada") if earlier == "get" else users.get_or_set("ada", str, ttl=60)
        )

    async def reload(node: Node) -> object:
        return await node.map("users").get_or_set("ada", str, min_ttl=math.inf)

    async def scenario(cluster: TestCluster) -> None:
        first, second = cluster.member(0), cluster.member(1)
        reading = asyncio.ensure_future(first.run(read))
        await cluster.sleep(0.1)
        rows.rows["ada"] = "new"

        assert "new" == await second.run(reload)
        await reading
        assert "new" == await first.map("users").get("ada")

    run_cluster(scenario, size=3, partition_count=1, stores={"users": StoreConfig(store=rows)})


def test_a_refresh_does_not_take_an_earlier_query_that_another_refresh_has_inherited() -> None:
    rows = SlowResponses(0.8)

    async def reload(node: Node) -> object:
        return await node.map("users").get_or_set("ada", str, min_ttl=math.inf)

    async def scenario(cluster: TestCluster) -> None:
        began, fails = asyncio.Event(), asyncio.Event()

        async def load() -> None:
            began.set()
            await fails.wait()
            raise LookupError

        first, *others = cluster.members
        loading = asyncio.ensure_future(
            first.run(lambda node: node.map("users").get_or_set("ada", load))
        )
        await began.wait()
        rows.rows["ada"] = "old"
        reading = asyncio.ensure_future(first.map("users").get("ada"))
        await cluster.sleep(0.1)
        rows.rows["ada"] = "new"
        reloads = asyncio.gather(*(one.run(reload) for one in others))
        await cluster.sleep(0.1)
        fails.set()

        assert ["new", "new"] == await reloads
        assert "old" == await reading
        with pytest.raises(LookupError):
            await loading

    run_cluster(scenario, size=3, partition_count=1, stores={"users": StoreConfig(store=rows)})


@pytest.mark.parametrize("evicts", [False, True])
def test_a_reload_waits_for_the_unconfirmed_removal_that_has_outdated_it(evicts: bool) -> None:
    async def scenario(cluster: TestCluster) -> None:
        async def load() -> object:
            await cluster.sleep(0.05)
            return Loaded("new", tags=("people",))

        async def invalidate(node: Node) -> None:
            await cluster.sleep(0.005)
            await node.map("users").invalidate_tags("people")

        owner, backup = map(cluster.member, replicas_of_first(cluster))
        caller = cluster.member(3 - owner.index - backup.index)
        await caller.map("users").set("ada", "old", tags=["people"])
        cluster.cut(owner.index, backup.index)
        reload = asyncio.ensure_future(
            caller.run(lambda node: node.map("users").get_or_set("ada", load, min_ttl=math.inf))
        )
        await cluster.sleep(0.02)
        removals = asyncio.gather(
            owner.map("users").set_many(dict.fromkeys(range(20 if evicts else 1), 0)),
            owner.run(invalidate),
            return_exceptions=True,
        )
        await cluster.sleep(0.1)

        await cluster.kill(owner.index)
        cluster.set_cuts([])
        await asyncio.gather(reload, removals)

        assert await caller.map("users").get("ada") in ("new", None)

    run_cluster(scenario, size=3, partition_count=1, maps={"users": MapPolicy(max_entries=10)})


@pytest.mark.parametrize("is_down", [False, True])
def test_a_factory_does_not_read_a_row_whose_delete_is_queued(is_down: bool) -> None:
    rows = RecordingStore()
    rows.rows["sum"] = 100

    async def load(node: Node) -> object:
        return await node.map("sums").get_or_set("sum", lambda: rows.rows.get("sum", 0))

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("sums").delete("sum")
        rows.is_down = is_down

        results = await asyncio.gather(
            *(one.run(load) for one in cluster.members), return_exceptions=True
        )

        rows.is_down = False
        if is_down:
            assert [StoreError, StoreError] == list(map(type, results))
        else:
            assert [0, 0] == results

    store = StoreConfig(store=rows, write="behind", delay=30.0)
    run_cluster(scenario, size=2, partition_count=1, stores={"sums": store})


async def load_sum(node: Node) -> object:
    return await node.map("sums").get_or_set("sum", int)


def test_all_callers_that_wait_for_a_queued_delete_fail_after_one_timeout() -> None:
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("sums").delete("sum")
        rows.is_down, began_at = True, cluster.now()

        await asyncio.gather(
            *(one.run(load_sum) for one in cluster.members), return_exceptions=True
        )

        rows.is_down = False
        assert 5 == round(cluster.now() - began_at)

    store = StoreConfig(store=rows, write="behind", delay=30.0)
    run_cluster(scenario, size=3, partition_count=1, operation_timeout=5.0, stores={"sums": store})


def test_a_factory_stops_waiting_for_a_key_that_is_deleted_again_and_again() -> None:
    rows = RecordingStore()
    rows.before = 0.3

    async def scenario(cluster: TestCluster) -> None:
        member = cluster.member(0)
        await member.map("sums").delete("sum")
        loading = asyncio.ensure_future(member.run(load_sum))

        for _ in range(100):
            await cluster.sleep(0.11)
            await member.map("sums").delete("sum")

        assert isinstance(loading.exception(), StoreError)

    run_cluster(scenario, size=1, stores={"sums": StoreConfig(store=rows, write="behind")})


def test_a_factory_does_not_wait_for_an_inherited_delete_that_its_owner_never_flushes() -> None:
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(stores={"sums": StoreConfig(store=rows, write=None)})
        await cluster.wait_for_convergence()
        await cluster.member(0).map("sums").delete("sum")

        await cluster.kill(0)

        assert 0 == await cluster.member(1).run(load_sum)

    store = StoreConfig(store=rows, write="behind", delay=30.0)
    run_cluster(scenario, size=1, partition_count=1, stores={"sums": store})
