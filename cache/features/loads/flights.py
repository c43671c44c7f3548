"""`SingleFlight` lets concurrent callers share a load. `Loaded` controls how its result is stored."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

from cache.errors import CacheError, ClosedError
from cache.features.drivers import driving_loop
from cache.features.loads.waits import CURRENT, Waits
from cache.runtime.asyncio_cleanup import FutureWaiters, cancel_and_wait
from cache.runtime.forks import watch
from cache.runtime.threads import singleton
from cache.values.durations import DEFAULT, Default, parse_ttl
from cache.values.entries import CacheEntry
from cache.values.keys import Key, Ttl, check_tags, has_prefix
from cache.values.sharing import private_error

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

    def __post_init__(self) -> None:
        try:
            if not isinstance(self.ttl, Default):
                parse_ttl(self.ttl)
        except ValueError as error:
            raise ValueError(
                f"Loaded: {error}; to store nothing, return Loaded(value, store=False)"
            ) from None

    def _tags_with(self, given: tuple[str, ...]) -> tuple[str, ...]:
        """Return the tags given to `get_or_set` and the value's own, validated."""
        return check_tags((*given, *check_tags(self.tags))) if given or self.tags != () else ()


Factory = Callable[[], Awaitable[V | Loaded[V]] | V | Loaded[V]]
"""A sync or async function that returns the value of an absent key."""


class Flight(Generic[V]):
    """One running load, with its number of waiters and the invalidations since it started."""

    __slots__ = (
        "__weakref__",
        "has_begun",
        "has_late_caller",
        "invalidated",
        "is_outdated",
        "loop",
        "tags",
        "task",
        "twins",
        "waiter_count",
        "waiters",
        "waits",
    )

    def __init__(
        self, key: Key, tags: Iterable[str], loop: asyncio.AbstractEventLoop | None
    ) -> None:
        self.loop = loop
        """The event loop of `task`. None for a load that a thread runs, which has no task."""
        self.waits = Waits(key)
        self.twins: dict[asyncio.AbstractEventLoop, Flight[V]] = {}
        """Loads of the same key on other event loops. Their values are not stored."""
        self.tags = dict.fromkeys(tags)
        self.task: asyncio.Task[V]  # The creator sets it before sharing the flight.
        self.waiters: FutureWaiters[V]
        self.waiter_count = 0
        self.has_begun = False
        """Whether `task` has started, so that a caller who joins now may be later than the load."""
        self.has_late_caller = False
        self.is_outdated = False
        """Whether the key was, or may have been, written during the load."""
        self.invalidated: dict[str, None] = {}
        """Tags that were invalidated since the load began."""

    def may_keep(self, tags: Iterable[str]) -> bool:
        """Return whether the value may be stored: its key was not written, nor one of `tags` invalidated."""
        return not self.is_outdated and self.invalidated.keys().isdisjoint(tags)


class ThreadFlight(Flight[V]):
    """A load that one thread runs and other threads wait for."""

    __slots__ = ("done", "error", "has_ended", "loaded")

    def __init__(self, key: Key, tags: tuple[str, ...]) -> None:
        super().__init__(key, tags, None)
        self.waiter_count = 1
        self.has_begun = True
        self.has_ended = False
        self.done: threading.Event | None = None
        """The first thread that waits creates it, under the lock of the flights."""
        self.loaded: Loaded[V] | None = None
        self.error: Exception | None = None
        """With neither a result nor an error, the thread was interrupted and another one has to load."""

    def end(self) -> None:
        """Wake the waiting threads. No new one may be able to join."""
        self.has_ended = True
        if self.done is not None:
            self.done.set()


class SingleFlight(Generic[V]):
    """Lets concurrent callers of the same key share one load.

    Each load runs in its own task. The task is cancelled when its last waiter leaves, or by `close`.
    Callers on different event loops do not wait for each other, because a loop may stop at any time.
    """

    def __init__(self) -> None:
        self.loading: dict[Key, Flight[V]] = {}  # Loads that a caller may still join.
        self.reserved: WeakValueDictionary[Key, Flight[V]] | None = None
        """The results of `reserve`. None before the first, which keeps the check of each write fast."""
        self._tasks: dict[asyncio.Task[V], None] = {}  # Includes outdated loads.
        self.lock = threading.RLock()
        """Guards `loading`, and is held during `keep`. A local cache guards its entries with it, too."""
        self.is_closed = False

    def survive_forks(self) -> None:
        """Hold the lock during each fork, so that the child inherits a consistent state without loads."""
        watch(
            self,
            SingleFlight._in_child,
            before=SingleFlight._before_fork,
            in_parent=lambda flights: flights.lock.release(),
        )

    def _before_fork(self) -> None:
        self.lock.acquire()

    def _in_child(self) -> None:
        self.loading.clear()  # The loading threads and loops do not run in the child.
        self.lock.release()

    async def run(
        self,
        key: Key,
        factory: Factory[V],
        keep: Callable[[Loaded[V], Flight[V]], object] = lambda loaded, flight: None,
        tags: Iterable[str] = (),
        *,
        needs_new_load: bool = False,
    ) -> V:
        """Start or join the load of `key` and return its value.

        `keep` receives the result first and may store it. By default nothing is stored. `tags` are the
        value's tags, as far as they are known before the load.

        With `needs_new_load`, the call waits for a load that has begun, and then starts or joins the next
        one. It outdates the load of another event loop or thread instead.

        If a load fails after the caller that began it has left, the others load with their own factory. The
        first one may have used a database session that its caller has closed.

        Raises:
            ClosedError: `close` was called during the load.
            CacheError: the load cancelled itself, or would wait for itself.
        """
        has_waited = False
        while True:
            with self.lock:
                flight, is_new = self._join(key, tags, replaces_others=needs_new_load)
                flight.has_late_caller |= flight.has_begun
                is_too_old = needs_new_load and flight.has_begun and not has_waited
                if is_new:
                    self._start(key, factory, keep, flight)
            try:
                with flight.waits.awaited():
                    value = await self._wait(key, flight)
                if not is_too_old:
                    return value
            except Exception:
                may_retry = is_too_old or (flight.waits.is_abandoned and not is_new)
                if self.is_closed or not (may_retry and flight.task.done()):
                    raise
            finally:
                if is_new and not flight.task.done():
                    flight.waits.abandon()
            has_waited = True

    def reserve(self, key: Key, tags: tuple[str, ...]) -> Flight[V]:
        """Return a flight that records the writes and invalidations of `key`, but that nobody joins."""
        if self.reserved is None:
            self.reserved = WeakValueDictionary()
        flight = self.reserved.get(key)
        if flight is None or not flight.may_keep(tags):
            self._end_reservation(key)
            flight = self.reserved[key] = Flight(key, tags, None)
        return flight

    def _end_reservation(self, key: Key) -> None:
        if self.reserved is not None and (flight := self.reserved.pop(key, None)):
            flight.is_outdated = True

    def running(self, key: Key) -> Flight[V] | None:
        """Return the load of `key` that a call would now join, if it has already begun."""
        flight = self.loading.get(key)
        return flight if flight is not None and flight.has_begun else None

    def _join(
        self, key: Key, tags: Iterable[str], *, replaces_others: bool
    ) -> tuple[Flight[V], bool]:
        """Return this event loop's load of `key`, and whether it is new, so that the caller must start it."""
        loop = asyncio.get_running_loop()
        flight = first = self.loading.get(key)
        if first is not None and first.loop is not loop:
            flight = first.twins.get(loop)
            if replaces_others or (first.loop is not None and not first.loop.is_running()):
                self.outdate(key)
                self._discard_dead()
                flight = first = None
        if flight is not None and flight.waiter_count and not flight.task.done():
            return flight, False
        flight = Flight(key, tags, loop)
        if first is None or first.loop is loop:
            self.loading[key] = flight
        else:
            if first.loop is not None:  # In a cycle, each twin would start another.
                first.waits.awaited().close()
            first.twins[loop], flight.is_outdated = flight, True
        return flight, True

    async def _wait(self, key: Key, flight: Flight[V]) -> V:
        flight.waiter_count += 1
        try:
            return await flight.waiters.result()
        except asyncio.CancelledError:
            current = asyncio.current_task()
            if flight.task.cancelled() and current is not None and not current.cancelling():
                if self.is_closed:
                    raise ClosedError("the cache was closed during the load") from None
                raise CacheError("the load was cancelled from inside; nothing stored") from None
            raise
        except Exception as error:
            if flight.waiter_count == 1:  # The other waiters have made their copies.
                raise
            own = private_error(error)
        finally:
            flight.waiter_count -= 1
            if flight.waiter_count == 0 and not flight.task.done():
                self.detach(key, flight)  # New callers must not join a cancelled load.
                flight.is_outdated = True  # It may ignore its cancellation, and writes now miss it.
                if not flight.task.get_loop().is_closed():
                    flight.task.cancel()
        raise own

    def run_blocking(
        self,
        key: Key,
        factory: Callable[[], Loaded[V]],
        keep: Callable[[Loaded[V], Flight[V]], object] = lambda loaded, flight: None,
        tags: tuple[str, ...] = (),
        read: Callable[[], CacheEntry[V] | None] = lambda: None,
        *,
        needs_new_load: bool = False,
    ) -> Loaded[V] | CacheEntry[V]:
        """Load `key` in this thread or wait for another thread's load, like `run`.

        `read` runs under the lock first. If it finds an entry, that is the result.
        """
        own: ThreadFlight[V] | None = None
        try:  # A signal handler may raise as soon as the load is registered.
            while True:
                with self.lock:
                    if (entry := read()) is not None:
                        return entry
                    flight = self.loading.get(key)
                    if not isinstance(flight, ThreadFlight):
                        self.outdate(key)  # Later writes would not find a loop's load.
                        own = ThreadFlight(key, tags)
                        self.loading[key] = own
                        break
                    flight.waiter_count += 1
                    flight.has_late_caller = True
                    done = flight.done = flight.done or threading.Event()
                with flight.waits.awaited():
                    done.wait()
                if needs_new_load:
                    needs_new_load = False
                elif flight.error is not None and not flight.waits.is_abandoned:
                    raise private_error(flight.error)
                elif flight.loaded is not None:
                    return flight.loaded
            with own.waits.awaited(), own.waits.running():
                loaded = factory()
            with self.lock:
                self.detach(key, own)
                keep(loaded, own)
            own.loaded = loaded
        except Exception as error:
            if own is not None:
                own.error = private_error(error)  # This thread's caller may change the original.
            raise
        finally:
            if own is not None:
                self.detach(key, own)
                own.end()
        return loaded

    def _discard_dead(self) -> None:
        """Discard the loads of closed loops, because they never end."""
        for task in self._tasks.copy():
            if task.get_loop().is_closed():
                self._tasks.pop(task, None)

    def _start(
        self,
        key: Key,
        factory: Factory[V],
        keep: Callable[[Loaded[V], Flight[V]], object],
        flight: Flight[V],
    ) -> None:
        async def load() -> V:
            CURRENT.set(flight.waits)
            try:
                if not hasattr(flight, "task"):  # An eager task must not load under the lock.
                    await asyncio.sleep(0)
                flight.has_begun = True
                loaded = await load_value(factory)
                with self.lock:
                    if not self.is_closed:
                        self.detach(key, flight)  # The write in `keep` must not outdate this load.
                        keep(loaded, flight)
                flight.waiters.wake()  # The task's own callback would take another turn.
                return loaded.value
            finally:
                self.detach(key, flight)

        flight.task = asyncio.get_running_loop().create_task(load(), name="cache.load")
        self._tasks[flight.task] = None
        flight.waiters = FutureWaiters(flight.task)
        flight.task.add_done_callback(self._ended)

    def detach(self, key: Key, flight: Flight[V]) -> None:
        """Stop new callers from joining `flight`, and writes from outdating it."""
        with self.lock:
            if self.loading.get(key) is flight:
                self.loading.pop(key, None)

    def _ended(self, task: asyncio.Task[V]) -> None:
        self._tasks.pop(task, None)

    def outdate(self, key: Key) -> None:
        """Record a write of `key`. Its running load still serves its waiters, but is not stored."""
        if flight := self.loading.pop(key, None):
            flight.is_outdated = True
        self._end_reservation(key)

    def outdate_current(self, key: Key) -> None:
        """Outdate the load of `key` that runs this code. Callers may still join a later load of the key."""
        if (flight := self.detach_current(key)) is not None:
            flight.is_outdated = True

    def detach_current(self, key: Key) -> Flight[V] | None:
        """Detach and return the load of `key` that runs this code. Return None if it is detached already."""
        flight = self.loading.get(key)
        if flight is None or flight.waits is not CURRENT.get():
            return None
        self.detach(key, flight)
        return flight

    def outdate_all(self, prefix: str = "") -> None:
        """Record a write of every key that begins with `prefix`."""
        for key in (*self.loading, *(self.reserved or ())):
            if has_prefix(key, prefix):
                self.outdate(key)

    def invalidate(self, tags: Iterable[str]) -> None:
        """Record an invalidation of `tags`. Running loads of values with one of them are not stored."""
        gone = dict.fromkeys(tags)
        self._invalidate(gone)
        for reference in _followers().keyrefs():  # `keyrefs` is atomic; other threads run.
            if (follower := reference()) is not None:
                follower._invalidate(gone)

    def follow_invalidations(self) -> None:
        """Apply the tag invalidations of every cache in this process, too. Idempotent.

        This is for loads that bypass a failing cache. Another cache's tag costs them one more load at most.
        """
        _followers()[self] = None

    def _invalidate(self, gone: dict[str, None]) -> None:
        for key, flight in tuple(self.loading.items()):
            if gone.keys() & flight.tags.keys():
                self.outdate(key)  # New callers must not get the old value.
            else:
                flight.invalidated.update(gone)  # The load may still add one of them.
        for flight in tuple((self.reserved or {}).values()):
            flight.invalidated.update(gone)

    def fail_threads(self) -> None:
        """Outdate the loads of threads, and raise `ClosedError` in the threads that wait for them."""
        with self.lock:
            for key, flight in tuple(self.loading.items()):
                if isinstance(flight, ThreadFlight):
                    self.outdate(key)
                    flight.error = ClosedError("the cache was closed during the load")
                    flight.end()

    async def close(self) -> None:
        """Cancel every load and wait until those of this loop have ended; idempotent."""
        self.is_closed = True
        for task in self._tasks.copy():
            if (loop := task.get_loop()) is not driving_loop():
                self._tasks.pop(task, None)
                with suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(task.cancel)
        if self._tasks:  # Without a load to wait for, no loop is needed either.
            await cancel_and_wait(self._tasks)


@singleton
def _followers() -> WeakKeyDictionary[SingleFlight[Any], None]:  # Any: values of every type
    # The process has one registry, because a cache that has never connected has no flights to register with.
    return WeakKeyDictionary()


def check_factory(factory: F) -> F:
    """Return `factory`, or raise `TypeError` if it is not callable."""
    if not callable(factory):
        raise TypeError(
            f"get_or_set needs a function that makes the value, not {type(factory).__name__}; "
            "to store a value itself, use add"
        )
    return factory


def run_factory(factory: Callable[[], Any]) -> Loaded[Any]:  # Any: values of every type
    """Run a sync factory and return its result as `Loaded`. Raises `CacheError` for an async one."""
    made = check_factory(factory)()
    if isinstance(made, Loaded):
        return made
    if inspect.isawaitable(made):
        if inspect.iscoroutine(made):
            made.close()
        raise CacheError("a factory of a SyncCache must not be async; use the async cache for it")
    return Loaded(made)


async def load_value(factory: Factory[V]) -> Loaded[V]:
    """Run a sync or async factory and return its result as `Loaded`."""
    made = check_factory(factory)()
    value = await made if inspect.isawaitable(made) else made
    if isinstance(value, Loaded):
        return value
    return Loaded(cast(V, value))  # The other types were excluded above.
