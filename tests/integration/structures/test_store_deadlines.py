"""An owner starts no work for a request that has waited too long behind calls of a store."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest

from cache.cluster import MapStore
from cache.cluster.config import StoreConfig
from cache.errors import CacheError
from cache.keys import Key
from cache.testing import TestCluster, run_cluster

# Any: clients, maps and their values, in the whole file.

pytestmark = pytest.mark.sim
KEYS = range(30)
Call = Callable[[Any], Coroutine[Any, Any, object]]


class SlowTable(MapStore):
    def __init__(self) -> None:
        self.rows: dict[Key, Any] = {}
        self.latency = 0.0
        self.call_count = 0

    async def load(self, key: Key) -> Any:
        self.call_count += 1
        await asyncio.wait([asyncio.Future()], timeout=self.latency)
        return self.rows.get(key)

    async def store(self, key: Key, value: object, version: int) -> None:
        await self.load(key)
        self.rows[key] = value

    async def delete(self, key: Key, version: int) -> None:
        await self.store(key, None, version)


async def increments(users: Any) -> None:
    await asyncio.gather(*(users.incr(0) for _ in KEYS), return_exceptions=True)


async def pipeline(users: Any) -> None:
    async with users.pipeline() as batch:
        for _ in KEYS:
            batch.incr(0)


CALLS: dict[str, tuple[Call, list[Any]]] = {
    "incr": (increments, [30] + [0] * 29),
    "pipeline": (pipeline, [30] + [0] * 29),
    "set_many": (lambda users: users.set_many(dict.fromkeys(KEYS, 1)), [1] * 30),
    "delete_many": (lambda users: users.delete_many(KEYS), [None] * 30),
    "clear": (lambda users: users.clear(delete_rows=True), [None] * 30),
}
"""Calls that need 30 writes of the store, and the rows after them."""


def run(call: Call, *, timeout: float, idle_after: float = 8) -> SlowTable:
    """Make a client's call, and check that the store is idle `idle_after` seconds after its end."""
    table = SlowTable()

    async def scene(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set_many(dict.fromkeys(KEYS, 0))
        table.latency = 1
        client = await cluster.client(operation_timeout=timeout)
        with suppress(CacheError):
            await client.run(lambda node: call(node.map("users")))
        await cluster.sleep(idle_after)
        call_count = table.call_count
        await cluster.sleep(3)
        assert len(KEYS) < call_count == table.call_count

    run_cluster(
        scene, size=1, seed=1, partition_count=2, stores={"users": StoreConfig(store=table)}
    )
    return table


@pytest.mark.parametrize("name", CALLS)
def test_writes_end_soon_after_their_caller_gives_up(name: str) -> None:
    """A retry that stayed queued would outlive the record of its first attempt, and count twice."""
    run(CALLS[name][0], timeout=0.5)


@pytest.mark.parametrize("name", CALLS)
def test_a_caller_with_a_longer_timeout_completes_each_write_once(name: str) -> None:
    call, expected = CALLS[name]

    assert expected == list(run(call, timeout=60).rows.values())


def test_the_loads_of_a_batch_end_after_the_longest_timeout() -> None:
    run(lambda users: users.get_many(range(100, 200)), timeout=0.5, idle_after=61)


def test_a_write_does_not_wait_for_a_slow_load() -> None:
    table = SlowTable()
    table.latency = 10

    async def scene(cluster: TestCluster) -> None:
        client = await cluster.client(operation_timeout=1)
        for name in stores:
            with pytest.raises(CacheError):
                await client.map(name).incr(name)
        await cluster.sleep(25)
        assert (2, {}) == (table.call_count, table.rows)

    stores = {one: StoreConfig(store=table, write=one, timeout=20) for one in ("through", "behind")}
    run_cluster(scene, size=1, seed=1, partition_count=2, stores=stores)
