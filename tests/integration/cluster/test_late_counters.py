"""Hosts stop in turn, so the last one dumps every counter. The others start long before it."""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final, Literal
from unittest.mock import patch

import pytest

from cache.cluster import Node, StoreConfig
from cache.cluster.dumps.file import dumps_in, open_locked
from cache.cluster.dumps.folder import Dump
from cache.cluster.dumps.loading import DumpLoader
from cache.cluster.dumps.messages import FetchProgress
from cache.cluster.hlc import COUNTER_BITS, loaded_above
from cache.cluster.ids import PROCESS_TAG, Address
from cache.cluster.owner.builtin import ADD_FLOAT, INCREMENTS
from cache.cluster.resp.processors import PROCESSORS
from cache.cluster.transport.rpc import RpcEndpoint
from cache.errors import IndeterminateError, NoQuorumError, RejectedError, UnavailableError
from cache.integrations.rate import Limiter
from cache.testing import MemberHandle, RecordingStore, TestCluster, run_cluster
from tests.integration.inside import add_hosts, node_of

pytestmark = pytest.mark.sim

KEYS: Final = range(8)


def _run(scenario: Callable[[TestCluster], Awaitable[None]], folder: Path, **config: Any) -> None:
    async def stop_and_run(cluster: TestCluster) -> None:
        await add_hosts(cluster, folder, 3)
        items = dict.fromkeys(KEYS, 100)
        await cluster.member(0).run(lambda node: node.map("shop").set_many(items, tags=["red"]))
        for index in range(3):
            await cluster.remove_member(index)
        await cluster.restart(0)
        await scenario(cluster)

    run_cluster(stop_and_run, size=0, partition_count=6, **{"tombstone_lifetime": 120.0, **config})


async def _check_rejected(cluster: TestCluster, delta: float = 1) -> None:
    await cluster.wait_for_convergence()
    for key in KEYS:
        with pytest.raises(NoQuorumError, match="dump of a host that has not started"):
            await cluster.member(0).map("shop").incr(key, delta)


@pytest.mark.parametrize("delta", [1, 0.5])
def test_no_counter_restarts_before_the_last_host(tmp_path: Path, delta: float) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await _check_rejected(cluster, delta)
        await cluster.restart(1)
        await cluster.sleep(3.0)
        await _check_rejected(cluster, delta)
        shop = (await cluster.restart(2)).map("shop")

        assert [100 + delta] * len(KEYS) == [await shop.incr(key, delta) for key in KEYS]
        await cluster.sleep(2.0)
        assert {1} == {await shop.incr(f"new {key}") for key in KEYS}

    _run(scenario, tmp_path)


@pytest.mark.parametrize("by_tag", [False, True])
def test_a_removal_reports_that_it_has_missed_a_dump(tmp_path: Path, by_tag: bool) -> None:
    """It still removes the keys that are there. It succeeds once the dump has arrived."""

    async def remove(node: Node) -> int:
        shop = node.map("shop")
        return await (shop.invalidate_tags("red") if by_tag else shop.clear())

    async def scenario(cluster: TestCluster) -> None:
        first = cluster.member(0)
        await first.run(lambda node: node.map("shop").set("new", 1, tags=["red"]))

        with pytest.raises(IndeterminateError, match=r"removed 1 keys, but .* dump of a host"):
            await first.run(remove)
        assert not await first.map("shop").exists("new")

        await cluster.restart(2)
        await cluster.sleep(3.0)
        assert len(KEYS) == await first.run(remove)

    _run(scenario, tmp_path)


@pytest.mark.parametrize("partition", range(6))
def test_one_partition_with_a_missing_dump_fails_a_removal(partition: int) -> None:
    """Neither a later partition nor another owner hides it."""

    async def scenario(cluster: TestCluster) -> None:
        for index in range(3):
            node_of(cluster, index)._services.replication.guarded.partitions.add(partition)

        with pytest.raises(IndeterminateError, match="dump of a host"):
            await cluster.member(0).map("shop").clear()

    run_cluster(scenario, size=3, partition_count=6)


def test_no_counter_restarts_while_the_last_host_loads_its_dump(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.restart(1)
        may_load, send = asyncio.Event(), DumpLoader.send

        async def send_later(*args: Any) -> int:  # Any: passed on
            while not may_load.is_set():
                await cluster.sleep(0.1)
            return await send(*args)

        with patch.object(DumpLoader, "send", send_later):
            starting = asyncio.ensure_future(cluster.restart(2))
            await cluster.sleep(4.0)
            calls = (cluster.member(0).map("shop").incr(key) for key in KEYS)
            errors = await asyncio.gather(*calls, return_exceptions=True)
            may_load.set()
            await starting

        assert all(isinstance(error, RejectedError) for error in errors)

    _run(scenario, tmp_path)


def test_an_operator_sees_how_long_the_dump_can_still_arrive(tmp_path: Path) -> None:
    async def advice(node: Node) -> list[str]:
        overview = await node.observer().overview()
        return [one["todo"] for one in overview["problems"] if "dump" in one["title"]]

    async def scenario(cluster: TestCluster) -> None:
        await cluster.sleep(90.0)
        assert ["Start all hosts now. The dump becomes invalid in 30 s at the latest."] == (
            await cluster.member(0).run(advice)
        )
        await cluster.restart(2)
        await cluster.sleep(3.0)
        assert [] == await cluster.member(0).run(advice)

    _run(scenario, tmp_path)


def test_the_increments_of_the_redis_port_count_as_such() -> None:
    assert {one for one in PROCESSORS if "incr" in one} == set(INCREMENTS) - {ADD_FLOAT}


def test_a_restart_of_the_early_host_renews_the_wait(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set("other", 1)
        await cluster.sleep(100.0)
        await cluster.remove_member(0)
        await cluster.restart(0)
        await cluster.sleep(100.0)

        await _check_rejected(cluster)
        await cluster.sleep(25.0)
        assert 1 == await cluster.member(0).map("shop").incr(0)

    _run(scenario, tmp_path)


def test_counters_restart_once_the_missing_dump_is_outlived(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        node = cluster.member(0).node
        await cluster.sleep(100.0)
        await _check_rejected(cluster)
        assert 0 < node.inspect("status")["missing_dump_seconds"] <= 20
        await cluster.sleep(25.0)

        assert 0 == node.inspect("status")["missing_dump_seconds"]
        assert 1 == await cluster.member(0).map("shop").incr(0)

    _run(scenario, tmp_path)


def test_a_counter_needs_no_dump_if_it_expires_soon_or_was_written(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        shop = cluster.member(0).map("shop")
        await shop.set(1, 10)
        await shop.delete(2)

        assert 1 == await cluster.member(0).run(lambda node: node.map("shop").incr(0, ttl=120))
        with pytest.raises(NoQuorumError):
            await cluster.member(0).run(lambda node: node.map("shop").incr(3, ttl=3600))
        assert [11, 1] == [await shop.incr(1), await shop.incr(2)]

    _run(scenario, tmp_path)


@pytest.mark.parametrize("delta", [1, 0.5])
def test_no_dumped_counter_is_reported_as_absent(tmp_path: Path, delta: float) -> None:
    """An application would create the key with `set`."""

    async def increment(node: Node) -> None:
        with pytest.raises(NoQuorumError):
            await node.map("shop").incr(0, delta, initial=None)
        with pytest.raises(KeyError):
            await node.map("shop").incr(0, delta, initial=None, ttl=60)

    _run(lambda cluster: cluster.member(0).run(increment), tmp_path)


@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_script_makes_no_entry_outdated(tmp_path: Path, *, has_restarted: bool) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").set(0, 5)
        if has_restarted:
            await cluster.remove_member(0)
            await cluster.restart(0)
        for _ in range(2):
            script = await cluster.add_member(dump_dir=str(tmp_path / "0"))
            await cluster.sleep(1.0)
            await cluster.remove_member(script.index)
            await cluster.sleep(3.0)

        shop = cluster.member(0).map("shop")
        assert (True, 6) == (await shop.touch(0, 3600), await shop.incr(0))

    _run(scenario, tmp_path)


def test_only_limits_of_up_to_two_minutes_restart(tmp_path: Path) -> None:
    """The README's `ttl="5m"` is too long for that, however long the dump stays valid."""

    async def count(node: Node) -> None:
        shop = node.map("shop")
        assert await Limiter(shop, "5/2m").hit("ada")
        with pytest.raises(NoQuorumError, match="dump of a host that has not started"):
            await Limiter(shop, "5/121s").hit("ada")
        with pytest.raises(NoQuorumError, match="dump of a host that has not started"):
            await shop.incr(0, ttl="5m")

    _run(lambda cluster: cluster.member(0).run(count), tmp_path, tombstone_lifetime=600.0)


def test_add_restarts_no_counter(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        shop = cluster.member(0).map("shop")

        with pytest.raises(NoQuorumError):
            await shop.add(0, 0)
        assert await shop.add(1, "text")

    _run(scenario, tmp_path)


@pytest.mark.parametrize(("write", "ttl"), [("behind", None), ("behind", 60.0), (None, None)])
def test_no_counter_continues_from_a_row_that_lacks_the_dumped_sum(
    tmp_path: Path, write: Literal["behind"] | None, ttl: float | None
) -> None:
    rows = RecordingStore(compares=True)
    rows.rows.update(dict.fromkeys(KEYS, 50))

    async def scenario(cluster: TestCluster) -> None:
        rows.is_down = False
        for key in KEYS:
            with pytest.raises(NoQuorumError):
                await cluster.member(0).run(partial(_increment, key=key, ttl=ttl))
        await cluster.restart(1)
        shop = (await cluster.restart(2)).map("shop")
        await cluster.sleep(2.0)

        assert {101} == {await shop.incr(key) for key in KEYS}

    rows.is_down = True
    _run(scenario, tmp_path, stores={"shop": StoreConfig(store=rows, write=write)})


@pytest.mark.parametrize("write", ["behind", None])
def test_a_touched_row_replaces_no_dumped_value(
    tmp_path: Path, write: Literal["behind"] | None
) -> None:
    rows = RecordingStore(compares=True)
    rows.rows[0] = 50

    async def scenario(cluster: TestCluster) -> None:
        rows.is_down = False
        assert await cluster.member(0).map("shop").touch(0, 3600)
        with pytest.raises(NoQuorumError):
            await cluster.member(0).map("shop").incr(0)

        assert 100 == await (await cluster.restart(2)).map("shop").get(0)

    rows.is_down = True
    _run(scenario, tmp_path, stores={"shop": StoreConfig(store=rows, write=write)})


async def _increment(node: Node, key: int, ttl: float | None) -> object:
    return await node.map("shop").incr(key, ttl=ttl)


def test_counters_are_accepted_once_all_hosts_are_back_without_the_dump(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        shutil.rmtree(tmp_path / "2")
        for index in (1, 2):
            await _check_rejected(cluster)
            await cluster.restart(index)
        await cluster.sleep(2.0)

        assert {1} == {await cluster.member(0).map("shop").incr(key) for key in KEYS}

    _run(scenario, tmp_path)


def test_a_write_through_counter_needs_no_dump(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        shop = cluster.member(0).map("shop")

        assert [101, 1] == [await shop.incr(0), await shop.incr("new")]

    _run(scenario, tmp_path, stores={"shop": StoreConfig(store=RecordingStore(), write="through")})


def test_a_write_through_counter_that_is_never_loaded_needs_the_dump(tmp_path: Path) -> None:
    store = StoreConfig(store=RecordingStore(), write="through", read=False)

    _run(_check_rejected, tmp_path, stores={"shop": store})


def test_a_missing_host_blocks_no_counter_if_the_others_have_every_partition(
    tmp_path: Path,
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set_many(dict.fromkeys(KEYS, 100))
        await asyncio.gather(*map(cluster.remove_member, range(2)))
        shop = (await cluster.restart(0)).map("shop")

        assert [101, 1] == [await shop.incr(0), await shop.incr("new")]

    run_cluster(scenario, size=0, partition_count=6)


def test_counters_are_accepted_once_the_last_host_is_back_without_the_others(
    tmp_path: Path,
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.restart(2)
        await cluster.sleep(3.0)

        assert {1} == {await cluster.member(0).map("shop").incr(f"new {key}") for key in range(30)}

    _run(scenario, tmp_path)


@pytest.mark.parametrize("seed", range(6))
def test_no_counter_restarts_whichever_worker_has_read_the_dumps(tmp_path: Path, seed: int) -> None:
    """The seeds differ in whether the reader is the first worker whose wait ends."""

    async def scenario(cluster: TestCluster) -> None:
        for host in "aabb":
            await cluster.add_member(dump_dir=str(tmp_path / host), host=host)
        await cluster.wait_for_convergence()
        await cluster.member(0).map("shop").set_many(dict.fromkeys(KEYS, 100))
        for workers in ((0, 1), (2, 3)):
            await asyncio.gather(*map(cluster.remove_member, workers))

        await asyncio.gather(*map(cluster.restart, (0, 1)))

        await _check_rejected(cluster)

    run_cluster(scenario, size=0, partition_count=6, seed=seed)


@pytest.mark.parametrize(
    ("containers", "folders"),
    [("aba", "aba"), ("abc", "abc"), ("aaa", "abc")],
    ids=["a worker", "a container", "a node"],
)
def test_no_new_member_stands_for_an_absent_one_on_its_machine(
    tmp_path: Path, containers: str, folders: str
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        async def start(index: int) -> None:
            tags, folder = {PROCESS_TAG: f"1@{containers[index]}"}, tmp_path / folders[index]
            await cluster.add_member(dump_dir=str(folder), host="one", tags=tags)

        await start(0)
        await start(1)
        await cluster.wait_for_convergence()
        await cluster.member(0).map("shop").set_many(dict.fromkeys(KEYS, 100))
        for index in (0, 1):
            await cluster.remove_member(index)

        await cluster.restart(0)
        await start(2)
        await cluster.sleep(3.0)

        await _check_rejected(cluster)

    run_cluster(scenario, size=0, partition_count=6)


def test_a_host_is_not_back_while_a_worker_that_has_not_joined_has_its_dump(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.restart(1)
        (path,) = dumps_in(tmp_path / "2")
        file = open_locked(path)
        assert file is not None
        with file:
            await cluster.restart(2)
            await cluster.sleep(3.0)

            await _check_rejected(cluster)

    _run(scenario, tmp_path)


def test_the_last_dump_of_an_earlier_run_ends_no_wait(tmp_path: Path) -> None:
    """Host 2 has missed a whole run, in which host 1 stopped last."""

    async def scenario(cluster: TestCluster) -> None:
        shop = (await cluster.restart(1)).map("shop")
        await shop.set("new", 100)
        for index in (0, 1):
            await cluster.remove_member(index)
        for index in (0, 2):
            shop = (await cluster.restart(index)).map("shop")
        await cluster.sleep(3.0)

        with pytest.raises(NoQuorumError):
            await shop.incr("new")

    _run(scenario, tmp_path)


@pytest.mark.parametrize("groups", [[(0,), (2,)], [(0, 2)]], ids=["in turn", "together"])
@pytest.mark.parametrize("versions_ahead", [0.0, 3600.0])
def test_a_replica_of_an_earlier_run_does_not_count(
    tmp_path: Path, groups: list[tuple[int, ...]], versions_ahead: float
) -> None:
    """Hosts 0 and 1 have every partition without host 2, so they create and change counters in between."""

    async def renew_all(node: Node) -> set[bool]:
        renewals = (partial(node.map("shop").touch, ttl=3600), node.map("shop").persist)
        return {await renew(key) for renew in renewals for key in range(15)}

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        peers = [member.address for member in cluster.members]
        for index in range(3):
            replication = node_of(cluster, index)._services.replication
            replication.hlc.next_timestamp(replication.clock.wall() + versions_ahead)
        await cluster.member(0).map("shop").set_many(dict.fromkeys(range(15), 0))
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in (0, 1)))
        assert {1} == await _increment_all(cluster.member(0))
        for index in (0, 1):
            await cluster.remove_member(index)
        for group in groups:
            await asyncio.gather(*(cluster.restart(index, peers=peers) for index in group))
        await cluster.sleep(3.0)

        assert {False} == await cluster.member(0).run(renew_all)
        assert {NoQuorumError} == await _increment_all(cluster.member(0))
        await cluster.restart(1, peers=peers)
        await cluster.sleep(3.0)
        assert {2} == await _increment_all(cluster.member(0))

    run_cluster(scenario, size=0, partition_count=18)


def test_the_ttl_of_the_call_decides_about_a_counter_of_an_earlier_run(tmp_path: Path) -> None:
    """Host 0 misses a run. Half of the counters in its dump expire soon, and the others never do."""

    async def create(node: Node) -> None:
        for key in range(30):
            await node.map("shop").incr(key, ttl=500 if key % 2 else None)

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        peers = [member.address for member in cluster.members]
        await cluster.member(0).run(create)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in (1, 2)))
        for index in (1, 2):
            await cluster.remove_member(index)
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in (0, 1)))
        await cluster.sleep(3.0)

        assert {NoQuorumError} == await _increment_all(cluster.member(0))
        for key in range(30):
            await cluster.member(0).run(partial(_increment, key=key, ttl=60))

    run_cluster(scenario, size=0, partition_count=18)


def test_no_counter_restarts_after_exits_without_an_event_loop(tmp_path: Path) -> None:
    async def dump(node: Node) -> None:
        node._services.dumps.write_without_loop()

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        await cluster.member(0).map("shop").set_many(dict.fromkeys(range(30), 100))
        for member in cluster.members:
            await member.run(dump)
        await asyncio.gather(*map(cluster.kill, range(3)))
        await cluster.restart(0)

        assert {NoQuorumError} == await _increment_all(cluster.member(0))
        shutil.rmtree(tmp_path / "1")
        shutil.rmtree(tmp_path / "2")
        await asyncio.gather(*map(cluster.restart, (1, 2)))
        await cluster.sleep(3.0)
        assert {101, 1} == await _increment_all(cluster.member(0))

    run_cluster(scenario, size=0, partition_count=18)


@pytest.mark.parametrize("restarts_after", [None, 1.0, 30.0])
@pytest.mark.parametrize("has_dump", [True, False])
def test_no_counter_restarts_while_a_host_with_an_unfinished_leave_is_absent(
    tmp_path: Path, restarts_after: float | None, *, has_dump: bool
) -> None:
    """The other member has never loaded a dump. It restarts during its hold, after it, or never."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(dump_dir=str(tmp_path / "0"))
        await cluster.add_member(dump_dir=str(tmp_path / "1"), leave_timeout=0.1)
        await cluster.wait_for_convergence()
        await cluster.member(0).map("shop").set_many(dict.fromkeys(range(30), 100))
        cluster.link(0, 1, latency=0.05)
        await cluster.remove_member(1)
        if restarts_after is not None:
            await cluster.sleep(restarts_after)
            await cluster.remove_member(0)
            await cluster.restart(0)
        await cluster.sleep(30.0)

        assert {101, NoQuorumError} == await _increment_all(cluster.member(0))
        if not has_dump:
            shutil.rmtree(tmp_path / "1")
        await cluster.restart(1)
        await cluster.sleep(5.0)
        assert {102, 101 if has_dump else 1} == await _increment_all(cluster.member(0))

    run_cluster(scenario, size=0, partition_count=18, replica_count=1)


def test_a_loaded_replica_does_not_count_after_its_partition_was_lost(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set_many(dict.fromkeys(range(30), 100))
        for index in (1, 0):
            await cluster.remove_member(index)
        await cluster.restart(0)
        await cluster.restart(1, leave_timeout=0.1)
        await cluster.wait_for_convergence()
        cluster.link(0, 1, latency=0.05)
        await cluster.remove_member(1)
        await cluster.sleep(30.0)

        assert {101, NoQuorumError} == await _increment_all(cluster.member(0))

    run_cluster(scenario, size=0, partition_count=18, replica_count=1)


def test_the_dump_of_an_unfinished_leave_does_not_count_as_the_last_one(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await _count_after_an_unfinished_leave(cluster, tmp_path)
        await cluster.remove_member(0)

        assert {NoQuorumError} == await _increment_all(await cluster.restart(1))

    run_cluster(scenario, size=0, partition_count=6)


async def _count_after_an_unfinished_leave(cluster: TestCluster, folder: Path) -> None:
    """Let host 1 dump 30 counters at 1. Host 0 then counts them to 2."""
    await cluster.add_member(dump_dir=str(folder / "0"))
    await cluster.add_member(dump_dir=str(folder / "1"), leave_timeout=0.1)
    await cluster.wait_for_convergence()
    assert {1} == await _increment_all(cluster.member(0))
    cluster.link(0, 1, latency=0.05)
    await cluster.remove_member(1)
    assert {2} == await _increment_all(cluster.member(0))


def test_the_dump_of_an_unfinished_leave_completes_no_start(tmp_path: Path) -> None:
    """That dump needs only host 0's. Host 0 has handed its entries to a new host, which starts last."""

    async def scenario(cluster: TestCluster) -> None:
        await _count_after_an_unfinished_leave(cluster, tmp_path)
        await cluster.add_member(dump_dir=str(tmp_path / "2"))
        await cluster.wait_for_convergence()
        peers = [member.address for member in cluster.members]
        for index in (0, 2):
            await cluster.remove_member(index)

        first = asyncio.gather(*(cluster.restart(index, peers=peers) for index in (0, 1)))
        await cluster.sleep(4.0)
        assert not first.done()
        await asyncio.gather(first, cluster.restart(2, peers=peers))
        assert {3} == await _increment_all(cluster.member(0))

    run_cluster(scenario, size=0, partition_count=18)


def test_no_outdated_sum_replaces_a_write_through_row(tmp_path: Path) -> None:
    store = RecordingStore()
    store.rows["row"] = 5

    async def scenario(cluster: TestCluster) -> None:
        await _count_after_an_unfinished_leave(cluster, tmp_path)
        await cluster.remove_member(0)
        member = await cluster.restart(1)

        assert {NoQuorumError} == await _increment_all(member)
        assert 5 == await member.map("shop").get("row")
        assert await member.map("shop").touch("row", 3600)
        assert 6 == await member.map("shop").incr("row")

    stores = {"shop": StoreConfig(store=store, write="through")}
    run_cluster(scenario, size=0, partition_count=18, stores=stores)


@pytest.mark.parametrize("last_call", ["get", "touch"])
def test_a_row_that_was_loaded_just_before_a_stop_can_be_outdated(
    tmp_path: Path, last_call: str
) -> None:
    """Host 2 misses a run. Its dump has rows that other owners loaded after its own last timestamp."""
    store = RecordingStore(compares=True)
    store.rows.update(dict.fromkeys(range(30), 100))

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        peers, shop = [one.address for one in cluster.members], cluster.member(0).map("shop")
        for key in range(30):
            await cluster.sleep(0.01)
            await shop.get(key)
            if last_call == "touch":
                await shop.touch(key, 3600)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in (0, 1)))
        assert {101} == await _increment_all(cluster.member(0))
        for index in (0, 1):
            await cluster.remove_member(index)
        for index in (0, 2):
            await cluster.restart(index, peers=peers)
        await cluster.sleep(3.0)

        assert {102, NoQuorumError} == await _increment_all(cluster.member(0))

    stores = {"shop": StoreConfig(store=store, write="through")}
    run_cluster(scenario, size=0, partition_count=18, stores=stores)


def test_touches_in_an_outdated_dump_make_no_later_write_outdated(tmp_path: Path) -> None:
    """The version of the touched row is a minute ahead of the clock. Host 2 then misses a run."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 3)
        peers = [one.address for one in cluster.members]
        await cluster.member(0).map("rows").get("hot")
        await cluster.member(0).map("rows").touch("hot", 3600)
        await asyncio.gather(*map(cluster.remove_member, range(3)))
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in (0, 1)))
        for index in (0, 1):
            await cluster.remove_member(index)
        for index in (0, 2):
            await cluster.restart(index, peers=peers)
        await cluster.sleep(3.0)
        assert NoQuorumError in await _increment_all(cluster.member(0))

        await cluster.member(0).map("shop").set_many(dict.fromkeys(range(30), 5))

        assert {6} == await _increment_all(cluster.member(0))

    store = RecordingStore(compares=True)
    store.rows["hot"] = 1
    stores = {"rows": StoreConfig(store=store, write="through")}
    with patch("cache.cluster.replication.entries.loaded_above", _a_minute_ahead):
        run_cluster(scenario, size=0, partition_count=18, stores=stores, replica_count=2)


def _a_minute_ahead(held: tuple[int, int] | None, timestamp: int, loader: int) -> tuple[int, int]:
    """Return the version that 60,000 touches at one instant would give."""
    return loaded_above(held, timestamp + (60_000 << COUNTER_BITS), loader)


@pytest.mark.parametrize("ttl", [None, 60.0])
@pytest.mark.parametrize("write", ["behind", "through"])
def test_no_absent_or_outdated_counter_replaces_a_row(
    tmp_path: Path, write: Literal["behind", "through"], ttl: float | None
) -> None:
    """The store is never read, so the counters that host 1 has not dumped are absent."""

    async def scenario(cluster: TestCluster) -> None:
        await _count_after_an_unfinished_leave(cluster, tmp_path)
        await cluster.remove_member(0)
        member = await cluster.restart(1)
        assert 1 in (await member.map("shop").get_many(range(30))).values()

        for key in range(60):
            with pytest.raises(NoQuorumError):
                await member.run(partial(_increment, key=key, ttl=ttl))

    store = StoreConfig(store=RecordingStore(compares=True), write=write, read=False)
    run_cluster(scenario, size=0, partition_count=18, stores={"shop": store})


@pytest.mark.parametrize("is_poll_lost", [False, True])
def test_no_counter_continues_while_the_dump_of_an_unfinished_leave_arrives(
    tmp_path: Path, *, is_poll_lost: bool
) -> None:
    """Only host 2's dump shows that host 1 has served after it. Host 0 has left before both."""
    call, deaf = RpcEndpoint.call, set[str]()

    def call_unless_poll(rpc: RpcEndpoint, address: Address, message: Any, **options: Any) -> Any:
        if address in deaf and isinstance(message, FetchProgress):
            raise UnavailableError("the poll is lost")
        return call(rpc, address, message, **options)

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.add_member(dump_dir=str(tmp_path / "2"), leave_timeout=0.1)
        await cluster.wait_for_convergence()
        peers = [member.address for member in cluster.members]
        assert {1} == await _increment_all(cluster.member(0))
        await cluster.remove_member(0)
        cluster.link(1, 2, latency=0.05)
        await cluster.remove_member(2)
        assert {2} == await _increment_all(cluster.member(1))
        await cluster.remove_member(1)
        await cluster.restart(0, peers=peers)
        if is_poll_lost:  # Host 2 can still get the history of deletes from a new host.
            await cluster.add_member(dump_dir=str(tmp_path / "3"), peers=peers)
            deaf.add(peers[0])
        await cluster.sleep(1.2)  # Host 0 has just polled.

        starting = asyncio.ensure_future(cluster.restart(2, peers=peers))
        bursts = []
        with patch.object(RpcEndpoint, "call", call_unless_poll):
            for _ in range(20):
                bursts.append(asyncio.ensure_future(_increment_all(cluster.member(0))))
                await cluster.sleep(0.1)
        await starting
        assert [{NoQuorumError}] * 20 == await asyncio.gather(*bursts)

    run_cluster(scenario, size=0, partition_count=18)


async def _increment_all(member: MemberHandle) -> set[object]:
    """Return the distinct results and types of errors of 30 counters."""
    calls = (member.map("shop").incr(key) for key in range(30))
    results = await asyncio.gather(*calls, return_exceptions=True)
    return {type(one) if isinstance(one, Exception) else one for one in results}


@pytest.mark.parametrize("is_late", [False, True])
def test_no_counter_restarts_after_the_reader_of_its_dump_is_killed(
    tmp_path: Path, *, is_late: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set_many(dict.fromkeys(range(30), 100))
        peers = (cluster.member(0).address,)
        for index in (0, 1):
            await cluster.remove_member(index)
        first = asyncio.ensure_future(cluster.restart(0))
        await cluster.sleep(20.0 if is_late else 1.0)
        await _kill_during_load(cluster, 1, peers)
        await first
        await cluster.sleep(15.0)

        assert {NoQuorumError} == await _increment_all(cluster.member(0))
        assert {101} == await _increment_all(await cluster.restart(1))

    run_cluster(scenario, size=0, partition_count=6)


def test_counters_wait_for_a_host_that_only_a_late_one_knows(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set_many(dict.fromkeys(KEYS, 100))
        await cluster.remove_member(0)
        await cluster.add_member(dump_dir=str(tmp_path / "2"))
        for index in (1, 2):
            await cluster.remove_member(index)
        for index in (0, 1):
            await cluster.restart(index)
        await cluster.sleep(3.0)

        await _check_rejected(cluster)

    run_cluster(scenario, size=0, partition_count=6)


def test_a_new_container_stands_for_the_writer_of_its_dump(tmp_path: Path) -> None:
    """Host 0 has restarted, so its guard ends only once all folders are searched."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.remove_member(0)
        await cluster.restart(0)
        for index in (1, 2):
            await _check_rejected(cluster)
            await cluster.add_member(dump_dir=str(tmp_path / str(index)), host=f"new-{index}")
        await cluster.sleep(5.0)

        assert {1, 101} == await _increment_all(cluster.member(0))

    _run(scenario, tmp_path)


def test_a_new_container_stands_for_all_that_had_its_folder_during_the_wait(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        member = cluster.member(0)
        for generation in range(3):
            await cluster.remove_member(member.index)
            member = await cluster.add_member(
                dump_dir=str(tmp_path / "0"), host=f"new-{generation}"
            )
        with pytest.raises(NoQuorumError):
            await member.map("shop").incr(0)
        for index in (1, 2):
            await cluster.restart(index, peers=[member.address])
        await cluster.sleep(5.0)

        assert {1, 101} == await _increment_all(member)

    _run(scenario, tmp_path)


def test_new_containers_stand_for_earlier_ones_that_ran_alone(tmp_path: Path) -> None:
    """Host 2 has every entry, so it runs without a guard. The dump of host 0 expects its first name."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.remove_member(0)
        await cluster.restart(2, host="second")
        await cluster.remove_member(2)
        await asyncio.gather(*(cluster.restart(one, host=f"third-{one}") for one in range(3)))
        await cluster.sleep(5.0)

        assert {1, 101} == await _increment_all(cluster.member(0))

    _run(scenario, tmp_path)


def test_a_folder_does_not_stand_for_a_name_that_has_moved_to_another(tmp_path: Path) -> None:
    """The hosts have the same path in production. The simulated ones need their own, so this is patched."""

    async def scenario(cluster: TestCluster) -> None:
        for index, host in enumerate("ab"):
            await cluster.add_member(dump_dir=str(tmp_path / str(index)), host=host)
        await cluster.wait_for_convergence()
        await cluster.member(0).map("shop").set_many(dict.fromkeys(KEYS, 100))
        await asyncio.gather(*map(cluster.remove_member, range(2)))
        await asyncio.gather(cluster.restart(0, host="b"), cluster.restart(1, host="a"))
        for index in range(2):
            await cluster.remove_member(index)

        await cluster.restart(0, host="b")
        await cluster.sleep(5.0)

        await _check_rejected(cluster)

    with (
        patch("cache.cluster.dumps.folder.folder_id", lambda member, _: member.host),
        patch("cache.cluster.dumps.service.folder_id", lambda member, _: member.host),
    ):
        run_cluster(scenario, size=0, partition_count=6)


@pytest.mark.parametrize("scripted", ["0", "01", "10"])
@pytest.mark.parametrize("workers", [1, 3])
def test_one_off_containers_between_a_stop_and_a_start_block_no_counter(
    tmp_path: Path, scripted: str, workers: int
) -> None:
    """Each container has a new name, and the volume of its host."""

    async def scenario(cluster: TestCluster) -> None:
        members = {"0": range(workers), "1": range(workers, 2 * workers)}
        for volume in "01":
            for _ in range(workers):
                await cluster.add_member(dump_dir=str(tmp_path / volume), host=f"old-{volume}")
        await cluster.wait_for_convergence()
        await cluster.member(0).map("shop").set_many(dict.fromkeys(KEYS, 100))
        await cluster.sleep(40.0)
        for volume in "01":
            await asyncio.gather(*map(cluster.remove_member, members[volume]))

        def start(volume: str, name: str) -> list[Awaitable[MemberHandle]]:
            return [cluster.restart(one, host=f"{name}-{volume}") for one in members[volume]]

        for volume in scripted:
            await asyncio.gather(*start(volume, "script"))
            await asyncio.gather(*map(cluster.remove_member, members[volume]))
        await asyncio.gather(*start("0", "new"), *start("1", "new"))
        await cluster.sleep(5.0)

        assert {1, 101} == await _increment_all(cluster.member(0))

    run_cluster(scenario, size=0, partition_count=6, tombstone_lifetime=30.0)


def test_a_volume_does_not_stand_for_its_former_host(tmp_path: Path) -> None:
    """A spare host runs twice with the volume of host 0, which then returns with an empty disk."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).map("shop").set_many(dict.fromkeys(KEYS, 100))
        await cluster.remove_member(0)
        (tmp_path / "0").rename(tmp_path / "spare")
        await cluster.add_member(dump_dir=str(tmp_path / "spare"))
        for index in (2, 0):
            await cluster.sleep(130.0)
            await cluster.remove_member(2)
            await cluster.restart(index)
        await cluster.wait_for_convergence()
        for index in (1, 0):
            await cluster.remove_member(index)

        for index in (1, 2):
            await cluster.restart(index)
            await cluster.sleep(5.0)

        with pytest.raises(NoQuorumError):
            await cluster.member(1).map("shop").incr(0)

    run_cluster(scenario, size=0, partition_count=6, tombstone_lifetime=120.0)


def test_a_delete_outlasts_a_long_downtime_before_the_late_host_starts(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("shop").delete(0)
        await cluster.remove_member(0)
        await cluster.sleep(900.0)

        for index in range(3):
            await cluster.restart(index)
            await cluster.sleep(20.0)

        assert set(KEYS) - {0} == set(await cluster.member(0).map("shop").get_many(KEYS))

    _run(scenario, tmp_path)


class _Hosts:
    """Stops and starts hosts in a random order. A host has one worker and its own folder."""

    def __init__(self, cluster: TestCluster, folder: Path, seed: int) -> None:
        self._cluster, self._folder, self._rng = cluster, folder, Random(seed)
        self.running: set[int] = set()
        self.stopped: set[int] = set()
        self._peers: list[str] = []
        self._last_run: set[int] = set()
        self._sums = Counter[int]()
        self.runs = 1
        """The number of the current run. Each run adds 12 counters."""

    async def add(self) -> None:
        """Add a host. The leave of one in three times out, because all links are slow."""
        index = len(self._peers)
        member = await self._cluster.add_member(
            dump_dir=str(self._folder / str(index)),
            leave_timeout=self._rng.choice([0.05, 30.0, 30.0]),
        )
        for other in range(index):
            self._cluster.link(other, index, latency=0.02)
        self.running.add(member.index)
        self._peers.append(member.address)

    async def stop_all(self) -> None:
        """Stop the hosts in groups. In between, they count, and a new one may join."""
        self._last_run = set()
        while self.running:
            group = self._some(self.running)
            await asyncio.gather(*map(self._cluster.remove_member, group))
            self.running -= group
            self.stopped |= group
            self._last_run |= group
            if self.running and self._rng.random() < 0.5:
                await self.increment()
            if self.running and len(self._peers) < 5 and self._rng.random() < 0.2:
                await self.add()

    async def start(self, group: set[int]) -> None:
        """Start hosts, while the running ones count."""
        starting = asyncio.gather(
            *(self._cluster.restart(one, peers=self._peers) for one in sorted(group))
        )
        while self.running and not starting.done():
            await self.increment()
            await self._cluster.sleep(0.1)
        await starting
        self.stopped -= group
        self.running |= group

    async def start_some(self) -> None:
        """Start a group of hosts. If others run, kill one host during its start instead, now and then."""
        group = self._some(self.stopped)
        if not self.running:  # Otherwise nobody may know of the last run.
            group |= self._some(self._last_run)
        if self.running and self._rng.random() < 0.3:
            await _kill_during_load(self._cluster, min(group), self._peers)
        else:
            await self.start(group)
        await self._cluster.sleep(self._rng.choice([0.1, 3.0, 15.0]))

    async def increment(self) -> int:
        """Increment all counters, and check their sums; return how many were rejected."""
        shop = self._cluster.member(self._rng.choice(sorted(self.running))).map("shop")

        async def is_rejected(key: int) -> bool:
            try:
                total = await shop.incr(key)
            except RejectedError:
                return True
            self._sums[key] += 1
            assert self._sums[key] == total
            return False

        return sum(await asyncio.gather(*map(is_rejected, range(12 * self.runs))))

    def _some(self, hosts: set[int]) -> set[int]:
        return set(self._rng.sample(sorted(hosts), self._rng.choice([1, 1, len(hosts) // 2 + 1])))


async def _kill_during_load(cluster: TestCluster, index: int, peers: Sequence[str]) -> None:
    """Start a member, and kill it when it has tried for 3 s to send its dump."""
    send = DumpLoader.send

    async def never_send(loader: DumpLoader, dump: Dump, *args: Any) -> int:  # Any: passed on
        if dump.path.parent.name == str(index):
            await asyncio.Event().wait()
        return await send(loader, dump, *args)

    with patch.object(DumpLoader, "send", never_send):
        starting = asyncio.ensure_future(cluster.restart(index, peers=peers))
        await cluster.sleep(3.0)
        cluster._world._processes[index].kill()  # type: ignore[attr-defined]
        starting.cancel()
    await asyncio.wait([starting])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(15, 21))
def test_no_counter_restarts_in_any_order_of_stops_and_starts(tmp_path: Path, seed: int) -> None:
    async def scenario(cluster: TestCluster) -> None:
        hosts = _Hosts(cluster, tmp_path, seed)
        for _ in range(2 + seed % 2):
            await hosts.add()
        await cluster.wait_for_convergence()
        await hosts.increment()
        for _ in range(3):
            await hosts.stop_all()
            hosts.runs += 1
            for _ in range(1 + seed % 3):
                if hosts.stopped:
                    await hosts.start_some()
                await hosts.increment()
        await hosts.start(set(hosts.stopped))
        await cluster.sleep(5.0)

        hosts.runs += 1
        assert 0 == await hosts.increment()

    run_cluster(scenario, size=0, partition_count=6, seed=seed)
