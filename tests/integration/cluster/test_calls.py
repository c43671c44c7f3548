"""Processors, pipelines, loads, locks, queries and policies, while the cluster changes."""

import asyncio

import pytest

from cache.cluster import MapPolicy
from cache.errors import BatchError, LockTimeoutError, UnknownProcessorError, WrongTypeError
from tests.integration.cluster.callers import (
    CALLERS,
    CHANGES,
    KEYS,
    Caller,
    caller_of,
    key_of,
    listed,
    make,
    simulated,
    until,
    with_database,
)


def append(entry, item):
    if item is None:
        raise LookupError("no item")
    entry.set([*(entry.value or []), item])
    return len(entry.value)


def slow_links(cluster, caller):
    for index in range(3):
        cluster.link(caller.index, index, latency=0.05)


@pytest.mark.parametrize("kind", ["lite", "client"])
@simulated(size=0)
async def test_the_owner_runs_a_processor_that_the_caller_lacks(cluster, kind):
    database, _ = await with_database(cluster)
    for member in cluster.members:
        member.node.register_processor("append", append)
    caller = await caller_of(cluster, kind, ttl=60)

    counts = await asyncio.gather(
        *(caller(lambda m: m.execute("k", "append", 1)) for _ in range(5))
    )

    assert sorted(counts) == [1, 2, 3, 4, 5]
    assert database.rows == {"k": [1] * 5}
    assert 55 < await caller(lambda m: m.ttl("k")) <= 60
    with pytest.raises(LookupError, match="no item"):
        await caller(lambda m: m.execute("k", "append", None))
    with pytest.raises(UnknownProcessorError, match="register_processor"):
        await caller(lambda m: m.execute("k", "other"))


@simulated(size=0)
async def test_a_processor_of_a_client_writes_through_the_members_store(cluster):
    database, _ = await with_database(cluster)
    database.rows["k"] = [1]
    client = await caller_of(cluster, "client")
    await client(lambda m: m.register_processor("append", append))

    assert await client(lambda m: m.execute("k", "append", 2)) == 2
    assert database.rows == {"k": [1, 2]}


@simulated()
async def test_a_pipeline_keeps_the_order_of_each_key_in_few_round_trips(cluster):
    client = await caller_of(cluster, "client")
    slow_links(cluster, client)

    async def work(m):
        batch = m.namespace("n").pipeline()
        batch.set("text", "a")
        batch.incr("text")
        steps = [(batch.set(key, 1), batch.incr(key), batch.get(key)) for key in KEYS]
        with pytest.raises(BatchError) as failure:
            async with batch:
                pass
        return failure.value.failed, [[one.result() for one in some] for some in steps]

    began_at = cluster.now()
    failed, results = await client(work)

    assert cluster.now() - began_at < 0.5
    assert results == [[True, 2, 2]] * len(KEYS)
    assert {key: type(error) for key, error in failed.items()} == {"text": WrongTypeError}


@simulated()
async def test_items_take_few_round_trips(cluster):
    client, items = await caller_of(cluster, "client"), dict.fromkeys(range(600), 1)
    await client(lambda m: m.set_many(items))
    slow_links(cluster, client)
    began_at = cluster.now()

    assert dict(await client(lambda m: listed(m.items()))) == items
    assert cluster.now() - began_at < 0.05 * len(items) / 8


@CHANGES
@simulated()
async def test_indexes_and_tags_follow_their_partitions(cluster, change):
    client, items = await caller_of(cluster, "client"), {key: {"n": len(key)} for key in KEYS}
    await client(lambda m: m.add_index("n"))
    await client(lambda m: m.set_many(items, tags=["t"]))

    await make(cluster, change)
    await client(lambda m: m.set("new", {"n": 4}))

    found = await client(lambda m: listed(m.find(n=4)))
    assert sorted(key for key, _ in found) == [*KEYS[:10], "new"]
    assert await client(lambda m: m.invalidate_tags("t")) == len(KEYS)
    assert await client(lambda m: m.size()) == 1


@simulated()
async def test_one_process_loads_and_another_takes_over_when_it_dies(cluster):
    key, runs = await key_of(cluster, 0), []

    async def factory(name):
        runs.append(name)
        await asyncio.sleep(1 if len(runs) > 1 else 600)
        return name

    client = await caller_of(cluster, "client")
    first = Caller(cluster.member(1)).start(lambda m: m.get_or_set(key, lambda: factory("first")))
    await until(cluster, lambda: runs)
    others = [
        one.start(lambda m: m.get_or_set(key, lambda: factory("next")))
        for one in (client, Caller(cluster.member(2)))
    ]
    await cluster.sleep(3)
    assert runs == ["first"]

    await cluster.kill(1)
    first.cancel()
    killed_at = cluster.now()

    assert await asyncio.gather(*others) == ["next"] * 2
    assert runs == ["first", "next"]
    assert cluster.now() - killed_at < 15


@pytest.mark.parametrize("moment", ["before", "during"])
@simulated()
async def test_a_cached_function_waits_only_its_timeout_for_each_request(cluster, moment):
    client = await caller_of(cluster, "client")

    def cut():
        cluster.partition([client.index], [0, 1, 2])

    async def work(m):
        @m.cached(ttl=60, timeout=0.1, key="square:{number}")
        async def square(number):
            if moment == "during":
                cut()
            return number * number

        if moment == "before":
            cut()
        return await square(3)

    began_at = cluster.now()
    assert await client(work) == 9
    assert cluster.now() - began_at < 0.3


@simulated()
async def test_a_cached_function_runs_on_a_side_that_may_not_serve(cluster):
    cluster.isolate(0)
    await cluster.sleep(15)

    async def work(m):
        @m.cached(ttl=60)
        async def square(number):
            return number * number

        return await square(3)

    assert await Caller(cluster.member(0))(work) == 9


@CALLERS
@CHANGES
@simulated()
async def test_a_lock_stays_held_when_its_owner_changes(cluster, kind, change):
    holder, other = await caller_of(cluster, kind), Caller(cluster.member(2))
    key, tokens, is_over = await key_of(cluster, 1), [], False

    async def hold(m):
        async with m.lock(key, lease=15) as token:
            tokens.append(token)
            while not is_over:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    holding = holder.start(hold)
    await until(cluster, lambda: tokens)
    await make(cluster, change)

    with pytest.raises(LockTimeoutError):
        await other(lambda m: m.lock(key).acquire(wait=16))
    is_over = True
    await holding
    assert await other(lambda m: m.lock(key).acquire(wait=0)) > tokens[0]


@simulated()
async def test_a_dead_holder_costs_its_lease_and_a_dead_waiter_a_second(cluster):
    key = await key_of(cluster, 0)
    holder, waiter = [await caller_of(cluster, "lite") for _ in range(2)]
    await holder(lambda m: m.lock(key, lease=3).acquire())
    began_at = cluster.now()
    waiting = waiter.start(lambda m: m.lock(key).acquire(wait=60))
    await cluster.sleep(2.9)

    await cluster.kill(holder.index)
    await cluster.kill(waiter.index)
    waiting.cancel()

    await Caller(cluster.member(0))(lambda m: m.lock(key).acquire(wait=60))
    assert 2.99 < cluster.now() - began_at < 4.1


@pytest.mark.parametrize("policy", [MapPolicy(max_entries=200), MapPolicy(max_bytes=200 * 1100)])
@simulated(size=0)
async def test_owners_evict_so_that_each_member_keeps_its_limit(cluster, policy):
    for _ in range(3):
        await cluster.add_member(maps={"m": policy})
    await cluster.wait_for_convergence()
    client = await caller_of(cluster, "client")

    for first in range(0, 1000, 50):
        await client(lambda m, at=first: m.set_many(dict.fromkeys(range(at, at + 50), bytes(1000))))
        await cluster.sleep(0.1)
    await cluster.sleep(3)

    stats = [await Caller(one)(lambda m: m.stats()) for one in cluster.members]
    for one in stats:
        share = one.entries / 200 if policy.max_entries == 200 else one.bytes / policy.max_bytes
        assert 0.5 < share <= 1.25
        assert one.evictions
    assert {len(holders) for holders in (await cluster.key_copies("m")).values()} == {2}


@CHANGES
@simulated(maps={"m": MapPolicy(ttl=100, max_idle=16)})
async def test_the_policy_of_the_members_holds_for_a_client(cluster, change):
    client = await caller_of(cluster, "client")
    await client(lambda m: m.set_many(dict.fromkeys(KEYS, 1)))
    assert 99 < await client(lambda m: m.ttl(KEYS[0])) <= 100

    for number in range(6):
        await (make(cluster, change) if number == 2 else cluster.sleep(5))
        assert len(await client(lambda m: m.get_many(KEYS[:20]))) == 20

    assert sorted(await client(lambda m: listed(m.scan()))) == sorted(KEYS[:20])
