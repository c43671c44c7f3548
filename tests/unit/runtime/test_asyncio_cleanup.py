"""Callers that share a future may be cancelled one by one, and a clean-up may time out."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import anyio
import pytest

from cache.runtime.asyncio_cleanup import anyio_shield, shielded, time_limit, time_limit_at


async def test_a_failure_that_another_caller_gets_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """`asyncio.shield` fails this test on Python 3.14."""
    shared: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    leaving, staying = (asyncio.ensure_future(shielded(shared)) for _ in range(2))
    await asyncio.sleep(0)
    leaving.cancel()
    await asyncio.wait([leaving])

    shared.set_exception(KeyError("absent"))

    with pytest.raises(KeyError):
        await staying
    assert leaving.cancelled()
    assert [] == caplog.records


@pytest.mark.parametrize("limit", [time_limit, time_limit_at], ids=["delay", "deadline"])
@pytest.mark.parametrize("is_cancelled_again", [False, True])
async def test_a_clean_up_times_out_unless_it_is_cancelled_again(
    limit: Callable[[float], asyncio.Timeout], is_cancelled_again: bool
) -> None:
    """`asyncio.timeout` fails this test before Python 3.11.3 (gh-102780)."""

    async def clean_up() -> None:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        with pytest.raises(asyncio.CancelledError if is_cancelled_again else TimeoutError):  # noqa: PT012
            async with limit(0):
                if is_cancelled_again:
                    asyncio.get_running_loop().call_soon(task.cancel)
                await asyncio.Event().wait()

    task: asyncio.Task[None] = asyncio.ensure_future(clean_up())

    await task


async def test_a_cancelled_scope_of_anyio_spares_a_shielded_clean_up() -> None:
    steps = []

    with anyio.CancelScope() as scope:
        scope.cancel()
        with anyio_shield():
            await anyio.lowlevel.checkpoint()
            steps.append("cleaned")
        await anyio.lowlevel.checkpoint()
        steps.append("went on")

    assert steps == ["cleaned"]
