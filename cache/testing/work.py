"""Runs the durable work of an application in virtual time, in memory, and with crashes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from cache.background import Call, wait_for
from cache.durable import App
from cache.durable.errors import FencedError
from cache.durable.locations import InMemory
from cache.durable.store import MemoryStore, ShardWrite
from cache.errors import ConfigError
from cache.testing.sim.world import World

T = TypeVar("T")

LIMIT: Final = 400 * 86_400.0
"""Virtual seconds after which a scenario counts as stuck."""


class _CrashingStore(MemoryStore):
    """Loses the write with the number `crash_at`, together with the worker's memory."""

    def __init__(self, crash_at: int | None) -> None:
        super().__init__()
        self._left = crash_at
        self.has_crashed = False

    async def write(self, writes: Sequence[ShardWrite]) -> None:
        if self._left is not None and any(write.changes for write in writes):
            self._left -= 1
            if self._left == 0:
                self.has_crashed = True
                self.renew()
                raise FencedError([write.shard for write in writes])
        await super().write(writes)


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
            self._loop_turn.release()

        threading.Thread(target=run, name="cache.task", daemon=True).start()
        self._loop_turn.acquire()
        return future

    def wait_for(self, call: Call[T]) -> T:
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
        return self._run(app, scenario, _CrashingStore(None), schedules=schedules)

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
            store = _CrashingStore(len(results) + 1)
            try:
                results.append(self._run(app, scenario, store, schedules=schedules))
            except BaseException as error:
                error.add_note(f"the worker was to crash at write {len(results) + 1}")
                raise
            if not store.has_crashed:
                return results

    def _run(
        self, app: App, scenario: Callable[[], Awaitable[T]], store: MemoryStore, *, schedules: bool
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
        app._wait_for = lockstep.wait_for
        location, app._location = app._location, InMemory(store, worker.environment())
        catalog = app._catalog
        if not schedules:
            app._catalog = replace(catalog, schedules={}, singletons={})
        try:
            return world.run(worker.run(main()), limit=LIMIT)
        finally:
            app._location, app._catalog, app._wait_for = location, catalog, wait_for
            app._discard_member()
