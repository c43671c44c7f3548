"""An owner does not acknowledge a retry while the backup lacks the first attempt."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any

import pytest

from cache.cluster.config import StoreConfig
from cache.cluster.loads.messages import BeginLoad
from cache.cluster.owner.replies import outcome
from cache.errors import OperationTimeoutError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of, run_on

# Any: nodes, maps, locks and requests, in the whole file.


async def _piped(users: Any) -> None:
    async with users.pipeline() as pipeline:
        pipeline.incr("k")
        pipeline.delete("k")


WRITES: dict[str, Callable[[Any, Any, Any], Any]] = {
    "set": lambda _n, m, _: m.set("k", 2),
    "set_many": lambda _n, m, _: m.set_many({"k": 2, "new": 2}),
    "add": lambda _n, m, _: m.add("new", 2),
    "incr": lambda _n, m, _: m.incr("k"),
    "compare": lambda _n, m, _: m.compare_and_set("k", 1, 2),
    "touch": lambda _n, m, _: m.touch("k", 99),
    "delete": lambda _n, m, _: m.delete("k"),
    "delete_many": lambda _n, m, _: m.delete_many(["k"]),
    "pipeline": lambda _n, m, _: _piped(m),
    "clear": lambda _n, m, _: m.clear(),
    "invalidate_tags": lambda _n, m, _: m.invalidate_tags("t"),
    "load": lambda _n, m, _: m.get_or_set("new", lambda: 2),
    "refresh": lambda _n, m, _: m.get_or_set("loaded", lambda: 2, min_ttl=math.inf),
    "add_index": lambda _n, m, _: m.add_index("b"),
    "remove_index": lambda _n, m, _: m.remove_index("a"),
    "acquire": lambda _n, m, _: m.lock("new").acquire(),
    "renew": lambda _n, _m, lock: lock.renew(),
    "release": lambda _n, _m, lock: lock.release(),
    "publish": lambda n, _m, _: n.topic("t", reliable=True).publish(1),
}


@pytest.mark.parametrize("write", [None, "through", "behind"])
@pytest.mark.parametrize("name", WRITES)
def test_a_retry_waits_for_the_backup(name: str, write: str | None) -> None:
    """The owner receives the request again while its link to the backup is cut."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.wait_for_convergence()
        await cluster.member(0).map("users").set("k", 1)
        owner = await cluster.owner_of(0)
        (backup,) = set(await cluster.copies("users", "k")) - {owner}
        services: Any = node_of(cluster, owner)._services
        received: list[tuple[Any, Any]] = []
        handlers = services.map_owner._handlers

        def record(request: Any, peer: Any) -> Any:
            received.append((request, peer))
            return handlers[type(request)](request, peer)

        async def retry() -> Any:
            request, peer = received[-1]
            assert not isinstance(request, BeginLoad)
            assert services.replication.unconfirmed
            return await outcome(handlers[type(request)](request, peer), 0.1)

        async def call(node: Any) -> None:
            users = node.map("users")
            await users.set("k", 1, tags=["t"])
            await users.get_or_set("loaded", lambda: 1)
            await users.add_index("a")
            lock = users.lock("k")
            await lock.acquire()
            services.replication.rpc._handlers.update(dict.fromkeys(handlers, record))
            cluster.set_cuts([(owner, backup)])
            first = asyncio.ensure_future(WRITES[name](node, users, lock))
            await cluster.sleep(0.1)
            assert isinstance(await run_on(cluster, owner, retry), OperationTimeoutError)
            assert not first.done()
            cluster.set_cuts([])
            await first

        await cluster.member(3 - owner - backup).run(call)

    stores = {"users": StoreConfig(store=RecordingStore(), write=write)} if write else {}
    run_cluster(scenario, size=3, seed=1, partition_count=1, replica_count=2, stores=stores)


def test_a_waiting_caller_gets_only_a_confirmed_value() -> None:
    """The value would be lost if the owner died."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.wait_for_convergence()
        owner = await cluster.owner_of(0)
        clients = [await cluster.client() for _ in range(2)]

        async def factory() -> int:
            await cluster.sleep(0.1)
            cluster.set_cuts([(owner, 1 - owner)])
            return 2

        async def call(node: Any) -> Any:
            return await node.map("users").get_or_set("k", factory, min_ttl=math.inf)

        calls = [asyncio.ensure_future(client.run(call)) for client in clients]
        await cluster.sleep(0.3)
        assert not any(one.done() for one in calls)
        cluster.set_cuts([])
        assert [2, 2] == await asyncio.gather(*calls)

    run_cluster(scenario, size=2, seed=1, partition_count=1)
