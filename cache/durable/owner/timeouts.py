"""Finds the `asyncio.timeout` blocks around a wait, so that a new owner can replay the run in time.

asyncio has no function for that. But a suspended coroutine refers to the context managers that it has
entered, and the garbage collector lists those references. A timeout inside another context manager is
not found.
"""

from __future__ import annotations

import asyncio
import gc
import math
from collections.abc import Iterable, Iterator
from types import CoroutineType, MethodType


async def time_left(tasks: Iterable[asyncio.Task[object]]) -> float:
    """Return the seconds until the first timeout of these tasks expires; infinity if they have none."""
    loop, ends = asyncio.get_running_loop(), [math.inf]
    # The current task shows its references only while it is suspended.
    loop.call_soon(ends.extend, (end for task in tasks for end in _ends(task.get_coro())))
    await asyncio.sleep(0)
    return min(ends) - loop.time()


def _ends(coroutine: object) -> Iterator[float]:
    while type(coroutine) is CoroutineType:
        for one in gc.get_referents(coroutine):
            # Not `isinstance`, which would evaluate the application's lazy objects.
            manager = one.__self__ if type(one) is MethodType else one
            if type(manager) is asyncio.Timeout and (end := manager.when()) is not None:
                yield end
        coroutine = coroutine.cr_await
