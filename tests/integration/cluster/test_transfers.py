"""Transfers are limited, and a link that carries much data costs no replica."""

from __future__ import annotations

import asyncio
from collections import Counter
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster import GossipConfig, Node
from cache.cluster.replication.comparing import DIGEST_BATCH
from cache.cluster.replication.copying import Copier
from cache.cluster.replication.messages import FetchEntries
from cache.cluster.replication.window import BANDWIDTH_MIN
from cache.codec import encode_key
from cache.testing import TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of, replicas_of_first

KEYS = {f"key-{number}": number for number in range(500)}


@cluster_test("simulated", size=3, partition_count=64, migration_parallelism=2)
async def test_copies_after_a_death_are_made_a_few_at_a_time(cluster: TestCluster) -> None:
    """P10: `migration_parallelism` holds for all that one member sends, and is made use of."""
    await cluster.member(0).map("users").set_many(KEYS)
    under_way: Counter[int] = Counter()
    most: Counter[int] = Counter()
    send = Copier.send

    async def counted(copier: Copier, *arguments: Any) -> None:  # Any: as the method
        under_way[id(copier)] += 1
        most[id(copier)] = max(most[id(copier)], under_way[id(copier)])
        try:
            await send(copier, *arguments)
        finally:
            under_way[id(copier)] -= 1

    with patch.object(Copier, "send", counted):
        await cluster.kill(2)
        await cluster.wait_for_convergence(2)

    assert 2 == max(most.values())


@cluster_test("simulated", size=1, partition_count=3 * DIGEST_BATCH)
async def test_a_joining_member_gets_every_write_before_its_first_transfer_ends(
    cluster: TestCluster,
) -> None:
    """The lone owner dies during the transfers. Its other entries are lost."""
    users = cluster.member(0).map("users")
    await users.set_many(dict.fromkeys(KEYS, 0))

    with patch.object(Copier, "send", lambda *_: asyncio.Event().wait()):
        await cluster.add_member()
        await users.set_many(KEYS)
        await cluster.kill(0)

    assert KEYS == await cluster.member(1).map("users").get_many(KEYS)


@pytest.mark.parametrize(
    ("count", "ttl"), [(1, None), (40, None), (40, 600.0)], ids=["one", "many", "expiring"]
)
def test_writes_that_wait_in_their_owners_buffer_remove_no_replica(
    count: int, ttl: float | None
) -> None:
    """The link needs three seconds for the writes, and delivers all the time."""
    value = bytes(6_000_000 // count)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users = cluster.member(owner).map("users")
        cluster.link(owner, backup, bandwidth=2e6)

        await asyncio.gather(*(users.set(key, value, ttl=ttl) for key in range(count)))
        await cluster.kill(owner)

        assert count == len(await cluster.member(backup).map("users").get_many(range(count)))

    run_cluster(scenario, size=2, partition_count=1)


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_backlog_extends_no_time_to_live(cluster: TestCluster) -> None:
    owner, backup = replicas_of_first(cluster)
    users, ends_at = cluster.member(owner).map("users"), cluster.now() + 60.0
    cluster.link(owner, backup, bandwidth=2e6)
    await asyncio.gather(*(users.set(key, bytes(150_000), ttl=60.0) for key in range(40)))

    await cluster.kill(owner)

    assert bytes(150_000) == await cluster.member(backup).map("users").get(39)
    await cluster.sleep(ends_at + 0.5 - cluster.now())
    assert {} == await cluster.member(backup).map("users").get_many(range(40))


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_confirmation_that_waits_behind_large_replies_removes_no_replica(
    cluster: TestCluster,
) -> None:
    owner, backup = replicas_of_first(cluster)
    node, table = node_of(cluster, owner), node_of(cluster, owner).partition_table()
    await cluster.member(owner).map("users").set("large", bytes(6_000_000))
    request = FetchEntries(0, [("users", encode_key("large"))])
    cluster.link(backup, owner, bandwidth=2e6)

    async def read_and_write(node: Node) -> None:
        fetch = node._rpc.call(table.addresses[cluster.member(backup).id], request, timeout=60.0)
        await asyncio.gather(fetch, node.map("users").set("small", 1))

    await cluster.member(owner).run(read_and_write)

    assert table == node.partition_table()


@pytest.mark.slow
@pytest.mark.parametrize(("partition_count", "value_bytes"), [(4, 10_000), (1024, 1_000)])
def test_the_slowest_supported_link_carries_each_entry_once(
    partition_count: int, value_bytes: int
) -> None:
    """Tables queue behind the chunks and time out. Their retries must leave room for the entries."""
    seconds = 50
    count = seconds * BANDWIDTH_MIN // value_bytes

    async def scenario(cluster: TestCluster) -> None:
        await cluster.remove_member(1)
        await (
            cluster.member(0).map("users").set_many(dict.fromkeys(range(count), bytes(value_bytes)))
        )
        cluster.link(0, 1, bandwidth=BANDWIDTH_MIN)

        await cluster.restart(1)
        await cluster.wait_for_convergence(timeout=3 * seconds)

        assert count == (await cluster.member(0).inspect("stats"))["repair.keys_sent"]

    run_cluster(scenario, size=2, partition_count=partition_count, gossip=GossipConfig())


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [300_000, 700_000, 2_000_000])
def test_writes_that_wait_behind_chunks_remove_no_replica(value_bytes: int) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.remove_member(1)
        users = cluster.member(0).map("users")
        for key in range(30):
            await users.set(key, Random(key).randbytes(value_bytes))
        cluster.link(0, 1, bandwidth=1e6, latency=0.001)
        await cluster.restart(1)

        complete: set[int] = set()
        while len(complete) < 32:
            await users.set(f"at-{cluster.now()}", 1)
            await cluster.sleep(0.2)
            rows = node_of(cluster, 0).partition_table().rows
            before, complete = complete, {p for p, row in enumerate(rows) if len(row.replicas) == 2}
            assert before <= complete

    run_cluster(scenario, size=2, partition_count=32)
