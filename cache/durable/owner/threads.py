"""Runs blocking tasks in threads."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import TypeVar

from cache.durable.owner.gates import Gate
from cache.threads import DaemonThreads

R = TypeVar("R")


class Threads:
    """Runs up to `limit` calls at once, each in a daemon thread of its own.

    With a pool, a task that hangs would block the exit of the process. A pool would also pass the stale
    database connections of one task to the next, because Django keeps them for each thread.
    """

    def __init__(self, limit: int) -> None:
        self.gate = Gate(limit)
        """Admits `limit` runs of blocking tasks. Further ones wait here, without holding a slot."""
        self._free_threads = asyncio.Semaphore(limit)
        """Counts the threads, including those of steps and those that outlive a cancelled run."""

    @property
    def is_full(self) -> bool:
        """Whether `reserve` would wait."""
        return self._free_threads.locked()

    async def reserve(self) -> None:
        """Wait until a further thread may start. `call` must follow at once."""
        await self._free_threads.acquire()

    async def call(self, function: Callable[[], R], context: Context) -> R:
        """Return the result of `function`. After a cancellation its thread runs on, and stays reserved."""
        loop, timeouts = asyncio.get_running_loop(), list[TimeoutError]()

        def run() -> R:
            try:
                return context.run(function)
            except TimeoutError as error:  # asyncio passes on a copy, which has no traceback.
                timeouts.append(error)
                raise
            except (StopIteration, GeneratorExit, KeyboardInterrupt) as error:
                # These would end the awaiting coroutine or its event loop, instead of failing the run.
                raise RuntimeError(f"the task raised {type(error).__name__}") from error
            finally:
                _close_connections()
                with suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(self._free_threads.release)

        try:
            result = loop.run_in_executor(DaemonThreads("task"), run)
        except RuntimeError:
            self._free_threads.release()
            raise
        try:  # From Python 3.12, `suppress` would also strip an `ExceptionGroup`.
            return await result
        except TimeoutError:
            pass
        raise timeouts.pop()


def _close_connections() -> None:
    """Close Django's database connections of this thread, as the end of a request does.

    The end of a thread leaves them open until a garbage collection, and never returns them to a pool.
    """
    if (database := sys.modules.get("django.db")) is not None:
        with suppress(Exception):  # The task has had its effects, so its outcome must stand.
            database.connections.close_all()
