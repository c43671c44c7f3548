"""A dump stays valid across restarts and stalls, and restores no key that was deleted meanwhile."""

from __future__ import annotations

import asyncio
from itertools import product
from pathlib import Path
from typing import Final

import pytest

from cache.errors import UnavailableError
from cache.testing import TestCluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LIFETIME: Final = 100.0
KEYS: Final = dict.fromkeys(range(40), 1)


@pytest.mark.parametrize(("runs", "has_peers"), list(product([(5,), (55, 55)], [True, False])))
def test_a_late_host_restores_no_deleted_key_after_restarts(
    tmp_path: Path, runs: tuple[int, ...], *, has_peers: bool
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        for index in range(2):
            await cluster.add_member(dump_dir=str(tmp_path / str(index)))
        await cluster.wait_for_convergence()
        both = tuple(one.address for one in cluster.members)
        await cluster.remove_member(0)
        await cluster.member(1).map("shop").set_many(KEYS)
        await cluster.remove_member(1)
        for seconds in runs:
            await cluster.restart(0, peers=both if has_peers else ())
            await cluster.sleep(seconds)
            await cluster.remove_member(0)
        await cluster.restart(0, peers=both if has_peers else ())
        shop = cluster.member(0).map("shop")

        assert 0 == await shop.delete_many(range(20))
        await cluster.restart(1, peers=both)
        await cluster.wait_for_convergence()

        assert dict.fromkeys(range(20, 40), 1) == await shop.get_many(KEYS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("then", ["serves", "closes", "is joined", "pauses again"])
@pytest.mark.parametrize("gap", [LIFETIME - 20, LIFETIME, 3 * LIFETIME])
def test_a_long_pause_does_not_outlive_the_dump_of_a_sibling(
    tmp_path: Path, gap: float, then: str
) -> None:
    """Nobody has served since that dump, so it has the latest writes and deletes."""

    async def scenario(cluster: TestCluster) -> None:
        for _ in range(2):
            await cluster.add_member(dump_dir=str(tmp_path))
        await cluster.wait_for_convergence()
        shop = cluster.member(1).map("shop")
        await shop.set_many({0: 0, -1: 0})
        await cluster.pause(0)
        await cluster.sleep(10.0)
        await shop.set_many(KEYS)
        await shop.delete(-1)
        await cluster.remove_member(1)
        await cluster.sleep(gap)

        await cluster.resume(0)
        if then == "closes":
            await cluster.remove_member(0)
        if then == "pauses again":
            await cluster.sleep(0.01)
            await cluster.pause(0)
            await cluster.sleep(LIFETIME + 5)
            await cluster.resume(0)
        elif then != "serves":
            await cluster.restart(1)
        await cluster.sleep(40.0)

        assert KEYS == await cluster.members[0].map("shop").get_many([*KEYS, -1])

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("gap", [10.0, 2 * LIFETIME])
def test_deletes_after_a_pause_outlast_the_dump_of_a_host_that_left_during_it(
    tmp_path: Path, gap: float
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        for index in range(2):
            await cluster.add_member(dump_dir=str(tmp_path / str(index)))
        both = tuple(one.address for one in cluster.members)
        await cluster.sleep(2 * LIFETIME)
        await cluster.pause(0)
        await cluster.sleep(10.0)
        await cluster.member(1).map("shop").set_many(KEYS)
        await cluster.remove_member(1)
        await cluster.sleep(gap)
        await cluster.resume(0)
        await cluster.sleep(40.0)
        shop = cluster.member(0).map("shop")

        await shop.delete_many(range(20))
        await cluster.restart(1, peers=both)
        await cluster.wait_for_convergence()

        assert dict.fromkeys(range(20, 40), 1) == await shop.get_many(KEYS)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=LIFETIME)


async def stop_hosts(cluster: TestCluster, folder: Path, count: int = 2) -> tuple[str, ...]:
    """Fill hosts with `KEYS`, stop them together, and return their addresses."""
    for index in range(count):
        await cluster.add_member(dump_dir=str(folder / str(index)))
    await cluster.wait_for_convergence()
    peers = tuple(one.address for one in cluster.members)
    await cluster.member(0).map("shop").set_many(KEYS)
    await asyncio.gather(*map(cluster.remove_member, range(count)))
    return peers


def test_a_host_with_an_old_dump_does_not_start_beside_a_hung_one(tmp_path: Path) -> None:
    """The hung host has run since, so the dump could restore keys that it has deleted."""

    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_hosts(cluster, tmp_path)
        await cluster.restart(1, peers=peers)
        await cluster.sleep(LIFETIME)
        await cluster.pause(1)

        with pytest.raises(UnavailableError, match="none admitted"):
            await cluster.restart(0, peers=peers)
        await cluster.resume(1)

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=LIFETIME)


@pytest.mark.parametrize("stop", ["together", "in turn"])
@pytest.mark.parametrize("healthy_count", [1, 2])
def test_hosts_restart_beside_a_hung_one_that_they_have_replaced(
    tmp_path: Path, healthy_count: int, stop: str
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        healthy = range(healthy_count)
        for index in range(healthy_count + 1):
            await cluster.add_member(dump_dir=str(tmp_path / str(index)))
        await cluster.wait_for_convergence()
        peers = tuple(one.address for one in cluster.members)
        await cluster.member(0).map("shop").set_many(KEYS)
        await cluster.pause(healthy_count)
        await cluster.sleep(LIFETIME / 4)
        await cluster.member(0).map("shop").delete(0)

        for _ in range(2):
            for group in [healthy] if stop == "together" else [[one] for one in healthy]:
                await asyncio.gather(*map(cluster.remove_member, group))
            await asyncio.gather(*(cluster.restart(index, peers=peers) for index in healthy))
            assert KEYS.keys() - {0} == (await cluster.member(0).map("shop").get_many(KEYS)).keys()

        await cluster.resume(healthy_count)
        await cluster.wait_for_convergence()
        found = await cluster.member(healthy_count).map("shop").get_many(KEYS)
        assert KEYS.keys() - {0} == found.keys()

    run_cluster(scenario, size=0, partition_count=16, tombstone_lifetime=2 * LIFETIME)


@pytest.mark.parametrize("absent_count", [0, 1])
def test_a_host_that_has_handed_everything_over_does_not_start_beside_a_hung_one(
    tmp_path: Path, absent_count: int
) -> None:
    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_hosts(cluster, tmp_path, 2 + absent_count)
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))
        await cluster.wait_for_convergence()
        await cluster.remove_member(0)
        await cluster.pause(1)

        with pytest.raises(UnavailableError, match="none admitted"):
            await cluster.restart(0, peers=peers)
        await cluster.resume(1)

    run_cluster(scenario, size=0, partition_count=16)


def test_deletes_of_absent_keys_use_no_memory_after_a_complete_restart(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        peers = await stop_hosts(cluster, tmp_path)
        await asyncio.gather(*(cluster.restart(index, peers=peers) for index in range(2)))
        await cluster.wait_for_convergence()

        await cluster.member(0).map("shop").delete_many(range(100, 200))

        replicas = cluster.member(0).node._services.replication.replicas.values()
        assert len(KEYS) == sum(one.entry_count for one in replicas)

    run_cluster(scenario, size=0, partition_count=16)
