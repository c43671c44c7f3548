"""Members whose stores outlive them: restarts, deploys and full stops."""

import asyncio
import itertools

import pytest

from cache import UnavailableError
from cache.cluster import ClusterConfig, Node, StoreConfig
from cache.testing import RecordingStore
from tests.support.inside import close, keys_of, node_of, run_on
from tests.support.simulated import simulated

KEYS = {f"key-{number}": number for number in range(200)}


def _peers(cluster):
    return tuple(member.address for member in cluster.members)


async def _start_in_order(cluster, order, peers, gap=3.0):
    async def start(place, index):
        await cluster.sleep(place * gap)
        member = await cluster.restart(index, peers=peers)
        return await member.map("users").get_many(list(KEYS))

    return await asyncio.gather(*itertools.starmap(start, enumerate(order)))


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
@pytest.mark.parametrize("stop", ["close", "kill", "kill at once"])
@simulated(size=3, partition_count=6, data_dir="kept")
async def test_a_full_stop_keeps_every_write_in_any_order_of_starts(cluster, stop, order):
    peers, expected = _peers(cluster), dict(KEYS)
    await cluster.member(0).map("users").set_many(KEYS)
    for index in range(3):
        if stop != "kill at once":
            await cluster.wait_for_convergence()
            await cluster.member(2).map("users").delete_many(gone := list(expected)[:20])
            expected = {key: value for key, value in expected.items() if key not in gone}
            await cluster.sleep(
                35 if index == 1 else 0
            )  # The absent member's replicas are replaced.
        await (close(cluster, index) if stop == "close" else cluster.kill(index))
    assert await _start_in_order(cluster, order, peers) == [expected] * 3


@simulated(size=3, partition_count=6, data_dir="kept")
async def test_a_host_that_missed_a_run_and_starts_first_serves_nothing_deleted(cluster):
    peers = _peers(cluster)
    await cluster.member(0).map("users").set_many(KEYS)
    for index in range(3):
        await close(cluster, index)
    began_at = cluster.now()
    assert await _start_in_order(cluster, [0, 1], peers) == [{}, {}]
    assert 30 <= cluster.now() - began_at < 40
    await cluster.member(0).map("users").delete_many(list(KEYS))
    for index in range(2):
        await close(cluster, index)
    assert await _start_in_order(cluster, [2, 0, 1], peers) == [{}] * 3


async def _stop_all_and_start_a_new_host(cluster, **settings):
    """Return the peers with that host, which has deleted one key and replaced another."""
    peers = _peers(cluster)
    await cluster.member(0).map("users").set_many(KEYS)
    for member in cluster.members:
        await close(cluster, member.index)
    new = await cluster.add_member(peers=peers, **settings)
    await new.map("users").delete("key-0")
    await new.map("users").set("key-1", "new")
    return (*peers, new.address)


@pytest.mark.parametrize("gap", [0, 8])
@simulated(size=3, partition_count=6, data_dir="kept")
async def test_a_new_host_that_starts_first_costs_only_the_keys_that_it_has_written(cluster, gap):
    peers = await _stop_all_and_start_a_new_host(cluster)
    others = dict(list(KEYS.items())[2:])
    assert await _start_in_order(cluster, [2, 0, 1], peers, gap) == [others] * 3
    assert await cluster.member(3).map("users").get_many(list(KEYS)) == others


@simulated(size=2, partition_count=6, data_dir="kept")
async def test_a_new_host_that_starts_first_keeps_its_locks(cluster):
    peers = await _stop_all_and_start_a_new_host(cluster)
    lock = await run_on(cluster, 2, lambda: node_of(cluster, 2).map("users").lock("pay", lease=60))
    await run_on(cluster, 2, lock.acquire)
    await _start_in_order(cluster, [0, 1], peers)
    await cluster.wait_for_convergence(3)
    assert await run_on(cluster, 0, lambda: node_of(cluster, 0).map("users").lock("pay").locked())


@simulated(size=2, partition_count=6, data_dir="kept")
async def test_a_new_host_that_starts_first_keeps_its_queued_writes(cluster):
    (database := RecordingStore()).is_down = True
    peers = await _stop_all_and_start_a_new_host(
        cluster, stores={"orders": StoreConfig(store=database, write="behind")}
    )
    await cluster.member(2).map("orders").set_many(orders := dict.fromkeys(range(20), 1))
    await _start_in_order(cluster, [0, 1], peers)
    await cluster.wait_for_convergence(3)
    database.is_down = False
    await cluster.sleep(60)
    assert database.rows == orders


@pytest.mark.parametrize(("pause", "order"), [(35, [0, 1]), (0, [0])], ids=["late", "incomplete"])
@simulated(size=2, partition_count=6, data_dir="kept")
async def test_a_new_host_goes_on_unless_all_others_return_in_time(cluster, pause, order):
    began_at, peers = cluster.now(), await _stop_all_and_start_a_new_host(cluster)
    await cluster.sleep(pause)
    assert await _start_in_order(cluster, order, peers) == [{"key-1": "new"}] * len(order)
    assert cluster.now() - began_at < 45


@simulated(size=2, partition_count=6, data_dir="kept")
async def test_the_others_begin_empty_if_a_new_host_is_lost_while_it_waits_for_them(cluster):
    peers = await _stop_all_and_start_a_new_host(cluster)
    starting = asyncio.ensure_future(_start_in_order(cluster, [0, 1], peers, gap=10))
    await cluster.sleep(5)
    await cluster.kill(2)
    assert await starting == [{}, {}]


@simulated(size=2, partition_count=6, data_dir="kept")
async def test_a_stopped_cluster_serves_nothing_that_another_stopped_one_has_deleted(cluster):
    peers = await _stop_all_and_start_a_new_host(cluster)
    await close(cluster, 2)
    for found in await _start_in_order(cluster, [2, 0, 1], peers):
        assert found.keys().isdisjoint(["key-0", "key-1"])


@simulated(size=3, partition_count=12, data_dir="kept")
async def test_a_member_that_returns_in_time_gets_its_partitions_back_and_none_is_copied(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    held = await cluster.key_copies("users")
    await close(cluster, 1)
    await cluster.member(0).map("users").set("key-0", "new")
    await cluster.sleep(20)
    assert await cluster.key_copies("users") == {
        key: [i for i in at if i != 1] for key, at in held.items()
    }
    returned = await cluster.restart(1)
    await cluster.wait_for_convergence(3)
    assert {key: sorted(at) for key, at in (await cluster.key_copies("users")).items()} == held
    assert await returned.map("users").get_many(list(KEYS)) == KEYS | {"key-0": "new"}


@simulated(size=3, partition_count=12, data_dir="kept")
async def test_an_absent_member_is_replaced_after_thirty_seconds(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    await cluster.kill(1)
    await cluster.sleep(36)
    assert {len(at) for at in (await cluster.key_copies("users")).values()} == {2}


@simulated(size=3, partition_count=12, replica_count=1, data_dir="kept")
async def test_a_partition_waits_for_its_only_replica_and_then_begins_empty(cluster, caplog):
    users, key = cluster.member(0).map("users"), keys_of(cluster, 1)[0]
    await users.set(key, "old")
    await cluster.kill(1)
    with pytest.raises(UnavailableError):
        await users.get(key)
    await cluster.restart(1)
    assert await users.get(key) == "old"
    await cluster.kill(1)
    await cluster.sleep(36)
    assert not await users.delete(key)
    returned = await cluster.restart(1)
    await cluster.wait_for_convergence(3)
    assert await returned.map("users").get(key) is None
    assert caplog.text.count("partitions.lost") == 1


@simulated(size=2, partition_count=4, data_dir="kept")
async def test_a_full_stop_does_not_extend_a_time_to_live(cluster):
    peers = _peers(cluster)
    await cluster.member(0).map("users").set("ada", 1, ttl=100)
    for index in range(2):
        await close(cluster, index)
    await cluster.sleep(60)
    await _start_in_order(cluster, [0, 1], peers)
    assert 20 < await cluster.member(1).map("users").ttl("ada") <= 40


@simulated(size=2, partition_count=4, data_dir="kept")
async def test_a_member_that_has_lost_a_file_catches_up_as_a_new_one(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    files = node_of(cluster, 1)._services.context.shelf.store.files
    files.shards[0].close()
    files.header.numbers[4] += 1
    await cluster.sleep(5)
    await cluster.wait_for_convergence(2)
    assert {len(at) for at in (await cluster.key_copies("users")).values()} == {2}
    assert await cluster.member(1).map("users").get_many(list(KEYS)) == KEYS


@pytest.mark.sockets
@pytest.mark.smoke
@pytest.mark.parametrize("option", ["data_dir", "dump_dir"])
async def test_a_node_finds_its_entries_in_its_folder(tmp_path, option):
    config = ClusterConfig.local(partition_count=8, **{option: str(tmp_path)})
    async with Node(config) as node:
        await node.map("users").set_many(KEYS, tags=["all"])
    async with Node(config) as node:
        assert await node.map("users").get_many(list(KEYS)) == KEYS
        assert await node.map("users").invalidate_tags("all") == len(KEYS)
        await node.map("users").set("ada", 1)
    async with Node(config.with_changes(partition_count=16)) as node:
        assert await node.map("users").size() == 0
