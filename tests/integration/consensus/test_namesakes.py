"""A vote belongs to one log on one machine, whatever the members are called and whatever was copied."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster import ConsistentConfig
from cache.cluster.raft.directory import ASK_TIMEOUT_MIN
from cache.errors import CacheError, StorageMismatchError
from cache.testing import TestCluster, run_cluster
from tests.integration.counting import Counter, add_many, consensus_test, leader_of, voters_of


@pytest.mark.sim
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("data_dir", [None, "kept"])
@pytest.mark.parametrize("at_once", [False, True])
def test_a_second_set_with_the_same_names_takes_the_group_over(
    size: int, data_dir: str | None, *, at_once: bool
) -> None:
    """A blue-green deploy: the new members join, and the old ones are drained."""

    async def scene(cluster: TestCluster) -> None:
        assert 1 == await Counter(cluster, 0).add()
        for index in range(size):
            await cluster.add_member(name=f"m{index}")
        await cluster.wait_for_convergence()
        assert 2 == await Counter(cluster, size).add()

        leaves = map(cluster.remove_member, range(size))
        receipts = await asyncio.gather(*leaves) if at_once else [await one for one in leaves]

        assert all(receipt["complete"] for receipt in receipts)
        assert 3 == await Counter(cluster, size).add()
        await voters_of(cluster, size)

    consistent = ConsistentConfig.local(expected_size=size)
    run_cluster(scene, size=size, partition_count=8, consistent=consistent, data_dir=data_dir)


@consensus_test("simulated", "sockets", size=3, data_dir="kept")
async def test_a_copy_of_a_running_member_does_not_start(cluster: TestCluster) -> None:
    """It names the original, and nobody has seen it as a member."""
    assert 1 == await Counter(cluster, 0).add()
    await cluster.wait_for_equal_states()

    with pytest.raises(
        StorageMismatchError, match=f"m0, which runs at {cluster.member(0).address}"
    ):
        await cluster.add_member(copy_of=0)

    assert 3 == len(await cluster.member(1).members())
    assert 2 == await Counter(cluster, 0).add()


@consensus_test("simulated", size=3, data_dir="kept")
async def test_a_disk_that_moved_to_another_machine_keeps_its_vote(cluster: TestCluster) -> None:
    """The old machine is silent, and not yet declared dead."""
    assert 1 == await Counter(cluster, 0).add()
    await cluster.pause(0)
    moved = await cluster.add_member(copy_of=0, peers=(cluster.member(1).address,))
    await cluster.kill(2)

    assert 2 == await Counter(cluster, moved.index).add(timeout=30.0)


@pytest.mark.slow
@consensus_test("simulated", size=3, data_dir="kept")
async def test_clones_that_met_vote_on_neither_side_of_a_split(cluster: TestCluster) -> None:
    """The copy started while the original stood still."""
    assert 1 == await Counter(cluster, 0).add()
    await cluster.pause(0)
    await cluster.add_member(copy_of=0)
    await cluster.resume(0)
    await cluster.wait_for_convergence()
    await cluster.sleep(2 * ASK_TIMEOUT_MIN)
    cluster.partition([0, 1], [2, 3])
    await cluster.sleep(20.0)

    for index in (1, 2):
        with pytest.raises(CacheError, match="did not answer in time"):
            await Counter(cluster, index).add()
    cluster.heal()
    assert 2 == await Counter(cluster, 1).add(timeout=30.0)


@pytest.mark.slow
@consensus_test("simulated", size=3)
async def test_namesakes_do_not_call_each_others_logs_lost(cluster: TestCluster) -> None:
    """Otherwise an operator could give up a group that goes on beyond a split."""
    await leader_of(cluster)
    for index in range(3):
        await cluster.add_member(name=f"m{index}")
    await voters_of(cluster, 5)

    cluster.partition([0, 1, 2], [3, 4, 5])
    await cluster.sleep(20.0)

    assert [] == [log for member in cluster.members for log in (await member.raft()).gone]
    assert 1 == await Counter(cluster, 0).add()


@consensus_test("simulated", size=3, data_dir="kept")
async def test_an_old_copy_of_a_log_is_replaced(cluster: TestCluster) -> None:
    """Another copy has acknowledged entries since, which the leader counts on."""
    leader = await leader_of(cluster)
    follower = (leader + 1) % 3
    log = (await cluster.member(follower).raft()).replica
    await cluster.kill(follower)
    copy = await cluster.add_member(copy_of=follower)
    await add_many([Counter(cluster, leader)], 20)
    await cluster.wait_for_equal_states()
    await cluster.kill(copy.index)

    await cluster.restart(follower)

    await cluster.wait_for_equal_states()
    await voters_of(cluster, 3)
    assert log not in (await cluster.member(leader).raft()).voters
    assert 20 == await Counter(cluster, follower).get()
