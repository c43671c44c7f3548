"""A write takes effect once, although a full map would evict its key before a lagging backup has it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from cache.cluster import LimitsConfig, MapPolicy, Node, StoreConfig
from cache.cluster.maps.messages import Execute
from cache.cluster.owner.processors import MutableEntry
from cache.cluster.replication.entries import Entry
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import NEVER
from cache.codec import encode_key, encode_value
from cache.errors import IndeterminateError
from cache.testing import RecordingStore, TestCluster, run_cluster
from cache.testing.members import MemberHandle
from tests.integration.inside import forbid_tunnels, node_of, replicas_of_first

pytestmark = pytest.mark.sim

LIMIT = 100
FILLERS = dict.fromkeys(range(2 * LIMIT), 0)
SETTINGS: dict[str, Any] = {
    "size": 3,
    "replica_count": 3,
    "partition_count": 1,
    "maps": {"users": MapPolicy(max_entries=LIMIT)},
}


async def overfill_and_kill(cluster: TestCluster, owner: MemberHandle, *, loads: bool) -> None:
    """Let the owner load or write more than fits, kill it, and mend all links."""
    users = owner.map("users")
    filling = asyncio.ensure_future(users.get_many(FILLERS) if loads else users.set_many(FILLERS))
    await cluster.sleep(0.02)
    await cluster.kill(owner.index)
    cluster.set_cuts([])
    await asyncio.gather(filling, return_exceptions=True)


def test_an_increment_counts_once_if_only_the_second_backup_has_it() -> None:
    rows = RecordingStore(compares=True)
    rows.rows.update(dict.fromkeys(("sum", *FILLERS), 100))

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, _ = map(cluster.member, replicas_of_first(cluster))
        await lagging.map("users").get(0)
        counting = asyncio.ensure_future(lagging.map("users").incr("sum"))
        cluster.cut(owner.index, lagging.index)
        await cluster.sleep(0.04)

        await overfill_and_kill(cluster, owner, loads=True)

        assert 101 == await counting

    run_cluster(scenario, stores={"users": StoreConfig(store=rows, write="behind")}, **SETTINGS)


def test_a_retried_set_restores_no_value_that_a_lower_quorum_has_overwritten() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, other = map(cluster.member, replicas_of_first(cluster))
        await lagging.map("users").set("ada", "first")
        cluster.cut(owner.index, lagging.index)
        retried = asyncio.ensure_future(lagging.map("users").set("ada", "old"))
        await cluster.sleep(0.02)
        assert "old" == await other.map("users").get("ada")
        await other.map("users").set("ada", "new")

        await overfill_and_kill(cluster, owner, loads=False)
        await retried

        assert await other.map("users").get("ada") in ("new", None)

    run_cluster(scenario, write_quorum=2, **SETTINGS)


@pytest.mark.parametrize("write_quorum", [None, 1, 2])
def test_the_owner_evicts_a_burst_as_soon_as_its_backups_have_it(write_quorum: int | None) -> None:
    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")

        await users.set_many(dict.fromkeys(range(10 * LIMIT), 0))
        await cluster.sleep(
            0.05
        )  # Several round trips, but a tenth of the time between two sweeps.

        assert LIMIT == await users.size()

    run_cluster(scenario, write_quorum=write_quorum, **SETTINGS)


@pytest.mark.parametrize(("count", "size"), [(1000, 20_000), (100, 200_000)])
def test_a_burst_into_a_bounded_map_evicts_no_other_map(count: int, size: int) -> None:
    async def scenario(cluster: TestCluster) -> None:
        sessions, pages = map(cluster.member(0).map, ("sessions", "pages"))
        await sessions.set_many(FILLERS)

        await asyncio.gather(*(pages.set(key, bytes(size)) for key in range(count)))
        await cluster.sleep(1.0)

        assert len(FILLERS) == await sessions.size()

    run_cluster(
        scenario,
        size=3,
        replica_count=3,
        limits=LimitsConfig(memory_bytes_max=8 * 2**20),
        maps={"pages": MapPolicy(max_bytes=2**20)},
    )


def test_loads_beside_unconfirmed_writes_evict_no_other_map() -> None:
    rows = RecordingStore()
    rows.rows.update(dict.fromkeys(range(1000, 2000), bytes(20_000)))

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = map(cluster.member, replicas_of_first(cluster))
        sessions, pages = map(owner.map, ("sessions", "pages"))
        await sessions.set_many(FILLERS)
        cluster.link(owner.index, backup.index, latency=0.05)

        await asyncio.gather(pages.set_many(FILLERS), pages.get_many(range(1000, 2000)))

        assert len(FILLERS) == await sessions.size()

    run_cluster(
        scenario,
        size=2,
        partition_count=1,
        limits=LimitsConfig(memory_bytes_max=8 * 2**20),
        maps={"pages": MapPolicy(max_bytes=2**20)},
        stores={"pages": StoreConfig(store=rows, write="behind")},
    )


def test_writes_wait_for_a_backup_that_lags_by_the_memory_limit() -> None:
    limit, value = 2**20, bytes(50_000)

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, _ = map(cluster.member, replicas_of_first(cluster))
        cluster.link(owner.index, lagging.index, latency=0.3)

        for key in range(LIMIT):
            await owner.map("users").set(key, value)

            assert node_of(cluster, owner.index).stats().bytes <= limit + len(value)

    run_cluster(scenario, write_quorum=2, limits=LimitsConfig(memory_bytes_max=limit), **SETTINGS)


def test_the_latest_write_stays_after_its_confirmation_although_it_exceeds_its_share() -> None:
    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set("ada", bytes(900_000))
        await cluster.sleep(1.0)

        assert 1 == await users.size()

    limits = LimitsConfig(memory_bytes_max=2 * 2**20)
    run_cluster(scenario, size=3, replica_count=3, limits=limits, maps=SETTINGS["maps"])


def test_a_clear_removes_a_key_whose_eviction_the_promoted_backup_has_missed() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, other = map(cluster.member, replicas_of_first(cluster))
        users = other.map("users")
        await users.set_many(dict.fromkeys(("sum", *range(LIMIT - 1)), 100))
        cluster.cut(owner.index, lagging.index)
        evicting = asyncio.ensure_future(users.set("ada", 0))
        await cluster.sleep(0.01)
        clearing = asyncio.ensure_future(users.clear())
        await cluster.sleep(0.01)

        await cluster.kill(owner.index)
        cluster.set_cuts([])
        await asyncio.gather(lagging.map("users").incr("sum"), clearing, evicting)

        assert await users.get("sum") in (1, None)

    run_cluster(scenario, **SETTINGS)


@pytest.mark.parametrize("write_quorum", [None, 2])
def test_a_write_through_clear_leaves_no_key_whose_eviction_a_backup_has_missed(
    write_quorum: int | None,
) -> None:
    rows = RecordingStore()
    rows.rows["ada"] = 0

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, other = map(cluster.member, replicas_of_first(cluster))
        users = other.map("users")
        await users.set_many(dict.fromkeys(range(LIMIT), 100))
        cluster.cut(owner.index, lagging.index)
        evicting = asyncio.ensure_future(users.get("ada"))
        await cluster.sleep(0.01)
        clearing = asyncio.ensure_future(users.clear())
        await cluster.sleep(0.01)

        await cluster.kill(owner.index)
        cluster.set_cuts([])
        await asyncio.gather(clearing, evicting)

        assert 0 == await users.size()

    stores = {"users": StoreConfig(store=rows, write="through")}
    run_cluster(scenario, stores=stores, write_quorum=write_quorum, **SETTINGS)


@pytest.mark.parametrize("has_store", [False, True])
def test_an_invalidation_leaves_no_value_that_an_evicted_reload_has_replaced(
    has_store: bool,
) -> None:
    async def reload(node: Node) -> None:
        await node.map("users").get_or_set("ada", lambda: "new", min_ttl=math.inf)

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, other = map(cluster.member, replicas_of_first(cluster))
        for key in ("ada", "bob"):
            await other.map("users").set(key, "old", tags=["people"])
        cluster.cut(owner.index, lagging.index)
        reloading = asyncio.gather(owner.run(reload), return_exceptions=True)
        await cluster.sleep(0.01)
        removing = asyncio.ensure_future(
            other.run(lambda node: node.map("users").invalidate_tags("people"))
        )
        await cluster.sleep(0.01)

        await overfill_and_kill(cluster, owner, loads=False)
        await lagging.run(lambda node: node.map("users").touch("ada", 1000))
        await asyncio.gather(reloading, removing)

        assert await other.map("users").get("ada") in ("new", None)

    stores = {"users": StoreConfig(store=RecordingStore(), write=None)} if has_store else {}
    run_cluster(scenario, stores=stores, **SETTINGS)


async def begin_move(node: Node, *, deletes: bool = True) -> None:
    """On the owner, commit a transaction that sets "ada" and reads or deletes "source"."""

    def move(target: MutableEntry, source: MutableEntry) -> None:
        target.set("moved")
        if deletes:
            source.delete()

    target, source = encode_key("ada"), encode_key("source")
    node.register_processor("move", move)
    request = Execute("users", 0, target, 1, "move", encode_value([]), NEVER, others=(source,))
    node._rpc._handlers[Execute](request, Peer(None, None))


def test_an_idle_key_that_a_transaction_found_absent_stays_absent() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, other = map(cluster.member, replicas_of_first(cluster))
        await other.map("users").set("source", "old")
        replication = node_of(cluster, owner.index)._services.replication
        replica, source = replication.replica_of(0), encode_key("source")
        while replica.peek("users", source, replication.clock.monotonic()):
            await cluster.sleep(0.01)
        cluster.cut(owner.index, lagging.index)
        await owner.run(begin_move)

        await overfill_and_kill(cluster, owner, loads=False)

        assert await other.run(lambda node: node.map("users").pop("source")) is None

    maps = {"users": MapPolicy(max_entries=LIMIT, max_idle=5.2)}
    run_cluster(scenario, **{**SETTINGS, "maps": maps})


@pytest.mark.parametrize("deletes", [True, False])
def test_an_evicted_key_that_a_transaction_found_absent_stays_absent(deletes: bool) -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, other = map(cluster.member, replicas_of_first(cluster))
        users = other.map("users")
        await users.set_many(dict.fromkeys(("source", *range(LIMIT - 1)), "old"))
        cluster.cut(owner.index, lagging.index)
        writes = asyncio.gather(users.set("ada", 0), users.delete(0))
        await cluster.sleep(0.01)
        await owner.run(partial(begin_move, deletes=deletes))
        await cluster.sleep(0.01)

        await cluster.kill(owner.index)
        cluster.set_cuts([])
        await writes

        assert {"ada": "moved"} == await users.get_many(["ada", "source"])

    run_cluster(scenario, **SETTINGS)


@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.parametrize("limit", ["maps", "limits"])
def test_a_joining_member_gets_no_record_of_an_evicted_write_that_the_backup_lacks(
    seed: int, limit: str
) -> None:
    partition = 3  # The third member takes it over.

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(partition)
        users, locate = (
            cluster.member(1 - owner).map("users"),
            node_of(cluster, 0).map("users")._access.locate,
        )
        key, *others = [one for one in range(1000) if locate(one)[1] == partition]
        await users.set(key, "old")
        await cluster.sleep(1.0)
        forbid_tunnels(cluster)
        cluster.cut(owner, 1 - owner)
        retried = asyncio.ensure_future(users.set(key, "new"))
        await cluster.sleep(0.01)
        joining = asyncio.ensure_future(cluster.add_member())
        await cluster.sleep(0.015)
        fillers = dict.fromkeys(others, bytes(5000))
        filling = asyncio.ensure_future(cluster.member(owner).map("users").set_many(fillers))
        await cluster.sleep(0.1)

        await cluster.kill(owner)
        cluster.set_cuts([])
        await retried
        await asyncio.gather(joining, filling, return_exceptions=True)

        assert await users.get(key) in ("new", None)

    settings = {**SETTINGS, "limits": LimitsConfig(memory_bytes_max=2**20)}
    run_cluster(scenario, size=2, partition_count=6, seed=seed, **{limit: settings[limit]})


def test_a_topic_evicts_more_messages_than_one_frame_can_name() -> None:
    async def publish(node: Node) -> None:
        topic = node.topic("n" * 150, reliable=True, capacity=10_000)
        for _ in range(80):
            await asyncio.gather(*map(topic.publish, range(100)))
        await node.topic("n" * 150, reliable=True, capacity=1).publish("last")

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        await cluster.member(owner).run(publish)
        await cluster.sleep(1.0)

        # The last message and the floors remain.
        assert 2 == node_of(cluster, backup)._services.replication.replica_of(0).entry_count

    limits = LimitsConfig(frame_bytes_max=2**20, value_bytes_max=2**16, key_bytes_max=1024)
    run_cluster(scenario, size=2, partition_count=1, limits=limits)


def test_a_full_topic_appends_a_retried_message_once() -> None:
    def publish(member: MemberHandle) -> Awaitable[object]:
        return member.run(lambda node: node.topic("news", reliable=True, capacity=2).publish("x"))

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, other = map(cluster.member, replicas_of_first(cluster))
        await publish(lagging)
        cluster.cut(owner.index, lagging.index)
        retried = asyncio.ensure_future(publish(lagging))
        await cluster.sleep(0.02)
        for _ in range(4):
            await publish(other)
        assert 6 == (await owner.inspect("stats"))["topics.appended"]

        await cluster.kill(owner.index)
        cluster.set_cuts([])
        await retried

        assert 0 == (await lagging.inspect("stats"))["topics.appended"]

    run_cluster(scenario, size=3, replica_count=3, write_quorum=2, partition_count=1)


def test_an_exit_rolls_back_a_burst_without_an_event_loop() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, _ = map(cluster.member, replicas_of_first(cluster))
        cluster.cut(owner.index, lagging.index)
        burst = asyncio.ensure_future(owner.map("users").set_many(FILLERS))
        await cluster.sleep(0.02)
        ownership = node_of(cluster, owner.index)._services.replication.owned[0]

        with ThreadPoolExecutor() as without_loop:
            undone = without_loop.submit(ownership.roll_back).result()

        assert len(FILLERS) == len(undone)
        await cluster.kill(owner.index)
        await asyncio.gather(burst, return_exceptions=True)

    run_cluster(scenario, **SETTINGS)


def test_an_owner_that_abandons_its_writes_keeps_no_pin() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner = cluster.member(replicas_of_first(cluster)[0])
        services = node_of(cluster, owner.index)._services
        ownership, entry = services.replication.owned[0], Entry(b"", 1, 1, math.inf)

        async def abandon(_: object) -> None:
            services.commits.commit(ownership, [("users", b"ada", entry)], plain=1)
            assert ("users", b"ada") in (ownership.replica.pins or ())

            ownership.abandon(IndeterminateError("the partition moved"))

            assert ("users", b"ada") not in (ownership.replica.pins or ())

        await owner.run(abandon)

    run_cluster(scenario, **SETTINGS)
