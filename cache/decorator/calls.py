"""`AsyncCalls`: serves the calls of a function from an async cache, and runs reloads in tasks."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Iterable
from contextvars import copy_context
from functools import partial
from typing import Any, Protocol, TypeVar, runtime_checkable

from cache.decorator.decisions import Decisions
from cache.decorator.plan import Args, Call, Kwargs, Load, Plan
from cache.decorator.policy import FAULTS
from cache.decorator.pools import load_pool
from cache.decorator.tasks import BackgroundTasks, Work
from cache.decorator.waiting import within
from cache.features.loads.cached_factory import CachedFactory
from cache.features.loads.flights import Loaded, SingleFlight
from cache.features.loads.waits import Waits
from cache.runtime.asyncio_cleanup import FutureWaiters
from cache.runtime.threads import in_thread
from cache.values.entries import ABSENT, UNKNOWN, CacheEntry
from cache.values.keys import Key, Ttl

T = TypeVar("T")


@runtime_checkable
class AsyncCache(Protocol):
    """The methods that the decorator requires. It also uses the private hooks of `Cache`."""

    async def __aenter__(self) -> object:
        """Distinguishes an async cache from a blocking one, whose other methods have the same names."""

    async def get(self, key: Key, default: Any, /) -> Any:
        """Return the value of `key`, or `default`."""

    async def get_entry(self, key: Key) -> CacheEntry[Any] | None:
        """Return the value of `key` with the seconds it has left."""

    async def delete(self, key: Key) -> bool:
        """Remove `key`; return whether it was present."""

    async def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`."""

    async def get_or_set(
        self,
        key: Key,
        factory: Callable[[], Any],
        *,
        ttl: Ttl,
        tags: Iterable[str],
        min_ttl: float = 0.0,
    ) -> Any:
        """Return the value of `key`. If it is absent, store the result of `factory`.

        `factory` may call `delete` for `key`.
        """


class AsyncCalls(Decisions[FutureWaiters[Any]]):
    """Serves the calls of one function from an async cache.

    It needs no event loop before the first call. Each loop runs its own reloads.
    """

    def __init__(self, cache: AsyncCache, plan: Plan, *, is_async: bool) -> None:
        read_here = cache._reading_here() if hasattr(cache, "_reading_here") else None
        if plan.settings.needs_entry:
            entry_of = getattr(cache, "get_entry_nowait", None)
            read_here = entry_of and (lambda key, _: entry_of(key))
        super().__init__(cache, plan, read_here or (lambda key, _: UNKNOWN))
        self._is_async = is_async
        self._tasks = BackgroundTasks()

    # -- loads -------------------------------------------------------------------------------

    async def _load(self, load: Load) -> Loaded[Any]:
        """Run the function, and return its value with the time to live and tags."""
        self.counts.loads += 1
        started_at = self.plan.settings.clock.monotonic()
        args, kwargs = load.arguments()
        try:
            if self._is_async:
                made = self.plan.function(*args, **kwargs)
            else:  # It would block the loop, and other members consider a stalled member dead.
                made = await self._run_in_thread(load.call.key, args, kwargs)
            if inspect.isawaitable(made):  # Only once, because an ORM row may await to itself.
                made = await made
            loaded = self.plan.finish(load, made, started_at)
        except Exception as error:
            self.plan.count_error(error)
            raise
        if load.is_reload and not loaded.store:
            await self._remove_replaced(load)
        return loaded

    async def _run_in_thread(self, key: Key, args: Args, kwargs: Kwargs) -> Any:
        run = partial(_run_blocking, self.plan.function, *args, **kwargs)
        module = getattr(self.plan.function, "__module__", None)
        pool = load_pool(f"{module}.{self.plan.name}", key)
        waits = Waits(key)  # A custom cache may load without a flight.
        with waits.awaited():
            with waits.running():
                result = in_thread(copy_context().run, run, pool=pool)
            return await result

    async def _get_or_set(self, call: Call, load: Load, min_ttl: float) -> Any:
        factory = CachedFactory(self._load, load)
        factory.limit = partial(self._limited, call)
        ttl, tags = self._policy.row_ttl(), self.plan.tags(call)
        earlier_fault = call.fault
        value = await self.cache.get_or_set(call.key, factory, ttl=ttl, tags=tags, min_ttl=min_ttl)
        if call.fault is not None and call.fault is not earlier_fault:
            self._policy.cache_failed(call.fault)
        return value

    async def _limited(
        self,
        call: Call,
        request: Coroutine[Any, Any, T],
        poll_seconds: float = 0.0,
        *,
        is_write: bool = False,
    ) -> T:
        """Await a request of `get_or_set`; see `RequestLimit`."""
        seconds = None if self._timeout is None else self._timeout + poll_seconds
        try:
            return await within(request, seconds, is_write=is_write)
        except FAULTS as error:
            call.fault = error
            raise

    async def _request(
        self,
        seconds: float | None,
        method: Callable[..., Any],
        *args: object,
        is_write: bool = False,
    ) -> Any:
        return await within(method(*args), seconds, is_write=is_write)

    async def _call_without_cache(self, call: Call) -> Any:
        """Call the function once for all callers in this process that wait for the key."""
        self._flights.follow_invalidations()
        load = partial(self._load, Load(call))
        return await self._flights.run(call.key, load, tags=self.plan.tags(call))

    # -- in the background -------------------------------------------------------------------

    def _run_soon(self, key: Key | None, work: Work) -> FutureWaiters[Any] | None:
        return self._tasks.start(key, work)

    async def _wait_for(self, refresh: FutureWaiters[Any], seconds: float) -> Any:
        await refresh.wait(seconds)
        task = refresh.future
        return task.result() if task.done() and not task.cancelled() else ABSENT

    async def close(self) -> None:
        """Cancel background reloads and loads that bypass a failing cache, and wait until they stop."""
        flights, self._flights = self._flights, SingleFlight()
        await self._tasks.cancel()
        await flights.close()


def _run_blocking(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function in a thread of its pool. Replace an exception that the event loop cannot carry.

    `SystemExit` and `KeyboardInterrupt` would stop the loop, and `StopIteration` would hang the waiters.
    """
    try:
        return function(*args, **kwargs)
    except BaseException as error:
        if isinstance(error, Exception) and not isinstance(error, StopIteration):
            raise
        raise RuntimeError(f"the function raised {type(error).__name__}") from error
