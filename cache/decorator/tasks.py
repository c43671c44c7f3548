"""`BackgroundTasks`: runs work that outlives its caller, at most one task for each key and event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final  # Any: the results of any work

from cache.decorator.policy import REFRESHES_MAX
from cache.features.loads.waits import detached_context
from cache.runtime.asyncio_cleanup import FutureWaiters
from cache.values.keys import Key

TASK_NAME: Final = "cache.refresh"

Work = Callable[[], Coroutine[Any, Any, Any]]


class BackgroundTasks:
    """The reloads and probes of one cached function, or the removals and probes of one HTTP cache."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.AbstractEventLoop, dict[Key | None, FutureWaiters[Any]]] = {}

    def start(self, key: Key | None, work: Work) -> FutureWaiters[Any] | None:
        """Start the task of `key` if necessary, and return its waiters; None if too many are running."""
        loop = asyncio.get_running_loop()
        for other in self._tasks.copy():
            if other.is_closed():
                self._tasks.pop(other, None)
        tasks = self._tasks.setdefault(loop, {})
        if key not in tasks and len(tasks) < REFRESHES_MAX:
            task = loop.create_task(work(), name=TASK_NAME, context=detached_context())
            task.add_done_callback(lambda _: tasks.pop(key))
            tasks[key] = FutureWaiters(task)
        return tasks.get(key)

    async def cancel(self) -> None:
        """Cancel the tasks of the running loop, and wait until they stop."""
        tasks = [one.future for one in self._tasks.pop(asyncio.get_running_loop(), {}).values()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
