"""A database behind a map of a cluster, for callers with its `MapStore` and without."""

import asyncio

import pytest

from cache.cluster import StoreConfig
from cache.errors import CacheError, ConfigError, IndeterminateError, StoreError
from cache.testing import RecordingStore
from tests.integration.cluster.callers import (
    CALLERS,
    CHANGES,
    KEYS,
    Caller,
    caller_of,
    key_of,
    make,
    simulated,
    until,
    with_database,
)

MODES = pytest.mark.parametrize("write", ["through", "behind"])


@CALLERS
@simulated(size=0)
async def test_every_caller_reads_through(cluster, kind):
    database, _ = await with_database(cluster, write=None)
    database.rows |= dict.fromkeys([*KEYS, "a", "b", "c", "d", "e", "f"], 7)
    caller = await caller_of(cluster, kind)

    assert await caller(lambda m: m.get_many([*KEYS, "absent"])) == dict.fromkeys(KEYS, 7)
    assert len(database.loads) == 1
    assert await caller(lambda m: m.get("a")) == 7
    assert (await caller(lambda m: m.get_entry("b"))).value == 7
    assert await caller(lambda m: m.incr("c")) == 8
    assert await caller(lambda m: m.touch("d", 5))
    assert not await caller(lambda m: m.add("e", 1))
    assert await caller(lambda m: m.get_or_set("f", lambda: 1, ttl=9)) == 7
    assert 8 < await caller(lambda m: m.ttl("f")) <= 9
    assert await caller(lambda m: m.get_or_set("absent", lambda: 1)) == 1
    assert not database.writes
    database.is_down = True
    with pytest.raises(StoreError, match="down"):
        await caller(lambda m: m.get("other"))


@simulated(size=0)
async def test_concurrent_misses_of_all_processes_share_a_query(cluster):
    database, _ = await with_database(cluster)
    database.rows["k"], database.before = 1, 0.3
    callers = [*map(Caller, cluster.members), await caller_of(cluster, "client")]

    assert await asyncio.gather(*(one(lambda m: m.get("k")) for one in callers * 2)) == [1] * 8
    assert database.loads == [["k"]]


@CALLERS
@MODES
@simulated(size=0)
async def test_every_write_of_every_caller_reaches_the_database(cluster, kind, write):
    database, _ = await with_database(cluster, write=write)
    database.rows |= {"count": 5, "gone": 1}
    caller = await caller_of(cluster, kind)

    async def work(m):
        await m.set_many({"a": 1, "b": 2})
        async with m.pipeline() as batch:
            batch.set("c", 3)
            count = batch.incr("count")
        return count.result(), await m.pop("gone"), await m.delete_many(["b"])

    assert await caller(work) == (6, 1, 1)
    await cluster.sleep(2 * (write == "behind"))
    assert database.rows == {"a": 1, "c": 3, "count": 6}


@CALLERS
@simulated(size=0)
async def test_a_write_that_the_database_rejects_is_not_applied(cluster, kind):
    database, _ = await with_database(cluster)
    caller = await caller_of(cluster, kind)
    await caller(lambda m: m.set("k", 1))
    database.is_down = True

    with pytest.raises(StoreError):
        await caller(lambda m: m.set("k", 2))

    assert await caller(lambda m: m.get("k")) == 1


@simulated()
async def test_no_owner_lets_a_client_write_past_a_database(cluster):
    """The client's routes are older than the one member with the store, which owns nothing."""
    client, database = await caller_of(cluster, "client"), RecordingStore()
    await cluster.add_member(data=False, stores={"m": StoreConfig(store=database)})
    await cluster.wait_for_convergence()

    await client(lambda m: m.set("k", 1))

    assert database.rows == {"k": 1}


@simulated(size=0)
async def test_a_process_that_only_reads_a_written_database_is_refused(cluster):
    database, _ = await with_database(cluster)
    stores = {"m": StoreConfig(store=database, write=None)}
    reader = Caller(await cluster.add_member(stores=stores))
    await cluster.wait_for_convergence()

    for key in KEYS[:8]:
        with pytest.raises(ConfigError, match="writes to a database"):
            await reader(lambda m, key=key: m.set(key, 1))


@CHANGES
@MODES
@pytest.mark.parametrize("kind", ["member", "client"])
@simulated(size=0)
async def test_each_increment_counts_once_while_owners_change(cluster, kind, write, change):
    database, stores = await with_database(cluster, write=write)
    database.before = database.after = 0.02
    caller, is_over = await caller_of(cluster, kind), False

    async def count(m, key):
        sure = doubtful = 0
        while not is_over:
            try:
                await m.incr(key)
                sure += 1
            except IndeterminateError:
                doubtful += 1
            except CacheError:
                pass
            await asyncio.sleep(0.05)
        return sure, doubtful

    keys = [await key_of(cluster, index) for index in range(3)]
    tasks = [caller.start(lambda m, key=key: count(m, key)) for key in keys]
    await cluster.sleep(0.5)
    await make(cluster, change, stores=stores)
    await cluster.sleep(1)
    is_over = True
    counts = await asyncio.gather(*tasks)
    await cluster.sleep(12)

    assert await caller(lambda m: m.get_many(keys)) == database.rows
    for key, (sure, doubtful) in zip(keys, counts, strict=True):
        assert 0 < sure <= database.rows[key] <= sure + doubtful


@simulated(size=0)
async def test_others_finish_the_write_of_a_dead_member_and_its_client_does_not_repeat_it(cluster):
    database, _ = await with_database(cluster)
    client, key = await caller_of(cluster, "client"), await key_of(cluster, 1)
    database.after = 1.0
    write = client.start(lambda m: m.incr(key))
    await until(cluster, lambda: database.writes)

    await cluster.kill(1)

    with pytest.raises(IndeterminateError):
        await write
    await until(cluster, lambda: len(database.writes) == 2)
    await cluster.sleep(1.5)
    assert database.writes == [{key: 1}] * 2
    assert await client(lambda m: m.incr(key)) == 2


@simulated(size=0)
async def test_queued_writes_outlast_an_outage_of_the_database_and_their_writer(cluster):
    database, _ = await with_database(cluster, write="behind", backoff_max=2)
    database.is_down = True
    await Caller(cluster.member(1))(lambda m: m.set_many(dict.fromkeys(KEYS, 1)))
    await cluster.sleep(3)

    await make(cluster, "kill")
    database.is_down = False

    await until(cluster, lambda: database.rows == dict.fromkeys(KEYS, 1))


@simulated(size=0, replica_count=1)
async def test_a_member_hands_on_the_queue_of_partitions_that_began_empty_without_it(cluster):
    database, _ = await with_database(cluster, write="behind", delay=600)
    key = await key_of(cluster, 1)
    caller = Caller(cluster.member(0))
    await caller(lambda m: m.set(key, 1))

    await cluster.pause(1)
    await cluster.sleep(45)
    assert await caller(lambda m: m.get(key)) is None
    await cluster.resume(1)

    await until(cluster, lambda: database.rows == {key: 1})
    assert await caller(lambda m: m.get(key)) == 1
