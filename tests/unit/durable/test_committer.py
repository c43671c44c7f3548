"""The committer: which changes share a write, and what a caller learns when one is refused."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from cache.durable import App
from cache.durable.errors import FencedError
from cache.durable.owner import committer
from cache.durable.owner.committer import Committer
from cache.durable.records import decode_shard
from cache.errors import IndeterminateError, NotOwnerError, StorageFullError
from cache.retries import BACKGROUND
from tests.unit.durable.worlds import simulate, wait


async def outcomes(tokens: list[int], writes: list[Exception | None]) -> list[type[object]]:
    """Commit shard 0 with each token, in a store whose writes end as `writes` says."""
    one = Committer(mock.Mock(write=mock.AsyncMock(side_effect=writes)))
    waiters = [one.stored((0, token)) for token in tokens]
    async with asyncio.TaskGroup() as group:
        running = group.create_task(one.run())
        results = await asyncio.gather(*waiters, return_exceptions=True)
        running.cancel()
    return [type(result) for result in results]


async def test_a_fence_after_a_failed_write_is_no_rejection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The failed write may have counted."""
    monkeypatch.setattr(committer, "BACKGROUND", replace(BACKGROUND, first=0))

    found = await outcomes([1], [StorageFullError("full"), FencedError([0])])

    assert [IndeterminateError] == found


async def test_a_fence_refuses_only_the_earlier_token_of_a_shard_that_came_back() -> None:
    assert [NotOwnerError, type(None)] == await outcomes([1, 2], [FencedError([0]), None])


def test_concurrent_tasks_need_one_write_to_start_and_one_to_end() -> None:
    app = App("local://")

    @app.task
    async def nothing() -> None: ...

    async def scenario() -> tuple[list[int], list[str]]:
        store, counts = app._caller.running().store, []
        with mock.patch.object(store, "write", wraps=store.write) as write:
            for _ in range(2):  # The ends of the first round share the write of the second.
                await asyncio.gather(*(nothing.submit() for _ in range(5)))
                await wait(committer.LINGER / 2)
                counts.append(write.call_count)
            await wait(committer.LINGER)
        shards = map(decode_shard, (await store.read_all()).values())
        states = [run.record.state.value for shard in shards for run in shard.runs.values()]
        return [*counts, write.call_count], states

    assert ([1, 2, 3], ["done"] * 10) == simulate(app, scenario)
