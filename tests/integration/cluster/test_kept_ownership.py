"""An owner can keep its partitions in a merge, although another member owned them in between.

The larger side of a split does so. An owner that pauses together with the coordinator can do so, too.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

import pytest

from cache import Loaded
from cache.cluster import MapPolicy, MapStore, StoreConfig
from cache.keys import Key
from cache.testing import TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of, run_on

KEYS: Final = range(24)
APART: Final = 2
"""The member that is cut off, and owns every partition on its side."""


@cluster_test(
    "simulated",
    size=3,
    replica_count=3,
    partition_count=8,
    maps={"sessions": MapPolicy(max_idle=30)},
)
async def test_an_owner_expires_nothing_that_was_read_at_its_substitute(
    cluster: TestCluster,
) -> None:
    sessions = cluster.member(APART).map("sessions")
    await sessions.set_many(dict.fromkeys(KEYS, 1))
    over_at = cluster.now() + 30
    cluster.isolate(APART)
    await cluster.sleep(15)
    assert len(KEYS) == len(await sessions.get_many(KEYS))

    cluster.heal()
    await cluster.wait_for_convergence(3)
    await cluster.sleep(over_at + 5 - cluster.now())

    assert len(KEYS) == len(await sessions.get_many(KEYS))


class SlowRows(MapStore):
    """A database that reads its one value at once, and withholds the old one until `release`."""

    def __init__(self) -> None:
        self.value = "old"
        self._withheld: list[asyncio.Future[None]] = []

    async def load(self, key: Key) -> Loaded[str]:
        value = self.value
        if value == "old":
            self._withheld.append(asyncio.get_running_loop().create_future())
            await self._withheld[-1]
        return Loaded(value, tags=("rows",))

    def release(self) -> None:
        """Let the withheld loads return, each on the loop of its member."""
        for one in self._withheld:
            one.get_loop().call_soon_threadsafe(one.set_result, None)


@pytest.mark.sim
@pytest.mark.parametrize("name", ["computed", "stored"])
def test_an_owner_stores_no_load_that_was_invalidated_at_its_substitute(name: str) -> None:
    rows = SlowRows()

    async def scenario(cluster: TestCluster) -> None:
        here, apart = (node_of(cluster, index).map(name) for index in (0, APART))

        async def load(key: int) -> None:
            await (
                here.get(key) if name == "stored" else here.get_or_set(key, partial(rows.load, key))
            )

        loads = asyncio.gather(*(run_on(cluster, 0, partial(load, key)) for key in KEYS))
        await cluster.sleep(0.5)
        cluster.isolate(APART)
        await cluster.sleep(8)
        rows.value = "new"
        await run_on(cluster, APART, partial(apart.invalidate_tags, "rows"))

        cluster.heal()
        await cluster.wait_for_convergence(3)
        rows.release()
        await loads

        assert {"new"} == set((await cluster.member(0).map(name).get_many(KEYS)).values())

    stores = {"stored": StoreConfig(store=rows, write=None, timeout=30.0)}
    run_cluster(scenario, partition_count=8, operation_timeout=30.0, stores=stores)
