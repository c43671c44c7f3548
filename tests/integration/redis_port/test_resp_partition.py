"""A Redis database is one partition, which may be far larger than the others."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from cache.cluster import LimitsConfig
from cache.testing import TestCluster, cluster_test, run_cluster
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
