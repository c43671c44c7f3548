"""Arguments and settings may be subclasses of `str`, `int` and `float`, such as those of tomlkit."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from cache.cluster import LimitsConfig, MutableEntry, Node
from cache.errors import UnknownProcessorError
from cache.testing import TestCluster, cluster_test, run_cluster
from tests.integration.inside import node_of

VALUES = {number: number for number in range(20)}


class Text(str):
    __slots__ = ()


class Whole(int):
    pass


class Real(float):
    """Keeps its type in a subtraction, as `numpy.float64` does."""

    def __sub__(self, other: float) -> Real:
        return Real(float(self) - other)


async def load() -> int:
    return 1


def exists(entry: MutableEntry) -> bool:
    return entry.exists


async def find(node: Node, *, limit: int) -> object:
    await node.map("shop").add_index("city")
    return await anext(node.map("shop").find(city="Oslo", limit=limit), None)


async def next_event(node: Node, *, include_value: Any) -> object:  # Any: a true or false value
    async with node.map("shop").events(include_value=include_value) as events, asyncio.timeout(3):
        await node.map("shop").set("key", 1)
        return await anext(events)


CALLS: dict[str, Callable[[Node], Awaitable[object]]] = {
    "map": lambda node: node.map(Text("shop")).set("key", 1),
    "tag of a load": lambda node: node.map("shop").get_or_set(node.id, load, tags=[Text("tag")]),
    "tag to invalidate": lambda node: node.map("shop").invalidate_tags(Text("tag")),
    "processor": lambda node: node.map("shop").execute("key", Text("exists")),
    "delta": lambda node: node.map("shop").incr("key", Whole(1)),
    "boolean delta": lambda node: node.map("shop").incr("key", delta=True),
    "expire_at": lambda node: node.map("shop").set("key", 1, expire_at=Real(4e9)),
    "min_ttl": lambda node: node.map("shop").get_or_set("key", load, min_ttl=Real(1)),
    "match": lambda node: anext(node.map("shop").scan(match=Text("k*")), None),
    "batch": lambda node: anext(node.map("shop").scan(batch=Whole(5)), None),
    "limit": lambda node: find(node, limit=Whole(5)),
    "include_value": lambda node: next_event(node, include_value=Whole(1)),
    "topic": lambda node: node.topic(Text("news"), reliable=True).publish(1),
    "capacity": lambda node: node.topic("news", reliable=True, capacity=Whole(5)).publish(1),
}


@pytest.mark.parametrize("argument", CALLS)
def test_every_member_accepts_a_subclass_as_argument(argument: str) -> None:
    async def call(node: Node) -> None:
        await CALLS[argument](node)

    async def scenario(cluster: TestCluster) -> None:
        for index in range(2):
            node_of(cluster, index).register_processor("exists", exists)

        for member in cluster.members:
            await member.run(call)

    run_cluster(scenario, size=2, partition_count=1)


def test_a_subclass_as_the_name_of_a_map_costs_no_entry_at_a_restart(tmp_path: Path) -> None:
    async def scenario(cluster: TestCluster) -> None:
        member = await cluster.add_member(dump_dir=str(tmp_path))
        await member.map(Text("tenant")).set("key", 1)
        await member.map("shop").set_many(VALUES)

        await cluster.remove_member(0)
        member = await cluster.restart(0)

        assert 1 == await member.map("tenant").get("key")
        assert VALUES == await member.map("shop").get_many(VALUES)

    run_cluster(scenario, size=0, partition_count=1)


@cluster_test("simulated", size=2)
async def test_a_processor_name_that_is_not_text_fails_no_other_call(cluster: TestCluster) -> None:
    async def call(node: Node) -> None:
        shop = node.map("shop")
        wrong: Any = b"exists"  # Any: the caller ignores the annotation
        error, stored = await asyncio.gather(
            shop.execute("key", wrong), shop.set("key", 1), return_exceptions=True
        )
        assert (UnknownProcessorError, True) == (type(error), stored)

    for member in cluster.members:
        await member.run(call)


@cluster_test(
    "simulated",
    size=2,
    cluster_name=Text("shop"),
    partition_count=Whole(4),
    weight=Whole(2),
    tags={Text("role"): Text("web")},
)
async def test_members_with_subclasses_as_settings_form_a_cluster(cluster: TestCluster) -> None:
    limits = LimitsConfig(frame_bytes_max=Whole(LimitsConfig().frame_bytes_max))

    await cluster.add_member(limits=limits, peers=[Text(cluster.member(0).address)])

    await cluster.wait_for_convergence(3)
