"""An open fault: a new owner does not fetch the operation records of evicted keys."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster import MapPolicy, StoreConfig
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import replicas_of_first

pytestmark = pytest.mark.sim

OPEN_FAULT = pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="records travel only with the entries of their keys"
)


@pytest.mark.parametrize("max_entries", [1000, pytest.param(100, marks=OPEN_FAULT)])
def test_an_increment_counts_once_if_only_the_second_backup_has_it(max_entries: int) -> None:
    rows = RecordingStore(compares=True)
    rows.rows.update(dict.fromkeys(("sum", *range(200)), 100))

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, _ = map(cluster.member, replicas_of_first(cluster))
        await lagging.map("users").get(0)
        cluster.cut(owner.index, lagging.index)
        counting = asyncio.ensure_future(lagging.map("users").incr("sum"))
        await cluster.sleep(0.04)
        evicting = asyncio.ensure_future(owner.map("users").get_many(list(range(200))))
        await cluster.sleep(0.02)

        await cluster.kill(owner.index)
        cluster.set_cuts([])
        await asyncio.gather(evicting, return_exceptions=True)

        assert 101 == await counting

    run_cluster(
        scenario,
        size=3,
        replica_count=3,
        partition_count=1,
        maps={"users": MapPolicy(max_entries=max_entries)},
        stores={"users": StoreConfig(store=rows, write="behind")},
    )
