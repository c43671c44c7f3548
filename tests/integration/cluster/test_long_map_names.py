"""Messages fit into a small frame, although each entry and each operation in them names its map."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from cache.cluster import LimitsConfig, Node
from cache.cluster.maps.open_maps import MAP_NAME_MAX
from cache.testing import TestCluster, cluster_test, run_cluster

SMALL_FRAMES = LimitsConfig(frame_bytes_max=100_000, value_bytes_max=10_000, key_bytes_max=1000)
NAME = "\N{GRINNING FACE}" * MAP_NAME_MAX
"""The longest name, with four bytes for each character."""
KEYS = [str(number) for number in range(400)]


async def add_keys(node: Node) -> None:
    async with node.map(NAME).pipeline() as pipeline:
        for key in KEYS:
            pipeline.add(key, 1)


def test_a_full_stop_keeps_the_entries(tmp_path: Path) -> None:
    """The keys are only in the dump of the second host, which sends them to their owner."""

    async def scenario(cluster: TestCluster) -> None:
        for index in (0, 1):
            await cluster.add_member(dump_dir=str(tmp_path / str(index)))
        await cluster.wait_for_convergence()
        writer = await cluster.owner_of(0)
        await cluster.member(writer).run(add_keys)
        await asyncio.gather(*map(cluster.remove_member, (0, 1)))

        first = await cluster.restart(1 - writer)
        await cluster.restart(writer, peers=(first.address,))
        await cluster.wait_for_convergence(2, timeout=10)

        assert len(KEYS) == await first.map(NAME).size()

    run_cluster(scenario, size=0, partition_count=1, replica_count=1, limits=SMALL_FRAMES)


@pytest.mark.parametrize("writer", [0, 1])
def test_a_split_heals(writer: int) -> None:
    async def scenario(cluster: TestCluster) -> None:
        async def is_alone() -> bool:
            return [1, 1] == [len(await member.members()) for member in cluster.members]

        cluster.partition([0], [1])
        await cluster.eventually(is_alone)
        await cluster.member(writer).run(add_keys)
        await cluster.member(1 - writer).map(NAME).set_many(dict.fromkeys(range(400), 1))

        cluster.heal()
        await cluster.wait_for_convergence(2, timeout=10)

        assert [[0, 1]] * 800 == list((await cluster.key_copies(NAME)).values())

    run_cluster(scenario, size=2, partition_count=1, limits=SMALL_FRAMES)


@cluster_test("simulated", size=1, partition_count=1, limits=SMALL_FRAMES)
async def test_a_replica_with_many_maps_is_copied(cluster: TestCluster) -> None:
    names = [NAME[:-3] + key for key in KEYS]
    for name in names:
        await cluster.member(0).map(name).set("a", 1)

    await cluster.add_member()
    await cluster.wait_for_convergence(2, timeout=10)

    assert [0, 1] == await cluster.copies(names[-1], "a")


@cluster_test(
    "simulated", size=2, partition_count=1, limits=replace(SMALL_FRAMES, key_bytes_max=16)
)
async def test_clear_reaches_the_backup(cluster: TestCluster) -> None:
    await cluster.member(0).run(add_keys)

    assert len(KEYS) == await cluster.member(0).map(NAME).clear()

    assert {} == await cluster.key_copies(NAME)
