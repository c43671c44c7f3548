"""An increment is retried on an owner that has to load the row, and lacks the first attempt's record."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cache.cluster import Node, StoreConfig
from cache.errors import IndeterminateError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import replicas_of_first

pytestmark = [pytest.mark.sim, pytest.mark.parametrize("write", ["through", "behind"])]

Mode = Any  # Any: a value of `StoreConfig.write`


def _roles(cluster: TestCluster) -> tuple[int, int, int]:
    """Return the owner, the backup and the third member."""
    owner, backup = replicas_of_first(cluster)
    return owner, backup, ({0, 1, 2} - {owner, backup}).pop()


def _settings(rows: RecordingStore, write: Mode) -> dict[str, Any]:  # Any: fields of the config
    stores = {"users": StoreConfig(store=rows, write=write, delay=0.1)}
    return {"size": 3, "partition_count": 1, "operation_timeout": 15.0, "stores": stores}


async def _increment(node: Node) -> None:
    await node.map("users").incr("ada")


async def _increment_in_pipeline(node: Node) -> None:
    async with node.map("users").pipeline() as pipeline:
        pipeline.incr("ada")


@pytest.mark.parametrize("isolated", ["owner", "backup"])
def test_an_increment_counts_once_if_its_owner_drops_the_backup(write: Mode, isolated: str) -> None:
    rows = RecordingStore(compares=True)
    rows.rows["ada"], rows.before = 100, 0.02

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, caller = _roles(cluster)
        counting = asyncio.ensure_future(cluster.member(caller).map("users").incr("ada"))
        await cluster.sleep(0.01)
        cluster.isolate(owner if isolated == "owner" else backup)

        assert 101 == await counting
        await cluster.sleep(16.0)
        assert 101 == rows.rows["ada"]
        cluster.heal()

    run_cluster(scenario, **_settings(rows, write))


@pytest.mark.parametrize("increment", [_increment, _increment_in_pipeline])
def test_a_retry_reports_an_unknown_outcome_if_all_replicas_are_lost(
    write: Mode,
    increment: Any,  # Any: one of the functions above
) -> None:
    rows = RecordingStore(compares=True)
    rows.rows["ada"] = 100

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, caller = _roles(cluster)
        users = cluster.member(caller).map("users")
        assert 100 == await users.get("ada")
        cluster.cut(owner, caller)
        counting = asyncio.ensure_future(cluster.member(caller).run(increment))
        await cluster.sleep(0.4)
        await asyncio.gather(cluster.kill(owner), cluster.kill(backup))

        with pytest.raises(IndeterminateError, match="all replicas of a key"):
            await counting
        assert 102 == await users.incr("ada")
        cluster.heal()

    run_cluster(scenario, **_settings(rows, write))
