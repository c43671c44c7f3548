"""Histories in which a simpler protocol would read a stale value, count twice, or never serve again."""

import asyncio

import pytest

from cache import CacheError, NoQuorumError
from cache.cluster import PeersFunction
from tests.support.inside import (
    keys_of,
    node_of,
    reset_connections,
    run_on,
    until_without,
)
from tests.support.simulated import simulated

KEYS = {f"key-{number}": number for number in range(200)}


async def _value_or_error(member, key):
    try:
        return await member.map("users").get(key)
    except CacheError as error:
        return error


@simulated(size=3, partition_count=12)
async def test_workers_read_nothing_stale_after_their_member_dies(cluster):
    """Its port refuses at once, but its workers read the store until the lease has ended."""
    key, node = keys_of(cluster, 0)[0], node_of(cluster, 0)
    shelf, partition = node._services.context.shelf, node.map("users").partition_of(key)
    shelf.has_workers = True
    await cluster.member(1).map("users").set(key, "old")
    await cluster.sleep(5)
    lease_left, killed_at = shelf.cells.readable[partition] - shelf.store.now(), cluster.now()
    await cluster.kill(0)
    await cluster.member(1).map("users").set(key, "new")
    assert 0.5 < lease_left < cluster.now() - killed_at < 1.1


@simulated(size=3, partition_count=12)
async def test_a_member_without_workers_leaves_no_lease_to_wait_for(cluster):
    key, killed_at = keys_of(cluster, 0)[0], cluster.now()
    await cluster.kill(0)
    await cluster.member(1).map("users").set(key, "new")
    assert cluster.now() - killed_at < 0.1


@pytest.mark.parametrize("settings", [{}, {"data_dir": "kept"}])
@simulated(size=0, partition_count=4)
async def test_a_paused_owner_takes_no_refusing_port_for_leave_to_serve(cluster, settings):
    for _ in range(2):
        await cluster.add_member(**settings)
    await cluster.wait_for_convergence()
    key = keys_of(cluster, 0)[0]
    await cluster.member(0).map("users").set(key, "old")
    await cluster.pause(0)
    await until_without(cluster, 1, 0)
    await cluster.member(1).map("users").set(key, "new")
    await cluster.kill(1)
    await cluster.resume(0)
    while isinstance(found := await _value_or_error(cluster.member(0), key), CacheError):
        await cluster.sleep(0.5)
    assert found is None


@simulated(size=3, partition_count=12, data_dir="kept")
async def test_a_table_that_one_member_has_missed_takes_no_effect(cluster):
    """0 stops, and 2 is cut off. Whatever 1 acknowledges before it stops must not be undone through 2."""
    key = keys_of(cluster, 0, 1)[0]
    await cluster.member(0).map("users").set(key, "old")
    cluster.partition([0, 1], [2])
    await cluster.kill(0)
    await until_without(cluster, 1, 2)
    await cluster.member(1).map("users").set(key, "new")
    await cluster.kill(1)
    cluster.heal()
    returned = await cluster.restart(0)
    assert await returned.map("users").get(key) in (None, "new")


@simulated(size=3, partition_count=12)
async def test_pods_without_volumes_can_be_replaced_every_ten_seconds(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    for index in range(6):
        await (cluster.kill(index) if index % 2 else cluster.remove_member(index))
        await cluster.add_member()
        await cluster.sleep(10)
    assert await cluster.members[0].map("users").get_many(list(KEYS)) == KEYS


@simulated(size=3, partition_count=12)
async def test_three_pods_can_be_scaled_to_one_and_to_none(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    receipts = await asyncio.gather(cluster.remove_member(0), cluster.remove_member(1))
    assert [one["complete"] for one in receipts] == [True, True]
    assert await cluster.member(2).map("users").get_many(list(KEYS)) == KEYS
    assert (await cluster.remove_member(2))["seconds"] < 1
    assert await (await cluster.add_member()).map("users").size() == 0


@simulated(size=0, partition_count=12)
async def test_a_survivor_serves_once_the_discovery_lists_nobody_else(cluster):
    """The other two pods have vanished without a refusing port."""
    pods = []

    async def find():
        return list(pods)

    for _ in range(3):
        member = await cluster.add_member(peers=(), discovery=PeersFunction(find))
        pods.append(member.address)
    await cluster.sleep(10)
    await cluster.wait_for_convergence(3)
    await cluster.pause(0)
    await cluster.pause(1)
    await cluster.sleep(20)
    with pytest.raises(NoQuorumError, match="most members are out of reach"):
        await cluster.member(2).map("users").set("ada", 1)
    del pods[:2]
    while isinstance(await _value_or_error(cluster.member(2), "ada"), CacheError):
        await cluster.sleep(1)
    assert await cluster.member(2).map("users").set("ada", 1)
    await cluster.kill(0)
    await cluster.kill(1)


@simulated(size=3, partition_count=12, data_dir="kept")
async def test_an_old_table_does_not_win_over_a_cluster_that_has_begun_anew(cluster):
    peers = tuple(member.address for member in cluster.members)
    await cluster.member(0).map("users").set_many(KEYS)
    await asyncio.gather(*(cluster.kill(index, power_loss=index < 2) for index in range(3)))
    await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))
    await cluster.member(0).map("users").delete_many(list(KEYS))
    await cluster.member(0).map("users").set("later", 1)
    late = await cluster.restart(2, peers=peers)
    await cluster.wait_for_convergence(3)
    assert await late.map("users").get_many([*KEYS, "later"]) == {"later": 1}


@pytest.mark.parametrize("how", ["delete", "invalidate_tags", "clear"])
@pytest.mark.parametrize("loader", [0, 1])
@simulated(size=2, partition_count=4)
async def test_an_invalidation_counts_against_what_the_other_side_has_loaded(cluster, how, loader):
    cluster.partition([0], [1])
    await until_without(cluster, 0, 1)
    await until_without(cluster, 1, 0)
    loading, other = (node_of(cluster, index).map("users") for index in (loader, 1 - loader))
    await run_on(cluster, loader, lambda: loading.get_or_set("ada", lambda: "old", tags=["staff"]))
    arguments = {"delete": ["ada"], "invalidate_tags": ["staff"], "clear": []}[how]
    assert not await run_on(cluster, 1 - loader, lambda: getattr(other, how)(*arguments))
    cluster.heal()
    await cluster.wait_for_convergence(2)
    assert await cluster.copies("users", "ada") == []


@pytest.mark.parametrize("lost", [0, 1])
@simulated(size=2, partition_count=4)
async def test_one_of_two_hosts_serves_when_the_other_loses_power(cluster, lost):
    survivor = cluster.member(1 - lost)
    await survivor.map("users").set_many(KEYS)
    await cluster.pause(lost)
    await until_without(cluster, 1 - lost, lost)
    assert await survivor.map("users").get_many(list(KEYS)) == KEYS
    await cluster.kill(lost)


@simulated(size=3, partition_count=12)
async def test_two_of_three_hosts_resume_while_the_third_is_frozen(cluster):
    await cluster.member(0).map("users").set_many(KEYS)
    for index in range(3):
        await cluster.pause(index)
    await cluster.sleep(60)
    await cluster.resume(1)
    await cluster.resume(2)
    await until_without(cluster, 1, 0)
    assert await cluster.member(2).map("users").get_many(list(KEYS)) == KEYS
    await cluster.resume(0)
    await cluster.wait_for_convergence(3)


@simulated(size=1, partition_count=2, replica_count=1)
async def test_an_increment_counts_once_if_its_partition_is_copied_before_the_retry(cluster):
    client = await cluster.client(operation_timeout=30.0)
    await client.map("users").set("hits", 0)
    cluster.link(0, client.index, latency=20.0)
    counting = asyncio.ensure_future(client.map("users").incr("hits"))
    await cluster.sleep(0.1)
    heir = await cluster.add_member()
    assert await heir.map("users").get("hits") == 1
    leaving = asyncio.ensure_future(run_on(cluster, 0, node_of(cluster, 0).drain))
    await cluster.sleep(0.1)
    cluster.mend(0, client.index)
    await reset_connections(cluster, client.index)
    assert await counting == 1
    assert await heir.map("users").get("hits") == 1
    await leaving
