"""Engines run the blocking calls of `SyncCache` on an async cache.

`DirectEngine` runs them in the calling thread. `LoopEngine` serves the caches that belong to an event loop.
Both run the factories of `get_or_set` in the calling thread, where a factory finds its thread-local
connections, may call the cache and blocks no loop.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import queue
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar, cast

from cache.api import Cache, CacheStats, ConnectedCache
from cache.backends.local import LocalCache
from cache.errors import CacheError, ClosedError, CodecError, WrongLoopError
from cache.features.drivers import drive
from cache.features.loads.cached_factory import CachedFactory, is_counted
from cache.features.loads.flights import Loaded, run_factory
from cache.features.loads.waits import CURRENT, Waits
from cache.runtime.background import (
    CHECK_INTERVAL,
    Stall,
    check_may_wait,
    delay_exit,
    loop_thread,
    submit,
    wait_for,
)
from cache.runtime.forks import watch
from cache.runtime.threads import running_loop
from cache.values.entries import UNKNOWN
from cache.values.keys import Key, Ttl

if TYPE_CHECKING:
    from cache.features.entries.reads import Reads

R = TypeVar("R")


SyncFactory = Callable[[], Any]
"""Returns the value of an absent key, or `Loaded`."""

Method = Callable[..., Coroutine[Any, Any, R]]
"""A method of an async cache."""

Outcome = Loaded[Any] | Exception
"""The result or error of a factory. An error travels as a result, because futures reject `StopIteration`."""

Reader = Callable[..., Any]
"""A blocking `get(key, default)`."""


def engine_for(
    cache: Cache[Any],  # Any: values of every type
    loop: asyncio.AbstractEventLoop | None,
    *,
    may_block_loop: bool = False,
) -> Engine:
    """Return an engine for a cache or view that runs on `loop`. None selects the background loop."""
    root = cache._root()
    if root._runs_in_any_thread:
        return DirectEngine(root)
    return LoopEngine(root, loop, may_block_loop=may_block_loop)


# -- in the calling thread -----------------------------------------------------------------------


def _drive(method: Method[R], *args: object, **kwargs: object) -> R:
    return drive(method(*args, **kwargs))


class DirectEngine:
    """Runs the coroutines of a cache in the calling thread."""

    run = staticmethod(_drive)

    def __init__(self, root: Cache[Any]) -> None:
        self.root = root

    def reader(self, cache: Cache[Any], *, loads: bool = True) -> Reader:
        """Return a blocking `get` for the root or a view of it. Without `loads`, it is `_peek`."""
        read_here, read = cache._reading_here(), cache.get if loads else cache._peek
        if read_here is None:
            return lambda key, default=None: drive(read(key, default))
        if isinstance(self.root, LocalCache):
            return read_here  # It never waits.
        if loads and cache is self.root:
            read = cast("Reads[Any]", cache)._get_elsewhere

        def get(key: Key, default: object = None) -> Any:
            value = read_here(key, default)
            return drive(read(key, default)) if value is UNKNOWN else value

        return get

    def load(self, cache: Cache[Any], key: Key, factory: SyncFactory, **options: Any) -> Any:
        """Run `get_or_set`."""
        return drive(cache.get_or_set(key, factory, **options))

    def stats(self, cache: Cache[Any]) -> CacheStats:
        """Return the statistics of the cache."""
        return cache.stats()

    def close_scan(self, keys: AsyncIterator[object]) -> None:
        """Do nothing, because a scan holds no resources."""

    def close(self) -> None:
        """Close the cache."""
        drive(self.root.close())


# -- on the loop -----------------------------------------------------------------------------------


class FactoryRelay:
    """Runs a factory in a waiting thread on behalf of the event loop.

    The async cache gets `request` as its factory. The thread stays in `serve` until `get_or_set` finishes.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, factory: SyncFactory) -> None:
        self._loop = loop
        self._factory = factory
        self._requests: queue.SimpleQueue[asyncio.Future[Outcome] | None] = queue.SimpleQueue()
        self._waiting: asyncio.Future[Outcome] | None = None  # Used only on the loop.
        self._waits: Waits  # `request` sets it before it wakes the thread.
        self._left = False  # Used only on the loop.
        self.outcome: Outcome | None = None
        """The result or the error of the factory's last run. Used only in the waiting thread."""

    async def request(self) -> Loaded[Any]:
        """Have the waiting thread run the factory, and return the result. Runs on the loop."""
        if self._left:
            raise CacheError("the loading thread was interrupted; nothing stored")
        self._waits = CURRENT.get() or Waits("")  # A custom cache may load without a flight.
        self._waiting = self._loop.create_future()
        self._requests.put(self._waiting)
        outcome = await self._waiting
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def finished(self, _: object) -> None:
        """Make `serve` return. Any thread may call this."""
        self._requests.put(None)

    def serve(self) -> None:
        """Run the factory on each request, until `finished` is called or the loop has closed."""
        while (request := self._next_request()) is not None:
            try:
                with self._waits.running():
                    outcome: Outcome = run_factory(self._factory)
            except Exception as raised:  # noqa: BLE001  # it reaches the caller through the cache
                outcome = raised
            self.outcome = outcome
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(_settle, request, outcome)

    def _next_request(self) -> asyncio.Future[Outcome] | None:
        stall = Stall(self._loop)
        while True:
            with suppress(queue.Empty):
                return self._requests.get(timeout=CHECK_INTERVAL)
            if self._loop.is_closed():
                return None
            stall.check()

    def leave(self) -> None:
        """Fail current and later requests, because the thread was interrupted. Runs on the loop."""
        self._left = True
        if self._waiting is not None:
            error = CacheError("the loading thread was interrupted; nothing stored")
            _settle(self._waiting, error)


def _settle(request: asyncio.Future[Outcome], outcome: Outcome) -> None:
    if not request.done():
        request.set_result(outcome)


class LoopEngine:
    """Calls a cache on its event loop, from other threads."""

    def __init__(
        self, root: Cache[Any], loop: asyncio.AbstractEventLoop | None, *, may_block_loop: bool
    ) -> None:
        self.root = root
        self._may_block_loop = may_block_loop
        self._given_loop = loop
        self._is_member = isinstance(root, ConnectedCache) and root.is_member
        self._connected = root if isinstance(root, ConnectedCache) else None
        watch(self, LoopEngine._in_child)

    def _in_child(self) -> None:
        self._given_loop = None  # That loop belongs to the parent.

    def _own_loop(self) -> asyncio.AbstractEventLoop | None:
        return None if self._connected is None else self._connected.loop

    def _loop(self) -> asyncio.AbstractEventLoop:
        """Return the cache's current event loop, starting the background loop if it has none."""
        for loop in (self._own_loop(), self._given_loop):
            if loop is not None and not loop.is_closed():
                return loop
        thread = loop_thread()
        if self._is_member and thread.has_exited:
            raise ClosedError(
                "this process is exiting, and its member has left; register exit handlers after opening"
                " the cache"
            )
        thread.adopt(self.root)
        return thread.loop()

    def _check_may_wait(self, loop: asyncio.AbstractEventLoop) -> None:
        running, connected = running_loop(), self._connected
        if (
            running
            and running is not loop
            and connected is not None
            and connected._has_member_on(running)
        ):
            raise WrongLoopError(
                "a blocking call would wait for a member of the same cluster that runs on this thread's"
                " event loop; await that cache here, or give the blocking backend a cluster of its own,"
                " such as cluster://siblings/shop-limits"
            )
        check_may_wait(loop, may_block_loop=self._may_block_loop)

    def run(self, method: Method[R], *args: object, **kwargs: object) -> R:
        """Call an async method and return its result."""
        loop = self._loop()
        self._check_may_wait(loop)
        return wait_for(submit(loop, method, *args, on_end=None, **kwargs))

    def reader(self, cache: Cache[Any], *, loads: bool = True) -> Reader:
        """Return a blocking `get`."""
        # The cache replaces its methods when it opens.
        return lambda key, default=None: self.run(cache.get if loads else cache._peek, key, default)

    def load(
        self,
        cache: Cache[Any],
        key: Key,
        factory: SyncFactory,
        *,
        ttl: Ttl,
        tags: tuple[str, ...],
        min_ttl: float,
    ) -> Any:
        """Return the value of `key`; if this call is the one to load it, the factory runs in this thread."""
        loop = self._loop()
        self._check_may_wait(loop)
        relay = FactoryRelay(loop, factory)
        request = relay.request if is_counted(factory) else CachedFactory(relay.request)
        options = {"ttl": ttl, "tags": tags, "min_ttl": min_ttl}
        future = None
        try:  # A signal handler may raise as soon as the loop has the call.
            future = submit(loop, cache.get_or_set, key, request, on_end=relay.finished, **options)
            relay.serve()
        except BaseException:
            if future is not None:
                future.abandon()
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(relay.leave)
            raise
        try:
            return wait_for(future)
        except ClosedError:  # The close could not cancel a factory that ran in this thread.
            if relay.outcome is None or min_ttl == math.inf:
                raise
        if isinstance(relay.outcome, Exception):
            raise relay.outcome
        try:
            return self.root._as_read(relay.outcome.value)
        except CodecError:
            return relay.outcome.value

    def stats(self, cache: Cache[Any]) -> CacheStats:
        """Return the statistics of the cache."""

        async def stats() -> CacheStats:
            return cache.stats()

        return self.run(stats)

    def close_scan(self, keys: AsyncIterator[object]) -> None:
        """Close an unfinished scan in the background."""
        if inspect.isasyncgen(keys):
            submit(self._loop(), _end, keys)

    def close(self) -> None:
        """Close the cache."""
        if self._is_member and loop_thread().has_exited and self._own_loop() is None:
            return  # The exit hook has closed it, or it never started.
        loop = self._loop()
        self._check_may_wait(loop)
        future = submit(loop, self.root.close)
        try:
            delay_exit(future.wait)
        finally:
            future.abandon()  # It is unfinished only if a signal handler has raised, as at Ctrl-C.
        wait_for(future)


Engine = DirectEngine | LoopEngine
"""Runs the calls of a `SyncCache` and of its namespaces."""


async def _end(keys: Any) -> None:  # Any: an async generator
    await keys.aclose()
