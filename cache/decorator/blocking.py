"""`BlockingCalls`: serves the calls of a sync function from a blocking cache, for any number of threads.

Reloads run in a small thread pool. The cache applies its own timeouts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import RLock
from typing import Any, Final, Protocol, runtime_checkable

from cache.decorator.decisions import Decisions, read
from cache.decorator.plan import Call, Load, Plan
from cache.decorator.policy import REFRESHES_MAX
from cache.decorator.tasks import Work
from cache.decorator.uncommitted import Uncommitted
from cache.errors import CodecError
from cache.features.loads.cached_factory import CachedFactory
from cache.features.loads.flights import Loaded, SingleFlight
from cache.features.loads.waits import detached_context
from cache.runtime.coroutines import run_at_once
from cache.runtime.forks import watch
from cache.runtime.transactions import open_transactions
from cache.values.durations import DEFAULT
from cache.values.entries import ABSENT, CacheEntry
from cache.values.keys import Key, Ttl

REFRESH_THREADS: Final = 4
"""Maximum concurrent reloads of one function. Further reloads wait for a thread."""


@runtime_checkable
class BlockingCache(Protocol):
    """The methods of `SyncCache` that the decorator needs."""

    def get(self, key: Key, default: Any, /) -> Any:  # Any: values of any type
        """Return the value of `key`, or `default`."""
        ...

    def get_entry(self, key: Key) -> CacheEntry[Any] | None:
        """Return the value of `key` with the seconds it has left."""
        ...

    def delete(self, key: Key) -> bool:
        """Remove `key`; return whether it was present."""
        ...

    def invalidate_tags(self, *tags: str) -> int:
        """Remove every key that has one of `tags`."""
        ...

    def get_or_set(
        self,
        key: Key,
        factory: Callable[[], Any],  # Any: a value or `Loaded`
        *,
        ttl: Ttl = DEFAULT,
        tags: Iterable[str] = (),
        min_ttl: float = 0.0,
    ) -> Any:
        """Return the value of `key`. If it is absent, store the result of `factory`.

        `factory` may call `delete` for `key`.
        """
        ...


class BlockingCalls(Decisions[Future[Any]]):
    """Serves the calls of one sync function. Its coroutines block instead of suspending."""

    def __init__(self, cache: BlockingCache, plan: Plan) -> None:
        self._read: Callable[[Key, Any], Any] = lambda key, _: read(cache, plan, key)
        if not plan.settings.needs_entry:
            self._read = getattr(cache, "_peek", self._read)
        super().__init__(cache, plan, self._read)
        self._lock = RLock()  # guards `_refreshes`
        self._refreshes: dict[Key | None, Future[Any]] = {}
        self._threads: ThreadPoolExecutor | None = None
        self._uncommitted = Uncommitted(cache, self._commit_failed)
        watch(self, BlockingCalls._in_child)

    def _in_child(self) -> None:
        """Discard what belongs to the parent's threads. One of them may hold the lock."""
        self._lock, self._refreshes, self._threads = RLock(), {}, None
        self._flights = SingleFlight()

    # -- loads -------------------------------------------------------------------------------

    def _load(self, load: Load) -> Loaded[Any]:
        """Run the function, and return its value with the time to live and tags."""
        self.counts.loads += 1
        started_at = self.plan.settings.clock.monotonic()
        args, kwargs = load.arguments()
        try:
            loaded = self.plan.finish(load, self.plan.function(*args, **kwargs), started_at)
        except Exception as error:
            self.plan.count_error(error)
            raise
        if load.is_reload and not loaded.store:
            run_at_once(self._remove_replaced(load))
        return loaded

    async def _get_or_set(self, call: Call, load: Load, min_ttl: float) -> Any:
        if transactions := self._transactions():
            return self._load_uncommitted(transactions, load, min_ttl)
        factory = CachedFactory(self._load, load)
        ttl, tags = self._policy.row_ttl(), self.plan.tags(call)
        return self.cache.get_or_set(call.key, factory, ttl=ttl, tags=tags, min_ttl=min_ttl)

    async def _request(
        self,
        seconds: float | None,
        method: Callable[..., Any],
        *args: object,
        is_write: bool = False,
    ) -> Any:
        return method(*args)

    async def _call_without_cache(self, call: Call) -> Any:
        """Call the function once for all threads of this process that wait for the key."""
        if self._transactions():
            return self._load(Load(call)).value
        self._flights.follow_invalidations()
        load, tags = partial(self._load, Load(call)), tuple(self.plan.tags(call))
        return self._flights.run_blocking(call.key, load, tags=tags).value

    # -- inside a transaction ----------------------------------------------------------------

    def _transactions(self) -> list[Any]:
        return open_transactions() if self.plan.settings.on_commit else []

    def _load_uncommitted(self, transactions: list[Any], load: Load, min_ttl: float) -> Any:
        """Return a result that may be rolled back, and that no other caller gets before the commit."""
        remove = None
        if min_ttl == math.inf:
            remove, self._read_here = (
                partial(self._remover(), load.call.key),
                self._read_unless_changed,
            )
        run, load.is_kept = partial(self._load, load), True
        value = self._uncommitted.load(transactions, self.plan, load.call, run, remove)
        if self.plan.root is not None:
            with suppress(CodecError):
                return self.plan.root._as_read(value)
        return value

    def _repeat_at_commit(
        self, key: Key | None, method: Callable[..., object], *args: object
    ) -> None:
        if transactions := self._transactions():
            self._read_here = self._read_unless_changed  # Other functions need no such check.
            self._uncommitted.remove_at_commit(transactions, key, partial(method, *args))

    def _commit_failed(self, error: Exception) -> None:
        self._policy.cache_failed(error)

    def _read_unless_changed(self, key: Key, absent: Any) -> Any:
        """Read a key, unless this thread's transaction has invalidated or refreshed it."""
        uncommitted = self._uncommitted
        is_changed = uncommitted.removals and uncommitted.has_changed(self._transactions(), key)
        return absent if is_changed else self._read(key, absent)

    # -- in the background -------------------------------------------------------------------

    def _run_soon(self, key: Key | None, work: Work) -> Future[Any] | None:
        with self._lock:
            refresh = self._refreshes.get(key)
            if refresh is not None:
                return refresh
            if len(self._refreshes) >= REFRESHES_MAX:
                return None
            if self._threads is None:
                self._threads = ThreadPoolExecutor(REFRESH_THREADS, "cache.refresh")
            with suppress(RuntimeError):
                run = partial(_run_unless_stopped, self._threads, work)
                refresh = self._threads.submit(detached_context().run, run)
                self._refreshes[key] = refresh
                refresh.add_done_callback(partial(self._discard_refresh, key))
                return refresh
        # No thread can start, for example after the main thread has ended, so the caller does the work.
        refresh = Future()
        refresh.set_result(run_at_once(work()))
        return refresh

    async def _wait_for(self, refresh: Future[Any], seconds: float) -> Any:
        try:  # A `SystemExit` of the function ends only the reload.
            return refresh.result() if refresh.exception(seconds) is None else ABSENT
        except (TimeoutError, CancelledError):  # `close` cancels reloads.
            return ABSENT

    def _discard_refresh(self, key: Key | None, refresh: Future[Any]) -> None:
        with self._lock:
            if self._refreshes.get(key) is refresh:
                del self._refreshes[key]

    def close(self) -> None:
        """Cancel queued reloads and wait for running ones. The function stays usable."""
        with self._lock:
            threads, self._threads = self._threads, None
        if threads is not None:
            threads.shutdown(cancel_futures=True)


def _run_unless_stopped(pool: ThreadPoolExecutor, work: Work) -> Any:
    """Run queued work, or drop it if its pool refuses more. At exit, Python waits for the whole queue."""
    try:
        pool.submit(int)
    except RuntimeError as error:
        if "shutdown" in str(error):
            return ABSENT
    return run_at_once(work())
