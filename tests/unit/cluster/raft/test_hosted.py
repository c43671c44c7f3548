"""A node's view of a group, and the callers that wait for it to change."""

from __future__ import annotations

import asyncio
from random import Random

from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.raft.hosted_group import HostContext, HostedGroup
from cache.cluster.raft.messages import GroupId, ReplicaId
from cache.cluster.raft.status import bootstrap
from cache.consistent.machine import ConsistentMachine
from cache.runtime.clock import SystemClock
from cache.runtime.scope import Scope

OLD, NEW = ReplicaId("a/1"), ReplicaId("b/1")


def hosted() -> HostedGroup:
    around = HostContext(
        has_disk=False,
        member_name="m",
        store=lambda: "00000000",
        config=ConsistentConfig.local(),
        clock=SystemClock(),
        rng=Random(1),
        scope=Scope("test"),
        make_machine=ConsistentMachine,
        send=lambda uuid, to, message: None,
        wake=lambda name: None,
        on_elected=lambda group: None,
    )
    return HostedGroup(GroupId("main"), around)


async def test_news_of_a_later_leader_ends_the_waiting() -> None:
    """For all that wait, in the next turn of the loop."""
    group = hosted()
    group.note_leader(OLD, 1)
    waiting = [asyncio.ensure_future(group.await_leader(60.0)) for _ in range(3)]
    await asyncio.sleep(0)

    group.note_leader(NEW, 2)

    await asyncio.gather(*waiting)
    assert NEW == group.leader


async def test_a_leader_that_was_doubted_and_is_heard_of_again_is_no_news() -> None:
    """Callers that find it dead would wake each other, again and again, until another one is elected."""
    group = hosted()
    group.note_leader(OLD, 1)
    group.leader = None
    waiting = asyncio.ensure_future(group.await_leader(0.0))
    await asyncio.sleep(0)
    (heard,) = group._awaiting_leader._futures[b""]

    group.note_leader(OLD, 1)

    assert not heard.done()
    await waiting
    assert {} == group._awaiting_leader._futures


async def test_the_own_replica_is_believed_when_it_knows_a_later_leader() -> None:
    """It was elected, and did not say so yet; what was heard of a still later term stays."""
    group = hosted()
    group.begin(bootstrap((group.me,)), None)
    await group.await_leader(10.0)
    assert group.me == group.leader

    group.leader, group.leader_term = OLD, 0
    group.note_local_leader()
    assert group.me == group.leader
    group.leader, group.leader_term = NEW, 99
    group.note_local_leader()
    assert NEW == group.leader

    group.close()
    await group._context.scope.close()
