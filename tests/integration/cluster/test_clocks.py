"""Wrong wall clocks: the cluster overrules them, logs a warning and loses no data."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from unittest.mock import patch

import pytest

from cache.cluster import StoreConfig
from cache.cluster.environment import Environment
from cache.cluster.hlc import wall_of
from cache.cluster.membership.messages import CompareClocks
from cache.cluster.timekeeping import Timekeeping
from cache.codec import encode_key
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from cache.testing.sim.world import EPOCH, SimProcess
from tests.integration.inside import forbid_tunnels, node_of, replicas_of_first

DAY = 86_400.0
KEYS = range(200)
COMPARED = 7.0
"""Seconds in which every member has heard of a clock that is wrong."""


async def has_all_copies(cluster: TestCluster) -> bool:
    """Return whether no partition lacks a copy, by the table of the first member."""
    rows = node_of(cluster, 0).partition_table().rows
    return all(len(row.replicas) == 2 for row in rows)


class Told(logging.Handler):
    """Collects the warnings that members log."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.texts.append(record.getMessage())


async def check_a_clock_that_is_off(cluster: TestCluster, jump: float) -> None:
    """Not one copy is struck or asked twice; each member says whose clock it is."""
    wrong, told = cluster.member(2), Told()
    users = cluster.member(0).map("users")
    await users.set_many(dict.fromkeys(KEYS, "old"))
    logging.getLogger("cache.cluster.timekeeping").addHandler(told)
    cluster.clock(2, jump=jump)

    for key in KEYS:
        await (users if key % 2 else wrong.map("users")).set(key, "new")
    await cluster.sleep(COMPARED)

    logging.getLogger("cache.cluster.timekeeping").removeHandler(told)
    assert await has_all_copies(cluster)
    readings = [node_of(cluster, index).stats().readings for index in range(3)]
    assert [(0, 0)] * 3 == [(r["replication.resent"], r["replication.restamped"]) for r in readings]
    assert [0.0, 0.0, pytest.approx(jump)] == [r["clock.wrong_by"] for r in readings]
    assert [True] * 3 == [wrong.id in text for text in told.texts]
    entry = await wrong.map("users").get_entry(KEYS[-1])
    assert entry is not None
    assert pytest.approx(COMPARED, abs=0.1) == entry.age
    await cluster.kill(2)
    assert dict.fromkeys(KEYS, "new") == await users.get_many(KEYS)


@cluster_test("simulated", size=3, replica_count=2)
async def test_a_member_whose_clock_is_ahead_costs_no_copy_and_no_write(
    cluster: TestCluster,
) -> None:
    """Others refused what it wrote, and were struck for it."""
    await check_a_clock_that_is_off(cluster, 2 * DAY)


@cluster_test("simulated", size=3, replica_count=2)
async def test_a_member_whose_clock_is_behind_costs_no_copy_and_no_write(
    cluster: TestCluster,
) -> None:
    """It refused what others wrote, and began its copies again and again."""
    await check_a_clock_that_is_off(cluster, -10 * DAY)


@cluster_test("simulated", size=3, replica_count=2)
async def test_the_latest_write_wins_after_a_split_whoever_has_a_wrong_clock(
    cluster: TestCluster,
) -> None:
    """The clock that is two days ahead had the earlier write."""
    cluster.clock(2, jump=2 * DAY)
    cluster.partition([0, 1], [2])
    await cluster.sleep(COMPARED)
    await cluster.member(2).map("users").set("ada", "earlier")
    await cluster.sleep(1.0)
    await cluster.member(0).map("users").set("ada", "later")

    cluster.heal()
    await cluster.wait_for_convergence()

    assert "later" == await cluster.member(2).map("users").get("ada")


@cluster_test("simulated", size=3, replica_count=2)
async def test_a_pause_during_a_comparison_makes_no_clock_wrong(cluster: TestCluster) -> None:
    """The pause is no part of the round trip, so half of it would count as the clock's error."""
    rpc, told = node_of(cluster, 2)._rpc, Told()
    cluster.link(0, 2, latency=0.02)
    with patch.object(rpc, "call", wraps=rpc.call) as call:
        while not any(type(one.args[1]) is CompareClocks for one in call.call_args_list):
            await cluster.sleep(0.005)
    logging.getLogger("cache.cluster.timekeeping").addHandler(told)

    await cluster.pause(2)
    await cluster.sleep(3.0)
    await cluster.resume(2)
    await cluster.sleep(COMPARED)

    logging.getLogger("cache.cluster.timekeeping").removeHandler(told)
    assert [] == told.texts


@pytest.mark.parametrize(("size", "fault"), [(3, "kill"), (3, "pause"), (1, "pause")])
def test_a_new_member_learns_the_time_although_the_coordinator_fails(size: int, fault: str) -> None:
    """Its first comparison fails, and it owns partitions before the next regular one."""
    start, environment = Timekeeping.start, SimProcess.environment

    def environment_ahead(process: SimProcess) -> Environment:
        process.clock.skew = 10 * DAY
        return environment(process)

    async def scenario(cluster: TestCluster) -> None:
        async def start_beside_a_fault(timekeeping: Timekeeping) -> None:
            await (cluster.kill(0) if fault == "kill" else cluster.pause(0))
            await start(timekeeping)
            if fault == "pause":
                await cluster.resume(0)

        with (
            patch.object(SimProcess, "environment", environment_ahead),
            patch.object(Timekeeping, "start", start_beside_a_fault),
        ):
            new = await cluster.add_member()
        for _ in range(20):
            await new.map("users").set_many(dict.fromkeys(range(20), "new"))
            await cluster.sleep(0.1)

        assert wall_of(new.node._services.replication.hlc.last) < EPOCH + DAY

    run_cluster(scenario, size=size, partition_count=8)


@cluster_test("simulated", size=1, replica_count=2)
async def test_the_first_member_is_overruled_by_two_others(cluster: TestCluster) -> None:
    """Forming the cluster gives a member's clock no authority."""
    cluster.clock(0, jump=-DAY)
    await cluster.sleep(COMPARED)

    await cluster.add_member()
    await cluster.add_member()
    await cluster.wait_for_convergence(3)
    await cluster.sleep(COMPARED)

    readings = [node_of(cluster, index).stats().readings for index in range(3)]
    assert [pytest.approx(-DAY), 0.0, 0.0] == [r["clock.wrong_by"] for r in readings]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3], ids=["through_a_dump", "rolling"])
def test_versions_rise_across_restarts_after_the_clocks_were_set_back(
    size: int, tmp_path: Path
) -> None:
    """Only the store still has the key's version, and it ignores a lower one."""
    store = RecordingStore(compares=True)

    async def scenario(cluster: TestCluster) -> None:
        for index in range(size):
            cluster.clock(index, jump=3600)
        await cluster.sleep(COMPARED)
        await cluster.member(0).map("users").set("ada", "old", ttl=1)
        for index in range(size):
            cluster.clock(index, jump=-3600)
        await cluster.sleep(200)  # The entry, its tombstone and its intent are gone.
        for index in range(size):
            await cluster.remove_member(index)
            await cluster.restart(index)

        await cluster.member(0).map("users").set("ada", "new")

        assert {"ada": "new"} == store.rows

    stores = {"users": StoreConfig(store=store)}
    run_cluster(scenario, size=size, dump_dir=str(tmp_path), tombstone_lifetime=30, stores=stores)


def test_a_retried_clear_removes_touched_keys_after_the_agreed_time_has_moved_back() -> None:
    """Timestamps stay in one millisecond then, and each `touch` moves its key's version past it."""

    async def scenario(cluster: TestCluster) -> None:
        cluster.clock(0, jump=DAY)
        await cluster.sleep(COMPARED)
        await cluster.member(0).map("users").set(0, "ahead")
        await cluster.add_member()
        await cluster.add_member()
        await cluster.wait_for_convergence(3)
        await cluster.sleep(COMPARED)
        owner, backup = replicas_of_first(cluster)
        users = cluster.member(3 - owner - backup).map("users")
        await users.set_many(dict.fromkeys(range(600), "old"))
        await users.touch(599, DAY)
        await users.touch(599, DAY)
        await cluster.sleep(COMPARED)
        forbid_tunnels(cluster)
        cluster.link(owner, backup, bandwidth=20_000)
        replica = node_of(cluster, backup)._services.replication.replicas[0]
        clearing = asyncio.ensure_future(users.clear())
        while (entry := replica.entry("users", encode_key(0))) and entry.value is not None:
            await cluster.sleep(0.005)

        await cluster.kill(owner)

        assert (600, None) == (await clearing, await users.get(599))

    stores = {"users": StoreConfig(store=RecordingStore(), write="behind")}
    run_cluster(scenario, size=1, partition_count=1, stores=stores)
