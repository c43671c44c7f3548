"""Memory is bounded: evictions, unconfirmed writes, expiries, references of overwritten entries."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster import ClusterClient, GossipConfig, StoreConfig
from cache.cluster.config import LimitsConfig
from cache.cluster.ids import Address
from cache.cluster.maps.messages import Outcomes, SetMany
from cache.cluster.membership.members import MemberState
from cache.cluster.node import Node
from cache.cluster.partitions.service import SPREAD_DELAY
from cache.cluster.replication.entries import ENTRY_BYTES, Entry
from cache.cluster.replication.operations import KEPT_SECONDS
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.usage import Usage
from cache.cluster.wire.messages import NEVER
from cache.codec import encode_key
from cache.errors import OverloadedError
from cache.store.policies import MapPolicy
from cache.testing import TestCluster, cluster_test, run_cluster
from cache.testing.members import MemberHandle
from cache.testing.store import RecordingStore
from tests.integration.inside import node_of, run_on
from tests.integration.waiting import equal_copies

LIMIT = 256 * 1024
ROOM = LimitsConfig(memory_bytes_max=LIMIT)
FEW = LimitsConfig(pending_writes_max=10)
VALUE = b"v" * 1000


def _node(cluster: TestCluster, index: int) -> Node:
    world: Any = cluster._world  # Any: the simulated world
    node: Node = world._members[index].node
    return node


@cluster_test("simulated", "processes", size=3, replica_count=2, limits=ROOM, partition_count=16)
async def test_old_entries_make_room_on_every_copy(cluster: TestCluster) -> None:
    """Ten times what fits is written; no member holds more than its limit, and copies stay equal."""
    for start in range(0, 3000, 100):
        items = {f"key{number}": VALUE for number in range(start, start + 100)}
        await cluster.member(start // 100 % 3).map("users").set_many(items)

    held = [(await member.inspect("stats"))["replication.bytes"] for member in cluster.members]
    evicted = [(await m.inspect("stats"))["replication.evicted"] for m in cluster.members]
    assert all(size <= LIMIT for size in held)
    assert sum(evicted) > 1000
    newest = [f"key{number}" for number in range(2980, 3000)]
    assert 20 == len(await cluster.member(0).map("users").get_many(newest))
    await equal_copies(cluster, within=10.0)


@cluster_test("simulated", size=2, partition_count=8, limits=FEW)
async def test_writes_to_a_stopped_copy_do_not_pile_up(cluster: TestCluster) -> None:
    """Ten wait for the copy; the others are refused, and tried again by their callers: no growth."""
    node = _node(cluster, 0)
    owned = [n for n in range(200) if node.map("users").owner_of(n) == node.id][:30]
    await cluster.pause(1)
    users = cluster.member(0).map("users")

    async with asyncio.TaskGroup() as group:
        writes = [group.create_task(users.set(number, VALUE)) for number in owned]
        await cluster.sleep(0.5)
        waiting, done = (
            len(node._services.replication.unconfirmed),
            [write.done() for write in writes],
        )

    assert 30 == len(owned)
    assert (10, 0) == (waiting, sum(done))
    # The backup was removed meanwhile, so all writes are confirmed.
    assert not node._services.replication.unconfirmed
    assert 30 == len(await users.get_many(owned))
    await cluster.resume(1)


@cluster_test("simulated", size=2, partition_count=8, limits=FEW)
async def test_batches_to_a_stopped_copy_do_not_pile_up(cluster: TestCluster) -> None:
    """Each of their writes counts: where ten wait, the next batch is refused until they are done."""
    node = _node(cluster, 0)
    partition = next(iter(node._services.replication.owned))
    keys = [encode_key(number) for number in range(10)]
    batch = SetMany("users", [partition] * 10, keys, [VALUE] * 10, NEVER, 7)
    await cluster.pause(1)

    async def write() -> object:
        waiting: Any = node._services.map_owner.dispatch(batch)  # Any: here it has to be awaited
        with pytest.raises(OverloadedError, match="10 writes"):
            node._services.map_owner.dispatch(batch)
        await waiting  # The copy is struck meanwhile.
        return node._services.map_owner.dispatch(batch)

    assert Outcomes([1] * 10) == await run_on(cluster, 0, write)
    await cluster.resume(1)


@cluster_test("simulated", size=1, partition_count=8)
async def test_many_expiries_at_once_are_spread_over_turns(cluster: TestCluster) -> None:
    """20,000 keys end in the same second; each turn of the loop takes a bounded number."""
    node = _node(cluster, 0)
    await cluster.member(0).map("users").set_many(dict.fromkeys(range(20000), 1), ttl=2)
    sweeps: list[int] = []
    for replica in node._services.replication.replicas.values():
        _spy(replica, sweeps)

    await cluster.sleep(4.0)

    assert 20_000 == sum(sweeps)
    assert max(sweeps) <= 512
    assert 0 == await cluster.member(0).map("users").size()


def _spy(replica: PartitionReplica, sweeps: list[int]) -> None:
    wheel = replica._wheel
    due = wheel.due

    class Spy:
        count = wheel.count
        add = staticmethod(wheel.add)

        @staticmethod
        def due(now: float, limit: int) -> Any:  # Any: references
            taken = due(now, limit)
            sweeps.append(len([1 for name, key in taken if _ends_now(replica, name, key, now)]))
            return taken

    replica._wheel = Spy  # type: ignore[assignment]  # only what a replica calls


def _ends_now(replica: PartitionReplica, name: str, key: bytes, now: float) -> bool:
    entry = replica.entry(name, key)
    return entry is not None and entry.value is not None and entry.expires_at <= now


def test_overwriting_keys_that_expire_leaves_no_references_behind() -> None:
    """A million overwrites of a few keys with a time to live are a few keys with a time to live."""
    usage = Usage()
    replica = PartitionReplica(tombstone_lifetime=60.0, usage=usage)

    for version in range(1, 50_001):
        replica.apply("m", b"%d" % (version % 10), Entry(b"v", version, 1, 100.0 + version % 7))

    assert 10 == replica.entry_count
    assert replica._wheel.count < 2000
    assert 10 * (ENTRY_BYTES + 2) == usage.bytes


@pytest.mark.parametrize("wrong", [0, -1, "64 MiB"])
def test_a_bad_limit_is_named(wrong: object) -> None:
    """At construction, with the field."""
    with pytest.raises(Exception, match="memory_bytes_max"):
        LimitsConfig(memory_bytes_max=wrong)  # type: ignore[arg-type]  # the point of the test


@pytest.mark.slow
@cluster_test(
    "simulated",
    size=3,
    replica_count=2,
    partition_count=16,
    limits=LimitsConfig(memory_bytes_max=2**20),
)
async def test_large_results_under_way_leave_room_for_writes(cluster: TestCluster) -> None:
    """Their callers may fall silent, and the results could be asked for long after that."""
    value = bytes(32 * 1024)
    users, counts = cluster.member(0).map("users"), cluster.member(1).map("counts")
    await users.set_many(dict.fromkeys(range(10), value))
    swaps = [users.get_and_set(number % 10, value) for number in range(600)]
    await asyncio.gather(*swaps, return_exceptions=True)

    for number in range(50):
        await counts.set(number, number)

    for index in range(3):
        usage = _node(cluster, index)._services.replication.budget.usage
        assert usage.bytes <= 1.25 * 2**20


@pytest.mark.sim
def test_results_may_take_the_memory_that_their_pops_have_freed() -> None:
    """Half of the memory is popped at once, and the responses are lost with their owner."""
    values = dict.fromkeys(range(60), bytes(8 * 1024))

    async def scenario(cluster: TestCluster) -> None:
        jobs = (client := await cluster.client()).map("jobs")
        await jobs.set_many(values)
        cluster.cut(0, client.index)
        popping = asyncio.gather(*map(jobs.pop, values))
        await cluster.sleep(0.1)

        await cluster.kill(0)
        cluster.heal()

        assert list(values.values()) == await popping

    run_cluster(scenario, size=2, partition_count=2, limits=LimitsConfig(memory_bytes_max=2**20))


@pytest.mark.sim
@pytest.mark.parametrize("batch_size", [1, 10])
def test_the_results_of_a_dead_caller_give_way_to_new_entries(batch_size: int) -> None:
    value, limit = bytes(16 * 1024), 4 * 2**20

    async def scenario(cluster: TestCluster) -> None:
        caller, jobs = await cluster.add_member(data=False), cluster.member(0).map("jobs")
        await jobs.set_many(dict.fromkeys(range(200), value))
        for index in (0, 1):
            cluster.cut(index, caller.index)
        popping = asyncio.gather(*map(caller.map("jobs").pop, range(200)), return_exceptions=True)
        await cluster.sleep(0.1)
        await cluster.kill(caller.index)
        await popping
        cluster.heal()
        usages = [_node(cluster, index)._services.replication.budget.usage for index in (0, 1)]
        assert all(usage.result_bytes > 200 * len(value) for usage in usages)

        for first in range(0, 300, batch_size):
            await jobs.set_many(dict.fromkeys(range(first, first + batch_size), value))
            peak = max(usage.bytes for usage in usages)
            assert peak <= 1.3 * limit + batch_size * len(value)
        await cluster.sleep(1.0)

        assert all(usage.bytes <= 1.25 * limit for usage in usages)

    run_cluster(scenario, size=2, partition_count=2, limits=LimitsConfig(memory_bytes_max=limit))


@pytest.mark.slow
@pytest.mark.parametrize("caller_kind", ["member", "client", "pipeline"])
@pytest.mark.parametrize("hung", [0, 1])
def test_finished_results_do_not_displace_the_result_of_a_pending_call(
    hung: int, caller_kind: str
) -> None:
    """While the call waits for a failover, its caller pops more than the results may take."""
    value, is_client = bytes(200_000), caller_kind == "client"

    async def pop_others(user: Node | ClusterClient, partitions: list[int]) -> None:
        jobs = user.map("jobs")
        for key in [key for key in range(400) if jobs.partition_of(key) in partitions]:
            await jobs.set(key, value)
            if caller_kind == "pipeline":
                async with jobs.pipeline() as batch:
                    batch.pop(key)
            else:
                await jobs.pop(key)

    async def scenario(cluster: TestCluster) -> None:
        caller = await (
            cluster.client(operation_timeout=30.0) if is_client else cluster.add_member(data=False)
        )
        hung_id, owner_of = cluster.member(hung).id, node_of(cluster, 0).map("jobs").owner_of
        key = next(key for key in range(400, 500) if owner_of(key) == hung_id)
        rows = node_of(cluster, 0).partition_table().rows
        unaffected = [number for number, row in enumerate(rows) if hung_id not in row.replicas]
        await caller.map("jobs").set(key, value)
        cluster.cut(hung, caller.index)
        popping = asyncio.ensure_future(caller.map("jobs").pop(key))
        await cluster.sleep(0.01)
        await cluster.pause(hung)

        await caller.run(lambda user: pop_others(user, unaffected))
        assert not popping.done()
        await cluster.kill(hung)
        cluster.heal()

        assert value == await popping

    limits, gossip = LimitsConfig(memory_bytes_max=8 * 2**20), GossipConfig(probe_interval=5.0)
    run_cluster(scenario, partition_count=8, limits=limits, gossip=gossip, operation_timeout=30.0)


@cluster_test("simulated", size=1, limits=ROOM)
async def test_large_results_without_effect_stay_within_their_limit(cluster: TestCluster) -> None:
    """The owner keeps the result of each read that precedes a write of its key."""
    value = bytes(8 * 1024)

    async def swap(node: Node) -> None:
        async with node.map("users").pipeline() as batch:
            for _ in range(50):
                batch.get("ada")
                batch.set("ada", value)

    await cluster.member(0).run(swap)

    assert _node(cluster, 0)._services.replication.budget.usage.bytes <= 1.25 * LIMIT


@pytest.mark.slow
@pytest.mark.parametrize(("size", "replicas"), [(1, 1), (3, 1), (3, 2), (4, 3)])
@pytest.mark.parametrize("fitting", [1, 5, 40])
@pytest.mark.parametrize("kind", ["member", "max_bytes", "max_entries"])
def test_limits_hold_with_fewer_entries_than_partitions(
    kind: str, fitting: int, size: int, replicas: int
) -> None:
    """Only the latest write of each owner may exceed a limit."""
    policy = MapPolicy(max_bytes=LIMIT) if kind == "max_bytes" else MapPolicy(max_entries=fitting)
    config: Any = {"limits": ROOM} if kind == "member" else {"maps": {"m": policy}}  # Any: fields
    value = bytes(LIMIT // fitting - ENTRY_BYTES - 30)

    async def scenario(cluster: TestCluster) -> None:
        copies = [_node(cluster, index)._services.replication.replicas for index in range(size)]
        pages = cluster.member(0).map("m")
        for number in range(4 * fitting + 30):
            await pages.set(number, value)
            assert await pages.exists(number)
        await equal_copies(cluster, within=10.0)

        held = max(sum(one.value_count for one in each.values()) for each in copies)
        assert fitting // 2 <= held <= max(fitting, size if replicas > 1 else 1)

    cluster_test(size=size, replica_count=replicas, partition_count=128, **config)(scenario)(
        "simulated"
    )


@cluster_test("simulated", size=1, partition_count=64, limits=ROOM)
async def test_a_large_value_displaces_small_ones_of_other_partitions(cluster: TestCluster) -> None:
    """It also survives later writes to its own partition."""
    pages = cluster.member(0).map("m")
    await pages.set_many(dict.fromkeys(range(300), VALUE))
    await pages.set("large", bytes(LIMIT // 2))
    await pages.set_many(dict.fromkeys(range(300, 330), VALUE))

    assert await pages.exists("large")
    assert _node(cluster, 0)._services.replication.budget.usage.bytes <= LIMIT


@cluster_test("simulated", size=1, partition_count=8, limits=ROOM)
async def test_a_full_member_accepts_removals(cluster: TestCluster) -> None:
    """They free memory."""
    pages = cluster.member(0).map("m")
    await pages.set_many({"a": 1, "b": 2})
    _node(cluster, 0)._services.replication.budget.full_bytes = 0

    assert await pages.delete("a")
    await pages.clear()
    assert 0 == await pages.size()


@pytest.mark.slow
@cluster_test("simulated", size=3, replica_count=2, partition_count=64, limits=ROOM)
async def test_survivors_return_to_the_limit_without_a_write(cluster: TestCluster) -> None:
    """They inherit replicas, and evictions that waited for the lost member still reach them."""
    pages = cluster.member(0).map("m")
    await asyncio.gather(*(pages.set(number, VALUE * 10) for number in range(100)))
    await equal_copies(cluster, within=10.0)
    await cluster.kill(2)
    await asyncio.gather(*(pages.set(number, VALUE * 10) for number in range(10)))
    await cluster.wait_for_convergence(2)
    await cluster.sleep(10.0)

    held = [_node(cluster, index).stats().readings["replication.bytes"] for index in range(2)]
    assert LIMIT / 2 < held[0] == held[1] <= LIMIT


@pytest.mark.sim
@pytest.mark.parametrize("workers", [1, 4])
def test_the_first_worker_of_a_returning_host_does_not_shrink_the_cache(
    workers: int, caplog: pytest.LogCaptureFixture
) -> None:
    """It would get a replica of every partition. If it stays alone, the safety of the host comes first."""

    async def scenario(cluster: TestCluster) -> None:
        pages = cluster.member(0).map("m")
        await pages.set_many(dict.fromkeys(range(300), VALUE))
        for _ in range(workers):
            await cluster.add_member(host="b")
            await cluster.sleep(10.0)
            assert 300 == await pages.size()
        await cluster.sleep(SPREAD_DELAY)

        assert (workers == 4) == (300 == await pages.size())
        on_a = {member.id for member in cluster.members[:4]}
        rows = _node(cluster, 0)._services.partitions.table.rows
        assert {1} == {len(on_a.intersection(row.replicas)) for row in rows}

    run_cluster(scenario, size=4, partition_count=32, limits=ROOM, host="a")

    assert (workers == 1) == caplog.text.count("partitions.uneven_hosts")


async def _full_cache(cluster: TestCluster, hosts: str) -> int:
    """Start a worker on each of `hosts`, fill the cache beyond its limit, and return its size."""
    for host in hosts:
        await cluster.add_member(host=host)
    await cluster.wait_for_convergence()
    pages = cluster.member(0).map("m")
    for start in range(0, 300 * len(hosts), 50):
        await pages.set_many(dict.fromkeys(range(start, start + 50), VALUE))
    await cluster.sleep(2.0)
    return await pages.size()


@pytest.mark.sim
@pytest.mark.parametrize("hosts", ["aaaa", "aabb", "aabbcc", "abc", "aaaabbbb", "aaabbbccc"])
def test_a_rolling_deploy_keeps_a_full_cache(hosts: str) -> None:
    """Each step stops a host, or one worker of a single host, and starts its successors 25 s later."""

    async def scenario(cluster: TestCluster) -> None:
        before = await _full_cache(cluster, hosts)
        size = 1 if len(set(hosts)) == 1 else hosts.count("a")
        for first in range(0, len(hosts), size):
            await asyncio.gather(*map(cluster.remove_member, range(first, first + size)))
            await cluster.sleep(25.0)
            for _ in range(size):
                last = await cluster.add_member(host=hosts[first])
                await cluster.sleep(1.0)
            await cluster.wait_for_convergence()

        assert await last.map("m").size() > 0.9 * before

    run_cluster(scenario, size=0, partition_count=64, limits=ROOM, defer_backups=True)


@pytest.mark.sim
def test_a_full_cache_gets_its_backups_if_no_successor_starts() -> None:
    """A new coordinator does not extend the wait, and `cache ready` fails meanwhile."""

    async def scenario(cluster: TestCluster) -> None:
        before = await _full_cache(cluster, "aaaaa")
        await cluster.remove_member(0)
        await cluster.sleep(0.6 * SPREAD_DELAY)
        assert before == await cluster.member(4).map("m").size()
        assert all(_node(cluster, index).stats().unsettled for index in range(1, 5))

        await cluster.remove_member(1)
        await cluster.sleep(0.6 * SPREAD_DELAY)

        assert {2} == {len(row.replicas) for row in _node(cluster, 4).partition_table().rows}

    run_cluster(scenario, size=0, partition_count=64, limits=ROOM, defer_backups=True)


@pytest.mark.sim
@pytest.mark.parametrize("hosts", ["aabb", "aab", "aabbcc"])
def test_a_member_leaves_without_waiting_for_deferred_backups(hosts: str) -> None:
    """That also holds if fewer than `replica_count` members stay."""

    async def scenario(cluster: TestCluster) -> None:
        await _full_cache(cluster, hosts)

        receipts = await asyncio.gather(*map(cluster.remove_member, range(2)))

        assert [True, True] == [receipt["complete"] for receipt in receipts]

    config: dict[str, Any] = {"replica_count": 3, "defer_backups": True}  # Any: settings
    run_cluster(scenario, size=0, partition_count=64, limits=ROOM, **config)


@pytest.mark.sim
@pytest.mark.parametrize("early_count", [1, 2])
def test_a_dump_without_backups_waits_for_all_former_members(
    early_count: int, tmp_path: Path
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        await _full_cache(cluster, "aaaa")
        await asyncio.gather(*map(cluster.remove_member, range(early_count)))
        before = await cluster.member(3).map("m").size()
        await asyncio.gather(*map(cluster.remove_member, range(early_count, 4)))

        starts = []
        for index in range(4):
            starts.append(asyncio.ensure_future(cluster.restart(index)))
            await cluster.sleep(0.7)
        await asyncio.gather(*starts)
        await cluster.wait_for_convergence()

        assert await cluster.member(0).map("m").size() > 0.9 * before

    config: dict[str, Any] = {"dump_dir": str(tmp_path), "defer_backups": True}  # Any: settings
    run_cluster(scenario, size=0, partition_count=64, limits=ROOM, **config)


async def _stop_hosts_in_turn(
    cluster: TestCluster, folder: Path, count: int = 300
) -> list[Address]:
    """Store `count` entries, stop two hosts of four workers, and return their addresses.

    One member cannot hold the default count.
    """
    for host in "aaaabbbb":
        await cluster.add_member(host=host, dump_dir=str(folder / host))
    await cluster.wait_for_convergence()
    peers = [member.address for member in cluster.members]
    await cluster.member(0).map("m").set_many(dict.fromkeys(range(count), VALUE))
    for workers in range(4), range(4, 8):
        await asyncio.gather(*map(cluster.remove_member, workers))
    return peers


async def _start_workers(cluster: TestCluster, indexes: range, peers: list[Address]) -> None:
    async def start(index: int) -> None:
        await cluster.sleep(0.1 * index)
        await cluster.restart(index, peers=peers)

    await asyncio.gather(*map(start, indexes))


@pytest.mark.sim
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_late_host_loads_its_dumps_when_its_workers_have_joined(
    tmp_path: Path, *, is_replaced: bool
) -> None:
    """Its first worker gets a replica of every partition, which is more than its limit."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await _stop_hosts_in_turn(cluster, tmp_path)
        if is_replaced:
            shutil.rmtree(tmp_path / "a")
        await _start_workers(cluster, range(4), peers)

        await _start_workers(cluster, range(4, 8), peers)
        await cluster.wait_for_convergence()

        assert 300 == await cluster.member(0).map("m").size()

    run_cluster(scenario, size=0, partition_count=64, limits=ROOM)


@pytest.mark.sim
@pytest.mark.parametrize(("dumped", "new"), [(130, 130), (50, 170), (190, 0)])
def test_a_late_host_leaves_room_for_the_entries_that_were_stored_meanwhile(
    tmp_path: Path, dumped: int, new: int
) -> None:
    """Its first worker could hold the dumped entries or the new ones."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await _stop_hosts_in_turn(cluster, tmp_path, dumped)
        await _start_workers(cluster, range(4), peers)
        entries = cluster.member(0).map("m")
        await entries.set_many(dict.fromkeys(range(dumped, dumped + new), VALUE))

        await _start_workers(cluster, range(4, 8), peers)
        await cluster.wait_for_convergence()

        assert dumped + new == await entries.size()

    run_cluster(scenario, size=0, partition_count=64, limits=ROOM)


@pytest.mark.sim
@pytest.mark.parametrize(("join_timeout", "delay"), [(5.0, 52.0), (15.0, 47.0), (70.0, 0.0)])
@pytest.mark.parametrize("was_late_before", [False, True])
def test_a_late_host_does_not_wait_until_its_dumps_expire(
    tmp_path: Path, join_timeout: float, delay: float, *, was_late_before: bool
) -> None:
    """After a run with a late host, `late_dumps_seconds` does not count down during the start."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await _stop_hosts_in_turn(cluster, tmp_path)
        if was_late_before:
            for workers in range(4), range(4, 8):
                await _start_workers(cluster, workers, peers)
            for workers in range(4), range(4, 8):
                await asyncio.gather(*map(cluster.remove_member, workers))
        await _start_workers(cluster, range(4), peers)
        await cluster.sleep(delay)

        await cluster.restart(4, join_timeout=join_timeout)

        assert await cluster.member(0).map("m").size()

    run_cluster(scenario, size=0, partition_count=64, limits=ROOM, tombstone_lifetime=60.0)


@pytest.mark.sim
def test_a_dump_that_the_cluster_does_not_expect_delays_no_start(tmp_path: Path) -> None:
    """The cluster has started with an empty folder and without peers, so the joining host is not late."""

    async def scenario(cluster: TestCluster) -> None:
        await _stop_hosts_in_turn(cluster, tmp_path)
        shutil.rmtree(tmp_path / "a")
        await cluster.restart(0, peers=[])
        peers = [cluster.member(0).address]
        await _start_workers(cluster, range(1, 4), peers)
        began_at = cluster.now()

        await cluster.restart(4, peers=peers, join_timeout=30.0)

        assert cluster.now() - began_at < 1.0
        assert await cluster.member(0).map("m").size()

    run_cluster(scenario, size=0, partition_count=64, limits=ROOM)


@pytest.mark.sim
def test_a_late_host_does_not_wait_for_room_while_calls_wait_for_its_dumps(tmp_path: Path) -> None:
    """Three members cannot hold the dumps. One of them dies with its partitions, which begins a hold."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await _stop_hosts_in_turn(cluster, tmp_path, 700)
        await _start_workers(cluster, range(2), peers)
        starting = asyncio.ensure_future(cluster.restart(4, join_timeout=60.0))
        await cluster.sleep(2.0)
        assert not starting.done()

        await cluster.kill(1)
        await cluster.sleep(10.0)

        assert starting.done()
        assert await (await starting).map("m").size()

    run_cluster(scenario, size=0, partition_count=64, limits=ROOM, replica_count=1)


@pytest.mark.sim
def test_a_late_worker_that_is_closed_during_its_wait_leaves_gracefully(tmp_path: Path) -> None:
    """It already has replicas of the new writes."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await _stop_hosts_in_turn(cluster, tmp_path)
        await _start_workers(cluster, range(4), peers)
        start, tasks = Node.start, []

        async def recorded(node: Node) -> None:
            tasks.append(asyncio.current_task())
            await start(node)

        with patch.object(Node, "start", recorded):
            starting = asyncio.ensure_future(cluster.restart(4))
            await cluster.sleep(2.0)
        late = _node(cluster, 0).members()[-1].id
        await cluster.member(0).map("new").set_many(dict.fromkeys(range(20), 1))

        assert tasks[0] is not None
        assert tasks[0].cancel(), "a cancelled start acts like a close"
        await asyncio.gather(starting, cluster.sleep(10.0), return_exceptions=True)

        known = _node(cluster, 0)._services.membership.member(late)
        assert known is not None
        assert known.state is MemberState.LEFT

    run_cluster(scenario, size=0, partition_count=64, limits=ROOM)


@cluster_test("simulated", size=0, partition_count=64, limits=ROOM)
async def test_a_full_cache_keeps_its_backups_by_default(cluster: TestCluster) -> None:
    await _full_cache(cluster, "aaaa")

    await cluster.remove_member(0)

    assert {2} == {len(row.replicas) for row in _node(cluster, 1).partition_table().rows}


async def _overloaded_lone_worker(cluster: TestCluster) -> MemberHandle:
    """Store more than one member can hold, and start the first worker of a second host."""
    await cluster.member(0).map("m").set_many(dict.fromkeys(range(300), VALUE))
    return await cluster.add_member(host="b")


@cluster_test("simulated", size=4, partition_count=32, limits=ROOM, host="a")
async def test_new_coordinators_do_not_extend_the_time_for_which_replicas_share_a_host(
    cluster: TestCluster,
) -> None:
    lone = await _overloaded_lone_worker(cluster)
    await cluster.sleep(5.0)
    assert all(_node(cluster, index).stats().unsettled for index in range(5)), "`cache ready` waits"
    for oldest in range(2):
        await cluster.sleep(0.6 * SPREAD_DELAY)
        await cluster.add_member(host="a")
        await cluster.remove_member(oldest)
    await cluster.sleep(5.0)

    rows = _node(cluster, 2)._services.partitions.table.rows
    assert all(lone.id in row.replicas for row in rows)


@cluster_test("simulated", size=4, partition_count=32, limits=ROOM, host="a")
async def test_a_coordinator_that_joined_while_replicas_shared_a_host_lets_that_continue(
    cluster: TestCluster,
) -> None:
    """One host boots while the other reloads."""
    lone = await _overloaded_lone_worker(cluster)
    for oldest in range(4):
        await cluster.add_member(host="a")
        await cluster.remove_member(oldest)
    await cluster.sleep(10.0)

    assert 300 == await lone.map("m").size()


TINY = LimitsConfig(memory_bytes_max=16_384, value_bytes_max=2000)
BEHIND = {"m": StoreConfig(store=RecordingStore(), write="behind")}


@cluster_test("simulated", size=1, partition_count=2, limits=TINY, stores=BEHIND)
async def test_flushed_writes_leave_room_for_entries(cluster: TestCluster) -> None:
    """The tombstones of the queue neither reject writes nor displace entries."""
    pages = cluster.member(0).map("m")
    for start in range(0, 150, 10):
        await pages.set_many(dict.fromkeys(range(start, start + 10), 1))
        await cluster.sleep(1.5)

    assert await pages.size() > 40


@pytest.mark.slow
@cluster_test("simulated", size=3, replica_count=2, partition_count=8, limits=TINY)
async def test_a_returning_member_restores_nothing_older_than_an_eviction(
    cluster: TestCluster,
) -> None:
    """The tombstones and the later values are evicted during its pause."""
    pages = cluster.member(0).map("m")
    await pages.set_many(dict.fromkeys(range(20), "old"))
    await cluster.pause(2)
    await cluster.sleep(10.0)
    await pages.delete_many(range(10))
    await pages.set_many(dict.fromkeys(range(10, 20), "new"))
    for number in range(100):
        await cluster.member(0).map("other").set(number, 1)
    await cluster.resume(2)
    await cluster.sleep(20.0)

    assert "old" not in (await pages.get_many(range(20))).values()
    await equal_copies(cluster, within=10.0)


@cluster_test("simulated", size=1, partition_count=2, limits=TINY)
async def test_released_locks_are_evicted_and_held_ones_stay(cluster: TestCluster) -> None:
    """Leaving the outer block would raise if its lock were lost."""

    async def work(node: Node) -> None:
        async with node.map("m").lock("held"):
            for number in range(150):
                async with node.map("m").lock(number):
                    pass
        await node.map("m").set_many(dict.fromkeys(range(20), 1))

    await cluster.member(0).run(work)

    assert 20 == await cluster.member(0).map("m").size()


ROWS = RecordingStore()
READING = {"m": StoreConfig(store=ROWS)}


@cluster_test("simulated", size=1, partition_count=4, limits=ROOM, stores=READING)
async def test_loaded_rows_displace_the_older_entries_of_another_map(cluster: TestCluster) -> None:
    """A first load has the timestamp 0, but its age counts from the load."""
    ROWS.rows = dict.fromkeys(range(40), VALUE)
    for number in range(300):
        await cluster.member(0).map("cold").set(number, VALUE)
    await cluster.sleep(1.0)
    rows = cluster.member(0).map("m")

    for number in range(40):
        await rows.get(number)

    assert 40 == await rows.size()


@cluster_test("simulated", size=2, partition_count=8, limits=TINY)
async def test_the_small_results_of_a_dead_caller_block_no_write(cluster: TestCluster) -> None:
    """They stay for minutes, and eviction cannot free them."""
    await cluster.member(0).map("m").set_many(dict.fromkeys(range(20), VALUE))

    async def count(node: Node) -> None:
        await asyncio.gather(*(node.map("m").incr(f"c{number % 4}") for number in range(150)))

    await cluster.member(1).run(count)
    await cluster.kill(1)

    assert await cluster.member(0).map("m").set("new", 1)


@pytest.mark.slow
@cluster_test("simulated", size=2, partition_count=1)
async def test_results_expire_although_members_are_replaced_all_the_time(
    cluster: TestCluster,
) -> None:
    """No member lives for a generation. A retry finds the result for as long as it may arrive."""
    caller = await cluster.client()
    await caller.map("m").incr("n")
    cluster.isolate(caller.index)  # It cannot report that the operation is over.
    counts = []

    for _ in range(5):
        newest = await cluster.add_member()
        await cluster.remove_member(cluster.members[0].index)
        await cluster.wait_for_convergence()
        counts.append(
            len(_node(cluster, newest.index)._services.replication.replicas[0].operations)
        )
        await cluster.sleep(0.4 * KEPT_SECONDS)

    assert ([1, 1, 1], 0) == (counts[:3], counts[-1])


@cluster_test("simulated", size=2, partition_count=1, maps={"users": MapPolicy(max_entries=2)})
async def test_a_resent_write_restores_nothing_whose_replacement_was_evicted(
    cluster: TestCluster,
) -> None:
    """The owner resends a write with a time to live if its confirmation is slow."""
    owner = await cluster.owner_of(0)
    cluster.link(1 - owner, owner, latency=0.4)

    async def write(node: Node) -> None:
        users = node.map("users")
        writes = [users.set("ada", "old", ttl=100), users.set("ada", "new")]
        await asyncio.gather(*writes, *(users.set(key, 0) for key in range(20)))

    await cluster.member(owner).run(write)

    assert not await cluster.member(owner).holds("users", "ada")
    assert not await cluster.member(1 - owner).holds("users", "ada")


@cluster_test(
    "simulated",
    size=2,
    partition_count=1,
    write_quorum=1,
    maps={"users": MapPolicy(max_entries=2)},
    stores={"users": StoreConfig(store=RecordingStore())},
)
async def test_a_resent_write_replaces_no_value_that_was_loaded_after_an_eviction(
    cluster: TestCluster,
) -> None:
    """The loaded value has a lower version than the resent write, although it is the later one."""
    owner = await cluster.owner_of(0)
    cluster.link(1 - owner, owner, latency=0.4)

    async def write(node: Node) -> None:
        users = node.map("users")
        await users.set("ada", "old", ttl=100)
        await users.set("ada", "new")
        await users.set_many(dict.fromkeys(range(20), 0))
        await users.get("ada")

    await cluster.member(owner).run(write)
    await cluster.sleep(2.0)
    await cluster.kill(owner)

    assert "new" == await cluster.member(1 - owner).map("users").get("ada")
