"""A member that leaves gracefully migrates all its partitions first."""

import asyncio
import itertools
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from cache.cluster import ClusterConfig, ConsistentConfig, GossipConfig, LimitsConfig, StoreConfig
from cache.cluster.membership.swim import SECOND_EXCHANGE_DELAY
from cache.cluster.partitions.service import RELEASE_BATCH
from cache.cluster.placement.table import Table
from cache.cluster.replication.handover import THAW_TIMEOUT
from cache.errors import CacheError, NotOwnerError
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of, run_on

KEYS = {f"key-{number}": number for number in range(1000)}


@pytest.mark.parametrize(("count", "size"), [(1, 120_000), (8, 40_000)])
def test_a_small_send_buffer_prevents_no_leave(count: int, size: int) -> None:
    """One value exceeds the buffer, or the chunks in flight would exceed it together."""
    values = {f"key-{number}": bytes(size) for number in range(count)}

    async def scenario(cluster: TestCluster) -> None:
        for key, value in values.items():
            await cluster.member(0).map("users").set(key, value, ttl=3600.0)
        await cluster.add_member()
        await cluster.wait_for_convergence()

        assert (await cluster.remove_member(0))["complete"]
        assert values == await cluster.member(1).map("users").get_many(values)

    limits = LimitsConfig(send_buffer_bytes_max=100_000)
    run_cluster(scenario, size=1, partition_count=1, limits=limits)


@pytest.mark.smoke
@cluster_test(size=3, replica_count=1)
async def test_a_leave_with_one_copy_loses_nothing(cluster: TestCluster) -> None:
    """Olric loses 29,598 of 100,000 keys here."""
    await cluster.member(0).map("users").set_many(dict(KEYS))
    held = [key for key, at in (await cluster.key_copies("users")).items() if at == [1]]
    assert len(held) > 200, "the leaver must hold something"

    receipt = await cluster.remove_member(1)
    await cluster.wait_for_convergence(2)

    assert receipt["complete"]
    assert receipt["remaining"] == 0
    for member in cluster.members:
        assert await member.map("users").get_many(list(KEYS)) == KEYS


@pytest.mark.parametrize("leavers", [[0], [2], [0, 1, 2]])
def test_a_leave_outlasts_a_cut_that_swallows_its_announcement(
    leavers: list[int], tmp_path: Path
) -> None:
    """The cut is too short for a suspicion, and the next exchange of member lists is too late."""

    async def scenario(cluster: TestCluster) -> None:
        for index in range(3):
            await cluster.add_member(dump_dir=str(tmp_path / str(index)))
        await cluster.member(0).map("users").set_many({key: key for key in range(20)})
        await cluster.sleep(3 * SECOND_EXCHANGE_DELAY)

        cluster.isolate(leavers[-1])
        leaving = asyncio.gather(*map(cluster.remove_member, leavers))
        await cluster.sleep(0.6)
        cluster.heal()

        for receipt in await leaving:
            assert receipt["complete"]
            assert receipt["seconds"] < ClusterConfig().leave_timeout

    run_cluster(scenario, size=0, replica_count=1, partition_count=3, gossip=GossipConfig())


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("delay", [0.065, 0.07, 0.075, 0.08, 0.085])
def test_a_member_that_leaves_just_before_its_promotion_loses_no_partition(
    delay: float, is_cut: bool
) -> None:
    """It leaves as a new backup, and the coordinator makes it the only holder before it learns of that."""

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(dict(KEYS))
        joiner = await cluster.add_member()
        for other in (0, 1):
            cluster.link(other, joiner.index, latency=0.01)
            cluster.link(joiner.index, other, latency=0.01)
        await cluster.sleep(delay)
        if is_cut:  # Member 1 still responds, but member 0 is the coordinator.
            cluster.partition([joiner.index], [0])

        receipt = await cluster.remove_member(joiner.index)
        await cluster.wait_for_convergence(2)

        assert receipt["complete"]
        assert [] == await cluster.member(0).inspect("lost")
        assert KEYS == await users.get_many(list(KEYS))

    run_cluster(scenario, size=2, replica_count=1, partition_count=12)


@pytest.mark.parametrize("delay", [0.045, 0.05, 0.055])
def test_a_leave_during_a_stall_of_the_coordinator_loses_no_partition(delay: float) -> None:
    """The coordinator has made the leaver the only holder, and stalls before it has sent that table."""

    async def scenario(cluster: TestCluster) -> None:
        users, some = cluster.member(1).map("users"), dict(list(KEYS.items())[:30])
        await users.set_many(some)
        joiner = await cluster.add_member()
        for other in (0, 1):
            cluster.link(other, joiner.index, latency=0.01)
            cluster.link(joiner.index, other, latency=0.01)
        await cluster.sleep(delay)

        await cluster.pause(0)
        leave = asyncio.create_task(cluster.remove_member(joiner.index))
        await cluster.sleep(1.5)
        await cluster.resume(0)
        receipt = await leave
        await cluster.wait_for_convergence(2)

        assert receipt["complete"]
        assert [] == await cluster.member(1).inspect("lost")
        assert some == await users.get_many(list(some))

    run_cluster(scenario, size=2, replica_count=1, partition_count=12)


@pytest.mark.parametrize("delay", [0.075, 0.08, 0.085])
def test_a_leave_that_times_out_on_empty_partitions_dumps_its_other_replicas(
    delay: float, tmp_path: Path
) -> None:
    """The leaver owns only empty partitions. The stalled coordinator makes it the only holder of others."""

    async def scenario(cluster: TestCluster) -> None:
        users, owner_of = cluster.member(1).map("users"), node_of(cluster, 1).map("users").owner_of
        some = {key: KEYS[key] for key in list(KEYS)[:30] if owner_of(key) == cluster.member(1).id}
        await users.set_many(some)
        joiner = await cluster.add_member(dump_dir=str(tmp_path), leave_timeout=1.0)
        for other, latency in ((0, 0.01), (1, 0.02)):
            cluster.link(other, joiner.index, latency=latency)
            cluster.link(joiner.index, other, latency=latency)
        await cluster.sleep(delay)

        await cluster.pause(0)
        leave = asyncio.create_task(cluster.remove_member(joiner.index))
        await cluster.sleep(1.5)
        await cluster.resume(0)
        receipt = await leave
        await cluster.wait_for_convergence(2)
        await cluster.restart(joiner.index)

        assert some == await users.get_many(list(some))
        assert not receipt["complete"]

    run_cluster(scenario, size=2, replica_count=1, partition_count=12)


@pytest.mark.parametrize("is_leaving", [False, True])
@pytest.mark.parametrize("delay", [0.055, 0.06, 0.065])
def test_a_member_whose_loop_ends_just_before_its_promotion_dumps_its_replicas(
    delay: float, is_leaving: bool, tmp_path: Path
) -> None:
    """It has no time to ask the coordinator, which makes it the only holder."""

    async def scenario(cluster: TestCluster) -> None:
        users, some = cluster.member(1).map("users"), dict(list(KEYS.items())[:30])
        await users.set_many(some)
        joiner = await cluster.add_member(dump_dir=str(tmp_path))
        node = node_of(cluster, joiner.index)
        for other in (0, 1):
            cluster.link(other, joiner.index, latency=0.01)
            cluster.link(joiner.index, other, latency=0.01)
        await cluster.sleep(delay)

        async def end_loop() -> None:
            tasks = list(node._services.replication.scope._tasks)
            if is_leaving:
                tasks.append(asyncio.create_task(node.close()))
                await cluster.sleep(0.001)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await node.close()

        await run_on(cluster, joiner.index, end_loop)
        await cluster.kill(joiner.index)
        await cluster.wait_for_convergence(2)
        await cluster.restart(joiner.index)

        assert some == await users.get_many(list(some))

    run_cluster(scenario, size=2, replica_count=1, partition_count=12)


@cluster_test(size=3, replica_count=2)
async def test_peers_know_of_a_leave_at_once(cluster: TestCluster) -> None:
    """No suspicion is involved: nobody counts a suspect or a death."""
    await cluster.remove_member(2)

    await cluster.wait_for_convergence(2)

    for member in cluster.members:
        stats = await member.inspect("stats")
        assert stats.get("member.left") == 1
        assert "member.suspect" not in stats
        assert "member.dead" not in stats


@cluster_test(size=3, replica_count=2)
async def test_the_coordinator_can_leave(cluster: TestCluster) -> None:
    """The oldest member makes the tables; the next one takes over."""
    await cluster.member(1).map("users").set_many(dict(KEYS))

    receipt = await cluster.remove_member(0)
    await cluster.wait_for_convergence(2)

    assert receipt["complete"]
    assert await cluster.member(2).map("users").get_many(list(KEYS)) == KEYS
    assert {2} == {len(at) for at in (await cluster.key_copies("users")).values()}


@pytest.mark.sim
@pytest.mark.parametrize(
    ("size", "leave_timeout", "is_complete"), [(2, 20.0, True), (3, 20.0, True), (2, 0.5, False)]
)
def test_copies_outlive_a_member_that_takes_everything_and_hangs(
    tmp_path: Path, size: int, leave_timeout: float, is_complete: bool
) -> None:
    """All others leave. They write dumps when the last one counts as dead, or at their timeout."""
    last = size - 1

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set_many(dict(KEYS))
        heir, is_taken = cluster.member(last).id, asyncio.Event()

        def follow(old: object, new: Table) -> None:
            if all(row.owner == heir and not row.joining for row in new.rows):
                is_taken.set()

        node_of(cluster, 0)._services.partitions.subscribe(follow)

        async def hang() -> None:
            await is_taken.wait()
            await cluster.pause(last)

        async with asyncio.TaskGroup() as group:
            leaving = [group.create_task(cluster.remove_member(index)) for index in range(last)]
            group.create_task(hang())
        await cluster.kill(last)
        successor = await cluster.restart(last)

        for receipt in (task.result() for task in leaving):
            assert receipt["dumped"]
            assert is_complete == receipt["complete"]
        assert KEYS == await successor.map("users").get_many(list(KEYS))

    settings = ConsistentConfig(votes=False)  # As workers have: no vote keeps them here.
    run_cluster(
        scenario,
        size=size,
        replica_count=2,
        leave_timeout=leave_timeout,
        dump_dir=str(tmp_path),
        consistent=settings,
    )


@pytest.mark.sim
def test_an_empty_member_accepts_no_write_after_it_has_skipped_its_dump(tmp_path: Path) -> None:
    """It still closes its consensus sessions then, which can take a second."""

    async def scenario(cluster: TestCluster) -> None:
        node = node_of(cluster, 0)

        async def write(timeout: float) -> None:
            with pytest.raises(NotOwnerError):
                await node.map("users").set("late", 1)

        with patch.object(node._services.consensus, "close_sessions", side_effect=write) as closing:
            receipt = await cluster.remove_member(0)

        closing.assert_awaited_once()
        assert (True, 0) == (receipt["complete"], receipt["dumped"])

    run_cluster(scenario, size=1, partition_count=4, dump_dir=str(tmp_path))


@pytest.mark.slow
@cluster_test("simulated", "processes", size=3, replica_count=2)
async def test_a_rolling_restart_under_load_loses_nothing(cluster: TestCluster) -> None:
    """Each member leaves and comes back while writes go on (Olric loses everything)."""
    await cluster.member(0).map("users").set_many(dict(KEYS))
    acknowledged: dict[str, int] = {}
    failures: list[CacheError] = []
    stop = asyncio.Event()

    async def write() -> None:
        number = 0
        while not stop.is_set():
            member = cluster.members[-1]
            try:
                await member.map("users").set(f"live-{number}", number)
                acknowledged[f"live-{number}"] = number
            except CacheError as error:
                failures.append(error)
            number += 1

    async with asyncio.TaskGroup() as group:
        group.create_task(write())
        for index in range(3):
            receipt = await cluster.remove_member(index)
            assert receipt["complete"]
            await cluster.restart(index)
            await cluster.wait_for_convergence(3)
        stop.set()

    assert len(acknowledged) > 10, "there must have been load"
    for member in cluster.members:
        assert await member.map("users").get_many(list(KEYS)) == KEYS
        assert acknowledged == await member.map("users").get_many(list(acknowledged))


@pytest.mark.slow
@cluster_test("simulated", size=3, partition_count=1024)
async def test_a_leave_over_slow_links_is_complete_in_time(cluster: TestCluster) -> None:
    await cluster.member(0).map("users").set_many(dict.fromkeys(range(2000), 1))
    for other in (0, 1):
        cluster.link(2, other, latency=0.05)

    assert (await cluster.remove_member(2))["complete"]


@pytest.mark.slow
@pytest.mark.parametrize("leaver_count", [2, 3])
@pytest.mark.parametrize("milliseconds", range(0, 24, 2))
def test_coordinators_that_leave_in_quick_succession_hand_over_everything(
    leaver_count: int, milliseconds: int
) -> None:
    """A leaver may coordinate just long enough to request releases, and never publish their result."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(host="stays")
        await cluster.add_member(data=False)
        await cluster.wait_for_convergence()
        users, some = cluster.member(leaver_count).map("users"), dict(list(KEYS.items())[:30])
        await users.set_many(some)

        async def leave(index: int) -> None:
            await cluster.sleep(index * milliseconds / 1000)
            receipt = await cluster.remove_member(index)
            assert receipt["complete"]
            assert receipt["seconds"] < THAW_TIMEOUT

        async with asyncio.TaskGroup() as group:
            leaves = [group.create_task(leave(index)) for index in range(leaver_count)]
            while not all(task.done() for task in leaves):
                await users.set_many(some)
                await cluster.sleep(0.05)
        assert some == await users.get_many(list(some))

    run_cluster(
        scenario,
        size=leaver_count,
        host="leaves",
        partition_count=(leaver_count + 1) * (RELEASE_BATCH + 8),
        consistent=ConsistentConfig(votes=False),
    )


@pytest.mark.parametrize("milliseconds", range(20, 60, 10))
def test_a_member_that_leaves_during_a_handover_stalls_no_partition(milliseconds: int) -> None:
    """Its departure publishes a table while the coordinator is about to request the last releases."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(data=False)
        await cluster.wait_for_convergence()
        cluster.link(0, 1, latency=0.01)
        cluster.link(1, 0, latency=0.01)

        async with asyncio.TaskGroup() as group:
            leave = group.create_task(cluster.remove_member(1))
            await cluster.sleep(milliseconds / 1000)
            await cluster.remove_member(2)

        assert leave.result()["seconds"] < THAW_TIMEOUT

    run_cluster(scenario, size=2, partition_count=4 * RELEASE_BATCH)


@cluster_test("simulated", size=2)
async def test_a_leaver_is_not_declared_dead_if_its_packets_are_not_read(
    cluster: TestCluster,
) -> None:
    """A busy member can find the leaver's port closed before it has read its backlog of packets."""
    leaver, other = (node_of(cluster, index) for index in (1, 0))
    with patch.object(other._services.membership, "receive_packet"):
        await run_on(cluster, 1, leaver._services.membership.leave)
        await cluster.kill(1)
        await cluster.wait_for_convergence(1)

    assert "member.dead" not in other.stats().readings


@pytest.mark.parametrize("write_quorum", [None, 2])
def test_a_repair_after_a_timeout_waits_for_no_round_over_all_partitions(
    write_quorum: int | None,
) -> None:
    """Steady writes make all digests differ, so a round is long. Writes and handovers must not await it."""

    async def write(cluster: TestCluster) -> None:
        with suppress(CacheError):
            await cluster.member(0).map("users").set_many(dict.fromkeys(range(150), 0))

    async def keep_writing(cluster: TestCluster) -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(write(cluster))
                await cluster.sleep(0.1)

    async def scenario(cluster: TestCluster) -> None:
        for source, target in itertools.permutations(range(3), 2):
            cluster.link(source, target, latency=0.05)
        writing = asyncio.create_task(keep_writing(cluster))
        await cluster.pause(2)
        await cluster.sleep(0.8)
        await cluster.resume(2)
        resumed_at = cluster.now()

        if write_quorum is None:
            await cluster.sleep(4.5)
            await asyncio.gather(*map(cluster.member(0).map("counts").incr, range(150)))
        else:
            assert (await cluster.remove_member(1))["complete"]
            assert cluster.now() - resumed_at < 10.0
        writing.cancel()
        await asyncio.wait([writing])

    run_cluster(
        scenario,
        seed=1,
        partition_count=64,
        replica_count=3,
        write_quorum=write_quorum,
        operation_timeout=0.5,
    )


@cluster_test("simulated", size=3, replica_count=3, write_quorum=2, partition_count=1)
async def test_a_repair_that_a_handover_needs_runs_beside_the_round(cluster: TestCluster) -> None:
    owner = await cluster.owner_of(0)
    services = node_of(cluster, owner)._services
    await cluster.sleep(1.0)
    services.repair._anti_entropy_due = asyncio.Event()  # As if a round took long.

    await run_on(cluster, owner, lambda: services.replication.request_repair(0))
    await cluster.sleep(0.05)

    assert not services.replication.may_lack_write(0)


@pytest.mark.parametrize("obstacle", ["quorum", "pause", "store"])
def test_a_last_member_without_a_dump_reports_every_queued_write_that_is_lost(
    obstacle: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Below the quorum or after a long pause, it is still a backup of the dead member's queues."""
    store, keys = RecordingStore(), dict.fromkeys(range(40), 1)
    store.is_down = obstacle == "store"

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("m").set_many(keys)
        if obstacle == "pause":
            await cluster.pause(0)
        await cluster.kill(1)
        await cluster.sleep(30.0)
        if obstacle == "pause":
            await cluster.resume(0)

        receipt = await cluster.remove_member(0)

        assert 0 < len(keys) - len(store.rows) == receipt["queued"]
        assert f"leaving.incomplete partitions=8 queued={receipt['queued']}" in caplog.text

    run_cluster(
        scenario,
        size=2,
        seed=1,
        partition_count=8,
        member_quorum=2 if obstacle == "quorum" else 1,
        tombstone_lifetime=30.0,
        leave_timeout=8.0,
        stores={"m": StoreConfig(store=store, write="behind")},
    )


@cluster_test("simulated", size=2, replica_count=1, partition_count=16, leave_timeout=8.0)
async def test_the_records_of_a_bulk_write_do_not_hold_up_a_leave(cluster: TestCluster) -> None:
    """The records of a caller's last write move with the entries, and each chunk costs a round trip."""
    users = cluster.member(0).map("users")
    await users.set_many({f"k{number}": number for number in range(20_000)})
    cluster.link(0, 1, latency=0.04)
    cluster.link(1, 0, latency=0.04)

    receipt = await cluster.remove_member(1)

    assert receipt["complete"]
    assert 20_000 == await users.size()
