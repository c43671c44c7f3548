"""Copying partitions in columns: permitted senders, accepted entries and responses."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster.ids import Address, MemberId
from cache.cluster.placement.table import TableVersion
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import (
    CopyEntries,
    FetchBuckets,
    FetchDigests,
    FetchVersions,
    OperationRecord,
    Replicated,
)
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.transit import RoundTrips
from cache.cluster.replication.window import URGENT
from cache.cluster.transport.rpc import Peer, RpcEndpoint
from cache.cluster.wire.messages import NEVER
from cache.cluster.wire.registry import Reply, Request
from cache.codec import encode_key, encode_value
from cache.errors import NotOwnerError, OverloadedError, RemoteProtocolError
from cache.testing import TestCluster, cluster_test
from tests.integration.inside import forbid_tunnels, node_of, run_on

KEYS = [encode_key(number) for number in range(3)]
VALUE = encode_value(5)
OWNER, HOLDER = 0, 1


async def copied(
    cluster: TestCluster, *, epoch: int = 0, hlc: int = 0, ttl: float = NEVER, partition: int = -1
) -> Replicated:
    """Let the holder take entries of a partition that the other member owns, as if that one sent them.

    `epoch` is added to the present one, `hlc` to a new stamp.
    """
    owner, holder = node_of(cluster, OWNER), node_of(cluster, HOLDER)
    partition = min(owner._services.replication.owned) if partition < 0 else partition
    row = owner.partition_table().rows[min(partition, len(owner.partition_table().rows) - 1)]
    timestamp = owner._services.replication.next_timestamp() + hlc
    message = CopyEntries(
        partition, row.epoch + epoch, ["users"], [3], KEYS, [VALUE] * 3, [timestamp] * 3, [1], [ttl]
    )
    handler = holder._rpc._handlers[CopyEntries]
    reply = await run_on(cluster, HOLDER, lambda: handler(message, Peer(owner.id, None)))
    assert isinstance(reply, Replicated)
    return reply


def held(cluster: TestCluster) -> dict[bytes, Entry]:
    """Return what the holder's copy has."""
    partition = min(node_of(cluster, OWNER)._services.replication.owned)
    return dict(
        node_of(cluster, HOLDER)._services.replication.replica_of(partition).entries("users")
    )


@cluster_test("simulated", size=2, replica_count=2, partition_count=8)
async def test_what_an_owner_copies_is_taken(cluster: TestCluster) -> None:
    """All columns arrive in the copy; entries share the number of their origin."""
    reply = await copied(cluster)

    entries = held(cluster)
    assert Replicated([], []) == reply
    assert KEYS == list(entries)
    assert {VALUE} == {entry.value for entry in entries.values()}
    assert 1 == len({id(entry.origin) for entry in entries.values()})


@cluster_test("simulated", size=2, replica_count=2, partition_count=8)
async def test_what_must_not_be_taken_is_refused_whole(cluster: TestCluster) -> None:
    """Invariants 2 and 8, as for single writes."""
    with pytest.raises(NotOwnerError, match="is over"):
        await copied(cluster, epoch=-1)
    with pytest.raises(NotOwnerError, match="is outside"):
        await copied(cluster, partition=999)
    with pytest.raises(RemoteProtocolError, match="a century ahead"):
        await copied(cluster, hlc=10**13 << 16)

    assert {} == held(cluster)


@cluster_test("simulated", size=2, replica_count=2, partition_count=8)
async def test_a_later_epoch_fences_the_owner_before(cluster: TestCluster) -> None:
    """Invariant 2: an owner that was accepted once ends the earlier ones."""
    await copied(cluster, epoch=1)

    with pytest.raises(NotOwnerError, match="is over"):
        await copied(cluster)


@cluster_test("simulated", size=2, replica_count=2, partition_count=8)
async def test_a_stalled_holder_takes_nothing_that_ends(cluster: TestCluster) -> None:
    """Invariant 3: it does not know how long they waited for it."""
    replication = node_of(cluster, HOLDER)._services.replication
    replication.validity.until = 0.0
    with pytest.raises(OverloadedError, match="was stalled"):
        await copied(cluster, ttl=60.0)
    assert {} == held(cluster)

    replication.validity.until = 0.0
    await copied(cluster)

    assert KEYS == list(held(cluster))


@cluster_test("simulated", size=2, replica_count=2, partition_count=8)
async def test_what_is_later_here_comes_back_with_its_operations(cluster: TestCluster) -> None:
    """The owner has to learn of it, and that a retry of that operation had its effect."""
    replication = node_of(cluster, HOLDER)._services.replication
    replica = replication.replica_of(min(node_of(cluster, OWNER)._services.replication.owned))
    later = Entry(b"later", replication.next_timestamp() + (1000 << 16), 7, 1e9)
    replica.apply("users", KEYS[1], later)
    done = OperationRecord(7, "users", KEYS[1], b"result")
    replica.operations.remember(done)

    reply = await copied(cluster)

    assert [(KEYS[1], b"later")] == [(record.key, record.value) for record in reply.newer]
    assert [done] == reply.operations
    assert later == replica.entry("users", KEYS[1])


@cluster_test("simulated", size=2, replica_count=2, partition_count=8, chunk_bytes=1024)
async def test_a_joining_member_is_brought_up_by_columns(cluster: TestCluster) -> None:
    """Values of all sizes, tombstones, times to live, several maps; and both copies are equal."""
    users, others = cluster.member(0).map("users"), cluster.member(0).map("others")
    values = {f"k{n}": bytes(n * n) for n in range(120)} | {"large": bytes(300_000)}
    await users.set_many(values)
    await others.set_many({f"k{n}": n for n in range(50)}, ttl=60.0)
    await users.delete_many([f"k{n}" for n in range(0, 120, 10)])
    await cluster.wait_for_convergence(2)

    await cluster.add_member()
    await cluster.wait_for_convergence(3)

    joined = node_of(cluster, 2)
    brought = [
        p for p, row in enumerate(joined.partition_table().rows) if joined.id in row.replicas
    ]
    served = joined.stats().readings["rpc.requests"]
    assert brought
    assert served > len(brought)
    for partition in brought:
        owner = node_of(cluster, await cluster.owner_of(partition))
        mine, theirs = (n._services.replication.replicas[partition] for n in (joined, owner))
        assert mine.digest() == theirs.digest()
        assert mine.entry_count == theirs.entry_count
        assert {name: dict(mine.entries(name)).keys() for name in mine.map_names()} == {
            name: dict(theirs.entries(name)).keys() for name in theirs.map_names()
        }


SMALL_CHUNKS: dict[str, Any] = {"partition_count": 16, "chunk_bytes": 1024, "chunk_window": 3}


@cluster_test("simulated", size=2, replica_count=2, **SMALL_CHUNKS)
async def test_as_many_chunks_are_under_way_as_the_window_has_room_for(
    cluster: TestCluster,
) -> None:
    """`chunk_window` holds for all partitions that one member sends to another, and is made use of."""
    assert 3 == await chunks_under_way(cluster, entry_bytes=1000)


@cluster_test("simulated", size=1, replica_count=2, **SMALL_CHUNKS)
async def test_more_chunks_are_under_way_while_copies_are_missing(cluster: TestCluster) -> None:
    """There is one copy of each entry, and the next death would lose it."""
    assert 3 * URGENT == await chunks_under_way(cluster, entry_bytes=1000)


@cluster_test("simulated", size=1, replica_count=2, **SMALL_CHUNKS)
async def test_a_member_with_a_higher_replica_count_keeps_its_window(cluster: TestCluster) -> None:
    """The coordinator's setting applies, so no partition lacks a replica during this join."""
    await cluster.add_member(replica_count=3)
    await cluster.wait_for_convergence(2)

    assert 3 == await chunks_under_way(cluster, entry_bytes=1000)


@cluster_test("simulated", size=2, replica_count=1, partition_count=64)
async def test_copies_of_few_entries_are_made_at_once(cluster: TestCluster) -> None:
    """All fit into one chunk: none waits for the answer to another."""
    assert await chunks_under_way(cluster, entry_bytes=10) > 1


@cluster_test("simulated", size=1, replica_count=2, partition_count=64, chunk_bytes=1024)
async def test_complete_copies_count_before_the_others_are_made(cluster: TestCluster) -> None:
    """If the owner dies then, only those are lost that were not made yet."""
    await cluster.member(0).map("users").set_many({f"k{n}": bytes(1000) for n in range(640)})
    joined = await cluster.add_member()
    cluster.link(0, 1, latency=0.2)

    async def some_count() -> bool:
        rows = node_of(cluster, 0).partition_table().rows
        return any(joined.id in row.replicas for row in rows) and any(row.joining for row in rows)

    await cluster.eventually(some_count)


async def chunks_under_way(cluster: TestCluster, *, entry_bytes: int) -> int:
    """Have a member join; return how many chunks other members had under way to it, at most."""
    await cluster.member(0).map("users").set_many({f"k{n}": bytes(entry_bytes) for n in range(300)})
    under_way: Counter[tuple[RpcEndpoint, Address]] = Counter()
    most: Counter[tuple[RpcEndpoint, Address]] = Counter()
    call = RpcEndpoint.call

    def counted(
        rpc: RpcEndpoint, to: Address, request: Request, **options: Any
    ) -> asyncio.Future[Reply]:
        answer = call(rpc, to, request, **options)
        if isinstance(request, CopyEntries):
            link = (rpc, to)
            under_way[link] += 1
            most[link] = max(most[link], under_way[link])
            answer.add_done_callback(lambda _: under_way.subtract([link]))
        return answer

    with patch.object(RpcEndpoint, "call", counted):
        await cluster.add_member()
        await cluster.wait_for_convergence(len(cluster.members))
    return max(most.values())


@cluster_test("simulated", size=1, replica_count=2, partition_count=16)
async def test_an_empty_copy_is_asked_nothing_more(cluster: TestCluster) -> None:
    """That it has nothing was said when digests were compared."""
    await cluster.member(0).map("users").set_many({f"k{n}": n for n in range(100)})
    sent: Counter[type] = Counter()
    call = RpcEndpoint.call

    def counted(
        rpc: RpcEndpoint, to: Address, request: Request, **options: Any
    ) -> asyncio.Future[Reply]:
        sent[type(request)] += 1
        return call(rpc, to, request, **options)

    with patch.object(RpcEndpoint, "call", counted):
        await cluster.add_member()
        await cluster.wait_for_convergence(2)

    assert sent[FetchDigests] > 0
    assert 16 == sent[CopyEntries]
    assert (0, 0) == (sent[FetchBuckets], sent[FetchVersions])


@cluster_test("simulated", size=1, replica_count=1, partition_count=8)
async def test_an_equal_orphan_is_dropped_without_reading_its_entries(cluster: TestCluster) -> None:
    """Summing the buckets of each moved partition would delay the requests of both members."""
    await cluster.member(0).map("users").set_many({f"k{n}": n for n in range(100)})
    copies = node_of(cluster, 0)._services.replication.replicas

    with patch.object(PartitionReplica, "bucket_digests", return_value=[]) as summed:
        await cluster.add_member()
        await cluster.wait_for_convergence(2)
        await cluster.sleep(2.0)

    assert (4, 0) == (len(copies), summed.call_count)


@cluster_test("simulated", size=2, replica_count=1, partition_count=8)
async def test_a_write_that_reaches_an_equal_orphan_is_offered(cluster: TestCluster) -> None:
    """The replicas are equal when the request leaves, and differ when its response arrives."""
    owner, stray = node_of(cluster, OWNER)._services, node_of(cluster, HOLDER)._services
    partition, timestamp = min(owner.replication.owned), owner.replication.next_timestamp()
    first, late = Entry(VALUE, timestamp, 1, math.inf), Entry(VALUE, timestamp + 1, 1, math.inf)
    owner.replication.replica_of(partition).apply("users", KEYS[0], first)
    call = RpcEndpoint.call

    def overtaken(
        rpc: RpcEndpoint, to: Address, request: Request, **options: Any
    ) -> asyncio.Future[Reply]:
        if isinstance(request, FetchBuckets):
            stray.replication.replica_of(partition).apply("users", KEYS[1], late)
        return call(rpc, to, request, **options)

    with patch.object(RpcEndpoint, "call", overtaken):
        stray.replication.replica_of(partition).apply("users", KEYS[0], first)
        await cluster.sleep(3.0)

    assert KEYS[:2] == list(owner.replication.replicas[partition].entries("users"))


@cluster_test("simulated", size=1, partition_count=8)
async def test_a_replica_that_is_dropped_during_a_sweep_is_skipped(cluster: TestCluster) -> None:
    """The sweep yields, and expiring the entries of a dropped replica would free their memory twice."""
    await cluster.member(0).map("users").set_many({f"k{n}": n for n in range(50)}, ttl=0.01)
    replication = node_of(cluster, 0)._services.replication
    sweep = PartitionReplica.sweep

    def dropping(replica: PartitionReplica, now: float, limit: int) -> tuple[int, int, int]:
        result = sweep(replica, now, limit)
        for partition in list(replication.replicas) if result[0] else ():
            replication.drop_replica(partition)
        return result

    with patch.object(PartitionReplica, "sweep", dropping):
        await cluster.sleep(3.0)

    assert ({}, 0) == (replication.replicas, replication.budget.usage.bytes)


@cluster_test("simulated", size=2, replica_count=2, partition_count=8, anti_entropy_interval=1.0)
async def test_what_only_another_copy_has_is_fetched(cluster: TestCluster) -> None:
    """A copy that is not empty is asked what is in it; only an empty one is sent everything."""
    owner, holder = (
        node_of(cluster, OWNER)._services.replication,
        node_of(cluster, HOLDER)._services.replication,
    )
    partition = min(owner.owned)
    entry = Entry(VALUE, owner.next_timestamp(), 7, math.inf)
    holder.replica_of(partition).apply("users", KEYS[0], entry)

    async def is_equal() -> bool:
        return owner.replicas[partition].entry("users", KEYS[0]) == entry

    await cluster.eventually(is_equal, within=10.0, what="equal copies")


@cluster_test("simulated", size=2, replica_count=2, partition_count=8)
async def test_a_member_with_another_table_is_sent_all_of_it(cluster: TestCluster) -> None:
    """A member rejects changes to a table that it lacks, and then receives the whole table at once."""
    coordinator, other = node_of(cluster, 0)._services.partitions, node_of(cluster, 1)
    table = coordinator.table
    coordinator._confirmed[other.id] = replace(table, id=TableVersion(1, MemberId("x#1")))
    coordinator._coordinator.table = replace(
        table, id=TableVersion(table.id.version + 1, table.id.coordinator)
    )
    member = next(m for m in node_of(cluster, 0).members() if m.id == other.id)

    assert await run_on(cluster, 0, lambda: coordinator._push_once(member))
    assert coordinator.table == other.partition_table()


@cluster_test("simulated", size=2, replica_count=2, partition_count=8)
async def test_a_released_partition_whose_row_stays_is_served_again(cluster: TestCluster) -> None:
    """A hand-over that the next table does not make is over with that table."""
    replication = node_of(cluster, OWNER)._services.replication
    partition, table = min(replication.owned), replication.partitions.table
    released = await run_on(
        cluster, OWNER, lambda: node_of(cluster, OWNER)._services.handover.release([partition])
    )
    assert ([partition], None) == (released, replication.serving[partition])

    replication._on_table(table, replace(table, id=TableVersion(99, table.id.coordinator)))

    assert replication.serving[partition] is not None


@cluster_test("simulated", size=2, replica_count=2, partition_count=8)
async def test_a_hand_over_waits_for_writes_that_have_a_long_way(cluster: TestCluster) -> None:
    """It would be put off for as long as somebody writes."""
    owner = node_of(cluster, OWNER)
    replication, users = owner._services.replication, owner.map("users")
    partition = min(replication.owned)
    key = next(key for key in map(str, range(1000)) if users.partition_of(key) == partition)
    address = replication.address_of(node_of(cluster, HOLDER).id)
    assert address is not None
    replication.round_trips = RoundTrips()
    replication.round_trips.note(address, 0.0, 1.2)
    forbid_tunnels(cluster)
    cluster.link(OWNER, HOLDER, latency=1.2)

    writing = asyncio.ensure_future(run_on(cluster, OWNER, lambda: users.set(key, 1)))
    await cluster.sleep(0.01)
    released = await run_on(
        cluster, OWNER, lambda: node_of(cluster, OWNER)._services.handover.release([partition])
    )
    await writing

    assert [partition] == released
