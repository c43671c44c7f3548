"""Structured concurrency for a node: every background task belongs to a scope that waits for it.

An `asyncio.TaskGroup` must be entered and left in one task. An application's start-up and shutdown hooks run
in different tasks, so a scope has an explicit `close`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from cache.runtime.asyncio_cleanup import cancel_and_wait
from cache.runtime.logs import GuardedLogger

logger = GuardedLogger(__name__)


class Scope:
    """Owns background tasks. When `close` returns, all of them have finished."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: dict[asyncio.Task[Any], None] = {}  # Any: results of tasks are not used here
        self._closed = False

    @property
    def is_closed(self) -> bool:
        """Whether `close` has been called."""
        return self._closed

    @property
    def task_count(self) -> int:
        """The number of running tasks."""
        return len(self._tasks)

    def spawn(self, coroutine: Coroutine[Any, Any, None], *, name: str) -> asyncio.Task[None]:
        """Run `coroutine` as a task of this scope; an escaping exception is logged.

        The task never begins before this call has returned, so the caller can record it first.

        Raises:
            RuntimeError: the scope is closed, or no event loop is running, for example during garbage
                collection. The coroutine is closed in both cases.
        """
        if self._closed:
            coroutine.close()
            raise RuntimeError(f"scope {self._name} is closed")
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            coroutine.close()
            raise
        name = f"{self._name}.{name}"
        if loop.get_task_factory() is None:
            task = loop.create_task(coroutine, name=name)
        else:  # The application's factory may start tasks eagerly.
            task = asyncio.Task(coroutine, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._finished)
        return task

    def spawn_if_open(self, coroutine: Coroutine[Any, Any, None], *, name: str) -> None:
        """Run `coroutine` unless the scope is closed. For callbacks that may fire during shutdown."""
        if self._closed:
            coroutine.close()
        else:
            self.spawn(coroutine, name=name)

    def _finished(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and task.exception() is not None:
            logger.error("task.failed name=%s", task.get_name(), exc_info=task.exception())

    async def close(self) -> None:
        """Cancel every task and wait until all have ended; idempotent."""
        self._closed = True
        await cancel_and_wait(self._tasks)
