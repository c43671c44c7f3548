"""Collections on several members: records, copies, failovers and splits."""

import asyncio
from random import Random

import pytest

from cache import MapPolicy
from cache.cluster.replication.feed import BackupFeed
from cache.store.addresses import locate_in_cluster
from cache.store.changes import ENTRY, ItemsChange
from tests.support.inside import keys_of, node_of, reset_connections, run_on, until_without
from tests.support.simulated import simulated


async def call(cluster, index, kind, key, method, *arguments, **options):
    def make():
        held = getattr(node_of(cluster, index).map("users"), kind)(key)
        return getattr(held, method)(*arguments, **options)

    return await run_on(cluster, index, make)


async def items_on(cluster, index, key):
    """Return the items that a member has in its own store."""

    def export():
        marks, found = [(ENTRY, *locate_in_cluster("users", b"s" + key.encode()))], []
        while marks:
            found += node_of(cluster, index)._part.services.replication.replicas.export(marks, 100)
        return [item for one in found if isinstance(one, ItemsChange) for item in one.items]

    return await run_on(cluster, index, export)


@simulated(size=2, partition_count=4)
async def test_a_record_has_only_the_change_and_a_backup_takes_over(cluster, monkeypatch):
    key, sizes, put = keys_of(cluster, 0)[0], [], BackupFeed.put
    await call(cluster, 1, "list", key, "append", *range(3000))
    monkeypatch.setattr(BackupFeed, "put", lambda *given: (sizes.append(given[-1]), put(*given)))
    await call(cluster, 1, "list", key, "append", "last")
    await call(cluster, 1, "list", key, "popleft")
    await call(cluster, 1, "list", key, "remove", 1500)
    assert len(sizes) == 3
    assert max(sizes) < 300
    await cluster.kill(0)
    await cluster.wait_for_convergence(1)
    expected = [*range(1, 1500), *range(1501, 3000), "last"]
    assert await call(cluster, 1, "list", key, "range") == expected
    assert await call(cluster, 1, "list", key, "size") == len(expected)


@pytest.mark.parametrize("seed", range(2))
@simulated(size=2, partition_count=2, replica_count=3)
async def test_copies_end_equal_although_the_collection_changes_meanwhile(cluster, seed):
    random, model = Random(seed), {number: bytes(500) for number in range(2000)}
    await call(cluster, 0, "hash", "big", "set_many", model)
    joining = asyncio.ensure_future(cluster.add_member())
    for step in range(150):
        fields = random.sample(range(2500), 10)
        await call(cluster, 0, "hash", "big", "delete", *fields[:5])
        await call(cluster, 0, "hash", "big", "set_many", dict.fromkeys(fields[5:], step))
        model = {one: model[one] for one in model.keys() - fields} | dict.fromkeys(fields[5:], step)
        if step % 50 == 40:
            await reset_connections(cluster, 1)
        await cluster.sleep(0.01)
    await joining
    await cluster.wait_for_convergence(3)
    copies = [await items_on(cluster, index, "big") for index in range(3)]
    assert copies[0] == copies[1] == copies[2]
    assert await call(cluster, 2, "hash", "big", "get_all") == model


@simulated(size=2, partition_count=4, member_quorum=1)
async def test_healing_drops_the_collections_that_the_smaller_side_has_changed(cluster):
    for key in ("left", "right", "both", "replaced", "removed"):
        await call(cluster, 0, "set_of", key, "add", *range(600))
    cluster.partition([0], [1])
    await until_without(cluster, 0, 1)
    await until_without(cluster, 1, 0)
    for index, side in enumerate(("left", "right")):
        await call(cluster, index, "set_of", side, "remove", *range(300))
        await call(cluster, index, "set_of", "both", "add", side)
    await cluster.member(1).map("users").set("replaced", "value")
    await call(cluster, 0, "set_of", "removed", "add", "new")
    await call(cluster, 1, "set_of", "removed", "remove", "new")
    cluster.heal()
    await cluster.wait_for_convergence()
    for index in range(2):
        assert await call(cluster, index, "set_of", "left", "members") == set(range(300, 600))
        assert len(await items_on(cluster, index, "left")) == 300
        for key in ("right", "both", "replaced", "removed"):
            assert await items_on(cluster, index, key) == []
    found = await cluster.member(0).map("users").get_many(["both", "replaced"])
    assert (found, await cluster.member(0).map("users").size()) == ({}, 1)


@simulated(size=2, partition_count=4)
async def test_only_its_owner_ends_an_expired_collection(cluster):
    key, users = keys_of(cluster, 0)[0], cluster.member(0).map("users")
    await call(cluster, 0, "set_of", key, "add", "old")
    await users.touch(key, 1)
    replicas = node_of(cluster, 1)._part.services.replication.replicas
    at = locate_in_cluster("users", b"s" + key.encode())

    def purge_early():  # as a backup whose clock is ahead of a renewal
        rows = replicas.store.files.shards[at[2] >> 40].rows
        rows.purge(replicas.store.now() + 2, 100)

    await run_on(cluster, 1, purge_early)
    await users.touch(key, 2)
    assert len(await items_on(cluster, 1, key)) == 1
    await cluster.sleep(3)
    await call(cluster, 0, "set_of", key, "add", "new")
    assert [one.name for one in await items_on(cluster, 1, key)] == [b"snew"]


@simulated(size=2, partition_count=4)
async def test_a_new_collection_replaces_one_that_a_copy_has_yet_to_remove(cluster):
    key, replicas = keys_of(cluster, 0)[0], node_of(cluster, 1)._part.services.replication.replicas
    await call(cluster, 0, "set_of", key, "add", "old")
    marks = [(ENTRY, *locate_in_cluster("users", b"s" + key.encode()))]
    stale = await run_on(cluster, 1, lambda: replicas.export(marks, 1))
    await cluster.member(0).map("users").delete(key)
    await run_on(cluster, 1, lambda: replicas.take(stale))
    await call(cluster, 0, "set_of", key, "add", "new")
    assert [one.name for one in await items_on(cluster, 1, key)] == [b"snew"]


@simulated(size=3, partition_count=6)
async def test_a_waiting_pop_survives_its_owner(cluster):
    key = keys_of(cluster, 0)[0]
    waiting = asyncio.ensure_future(call(cluster, 1, "list", key, "popleft", wait=60))
    await cluster.sleep(0.5)
    await cluster.kill(0)
    await cluster.wait_for_convergence(2)
    await call(cluster, 2, "list", key, "append", "job")
    assert await waiting == "job"


@simulated(size=2, partition_count=4, maps={"users": MapPolicy(max_idle=10)})
async def test_a_read_restarts_the_idle_time(cluster):
    await call(cluster, 0, "list", "queue", "append", 1)
    for _ in range(4):
        await cluster.sleep(6)
        assert await call(cluster, 1, "list", "queue", "size") == 1
    await cluster.sleep(12)
    assert await call(cluster, 1, "list", "queue", "size") == 0
