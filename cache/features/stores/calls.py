"""Calls an application's `MapStore`: on one event loop, without context variables, and within a timeout."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from contextvars import Context
from typing import Any, Final, TypeVar

from cache.errors import IndeterminateError, OperationTimeoutError, StoreError, WrongLoopError
from cache.features.drivers import Tasks, is_blocking
from cache.features.stores.config import StoreConfig
from cache.features.stores.operations import PendingWrite
from cache.runtime.threads import running_loop
from cache.store.addresses import At
from cache.values.codec import decode_key
from cache.values.encoder import ValueCodec

R = TypeVar("R")

LOOP_CHECK: Final = 0.1
"""Seconds between two checks whether the loop of a call still runs."""

ABANDONED_MAX: Final = 64
"""Calls that may ignore their cancellation, before further ones are refused."""


class StoreLoop:
    """The event loop on which a cache calls its stores, because their connections belong to one loop.

    It is the loop of the first async caller. Blocking callers without one get `background()`. So do all
    callers once a loop has ended during the call of another thread, as loops of single requests do.
    """

    def __init__(
        self,
        tasks: Tasks,
        background: Callable[[], asyncio.AbstractEventLoop],
        on_move: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self._pid = 0
        self._has_cut_a_call = False
        self._tasks = tasks
        self._background = background
        self._on_move = on_move

    @property
    def is_running(self) -> bool:
        """Whether it has a loop that runs."""
        return self.loop is not None and self.loop.is_running() and self._pid == os.getpid()

    async def settle(self) -> asyncio.AbstractEventLoop:
        """Choose the loop unless one runs, and start `on_move` there."""
        if not self.is_running:
            is_own = not (await is_blocking() or self._has_cut_a_call)
            loop = asyncio.get_running_loop() if is_own else self._background()
            if not self.is_running:
                self.loop, self._pid = loop, os.getpid()
                if is_own:  # The task must begin before a short `asyncio.run` ends.
                    self._move()
                else:
                    loop.call_soon_threadsafe(self._move)
        assert self.loop is not None, "it runs"
        return self.loop

    def _move(self) -> None:
        self._tasks.spawn(self._on_move(), "cache.flush", Context())

    def forget(self) -> None:
        """Let the next caller choose the loop."""
        self.loop, self._has_cut_a_call = None, False

    async def check(self) -> None:
        """Raise `WrongLoopError` if the caller blocks the loop."""
        if await self.settle() is running_loop() and await is_blocking():
            raise WrongLoopError(
                "a blocking call would wait for a store that runs on this thread's event loop; await the"
                " async cache here"
            )

    async def run(self, work: Callable[[], Coroutine[Any, Any, R]], timeout: float) -> R:
        """Run a coroutine on the loop. A cancellation of the caller does not end it."""
        await self.check()
        loop, deadline = await self.settle(), time.monotonic() + timeout
        outcome: concurrent.futures.Future[asyncio.Task[R]] = concurrent.futures.Future()

        def start() -> None:
            if outcome.set_running_or_notify_cancel():
                self._tasks.spawn(work(), "cache.store").add_done_callback(outcome.set_result)

        with suppress(RuntimeError):  # The loop has closed.
            loop.call_soon_threadsafe(start, context=Context())
        waited = None if await is_blocking() else asyncio.wrap_future(outcome)
        while not outcome.done() and loop.is_running():
            if time.monotonic() > deadline:
                raise OperationTimeoutError("the event loop of the map's store does not respond")
            if waited is None:
                concurrent.futures.wait([outcome], LOOP_CHECK)
            else:
                await asyncio.wait([waited], timeout=LOOP_CHECK)
        if outcome.done() and not outcome.result().cancelled():
            return outcome.result().result()
        self._has_cut_a_call = self.loop is not None
        if outcome.cancel():
            return await self.run(work, timeout)
        raise IndeterminateError(
            "the cache, or the event loop of its store, closed during the call"
        )


class StoreCalls:
    """The calls of one store. They must run on the cache's `StoreLoop`."""

    def __init__(self, name: str, config: StoreConfig, tasks: Tasks) -> None:
        self._name = name
        self._config = config
        self._tasks = tasks
        self._running = 0
        self.codec = ValueCodec(config.serializer, name)
        self._abandoned: set[asyncio.Task[Any]] = set()  # Any: nobody reads their results

    async def load(self, places: list[At]) -> Mapping[Any, Any]:  # Any: keys and their rows
        """Return the rows that exist.

        Raises:
            StoreError: the store failed.
        """
        store, keys = self._config.store, [decode_key(at[1]) for at in places]

        async def load() -> Mapping[Any, Any]:
            return (
                {keys[0]: await store.load(keys[0])}
                if len(keys) == 1
                else await store.load_many(keys)
            )

        try:
            return await self._call(load)
        except Exception as error:
            raise self.error(error, "load") from error

    async def write(self, writes: Mapping[At, PendingWrite]) -> None:
        """Store values, or delete rows, but not both. Raises the store's own error."""
        store, decode = self._config.store, self.codec.decode
        versions = {decode_key(at[1]): pending.version for at, pending in writes.items()}
        items = {
            decode_key(at[1]): decode(one.value)
            for at, one in writes.items()
            if one.value is not None
        }
        if len(writes) > 1:
            await self._call(
                lambda: store.store_many(items, versions) if items else store.delete_many(versions)
            )
            return
        ((key, version),) = versions.items()
        await self._call(
            lambda: store.store(key, items[key], version) if items else store.delete(key, version)
        )

    async def wait(self) -> None:
        """Return when no call is running, apart from abandoned ones."""
        while self._running:  # noqa: ASYNC110  # Their callers need another turn to record the outcome.
            await asyncio.sleep(0.005)

    def error(self, error: BaseException, action: str) -> StoreError:
        """Return the error for a caller whose call the store has failed."""
        failure = StoreError(f"the store of map {self._name!r} could not {action}: {error!r:.200}")
        failure.__cause__ = error
        return failure

    async def _call(self, call: Callable[[], Coroutine[Any, Any, R]]) -> R:
        if len(self._abandoned) >= ABANDONED_MAX:
            raise OSError(f"{ABANDONED_MAX} earlier calls ignore their cancellation")
        task = self._tasks.spawn(call(), "cache.store.call", Context())
        self._running += 1
        try:
            await asyncio.wait([task], timeout=self._config.timeout)
        finally:
            self._running -= 1
        if not task.done():
            self._abandoned.add(task)
            task.add_done_callback(self._abandoned.discard)
            for one in self._abandoned:  # They may hold the connections of a pool.
                one.cancel()
            await asyncio.wait([task], timeout=1.0)
        if task.cancelled() or not task.done():
            raise TimeoutError(f"no response within {self._config.timeout:g} s")
        return task.result()


def is_unknown(error: BaseException) -> bool:
    """Return whether a write that has raised `error` may have been stored."""
    kinds = (TimeoutError, IndeterminateError)
    is_group = isinstance(error, BaseExceptionGroup) and error.subgroup(kinds) is not None
    return is_group or isinstance(error, kinds)
