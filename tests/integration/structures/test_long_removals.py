"""`clear` and `invalidate_tags` outlast `operation_timeout` while they make progress."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster import StoreConfig
from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.maps import removals
from cache.errors import IndeterminateError
from cache.testing import RecordingStore, TestCluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

ITEMS = dict.fromkeys(range(600), 1)


@pytest.mark.parametrize("fault", ["none", "kill", "remove_member"])
@pytest.mark.parametrize("by_tag", [False, True])
def test_a_removal_in_many_requests_counts_each_key_once(
    fault: str, monkeypatch: pytest.MonkeyPatch, *, by_tag: bool
) -> None:
    monkeypatch.setattr(removals, "REQUEST_KEYS", 1)

    async def scenario(cluster: TestCluster) -> None:
        caller = await cluster.add_member(data=False)
        users = caller.node.map("users")
        await caller.run(lambda _: users.set_many(ITEMS, tags=["all"]))
        for index in range(3):
            cluster.link(caller.index, index, latency=0.1)
        began_at = cluster.now()
        removing = asyncio.ensure_future(
            caller.run(
                lambda _: users.invalidate_tags("all") if by_tag else users.clear(delete_rows=True)
            )
        )
        await cluster.sleep(1.0)
        if fault != "none":
            await getattr(cluster, fault)(1)

        assert len(ITEMS) == await removing
        assert cluster.now() - began_at > caller.node.config.operation_timeout
        assert {} == await caller.map("users").get_many(ITEMS)

    run_cluster(scenario, size=3, partition_count=256)


def test_a_clear_through_a_slow_store_runs_as_long_as_owners_recognise_a_retry() -> None:
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(ITEMS)
        rows.before, began_at = 1.1, cluster.now()

        with pytest.raises(IndeterminateError, match=r"gave up after 60 s.* Call it again"):
            await users.clear(delete_rows=True)

        assert pytest.approx(OPERATION_TIMEOUT_MAX, abs=0.1) == cluster.now() - began_at
        assert rows.rows
        await users.clear(delete_rows=True)
        assert {} == rows.rows

    run_cluster(scenario, size=1, partition_count=64, stores={"users": StoreConfig(store=rows)})
