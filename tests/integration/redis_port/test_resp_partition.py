"""A Redis database is one partition, which may be far larger than the others."""

from __future__ import annotations

import asyncio
import math
from random import Random

import pytest
from xxhash import xxh3_64_intdigest

from cache.cluster import LimitsConfig, Node
from cache.store.addresses import partition_of
from cache.store.changes import EntryChange
from cache.testing import TestCluster, cluster_test, run_cluster
from cache.values.codec import encode_key, encode_value
from tests.integration.redis_port.test_resp_transactions import Session, roles
from tests.support.inside import node_of, run_on

LIMIT = 16 << 20
VALUE = "x" * 3000


async def fill(cluster: TestCluster, name: str, count: int) -> None:
    target = node_of(cluster, 0).map(name)
    for first in range(0, count, 100):
        some = dict.fromkeys(map(str, range(first, first + 100)), VALUE.encode())
        await run_on(cluster, 0, lambda some=some: target.set_many(some))
        await cluster.sleep(0.2)


async def held_bytes(cluster: TestCluster, index: int) -> int:
    async def read() -> int:
        return node_of(cluster, index).stats().bytes

    return await run_on(cluster, index, read)


@cluster_test("simulated", size=3, limits=LimitsConfig(memory_bytes_max=LIMIT), partition_count=32)
async def test_a_database_may_take_most_of_the_limit_and_no_holder_exceeds_that(
    cluster: TestCluster,
) -> None:
    """An equal share would be half the limit for all that a member owns."""
    await fill(cluster, "resp:0", 2000)
    assert 2000 == await Session(cluster, 1).ask("DBSIZE")

    await fill(cluster, "pages", 6000)

    assert max([await held_bytes(cluster, index) for index in range(3)]) < 1.1 * LIMIT


@cluster_test("simulated", size=3, limits=LimitsConfig(memory_bytes_max=LIMIT), partition_count=32)
async def test_members_that_get_no_writes_make_room_for_a_database(cluster: TestCluster) -> None:
    await fill(cluster, "pages", 6000)

    await fill(cluster, "resp:0", 2000)
    await cluster.sleep(5)

    assert 1900 < await Session(cluster, 1).ask("DBSIZE")
    assert max([await held_bytes(cluster, index) for index in range(3)]) < 1.1 * LIMIT


@pytest.mark.sim
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, 8))]
)
def test_a_database_is_copied_while_it_serves(seed: int) -> None:
    """The backup returns with keys that are gone, and with a log that no longer reaches it."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, _ = await roles(cluster)
        session, rng, model = Session(cluster, owner), Random(seed), {}

        async def change(count: int) -> None:
            for _ in range(count):
                keys = [f"k{rng.randrange(3000)}" for _ in range(20)]
                value = str(rng.randrange(100))
                added = " ".join(f"{key} {value}" for key in keys[5:])
                await session.ask(f"MULTI; DEL {' '.join(keys[:5])}; MSET {added}; EXEC")
                for key in keys[:5]:
                    model.pop(key, None)
                model.update(dict.fromkeys(keys[5:], value.encode()))
                await cluster.sleep(0.004)

        await change(100)
        await cluster.kill(backup)
        if seed % 2:
            await session.ask("FLUSHDB")
            model.clear()
        else:
            await change(50)
        await asyncio.gather(cluster.restart(backup), change(200))
        await cluster.wait_for_convergence()
        await cluster.kill(last := (await roles(cluster))[0])
        model["t"] = b"0"

        session = Session(cluster, (last + 1) % 3)
        keys = sorted(key.decode() for key in await session.ask("KEYS *"))
        assert model == dict(zip(keys, await session.ask(f"MGET {' '.join(keys)}"), strict=True))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cache.cluster.replication.replicas.DATABASE_LOG_BYTES", 0)
        patch.setattr("cache.cluster.replication.replicas.LOG_BYTES", 0)
        run_cluster(scenario, size=3, partition_count=8, seed=seed, data_dir="/data")


@pytest.mark.sim
@pytest.mark.parametrize(("count", "fits"), [(500, True), (1300, True), (3000, False)])
def test_a_spread_database_is_gathered_whole_or_refused(count: int, fits: bool) -> None:
    """The keys get the addresses that c91d1159 gave them."""
    seed, value = xxh3_64_intdigest(b"resp:0"), encode_value(VALUE.encode())
    keys = [encode_key(str(number)) for number in range(count)]
    rows = [
        EntryChange("resp:0", key, xxh3_64_intdigest(key, seed) >> 20, value, math.inf, math.inf, 1)
        for key in keys
    ]

    async def spread(node: Node) -> None:
        services = node._part.services
        held = node.partition_table().held_by(node.id)
        services.replication.replicas.take(
            one for one in rows if partition_of(one.spot, 32) in held
        )
        services.gathering._survey()  # A start does this only for a store with files.

    async def scenario(cluster: TestCluster) -> None:
        for index in range(3):
            await cluster.member(index).run(spread)
        await cluster.sleep(15)

        size = await Session(cluster, 1).ask("DBSIZE")
        overview = await cluster.member(0).run(lambda node: node._part.observer().overview())

        titles = [one["title"] for one in overview["problems"]]
        if fits:
            assert (count, []) == (size, titles)
        else:
            assert "memory_bytes_max=" in size.text
            assert "The Redis databases do not fit." in titles

    run_cluster(scenario, size=3, partition_count=32, limits=LimitsConfig(memory_bytes_max=LIMIT))


@cluster_test(
    "simulated", size=1, limits=LimitsConfig(memory_bytes_max=2 * LIMIT), partition_count=1
)
async def test_a_database_that_fills_its_smallest_holder_refuses_more(cluster: TestCluster) -> None:
    await cluster.add_member(limits=LimitsConfig(memory_bytes_max=LIMIT))
    await cluster.wait_for_convergence()
    session, count = Session(cluster, 0), 0
    while b"OK" == (
        reply := await session.ask("MSET" + "".join(f" {count + n} {VALUE}" for n in range(20)))
    ):
        count += 20
        await cluster.sleep(0.1)

    assert reply.text.startswith("OOM")
    assert 1500 < count == await session.ask("DBSIZE")
    assert await held_bytes(cluster, 1) < LIMIT
