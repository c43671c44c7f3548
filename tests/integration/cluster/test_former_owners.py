"""Calls wait for a member that has handed their partition over, and whose responses are lost."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final
from unittest.mock import patch

import pytest

from cache.cluster import LimitsConfig, Node
from cache.cluster.transport.detours import Detours
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of, run_on

pytestmark = pytest.mark.sim

KEYS: Final = range(40)


async def _increment_in_pipeline(users: Any) -> list[int]:  # Any: a map
    async with users.pipeline() as batch:
        totals = [batch.incr(key) for key in KEYS]
    return [total.result() for total in totals]


async def _exchange(users: Any) -> None:  # Any: a map
    assert {None} == set(await asyncio.gather(*(users.get_and_set(key, 1) for key in KEYS)))


# Any: a map
CALLS: Final[Mapping[str, Callable[[Any], Awaitable[object]]]] = {
    "incr": lambda users: asyncio.gather(*map(users.incr, KEYS)),
    "set": lambda users: asyncio.gather(*(users.set(key, 1) for key in KEYS)),
    "set_many": lambda users: users.set_many(dict.fromkeys(KEYS, 1)),
    "get_and_set": _exchange,
    "pipeline": _increment_in_pipeline,
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_follows_the_table_although_the_former_owner_lives(name: str) -> None:
    """The former owner has applied the call, so the retry must not run it again."""

    async def call(node: Node) -> None:
        await CALLS[name](node.map("users"))

    async def scenario(cluster: TestCluster) -> None:
        caller = await cluster.add_member(data=False)
        await cluster.wait_for_convergence()
        owner, owners = await cluster.owner_of(0), node_of(cluster, 0).partition_table().owners
        await caller.map("users").get(0)
        cluster.cut(owner, caller.index)
        calling = asyncio.ensure_future(caller.run(call))
        await cluster.sleep(0.01)

        async def has_moved() -> bool:
            return node_of(cluster, caller.index).partition_table().owners != owners

        await run_on(cluster, owner, node_of(cluster, owner)._services.membership.announce_leaving)
        await cluster.eventually(has_moved)
        await cluster.sleep(0.3)

        assert calling.done()
        assert dict.fromkeys(KEYS, 1) == await caller.map("users").get_many(KEYS)
        cluster.heal()

    with patch.object(Detours, "search", lambda *_: None):  # A tunnel would end the wait, too.
        run_cluster(scenario, size=3, partition_count=1)


@pytest.mark.parametrize("event", ["join", "cut", "leave"])
def test_a_migration_discards_no_reply_that_the_former_owner_still_sends(event: str) -> None:
    """The values exceed the results' own share of the memory."""
    value = bytes(400_000)

    async def pop_all(node: Node) -> list[object]:
        async with node.map("users").pipeline() as batch:
            popped = [batch.pop(key) for key in KEYS]
        return [one.result() for one in popped]

    async def scenario(cluster: TestCluster) -> None:
        caller = await cluster.add_member(data=False)
        await cluster.wait_for_convergence()
        await caller.map("users").set_many(dict.fromkeys(KEYS, value))
        cluster.link(0, caller.index, bandwidth=12.5e6)
        popping = asyncio.ensure_future(caller.run(pop_all))
        await cluster.sleep(0.01)

        if event == "cut":
            cluster.cut(0, caller.index)
        await cluster.add_member()
        if event == "cut":
            await cluster.sleep(0.5)
            cluster.set_cuts([])
        elif event == "leave":
            await cluster.remove_member(0)

        assert [value] * len(KEYS) == await popping

    run_cluster(scenario, size=1, limits=LimitsConfig(memory_bytes_max=64 * 2**20))
