"""`watch`, `subscribe` and `observe` survive their reader's timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import TypeVar

import pytest

from cache.consistent.watch import ChangeWatch
from tests.unit.consistent.groups import Ground, consistent, play

pytestmark = pytest.mark.usefixtures("ground")

T = TypeVar("T")


async def read_impatiently(changes: AsyncIterator[T]) -> list[T]:
    """Return the items of 500 reads, each with a timeout below a round trip."""
    items = []
    for _ in range(500):
        with suppress(TimeoutError):
            items.append(await asyncio.wait_for(anext(changes), 0.001))
    return items


@pytest.mark.slow
def test_readers_go_on_after_timeouts() -> None:
    """Each change arrives once."""

    async def scene(replicas: Ground) -> None:
        node = consistent(replicas, replicas.client())
        register, log, election = node.register("r"), node.log("l"), node.election("e")
        values, records, leaders = register.watch(), log.subscribe(), election.observe()
        for value in ("a", "b"):
            await register.set(value)
            await log.append(value)
            async with election.led(value):
                assert [value] == [one.value for one in await read_impatiently(values)]
                assert [value] == [one.value for one in await read_impatiently(records)]
                assert [value] == [one.value for one in await read_impatiently(leaders) if one]
        assert isinstance(values, ChangeWatch)
        await values.aclose()
        assert [] == [one async for one in values]

    play(scene)


@pytest.mark.parametrize("count", [1, 3, 5])
@pytest.mark.parametrize("waits", [False, True])
def test_a_subscriber_reads_a_recreated_log_from_its_beginning(count: int, *, waits: bool) -> None:
    """The new log is shorter than the old one, as long, or longer."""

    async def scene(replicas: Ground) -> None:
        log = consistent(replicas, replicas.client()).log("l")
        await log.append_many("abc")
        records = log.subscribe(2)
        old = await anext(records)
        if waits:
            assert [] == await read_impatiently(records)

        await log.destroy()
        await log.append_many(range(count))

        new = await read_impatiently(records)
        assert list(range(count)) == [one.offset for one in new]
        assert new[0].generation > old.generation
        assert new == await read_impatiently(log.subscribe(3, generation=old.generation))

    play(scene)
