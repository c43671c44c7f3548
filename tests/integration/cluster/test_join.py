"""A join to a cluster that is in use loses nothing, and restarts no time to live."""

import asyncio
import itertools

import pytest

from cache.testing import TestCluster, cluster_test

KEYS = {f"key-{number}": number for number in range(1000)}


@cluster_test(size=2, replica_count=2)
async def test_a_join_under_load_fails_no_read(cluster: TestCluster) -> None:
    """Reads and writes go on throughout; afterwards the newcomer owns a third and reads it all."""
    await cluster.member(0).map("users").set_many(KEYS)
    stop = asyncio.Event()
    reads = 0
    written: dict[str, int] = {}

    async def read(index: int) -> None:
        nonlocal reads
        while not stop.is_set():
            key = f"key-{reads % 1000}"
            assert KEYS[key] == await cluster.member(index).map("users").get(key)
            reads += 1

    async def write() -> None:
        number = 0
        while not stop.is_set():
            await cluster.member(1).map("users").set(f"live-{number}", number)
            written[f"live-{number}"] = number
            number += 1

    async with asyncio.TaskGroup() as group:
        for task in (read(0), read(1), write()):
            group.create_task(task)
        newcomer = await cluster.add_member()
        await cluster.wait_for_convergence(3)
        stop.set()

    rows = (await newcomer.inspect("table"))["rows"]
    owned = sum(row[1][0] == newcomer.id for row in rows)
    assert reads > 0
    assert written
    assert abs(owned - len(rows) / 3) <= 1
    assert KEYS == await newcomer.map("users").get_many(KEYS)
    assert written == await newcomer.map("users").get_many(written)


@cluster_test("simulated", size=3, replica_count=2)
async def test_a_join_moves_no_more_than_its_share(cluster: TestCluster) -> None:
    """About a quarter of the copies move to a fourth member; nothing moves between the others."""
    before = (await cluster.member(0).inspect("table"))["rows"]

    newcomer = await cluster.add_member()
    await cluster.wait_for_convergence(4)

    after = (await cluster.member(0).inspect("table"))["rows"]
    arrived = [set(new[1]) - set(old[1]) for old, new in zip(before, after, strict=True)]
    copies = sum(len(row[1]) for row in after)
    assert {newcomer.id} == set().union(*arrived)
    assert abs(sum(map(len, arrived)) - copies / 4) <= 1


@cluster_test(size=3, replica_count=2)
async def test_a_time_to_live_does_not_start_anew_when_data_moves(cluster: TestCluster) -> None:
    """Copies carry what is left, not what was given."""
    users = cluster.member(0).map("users")
    for key in list(KEYS)[:50]:
        await users.set(key, 1, ttl=100)
    before = {key: await users.ttl(key) for key in list(KEYS)[:50]}

    await cluster.add_member()
    await cluster.wait_for_convergence(4)
    await cluster.remove_member(0)
    await cluster.wait_for_convergence(3)

    for key, remaining in before.items():
        left = await cluster.member(3).map("users").ttl(key)
        assert left is not None
        assert remaining is not None
        assert left < remaining + 0.25


@pytest.mark.slow
@cluster_test("simulated", size=3, replica_count=2, partition_count=4)
async def test_a_join_under_writes_ends_over_a_slow_link(cluster: TestCluster) -> None:
    """A new copy misses no write because of the way alone, and partitions are handed over to it."""
    users = cluster.member(0).map("users")
    await cluster.kill(2)
    await cluster.wait_for_convergence()
    for index in (0, 1):
        cluster.link(index, 2, latency=0.3)

    async def write(first: int) -> None:
        for number in itertools.count(first):
            await users.set(f"k{number % 200}", number)
            await cluster.sleep(0.1)

    writing = [asyncio.ensure_future(write(7 * part)) for part in range(8)]
    await cluster.restart(2)
    await cluster.wait_for_convergence(timeout=60.0)

    assert [] == [one.exception() for one in writing if one.done()]
    for one in writing:
        one.cancel()


@cluster_test("simulated", size=1, partition_count=4)
async def test_a_copy_over_a_slow_link_to_a_clock_that_is_behind_extends_no_time_to_live(cluster):
    await cluster.member(0).map("users").set_many(dict.fromkeys(range(100), 1), ttl=60)
    set_at = cluster.now()
    await cluster.add_member()
    cluster.clock(1, jump=-20.0)
    cluster.link(0, 1, latency=0.2)
    await cluster.wait_for_convergence(2)
    await cluster.kill(0)
    left = await cluster.member(1).map("users").ttl(0)
    assert 0 < left <= 60 - (cluster.now() - set_at) + 0.25


@cluster_test("simulated", size=2, partition_count=4)
async def test_a_copy_over_a_narrow_link_lets_the_leases_through(cluster):
    users = cluster.member(0).map("users")
    await users.set_many(dict.fromkeys(range(2000), bytes(1000)))
    await cluster.kill(1)
    cluster.link(0, 1, bandwidth=100_000)
    await cluster.restart(1)
    while not (await cluster.member(0).inspect("status"))["settled"]:
        began_at = cluster.now()
        await users.set("ada", 1)
        assert cluster.now() - began_at < 2
        await cluster.sleep(0.5)
    assert len(await cluster.copies("users", 1999)) == 2
