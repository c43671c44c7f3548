"""The committer: what a caller learns when a write is refused."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from cache.durable.errors import FencedError
from cache.durable.owner import committer
from cache.durable.owner.committer import Committer
from cache.errors import IndeterminateError, NotOwnerError, StorageFullError
from cache.retries import BACKGROUND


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
