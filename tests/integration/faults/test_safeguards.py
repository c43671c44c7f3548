"""Safeguards that random faults seldom reach, each triggered deliberately inside simulated nodes."""

from __future__ import annotations

import asyncio
import math
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster.discovery.callback import PeersFunction
from cache.cluster.maps.messages import Modification, Modify, Outcomes, Set, SetMany, Value
from cache.cluster.membership.members import MemberState
from cache.cluster.partitions.messages import PushTable
from cache.cluster.placement.table import TableVersion, epoch_of
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.handover import THAW_TIMEOUT
from cache.cluster.replication.messages import EntryRecord, FetchDigests, Offer, Replicate
from cache.cluster.replication.ownership import Ownership
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import CODE_INDETERMINATE, NEVER
from cache.codec import encode_key, encode_value
from cache.errors import IndeterminateError, NotOwnerError
from cache.testing import TestCluster, cluster_test
from cache.testing.running import run_cluster
from tests.integration.inside import forbid_tunnels, node_of, run_on

KEY = "ada"


async def _placed(cluster: TestCluster) -> tuple[int, int, int]:
    """Store a key; return (partition, its owner, another holder) with members by index."""
    await cluster.member(0).map("users").set(KEY, 1)
    partition = node_of(cluster, 0).map("users").partition_of(KEY)
    owner = await cluster.owner_of(partition)
    holders = await cluster.copies("users", KEY)
    return partition, owner, next(index for index in holders if index != owner)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_comparison_by_a_later_owner_ends_an_earlier_one(cluster: TestCluster) -> None:
    """Invariant 2: copies that were compared stay equal, also if there was nothing to send."""
    partition, owner, holder = await _placed(cluster)
    node, peer = node_of(cluster, owner), Peer(node_of(cluster, holder).id, None)
    epoch = node.partition_table().rows[partition].epoch
    compare = node._rpc._handlers[FetchDigests]
    write = node._rpc._handlers[Set]
    request = Set("users", partition, encode_key(KEY), encode_value(2), NEVER, 7)

    with pytest.raises(NotOwnerError, match="is over"):
        await run_on(cluster, owner, lambda: compare(FetchDigests([partition], [epoch - 1]), peer))
    await run_on(cluster, owner, lambda: compare(FetchDigests([partition], [epoch + 1]), peer))

    with pytest.raises(NotOwnerError, match="is not served"):
        await run_on(cluster, owner, lambda: write(request, peer))


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_holder_refuses_an_owner_of_an_older_epoch(cluster: TestCluster) -> None:
    """Invariant 2: what a deposed owner still sends has no effect."""
    partition, owner, holder = await _placed(cluster)
    node = node_of(cluster, holder)
    record = EntryRecord("users", encode_key(KEY), encode_value(2), 2**62, 1, NEVER)
    message = Replicate(partition=partition, epoch=0, entries=[record], operations=[], evicted=[])
    handler = node._rpc._handlers[Replicate]
    peer = Peer(node_of(cluster, owner).id, None)

    with pytest.raises(NotOwnerError, match="is over"):
        await run_on(cluster, holder, lambda: handler(message, peer))

    assert 1 == await cluster.member(owner).map("users").get(KEY)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_coordinator_that_receives_nothing_removes_no_healthy_backup(
    cluster: TestCluster,
) -> None:
    """Its last table arrives after the others have begun to suspect it."""
    deaf, backup, other = (node_of(cluster, index) for index in range(3))
    for index in (1, 2):
        cluster.cut(index, 0)
    while not any(
        one.id == deaf.id and one.state is MemberState.SUSPECT for one in other.members()
    ):
        await cluster.sleep(0.05)
    await cluster.pause(0)
    rest = [one for one in other.members() if one.id != backup.id]
    table = deaf._services.partitions._coordinator.advance(rest).table
    assert table is not None
    assert (deaf.id,) in [row.replicas for row in table.rows]
    push = other._rpc._handlers[PushTable]

    await run_on(cluster, 2, lambda: push(PushTable(table.to_record()), Peer(deaf.id, None)))
    await cluster.kill(0)
    await cluster.wait_for_convergence()

    assert not any(row.lost for row in other.partition_table().rows)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_repeated_operation_takes_effect_once(cluster: TestCluster) -> None:
    """A retry carries the id of the first attempt, and is given its answer."""
    partition, owner, _ = await _placed(cluster)
    request = Modify(
        "users",
        partition,
        encode_key(KEY),
        7,
        Modification.INCREMENT,
        encode_value(0),
        NEVER,
        1,
    )
    structures = node_of(cluster, owner)._services.map_owner

    answers = [await run_on(cluster, owner, lambda: structures.dispatch(request)) for _ in range(3)]

    assert [Value(value=encode_value(2))] * 3 == answers
    assert 2 == await cluster.member(owner).map("users").get(KEY)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_promoted_copy_remembers_operations(cluster: TestCluster) -> None:
    """The owner died after it had acknowledged: the retry is not a second increment."""
    partition, owner, holder = await _placed(cluster)
    request = Modify(
        "users",
        partition,
        encode_key(KEY),
        7,
        Modification.INCREMENT,
        encode_value(0),
        NEVER,
        1,
    )
    structures = node_of(cluster, owner)._services.map_owner
    first = await run_on(cluster, owner, lambda: structures.dispatch(request))
    await cluster.kill(owner)
    await cluster.wait_for_convergence()
    promoted = await cluster.owner_of(partition) if cluster.members[0].index == 0 else holder

    successor = node_of(cluster, promoted)._services.map_owner
    again = await run_on(cluster, promoted, lambda: successor.dispatch(request))

    assert first == again
    assert 2 == await cluster.members[0].map("users").get(KEY)


@cluster_test("simulated", size=2, partition_count=8, operation_timeout=2.0)
async def test_a_write_that_everybody_forgot_ends_nevertheless(cluster: TestCluster) -> None:
    """Invariant 7: no call outlasts its deadline by much, whatever became of it."""
    partition, owner, _ = await _placed(cluster)
    node = node_of(cluster, owner)
    request = Set("users", partition, encode_key(KEY), encode_value(2), NEVER, 7)
    started_at = cluster.now()

    async def write() -> None:
        answer: Any = node._services.map_owner.dispatch(request)  # Any: here it has to be awaited
        for pending in node._services.replication.owned[partition].pending:
            pending.waiting.clear()  # Ignore the responses of all replicas.
        await answer

    with pytest.raises(IndeterminateError, match="in time"):
        await run_on(cluster, owner, write)

    assert cluster.now() - started_at < 3.5
    assert 1 == node.stats().readings["replication.overdue"]


@cluster_test("simulated", size=2, partition_count=8, operation_timeout=2.0)
async def test_a_batch_that_everybody_forgot_ends_nevertheless(cluster: TestCluster) -> None:
    """Each write times out separately, and the caller receives the outcomes."""
    partition, owner, _ = await _placed(cluster)
    node = node_of(cluster, owner)
    keys, values = [encode_key(number) for number in range(3)], [encode_value(2)] * 3
    request = SetMany("users", [partition] * 3, keys, values, NEVER, 7)

    async def write() -> object:
        answer: Any = node._services.map_owner.dispatch(request)  # Any: here it has to be awaited
        for pending in node._services.replication.owned[partition].pending:
            pending.waiting.clear()  # Ignore the responses of all replicas.
        return await answer

    reply = await run_on(cluster, owner, write)

    assert Outcomes([-CODE_INDETERMINATE] * 3) == reply
    assert 3 == node.stats().readings["replication.overdue"]


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_write_that_one_copy_missed_ends_with_the_ownership(cluster: TestCluster) -> None:
    """The joining copy is given up; the other one is still asked when the partition moves."""
    partition, owner, holder = await _placed(cluster)
    replication = node_of(cluster, owner)._services.replication
    ownership = replication.owned[partition]
    joining = cluster.member(3 - owner - holder).id

    async def write() -> None:
        ownership.activate(joining)
        entry = Entry(encode_value(2), replication.next_timestamp(), replication.origin, math.inf)
        commits = node_of(cluster, owner)._services.commits
        pending = commits.commit(ownership, [("users", encode_key(KEY), entry)], plain=7)
        assert pending is not None
        assert {joining, cluster.member(holder).id} == set(pending.waiting)

        commits.sender._missed(joining, pending)
        assert [cluster.member(holder).id] == list(pending.waiting)
        ownership.abandon(IndeterminateError("the partition moved"))

        with pytest.raises(IndeterminateError, match="moved"):
            await pending.future

    await run_on(cluster, owner, write)
    assert not replication.unconfirmed


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_write_beats_a_later_version_left_on_a_copy(cluster: TestCluster) -> None:
    """Writes are in the order of events: what a copy has from before comes before."""
    partition, owner, holder = await _placed(cluster)
    replica = node_of(cluster, holder)._services.replication.replicas[partition]
    held = replica.entry("users", encode_key(KEY))
    assert held is not None
    ahead = held.hlc + (3_600_000 << 16)  # An hour ahead, as from a member whose clock was wrong.
    replica.apply("users", encode_key(KEY), Entry(encode_value(99), ahead, 7, NEVER_EXPIRES))

    await cluster.member(owner).map("users").set(KEY, 5)

    assert [5, 5] == [await member.map("users").get(KEY) for member in cluster.members]
    await cluster.kill(owner)
    await cluster.wait_for_convergence()
    assert 5 == await cluster.members[0].map("users").get(KEY)


NEVER_EXPIRES = float("inf")


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_write_is_not_acknowledged_before_its_copy_has_it(cluster: TestCluster) -> None:
    """Invariant 1: the owner may die in the very next moment."""
    partition, owner, holder = await _placed(cluster)
    copy = node_of(cluster, holder)._services.replication.replicas[partition]
    users = node_of(cluster, owner).map("users")

    async def write() -> bytes | None:
        await users.set(KEY, 2)
        return copy.get("users", encode_key(KEY), 0.0)

    assert encode_value(2) == await run_on(cluster, owner, write)


@cluster_test("simulated", size=3, partition_count=8)
async def test_writes_go_on_when_a_copy_can_be_reached_by_others_only(
    cluster: TestCluster,
) -> None:
    """Indirect probes keep the backup's member alive, so the owner has the backup removed from the table."""
    _, owner, holder = await _placed(cluster)
    forbid_tunnels(cluster)
    cluster.partition([owner], [holder])

    await cluster.member(owner).map("users").set(KEY, 2)

    assert 3 == len(await cluster.member(owner).members())
    cluster.heal()
    await cluster.wait_for_convergence()
    assert [2, 2, 2] == [await member.map("users").get(KEY) for member in cluster.members]


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_resumed_owner_reads_nothing_old(cluster: TestCluster) -> None:
    """It was replaced while it stood still, and asks before it serves again."""
    _, owner, _ = await _placed(cluster)
    await cluster.pause(owner)
    others = [member for member in cluster.members if member.index != owner]

    async def buried() -> bool:
        return all([len(await member.members()) == 2 for member in others])

    await cluster.eventually(buried, what="the death of the paused owner")
    await others[0].map("users").set(KEY, 2)
    world: Any = cluster._world  # Any: the simulated world
    clock = world._members[owner].process.clock
    before = clock.monotonic()

    await cluster.resume(owner)
    value = await cluster.member(owner).map("users").get(KEY)

    assert 2 == value
    assert clock.monotonic() - before < 5


@cluster_test("simulated", size=2, partition_count=8, operation_timeout=20.0)
async def test_an_owner_that_stalls_during_its_check_reads_nothing_old(
    cluster: TestCluster,
) -> None:
    """The response to the check waits through the second stall, in which the owner is replaced."""
    _, owner, holder = await _placed(cluster)
    node = node_of(cluster, owner)
    users = node.map("users")
    cluster.link(holder, owner, latency=0.1)
    await cluster.pause(owner)
    await cluster.sleep(1.1)
    await cluster.resume(owner)
    await cluster.sleep(0.05)
    assert (1, None) == (node.stats().readings["replication.stalls"], users.read_here(KEY, None))
    await cluster.pause(owner)
    await cluster.member(holder).map("users").set(KEY, 2)

    async def read_in_each_iteration() -> set[object]:
        seen = set()
        for _ in range(30):
            seen.add(users.read_here(KEY, None))
            await asyncio.sleep(0)
        return seen

    await cluster.resume(owner)

    assert 1 not in await run_on(cluster, owner, read_in_each_iteration)
    assert 2 == await cluster.member(owner).map("users").get(KEY)


@cluster_test("simulated", size=2, partition_count=8)
async def test_the_table_of_a_stalled_coordinator_loses_to_that_of_its_substitute(
    cluster: TestCluster,
) -> None:
    """Further stalls make its requests for tables time out, so it acts on an old report before its check.

    With that table, it would serve its old replicas until the entries of the substitute have arrived.
    """
    key, partitions = await _key_of(cluster, 0, 1), node_of(cluster, 0)._services.partitions
    fetch, old = partitions._fetch, partitions.table

    async def fetch_after_a_fork(*arguments: Any) -> object:  # Any: those of `_fetch`
        if partitions.table is not old:
            return await fetch(*arguments)
        partitions._coordinator.strike(old.owned_by(cluster.member(0).id), cluster.member(1).id)
        partitions._wake.set()
        return None

    await cluster.pause(0)
    await cluster.sleep(10.0)
    await cluster.member(1).map("users").set(key, 10)
    substitute, adopted = node_of(cluster, 1).partition_table().id, []
    partitions.subscribe(lambda _, new: adopted.append(new.id))
    with patch.object(partitions, "_fetch", fetch_after_a_fork):
        await cluster.resume(0)

        assert 11 == await cluster.member(0).map("users").incr(key)
    assert substitute in adopted
    assert 1 == node_of(cluster, 0).stats().readings["partitions.forks_merged"]


async def _key_of(cluster: TestCluster, owner: int, backup: int) -> int:
    """Store 1 under a key that these two members hold, and return the key."""
    node = node_of(cluster, owner)
    users, rows = node.map("users"), node.partition_table().rows
    holders = (node.id, cluster.member(backup).id)
    key = next(key for key in range(999) if rows[users.partition_of(key)].replicas == holders)
    await cluster.member(owner).map("users").set(key, 1)
    return key


@pytest.mark.sim
@pytest.mark.parametrize(("owner", "other", "successor"), [(1, 2, 0), (0, 1, 2)])
def test_owners_that_resume_together_read_nothing_old(
    owner: int, other: int, successor: int
) -> None:
    """Only the successor has the current table, and it stalls while the two check theirs."""

    async def scenario(cluster: TestCluster) -> None:
        key = await _key_of(cluster, owner, successor)
        await cluster.pause(owner)
        await cluster.pause(other)
        await cluster.member(successor).map("users").set(key, 2)
        await cluster.pause(successor)
        for index in (other, owner):
            await cluster.resume(index)
            await cluster.sleep(0.01)
        await cluster.sleep(1.4)

        assert node_of(cluster, owner).map("users").read_here(key, None) is None
        await cluster.resume(successor)
        assert 2 == await cluster.member(owner).map("users").get(key)

    run_cluster(scenario, partition_count=16, replica_count=2, operation_timeout=20.0)


@pytest.mark.sim
@pytest.mark.parametrize("keeps_address", [False, True])
def test_an_owner_whose_members_were_all_replaced_reads_nothing_old(keeps_address: bool) -> None:
    """The pause outlasts the gossip to dead members, so the owner has not heard of the new ones."""
    listed: list[str] = []

    async def find() -> list[str]:
        return listed

    async def scenario(cluster: TestCluster) -> None:
        key = await _key_of(cluster, 0, 1)
        await cluster.pause(0)
        await cluster.member(1).map("users").set(key, 2)
        await cluster.sleep(31)
        successor = await cluster.add_member(peers=(cluster.member(1).address,))
        await cluster.remove_member(1)
        if keeps_address:
            await cluster.restart(1, peers=(successor.address,))
            await cluster.sleep(2)
            await cluster.resume(0)
        else:
            listed.append(successor.address)
            await cluster.pause(successor.index)
            await cluster.resume(0)
            await cluster.sleep(0.9)
            assert node_of(cluster, 0).map("users").read_here(key, None) is None
            await cluster.resume(successor.index)

        for _ in range(20):
            assert 2 == await cluster.member(0).map("users").get(key)
            await cluster.sleep(0.01)

    run_cluster(scenario, size=2, partition_count=8, discovery=PeersFunction(find))


@pytest.mark.sim
@pytest.mark.parametrize(("stalling", "running"), [((1, 2), 0.8), ((0, 1, 2), 2.0)])
def test_members_that_stall_in_turns_serve_in_between(
    stalling: tuple[int, ...], running: float
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        stall = 1.2

        async def take_turns(place: int, index: int) -> None:
            await cluster.sleep(place * (stall + running) / len(stalling))
            for _ in range(2):
                await cluster.pause(index)
                await cluster.sleep(stall)
                await cluster.resume(index)
                await cluster.sleep(running)
                assert not node_of(cluster, index)._services.replication.stalled

        await asyncio.gather(*map(take_turns, range(len(stalling)), stalling))

    run_cluster(scenario, size=4, partition_count=8)


@cluster_test("simulated", size=3, partition_count=16, replica_count=2)
async def test_a_resumed_owner_needs_only_the_coordinator(cluster: TestCluster) -> None:
    key = await _key_of(cluster, 1, 0)
    await cluster.pause(1)
    await cluster.sleep(1.1)
    await cluster.pause(2)

    await cluster.resume(1)
    await cluster.sleep(1.1)

    assert 1 == node_of(cluster, 1).map("users").read_here(key, None)
    await cluster.resume(2)


@cluster_test("simulated", size=3, partition_count=16, replica_count=2, operation_timeout=3.0)
async def test_a_resumed_owner_waits_a_limited_time_for_the_coordinator(
    cluster: TestCluster,
) -> None:
    """The coordinator never counts as dead, because the third member relays the probes."""
    key, users = await _key_of(cluster, 1, 2), node_of(cluster, 1).map("users")
    forbid_tunnels(cluster)
    await cluster.pause(1)
    await cluster.sleep(1.1)
    cluster.cut(1, 0)

    await cluster.resume(1)

    for expected in (None, 1):
        await cluster.sleep(2.5)
        assert expected == users.read_here(key, None)
    cluster.heal()


@cluster_test("simulated", size=3, partition_count=8, operation_timeout=20.0)
async def test_a_resumed_owner_waits_for_a_slow_answer(cluster: TestCluster) -> None:
    _, owner, holder = await _placed(cluster)
    await cluster.pause(owner)
    await cluster.member(holder).map("users").set(KEY, 2)
    for other in (holder, 3 - owner - holder):
        cluster.link(owner, other, latency=1.2)

    await cluster.resume(owner)

    assert 2 == await cluster.member(owner).map("users").get(KEY)
    for other in (holder, 3 - owner - holder):
        cluster.mend(owner, other)


@cluster_test("simulated", size=2, partition_count=8, anti_entropy_interval=3600.0, member_quorum=2)
async def test_copies_that_a_failed_write_left_unequal_are_compared_at_once(
    cluster: TestCluster,
) -> None:
    """Not only at the next round of anti-entropy, here an hour away."""
    partition, owner, holder = await _placed(cluster)
    cluster.partition([owner], [holder])
    with pytest.raises(IndeterminateError):
        await cluster.member(owner).map("users").set(KEY, 2)
    await cluster.sleep(5.0)  # The owner has given up, too.
    held = [(await m.inspect("digests"))[partition] for m in cluster.members]
    assert held[0] != held[1]
    cluster.heal()

    async def equal() -> bool:
        held = [(await m.inspect("digests"))[partition] for m in cluster.members]
        return bool(held[0] == held[1])

    await cluster.eventually(equal, within=10.0, what="equal copies")


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_partition_with_an_unconfirmed_write_is_not_handed_over(
    cluster: TestCluster,
) -> None:
    """The hand-over's last delta: a write that is on this copy only must not be left behind."""
    partition, owner, holder = await _placed(cluster)
    node = node_of(cluster, owner)
    cluster.partition([owner], [holder])

    async def write_and_release() -> list[int]:
        request = node.map("users")
        writing = asyncio.ensure_future(request.set(KEY, 2))
        await asyncio.sleep(0)
        released = await node._services.handover.release([partition])
        writing.cancel()
        return released

    assert [] == await run_on(cluster, owner, write_and_release)
    cluster.heal()


async def _publish_unrelated_table(cluster: TestCluster, member: int) -> None:
    """Let the coordinator publish a table that moves nothing, and wait until `member` has it."""
    coordinator, node = node_of(cluster, 0), node_of(cluster, member)
    before = node.partition_table()
    own = list(before.owned_by(coordinator.id))[:1]
    await run_on(cluster, 0, lambda: coordinator._services.partitions.report_fenced(own))

    async def has_arrived() -> bool:
        return node.partition_table().id != before.id

    await cluster.eventually(has_arrived, what="the next table")


@pytest.mark.slow
@cluster_test("simulated", size=3, partition_count=8)
async def test_a_release_that_a_table_has_ended_moves_no_partition(cluster: TestCluster) -> None:
    """The owner serves again after any new table, so its late answer must not count."""
    coordinator, leaver = node_of(cluster, 0), node_of(cluster, 2)
    keys = {coordinator.map("users").partition_of(key): key for key in range(100)}
    await cluster.member(0).map("users").set_many(dict.fromkeys(keys.values(), "old"))
    released: list[int] = []
    has_released, may_answer = asyncio.Event(), asyncio.Event()

    async def answer_late(partitions: list[int]) -> list[int]:
        released[:] = await leaver._services.handover.release(partitions)
        has_released.set()
        await may_answer.wait()
        return released

    leaver._services.partitions.set_releaser(answer_late)
    leaving = asyncio.ensure_future(cluster.remove_member(2))
    await has_released.wait()
    partition = released[0]
    await _publish_unrelated_table(cluster, 2)
    forbid_tunnels(cluster)
    cluster.link(0, 2, latency=0.3)
    may_answer.set()

    async def has_moved() -> bool:
        return coordinator.partition_table().rows[partition].owner != leaver.id

    await cluster.eventually(has_moved, what="the handover")
    await cluster.member(0).map("users").set(keys[partition], "new")

    assert "new" == await run_on(cluster, 2, lambda: leaver.map("users").get(keys[partition]))
    await leaving


@cluster_test("simulated", size=2, partition_count=8)
async def test_the_timeout_of_a_release_does_not_end_a_later_one(cluster: TestCluster) -> None:
    node = node_of(cluster, 1)
    partition = next(iter(node.partition_table().owned_by(node.id)))
    assert await run_on(cluster, 1, lambda: node._services.handover.release([partition]))
    await cluster.sleep(THAW_TIMEOUT / 2)
    await _publish_unrelated_table(cluster, 1)

    assert await run_on(cluster, 1, lambda: node._services.handover.release([partition]))

    await cluster.sleep(THAW_TIMEOUT * 0.75)
    assert not node._services.replication.owned[partition].serving
    await cluster.sleep(THAW_TIMEOUT / 2)
    assert node._services.replication.owned[partition].serving


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_deposed_owner_takes_back_what_it_could_not_confirm(cluster: TestCluster) -> None:
    """The new owner may have acknowledged another value meanwhile, with an earlier stamp."""
    partition, owner, holder = await _placed(cluster)
    node = node_of(cluster, owner)
    cluster.partition([owner], [holder])

    async def write_and_lose() -> bytes | None:
        writing = asyncio.ensure_future(node.map("users").set(KEY, 2))
        await asyncio.sleep(0)
        ownership: Ownership = node._services.replication.owned[partition]
        assert encode_value(2) == ownership.replica.get("users", encode_key(KEY), 0.0)
        ownership.abandon(IndeterminateError("deposed"))
        writing.cancel()
        return ownership.replica.get("users", encode_key(KEY), 0.0)

    assert encode_value(1) == await run_on(cluster, owner, write_and_lose)
    cluster.heal()


@cluster_test("simulated", size=2, partition_count=8)
async def test_an_operation_that_was_taken_back_is_not_remembered_as_done(
    cluster: TestCluster,
) -> None:
    """Its retry would be told of a success that no copy has."""
    partition, owner, holder = await _placed(cluster)
    node = node_of(cluster, owner)
    cluster.partition([owner], [holder])

    async def increment_and_lose() -> tuple[int, int]:
        ownership: Ownership = node._services.replication.owned[partition]
        before = len(ownership.replica.operations)
        incrementing = asyncio.ensure_future(node.map("users").incr(KEY))
        await asyncio.sleep(0)
        during = len(ownership.replica.operations)
        ownership.abandon(IndeterminateError("deposed"))
        incrementing.cancel()
        return during - before, len(ownership.replica.operations) - before

    assert (1, 0) == await run_on(cluster, owner, increment_and_lose)
    cluster.heal()


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_write_that_reached_a_former_copy_late_is_offered_to_the_owner(
    cluster: TestCluster,
) -> None:
    """No new table comes to remind the member that holds it."""
    partition, owner, holder = await _placed(cluster)
    stray = ({0, 1, 2} - {owner, holder}).pop()
    table = node_of(cluster, stray).partition_table()
    replica = node_of(cluster, stray)._services.replication.replica_of(partition)
    held = (
        node_of(cluster, owner)
        ._services.replication.replicas[partition]
        .entry("users", encode_key(KEY))
    )
    assert held is not None
    replica.apply("users", encode_key(KEY), Entry(encode_value(2), held.hlc + 1, 7, NEVER_EXPIRES))

    async def gone() -> bool:
        return partition not in node_of(cluster, stray)._services.replication.replicas

    await cluster.eventually(gone, within=10.0, what="the stray copy's end")

    assert [2, 2, 2] == [await member.map("users").get(KEY) for member in cluster.members]
    assert table == node_of(cluster, stray).partition_table()


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_joining_copy_that_missed_a_write_is_not_complete(cluster: TestCluster) -> None:
    """It leaves the holders, so that its bring-up starts again."""
    partition, owner, _ = await _placed(cluster)
    ownership: Ownership = node_of(cluster, owner)._services.replication.owned[partition]
    joining = node_of(cluster, owner).id  # Anybody who is no replica's backup.
    ownership.row = ownership.row.__class__(ownership.row.epoch, (), (joining,))
    ownership.activate(joining)

    ownership.deactivate(joining)

    assert joining not in ownership.holders


@cluster_test("simulated", size=3, partition_count=8)
async def test_an_owner_whose_epoch_is_refused_gets_a_later_one(cluster: TestCluster) -> None:
    """A copy heard of a later epoch from a side of a split that has vanished since."""
    partition, owner, holder = await _placed(cluster)
    node = node_of(cluster, owner)
    epoch = node.partition_table().rows[partition].epoch
    record = EntryRecord("users", encode_key("bob"), encode_value(2), 2**40, 1, NEVER)
    vanished = Replicate(
        partition=partition, epoch=epoch + 1, entries=[record], operations=[], evicted=[]
    )
    handler = node_of(cluster, holder)._rpc._handlers[Replicate]
    await run_on(cluster, holder, lambda: handler(vanished, Peer(node.id, None)))

    await cluster.member(owner).map("users").set(KEY, 3)

    assert epoch + 1 < node.partition_table().rows[partition].epoch
    assert [3, 3, 3] == [await member.map("users").get(KEY) for member in cluster.members]


@pytest.mark.parametrize("seed", range(6))
def test_increments_are_exact_while_one_backup_rejects_the_epoch(seed: int) -> None:
    """The other backup keeps the increments that the owner rolls back."""

    async def scene(cluster: TestCluster) -> None:
        partition, owner, rejecting = await _placed(cluster)
        node = node_of(cluster, owner)
        epoch = node.partition_table().rows[partition].epoch
        vanished = FetchDigests(partitions=[partition], epochs=[epoch + (8 << 20)])
        handler = node_of(cluster, rejecting)._rpc._handlers[FetchDigests]
        await cluster.member(owner).map("users").delete(KEY)
        await run_on(cluster, rejecting, lambda: handler(vanished, Peer(node.id, None)))

        async def increment(turn: int) -> int:
            await cluster.sleep(0.002 * turn)
            return int(await cluster.member(turn % 3).map("users").incr(KEY))

        cluster.link(3 - owner - rejecting, owner, latency=0.01)
        sums = await asyncio.gather(*map(increment, range(30)))

        assert list(range(1, 31)) == sorted(sums)

    run_cluster(scene, size=3, seed=seed, replica_count=3, partition_count=8)


def test_a_backup_that_rejects_an_acknowledged_write_gets_it_with_the_later_epoch() -> None:
    """The quorum is met before the rejection arrives, and no periodic comparison is due."""

    async def scene(cluster: TestCluster) -> None:
        partition, owner, late = await _placed(cluster)
        node = node_of(cluster, owner)
        epoch = node.partition_table().rows[partition].epoch
        vanished = FetchDigests(partitions=[partition], epochs=[epoch + 1])
        handler = node_of(cluster, late)._rpc._handlers[FetchDigests]
        await run_on(cluster, late, lambda: handler(vanished, Peer(node.id, None)))
        cluster.link(late, owner, latency=0.05)

        await cluster.member(owner).map("users").set("bob", 3)

        await cluster.eventually(lambda: cluster.member(late).holds("users", "bob"), within=5.0)

    run_cluster(
        scene,
        size=3,
        partition_count=1,
        replica_count=3,
        write_quorum=2,
        anti_entropy_interval=600.0,
    )


@pytest.mark.parametrize("fenced", ["the next backup", "the backup"])
def test_an_owner_whose_comparison_is_refused_gets_a_later_epoch(fenced: str) -> None:
    """No write reveals the epoch of the vanished side. A refused copy would hold up the backup's leave."""

    async def scene(cluster: TestCluster) -> None:
        partition, owner, backup = await _placed(cluster)
        node = node_of(cluster, owner)
        index = backup if fenced == "the backup" else 3 - owner - backup
        epoch = epoch_of(TableVersion(node.partition_table().id.version + 5, node.id))
        vanished = FetchDigests(partitions=[partition], epochs=[epoch])
        handler = node_of(cluster, index)._rpc._handlers[FetchDigests]
        await run_on(cluster, index, lambda: handler(vanished, Peer(node.id, None)))

        async def is_renewed() -> bool:
            return node.partition_table().rows[partition].epoch >= epoch

        if index != backup:
            assert (await cluster.remove_member(backup))["complete"]

        await cluster.eventually(is_renewed, within=5.0, what="a later epoch")
        assert 2 == len(await cluster.copies("users", KEY))

    run_cluster(scene, size=3, partition_count=1, anti_entropy_interval=0.2)


@cluster_test("simulated", size=2, partition_count=32)
async def test_a_former_copy_reads_nothing_old(cluster: TestCluster) -> None:
    """It did not hear of the table by which it is a copy no more, nor does its owner answer it."""
    keys = [f"key-{n}" for n in range(64)]
    await cluster.member(0).map("users").set_many(dict.fromkeys(keys, "old"))
    forbid_tunnels(cluster)
    cluster.cut(0, 1)
    await cluster.add_member()
    users, former = cluster.member(0).map("users"), node_of(cluster, 1)

    def dropped(key: str) -> bool:
        partition = former.map("users").partition_of(key)
        now = node_of(cluster, 0).partition_table().rows[partition].replicas
        return former.id in former.partition_table().rows[partition].replicas[1:] and (
            former.id not in now
        )

    async def moved() -> bool:
        return any(dropped(key) for key in keys)

    await cluster.eventually(moved, within=5.0, what="a copy that was taken from member 1")
    key = next(key for key in keys if dropped(key))
    await users.set(key, "new")

    reading = asyncio.ensure_future(cluster.member(1).map("users").get(key))
    await cluster.sleep(1.5)
    cluster.heal()

    assert "new" == await reading


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_merged_version_keeps_its_age(cluster: TestCluster) -> None:
    """It was written on the other side of a split, before what a copy on this side has."""
    partition, owner, holder = await _placed(cluster)
    key = encode_key(KEY)
    held = node_of(cluster, owner)._services.replication.replicas[partition].entry("users", key)
    assert held is not None
    later = Entry(encode_value("later"), held.hlc + 200, 7, NEVER_EXPIRES)
    node_of(cluster, holder)._services.replication.replicas[partition].apply("users", key, later)
    record = EntryRecord("users", key, encode_value("earlier"), held.hlc + 100, 7, NEVER)
    node = node_of(cluster, owner)
    handler = node._rpc._handlers[Offer]
    offer = Offer(partition=partition, entries=[record], operations=[])

    await run_on(cluster, owner, lambda: handler(offer, Peer(node.id, None)))

    assert ["later"] * 2 == [await member.map("users").get(KEY) for member in cluster.members]


@pytest.mark.slow
@cluster_test("simulated", size=4, partition_count=16)
async def test_a_resumed_coordinator_follows_those_who_went_on(cluster: TestCluster) -> None:
    """It is the oldest, and stopped with a table that it had told to nobody: a branch of its own."""
    keys = [f"key-{n}" for n in range(50)]
    await cluster.member(0).map("users").set_many(dict.fromkeys(keys, "old"))
    node = node_of(cluster, 0)

    async def make_a_table() -> None:
        node._services.partitions._coordinator.renew([0])
        assert node._services.partitions._coordinator.advance(node.members()).table is not None

    await run_on(cluster, 0, make_a_table)
    await cluster.pause(0)

    async def buried() -> bool:
        return all([len(await m.members()) == 3 for m in cluster.members if m.index])

    await cluster.eventually(buried, what="the death of the paused coordinator")
    await cluster.member(1).map("users").set_many(dict.fromkeys(keys, "new"))

    await cluster.resume(0)
    for _ in range(20):
        for member in cluster.members:
            values = [await member.map("users").get(key) for key in keys]
            assert ["new"] * len(keys) == values
        await cluster.sleep(0.02)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_stray_copy_that_an_owner_asked_for_stays(cluster: TestCluster) -> None:
    """By a table that is still on its way here it may be a copy again, and count as complete."""
    partition, owner, holder = await _placed(cluster)
    stray = ({0, 1, 2} - {owner, holder}).pop()
    node = node_of(cluster, stray)
    held = (
        node_of(cluster, owner)
        ._services.replication.replicas[partition]
        .entry("users", encode_key(KEY))
    )
    assert held is not None
    asked = node._rpc._handlers[FetchDigests]

    async def offer_while_asked() -> bool:
        node._services.replication.replica_of(partition).apply("users", encode_key(KEY), held)
        offering = asyncio.ensure_future(node._services.repair._offer(partition))
        await asyncio.sleep(0)
        epoch = node.partition_table().rows[partition].epoch
        asked(FetchDigests([partition], [epoch]), Peer(node_of(cluster, owner).id, None))
        await offering
        return partition in node._services.replication.replicas

    assert await run_on(cluster, stray, offer_while_asked)


@cluster_test("simulated", size=3, partition_count=8, replica_count=2)
async def test_a_batch_from_an_earlier_table_adds_no_holder(cluster: TestCluster) -> None:
    """A table may withdraw a joining member while an earlier batch of its partitions is copied."""
    partition, owner, holder = await _placed(cluster)
    (stranger,) = {0, 1, 2} - {owner, holder}
    services = node_of(cluster, owner)._services
    batch = [services.replication.owned[partition]]

    await run_on(
        cluster, owner, lambda: services.repair._complete(node_of(cluster, stranger).id, batch)
    )
    await cluster.member(0).map("users").set(KEY, 2)

    assert [node_of(cluster, holder).id] == list(batch[0].holders)
    assert {owner, holder} == set(await cluster.copies("users", KEY))
