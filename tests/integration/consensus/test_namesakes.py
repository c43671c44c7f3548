"""A vote belongs to one log on one machine, whatever the members are called and whatever was copied."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster import ConsistentConfig
from cache.cluster.net.rpc import Peer
from cache.cluster.raft.directory import REQUEST_TIMEOUT_MIN, replica_store
from cache.cluster.raft.founding import group_names
from cache.cluster.raft.messages import Heartbeat, RaftEnvelope, encode
from cache.errors import CacheError, StorageMismatchError
from cache.testing import TestCluster, run_cluster
from tests.support.counting import Counter, add_many, consensus_test, leader_of, voters_of
from tests.support.inside import node_of, run_on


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
    await cluster.sleep(2 * REQUEST_TIMEOUT_MIN)
    cluster.partition([0, 1], [2, 3])
    await cluster.sleep(20.0)

    for index in (1, 2):
        with pytest.raises(CacheError, match="did not respond in time"):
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


@pytest.mark.slow
@consensus_test("simulated", size=4, data_dir="kept")
async def test_clones_do_not_count_towards_the_number_of_voters(cluster: TestCluster) -> None:
    """Four members and a clone are not five candidates."""
    await voters_of(cluster, 3)
    await cluster.pause(0)
    await cluster.add_member(copy_of=0)
    await cluster.resume(0)
    await cluster.wait_for_convergence()

    directory = node_of(cluster, 1)._part.services.consensus.host.directory
    assert ["m1", "m2", "m3"] == sorted(one.name for one in directory.eligible_voters())


@pytest.mark.slow
@consensus_test("simulated", size=3)
async def test_a_namesake_does_not_speak_for_the_log_of_another(cluster: TestCluster) -> None:
    """The same message counts if it comes from the log's own member."""
    leader = await leader_of(cluster)
    follower = (leader + 1) % 3
    namesake = await cluster.add_member(name=f"m{leader}")
    await cluster.wait_for_convergence()
    host = node_of(cluster, follower)._part.services.consensus.host
    group = host.group("main")
    assert group.leader is not None
    later = Heartbeat(group.name, group.leader, term=100, commit=0, round=0)
    notice = RaftEnvelope(group.witness.known, group.me, encode(later))

    async def term_after_notice_from(index: int) -> int:
        local = node_of(cluster, index)._part.services.consensus.host.directory.me
        await run_on(cluster, follower, lambda: host._on_envelope(notice, Peer(local, None)))
        await cluster.sleep(0.01)
        return (await cluster.member(follower).raft()).term

    assert await term_after_notice_from(namesake.index) < later.term
    assert await term_after_notice_from(leader) >= later.term


@pytest.mark.slow
@consensus_test(
    "simulated",
    size=3,
    data_dir="kept",
    consistent=ConsistentConfig.local(found_at_start=True, groups=2),
)
async def test_a_log_that_replaces_a_damaged_one_names_the_store_of_the_others(
    cluster: TestCluster,
) -> None:
    """Otherwise a namesake would be asked for it, and report it as lost."""
    damaged, intact = group_names(2)
    for group in (damaged, intact):
        await cluster.wait_for_equal_states(group=group)
    await cluster.kill(0)
    cluster.rot(0, f"state of group {damaged!r}")

    member = await cluster.restart(0)
    await cluster.wait_for_voters(3, group=damaged)

    new, kept = (await member.raft(damaged)).replica, (await member.raft(intact)).replica
    assert new is not None
    assert kept is not None
    assert replica_store(kept) == replica_store(new)
