"""Raft's messages fit into the smallest frames that consistent structures accept."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster import LimitsConfig, Node
from cache.consistent.caller import FRAME_BYTES_MIN
from cache.errors import ConfigError
from cache.testing import TestCluster, cluster_test

SMALLEST = LimitsConfig(value_bytes_max=16_384, frame_bytes_max=FRAME_BYTES_MIN)
TOO_SMALL = LimitsConfig(value_bytes_max=16_384, frame_bytes_max=FRAME_BYTES_MIN - 1)


@cluster_test("simulated", size=1, partition_count=2, limits=TOO_SMALL)
async def test_a_call_names_a_frame_limit_that_is_too_small(cluster: TestCluster) -> None:
    with pytest.raises(ConfigError, match=r"frame_bytes_max=2097151: must be at least 2 MiB"):
        await cluster.member(0).run(lambda node: node.consistent.counter("n").add(1))


@pytest.mark.slow
@cluster_test("simulated", size=3, partition_count=2, limits=SMALLEST)
async def test_the_largest_appends_fit_into_the_smallest_frames(cluster: TestCluster) -> None:
    async def append(node: Node) -> int:
        log = node.consistent.log("events")
        await asyncio.gather(*(log.append_many([b"x" * 250_000] * 4) for _ in range(4)))
        return len((await log.read(0)).records)

    await cluster.member(0).run(lambda node: node.consistent.counter("n").add(1))
    await cluster.wait_for_voters(3)

    for index in range(3):
        assert 5 == await cluster.member(index).run(append)
