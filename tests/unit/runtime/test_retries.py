"""The retry loop: which errors repeat, the pauses, and the end."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from cache.errors import ClosedError, ConnectionLostError, NotOwnerError
from cache.runtime.retries import BACKGROUND, FOREGROUND


async def test_the_pause_doubles_up_to_its_limit() -> None:
    attempt, sleep = mock.AsyncMock(side_effect=[NotOwnerError()] * 6 + ["done"]), mock.AsyncMock()

    assert "done" == await FOREGROUND.run(attempt, sleep=sleep)

    assert [0.005, 0.01, 0.02, 0.04, 0.08, 0.1] == [call.args[0] for call in sleep.await_args_list]


async def test_a_caller_receives_an_error_that_no_outage_explains() -> None:
    attempt = mock.AsyncMock(side_effect=[ConnectionLostError(), ClosedError()])

    with pytest.raises(ClosedError):
        await FOREGROUND.run(attempt, sleep=mock.AsyncMock())


async def test_the_last_error_is_raised_when_no_further_attempt_is_allowed() -> None:
    attempt = mock.AsyncMock(side_effect=[ConnectionLostError(), NotOwnerError(), "late"])

    with pytest.raises(NotOwnerError):
        await FOREGROUND.run(
            attempt, may_repeat=iter([True, False]).__next__, sleep=mock.AsyncMock()
        )


async def test_background_work_logs_a_bug_and_ends_only_when_cancelled(
    caplog: pytest.LogCaptureFixture,
) -> None:
    attempt = mock.AsyncMock(side_effect=[NotOwnerError(), KeyError(1), asyncio.CancelledError()])

    with pytest.raises(asyncio.CancelledError):
        await BACKGROUND.run(attempt, sleep=mock.AsyncMock())

    errors = [one.message for one in caplog.records if one.levelname == "ERROR"]
    assert ["retry.failed error=KeyError(1)"] == errors
