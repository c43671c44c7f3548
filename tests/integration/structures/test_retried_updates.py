"""An update is retried on an owner that has to load the row, and lacks the first attempt's record."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

import pytest

from cache.cluster import GossipConfig, Node, StoreConfig
from cache.errors import ResultLostError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import replicas_of_first

pytestmark = [pytest.mark.sim, pytest.mark.parametrize("write", ["through", "behind"])]

Mode = Any  # Any: a value of `StoreConfig.write`
Call = Callable[[Node], Coroutine[None, None, object]]


async def _increment(node: Node) -> object:
    return await node.map("users").incr("ada")


async def _increment_twice(node: Node) -> object:
    users = node.map("users")
    return sorted(await asyncio.gather(users.incr("ada"), users.incr("ada")))


async def _increment_in_pipeline(node: Node) -> object:
    async with node.map("users").pipeline() as pipeline:
        total = pipeline.incr("ada")
    return total.result()


async def _pop(node: Node) -> object:
    return await node.map("users").pop("ada")


async def _add_and_delete(node: Node) -> object:
    async with node.map("users").pipeline() as pipeline:
        results = pipeline.add("ada", 7), pipeline.delete("ada")
    return [one.result() for one in results]


OUTCOMES: Final[dict[Call, tuple[object, int | None]]] = {
    _increment: (101, 101),
    _increment_twice: ([101, 102], 102),
    _increment_in_pipeline: (101, 101),
    _pop: (100, None),
    _add_and_delete: ([False, True], None),
}
"""The result of each call, and the row afterwards. The row is 100 at first."""


class Rows(RecordingStore):
    """Has one row, whose first load takes `load_seconds`."""

    def __init__(self, load_seconds: float = 0.02, *, compares: bool = True) -> None:
        super().__init__(compares=compares)
        self.rows["ada"], self.before = 100, load_seconds

    async def load_many(self, keys: list[Any]) -> Any:  # Any: keys and rows
        rows = await super().load_many(keys)
        self.before = 0.0
        return rows

    def settings(self, write: Mode) -> dict[str, Any]:  # Any: arguments of `run_cluster`
        stores = {"users": StoreConfig(store=self, write=write, delay=0.1)}
        return {"size": 3, "partition_count": 1, "stores": stores}


def _roles(cluster: TestCluster) -> tuple[int, int, int]:
    """Return the owner, the backup and the third member."""
    owner, backup = replicas_of_first(cluster)
    return owner, backup, ({0, 1, 2} - {owner, backup}).pop()


async def _merge(cluster: TestCluster) -> None:
    await cluster.sleep(10.0)
    cluster.heal()
    await cluster.wait_for_convergence()
    await cluster.sleep(1.0)


@pytest.mark.parametrize("call", OUTCOMES)
@pytest.mark.parametrize("isolated", ["owner", "backup"])
def test_an_update_takes_effect_once_if_its_owner_drops_the_backup(
    write: Mode, isolated: str, call: Call
) -> None:
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, caller = _roles(cluster)
        calling = asyncio.ensure_future(cluster.member(caller).run(call))
        await cluster.sleep(0.01)

        cluster.isolate(owner if isolated == "owner" else backup)
        result = await calling
        await _merge(cluster)

        assert OUTCOMES[call] == (result, rows.rows.get("ada"))

    run_cluster(scenario, **rows.settings(write))


@pytest.mark.parametrize("load_seconds", [0.8, 1.3])
def test_an_increment_counts_once_if_the_backup_is_dropped_during_its_load(
    write: Mode, load_seconds: float
) -> None:
    """A write of another map makes the owner drop the backup, long before a probe fails."""
    rows = Rows(load_seconds)

    async def scenario(cluster: TestCluster) -> None:
        owner, _, caller = _roles(cluster)
        counting = asyncio.ensure_future(cluster.member(caller).run(_increment))
        await cluster.sleep(0.01)

        cluster.isolate(owner)
        await cluster.member(owner).map("other").set("key", 1)

        assert 101 == await counting
        await _merge(cluster)
        assert 101 == rows.rows["ada"]

    slow_probes = GossipConfig(probe_interval=5.0, probe_timeout=3.0)
    run_cluster(scenario, **rows.settings(write), gossip=slow_probes, operation_timeout=60.0)


def test_an_isolated_owner_restores_no_row_that_was_deleted_after_the_retry(write: Mode) -> None:
    rows = Rows(compares=False)

    async def scenario(cluster: TestCluster) -> None:
        owner, _, caller = _roles(cluster)
        users = cluster.member(caller).map("users")
        counting = asyncio.ensure_future(users.incr("ada"))
        await cluster.sleep(0.01)

        cluster.isolate(owner)
        assert [101, True] == [await counting, await users.delete("ada")]
        await _merge(cluster)

        assert ({}, None) == (rows.rows, await users.get("ada"))

    run_cluster(scenario, **rows.settings(write))


@pytest.mark.parametrize("call", [_increment, _increment_in_pipeline, _pop])
@pytest.mark.parametrize("write_quorum", [None, 1])
def test_a_retry_reports_at_once_that_its_record_may_be_lost(
    write: Mode, write_quorum: int | None, call: Call
) -> None:
    """All replicas fail, or `write_quorum` of them."""
    rows = Rows()

    async def scenario(cluster: TestCluster) -> None:
        *replicas, caller = _roles(cluster)
        for index in (replicas[1], caller) if write_quorum else (caller,):
            cluster.cut(replicas[0], index)
        calling = asyncio.ensure_future(cluster.member(caller).run(call))
        await cluster.sleep(0.4)

        await asyncio.gather(*map(cluster.kill, replicas[:write_quorum]))
        cluster.heal()

        with pytest.raises(ResultLostError, match="were lost during its update"):
            await calling
        assert OUTCOMES[call][1] == await cluster.member(caller).map("users").get("ada")

    run_cluster(scenario, **rows.settings(write), write_quorum=write_quorum)
