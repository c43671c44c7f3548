"""A write to a map with a store carries more than its value, and must still fit into one frame."""

from __future__ import annotations

import asyncio
from typing import Final

import pytest

from cache.cluster import LimitsConfig, StoreConfig
from cache.errors import IndeterminateError, StoreError
from cache.testing import RecordingStore, TestCluster, run_cluster

pytestmark = pytest.mark.sim

LIMITS: Final = LimitsConfig(value_bytes_max=2**20, frame_bytes_max=2**20 + 2**18)

LARGE: Final = 700_000
"""Bytes of a value that fits into a frame once, but not twice."""


def test_write_behind_rejects_a_value_that_does_not_fit_beside_its_queue_entry() -> None:
    async def scenario(cluster: TestCluster) -> None:
        users, fitting = (await cluster.client()).map("users"), bytes(600_000)
        await users.set("ada", fitting)

        with pytest.raises(StoreError, match=r"'users'.*limits\.frame_bytes_max"):
            await users.set("ada", bytes(LARGE))

        assert fitting == await users.get("ada")

    stores = {"users": StoreConfig(store=RecordingStore(), write="behind")}
    run_cluster(scenario, size=2, partition_count=1, limits=LIMITS, stores=stores)


def test_a_write_through_with_a_large_value_and_a_large_result_runs_once() -> None:
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client()
        await client.map("users").set("ada", b"a" * LARGE)
        rows.after = 1.0
        swap = client.run(lambda one: one.map("users").get_and_set("ada", b"b" * LARGE))
        swapping = asyncio.ensure_future(swap)
        await cluster.sleep(0.5)
        version = rows.versions["ada"]

        await cluster.kill(await cluster.owner_of(0))

        with pytest.raises(IndeterminateError, match="already run"):
            await swapping
        assert version == rows.versions["ada"]

    stores = {"users": StoreConfig(store=rows)}
    run_cluster(scenario, size=2, partition_count=1, limits=LIMITS, stores=stores)
