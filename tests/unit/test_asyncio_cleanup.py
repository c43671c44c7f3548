"""Callers that share a future may be cancelled one by one."""

from __future__ import annotations

import asyncio

import pytest

from cache.asyncio_cleanup import shielded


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
