"""A retry that is held up until the owners have discarded the first result does not take effect."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

import pytest

from cache.cluster import DistributedMap
from cache.cluster.replication.operations import KEPT_SECONDS
from cache.cluster.replication.service import ReplicationService
from cache.errors import IndeterminateError
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of

pytestmark = [pytest.mark.sim, pytest.mark.slow]

STEPS: Final = 48
"""More callbacks than a client runs from the death of an owner to the end of its retry."""


async def _pipeline(users: DistributedMap[Any], key: str) -> None:
    async with users.pipeline() as pipeline:
        pipeline.incr(key)


WRITES: Final[dict[str, Callable[[DistributedMap[Any], str], Coroutine[Any, Any, object]]]] = {
    "set": lambda m, key: m.set(key, 1),
    "incr": lambda m, key: m.incr(key),
    "set_many": lambda m, key: m.set_many({key: 1}),
    "delete_many": lambda m, key: m.delete_many([key]),
    "clear": lambda m, key: m.clear(),
    "pipeline": _pipeline,
}


def _pause_after(process: Any, steps: int) -> None:  # Any: simulated
    """Pause the process when it has run `steps` more callbacks."""

    class Counting(deque[object]):
        def popleft(self) -> object:
            nonlocal steps
            steps -= 1
            if steps == 0:
                process.pause()
            return super().popleft()

    process.loop.lane.ready = Counting(process.loop.lane.ready)


@pytest.mark.parametrize("write", WRITES)
def test_a_caller_that_is_paused_at_any_step_spares_later_writes(write: str) -> None:
    """Each client writes its own map, misses the response, and stops at a different step of its retry."""

    async def scenario(cluster: TestCluster) -> None:
        world: Any = cluster._world  # Any: the simulated world
        owner = node_of(cluster, 1)
        clients = [await cluster.client() for _ in range(STEPS)]
        processes = [world._clients[client.index] for client in clients]
        keys = {
            name: next(
                key for key in "abcdefghijklmnop" if owner.map(name).owner_of(key) == owner.id
            )
            for name in map(str, range(STEPS))
        }

        async def values() -> list[object]:
            return [await cluster.member(0).map(name).get(key) for name, key in keys.items()]

        async def call(name: str, node: Any) -> None:  # Any: a client
            with suppress(IndeterminateError):
                await WRITES[write](node.map(name), keys[name])

        for client, name in zip(clients, keys, strict=True):
            await client.map(name).set(keys[name], 0)
        cluster.set_cuts([(1, client.index) for client in clients])
        calls = [
            asyncio.ensure_future(one.run(partial(call, name)))
            for one, name in zip(clients, keys, strict=True)
        ]
        await cluster.sleep(0.05)
        assert 0 not in await values()

        for steps, process in enumerate(processes, 1):
            _pause_after(process, steps)
        await cluster.kill(1)
        cluster.set_cuts([])
        await cluster.sleep(10.0)
        assert calls[-1].done(), "the steps cover the whole retry"
        for name, key in keys.items():
            await cluster.member(0).map(name).set(key, 100)
        await cluster.sleep(2 * KEPT_SECONDS + 10)
        for process in processes:
            process.resume()
        await asyncio.gather(*calls)
        await cluster.sleep(1.0)

        assert [100] * STEPS == await values()

    run_cluster(scenario, size=2, partition_count=8)


@pytest.mark.parametrize("write", WRITES)
def test_an_attempt_that_waits_in_a_paused_owner_spares_later_writes(write: str) -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner = node_of(cluster, 1)
        key = next(key for key in "abcdefghijklmnop" if owner.map("m").owner_of(key) == owner.id)
        client = await cluster.client()
        await client.map("m").set(key, 0)
        await cluster.pause(1)

        await client.run(lambda node: WRITES[write](node.map("m"), key))
        await client.map("m").set(key, 100)
        await cluster.sleep(2 * KEPT_SECONDS + 10)
        await cluster.resume(1)
        await cluster.sleep(15.0)

        assert 100 == await client.map("m").get(key)

    run_cluster(scenario, size=3, partition_count=8)


@pytest.mark.parametrize("caller", ["client", "member"])
@pytest.mark.parametrize("write", WRITES)
def test_an_attempt_that_reaches_a_former_owner_late_spares_later_writes(
    write: str, caller: str
) -> None:
    """The former owner is alone, so neither a record nor a replica tells it about the retry."""
    delay = 5.0

    async def scenario(cluster: TestCluster) -> None:
        one = await cluster.client() if caller == "client" else cluster.member(2)
        owner, users = node_of(cluster, 1), one.map("m")
        key = next(key for key in "abcdefghijklmnop" if owner.map("m").owner_of(key) == owner.id)
        await users.set(key, 0)
        cluster.set_cuts([(0, 1), (1, 0), (1, 2)] + ([(2, 1)] if caller == "client" else []))
        cluster.link(one.index, 1, latency=delay)

        await one.run(lambda node: WRITES[write](node.map("m"), key))
        await users.set(key, 100)
        assert 0 == await cluster.member(1).map("m").get(key), "the first attempt is on its way"
        await cluster.sleep(delay)
        cluster.mend(one.index, 1)
        cluster.heal()
        await cluster.sleep(10.0)
        await cluster.wait_for_convergence()

        assert 100 == await users.get(key)

    run_cluster(scenario, size=3, partition_count=8)


@pytest.mark.parametrize("write", WRITES)
def test_an_owner_that_stalls_inside_a_write_spares_later_writes(
    write: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write needs no confirmation, so its version alone decides the merge.

    A simulated process cannot pause inside a callback. A cut and a jump of its clocks replace the pause.
    """

    async def scenario(cluster: TestCluster) -> None:
        world: Any = cluster._world  # Any: the simulated world
        owner, loop = node_of(cluster, 1), world._members[1].process.loop
        users = cluster.member(0).map("m")
        key = next(key for key in "abcdefghijklmnop" if owner.map("m").owner_of(key) == owner.id)
        await users.set(key, 0)
        admit = ReplicationService.check_capacity

        def admit_and_stall(replication: ReplicationService, *, frees: bool = False) -> None:
            admit(replication, frees=frees)
            if replication.member == owner.id:
                monkeypatch.undo()
                loop._anchor = (loop.kernel.now, loop.time() + 30.0)
                cluster.isolate(1)

        monkeypatch.setattr(ReplicationService, "check_capacity", admit_and_stall)
        await cluster.member(2).run(lambda node: WRITES[write](node.map("m"), key))
        await users.set(key, 100)
        cluster.heal()
        await cluster.sleep(10.0)
        await cluster.wait_for_convergence()

        assert 100 == await users.get(key)

    run_cluster(scenario, size=3, partition_count=3, write_quorum=1)


def test_a_late_attempt_spares_later_writes_when_its_owner_is_back() -> None:
    """The owner was paused and suspects nobody. The record of the retry has been discarded."""

    async def scenario(cluster: TestCluster) -> None:
        client, owner = await cluster.client(), node_of(cluster, 1)
        users, owner_of = client.map("m"), owner.map("m").owner_of
        keys = [key for key in map(str, range(60)) if owner_of(key) == owner.id]
        await users.set_many(dict.fromkeys(keys, 0))
        cluster.link(client.index, 1, latency=35.0)
        await cluster.pause(1)

        await users.set_many(dict.fromkeys(keys, 1))
        for value in range(101):
            await users.set_many(dict.fromkeys(keys, value))
        cluster.set_cuts([(client.index, 0), (client.index, 2)])  # A tunnel would replace the link.
        await cluster.sleep(10.0)
        await cluster.resume(1)
        await cluster.sleep(15.0)
        assert owner.id in map(owner_of, keys)
        await cluster.sleep(15.0)

        assert dict.fromkeys(keys, 100) == await cluster.member(0).map("m").get_many(keys)

    run_cluster(scenario, size=3, partition_count=32)


def test_an_owner_in_doubt_rejects_only_the_first_write_of_a_caller() -> None:
    async def scenario(cluster: TestCluster) -> None:
        client, owner = await cluster.client(), node_of(cluster, 1)
        users = client.map("m")
        key = next(key for key in "abcdefghijklmnop" if owner.map("m").owner_of(key) == owner.id)
        await users.set(key, 0)
        await cluster.sleep(2.0)
        await cluster.kill(2)
        await cluster.sleep(0.5)

        for count in range(1, 21):
            assert count == await users.incr(key)
            await cluster.sleep(0.1)
        await cluster.sleep(13.0)
        await users.incr(key)

        assert 1 == owner._metrics.counter("rpc.late_writes").value

    run_cluster(scenario, size=3, partition_count=8)
