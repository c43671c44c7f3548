"""A call with very many keys lets its event loop run, so that its member is not declared dead."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Final, TypeVar
from unittest.mock import patch

import pytest

from cache.cluster import DistributedMap, Node, StoreConfig
from cache.cluster.routing.slices import SLICE_BYTES, SLICE_SIZE
from cache.errors import (
    BatchError,
    IndeterminateError,
    UnavailableError,
    WrongTypeError,
)
from cache.keys import Key
from cache.testing import RecordingStore, TestCluster, run_cluster

pytestmark = pytest.mark.sim

KEYS: Final = range(2 * SLICE_SIZE + 1)

V = TypeVar("V")

Write = Callable[[DistributedMap[int]], Coroutine[None, None, None]]


async def counts_during(write: Coroutine[None, None, None], entries: DistributedMap[V]) -> set[int]:
    """Run `write`, and return the numbers of entries that another task has seen meanwhile."""
    writing, counts = asyncio.ensure_future(write), set()
    while not writing.done():
        counts.add(entries.stats().entries)
        await asyncio.sleep(0)
    await writing
    return counts


async def set_many(numbers: DistributedMap[int]) -> None:
    await numbers.set_many(dict.fromkeys(KEYS, 1))


async def delete_many(numbers: DistributedMap[int]) -> None:
    assert len(KEYS) == await numbers.delete_many(KEYS)


async def pipeline(numbers: DistributedMap[int]) -> None:
    async with numbers.pipeline() as batch:
        for key in KEYS:
            batch.set(key, 1)


@pytest.mark.parametrize("write", [set_many, delete_many, pipeline])
def test_the_event_loop_runs_between_two_slices(write: Write) -> None:
    async def watch(node: Node) -> set[int]:
        numbers = node.map("numbers")
        if write is delete_many:
            await set_many(numbers)
        return await counts_during(write(numbers), numbers) - {0, len(KEYS)}

    async def scenario(cluster: TestCluster) -> None:
        expected = {1, SLICE_SIZE + 1} if write is delete_many else {SLICE_SIZE, 2 * SLICE_SIZE}
        assert expected == await cluster.member(0).run(watch)

    run_cluster(scenario, size=1, partition_count=4)


@pytest.mark.parametrize("write", [set_many, delete_many, pipeline])
def test_no_slice_follows_one_that_has_timed_out(write: Write) -> None:
    async def scenario(cluster: TestCluster) -> None:
        caller = await cluster.add_member(data=False, operation_timeout=0.2)
        await cluster.pause(0)

        with pytest.raises(BatchError) as raised:
            await caller.run(lambda node: write(node.map("numbers")))

        errors = [raised.value.failed[key] for key in KEYS]
        assert all(isinstance(one, IndeterminateError) for one in errors[:SLICE_SIZE])
        assert {UnavailableError} == set(map(type, errors[SLICE_SIZE:]))
        await cluster.resume(0)
        await cluster.sleep(1.0)
        assert not await caller.map("numbers").get_many(KEYS[SLICE_SIZE:])

    run_cluster(scenario, size=1, partition_count=4)


def test_the_event_loop_runs_between_two_slices_of_a_read() -> None:
    async def read(node: Node) -> None:
        numbers = node.map("numbers")
        await set_many(numbers)
        reading = asyncio.ensure_future(numbers.get_many(KEYS))
        await asyncio.sleep(0)

        assert SLICE_SIZE == numbers.stats().hits
        assert dict.fromkeys(KEYS, 1) == await reading

    run_cluster(lambda cluster: cluster.member(0).run(read), size=1, partition_count=4)


@pytest.mark.slow
def test_a_pipeline_keeps_its_order_and_continues_after_an_invalid_operation() -> None:
    async def count(node: Node) -> None:
        numbers = node.map("numbers")
        await numbers.set("text", "one")
        batch = numbers.pipeline()
        batch.incr("text")
        sums = [batch.incr("sum") for _ in KEYS]

        with pytest.raises(BatchError) as raised:
            await batch.__aexit__(None, None, None)

        assert [WrongTypeError] == list(map(type, raised.value.failed.values()))
        assert [key + 1 for key in KEYS] == [one.result() for one in sums]

    run_cluster(lambda cluster: cluster.member(0).run(count), size=2, partition_count=4)


def test_a_cancelled_pipeline_reports_which_slices_it_has_sent() -> None:
    async def cancel(node: Node) -> None:
        numbers = node.map("numbers")
        batch = numbers.pipeline()
        sums = [batch.incr("sum") for _ in KEYS]
        sending = asyncio.ensure_future(batch.__aexit__(None, None, None))
        while not sums[0]._is_settled:  # noqa: ASYNC110
            await asyncio.sleep(0)

        sending.cancel()
        await asyncio.wait([sending])

        assert SLICE_SIZE == sums[SLICE_SIZE - 1].result() == await numbers.get("sum")
        with pytest.raises(UnavailableError, match="cancelled"):
            sums[SLICE_SIZE].result()

    run_cluster(lambda cluster: cluster.member(0).run(cancel), size=1, partition_count=4)


@pytest.mark.parametrize("is_pipelined", [False, True])
def test_large_values_make_smaller_slices(*, is_pipelined: bool) -> None:
    third = SLICE_BYTES // 3 + 1
    items = dict(enumerate(map(bytes, [third, third, third, SLICE_BYTES + 1, 1, 1])))

    async def write(blobs: DistributedMap[bytes]) -> None:
        if not is_pipelined:
            await blobs.set_many(items)
            return
        async with blobs.pipeline() as batch:
            for key, value in items.items():
                batch.set(key, value)

    async def watch(node: Node) -> None:
        blobs = node.map("blobs")
        assert {2, 3, 4} == await counts_during(write(blobs), blobs) - {0, len(items)}
        reading = asyncio.ensure_future(blobs.get_many(items))
        await asyncio.sleep(0)
        assert 2 == blobs.stats().hits
        assert items == await reading

    run_cluster(lambda cluster: cluster.member(0).run(watch), size=1, partition_count=4)


def test_a_delete_outdates_a_load_that_began_between_its_slices() -> None:
    async def load(node: Node) -> None:
        numbers, is_released = node.map("numbers"), asyncio.Event()

        async def old() -> str:
            await is_released.wait()
            return "old"

        async def new() -> str:
            return "new"

        deleting = asyncio.ensure_future(numbers.delete_many(KEYS))
        await asyncio.sleep(0)
        loading = asyncio.ensure_future(numbers.get_or_set(KEYS[-1], old))
        await deleting
        asyncio.get_running_loop().call_later(0.5, is_released.set)

        assert ["new", "old"] == [await numbers.get_or_set(KEYS[-1], new), await loading]

    run_cluster(lambda cluster: cluster.member(0).run(load), size=2, partition_count=4)


def test_a_successful_slice_does_not_hide_the_failures_of_an_earlier_one() -> None:
    class PickyStore(RecordingStore):
        async def store_many(
            self, items: Mapping[Key, object], versions: Mapping[Key, int]
        ) -> None:
            if "bad" in items:
                raise ValueError("a constraint is violated")

    async def scenario(cluster: TestCluster) -> None:
        with (
            patch("cache.cluster.routing.slices.SLICE_SIZE", 1),
            pytest.raises(BatchError) as raised,
        ):
            await cluster.member(0).run(
                lambda node: node.map("rows").set_many({"bad": 1, "good": 2})
            )

        assert ["bad"] == list(raised.value.failed)

    run_cluster(
        scenario, size=1, partition_count=4, stores={"rows": StoreConfig(store=PickyStore())}
    )
