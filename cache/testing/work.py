"""Runs the durable work of an application in virtual time, in memory, and with crashes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

from cache.durable import App
from cache.durable.errors import FencedError
from cache.durable.places import InMemory
from cache.durable.store import MemoryStore, ShardWrite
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


class WorkSimulator:
    """Runs scenarios against an `App` that is not running. The fixture `simulated_work` provides one.

    The app gets an empty store in memory, whatever its URL. Its time is virtual: `asyncio.sleep` in the
    scenario skips ahead. Blocking tasks run without a thread. The event loop has no sockets and no
    subprocesses, so replace what your tasks call.
    """

    def run(self, app: App, scenario: Callable[[], Awaitable[T]]) -> T:
        """Start the app, run the scenario, and return its result."""
        return self._run(app, scenario, _CrashingStore(None))

    def run_with_crashes(self, app: App, scenario: Callable[[], Awaitable[T]]) -> list[T]:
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
                results.append(self._run(app, scenario, store))
            except BaseException as error:
                error.add_note(f"the worker was to crash at write {len(results) + 1}")
                raise
            if not store.has_crashed:
                return results

    def _run(self, app: App, scenario: Callable[[], Awaitable[T]], store: MemoryStore) -> T:
        world = World(0)
        worker = world.process("worker")

        async def main() -> T:
            async with app:
                return await scenario()

        place, app._place = app._place, InMemory(store, worker.environment())
        try:
            return world.run(worker.run(main()), limit=LIMIT)
        finally:
            app._place = place
            app._forget_member()
