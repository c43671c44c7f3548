"""The retry of an operation does not overtake its first attempt, which came in a pipeline or batch."""

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from cache.cluster import DistributedMap
from cache.testing import TestCluster, run_cluster


async def _replace(users: DistributedMap[str]) -> int:
    async with users.pipeline() as batch:
        replaced = batch.replace("ada", "replaced")
    return replaced.result()


async def _delete_many(users: DistributedMap[str]) -> int:
    return await users.delete_many(["ada"])


@pytest.mark.parametrize("write", [_replace, _delete_many])
def test_a_write_that_reports_no_effect_spares_a_later_one(
    write: Callable[[DistributedMap[str]], Coroutine[None, None, int]],
) -> None:
    """The paused owner receives the first attempt, its retry and a `set` in one iteration of its loop."""

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client(operation_timeout=1)
        users = client.map("users")
        await users.get("ada")
        await cluster.pause(0)
        writing = asyncio.ensure_future(client.run(lambda one: write(one.map("users"))))
        await cluster.sleep(0.65)
        setting = asyncio.ensure_future(users.set("ada", "set"))
        await cluster.sleep(0.05)

        await cluster.resume(0)

        assert not await writing
        await setting
        assert "set" == await users.get("ada")

    run_cluster(scenario, size=1, partition_count=1)
