"""Times to live on slow links: a replicated entry never expires later than the original."""

from __future__ import annotations

import asyncio
from itertools import permutations
from unittest.mock import AsyncMock, patch

import pytest

from cache.cluster.replication.messages import CopyEntries, FetchBuckets, FetchEntries
from cache.cluster.replication.repair import OFFER_INTERVAL, Repair
from cache.cluster.replication.transit import TRANSIT_MAX
from cache.testing import TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of, replicas_of_first

KEYS = [f"key-{n}" for n in range(50)]
TTL = 60.0
EARLY_MAX = 0.5
"""Seconds by which a copy may end early: what is taken off for the way."""


async def _ends(cluster: TestCluster, index: int) -> tuple[float, float]:
    """Return the earliest and the latest instant at which a member's keys end."""
    users = cluster.member(index).map("users")
    ends = [cluster.now() + (await users.ttl(key) or 0.0) for key in KEYS]
    return min(ends), max(ends)


async def _check_a_copy_made_over(cluster: TestCluster, latency: float) -> None:
    await cluster.kill(1)
    await cluster.wait_for_convergence()
    written_at = cluster.now()
    await cluster.member(0).map("users").set_many(dict.fromkeys(KEYS, 1), ttl=TTL)
    cluster.link(0, 1, latency=latency)
    await cluster.restart(1)
    await cluster.sleep(5.0)
    cluster.mend(0, 1)
    await cluster.wait_for_convergence()
    await cluster.sleep(10.0)

    await cluster.kill(0)
    await cluster.wait_for_convergence()

    earliest, latest = await _ends(cluster, 1)
    assert written_at + TTL - EARLY_MAX <= earliest
    assert latest <= written_at + TTL + 0.05  # Writing took a moment itself.


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_copy_made_over_a_slow_link_ends_in_time(cluster: TestCluster) -> None:
    """The way is taken off."""
    await _check_a_copy_made_over(cluster, 0.2)


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_copy_made_over_a_very_slow_link_is_told_again(cluster: TestCluster) -> None:
    """Equal versions are no reason to leave its times to live as they are."""
    await _check_a_copy_made_over(cluster, 0.9)


@cluster_test("simulated", size=2, partition_count=8, chunk_bytes=1024)
async def test_over_a_slow_link_what_does_not_end_is_copied_in_one_go(cluster: TestCluster) -> None:
    """Only a time to live grows on the way: a chunk without any counts however long it took."""
    await cluster.kill(1)
    await cluster.wait_for_convergence()
    users = cluster.member(0).map("users")
    keys = [f"key-{n}" for n in range(400)]  # Many more chunks than are under way at once.
    await users.set_many(dict.fromkeys(keys, bytes(600)))
    await users.delete(keys[0])
    differed = node_of(cluster, 0).stats().readings["repair.partitions_differed"]
    cluster.link(0, 1, latency=0.6)

    await cluster.restart(1)
    await cluster.wait_for_convergence(timeout=60.0)

    begun = node_of(cluster, 0).stats().readings["repair.partitions_differed"] - differed
    assert begun == 8


@cluster_test("simulated", size=2, partition_count=8, chunk_bytes=8192)
async def test_over_a_narrow_link_entries_without_expiry_are_sent_once(
    cluster: TestCluster,
) -> None:
    """Chunks queue up for longer than the round trip that the owner measured."""
    await cluster.kill(1)
    await cluster.wait_for_convergence()
    await cluster.member(0).map("users").set_many(dict.fromkeys(KEYS, bytes(5000)))
    cluster.link(0, 1, bandwidth=150_000)

    await cluster.restart(1)
    await cluster.wait_for_convergence(timeout=60.0)

    assert len(KEYS) == node_of(cluster, 0).stats().readings["repair.keys_sent"]


@cluster_test("simulated", size=2, partition_count=1, chunk_bytes=200_000)
async def test_a_late_entry_without_expiry_is_sent_once(cluster: TestCluster) -> None:
    """One chunk holds both entries and takes a second. Only the entry that expires is sent again."""
    await cluster.kill(1)
    await cluster.wait_for_convergence()
    users = cluster.member(0).map("users")
    await users.set("expiring", 1, ttl=TTL)
    await users.set("large", bytes(150_000))
    cluster.link(0, 1, bandwidth=150_000)

    await cluster.restart(1)
    await cluster.wait_for_convergence(timeout=60.0)

    assert 2 + 1 == node_of(cluster, 0).stats().readings["repair.keys_sent"]


@cluster_test("simulated", size=2, partition_count=8, chunk_bytes=8192)
async def test_over_a_narrow_link_only_what_was_late_is_sent_again(cluster: TestCluster) -> None:
    """The copy does not begin again, and its times to live are right, while others write."""
    await cluster.kill(1)
    await cluster.wait_for_convergence()
    users, owner = cluster.member(0).map("users"), node_of(cluster, 0)
    written_at = cluster.now()
    await users.set_many(dict.fromkeys(KEYS, bytes(5000)), ttl=TTL)
    differed = owner.stats().readings["repair.partitions_differed"]
    cluster.link(0, 1, bandwidth=150_000)

    async def write() -> None:
        while True:
            await users.set("other", 1)
            await cluster.sleep(0.05)

    writing = asyncio.ensure_future(write())
    await cluster.restart(1)
    await cluster.wait_for_convergence(timeout=60.0)
    writing.cancel()

    assert 8 == owner.stats().readings["repair.partitions_differed"] - differed
    assert len(KEYS) < owner.stats().readings["repair.keys_sent"] < 3 * len(KEYS)
    await cluster.kill(0)
    await cluster.wait_for_convergence()
    _, latest = await _ends(cluster, 1)
    assert latest <= written_at + TTL + TRANSIT_MAX


@pytest.mark.slow
@cluster_test("simulated", size=3, partition_count=4)
async def test_large_entries_that_expire_are_copied_over_a_narrow_link(
    cluster: TestCluster,
) -> None:
    await (
        cluster.member(0).map("files").set_many(dict.fromkeys(range(100), bytes(100_000)), ttl="1d")
    )
    cluster.link(0, 1, bandwidth=100_000)
    cluster.link(1, 0, bandwidth=100_000)

    await cluster.kill(2)

    await cluster.wait_for_convergence(timeout=200)
    assert {2} == set(map(len, (await cluster.key_copies("files")).values()))


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_write_that_is_slow_every_time_ends_in_time_on_its_backup(
    cluster: TestCluster,
) -> None:
    """Resending alone corrects nothing, because each message is as late as the first."""
    owner = await cluster.owner_of(0)
    cluster.link(owner, 1 - owner, latency=0.7)
    await cluster.sleep(15.0)  # The owner measures the round trip.
    written_at = cluster.now()
    await cluster.member(owner).map("users").set_many(dict.fromkeys(KEYS, 1), ttl=TTL)
    cluster.mend(owner, 1 - owner)

    await cluster.kill(owner)
    await cluster.wait_for_convergence()

    earliest, latest = await _ends(cluster, 1 - owner)
    assert written_at + TTL - EARLY_MAX <= earliest
    assert latest <= written_at + TTL + TRANSIT_MAX


@cluster_test("simulated", size=2, partition_count=1)
async def test_writes_that_reach_a_removed_backup_late_are_corrected(cluster: TestCluster) -> None:
    """The first write times out and costs the backup its place; the others are still on their way."""
    owner = await cluster.owner_of(0)
    users = cluster.member(owner).map("users")
    cluster.link(owner, 1 - owner, bandwidth=100_000)

    async def write(key: str, delay: float) -> float:
        await cluster.sleep(delay)
        written_at = cluster.now()
        await users.set(key, bytes(10_000), ttl=TTL)
        return written_at

    instants = await asyncio.gather(*(write(key, at / 20) for at, key in enumerate(KEYS)))
    await cluster.wait_for_convergence()
    await cluster.sleep(10.0)
    cluster.mend(owner, 1 - owner)
    await cluster.kill(owner)
    await cluster.wait_for_convergence()

    for key, written_at in zip(KEYS, instants, strict=True):
        left = await cluster.member(1 - owner).map("users").ttl(key)
        assert left is not None
        assert cluster.now() + left <= written_at + TTL + TRANSIT_MAX


@pytest.mark.parametrize("size", [3, 4, 5])
@pytest.mark.sim
def test_a_former_owner_corrects_the_writes_that_it_has_replicated_late(size: int) -> None:
    """Writes wait for a paused backup. A split then promotes it, and its side wins the merge."""

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        users = cluster.member(owner).map("users")
        replicas = node_of(cluster, owner).partition_table().rows[0].replicas
        backup = next(one.index for one in cluster.members if one.id == replicas[1])
        await cluster.pause(backup)
        written_at = cluster.now()
        writing = asyncio.ensure_future(users.set_many(dict.fromkeys(KEYS, 1), ttl=TTL))
        await cluster.sleep(0.8)
        cluster.isolate(owner)
        await cluster.resume(backup)
        await asyncio.gather(writing, cluster.sleep(5.0))
        assert min(await _ends(cluster, backup)) > written_at + TTL + TRANSIT_MAX

        cluster.heal()
        await cluster.wait_for_convergence()
        await cluster.sleep(2.0)

        assert await _ends(cluster, backup) == pytest.approx([written_at + TTL] * 2, abs=0.1)

    run_cluster(scenario, world="simulated", size=size, partition_count=1)


async def _replicate_late_and_split(cluster: TestCluster) -> float:
    """Let a write reach the last replica late, replace its owner, and heal; return the time of the write."""
    owner, _, late = replicas_of_first(cluster)
    await cluster.pause(late)
    written_at = cluster.now()
    writing = asyncio.ensure_future(cluster.member(owner).map("users").set(KEYS[0], 1, ttl=TTL))
    await cluster.sleep(0.8)
    cluster.isolate(owner)
    await cluster.resume(late)
    await asyncio.gather(writing, cluster.sleep(5.0))

    cluster.heal()
    await cluster.wait_for_convergence()
    await cluster.sleep(2.0)
    return written_at


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.sim
def test_the_next_owner_corrects_a_backup_that_the_former_owner_has_reached_late(seed: int) -> None:
    """The next owner has received the write in time, so its own entry does not change."""

    async def scenario(cluster: TestCluster) -> None:
        owner, heir, late = replicas_of_first(cluster)
        written_at = await _replicate_late_and_split(cluster)

        for index in (owner, heir):
            await cluster.remove_member(index)
        _, latest = await _ends(cluster, late)
        assert latest == pytest.approx(written_at + TTL, abs=0.1)

    run_cluster(scenario, world="simulated", seed=seed, size=3, partition_count=1, replica_count=3)


@cluster_test("simulated", size=3, partition_count=1, replica_count=3, anti_entropy_interval=600.0)
async def test_a_correction_starts_a_repair_of_its_own(cluster: TestCluster) -> None:
    """It arrives after the repairs of the merge. No later migration or periodic repair passes it on."""
    owner, heir, late = replicas_of_first(cluster)
    with patch.object(Repair, "_hand_on_late_ttls", AsyncMock()):
        written_at = await _replicate_late_and_split(cluster)
    await cluster.sleep(2 * OFFER_INTERVAL)

    await asyncio.gather(cluster.kill(owner), cluster.kill(heir))
    await cluster.wait_for_convergence()

    _, latest = await _ends(cluster, late)
    assert latest == pytest.approx(written_at + TTL, abs=0.1)


@cluster_test("simulated", size=3, partition_count=12)
async def test_the_corrections_of_a_former_owner_delay_no_write(cluster: TestCluster) -> None:
    """The writes that a killed backup has missed stay recorded until their partitions move."""
    users = cluster.member(0).map("users")
    await cluster.pause(2)
    writing = asyncio.gather(*(users.set(key, bytes(20_000), ttl=3600) for key in range(1000)))
    await cluster.sleep(0.2)
    await cluster.kill(2)
    await writing
    await cluster.add_member()
    await cluster.wait_for_convergence()
    for pair in permutations([one.index for one in cluster.members], 2):
        cluster.link(*pair, bandwidth=1_000_000)

    leaving = asyncio.ensure_future(cluster.remove_member(1))
    for _ in range(100):
        began_at = cluster.now()
        await users.set_many(dict.fromkeys(KEYS, 1))
        assert cluster.now() - began_at < 1.0
        await cluster.sleep(0.05)

    await leaving


async def _pause_during(cluster: TestCluster, index: int, kind: type) -> None:
    """Pause a member while its next requests of this type await their responses."""
    rpc = node_of(cluster, index)._rpc
    with patch.object(rpc, "call", wraps=rpc.call) as call:

        async def is_sent() -> bool:
            return any(isinstance(one.args[1], kind) for one in call.call_args_list)

        await cluster.eventually(is_sent)
    await cluster.pause(index)
    await cluster.sleep(0.9)
    await cluster.resume(index)


@cluster_test("simulated", size=1, partition_count=4)
async def test_a_pause_during_a_copy_shortens_no_time_to_live(cluster: TestCluster) -> None:
    """A lock's lease is a time to live, so the new owner would grant a lock that is still held."""
    written_at = cluster.now()
    await cluster.member(0).map("users").set_many(dict.fromkeys(KEYS, 1), ttl=TTL)
    await cluster.add_member()
    await cluster.kill(1)
    await cluster.wait_for_convergence()
    cluster.link(0, 1, latency=0.03)

    await asyncio.gather(cluster.restart(1), _pause_during(cluster, 0, CopyEntries))

    await cluster.wait_for_convergence()
    earliest, _ = await _ends(cluster, 1)
    assert written_at + TTL - EARLY_MAX <= earliest


@pytest.mark.parametrize(
    ("size", "kind"), [(2, FetchBuckets), (2, FetchEntries), (2, CopyEntries), (3, FetchBuckets)]
)
@pytest.mark.sim
def test_a_pause_during_a_merge_shortens_no_time_to_live(size: int, kind: type) -> None:
    """The last of two members copies and fetches entries. The last of three offers them."""

    async def scenario(cluster: TestCluster) -> None:
        last = size - 1
        cluster.isolate(last)
        await cluster.sleep(3.0)
        written_at = cluster.now()
        for writer, keys in ((0, KEYS[:30]), (last, KEYS[20:])):
            await cluster.member(writer).map("users").set_many(dict.fromkeys(keys, 1), ttl=TTL)
        cluster.link(0, last, latency=0.03)
        cluster.heal()

        await _pause_during(cluster, last, kind)

        await cluster.wait_for_convergence()
        earliest, _ = await _ends(cluster, 0)
        assert written_at + TTL - EARLY_MAX <= earliest

    run_cluster(scenario, world="simulated", size=size, partition_count=8)
