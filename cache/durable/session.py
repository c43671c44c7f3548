"""`Session`: connects the tasks, handles and entities of an `App` to its client, while the app runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any
from weakref import WeakValueDictionary

from cache.backends.stand_ins import is_called_by_unittest
from cache.database.base import Location
from cache.database.client import DatabaseClient
from cache.database.config import AppConfig
from cache.durable.context import Carried
from cache.durable.locations.choice import for_tests
from cache.errors import ClosedError, UsageError, WrongLoopError
from cache.runtime.asyncio_cleanup import time_limit


class Session:
    """The connection of one `App` in this process. `client` is None unless the app is running."""

    submit_blocking: Callable[..., Any]  # Any: a `SyncRun`
    """The `submit` of the app's latest `SyncApp`, or else of one that only submits."""

    def __init__(self, config: AppConfig, location: Location) -> None:
        self.config, self.location, self.carried = config, location, Carried()
        self.client: DatabaseClient | None = None
        self.locks: WeakValueDictionary[tuple[DatabaseClient, str], asyncio.Lock] = (
            WeakValueDictionary()
        )
        """Lets one call of this process at a time request the lock of each entity."""

    def keep_from_tests(self) -> None:
        """Leave the real location if the caller is a test that has begun after the app was made.

        Raises:
            UsageError: the app is already running there.
        """
        if is_called_by_unittest() and (own := for_tests(self.location)) is not self.location:
            if self.client is not None:
                raise UsageError(
                    "this test would reach the real queue, because the app was started before the tests"
                    " began; run them with `python -m unittest`, or start the app in `setUp`"
                )
            self.location = own

    def running(self) -> DatabaseClient:
        """Return the client, or raise if this code cannot use it."""
        client = self.client
        if client is None or client.has_stopped:
            raise ClosedError(
                "the app is not running in this process; use it inside `async with app:`, or through SyncApp"
            )
        if client.loop is not asyncio.get_running_loop():
            raise WrongLoopError(
                "the app runs on another event loop; use SyncApp(app), as in jobs.submit(task, …)."
                " In async code, write `await asyncio.to_thread(jobs.submit, task, …)`"
            )
        return client

    async def finish_turns(self) -> None:
        """Wait for the calls of entities that have begun, for up to `operation_timeout`."""
        with suppress(TimeoutError):
            async with time_limit(self.config.operation_timeout):
                for lock in list(self.locks.values()):
                    async with lock:
                        pass

    @asynccontextmanager
    async def visit(self) -> AsyncIterator[DatabaseClient]:
        """Yield the client if the app runs on this loop, and otherwise one that ends with the block."""
        client = self.client
        if (
            client is not None
            and not client.has_stopped
            and client.loop is asyncio.get_running_loop()
        ):
            yield client
            return
        database = await self.location.open(self.config, is_worker=False, may_create=False)
        client = DatabaseClient(database, self.config)
        try:
            yield client
        finally:
            await client.close()
