"""A worker is blocked in the middle of its calls. Its substitute changes the same keys, and then stops.

The substitute's tables end with it, so only its dump shows that the worker was replaced.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cache.cluster import Node
from cache.testing import TestCluster
from tests.simulations.reloads.blocked import RECOVERY_SECONDS, run_on_workers

KEYS = range(12)

pytestmark = [
    pytest.mark.sim,
    pytest.mark.slow,
    pytest.mark.parametrize("ending", ["stops", "stays", "blocks, then stops"]),
    pytest.mark.parametrize(
        "workers", [(0, 1), (1, 0), (0, 1, 2), (1, 0, 2), (2, 1, 0)], ids=str
    ),  # The first one calls, the last one is the substitute, and each has all keys.
]


async def block(cluster: TestCluster, workers: tuple[int, ...]) -> None:
    for index in workers[:-1]:
        await cluster.pause(index)


async def unblock(cluster: TestCluster, workers: tuple[int, ...], ending: str) -> None:
    *blocked, substitute = workers
    if ending == "stops":
        await cluster.remove_member(substitute)
    elif ending != "stays":
        await cluster.pause(substitute)
    for index in blocked:
        await cluster.resume(index)
    if ending == "blocks, then stops":
        await cluster.sleep(7.0)
        await asyncio.gather(cluster.remove_member(substitute), cluster.resume(substitute))
    await cluster.sleep(RECOVERY_SECONDS)


@pytest.mark.parametrize("turns", [1, 2])
def test_pending_increments_follow_those_of_the_substitute(
    tmp_path: Path, workers: tuple[int, ...], ending: str, turns: int
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        async def count_and_block(node: Node) -> list[int]:
            sums = asyncio.gather(*map(node.map("shop").incr, KEYS))
            for _ in range(turns):  # After one turn, the writes are applied but not sent.
                await asyncio.sleep(0)
            await block(cluster, workers)
            return await sums

        caller, substitute = cluster.member(workers[0]), cluster.member(workers[-1])
        ours = asyncio.create_task(caller.run(count_and_block))
        await cluster.sleep(0.1)
        theirs = await asyncio.gather(*map(substitute.map("shop").incr, KEYS))
        await unblock(cluster, workers, ending)

        assert [{1, 2}] * len(KEYS) == [set(pair) for pair in zip(await ours, theirs, strict=True)]
        assert dict.fromkeys(KEYS, 2) == await caller.map("shop").get_many(list(KEYS))

    run_on_workers(scenario, tmp_path, len(workers), operation_timeout=20.0)


@pytest.mark.parametrize("is_applied", [False, True], ids=["querying", "applied but not sent"])
def test_a_load_is_not_stored_after_the_substitute_has_deleted_its_key(
    tmp_path: Path, workers: tuple[int, ...], ending: str, *, is_applied: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        row, has_response = "old", asyncio.Event()

        async def query() -> str:
            found = row
            await has_response.wait()
            return found

        async def load(node: Node) -> object:
            return await asyncio.gather(*(node.map("shop").get_or_set(key, query) for key in KEYS))

        async def load_and_block(node: Node) -> None:
            running = asyncio.create_task(load(node))
            await cluster.sleep(0.1)
            has_response.set()
            while is_applied and not node.stats().entries:  # noqa: ASYNC110  # One turn at a time.
                await asyncio.sleep(0)
            await block(cluster, workers)
            await running

        caller, substitute = cluster.member(workers[0]), cluster.member(workers[-1])
        loads = asyncio.create_task(caller.run(load_and_block))
        await cluster.sleep(0.2)
        row = "new"
        await substitute.map("shop").delete_many(list(KEYS))
        await unblock(cluster, workers, ending)
        await loads

        assert ["new"] * len(KEYS) == await caller.run(load)

    run_on_workers(scenario, tmp_path, len(workers), operation_timeout=20.0)
