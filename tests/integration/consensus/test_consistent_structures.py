"""Consistent structures through whole nodes: holders that die, are cut off or leave; histories."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from cache.cluster import ConsistentConfig, LimitsConfig, Node
from cache.consistent.consistent import Consistent
from cache.consistent.session import KEEP_ALIVES
from cache.errors import (
    CacheError,
    ConfigError,
    CorruptStorageError,
    LockTimeoutError,
    RejectedError,
    SessionLostError,
)
from cache.features.locks import LockToken
from cache.testing import TestCluster, cluster_test
from cache.testing.history import Operation, Outcome, Recorder
from cache.testing.linearizability import check
from cache.testing.models import Counter, Register
from tests.support.counting import AT_START, consensus_test, leader_of
from tests.support.inside import node_of, run_on


def consistent(cluster: TestCluster, index: int) -> Consistent:
    """Return the structures of a member."""
    return node_of(cluster, index).consistent


async def acquire(cluster: TestCluster, index: int) -> LockToken:
    """Take the lock `x` on a member, waiting as long as is the default."""
    token: LockToken = await run_on(
        cluster, index, lambda: consistent(cluster, index).lock("x").acquire()
    )
    return token


@consensus_test("simulated", size=3)
async def test_the_lock_of_a_member_that_dies_goes_to_the_next(cluster: TestCluster) -> None:
    """When its session has ended, which a default `acquire` outlasts; tokens rise."""
    holder = await leader_of(cluster)
    first = await acquire(cluster, holder)
    begun = cluster.now()
    await cluster.kill(holder)

    second = await acquire(cluster, (holder + 1) % 3)

    assert second > first
    assert 4.0 <= cluster.now() - begun <= 8.0  # session_ttl of a local cluster: 5 s


@consensus_test("simulated", size=3)
async def test_a_holder_that_is_cut_off_knows_before_the_next_one_holds(
    cluster: TestCluster,
) -> None:
    """By its own clock."""
    holder = (await leader_of(cluster) + 1) % 3
    token = await acquire(cluster, holder)
    times: dict[str, float] = {}

    async def watch() -> None:
        async def lost() -> None:
            await token.lost.wait()

        await run_on(cluster, holder, lost)
        times["lost"] = cluster.now()

    async def follow() -> None:
        await acquire(cluster, (holder + 1) % 3)
        times["held"] = cluster.now()

    cluster.isolate(holder)
    await asyncio.gather(watch(), follow())

    assert times["lost"] <= times["held"]


@pytest.mark.slow
@consensus_test("simulated", size=3)
async def test_a_member_that_leaves_gives_back_what_it_holds(cluster: TestCluster) -> None:
    """The member closes its session at once and notifies the session's holders."""
    holder = await leader_of(cluster)
    first = await acquire(cluster, holder)
    await cluster.remove_member(holder)
    begun = cluster.now()
    assert first.lost.is_set()

    assert await acquire(cluster, (holder + 1) % 3) > first
    assert cluster.now() - begun < 2.0


@consensus_test("simulated", size=3)
async def test_members_elect_a_leader_and_all_see_it(cluster: TestCluster) -> None:
    """Also the one whose own leader of the group died."""
    await leader_of(cluster)
    token = await run_on(
        cluster, 0, lambda: consistent(cluster, 0).election("e").campaign({"member": 0})
    )
    elections = [consistent(cluster, index).election("e") for index in range(3)]
    seen = [await run_on(cluster, index, one.leader) for index, one in enumerate(elections)]
    assert [(int(token), {"member": 0})] * 3 == [(one.token, one.value) for one in seen]


async def turns(cluster: TestCluster, index: int, recorder: Recorder, count: int) -> None:
    """Write and read on one member, and note what it was told."""

    async def note(name: str, key: str, argument: Any, call: Any) -> None:  # Any: what they are
        operation = recorder.begin(name, key, argument)
        try:
            result = await run_on(cluster, index, call)
        except RejectedError:
            recorder.end(operation, Outcome.FAIL)
        except CacheError:
            pass
        else:
            recorder.end(operation, Outcome.OK, result)

    for number in range(count):
        await cluster.sleep(0.03)
        grid, value = consistent(cluster, index), f"{index}.{number}"
        match number % 4:
            case 0:
                await note("write", "r", value, lambda: grid.register("r").set(value))  # noqa: B023
            case 1:
                await note("read", "r", None, lambda: grid.register("r").get())  # noqa: B023
            case 2:
                await note("add", "n", 1, lambda: grid.counter("n").add())  # noqa: B023
            case _:
                await note("get", "n", None, lambda: grid.counter("n").get(lease=True))  # noqa: B023


@pytest.mark.slow
@consensus_test("simulated", size=5)
async def test_histories_through_nodes_are_linearizable(cluster: TestCluster) -> None:
    """While leaders are cut off and killed."""
    await leader_of(cluster)
    recorders = [Recorder(index, clock=cluster.now) for index in range(3)]
    working = [
        asyncio.ensure_future(turns(cluster, index, recorders[index], 200)) for index in range(3)
    ]
    for _ in range(2):
        await cluster.sleep(0.3)
        leader = await leader_of(cluster)
        cluster.isolate(leader)
        await cluster.sleep(2.0)
        cluster.heal()
        assert not any(task.done() for task in working), "the fault came too late"
    victim = next(index for index in (4, 3) if index in {m.index for m in cluster.members})
    await cluster.kill(victim)
    await asyncio.gather(*working)

    operations: list[Operation] = [o for recorder in recorders for o in recorder.operations]
    told = [operation for operation in operations if operation.outcome is Outcome.OK]
    assert len(told) > 300
    assert max(o.ended_at - o.started_at for o in told) > 0.3, "no operation met a fault"
    check([o for o in operations if o.key == "r"], Register()).require()
    check([o for o in operations if o.key == "n"], Counter()).require()


@consensus_test("simulated", size=3)
async def test_a_dead_holder_loses_everything_although_nobody_writes(cluster: TestCluster) -> None:
    """The leader appends the entry that expires the session."""
    leader = await leader_of(cluster)
    holder = (leader + 1) % 3

    async def take(node: Node) -> None:
        await node.consistent.election("e").campaign()
        await node.consistent.lock("x").acquire()
        await node.consistent.semaphore("s", permits=2).acquire()

    async def look(node: Node) -> tuple[bool, bool, int]:
        return (
            await node.consistent.election("e").leader() is not None,
            await node.consistent.lock("x").locked(),
            await node.consistent.semaphore("s", permits=2).available(),
        )

    await cluster.member(holder).run(take)
    await cluster.kill(holder)
    await cluster.sleep(AT_START.session_ttl - 0.5)
    assert (True, True, 1) == await cluster.member(leader).run(look)

    await cluster.sleep(1.0)
    assert (False, False, 2) == await cluster.member(leader).run(look)


@pytest.mark.slow
@consensus_test("simulated", size=3)
async def test_members_that_hold_nothing_write_nothing(cluster: TestCluster) -> None:
    """One released its lock, one waited in vain, and one let its lease expire."""
    leader = cluster.member(await leader_of(cluster))

    async def use(node: Node) -> None:
        async with node.consistent.lock("x", wait=0.5):
            pass

    await cluster.member(0).run(use)
    await cluster.member(1).run(lambda node: node.consistent.lock("x", lease=2.0).acquire())
    with pytest.raises(LockTimeoutError):
        await cluster.member(2).run(use)
    await cluster.sleep(2 * AT_START.session_ttl)
    before = (await leader.raft()).commit
    await cluster.sleep(4 * AT_START.session_ttl)

    assert before == (await leader.raft()).commit
    await cluster.member(0).run(use)


@consensus_test("simulated", size=3, data_dir="kept")
async def test_a_waiter_learns_that_its_session_was_lost(cluster: TestCluster) -> None:
    """The majority is away for longer than a session lives; afterwards the lock is free."""
    await leader_of(cluster)
    await acquire(cluster, 0)
    waiting = asyncio.ensure_future(acquire(cluster, 0))
    await cluster.sleep(0.5)
    for index in (1, 2):
        await cluster.kill(index)
    await cluster.sleep(AT_START.session_ttl + 1)
    for index in (1, 2):
        await cluster.restart(index)

    with pytest.raises(SessionLostError):
        await waiting
    await cluster.sleep(AT_START.session_ttl)
    assert not await cluster.member(1).run(lambda node: node.consistent.lock("x").locked())


@pytest.mark.slow
@consensus_test("simulated", size=3, limits=LimitsConfig(in_flight_max=64))
async def test_many_watchers_leave_room_for_other_calls(cluster: TestCluster) -> None:
    """There are more of them than calls may be under way; each still sees the change."""

    async def take_turn(node: Node) -> None:
        async with node.consistent.lock("y", lease=0.5, wait=0.5):
            pass

    async def watch(node: Node) -> None:
        register = node.consistent.register("r")
        async with node.consistent.lock("x"):
            watching = asyncio.gather(*(anext(register.watch(0)) for _ in range(200)))
            await asyncio.wait([watching], timeout=5 * AT_START.session_ttl)
            await asyncio.gather(*(take_turn(node) for _ in range(10)))
            await register.set(1)
            assert [1] * 200 == [one.value for one in await watching]

    await cluster.member((await leader_of(cluster) + 1) % 3).run(watch)


@cluster_test(
    "simulated", size=1, data_dir="kept", consistent=ConsistentConfig.local(expected_size=1)
)
async def test_the_only_log_of_a_group_is_kept_when_it_is_damaged(cluster: TestCluster) -> None:
    """An empty group in its place would count from 0 again."""
    await acquire(cluster, 0)
    await cluster.kill(0)
    cluster.rot(0, "entry 3")

    for _ in range(2):
        with pytest.raises(CorruptStorageError, match="the only log of group main"):
            await cluster.restart(0)


@consensus_test("simulated", size=3)
async def test_a_holder_that_is_cancelled_during_a_keep_alive_releases_its_lock(
    cluster: TestCluster,
) -> None:
    """The release has to go out in the session that holds the lock."""
    leader = await leader_of(cluster)
    holder = (leader + 1) % 3
    cluster.link(leader, holder, latency=0.05)

    async def hold(node: Node) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, node.consistent.lock("x"):
                due_in = AT_START.session_ttl / KEEP_ALIVES - 0.025
                limit.reschedule(asyncio.get_running_loop().time() + due_in)
                await asyncio.Event().wait()

    await cluster.member(holder).run(hold)
    await cluster.member(leader).run(lambda node: node.consistent.lock("x").acquire(wait=1.0))


@consensus_test("simulated", size=3, limits=LimitsConfig(in_flight_max=64))
async def test_cancelled_waiters_leave_room_for_other_calls(cluster: TestCluster) -> None:
    async def wait_and_cancel(node: Node) -> None:
        latch = node.consistent.latch("never", count=1)
        for count in range(1, 20):
            waits = [asyncio.wait_for(latch.wait("60s"), 0.1) for _ in range(20)]
            ends = await asyncio.gather(*waits, return_exceptions=True)
            assert {TimeoutError} == set(map(type, ends))
            assert count == await node.consistent.counter("c").add(1)

    await cluster.member((await cluster.wait_for_leader() + 1) % 3).run(wait_and_cancel)


@consensus_test("simulated", size=3)
async def test_a_name_that_is_no_text_is_rejected(cluster: TestCluster) -> None:
    """The name selects the group, so it must be checked before that."""
    names: list[Any] = [b"x", "\ud800", 7]  # Any: the bad input
    for name in names:
        with pytest.raises(ConfigError, match="counter name"):
            consistent(cluster, 0).counter(name)
