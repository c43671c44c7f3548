"""Raft groups on nodes are created once, survive dead members, and report when they cannot proceed."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster import Node
from cache.cluster.config.consistent import ConsistentConfig
from cache.errors import CorruptStorageError, NoQuorumError
from cache.testing import TestCluster, cluster_test
from cache.testing.running import run_cluster
from tests.support.counting import (
    AT_START,
    Counter,
    add_many,
    consensus_test,
    infos,
    leader_of,
    uuids,
    voters_of,
)

ALONE = ConsistentConfig.local(expected_size=1, found_at_start=True)


@consensus_test(size=3)
async def test_three_members_found_one_group(cluster: TestCluster) -> None:
    """All of them vote."""
    await leader_of(cluster)

    assert 1 == len(await uuids(cluster))
    assert ["m0", "m1", "m2"] == await voters_of(cluster, 3)


@cluster_test("simulated", "sockets", size=3)
async def test_a_group_is_founded_when_it_is_first_used(cluster: TestCluster) -> None:
    """An unused group causes no messages. The first use on any member creates it."""
    await cluster.wait_for_convergence()
    before = [(await one.inspect("stats"))["rpc.one_way_sent"] for one in cluster.members]
    await cluster.sleep(3.0)
    assert [] == await uuids(cluster)
    assert before == [(await one.inspect("stats"))["rpc.one_way_sent"] for one in cluster.members]

    assert 1 == await Counter(cluster, 2).add()
    assert ["m0", "m1", "m2"] == await voters_of(cluster, 3)


@pytest.mark.slow
@consensus_test("simulated", size=4)
async def test_whoever_comes_later_is_told_of_the_group(cluster: TestCluster) -> None:
    """Three that never used it do not found another one when they are cut off from those that have it."""
    await voters_of(cluster, 3)
    for _ in range(3):
        await cluster.add_member()
    voters = [int(name[1:]) for name in await voters_of(cluster, 5)]
    others = [member.index for member in cluster.members if member.index not in voters]
    assert 2 == len(others)
    known = await uuids(cluster)

    async def all_know() -> bool:
        return all(info["uuid"] for info in (await infos(cluster)).values())

    await cluster.eventually(all_know, what="everybody has heard of the group")
    apart = [*others, voters[0]]
    cluster.partition(apart, voters[1:])
    for index in others:
        with pytest.raises(NoQuorumError):
            await Counter(cluster, index).add(timeout=5.0)

    assert known == await uuids(cluster)
    cluster.heal()


@consensus_test("simulated", "sockets", size=2)
async def test_two_of_three_expected_members_found_nothing(cluster: TestCluster) -> None:
    """And say what they wait for, within the deadline."""
    begun = cluster.now()
    with pytest.raises(NoQuorumError, match="waits for 3 members, sees 2"):
        await Counter(cluster, 0).add(timeout=1.0)

    assert 0.9 <= cluster.now() - begun < 2.0
    assert [] == await uuids(cluster)


@consensus_test("simulated", "sockets", size=3)
async def test_every_member_reaches_the_group(cluster: TestCluster) -> None:
    """Followers, the leader, and a lite member, which has no replica; what one wrote the next one reads."""
    await cluster.add_member(data=False)
    counters = [Counter(cluster, index) for index in range(4)]

    assert list(range(1, 41)) == await add_many(counters, 40)
    assert [40] * 4 == [await counter.get() for counter in counters]
    assert (await infos(cluster))[3]["replica"] is None


@consensus_test(size=1, consistent=ALONE)
async def test_a_lone_founder_gets_two_more_voters(cluster: TestCluster) -> None:
    """Two members have one voter still; joiners never found."""
    await leader_of(cluster)
    first = await uuids(cluster)
    await cluster.add_member()
    assert ["m0"] == await voters_of(cluster, 1)
    await cluster.add_member()

    assert ["m0", "m1", "m2"] == await voters_of(cluster, 3)
    assert first == await uuids(cluster)


@consensus_test(size=5, consistent=ConsistentConfig.local(expected_size=5, found_at_start=True))
async def test_five_members_have_five_voters(cluster: TestCluster) -> None:
    """Two may die."""
    assert 5 == len(await voters_of(cluster, 5))


@consensus_test("simulated", "sockets", size=5)
async def test_three_founders_get_two_more_voters(cluster: TestCluster) -> None:
    """The group grows once the cluster has five members."""
    assert 5 == len(await voters_of(cluster, 5))


@consensus_test("simulated", size=3)
async def test_commands_go_on_when_the_leader_dies_and_count_once(cluster: TestCluster) -> None:
    """The caller retries commands that the dead leader applied but did not answer."""
    caller = await cluster.add_member(data=False)
    leader = await leader_of(cluster)
    counter = Counter(cluster, caller.index)
    assert 1 == await counter.add()
    cluster.link(leader, caller.index, latency=0.5)
    running = [asyncio.ensure_future(counter.add()) for _ in range(50)]
    applied = (await infos(cluster))[leader]["applied"]
    await cluster.sleep(0.2)
    assert (await infos(cluster))[leader]["applied"] >= applied + 50
    assert not any(one.done() for one in running)
    await cluster.kill(leader)

    assert list(range(2, 52)) == sorted(await asyncio.gather(*running))
    assert 51 == await counter.get()
    assert leader != await leader_of(cluster)


@consensus_test("simulated", size=3)
async def test_calls_go_on_as_soon_as_there_is_a_leader(cluster: TestCluster) -> None:
    """However long the pauses between their tries have become."""
    leader = await leader_of(cluster)
    counters = [Counter(cluster, index) for index in range(3) if index != leader]
    await add_many(counters, 2)
    cluster.partition([0], [1], [2])
    calls = [asyncio.ensure_future(counters[n % 2].add(timeout=20.0)) for n in range(20)]
    await cluster.sleep(4.0)
    cluster.heal()
    await leader_of(cluster)
    elected_at = cluster.now()

    assert list(range(3, 23)) == sorted(await asyncio.gather(*calls))
    assert cluster.now() - elected_at <= 0.1


@consensus_test("sockets", size=3)
async def test_commands_go_on_when_the_leader_stops(cluster: TestCluster) -> None:
    """On real sockets."""
    leader = await leader_of(cluster)
    counters = [Counter(cluster, index) for index in range(3) if index != leader]
    await add_many(counters, 2)
    await cluster.kill(leader)

    assert list(range(3, 23)) == await add_many(counters, 20)
    assert leader != await leader_of(cluster)


@consensus_test("processes", size=3)
async def test_another_process_leads_when_the_leader_is_killed(cluster: TestCluster) -> None:
    """And the member that comes back without its log votes again."""
    leader = await leader_of(cluster)
    before = (await infos(cluster))[leader]["replica"]
    await cluster.kill(leader)
    assert leader != await leader_of(cluster)
    await cluster.restart(leader)
    await voters_of(cluster, 3)

    assert before not in (await infos(cluster))[leader]["voters"]


@consensus_test("simulated", "sockets", size=3)
async def test_without_a_majority_calls_say_so_in_time(cluster: TestCluster) -> None:
    """In memory the two that come back have lost their logs, and the group says that it is lost."""
    leader = await leader_of(cluster)
    await Counter(cluster, leader).add()
    others = [index for index in range(3) if index != leader]
    for index in others:
        await cluster.kill(index)
    begun = cluster.now()
    with pytest.raises(NoQuorumError, match="did not respond in time"):
        await Counter(cluster, leader).get(timeout=1.5)
    assert 1.4 <= cluster.now() - begun < 3.0

    for index in others:
        await cluster.restart(index)

    async def knows() -> bool:
        return len((await infos(cluster))[leader]["gone"]) == 2

    await cluster.eventually(knows, what="the loss of two logs")
    with pytest.raises(NoQuorumError, match="a majority of its logs is lost"):
        await Counter(cluster, leader).get(timeout=1.0)
    assert 1 == len(await uuids(cluster)), "nobody founds another group over it"


@consensus_test("simulated", "sockets", size=3)
async def test_a_rolling_restart_in_memory_loses_nothing(cluster: TestCluster) -> None:
    """Each member hands its vote on before it goes, and gets one when it is back."""
    await voters_of(cluster, 3)
    total = 0
    for index in range(3):
        total = await Counter(cluster, index).add()
        receipt = await cluster.remove_member(index)
        assert receipt["complete"], receipt
        await cluster.restart(index)
        await voters_of(cluster, 3)

    assert 3 == total
    assert [3, 3, 3] == [await Counter(cluster, index).get() for index in range(3)]
    assert 1 == len(await uuids(cluster))


@consensus_test("simulated", "sockets", size=4)
async def test_a_leader_that_drains_is_replaced_first(cluster: TestCluster) -> None:
    """Calls go on meanwhile; the receipt says that the vote was handed on."""
    leader = await leader_of(cluster)
    counters = [Counter(cluster, index) for index in range(4) if index != leader]
    await add_many(counters, 3)
    running = asyncio.ensure_future(add_many(counters, 60))
    receipt = await cluster.remove_member(leader)

    assert list(range(4, 64)) == await running
    assert (True, 0) == (receipt["complete"], receipt["voting"])
    assert 3 == len(await voters_of(cluster, 3))
    assert leader != await leader_of(cluster)


@consensus_test("simulated", size=4)
async def test_a_dead_voter_is_replaced_after_a_while(cluster: TestCluster) -> None:
    """Not at once: a restart is no reason to move a copy."""
    leader = await leader_of(cluster)
    voters = await voters_of(cluster, 3)
    victim = next(m.index for m in cluster.members if m.index != leader and m.name in voters)
    killed_at = cluster.now()
    await cluster.kill(victim)
    assert 3 == len(await voters_of(cluster, 3))

    assert cluster.now() - killed_at >= ALONE.replace_after
    assert 1 == await Counter(cluster, leader).add()


@consensus_test(size=3, data_dir="kept")
async def test_members_with_disks_lose_nothing_when_all_are_killed(cluster: TestCluster) -> None:
    """The same group, with the same logs, goes on where it was."""
    await voters_of(cluster, 3)
    before = {info["replica"] for info in (await infos(cluster)).values()}
    known = await uuids(cluster)
    for index in range(3):
        await cluster.kill(index)
    for index in range(3):
        await cluster.restart(index, keep_disk=True)
    await leader_of(cluster)

    assert known == await uuids(cluster)
    assert before == {info["replica"] for info in (await infos(cluster)).values()}


@pytest.mark.slow
@consensus_test("simulated", "sockets", size=3, data_dir="kept")
async def test_what_was_acknowledged_survives_the_death_of_all(cluster: TestCluster) -> None:
    """An acknowledgement means: on the disks of a majority."""
    assert list(range(1, 21)) == await add_many([Counter(cluster, n) for n in range(3)], 20)
    for index in range(3):
        await cluster.kill(index)
    for index in range(3):
        await cluster.restart(index, keep_disk=True)

    assert 20 == await Counter(cluster, 1).get()
    assert 21 == await Counter(cluster, 2).add()


@consensus_test("simulated", "sockets", size=3, data_dir="kept")
async def test_with_disks_a_majority_that_comes_back_goes_on(cluster: TestCluster) -> None:
    """Nothing was lost but time."""
    leader = await leader_of(cluster)
    await Counter(cluster, leader).add()
    others = [index for index in range(3) if index != leader]
    for index in others:
        await cluster.kill(index)
    with pytest.raises(NoQuorumError):
        await Counter(cluster, leader).get(timeout=1.0)
    for index in others:
        await cluster.restart(index, keep_disk=True)

    assert 2 == await Counter(cluster, leader).add()


@consensus_test("simulated", size=3, data_dir="kept")
async def test_a_member_that_lost_its_disk_comes_back_as_another_replica(
    cluster: TestCluster,
) -> None:
    """Its old log may have voted; the new one begins as a learner."""
    leader = await leader_of(cluster)
    await Counter(cluster, leader).add()
    other = (leader + 1) % 3
    lost = (await infos(cluster))[other]["replica"]
    await cluster.kill(other)
    await cluster.restart(other, keep_disk=False)
    await voters_of(cluster, 3)

    assert lost not in (await infos(cluster))[leader]["voters"]
    assert 1 == await Counter(cluster, other).get()


@consensus_test("simulated", "sockets", size=3)
async def test_a_node_gives_its_consistent_structures(cluster: TestCluster) -> None:
    """A lock of one member is not to be had by another one until that one leaves."""
    first, second = Counter(cluster, 0), Counter(cluster, 1)

    async def add() -> int:
        return await first.node.consistent.counter("visits").add(5)

    async def read() -> int:
        return await second.node.consistent.counter("visits").get()

    assert 5 == await first.run(add)
    assert 5 == await second.run(read)


@consensus_test("simulated", size=3)
async def test_a_held_question_is_answered_when_the_object_changes(cluster: TestCluster) -> None:
    """Although the leader that held it died meanwhile; and by nothing when its time is over."""
    leader = await leader_of(cluster)
    asker, other = [Counter(cluster, index) for index in range(3) if index != leader]
    assert await asker.latch(wait=0.5) is None
    requested_at = cluster.now()
    waiting = asyncio.ensure_future(asker.latch(wait=30.0))
    await cluster.sleep(0.2)
    await cluster.kill(leader)
    await leader_of(cluster)
    await cluster.sleep(1.0)
    await other.count_down()
    opened_at = cluster.now()

    assert (True, 0) == await waiting
    assert cluster.now() - opened_at < 0.1 < opened_at - requested_at


@pytest.mark.slow
@consensus_test("simulated", size=3)
async def test_a_session_is_kept_while_something_depends_on_it(cluster: TestCluster) -> None:
    """Without a command for three times its life; a new leader changes nothing of that."""
    leader = await leader_of(cluster)
    counter = Counter(cluster, (leader + 1) % 3)
    lost: list[int] = []
    counter.group.on_session_lost(lost.append)
    session = await counter.session()
    await cluster.sleep(2 * ALONE.session_ttl)
    await cluster.kill(leader)
    await cluster.sleep(ALONE.session_ttl)

    assert session == await counter.session()
    assert [] == lost


@consensus_test("simulated", size=3)
async def test_a_member_that_is_cut_off_knows_when_its_session_may_be_over(
    cluster: TestCluster,
) -> None:
    """Before the group can end it; and it gets another one when it is back."""
    leader = await leader_of(cluster)
    index = (leader + 1) % 3
    counter = Counter(cluster, index)
    lost: list[tuple[int, float]] = []
    counter.group.on_session_lost(lambda number: lost.append((number, cluster.now())))
    session = await counter.session()
    cut_at = cluster.now()
    cluster.isolate(index)
    await cluster.sleep(ALONE.session_ttl + 0.1)
    assert [session] == [number for number, _ in lost]
    assert lost[0][1] - cut_at <= ALONE.session_ttl

    cluster.heal()
    assert session != await counter.session(timeout=20.0)


@consensus_test("simulated", size=3)
async def test_a_deposed_leader_answers_no_question(cluster: TestCluster) -> None:
    """It is cut off, and does not know yet that others lead: it asks a majority before each answer."""
    leader = await leader_of(cluster)
    old, new = Counter(cluster, leader), Counter(cluster, (leader + 1) % 3)
    assert 1 == await old.add()
    cluster.isolate(leader)
    stale = asyncio.ensure_future(old.get(timeout=20.0))
    assert 2 == await new.add()
    cluster.heal()

    assert 2 == await stale


@consensus_test("simulated", size=4, data_dir="kept")
async def test_a_replica_whose_disk_fails_stops_and_is_replaced(cluster: TestCluster) -> None:
    """It promises nothing more, says why, and its vote goes to the member that had none."""
    leader = await leader_of(cluster)
    voters = await voters_of(cluster, 3)
    victim = next(m.index for m in cluster.members if m.index != leader and m.name in voters)
    cluster.disk(victim, eio=1.0)
    assert 1 == await Counter(cluster, leader).add()

    async def halted() -> bool:
        return bool((await infos(cluster))[victim]["halted"])

    await cluster.eventually(halted, what="a replica that says that it stopped")
    after = await voters_of(cluster, 3)
    assert f"m{victim}" not in after
    assert 2 == await Counter(cluster, victim).add()


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("fault", ["full", "emptied"])
def test_a_member_without_a_running_replica_makes_no_voter_discard_its_log(fault: str) -> None:
    """It remembers a leader and lists no voters, which is no proof of a removal."""

    async def cancelled_read(node: Node) -> None:
        await asyncio.wait_for(node.consistent.counter("visits").get(), 0.05)

    async def scene(cluster: TestCluster) -> None:
        leader = await leader_of(cluster)
        broken, healthy = (leader + 1) % 3, (leader + 2) % 3
        if fault == "full":
            cluster.disk(broken, full=True)
        assert 1 == await Counter(cluster, leader).add()
        await cluster.kill(healthy)
        if fault == "emptied":
            await cluster.kill(broken)
            await cluster.restart(broken, keep_disk=False)
            with pytest.raises(TimeoutError):  # The call finds the leader, and is cancelled.
                await cluster.member(broken).run(cancelled_read)
        await cluster.kill(leader)

        await cluster.restart(healthy)
        await cluster.sleep(5.0)
        await cluster.restart(leader)

        assert 2 == await Counter(cluster, healthy).add()

    run_cluster(scene, size=3, partition_count=8, consistent=AT_START, data_dir="kept")


async def damage_a_log(cluster: TestCluster) -> None:
    """Let a member restart while reads of its disk go wrong."""
    leader = await leader_of(cluster)
    assert list(range(1, 51)) == await add_many([Counter(cluster, leader)], 50)
    other = (leader + 1) % 3
    before = (await infos(cluster))[other]["replica"]
    await cluster.kill(other)
    cluster.disk(other, flip=0.05)
    await cluster.restart(other, keep_disk=True)
    assert cluster.mend_disk(other)["flip"] > 0
    await voters_of(cluster, 3)

    assert before not in (await infos(cluster))[leader]["voters"]
    assert 50 == await Counter(cluster, other).get()


@pytest.mark.sim
def test_a_damaged_log_is_forgotten_and_fetched_anew() -> None:
    """The member returns as a new replica, because the promises of the damaged one are lost.

    With this seed the store opens, but one record of the log is unreadable.
    """
    run_cluster(damage_a_log, consistent=AT_START, size=3, seed=1, data_dir="kept")


@consensus_test("simulated", size=4)
async def test_a_member_that_leaves_gives_its_session_back(cluster: TestCluster) -> None:
    """The holder is notified first. Its locks are then free without waiting for the session to expire."""
    holder, other = Counter(cluster, 0), Counter(cluster, 1)
    lost: list[int] = []
    holder.group.on_session_lost(lost.append)
    session = await holder.session()
    await holder.run(lambda: holder.node.consistent.lock("job").acquire())
    waiting = asyncio.ensure_future(
        other.run(lambda: other.node.consistent.lock("job").acquire(wait=30.0))
    )
    await cluster.sleep(1.0)
    begun = cluster.now()
    await cluster.remove_member(0)
    await waiting

    assert cluster.now() - begun < ALONE.session_ttl / 2
    assert [session] == lost


@pytest.mark.slow
@consensus_test("simulated", size=3, data_dir="kept")
async def test_members_that_lost_their_logs_create_no_second_group(cluster: TestCluster) -> None:
    for _ in range(10):
        await cluster.member(0).run(lambda node: node.consistent.counter("c").add(1))
    await cluster.sleep(1)
    for index in range(3):
        cluster.rot(index, "entry 7")
    for _ in range(2):
        for step in (cluster.kill, cluster.restart):
            for index in range(3):
                await step(index)

        with pytest.raises(NoQuorumError):
            await cluster.member(0).run(lambda node: node.consistent.counter("c").add(1))


@pytest.mark.slow
@consensus_test("simulated", size=3, data_dir="kept")
async def test_a_member_that_stores_its_new_log_too_slowly_is_asked_again(
    cluster: TestCluster,
) -> None:
    """The members do not change afterwards, so only time can make the leader try again."""
    await voters_of(cluster, 3)
    broken = (await leader_of(cluster) + 1) % 3
    await add_many([Counter(cluster, broken)], 10)
    await cluster.wait_for_equal_states()
    await cluster.kill(broken)
    cluster.rot(broken, "entry 7")
    cluster.disk(broken, latency=(1.2, 1.2))

    await cluster.restart(broken)
    await cluster.sleep(4.0)
    cluster.mend_disk(broken)

    assert 3 == len(await cluster.wait_for_voters(3))


@pytest.mark.slow
@consensus_test("simulated", size=3, data_dir="kept")
async def test_a_lost_log_is_replaced_when_a_halted_one_returns(cluster: TestCluster) -> None:
    """The leader can change nothing while it takes both for lost."""
    await voters_of(cluster, 3)
    leader = await leader_of(cluster)
    halted, emptied = (leader + 1) % 3, (leader + 2) % 3
    cluster.disk(halted, full=True)
    await Counter(cluster, leader).add()
    await cluster.sleep(1.0)
    cluster.mend_disk(halted)
    await cluster.kill(halted)
    await cluster.sleep(5.0)
    await cluster.kill(emptied)

    await cluster.restart(emptied, keep_disk=False)
    await cluster.sleep(0.06)  # One heartbeat finds the log lost, and the leader still leads.
    await cluster.restart(halted)

    assert 3 == len(await cluster.wait_for_voters(3))


async def shrink(cluster: TestCluster) -> None:
    """Write ten entries, scale down to the first member, and restore its settings."""
    await add_many([Counter(cluster, 0)], 10)
    for index in range(3):
        await cluster.remove_member(index)
        await cluster.restart(index, consistent=ConsistentConfig.local(voters=1))
    for index in (1, 2):
        await cluster.remove_member(index)
    await cluster.remove_member(0)
    await cluster.restart(0, consistent=AT_START)
    await voters_of(cluster, 1)


@consensus_test("simulated", size=3, data_dir="kept")
async def test_the_last_voter_keeps_its_damaged_log(cluster: TestCluster) -> None:
    """No other member has the entries."""
    await shrink(cluster)
    await cluster.kill(0)
    cluster.rot(0, "entry 7")

    with pytest.raises(CorruptStorageError, match="the only log of group main"):
        await cluster.restart(0)


@pytest.mark.slow
@consensus_test("simulated", size=3, data_dir="kept")
async def test_a_former_last_voter_replaces_its_damaged_log(cluster: TestCluster) -> None:
    """The group has grown again."""
    await shrink(cluster)
    for _ in range(2):
        await cluster.add_member()
    await voters_of(cluster, 3)
    await add_many([Counter(cluster, 0)], 2)
    await cluster.kill(0)
    cluster.rot(0, "entry 7")

    await cluster.restart(0)

    assert 12 == await Counter(cluster, 0).get()


@pytest.mark.slow
@consensus_test(
    "simulated", size=3, data_dir="kept", consistent=ConsistentConfig.local(expected_size=2)
)
async def test_a_voter_replaces_its_damaged_log_if_two_were_expected(cluster: TestCluster) -> None:
    """Siblings on three hosts have these settings."""
    await add_many([Counter(cluster, 0)], 10)
    await voters_of(cluster, 3)
    await cluster.wait_for_equal_states()
    await cluster.kill(0)
    cluster.rot(0, "entry 7")

    await cluster.restart(0)

    assert 10 == await Counter(cluster, 0).get()
