"""A merge meets a row that one side has loaded, and a version of its key that only the other side had."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from cache.cluster import MapPolicy, Node, StoreConfig
from cache.errors import IndeterminateError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import add_hosts

pytestmark = pytest.mark.sim

KEYS: Final = range(12)
"""Enough keys that each side owns some after a merge."""


async def _stop_two_hosts(cluster: TestCluster) -> None:
    await asyncio.gather(*map(cluster.remove_member, range(2)))


async def _load(node: Node) -> None:
    await node.map("users").get_many(KEYS)


async def _load_invalidate_and_load(node: Node, *, lacks_dump: bool = False) -> None:
    users = node.map("users")
    for key in KEYS:
        await users.get_or_set(key, int, tags=["all"])
    with pytest.raises(IndeterminateError, match="dump") if lacks_dump else nullcontext():
        await users.invalidate_tags("all")
    await _load(node)


@pytest.mark.parametrize("writer", range(2))
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("is_evicted", [False, True])
@pytest.mark.parametrize("load", [_load, _load_invalidate_and_load])
def test_a_loaded_row_hides_no_write_of_the_other_side(
    writer: int,
    load: Callable[[Node], Coroutine[None, None, None]],
    *,
    is_flushed: bool,
    is_evicted: bool,
) -> None:
    rows = RecordingStore(compares=True)
    rows.rows = dict.fromkeys(KEYS, 0)

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(writer).map("users")
        cluster.isolate(0)
        await cluster.sleep(10.0)
        await users.set_many(dict.fromkeys(KEYS, 100))
        if is_evicted:
            await users.set_many(dict.fromkeys(range(100, 200), 0))
            await users.delete_many(range(100, 200))
        await cluster.sleep(1.0)
        await cluster.member(1 - writer).run(load)
        await cluster.sleep(60.0 if is_flushed else 0.0)
        cluster.heal()
        await cluster.wait_for_convergence()

        assert is_flushed == bool(rows.writes)
        assert [101] * len(KEYS) == [await users.incr(key) for key in KEYS]

    stores = {"users": StoreConfig(store=rows, write="behind", delay=60.0)}
    maps = {"users": MapPolicy(max_entries=48)}
    run_cluster(scenario, size=2, partition_count=4, stores=stores, maps=maps)


def test_a_row_loaded_after_an_invalidation_hides_no_write_of_a_late_host(tmp_path: Path) -> None:
    rows = RecordingStore(compares=True)
    rows.rows = dict.fromkeys(KEYS, 0)

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        rows.is_down = True
        await cluster.member(0).map("users").set_many(dict.fromkeys(KEYS, 100))
        await _stop_two_hosts(cluster)
        rows.is_down = False
        await (await cluster.restart(0)).run(partial(_load_invalidate_and_load, lacks_dump=True))
        users = (await cluster.restart(1)).map("users")
        await cluster.sleep(2.0)  # Until then, the early host rejects increments of loaded rows.

        assert [101] * len(KEYS) == [await users.incr(key) for key in KEYS]

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scenario, size=0, partition_count=4, replica_count=1, stores=stores)


@pytest.mark.parametrize("write", ["through", "behind", None])
def test_the_dump_of_a_late_host_does_not_undo_a_reload(
    tmp_path: Path,
    write: Any,  # Any: a mode of `StoreConfig`
) -> None:
    rows = RecordingStore(compares=True)
    rows.rows = dict.fromkeys(KEYS, "old")

    async def reload(node: Node) -> None:
        for key in KEYS:
            assert "new" == await node.map("users").get_or_set(key, str, min_ttl=math.inf)

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        await cluster.member(0).run(_load_invalidate_and_load)
        if write is not None:
            await cluster.member(0).map("users").set_many(dict.fromkeys(KEYS, "old"))
        await _stop_two_hosts(cluster)
        rows.rows = dict.fromkeys(KEYS, "new")
        await (await cluster.restart(0)).run(reload)
        users = (await cluster.restart(1)).map("users")

        assert rows.rows == await users.get_many(KEYS)

    stores = {"users": StoreConfig(store=rows, write=write)}
    run_cluster(scenario, size=0, partition_count=4, replica_count=1, stores=stores)


@pytest.mark.parametrize("replica_count", [1, 2])
def test_a_restart_of_all_hosts_reloads_no_row(tmp_path: Path, replica_count: int) -> None:
    """The values are so large that an entry and its queue entry arrive in separate messages."""
    rows, value = RecordingStore(compares=True), "x" * 100_000

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        for key in KEYS:
            await cluster.member(0).map("users").set(key, value, tags=["all"])
        await cluster.sleep(5.0)
        await cluster.member(0).run(_load_invalidate_and_load)
        await _stop_two_hosts(cluster)
        rows.loads.clear()
        await asyncio.gather(*map(cluster.restart, range(2)))

        assert dict.fromkeys(KEYS, value) == await cluster.member(0).map("users").get_many(KEYS)
        assert [] == rows.loads

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scenario, size=0, partition_count=4, replica_count=replica_count, stores=stores)
