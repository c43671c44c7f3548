"""Splits heal by themselves. Simulated only: cuts need a network of our own."""

import asyncio
import itertools
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster import LimitsConfig
from cache.cluster.ids import MemberId
from cache.cluster.placement.table import Table
from cache.cluster.replication.ahead import members_ahead
from cache.cluster.replication.ownership import Ownership
from cache.testing import TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of, run_on


async def _sees(cluster: TestCluster, sizes: list[int]) -> None:
    async def seen() -> bool:
        return sizes == [len(await member.members()) for member in cluster.members]

    await cluster.eventually(seen, what=f"views of {sizes}")


@pytest.mark.slow
@cluster_test("simulated", size=3, replica_count=3)
async def test_the_newest_write_wins_and_deletes_stay_deleted(cluster: TestCluster) -> None:
    """Both sides write; after the heal all members hold the later version of each key."""
    users = [cluster.member(index).map("users") for index in range(3)]
    await users[0].set_many(dict.fromkeys(("a", "b", "gone", "gone-too"), "before"))
    cluster.partition([0], [1, 2])
    await _sees(cluster, [1, 2, 2])

    await users[0].set("a", "older")
    await users[1].set("b", "older")
    assert await users[0].delete("gone")
    assert await users[2].delete("gone-too")
    await cluster.sleep(1)
    await users[1].set("a", "newer")
    await users[0].set("b", "newer")
    await users[2].set("only-there", 1)
    await cluster.sleep(40)
    assert cluster.heal() > 0
    await cluster.wait_for_convergence(3)

    keys = ["a", "b", "gone", "gone-too", "only-there"]
    expected = {"a": "newer", "b": "newer", "only-there": 1}
    assert [expected] * 3 == [await map_.get_many(keys) for map_ in users]
    tables = [await member.inspect("table") for member in cluster.members]
    assert [tables[0]] * 3 == tables
    reports = [report for m in cluster.members for report in await m.inspect("merges")]
    assert all(report["complete"] for report in reports)
    assert sum(report["won"] for report in reports) >= 1
    assert sum(report["tombstones"] for report in reports) >= 1
    assert all(report["compared"] == report["won"] + report["lost"] for report in reports)


@pytest.mark.slow
@cluster_test("simulated", size=5, replica_count=2)
async def test_a_one_way_cut_heals(cluster: TestCluster) -> None:
    """One member's packets to one other are lost; nobody is lost by it, and all agree afterwards."""
    await cluster.member(0).map("users").set_many({number: number for number in range(200)})

    cluster.cut(0, 1)
    await cluster.sleep(30)
    cluster.heal()
    await cluster.wait_for_convergence(5)

    expected = {number: number for number in range(200)}
    for member in cluster.members:
        assert expected == await member.map("users").get_many(expected)


@pytest.mark.slow
@cluster_test("simulated", size=4, replica_count=2)
async def test_a_split_in_halves_of_ten_minutes_heals(cluster: TestCluster) -> None:
    """Both halves bury each other and find each other again without an operator."""
    await cluster.member(0).map("users").set_many({number: number for number in range(200)})

    cluster.partition([0, 1], [2, 3])
    await _sees(cluster, [2, 2, 2, 2])
    await cluster.sleep(600)
    cluster.heal()
    await cluster.wait_for_convergence(4, timeout=65)

    assert await cluster.member(3).map("users").size() >= 190


SMALL_FRAMES = LimitsConfig(frame_bytes_max=100_000, value_bytes_max=10_000, key_bytes_max=1000)


@pytest.mark.slow
@pytest.mark.parametrize("writer", [0, 1])
@pytest.mark.parametrize(("count", "size_bytes"), [(30, 9000), (6000, 1)])
def test_a_side_may_write_more_than_a_frame_holds(writer: int, count: int, size_bytes: int) -> None:
    """The entries, or only their versions, do not fit into one reply."""

    async def scenario(cluster: TestCluster) -> None:
        cluster.partition([0], [1])
        await _sees(cluster, [1, 1])
        await (
            cluster.member(writer)
            .map("users")
            .set_many(dict.fromkeys(range(count), bytes(size_bytes)))
        )

        cluster.heal()
        await cluster.wait_for_convergence(2, timeout=10)

        assert [[0, 1]] * count == list((await cluster.key_copies("users")).values())

    run_cluster(scenario, size=2, partition_count=1, limits=SMALL_FRAMES)


@pytest.mark.parametrize("writer", [0, 1])
def test_a_split_heals_although_its_keys_exceed_a_frame(writer: int) -> None:
    """The keys fit neither into one reply with versions, nor into one request for entries."""
    values = {f"{number:0900}": number for number in range(300)}

    async def scenario(cluster: TestCluster) -> None:
        cluster.partition([0], [1])
        await _sees(cluster, [1, 1])
        await cluster.member(writer).map("users").set_many(values)

        cluster.heal()
        await cluster.wait_for_convergence(2, timeout=10)

        for key in values:
            assert [0, 1] == await cluster.copies("users", key)

    run_cluster(scenario, size=2, partition_count=1, limits=SMALL_FRAMES)


@pytest.mark.parametrize("writer", [0, 1])
def test_a_split_heals_although_the_operations_on_a_key_exceed_a_frame(writer: int) -> None:
    """The records of a caller's last pipeline stay for minutes, and move with the entry of their key."""
    key, count = "k" * 900, 300

    async def scenario(cluster: TestCluster) -> None:
        async def increment() -> None:
            async with node_of(cluster, writer).map("users").pipeline() as pipeline:
                for _ in range(count):
                    pipeline.incr(key)

        cluster.partition([0], [1])
        await _sees(cluster, [1, 1])
        await run_on(cluster, writer, increment)

        cluster.heal()
        await cluster.wait_for_convergence(2, timeout=10)

        for index in (0, 1):
            assert count == await cluster.member(index).map("users").get(key)
            assert count == len(
                node_of(cluster, index)._services.replication.replicas[0].operations
            )

    run_cluster(scenario, size=2, partition_count=1, limits=SMALL_FRAMES)


@pytest.mark.slow
@pytest.mark.parametrize("writer", [0, 1])
def test_a_split_heals_over_a_narrow_link(writer: int) -> None:
    """The writes of one side take longer to cross the link than one request may wait."""

    async def scenario(cluster: TestCluster) -> None:
        cluster.partition([0], [1])
        await _sees(cluster, [1, 1])
        await cluster.member(writer).map("users").set_many(dict.fromkeys(range(100), bytes(10_000)))
        cluster.link(0, 1, bandwidth=100_000)
        cluster.link(1, 0, bandwidth=100_000)

        cluster.heal()
        await cluster.wait_for_convergence(2)

        assert [[0, 1]] * 100 == list((await cluster.key_copies("users")).values())

    run_cluster(scenario, size=2, partition_count=1)


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.parametrize("write_quorum", [None, 1])
def test_the_larger_side_accepts_writes_while_it_merges(write_quorum: int | None) -> None:
    """The smaller side has the higher table version, so the larger one seems to have missed tables."""

    async def scenario(cluster: TestCluster) -> None:
        smaller, larger = [0, 1], [2, 3, 4]
        cluster.partition(smaller, larger)
        await cluster.sleep(15)
        await cluster.member(0).map("users").set_many(dict.fromkeys(range(300), bytes(10_000)))
        versions = [node_of(cluster, one).partition_table().id.version for one in (0, 2)]
        assert versions[0] > versions[1]
        cluster.heal()
        for source, target in itertools.product(smaller, larger):
            cluster.link(source, target, bandwidth=100_000)

        slowest, end_at = 0.0, cluster.now() + 10
        while (began_at := cluster.now()) < end_at:
            await cluster.member(2).map("other").set_many(dict.fromkeys(range(30), 0))
            slowest = max(slowest, cluster.now() - began_at)
            await cluster.sleep(0.3)

        assert node_of(cluster, 2).merge_reports()
        assert slowest < 2.0

    run_cluster(scenario, size=5, seed=1, partition_count=16, write_quorum=write_quorum)


@pytest.mark.sim
def test_the_larger_side_keeps_serving_if_a_third_side_returns_during_the_merge() -> None:
    """The second merge finds the first side listed as joining, with most of its entries still to come.

    An owner that is not serving when the merged table arrives must compare, for example because a holder
    that got the table first has rejected its epoch.
    """
    was_serving: dict[Ownership, bool] = {}

    def record(
        ownership: Ownership, *tables: Table, **more: Any
    ) -> list[MemberId]:  # Any: passed on
        was_serving[ownership] = ownership.serving
        return members_ahead(ownership, *tables, **more)

    async def scenario(cluster: TestCluster) -> None:
        larger = [2, 3, 4]
        cluster.partition([0], [1], larger)
        await cluster.sleep(15)
        await cluster.member(0).map("users").set_many(dict.fromkeys(range(600), bytes(10_000)))
        owned = [node_of(cluster, one)._services.replication.owned for one in larger]

        for returning, cut_off in ((0, [1]), (1, [])):
            cluster.heal()
            cluster.set_cuts(
                [pair for a in cut_off for b in (0, *larger) for pair in ((a, b), (b, a))]
            )
            for target in larger:
                cluster.link(0, target, bandwidth=100_000)
            while (
                node_of(cluster, returning).id
                not in node_of(cluster, 2).partition_table().addresses
            ):
                await cluster.sleep(0.1)
            await cluster.sleep(1.0)

        serving = [one for each in owned for one in each.values() if was_serving[one]]
        assert any(cluster.member(0).id in one.row.joining for one in serving)
        assert [] == [one.partition for one in serving if not one.settled]

    with patch("cache.cluster.replication.service.members_ahead", record):
        run_cluster(scenario, size=5, seed=1, partition_count=16)


@pytest.mark.sim
@pytest.mark.parametrize("write_quorum", [None, 2])
def test_a_crash_right_after_a_merge_restarts_no_counter(write_quorum: int | None) -> None:
    """The merged table lists no backups, so a member of the smaller side succeeds the dead owner."""

    async def scenario(cluster: TestCluster) -> None:
        counts, keys = node_of(cluster, 4).map("m"), range(64)
        cluster.partition([0, 1], [2, 3, 4])
        await cluster.sleep(20)
        await cluster.member(4).map("m").set_many(dict.fromkeys(keys, 100))
        merged: asyncio.Future[Table] = asyncio.get_running_loop().create_future()

        def on_table(old: Table, new: Table) -> None:
            if len(new.addresses) == 5 and not merged.done():
                merged.set_result(new)

        node_of(cluster, 4)._services.partitions.subscribe(on_table)
        cluster.heal()
        table = await merged
        smaller = {cluster.member(0).id, cluster.member(1).id}
        assert any(
            row.replicas == (cluster.member(2).id,) and set(row.joining) == smaller
            for row in table.rows
        )
        await cluster.kill(2)
        for backup, heir in itertools.product((3, 4), (0, 1)):
            cluster.link(backup, heir, latency=0.02)

        def use() -> asyncio.Future[list[int | None]]:
            return asyncio.gather(*(counts.incr(k) if k % 2 else counts.get(k) for k in keys))

        assert [100 + key % 2 for key in keys] == await run_on(cluster, 4, use)

    run_cluster(
        scenario,
        size=5,
        seed=1,
        partition_count=8,
        replica_count=3,
        member_quorum=3,
        write_quorum=write_quorum,
    )


@pytest.mark.sim
@pytest.mark.parametrize("member_quorum", [1, 3])
def test_a_successor_that_missed_the_merge_restarts_no_counter(member_quorum: int) -> None:
    """The successor is the owner on the smaller side and in its next table. Narrow links delay offers."""

    async def scenario(cluster: TestCluster) -> None:
        counts, heir = node_of(cluster, 0).map("m"), node_of(cluster, 1)
        cluster.partition([0, 1], [2, 3, 4])
        await cluster.sleep(20)
        await cluster.member(4).map("m").set_many(dict.fromkeys(range(64), 100))
        await cluster.member(4).map("a").set_many(dict.fromkeys(range(320), bytes(10_000)))
        merged, before = asyncio.Event(), heir.partition_table()

        def on_table(old: Table, new: Table) -> None:
            if len(new.addresses) == 5 and not merged.is_set():
                cluster.cut(0, 1)
                merged.set()

        node_of(cluster, 0)._services.partitions.subscribe(on_table)
        cluster.heal()
        await merged.wait()
        await cluster.sleep(0.002)
        await cluster.kill(3)
        for backup in (2, 4):
            cluster.link(backup, 1, bandwidth=200_000)
        await cluster.sleep(1.2)
        cluster.set_cuts([])
        while (after := heir.partition_table()) is before:
            await cluster.sleep(0.001)
        kept = {*before.owned_by(heir.id)} & {*after.owned_by(heir.id)}
        keys = [key for key in range(64) if counts.partition_of(key) in kept]

        sums = await run_on(cluster, 0, lambda: asyncio.gather(*map(counts.incr, keys)))

        assert {101} == set(sums)

    run_cluster(scenario, size=5, seed=1, partition_count=32, member_quorum=member_quorum)


@pytest.mark.sim
@pytest.mark.parametrize(("seconds", "seed"), [(8.0, 14), (10.0, 29), (20.0, 38)])
def test_a_merge_keeps_the_owners_of_the_larger_side(seconds: float, seed: int) -> None:
    """The coordinator's side has made tables, too. The members of the other side return one at a time."""

    async def scenario(cluster: TestCluster) -> None:
        for source, target in itertools.permutations(range(5), 2):
            cluster.link(source, target, latency=0.01 * (1 + (3 * source + target + seed) % 4))
        cluster.partition([0, 1], [2, 3, 4])
        await cluster.sleep(seconds)
        larger, tables = node_of(cluster, 4).partition_table(), list[Table]()
        node_of(cluster, 0)._services.partitions.subscribe(lambda _, new: tables.append(new))

        cluster.set_cuts([])
        await cluster.wait_for_convergence()

        merged = next(one for one in tables if one.descends_from(larger.id) and one.id != larger.id)
        assert larger.owners == merged.owners

    run_cluster(scenario, size=5, seed=seed, partition_count=16, member_quorum=3, write_quorum=2)
