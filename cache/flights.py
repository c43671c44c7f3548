"""`SingleFlight` lets concurrent callers share a load. `Loaded` controls how its result is stored."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Generic, TypeVar, cast

from cache.durations import DEFAULT
from cache.errors import CacheError, ClosedError, WrongLoopError
from cache.keys import Key, Ttl, has_prefix
from cache.tasks import cancel_and_wait

F = TypeVar("F")
V = TypeVar("V")


@dataclass(frozen=True, slots=True)
class Loaded(Generic[V]):
    """A value with storage options. A factory of `get_or_set` may return it instead of a bare value."""

    value: V
    ttl: Ttl = DEFAULT
    """Time to live, or `DEFAULT` for the one given to `get_or_set`."""
    tags: tuple[str, ...] = ()
    """Tags to add to those given to `get_or_set`."""
    store: bool = True
    """If False, the waiting callers get the value but the cache does not store it."""


Factory = Callable[[], Awaitable[V | Loaded[V]] | V | Loaded[V]]
"""A sync or async function that returns the value of an absent key."""


class Flight(Generic[V]):
    """One running load, with its number of waiters and the invalidations since it started."""

    __slots__ = ("invalidated", "is_outdated", "tags", "task", "waiter_count")

    def __init__(self, tags: Iterable[str]) -> None:
        self.tags = dict.fromkeys(tags)
        self.task: asyncio.Task[V]  # The creator sets it before sharing the flight.
        self.waiter_count = 0
        self.is_outdated = False
        """Whether the key was written during the load."""
        self.invalidated: dict[str, None] = {}
        """Tags that were invalidated since the load began."""

    def may_keep(self, tags: Iterable[str]) -> bool:
        """Return whether the value may be stored: its key was not written, nor one of `tags` invalidated."""
        return not self.is_outdated and not any(tag in self.invalidated for tag in tags)


class SingleFlight(Generic[V]):
    """Lets concurrent callers of the same key share one load.

    Each load runs in its own task. The task is cancelled when its last waiter leaves, or by `close`.
    """

    def __init__(self) -> None:
        self.loading: dict[Key, Flight[V]] = {}  # Loads that a caller may still join.
        self._tasks: dict[asyncio.Task[V], None] = {}  # Includes outdated loads.
        self.is_closed = False

    async def run(
        self,
        key: Key,
        factory: Factory[V],
        keep: Callable[[Loaded[V], Flight[V]], object],
        tags: Iterable[str] = (),
    ) -> V:
        """Start or join the load of `key` and return its value.

        `keep` receives the result first and decides whether to store it. `tags` are the value's tags, as far
        as they are known before the load.

        Raises:
            ClosedError: `close` was called during the load.
            WrongLoopError: the key is being loaded on another loop.
            CacheError: the load cancelled itself.
        """
        flight = self.loading.get(key)
        if flight is not None and not self._is_shareable(flight):
            flight = None
        if flight is None:
            flight = self.loading[key] = self._start(key, factory, keep, tags)
        flight.waiter_count += 1
        try:
            return await asyncio.shield(flight.task)
        except asyncio.CancelledError:
            current = asyncio.current_task()
            if flight.task.cancelled() and current is not None and not current.cancelling():
                if self.is_closed:
                    raise ClosedError("the cache was closed during the load") from None
                raise CacheError("the load was cancelled from inside; nothing stored") from None
            raise
        finally:
            flight.waiter_count -= 1
            if flight.waiter_count == 0 and not flight.task.done():
                self._detach(key, flight)  # New callers must not join a cancelled load.
                if not flight.task.get_loop().is_closed():
                    flight.task.cancel()

    def _is_shareable(self, flight: Flight[V]) -> bool:
        """Return whether this loop can wait for a load. Discards a load whose loop was closed.

        Raises:
            WrongLoopError: the load runs on another thread's loop.
        """
        loop = flight.task.get_loop()
        if loop is asyncio.get_running_loop():
            return True
        if loop.is_closed():
            self._tasks.pop(flight.task, None)
            return False
        raise WrongLoopError(
            "this key is being loaded in another event loop; use a cache from one loop at a time, "
            "or `cache.SyncCache` from several threads"
        )

    def _start(
        self,
        key: Key,
        factory: Factory[V],
        keep: Callable[[Loaded[V], Flight[V]], object],
        tags: Iterable[str],
    ) -> Flight[V]:
        flight: Flight[V] = Flight(tags)

        async def load() -> V:
            try:
                loaded = await load_value(factory)
                if not self.is_closed:
                    self._detach(key, flight)  # The write in `keep` must not outdate this load.
                    keep(loaded, flight)
                return loaded.value
            finally:
                self._detach(key, flight)

        flight.task = asyncio.get_running_loop().create_task(load(), name="cache.load")
        self._tasks[flight.task] = None
        flight.task.add_done_callback(self._ended)
        return flight

    def _detach(self, key: Key, flight: Flight[V]) -> None:
        if self.loading.get(key) is flight:
            del self.loading[key]

    def _ended(self, task: asyncio.Task[V]) -> None:
        del self._tasks[task]

    def outdate(self, key: Key) -> None:
        """Record a write of `key`. Its running load still serves its waiters, but is not stored."""
        if flight := self.loading.pop(key, None):
            flight.is_outdated = True

    def outdate_all(self, prefix: str = "") -> None:
        """Record a write of every key that begins with `prefix`."""
        for key in tuple(self.loading):
            if has_prefix(key, prefix):
                self.outdate(key)

    def invalidate(self, tags: Iterable[str]) -> None:
        """Record an invalidation of `tags`. Running loads of values with one of them are not stored."""
        gone = dict.fromkeys(tags)
        for key, flight in tuple(self.loading.items()):
            if gone.keys() & flight.tags.keys():
                self.outdate(key)  # New callers must not get the old value.
            else:
                flight.invalidated.update(gone)  # The load may still add one of them.

    async def close(self) -> None:
        """Cancel every load and wait until all have ended; idempotent."""
        self.is_closed = True
        for task in tuple(self._tasks):
            if task.get_loop().is_closed():
                del self._tasks[task]  # It never ends.
        if self._tasks:  # Without a load to wait for, no loop is needed either.
            await cancel_and_wait(self._tasks)


def check_factory(factory: F) -> F:
    """Return `factory`, or raise `TypeError` if it is not callable."""
    if not callable(factory):
        raise TypeError(
            f"get_or_set needs a function that makes the value, not {type(factory).__name__}; "
            "to store a value itself, use add"
        )
    return factory


async def load_value(factory: Factory[V]) -> Loaded[V]:
    """Run a sync or async factory and return its result as `Loaded`."""
    made = check_factory(factory)()
    value = await made if inspect.isawaitable(made) else made
    if isinstance(value, Loaded):
        return value
    return Loaded(cast(V, value))  # The other types were excluded above.
