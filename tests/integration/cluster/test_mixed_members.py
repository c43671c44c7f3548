"""Members with and without the compiled core share a cluster."""

from __future__ import annotations

import asyncio
import sys

import pytest

from cache.testing import TestCluster
from cache.testing.running import run_cluster
from tests.integration.mixed import mixed_members
from tests.twins import compiled

VALUES = (7, "é", b"raw", [1.5, None])
ITEMS = {f"key-é{number}": VALUES[number % 4] for number in range(600)} | {"large": bytes(100_000)}
DELETED = [f"deleted-{number}" for number in range(20)]


async def _assert_same_everywhere(cluster: TestCluster, members: list[int]) -> None:
    await cluster.wait_for_convergence(len(members))
    assert {2} == {len(at) for at in (await cluster.key_copies("users")).values()}
    for index in members:
        users = cluster.member(index).map("users")
        assert ITEMS == await users.get_many([*ITEMS, *DELETED])
        assert [*ITEMS.values()][-50:] == await asyncio.gather(*map(users.get, [*ITEMS][-50:]))


async def _write_copy_and_crash(cluster: TestCluster) -> None:
    first, second = (cluster.member(index).map("users") for index in (0, 1))
    await first.set_many(dict.fromkeys([*ITEMS, *DELETED], 0), ttl=3600)
    await second.set_many(dict([*ITEMS.items()][100:]))
    for users, part in ((first, slice(0, 50)), (second, slice(50, 100))):
        await asyncio.gather(*(users.set(*item, ttl=3600) for item in [*ITEMS.items()][part]))
    await second.delete_many(DELETED)
    await _assert_same_everywhere(cluster, [0, 1, 2])

    await cluster.kill(2)
    await _assert_same_everywhere(cluster, [0, 1])
    await cluster.restart(2)
    await cluster.wait_for_convergence(3)
    await cluster.kill(1)
    await _assert_same_everywhere(cluster, [0, 2])


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_each_side_serves_and_copies_for_the_other() -> None:
    """Each crash leaves one member of each side, and they restore the copies from each other."""
    compiled()

    with mixed_members() as loaded:
        run_cluster(_write_copy_and_crash, world="processes", size=3, replica_count=2)

    assert [True, False, True, False] == loaded
