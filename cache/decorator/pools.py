"""`LoadPool`: the threads of one cached sync function. Threads that wait for loads cannot exhaust it.

A pool runs `size` loads and queues the others. It exceeds that limit in two cases only:

1. A thread of any pool waits for a queued load, and fewer than `size` threads of this pool work.
2. All its threads have waited for loads for `STALL_SECONDS`. They may wait for another process, whose threads
   wait for a load in this queue. The next load then starts.

Replacing each waiting thread at once would be simpler. But a burst of calls that all wait for one slow load
would then start a thread each.

A pool never exceeds `GROWTH_MAX` times its size. If that many threads have all waited for `FULL_SECONDS`, the
queued loads fail, because the threads may be waiting for them.
"""

from __future__ import annotations

import functools
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from typing import Any, Final, TypeVar

from cache.errors import CacheError
from cache.features.loads.waits import Waits, current_waits, reachable
from cache.runtime.threads import THREADS_MAX, busy_pools
from cache.values.keys import Key

R = TypeVar("R")
Job = tuple[Future[Any], Callable[[], Any]]  # Any: the result of any function

WATCH_SECONDS: Final = 0.01
"""Seconds between checks of a queue, because a thread may begin to wait for a load that is already queued."""
STALL_SECONDS: Final = 0.1
FULL_SECONDS: Final = 10.0
GROWTH_MAX: Final = 8
RETRY_THREADS_MAX: Final = 4
"""Threads for further loads of a running key. They are few, because all running keys may hang."""


def load_pool(name: str, key: Key) -> LoadPool:
    """Return the pool for a load of the function `name`.

    A thread runs on after its callers have left. Further loads of its key use a pool of that key, so that
    the retries of a hanging key cannot take the threads of other keys.
    """
    pools = busy_pools(LoadPool)
    place: object = name
    size = THREADS_MAX
    if (first := pools.get(name)) and any(load.key == key for load in first._running.copy()):
        place, size = (name, key), RETRY_THREADS_MAX
    return pools.get(place) or pools.setdefault(place, LoadPool(name, size))


class LoadPool(Executor):
    """Runs the loads of one function in threads, which end when the queue is empty."""

    def __init__(self, name: str, size: int) -> None:
        self._size = size
        self._ceiling = size * GROWTH_MAX
        self._name = f"cache.load.{name}"
        self._lock = threading.Lock()  # Guards changes. Other pools read a copy of `_running`.
        self._queued: OrderedDict[Waits, Job] = OrderedDict()
        self._running: set[Waits] = set()
        self._is_watched = False
        self._worked_at = 0.0
        """When a load last began, or a thread was last seen working."""

    def submit(self, function: Callable[..., R], /, *args: Any, **kwargs: Any) -> Future[R]:
        """Run `function` as the current load. Raises `RuntimeError` if no thread can start."""
        outcome: Future[R] = Future()
        load = current_waits()
        outcome.add_done_callback(lambda _: self._discard(load))
        with self._lock:
            self._queued[load] = outcome, functools.partial(function, *args, **kwargs)
            try:
                if len(self._running) < self._size:
                    self._start(load)
                elif not self._is_watched:
                    threading.Thread(target=self._watch, name=self._name).start()
                    self._is_watched = True
            except RuntimeError:
                del self._queued[load]
                raise
            self._start_awaited()
        return outcome

    def _discard(self, load: Waits) -> None:
        """Remove a cancelled load from the queue, which never advances while all threads hang."""
        with self._lock:
            self._queued.pop(load, None)

    def _start(self, load: Waits) -> None:
        job = self._queued[load]
        threading.Thread(target=self._work, args=(load, job), name=self._name).start()
        del self._queued[load]
        self._running.add(load)
        self._worked_at = time.monotonic()

    def _working_count(self) -> int:
        return sum(not load.is_waiting for load in self._running)

    def _start_awaited(self) -> None:
        free_count = min(self._size - self._working_count(), self._ceiling - len(self._running))
        if self._queued and free_count > 0:
            pools = filter(None, (reference() for reference in busy_pools(LoadPool).valuerefs()))
            awaited = reachable(load for pool in pools for load in pool._running.copy())
            with suppress(RuntimeError):  # No thread can start now. `_watch` tries again.
                for load in [load for load in awaited if load in self._queued][:free_count]:
                    self._start(load)

    def _watch(self) -> None:
        while True:
            time.sleep(WATCH_SECONDS)
            with self._lock:
                self._start_awaited()
                if not self._queued:
                    self._is_watched = False
                    return
                failed = self._end_stall()
            for outcome, _ in failed:  # Their callbacks take the lock.
                if outcome.set_running_or_notify_cancel():
                    outcome.set_exception(self._full_error())

    def _end_stall(self) -> list[Job]:
        """Start the next load if all threads have waited for too long. Return the jobs that must fail."""
        now = time.monotonic()
        if self._working_count():
            self._worked_at = now
        elif len(self._running) < self._ceiling:
            if now - self._worked_at >= STALL_SECONDS:
                with suppress(RuntimeError):  # No thread can start now.
                    self._start(next(iter(self._queued)))
        elif now - self._worked_at >= FULL_SECONDS:
            failed, self._queued = self._queued, OrderedDict()
            return list(failed.values())
        return []

    def _full_error(self) -> CacheError:
        return CacheError(
            f"{self._name}: all {self._ceiling} threads have waited for other loads for "
            f"{FULL_SECONDS:g} s; give those loads a timeout, recurse less deeply, or make the function async"
        )

    def _work(self, load: Waits, job: Job) -> None:
        while True:
            outcome, run = job
            if outcome.set_running_or_notify_cancel():
                try:
                    outcome.set_result(run())
                except BaseException as error:  # noqa: BLE001  # The future raises it.
                    outcome.set_exception(error)
            with self._lock:
                self._running.remove(load)
                if not self._queued or len(self._running) >= self._size:
                    return
                load, job = self._queued.popitem(last=False)
                self._running.add(load)
                self._worked_at = time.monotonic()
