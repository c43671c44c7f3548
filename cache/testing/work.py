"""Runs the durable work of an application in virtual time, in memory, and with crashes."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, TypeVar

from cache.database.base import Database
from cache.database.config import AppConfig
from cache.database.jobs.members import RemoveWorker
from cache.database.jobs.operation import Operation
from cache.database.jobs.queries import ReadRuns
from cache.database.memory import InMemory, MemoryDatabase
from cache.durable import App
from cache.errors import ConfigError
from cache.runtime.background import LoopCall, wait_for
from cache.testing.sim.world import World

T = TypeVar("T")

LIMIT: Final = 400 * 86_400.0
"""Virtual seconds after which a scenario counts as stuck."""


class _CrashingDatabase(MemoryDatabase):
    """Takes the worker for dead just before one of the writes, so that it loses all but its records."""

    location: _Crashing
    crashes_max: int

    async def apply(self, operations: Sequence[Operation[Any]], timeout: float) -> list[Any]:
        # Any: the results of operations.
        if any(one.writes for one in operations):
            self.location.writes_left -= 1
            if self.location.writes_left == 0:
                for worker in (await super().apply([ReadRuns([])], timeout))[0].workers:
                    await super().apply([RemoveWorker(worker, self.crashes_max)], timeout)
        return await super().apply(operations, timeout)


@dataclass(eq=False)
class _Crashing(InMemory):
    writes_left: float = math.inf

    async def open(
        self, config: AppConfig, *, is_worker: bool, may_create: bool = True
    ) -> Database:
        plain = await super().open(config, is_worker=is_worker, may_create=may_create)
        assert self.connection is not None
        database = _CrashingDatabase(self.connection, self.environment, plain.seed)
        database.location, database.crashes_max = self, config.crashes_max
        return database


class _Lockstep:
    """Runs blocking functions in threads that take turns with the loop, so that a run stays deterministic.

    The loop pauses from the start of a thread until that thread ends or waits for a call on the loop.
    """

    def __init__(self) -> None:
        self._loop_turn = threading.Semaphore(0)

    def run_in_executor(
        self, _: object, function: Callable[..., T], *args: object
    ) -> asyncio.Future[T]:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()

        def run() -> None:
            try:
                settle = partial(future.set_result, function(*args))
            except BaseException as error:  # noqa: BLE001  # The future raises it.
                settle = partial(future.set_exception, error)
            loop.call_soon(lambda: None if future.cancelled() else settle())

        self.start(run)
        return future

    def start(self, function: Callable[[], None]) -> None:
        def run() -> None:
            try:
                function()
            finally:
                self._loop_turn.release()

        threading.Thread(target=run, name="cache.task", daemon=True).start()
        self._loop_turn.acquire()

    def wait_for(self, call: LoopCall[T]) -> T:
        thread_turn = threading.Semaphore(0)

        def resume(_: object) -> None:
            thread_turn.release()
            self._loop_turn.acquire()

        call.add_done_callback(resume)
        self._loop_turn.release()
        thread_turn.acquire()
        return wait_for(call)


class WorkSimulator:
    """Runs scenarios against an `App` that is not running. The fixture `simulated_work` provides one.

    The app gets an empty store in memory, whatever its URL. Its time is virtual: `asyncio.sleep` in the
    scenario skips ahead. Blocking tasks run one at a time, each in a thread, and take no virtual time. The
    event loop has no sockets and no subprocesses, so replace what your tasks call.

    Cron schedules and singletons start only with `schedules=True`, because they would execute throughout
    each long sleep, and the writes of each tick would add passes to `run_with_crashes`.
    """

    def run(self, app: App, scenario: Callable[[], Awaitable[T]], *, schedules: bool = False) -> T:
        """Start the app, run the scenario, and return its result."""
        return self._run(app, scenario, _Crashing(), schedules=schedules)

    def run_with_crashes(
        self, app: App, scenario: Callable[[], Awaitable[T]], *, schedules: bool = False
    ) -> list[T]:
        """Run the scenario once for each of its writes, with a crash just before that write is stored.

        Each step is thus repeated in one of the passes. The last pass has no crash. The scenario must reset
        the state that it keeps outside the app.

        Returns:
            The results of all passes.
        """
        results: list[T] = []
        while True:
            store = _Crashing(writes_left=len(results) + 1)
            try:
                results.append(self._run(app, scenario, store, schedules=schedules))
            except BaseException as error:
                error.add_note(f"the worker was to crash at write {len(results) + 1}")
                raise
            if store.writes_left > 0:
                return results

    def _run(
        self, app: App, scenario: Callable[[], Awaitable[T]], store: _Crashing, *, schedules: bool
    ) -> T:
        if app._running_loop() is not None:
            raise ConfigError(
                "the app is already running in this process, perhaps since an earlier test used its"
                " SyncApp; call SyncApp(app).close() before you simulate it"
            )
        world = World(0)
        worker = world.process("worker")

        async def main() -> T:
            async with app:
                return await scenario()

        lockstep = _Lockstep()
        worker.loop.run_in_executor = lockstep.run_in_executor  # type: ignore[method-assign,assignment]  # Only this loop has threads.
        session, store.environment = app._session, worker.environment()
        saved = session.location, app._catalog, app._wait_for, app._start_thread
        session.location, app._wait_for, app._start_thread = (
            store,
            lockstep.wait_for,
            lockstep.start,
        )
        if not schedules:
            app._catalog = replace(app._catalog, schedules={}, singletons={})
        try:
            return world.run(worker.run(main()), limit=LIMIT)
        finally:
            session.location, app._catalog, app._wait_for, app._start_thread = saved
            app._discard()
