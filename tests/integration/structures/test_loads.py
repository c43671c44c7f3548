"""`get_or_set` in a cluster: one load per key and no stale value stored, even when members die."""

from __future__ import annotations

import asyncio
import math
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import cache
from cache.cluster import ClusterConfig, GossipConfig, LimitsConfig, MutableEntry, NearCache, Node
from cache.cluster.loads.caller import LOADS_MAX, LOSSES_MIN, UNRESPONSIVE_OWNER_TIMEOUT
from cache.cluster.loads.owner import WAIT_SECONDS
from cache.cluster.maps.messages import Execute, Get, GetEntry
from cache.cluster.replication.entries import Entry
from cache.cluster.routing.access import MapAccess
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import NEVER
from cache.codec import encode_key, encode_value
from cache.errors import (
    CacheError,
    IndeterminateError,
    LoaderError,
    OverloadedError,
    UnavailableError,
)
from cache.flights import Loaded
from cache.load_attempts import LEASE_SECONDS, RENEW_SECONDS
from cache.testing import TestCluster, cluster_test, run_cluster
from tests.integration.inside import halfway, node_of, run_on

KEY = "ada"


class Loads:
    """A factory for any member: counts, and waits until it is released."""

    def __init__(self, value: object = "loaded", *, released: bool = True) -> None:
        self.value = value
        self.started: list[int] = []
        self.released = asyncio.Event()
        if released:
            self.released.set()

    def on(self, index: int) -> Any:  # Any: the factory that this member is to run
        async def load() -> object:
            self.started.append(index)
            await self.released.wait()
            if isinstance(self.value, Exception):
                raise self.value
            return self.value

        return load


async def _placed(cluster: TestCluster) -> tuple[int, int, list[int]]:
    """Return (partition, its owner, the other members) of the key."""
    partition = node_of(cluster, 0).map("users").partition_of(KEY)
    owner = await cluster.owner_of(partition)
    return partition, owner, [m.index for m in cluster.members if m.index != owner]


def _get(cluster: TestCluster, index: int, loads: Loads, **options: Any) -> asyncio.Future[Any]:
    """Begin `get_or_set` on a member."""
    users = node_of(cluster, index).map("users")

    def call() -> Any:  # Any: a coroutine
        return users.get_or_set(KEY, loads.on(index), **options)

    return asyncio.ensure_future(run_on(cluster, index, call))


async def _running_count(cluster: TestCluster, index: int) -> int:
    count: int = (await cluster.member(index).inspect("stats"))["loads.running"]
    return count


async def _begun(cluster: TestCluster, loads: Loads, count: int = 1) -> None:
    async def begun() -> bool:
        return len(loads.started) == count

    await cluster.eventually(begun, what=f"{count} loads begun")


@pytest.mark.slow
@cluster_test("simulated", size=3, partition_count=8)
async def test_a_thousand_callers_on_each_member_load_once(cluster: TestCluster) -> None:
    """All get the value; it is stored on every copy."""
    loads = Loads(released=False)
    callers = [_get(cluster, n % 3, loads) for n in range(3000)]
    await _begun(cluster, loads)
    loads.released.set()

    assert {"loaded"} == set(await asyncio.gather(*callers))
    assert len(loads.started) == 1
    assert 2 == len(await cluster.copies("users", KEY))
    assert ["loaded"] * 3 == [await m.map("users").get(KEY) for m in cluster.members]


@cluster_test("simulated", size=3, partition_count=8)
async def test_when_the_loaders_member_dies_one_other_takes_over(cluster: TestCluster) -> None:
    """Not all who wait, and not before it is known to be dead."""
    _, owner, (first, second) = await _placed(cluster)
    dying, loads = Loads(released=False), Loads()
    lost = _get(cluster, first, dying)
    await _begun(cluster, dying)
    callers = [_get(cluster, n, loads) for n in (owner, second) * 20]
    await cluster.sleep(2 * LEASE_SECONDS)
    assert loads.started == []  # The lease is renewed for as long as the load takes.

    killed_at = cluster.now()
    await cluster.kill(first)

    assert {"loaded"} == set(await asyncio.gather(*callers))
    assert len(loads.started) == 1
    # The lease itself would have lasted longer.
    assert cluster.now() - killed_at < LEASE_SECONDS / 2
    lost.cancel()


@pytest.mark.parametrize("delay", [0.1, 0.6])
def test_a_waiter_takes_over_as_soon_as_the_table_drops_the_loader(delay: float) -> None:
    """One of the delays puts the table far from the end of a long poll."""

    async def scenario(cluster: TestCluster) -> None:
        _, owner, (first, second) = await _placed(cluster)
        dying, replication = Loads(released=False), node_of(cluster, owner)._services.replication
        lost, loader = _get(cluster, first, dying), cluster.member(first).id
        await _begun(cluster, dying)
        waiting = _get(cluster, second, Loads())
        await cluster.sleep(delay)

        await cluster.kill(first)
        while replication.is_alive(loader):
            await cluster.sleep(0.01)
        dropped_at = cluster.now()

        assert "loaded" == await waiting
        assert cluster.now() - dropped_at <= 0.3
        lost.cancel()

    run_cluster(scenario, size=3, partition_count=8, replica_count=1)


@cluster_test("simulated", size=2, partition_count=16)
async def test_waiters_follow_a_partition_that_moves(cluster: TestCluster) -> None:
    loads, keys = Loads(released=False), range(40)

    def load_all(index: int, loads: Loads) -> asyncio.Future[list[Any]]:
        load = partial(node_of(cluster, index).map("users").get_or_set, factory=loads.on(index))
        return asyncio.gather(*(run_on(cluster, index, partial(load, key)) for key in keys))

    loading = load_all(1, loads)
    await _begun(cluster, loads, len(keys))
    waiting = load_all(0, Loads())
    await asyncio.gather(cluster.add_member(), cluster.sleep(0.2))

    loads.released.set()

    await asyncio.wait_for(asyncio.gather(loading, waiting), 0.3)


@pytest.mark.slow
@cluster_test("simulated", size=3, partition_count=8)
async def test_the_lease_of_a_dead_loader_ends_without_another_request(
    cluster: TestCluster,
) -> None:
    """A lease that stayed would record every invalidated tag of its map."""
    _, owner, (first, _) = await _placed(cluster)
    dying = Loads(released=False)
    lost = _get(cluster, first, dying)
    await _begun(cluster, dying)
    assert 1 == await _running_count(cluster, owner)

    await cluster.kill(first)
    await cluster.sleep(LEASE_SECONDS + 1)

    assert 0 == await _running_count(cluster, owner)
    lost.cancel()


@pytest.mark.slow
@cluster_test("simulated", size=1, partition_count=8)
async def test_a_previous_owner_keeps_no_lease(cluster: TestCluster) -> None:
    """The holder sends the end of its load to the next owner."""
    users, loads = node_of(cluster, 0).map("users"), Loads(released=False)
    calls = [partial(users.get_or_set, key, loads.on(0)) for key in range(20)]
    callers = [asyncio.ensure_future(run_on(cluster, 0, call)) for call in calls]
    await _begun(cluster, loads, 20)

    await cluster.add_member()
    await cluster.wait_for_convergence()
    loads.released.set()
    await asyncio.gather(*callers)
    await cluster.sleep(LEASE_SECONDS + 1)

    assert len(loads.started) > 20  # Some keys have moved.
    assert 0 == await _running_count(cluster, 0)


@cluster_test("simulated", size=3, partition_count=8)
async def test_when_the_owner_dies_a_load_is_done_again_and_nobody_hangs(
    cluster: TestCluster,
) -> None:
    """The new owner gave another lease, so the first loader waits for that load."""
    _, owner, (first, second) = await _placed(cluster)
    old, new = Loads("old", released=False), Loads("new", released=False)
    one = _get(cluster, first, old)
    await _begun(cluster, old)
    two = _get(cluster, second, new)

    await cluster.kill(owner)
    await _begun(cluster, new)
    old.released.set()
    await cluster.sleep(0.2)
    new.released.set()

    assert "new" == await one == await two
    assert ["new"] * 2 == [await m.map("users").get(KEY) for m in cluster.members]
    assert [1, 1] == [len(old.started), len(new.started)]


@cluster_test("simulated", size=4, partition_count=8)
async def test_a_value_loaded_anew_while_its_owner_changes_replaces_the_old_one(
    cluster: TestCluster,
) -> None:
    """The next owner cannot tell whether the key was written since. So it is loaded again, not dropped."""
    for end in (cluster.remove_member, cluster.kill):
        _, owner, others = await _placed(cluster)
        await cluster.member(others[0]).map("users").set(KEY, "old")
        loads = Loads("new", released=False)
        caller = _get(cluster, others[0], loads, min_ttl=math.inf)
        await _begun(cluster, loads)

        await end(owner)
        await cluster.wait_for_convergence()
        await cluster.sleep(6.0)  # The load outlasts the operation timeout.
        loads.released.set()

        assert "new" == await caller
        assert {"new"} == {await m.map("users").get(KEY) for m in cluster.members}
        assert 2 == len(loads.started)


async def _take_expired_lease(cluster: TestCluster, holder: int) -> None:
    """Cut the holder off until another caller has taken its lease. That caller's factory fails."""
    cluster.partition([holder], [0, 1])
    await cluster.sleep(LEASE_SECONDS)
    with pytest.raises(ZeroDivisionError):
        await run_on(
            cluster,
            0,
            lambda: node_of(cluster, 0).map("users").get_or_set(KEY, _fail, min_ttl=math.inf),
        )
    cluster.heal()
    await cluster.sleep(3.0)


async def _check_reload_after_expiry(cluster: TestCluster) -> None:
    users, client = cluster.member(0).map("users"), await cluster.client()
    loads = Loads("new", released=False)
    caller = asyncio.ensure_future(
        client.run(lambda one: one.map("users").get_or_set(KEY, loads.on(0), min_ttl=math.inf))
    )
    await _begun(cluster, loads)
    await _take_expired_lease(cluster, client.index)

    loads.released.set()

    assert ["new", "new"] == [await caller, await users.get(KEY)]


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_reload_whose_lease_expired_replaces_the_old_value(cluster: TestCluster) -> None:
    await cluster.member(0).map("users").set(KEY, "old")
    await _check_reload_after_expiry(cluster)


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_load_whose_lease_expired_fills_an_absent_key(cluster: TestCluster) -> None:
    await _check_reload_after_expiry(cluster)


def test_a_factory_that_loses_every_lease_runs_only_twice() -> None:
    """Its member is stalled for longer than a lease, and another caller takes that lease meanwhile."""

    async def scenario(cluster: TestCluster) -> None:
        client, loads = await cluster.client(), Loads(released=False)
        caller = asyncio.ensure_future(
            client.run(lambda one: one.map("users").get_or_set(KEY, loads.on(0)))
        )
        for count in (1, 2):
            await _begun(cluster, loads, count)
            await _take_expired_lease(cluster, client.index)
            loads.released.set()
            loads.released.clear()
        loads.released.set()

        assert ("loaded", 2) == (await caller, len(loads.started))

    run_cluster(scenario, size=2, partition_count=1)


def test_a_load_whose_lease_expired_does_not_wait_for_its_successor() -> None:
    async def scenario(cluster: TestCluster) -> None:
        client, first, second = (
            await cluster.client(),
            Loads(1, released=False),
            Loads(2, released=False),
        )
        caller = asyncio.ensure_future(
            client.run(lambda one: one.map("users").get_or_set(KEY, first.on(0)))
        )
        await _begun(cluster, first)
        cluster.partition([client.index], [0, 1])
        successor = _get(cluster, 0, second)
        await cluster.sleep(LEASE_SECONDS + 1.0)
        await _begun(cluster, second)
        cluster.heal()
        await cluster.sleep(3.0)

        first.released.set()
        await cluster.sleep(1.0)
        has_returned = caller.done()
        second.released.set()

        assert (True, 1, 2) == (has_returned, await caller, await successor)

    run_cluster(scenario, size=2, partition_count=1)


def test_a_reload_spares_a_write_of_the_same_size() -> None:
    """Only the hash distinguishes the written value from the one that the load was to replace."""

    async def scene(cluster: TestCluster) -> None:
        users = node_of(cluster, 0).map("users")

        async def load() -> str:
            if await users.get(KEY) == "old":
                await users.set(KEY, "new")
            return "loaded"

        async def reload() -> object:
            await users.set(KEY, "old")
            await users.get_or_set(KEY, load, min_ttl=math.inf)
            return await users.get(KEY)

        assert "new" == await run_on(cluster, 0, reload)

    run_cluster(scene, size=1, partition_count=1)


@pytest.mark.parametrize("by_processor", [False, True])
def test_a_reload_whose_lease_ended_replaces_a_touched_value(by_processor: bool) -> None:
    """A new time to live gives the old value a new version. The invalidation only ends the lease."""

    async def scene(cluster: TestCluster) -> None:
        node = node_of(cluster, 0)
        node.register_processor("extend", lambda entry: entry.touch("1h"))
        users, values = node.map("users"), ["new", "discarded"]

        async def load() -> str:
            if len(values) == 2:
                await (users.execute(KEY, "extend") if by_processor else users.touch(KEY, "1h"))
                await users.invalidate_tags("admins")
            return values.pop()

        async def reload() -> list[object]:
            await users.set(KEY, "old")
            loaded = await users.get_or_set(KEY, load, tags=["admins"], min_ttl=math.inf)
            return [loaded, await users.get(KEY)]

        assert ["new", "new"] == await run_on(cluster, 0, reload)

    run_cluster(scene, size=1, partition_count=1)


async def _fail() -> object:
    raise ZeroDivisionError


@pytest.mark.parametrize("is_known", [True, False])
def test_a_reload_is_repeated_if_an_invalidation_spares_the_old_value(is_known: bool) -> None:
    """Only the new value has the tag, which the call or only the loader's result names."""

    async def scene(cluster: TestCluster) -> None:
        users = node_of(cluster, 0).map("users")
        values = ["new", "invalidated"]

        async def load() -> Loaded[str]:
            if len(values) == 2:
                await users.invalidate_tags("admins")
            return Loaded(values.pop(), tags=("admins",))

        async def reload() -> object:
            await users.set(KEY, "old")
            await users.get_or_set(KEY, load, tags=["admins"] if is_known else [], min_ttl=math.inf)
            return await users.get(KEY)

        assert "new" == await run_on(cluster, 0, reload)

    run_cluster(scene, size=2, partition_count=1)


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_new_time_to_live_does_not_outdate_a_reload(cluster: TestCluster) -> None:
    """A touch leaves the old value, so the reloaded one is still newer. `LocalCache` does the same."""
    users = cluster.member(0).map("users")
    await users.set(KEY, "old")
    loads = Loads("new", released=False)
    caller = _get(cluster, 0, loads, min_ttl=math.inf)
    await _begun(cluster, loads)

    assert await users.touch(KEY, 500)
    assert await cluster.member(1).map("users").persist(KEY)
    loads.released.set()

    assert ["new", "new"] == [await caller, await users.get(KEY)]


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_reload_without_a_lease_replaces_an_old_value_that_arrived_late(
    cluster: TestCluster,
) -> None:
    """The key was absent when the reload began. A dump or a merge then brings an earlier value."""
    _, owner, (other,) = await _placed(cluster)
    services = node_of(cluster, owner)._services
    old = Entry(encode_value("old"), services.replication.next_timestamp(), 7, math.inf)
    await cluster.sleep(0.1)
    loads = Loads("new", released=False)
    caller = _get(cluster, other, loads, min_ttl=math.inf)
    await _begun(cluster, loads)

    services.map_owner._leases.finish((0, "users", encode_key(KEY)))
    services.replication.replica_of(0).apply("users", encode_key(KEY), old)
    loads.released.set()

    assert ["new", "new"] == [await caller, await cluster.member(owner).map("users").get(KEY)]


def test_a_silent_owner_holds_up_no_load_for_long(caplog: pytest.LogCaptureFixture) -> None:
    """The source of the values is fine: its callers get one, which the next caller may load again."""

    async def scenario(cluster: TestCluster) -> None:
        _, owner, (first, _) = await _placed(cluster)
        loads = Loads()
        await cluster.pause(owner)
        began_at = cluster.now()

        near = node_of(cluster, first).map("near", near_cache=NearCache())
        key = next(key for key in "abcdefghijk" if near.owner_of(key) == cluster.member(owner).id)
        callers = [_get(cluster, first, loads) for _ in range(10)]
        reader = run_on(cluster, first, lambda: near.get_or_set(key, loads.on(first)))

        assert ["loaded"] * 11 == await asyncio.gather(reader, *callers)
        assert cluster.now() - began_at <= UNRESPONSIVE_OWNER_TIMEOUT + 0.01
        assert 2 == len(loads.started) == caplog.text.count("cache.loaded_not_stored")
        await cluster.resume(owner)

    run_cluster(scenario, size=3, partition_count=8, replica_count=1)


@cluster_test("simulated", size=3, partition_count=8, replica_count=1, gossip=GossipConfig())
async def test_a_cached_function_with_a_long_timeout_does_not_wait_for_a_silent_owner(
    cluster: TestCluster,
) -> None:
    _, owner, (first, _) = await _placed(cluster)
    users = node_of(cluster, first).map("users")

    @users.cached(key=KEY, ttl=60, timeout=60)
    async def load() -> str:
        return "loaded"

    await cluster.pause(owner)
    began_at = cluster.now()

    assert "loaded" == await run_on(cluster, first, load)
    assert cluster.now() - began_at == pytest.approx(UNRESPONSIVE_OWNER_TIMEOUT, abs=0.01)
    await cluster.resume(owner)


@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.parametrize("stale", [None, 60])
async def test_a_blocking_cached_function_runs_although_the_owner_is_silent(
    stale: int | None,
) -> None:
    """The read would otherwise last for `operation_timeout`."""

    def ignore(*args: object, **kwargs: object) -> asyncio.Future[None]:
        return asyncio.get_running_loop().create_future()

    async with Node(ClusterConfig.local()) as node:
        url = f"client://{node.address}/users?operation_timeout=60"
        async with cache.open(url) as users:
            function = cache.SyncCache(users).cached(key="{x}", ttl=60, stale=stale)(lambda x: x)
            assert 1 == await asyncio.to_thread(function, 1)
            with patch.dict(node._rpc._handlers, {Get: ignore, GetEntry: ignore}):
                assert 2 == await asyncio.wait_for(asyncio.to_thread(function, 2), 30)


@pytest.mark.parametrize("hangs", ["owner", "owner during the load", "backup"])
def test_a_refresh_outlasts_a_failover_like_a_write(hangs: str) -> None:
    """Another call of the key needs no stored value, so it does not wait for the failover."""

    async def scenario(cluster: TestCluster) -> None:
        _, owner, _ = await _placed(cluster)
        caller = await cluster.add_member(data=False)
        await caller.map("users").set(KEY, "old", ttl=100)
        loads, hung = Loads("new", released=False), owner
        if (
            hangs == "backup"
        ):  # Only the coordinator can remove a backup, so a hung one takes longer.
            hung = 0
            assert owner != hung
        if hangs == "owner":
            await cluster.pause(hung)
        refresh = _get(cluster, caller.index, loads, min_ttl=math.inf)
        await _begun(cluster, loads)
        if hangs != "owner":
            await cluster.pause(hung)
        loads.released.set()

        assert "new" == await _get(cluster, caller.index, loads, min_ttl=1000)
        assert not refresh.done()
        assert "new" == await refresh == await caller.map("users").get(KEY)
        await cluster.resume(hung)

    run_cluster(
        scenario, partition_count=8, replica_count=3, gossip=GossipConfig(), operation_timeout=30
    )


@cluster_test("simulated", size=3, partition_count=8, gossip=GossipConfig(), operation_timeout=30)
async def test_refreshes_that_share_loads_outlast_a_failover(cluster: TestCluster) -> None:
    """Each joins a flight of an earlier caller, and some of those flights outlast the failover."""
    _, owner, (first, _) = await _placed(cluster)
    users = node_of(cluster, first).map("users")

    @users.cached(key=KEY, timeout=None)
    async def read() -> str:
        await cluster.sleep(1.5)
        return "new"

    await cluster.pause(owner)
    refreshes = []
    for _ in range(16):
        refreshes.append(asyncio.ensure_future(run_on(cluster, first, read.refresh)))
        await cluster.sleep(0.5)

    assert {"new"} == set(await asyncio.gather(*refreshes))
    assert 1 == await cluster.member(first).map("users").size()
    await cluster.resume(owner)


@pytest.mark.parametrize("raises", [False, True])
def test_a_release_that_a_resumed_owner_rejects_is_repeated(*, raises: bool) -> None:
    """The owner is still checking its ownership. The next load would wait until the lease expires."""

    async def scenario(cluster: TestCluster) -> None:
        _, owner, (first, second) = await _placed(cluster)
        loads = Loads(LookupError() if raises else "unstored", released=False)
        loading = _get(cluster, first, loads)
        await _begun(cluster, loads)
        await cluster.pause(owner)
        loads.released.set()
        stall = cluster.sleep(UNRESPONSIVE_OWNER_TIMEOUT + 0.1)
        await asyncio.gather(loading, stall, return_exceptions=True)
        await cluster.resume(owner)
        began_at = cluster.now()

        await _get(cluster, second, Loads())

        assert cluster.now() - began_at < LEASE_SECONDS / 4

    run_cluster(scenario, size=3, partition_count=8, gossip=GossipConfig())


@cluster_test("simulated", size=3, partition_count=8, gossip=GossipConfig(), operation_timeout=2.5)
async def test_a_refresh_raises_if_a_silent_owner_outlasts_its_timeout(
    cluster: TestCluster,
) -> None:
    _, owner, (first, _) = await _placed(cluster)
    await cluster.pause(owner)
    began_at = cluster.now()

    with pytest.raises(IndeterminateError, match=r"wait for the key's owner \(at most 2 s\)"):
        await _get(cluster, first, Loads(), min_ttl=math.inf)

    assert cluster.now() - began_at == pytest.approx(2.5, abs=0.11)
    await cluster.resume(owner)


@cluster_test("simulated", size=3, partition_count=8, limits=LimitsConfig(in_flight_max=16))
async def test_loads_run_although_a_silent_owner_has_filled_its_link(cluster: TestCluster) -> None:
    """A request that finds no room on the link counts like one that gets no response."""
    _, owner, (first, _) = await _placed(cluster)
    users = node_of(cluster, first).map("users")
    keys = [key for key in range(200) if users.owner_of(key) == cluster.member(owner).id]
    load = Loads().on(first)
    await cluster.pause(owner)
    began_at = cluster.now()

    values = await run_on(
        cluster, first, lambda: asyncio.gather(*(users.get_or_set(key, load) for key in keys))
    )

    assert len(keys) > 16
    assert ["loaded"] * len(keys) == values
    assert cluster.now() - began_at <= UNRESPONSIVE_OWNER_TIMEOUT + 0.01
    await cluster.resume(owner)


@pytest.mark.parametrize("timeout", [0.3, 0.5, 1.0])
@pytest.mark.parametrize("write_count", [0, 16])
def test_a_short_timeout_shows_that_a_full_link_is_silent(timeout: float, write_count: int) -> None:
    """The calls give up before an ordinary link would have pinged. Their retries fill other links, too."""

    async def scenario(cluster: TestCluster) -> None:
        _, owner, (first, _) = await _placed(cluster)
        users = node_of(cluster, first).map("users")
        keys = [key for key in range(200) if users.owner_of(key) == cluster.member(owner).id]
        get = partial(users.get_or_set, factory=Loads().on(first))
        await cluster.member(first).map("users").get(KEY)
        await cluster.pause(owner)

        async def write_and_get() -> list[object]:
            writes = asyncio.gather(*map(users.incr, keys[:write_count]), return_exceptions=True)
            values: list[object] = await asyncio.gather(*map(get, keys))
            await writes
            return values

        assert ["loaded"] * len(keys) == await run_on(cluster, first, write_and_get)
        await cluster.resume(owner)

    limits = LimitsConfig(in_flight_max=16)
    run_cluster(scenario, size=3, partition_count=8, limits=limits, operation_timeout=timeout)


@cluster_test("simulated", size=3, partition_count=8, limits=LimitsConfig(in_flight_max=16))
async def test_a_full_link_to_a_healthy_owner_starts_no_second_load(cluster: TestCluster) -> None:
    """Calls that wait for the loads of another member fill the link, too."""
    _, owner, (second, _) = await _placed(cluster)
    users = node_of(cluster, second).map("users")
    keys = [key for key in range(200) if users.owner_of(key) == cluster.member(owner).id]
    loads = Loads(released=False)

    def get_all(index: int) -> asyncio.Future[list[object]]:
        get = partial(node_of(cluster, index).map("users").get_or_set, factory=loads.on(index))
        return asyncio.ensure_future(
            run_on(cluster, index, lambda: asyncio.gather(*map(get, keys), return_exceptions=True))
        )

    loading = get_all(owner)
    await cluster.sleep(0.1)
    waiting = get_all(second)
    await cluster.sleep(2 * UNRESPONSIVE_OWNER_TIMEOUT)
    loads.released.set()
    await loading

    assert {str, OverloadedError} == set(map(type, await waiting))
    assert len(keys) == len(loads.started)


@cluster_test("simulated", size=3, partition_count=8, limits=LimitsConfig(in_flight_max=16))
async def test_a_ping_on_its_way_to_a_healthy_owner_starts_no_second_load(
    cluster: TestCluster,
) -> None:
    """A link that is full of long polls is silent, so it pings. Some calls give up before the response."""
    _, owner, (second, _) = await _placed(cluster)
    users = node_of(cluster, second).map("users")
    keys = [key for key in range(500) if users.owner_of(key) == cluster.member(owner).id][:80]
    loads, calls = Loads(released=False), []
    cluster.link(second, owner, latency=0.04)

    for index in (owner, second):
        get = partial(node_of(cluster, index).map("users").get_or_set, factory=loads.on(index))
        for key in keys:
            calls.append(asyncio.ensure_future(run_on(cluster, index, partial(get, key))))
            await cluster.sleep(0.002 if key in keys[:16] else 0.02)
    await cluster.sleep(UNRESPONSIVE_OWNER_TIMEOUT)
    loads.released.set()
    await asyncio.gather(*calls, return_exceptions=True)

    assert [owner] * len(keys) == loads.started


@cluster_test("simulated", size=3, partition_count=8, operation_timeout=1.0)
async def test_a_short_operation_timeout_starts_no_second_load(cluster: TestCluster) -> None:
    """The owner holds a long poll for as long as this timeout."""
    loads = Loads(released=False)
    callers = [_get(cluster, index, loads) for index in range(3)]

    await cluster.sleep(2 * UNRESPONSIVE_OWNER_TIMEOUT)
    loads.released.set()

    assert ["loaded"] * 3 == await asyncio.gather(*callers)
    assert 1 == len(loads.started)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_slow_first_read_starts_no_second_load(cluster: TestCluster) -> None:
    """The read leaves less time for the owner's next response than a long poll takes."""
    _, owner, (second, _) = await _placed(cluster)
    loads = Loads(released=False)
    callers = [_get(cluster, owner, loads)]
    await cluster.sleep(0.1)

    cluster.link(second, owner, latency=0.6)
    callers.append(_get(cluster, second, loads))
    await cluster.sleep(0.9)
    cluster.link(second, owner, latency=0.001)
    await cluster.sleep(2 * UNRESPONSIVE_OWNER_TIMEOUT)
    loads.released.set()
    await asyncio.gather(*callers, return_exceptions=True)

    assert [owner] == loads.started


@pytest.mark.parametrize("has_lease", [True, False])
def test_a_call_joins_no_load_that_was_outdated_a_renewal_ago(has_lease: bool) -> None:
    """The owner grants no lease while it is paused. Later deletes must still reach the loading member."""

    async def scenario(cluster: TestCluster) -> None:
        _, owner, (first, second) = await _placed(cluster)
        old = Loads("old", released=False)
        if not has_lease:
            await cluster.pause(owner)
        early = _get(cluster, first, old)
        await cluster.sleep(UNRESPONSIVE_OWNER_TIMEOUT + 0.01)
        if not has_lease:
            await cluster.resume(owner)
        await cluster.wait_for_convergence()

        await cluster.member(second).map("users").delete(KEY)
        await cluster.sleep(RENEW_SECONDS + 0.1)
        late = _get(cluster, first, Loads("new"))
        await cluster.sleep(0.1)
        old.released.set()

        assert ["old", "new"] == list(await asyncio.gather(early, late))

    run_cluster(scenario, size=3, partition_count=8, replica_count=2)


@pytest.mark.parametrize(
    ("gossip", "hang", "delay"),
    [
        (GossipConfig(), 0.0, 0.0),
        (ClusterConfig.wan().gossip, ClusterConfig().operation_timeout + 0.1, RENEW_SECONDS / 4),
    ],
    ids=["during the first renewal", "after a failed renewal"],
)
def test_a_load_without_a_lease_is_shared_only_while_the_owner_is_silent(
    gossip: GossipConfig, hang: float, delay: float
) -> None:
    """The owner resumes `hang` seconds into the load. The late call follows the delete by `delay`."""

    async def scenario(cluster: TestCluster) -> None:
        _, owner, (first, second) = await _placed(cluster)
        old = Loads("old", released=False)
        await cluster.pause(owner)
        early = _get(cluster, first, old)
        await _begun(cluster, old)
        await cluster.sleep(hang)
        await cluster.resume(owner)

        await cluster.member(second).map("users").delete(KEY)
        await cluster.sleep(delay)
        late = _get(cluster, first, Loads("new"))
        await cluster.sleep(RENEW_SECONDS / 4)
        old.released.set()

        assert ["old", "new"] == list(await asyncio.gather(early, late))

    run_cluster(scenario, size=3, partition_count=8, gossip=gossip)


@cluster_test("simulated", size=3, partition_count=8)
async def test_no_later_call_joins_the_load_of_a_caller_that_has_stopped_waiting(
    cluster: TestCluster,
) -> None:
    """The owner takes each lease itself. The caller then loads without one."""
    _, owner, (caller, _) = await _placed(cluster)
    users, endless = node_of(cluster, owner).map("users"), Loads(released=False)

    async def take_lease() -> object:
        await users.delete(KEY)
        return await users.get_or_set(KEY, endless.on(owner))

    holders = [_get(cluster, owner, endless)]
    await _begun(cluster, endless)
    old = Loads("old", released=False)
    early = _get(cluster, caller, old)
    while not old.started:
        holders.append(asyncio.ensure_future(run_on(cluster, owner, take_lease)))
        await cluster.sleep(1.3)
    await run_on(cluster, owner, partial(users.delete, KEY))

    late = _get(cluster, caller, Loads("new"))
    await cluster.sleep(0.1)
    old.released.set()

    assert ["old", "new"] == list(await asyncio.gather(early, late))
    assert len(holders) > LOSSES_MIN
    endless.released.set()
    await asyncio.gather(*holders)


@pytest.mark.parametrize("result", ["loaded", Loaded("loaded", store=False), LookupError("loaded")])
def test_an_owner_that_hangs_during_a_shared_load_delays_it_only_once(result: object) -> None:
    async def scenario(cluster: TestCluster) -> None:
        _, owner, (caller, _) = await _placed(cluster)
        loads, calls = Loads(result, released=False), []
        for _ in range(2):
            calls.append(_get(cluster, caller, loads))
            await cluster.sleep(0.1)
        await cluster.pause(owner)
        began_at = cluster.now()
        loads.released.set()

        results = await asyncio.gather(*calls, return_exceptions=True)

        assert ["loaded"] * 2 == list(map(str, results))
        assert cluster.now() - began_at == pytest.approx(UNRESPONSIVE_OWNER_TIMEOUT, abs=0.1)
        await cluster.resume(owner)

    run_cluster(scenario, size=3, partition_count=8, gossip=GossipConfig())


@cluster_test("simulated", size=3, partition_count=8, replica_count=2)
async def test_a_rejected_renewal_leaves_a_later_load_of_the_key_shared(
    cluster: TestCluster,
) -> None:
    """The value cannot be encoded, so a call that waits on the owner instead runs the factory again."""
    _, _, (index, _) = await _placed(cluster)
    old, new = Loads("old", released=False), Loads(object(), released=False)
    calls = [_get(cluster, index, old)]
    await cluster.sleep(0.1)
    await cluster.member(index).map("users").delete(KEY)
    calls.append(_get(cluster, index, new))
    await cluster.sleep(RENEW_SECONDS + 0.1)

    calls.append(_get(cluster, index, new))
    await cluster.sleep(0.1)
    old.released.set()
    new.released.set()
    await asyncio.gather(*calls)

    assert [index] == new.started


@pytest.mark.parametrize("write", ["set", "set_many", "add", "incr"])
def test_a_write_releases_the_callers_that_wait_for_a_load(write: str) -> None:
    """They get its value at once, although the loader of another member still runs."""

    async def scenario(cluster: TestCluster) -> None:
        _, owner, (first, second) = await _placed(cluster)
        loads, users = Loads(released=False), cluster.member(owner).map("users")
        loader = _get(cluster, first, loads)
        await _begun(cluster, loads)
        waiter = _get(cluster, second, loads)
        await cluster.sleep(0.1)

        await (users.set_many({KEY: 1}) if write == "set_many" else getattr(users, write)(KEY, 1))
        await cluster.sleep(0.1)

        assert waiter.done()
        loads.released.set()
        assert (1, "loaded", 1) == (await waiter, await loader, await users.get(KEY))

    run_cluster(scenario, size=3, partition_count=8)


@cluster_test("simulated", size=1, partition_count=1)
async def test_a_processor_that_deletes_an_absent_key_outdates_its_load(
    cluster: TestCluster,
) -> None:
    """The same holds for a further key of a transaction. A processor that only reads outdates nothing."""
    node, users = node_of(cluster, 0), cluster.member(0).map("users")
    node.register_processor("read", lambda *_: None)
    node.register_processor("delete", lambda *entries: MutableEntry.delete(entries[-1]))

    async def together(function: str) -> None:
        keys, arguments = (encode_key("other"), encode_key(KEY)), encode_value([])
        request = Execute("users", 0, keys[0], 1, function, arguments, NEVER, others=keys[1:])
        await run_on(cluster, 0, lambda: node._rpc._handlers[Execute](request, Peer(None, None)))

    for function, expected in (("delete", None), ("read", "loaded")):
        for execute in (partial(users.execute, KEY), together):
            await users.delete(KEY)
            loads = Loads(released=False)
            caller = _get(cluster, 0, loads)
            await _begun(cluster, loads)

            await execute(function)
            loads.released.set()

            assert "loaded" == await caller
            assert expected == await users.get(KEY)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_cut_off_loader_does_not_store(cluster: TestCluster) -> None:
    """Its lease ended unrenewed, another member loaded meanwhile: the later load stays, and all get that."""
    _, _, (first, second) = await _placed(cluster)
    cut, loads = Loads("cut off", released=False), Loads("newer")
    lost = _get(cluster, first, cut)
    await _begun(cluster, cut)
    cluster.isolate(first)

    assert "newer" == await _get(cluster, second, loads)
    cluster.heal()
    await cluster.wait_for_convergence()
    cut.released.set()

    assert "newer" == await lost
    assert ["newer"] * 3 == [await m.map("users").get(KEY) for m in cluster.members]
    assert 1 == len(loads.started)


@cluster_test("simulated", size=3, partition_count=8)
async def test_an_error_reaches_the_callers_of_all_members(cluster: TestCluster) -> None:
    """The error keeps its type and arguments. It is not cached, so the next caller loads again."""
    _, owner, (first, second) = await _placed(cluster)
    failing = Loads(LookupError("gone", 7), released=False)
    callers = [_get(cluster, index, failing) for index in (first, second, owner) * 3]
    await _begun(cluster, failing)
    await cluster.sleep(0.1)
    failing.released.set()

    results = await asyncio.gather(*callers, return_exceptions=True)

    assert [(LookupError, ("gone", 7))] * 9 == [(type(r), r.args) for r in results]
    assert 1 == len(failing.started)
    assert "fine" == await _get(cluster, second, Loads("fine"))


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_loader_error_is_not_taken_for_a_silent_owner(cluster: TestCluster) -> None:
    """A factory that uses another cache can raise the same errors as a request to the owner."""
    _, owner, (first, second) = await _placed(cluster)
    failing = Loads(UnavailableError("another cache is down"), released=False)
    callers = [_get(cluster, index, failing) for index in (first, second, owner)]
    await _begun(cluster, failing)
    await cluster.sleep(0.1)
    failing.released.set()

    results = await asyncio.gather(*callers, return_exceptions=True)

    assert [UnavailableError] * 3 == list(map(type, results))
    assert 1 == len(failing.started)


class ForeignError(Exception):
    """An exception that holds an object of its process."""

    def __init__(self, *, code: int) -> None:
        super().__init__("code", code)
        self.connection = object()


@cluster_test("simulated", size=3, partition_count=8)
async def test_an_error_that_cannot_be_rebuilt_is_described(cluster: TestCluster) -> None:
    """Its own callers get it as it is."""
    _, _, (first, second) = await _placed(cluster)
    failing = Loads(ForeignError(code=5), released=False)
    one = _get(cluster, first, failing)
    await _begun(cluster, failing)
    two = _get(cluster, second, failing)
    await cluster.sleep(0.1)
    failing.released.set()

    with pytest.raises(ForeignError):
        await one
    with pytest.raises(LoaderError, match=r"ForeignError: \('code', 5\)"):
        await two


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_cached_function_runs_again_if_its_error_cannot_be_rebuilt(
    cluster: TestCluster,
) -> None:
    """Frameworks choose the response by the error's class, so a `LoaderError` would turn 404 into 500."""
    _, _, members = await _placed(cluster)
    failing = Loads(ForeignError(code=5), released=False)

    def call(index: int) -> Any:  # Any: a coroutine
        function = node_of(cluster, index).map("users").cached(key=KEY)(failing.on(index))
        return run_on(cluster, index, function)

    calls = asyncio.gather(*map(call, members), return_exceptions=True)
    await _begun(cluster, failing)
    await cluster.sleep(0.1)
    assert 1 == len(failing.started)
    failing.released.set()

    results = await calls
    assert [ForeignError] * 2 == list(map(type, results))


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_shared_refresh_to_nothing_returns_after_the_old_value_is_gone(
    cluster: TestCluster,
) -> None:
    _, _, (first, second) = await _placed(cluster)
    loads = Loads(None, released=False)
    await run_on(cluster, first, lambda: node_of(cluster, first).map("users").set(KEY, "old"))

    async def refresh_and_read(index: int) -> object:
        users = node_of(cluster, index).map("users")
        await users.cached(key=lambda: KEY, skip_none=True)(loads.on(index)).refresh()
        return await users.get(KEY)

    calls = [asyncio.ensure_future(run_on(cluster, first, partial(refresh_and_read, first)))]
    await _begun(cluster, loads)
    calls.append(asyncio.ensure_future(run_on(cluster, second, partial(refresh_and_read, second))))
    await cluster.sleep(0.1)
    for other in {0, 1, 2} - {first}:
        cluster.link(first, other, latency=0.05)
    loads.released.set()

    assert [None, None] == await asyncio.gather(*calls)
    for other in {0, 1, 2} - {first}:
        cluster.mend(first, other, may_be_idle=True)


@pytest.mark.parametrize("old", ["old", LookupError("no row")])
@pytest.mark.parametrize("first_min_ttl", [0, math.inf])
@pytest.mark.parametrize("callers", [(0,), (1,), (0, 0, 0), (1, 2)])
def test_a_refresh_does_not_take_an_earlier_load(
    old: object, first_min_ttl: float, callers: tuple[int, ...]
) -> None:
    """The refreshes share the next load."""

    async def scenario(cluster: TestCluster) -> None:
        earlier, later = Loads(old, released=False), Loads("new", released=False)
        first = _get(cluster, 0, earlier, min_ttl=first_min_ttl)
        await _begun(cluster, earlier)
        refreshes = [_get(cluster, index, later, min_ttl=math.inf) for index in callers]
        for loads in (earlier, later):
            await cluster.sleep(1.5 * WAIT_SECONDS)
            loads.released.set()
        await asyncio.gather(first, return_exceptions=True)

        assert {"new"} == set(await asyncio.gather(*refreshes))
        assert "new" == await cluster.member(2).map("users").get(KEY)
        assert 1 == len(later.started)

    run_cluster(scenario, size=3, partition_count=8)


@pytest.mark.parametrize("old", ["old", Loaded("old", store=False), LookupError("no row")])
@pytest.mark.parametrize("removal", ["delete", "invalidate_tags", "clear"])
def test_a_call_after_another_members_removal_does_not_take_an_earlier_load(
    removal: str, old: object
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        _, owner, (caller, _) = await _placed(cluster)
        earlier, later = Loads(old, released=False), Loads("new")
        first = _get(cluster, caller, earlier, tags=[KEY])
        await _begun(cluster, earlier)
        remove = getattr(node_of(cluster, owner).map("users"), removal)
        await run_on(cluster, owner, remove if removal == "clear" else partial(remove, KEY))
        calls = [_get(cluster, caller, later) for _ in range(3)]
        await cluster.sleep(0.1)
        earlier.released.set()
        await asyncio.gather(first, return_exceptions=True)

        assert ["new"] * 3 == await asyncio.gather(*calls)
        assert 1 == len(later.started)

    run_cluster(scenario, size=3, partition_count=8)


@pytest.mark.parametrize("result", ["loaded", Loaded("loaded", store=False), LookupError("loaded")])
def test_late_calls_share_a_load_that_is_still_valid(result: object) -> None:
    async def scenario(cluster: TestCluster) -> None:
        loads, calls = Loads(result, released=False), []
        for index in (0, 1, 2) * 2:
            calls.append(_get(cluster, index, loads))
            await cluster.sleep(0.1)
        loads.released.set()
        results = await asyncio.gather(*calls, return_exceptions=True)

        assert ({"loaded"}, [0]) == (set(map(str, results)), loads.started)

    run_cluster(scenario, size=3, partition_count=8)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_cancelled_loader_hands_over_at_once(cluster: TestCluster) -> None:
    """Its last caller left; a caller on another member goes on."""
    _, _, (first, second) = await _placed(cluster)
    given_up, loads = Loads(released=False), Loads()
    leaving = node_of(cluster, first).map("users")

    async def leave() -> None:
        async with asyncio.timeout(1.0):
            await leaving.get_or_set(KEY, given_up.on(first))

    lost = asyncio.ensure_future(run_on(cluster, first, leave))
    await _begun(cluster, given_up)
    waiting = _get(cluster, second, loads)
    started = cluster.now()
    with pytest.raises(TimeoutError):
        await lost

    assert "loaded" == await waiting
    assert cluster.now() - started < 2.0  # A lease that nobody renews lasts much longer.


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_loader_that_is_cancelled_as_its_factory_returns_releases_the_lease(
    cluster: TestCluster,
) -> None:
    _, _, (first, second) = await _placed(cluster)
    leaving = node_of(cluster, first).map("users")

    async def leave() -> None:
        def cancel() -> None:
            caller.cancel()

        caller = asyncio.ensure_future(leaving.get_or_set(KEY, cancel))
        await asyncio.wait([caller])

    await run_on(cluster, first, leave)
    started = cluster.now()
    await _get(cluster, second, Loads())

    assert cluster.now() - started < LEASE_SECONDS / 2


@cluster_test("simulated", size=2, partition_count=8, limits=LimitsConfig(in_flight_max=64))
async def test_the_error_of_a_load_on_a_full_link_does_not_reach_the_callers_next_load(
    cluster: TestCluster,
) -> None:
    users = node_of(cluster, 1).map("users")
    names = (f"k{i}" for i in range(400))
    keys = [key for key in names if await cluster.owner_of(users.partition_of(key)) == 0][:100]
    failing = Loads(ValueError("the database is down"), released=False)
    cluster.link(0, 1, latency=0.005)
    cluster.link(1, 0, latency=0.005)

    async def fail_and_load_again() -> None:
        callers = [asyncio.ensure_future(users.get_or_set(key, failing.on(1))) for key in keys]
        await cluster.sleep(1.0)
        assert 100 == len(failing.started)
        failing.released.set()
        await asyncio.gather(*callers, return_exceptions=True)
        again = (users.get_or_set(key, Loads().on(1)) for key in keys)
        assert ["loaded"] * 100 == await asyncio.gather(*again, return_exceptions=True)

    await run_on(cluster, 1, fail_and_load_again)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_caller_that_never_gets_the_lease_loads_without_it(cluster: TestCluster) -> None:
    """A caller on the owner gives up each load, and has the next lease before a request can arrive."""
    _, owner, (other, _) = await _placed(cluster)
    cluster.link(other, owner, latency=0.002)
    users, endless = node_of(cluster, owner).map("users"), Loads(released=False)

    async def give_up_loads() -> None:
        for _ in range(100):
            with suppress(TimeoutError):
                await asyncio.wait_for(users.get_or_set(KEY, endless.on(owner)), 0.1)

    giving_up = asyncio.ensure_future(run_on(cluster, owner, give_up_loads))
    await cluster.sleep(0.05)

    assert "loaded" == await _get(cluster, other, Loads())

    assert not giving_up.done()
    await giving_up


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_later_call_does_not_get_the_result_of_a_load_that_lost_its_lease(
    cluster: TestCluster,
) -> None:
    """The first call falls back on that result, because the load that it then waits for fails."""

    class UnknownError(Exception):
        """Other members cannot rebuild this class."""

    _, owner, (first, second) = await _placed(cluster)
    old, failing = Loads("old", released=False), Loads(UnknownError(), released=False)
    earlier = _get(cluster, first, old)
    await cluster.sleep(0.1)
    await cluster.remove_member(owner)
    await cluster.member(second).map("users").delete(KEY)
    other = _get(cluster, second, failing)
    await cluster.sleep(0.1)
    old.released.set()
    await cluster.sleep(5.0)

    later = _get(cluster, first, Loads("new"))
    await cluster.sleep(0.1)
    failing.released.set()

    results = await asyncio.gather(earlier, later, other, return_exceptions=True)
    assert ["old", LoaderError] == [results[0], type(results[1])]


@cluster_test("simulated", size=3, partition_count=8)
async def test_an_unstored_result_with_an_invalidated_tag_is_not_passed_on(
    cluster: TestCluster,
) -> None:
    _, _, (first, second) = await _placed(cluster)
    old = Loads(Loaded("old", tags=("t",), store=False), released=False)
    earlier = _get(cluster, first, old)
    await cluster.sleep(0.1)
    await run_on(
        cluster, second, partial(node_of(cluster, second).map("users").invalidate_tags, "t")
    )
    later = _get(cluster, second, Loads("new"))
    await cluster.sleep(0.1)

    old.released.set()

    assert ("old", "new") == (await earlier, await later)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_write_on_any_member_beats_a_load_on_any_other(cluster: TestCluster) -> None:
    """Also a delete of what is not there yet: nothing from before it is stored."""
    _, _, (first, second) = await _placed(cluster)
    users: Any = cluster.member(second).map("users")  # Any: methods by name
    for write, arguments in {"set": (KEY, "written"), "delete": (KEY,), "clear": ()}.items():
        await users.delete(KEY)
        loads = Loads("old", released=False)
        caller = _get(cluster, first, loads)
        await _begun(cluster, loads)

        await getattr(users, write)(*arguments)
        loads.released.set()

        assert "old" == await caller
        assert {"set": "written"}.get(write) == await users.get(KEY)


@pytest.mark.parametrize("write", ["pipeline", "add", "incr", "invalidate_tags"])
def test_a_call_after_a_write_of_its_member_joins_no_older_load(write: str) -> None:
    """A pipeline writes when it is sent, not when it is filled. New values expire before the call."""

    async def scene(cluster: TestCluster) -> None:
        users = node_of(cluster, 0).map("users")
        old, new = Loads("old", released=False), Loads("new")
        batch = users.pipeline()
        batch.delete(KEY)
        caller = _get(cluster, 0, old, tags=["team"])
        await _begun(cluster, old)
        writes: dict[str, Any] = {  # Any: functions that return a coroutine
            "pipeline": partial(batch.__aexit__, None, None, None),
            "add": partial(users.add, KEY, "added", ttl=0.05),
            "incr": partial(users.incr, KEY, ttl=0.05),
            "invalidate_tags": partial(users.invalidate_tags, "team"),
        }

        await run_on(cluster, 0, writes[write])
        await cluster.sleep(0.1)
        later = _get(cluster, 0, new)
        await cluster.sleep(0.1)
        old.released.set()

        assert ["old", "new"] == [await caller, await later]

    run_cluster(scene, size=2, partition_count=1)


@cluster_test("simulated", size=2, partition_count=8)
async def test_clearing_a_namespace_beats_its_loads_on_other_members(cluster: TestCluster) -> None:
    """The keys and loads outside the namespace stay."""
    here, there = (node_of(cluster, index).map("users") for index in range(2))
    loads = Loads("old", released=False)
    for key in ("a:b:1", b"a:b:2", "a:bc", 4):
        await cluster.member(0).map("users").set(key, 1)
    callers = [
        asyncio.ensure_future(run_on(cluster, 0, partial(here.get_or_set, key, loads.on(0))))
        for key in ("a:b:ada", "a:ada")
    ]
    await cluster.sleep(0.1)

    count = await run_on(cluster, 1, there.namespace("a").namespace("b").clear)
    loads.released.set()

    assert ["old", "old"] == await asyncio.gather(*callers)
    assert (2, {"a:ada", "a:bc", 4}) == (count, set(await cluster.member(1).map("users").scan()))


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_version_that_was_merged_meanwhile_stays(cluster: TestCluster) -> None:
    """It came from a copy, as after a split, not through this owner's own writes."""
    partition, owner, (first, _) = await _placed(cluster)
    loads = Loads("old", released=False)
    caller = _get(cluster, first, loads)
    await _begun(cluster, loads)
    node = node_of(cluster, owner)
    merged = Entry(encode_value("merged"), node._services.replication.next_timestamp(), 7, math.inf)

    node._services.replication.replicas[partition].apply("users", encode_key(KEY), merged)
    loads.released.set()

    assert "old" == await caller
    assert "merged" == await cluster.member(owner).map("users").get(KEY)


@cluster_test("simulated", size=3, partition_count=8)
async def test_an_invalidation_on_any_member_beats_a_load_on_any_other(
    cluster: TestCluster,
) -> None:
    """A later caller does not get the old value, even if only the loader names the tag."""
    _, _, (first, second) = await _placed(cluster)
    old, new = Loads(Loaded("old", tags=("team",)), released=False), Loads("new")
    caller = _get(cluster, first, old)
    await _begun(cluster, old)
    users = node_of(cluster, second).map("users")

    await run_on(cluster, second, lambda: users.invalidate_tags("team"))
    later = _get(cluster, second, new)
    await cluster.sleep(0.1)
    old.released.set()

    assert "old" == await caller
    assert "new" == await later
    assert ["new"] * 3 == [await m.map("users").get(KEY) for m in cluster.members]


@cluster_test("simulated", size=3, partition_count=64)
async def test_tags_remove_keys_on_all_members_also_while_a_member_dies(
    cluster: TestCluster,
) -> None:
    """The tags are part of each copy."""
    users = node_of(cluster, 0).map("users")
    keys = [f"key-{n}" for n in range(300)]
    await run_on(cluster, 0, lambda: users.set_many(dict.fromkeys(keys, 1), tags=["team"]))
    await run_on(cluster, 0, lambda: users.set("other", 1, tags=["staff"]))
    await cluster.kill(2)

    count = await run_on(cluster, 0, lambda: users.invalidate_tags("team"))

    assert 300 == count
    await cluster.wait_for_convergence()
    assert {"other": 1} == await cluster.member(1).map("users").get_many([*keys, "other"])


@cluster_test("simulated", size=3, partition_count=64)
async def test_a_scan_yields_each_key_once_while_members_come_and_go(cluster: TestCluster) -> None:
    """Partitions move and an owner dies between its pages."""
    keys = [f"key-{n:05}" for n in range(5000)]
    await cluster.member(0).map("users").set_many(dict.fromkeys(keys, 1))
    users = node_of(cluster, 0).map("users")

    async with halfway(cluster, 0, lambda: users.scan("key-"), 1500) as seen:
        await cluster.add_member()
        await cluster.kill(2)
        await cluster.wait_for_convergence()

    assert keys == sorted(seen)


@pytest.mark.processes
def test_concurrent_misses_of_real_processes_load_once() -> None:
    """The benchmark's exit code says so; smaller here."""
    root = Path(__file__).resolve().parents[3]
    run = subprocess.run(
        [sys.executable, "benchmarks/bench_flight.py", "--processes", "4", "--keys", "3"],
        cwd=root,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )

    assert run.returncode == 0, run.stdout + run.stderr
    assert 3 == run.stdout.count("| key-")


@cluster_test("simulated", size=4, partition_count=8)
async def test_a_refresh_is_repeated_when_the_load_at_the_next_owner_is_cancelled(
    cluster: TestCluster,
) -> None:
    """Another caller's lease is no write: the old value would stay."""
    _, owner, (one, other, _) = await _placed(cluster)
    await cluster.member(one).map("users").set(KEY, "old")
    first, second = Loads("new", released=False), Loads("never", released=False)
    refreshing = _get(cluster, one, first, min_ttl=math.inf)
    await _begun(cluster, first)
    await cluster.remove_member(owner)
    await cluster.wait_for_convergence()
    cancelled = _get(cluster, other, second, min_ttl=math.inf)
    await _begun(cluster, second)

    first.released.set()
    await cluster.sleep(0.2)
    cancelled.cancel()

    assert "new" == await refreshing == await cluster.member(one).map("users").get(KEY)


@cluster_test("simulated", size=LOADS_MAX + 2, partition_count=8)
async def test_a_refresh_raises_if_the_owner_changes_during_each_of_its_loads(
    cluster: TestCluster,
) -> None:
    client = await cluster.client()
    await client.run(lambda one: one.map("users").set(KEY, "old"))
    partition, _, _ = await _placed(cluster)
    loads = Loads("new", released=False)
    refreshing = asyncio.ensure_future(
        client.run(lambda one: one.map("users").get_or_set(KEY, loads.on(0), min_ttl=math.inf))
    )
    for _ in range(LOADS_MAX):
        await _begun(cluster, loads)
        await cluster.remove_member(await cluster.owner_of(partition))
        await cluster.wait_for_convergence()
        loads.started.clear()
        loads.released.set()  # Only the running load gets through.
        loads.released.clear()

    with pytest.raises(IndeterminateError, match="during each of 5 loads"):
        await refreshing

    assert "old" == await client.run(lambda one: one.map("users").get(KEY))


@cluster_test("simulated", size=3, partition_count=8)
async def test_an_owner_that_hangs_during_a_load_delays_it_briefly(cluster: TestCluster) -> None:
    _, owner, (first, _) = await _placed(cluster)
    loads = Loads(released=False)
    caller = _get(cluster, first, loads)
    await _begun(cluster, loads)
    await cluster.pause(owner)
    began_at = cluster.now()

    loads.released.set()

    assert "loaded" == await caller
    assert cluster.now() - began_at <= UNRESPONSIVE_OWNER_TIMEOUT + 0.01
    await cluster.resume(owner)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_cycle_of_loads_across_members_raises_but_a_chain_does_not(
    cluster: TestCluster,
) -> None:
    async def call(name: str, index: int) -> object:
        users = node_of(cluster, index).map(name)

        async def load() -> object:
            await asyncio.wait([asyncio.Future[None]()], timeout=1)  # All loads have begun.
            if (name, index) == ("chain", 2):
                await released.wait()
                return "end"
            return await users.get_or_set((index + 1) % 3, lambda: "second load")

        return await run_on(cluster, index, lambda: users.get_or_set(index, load))

    released = asyncio.Event()
    chain = asyncio.gather(*(call("chain", index) for index in range(3)))
    async with asyncio.timeout(15):
        errors = await asyncio.gather(*(call("cycle", n) for n in range(3)), return_exceptions=True)
    released.set()

    assert all(isinstance(e, CacheError) and "wait for itself" in str(e) for e in errors)
    assert await chain == ["end"] * 3


@cluster_test("simulated", size=3, partition_count=8)
async def test_the_error_of_an_abandoned_load_reaches_no_member(cluster: TestCluster) -> None:
    _, owner, (other, _) = await _placed(cluster)
    closed, working = Loads(RuntimeError("session closed"), released=False), Loads()
    first = _get(cluster, other, closed)
    await _begun(cluster, closed)
    waiters = [_get(cluster, index, working) for index in (owner, other)]
    await asyncio.wait(waiters, timeout=2 * UNRESPONSIVE_OWNER_TIMEOUT)

    first.cancel()
    await asyncio.wait(waiters, timeout=0.1)
    closed.released.set()

    assert await asyncio.gather(*waiters) == ["loaded"] * 2
    assert len(working.started) == 1


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_cached_call_that_misses_reads_once(cluster: TestCluster) -> None:
    """The request for the lease returns a value that has arrived since that read."""
    _, _, (caller,) = await _placed(cluster)
    users = node_of(cluster, caller).map("users")
    read = users.cached(key=lambda: KEY)(Loads().on(caller))

    with patch.object(MapAccess, "read", autospec=True, side_effect=MapAccess.read) as reads:
        assert "loaded" == await run_on(cluster, caller, read)

    assert (1, 1) == (reads.call_count, users.stats().misses)
