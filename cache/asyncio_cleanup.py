"""Waits for and cleans up tasks and futures whose callers may be cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Any, Final, TypeVar

T = TypeVar("T")

CLEANUP_TIMEOUT: Final = 5.0
"""Seconds for a cancelled task to end, before `cancel_and_wait` cancels it again.

Code outside the library may swallow a cancellation. On Python 3.11, `asyncio.wait_for` does so if the result
arrives at the same time.
"""


async def cancel_and_wait(tasks: Collection[asyncio.Task[object]]) -> None:
    """End all `tasks` except the current one. Their owner must remove each from `tasks` when it is done."""
    current = asyncio.current_task()
    while others := [task for task in tasks if task is not current]:
        for task in others:
            task.cancel()
        await asyncio.wait(others, timeout=CLEANUP_TIMEOUT)


def mark_retrieved(done: asyncio.Future[Any]) -> None:  # Any: the result is not read
    """Keep asyncio from logging the error of a finished future, because its caller may have left."""
    if not done.cancelled():
        done.exception()


async def shielded(future: asyncio.Future[T]) -> T:
    """Return the result of `future`. A cancellation of the caller does not cancel it.

    From Python 3.14 on, `asyncio.shield` logs an error if the future fails after a caller was cancelled,
    even if other callers handle that failure.
    """
    try:
        if not future.done():
            await asyncio.wait([future])
    finally:
        if future.done():
            mark_retrieved(future)
    return future.result()
