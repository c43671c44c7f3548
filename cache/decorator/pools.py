"""`LoadPool`: the threads of one cached sync function. Threads that wait for loads cannot exhaust it.

A pool runs `size` loads and queues the others. It exceeds that limit in two cases only:

1. A thread of any pool waits for a queued load, and fewer than `size` threads of this pool work.
2. All its threads have waited for loads for `STALL_SECONDS`. They may wait for another process, whose threads
   wait for a load in this queue. The next load then starts.

Replacing each waiting thread at once would be simpler. But a burst of calls that all wait for one slow load
would then start a thread each.
"""

from __future__ import annotations

import functools
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from cache.keys import Key
from cache.threads import THREADS_MAX
from cache.waits import Waits, current_waits, reachable

R = TypeVar("R")
Job = tuple[Future[Any], Callable[[], Any]]  # Any: the result of any function

WATCH_SECONDS: Final = 0.01
"""Seconds between checks of a queue, because a thread may begin to wait for a load that is already queued."""
STALL_SECONDS: Final = 0.1
RETRY_THREADS_MAX: Final = 4
"""Threads for further loads of a running key. They are few, because all running keys may hang."""


def load_pool(name: str, key: Key) -> LoadPool:
    """Return the pool for a load of the function `name`.

    A thread runs on after its callers have left. Further loads of its key use a pool of that key, so that
    the retries of a hanging key cannot take the threads of other keys.
    """
    lock, pools = _pools(os.getpid())
    place: object = name
    size = THREADS_MAX
    with lock:
        if (first := pools.get(name)) and any(load.key == key for load in first._running):
            place, size = (name, key), RETRY_THREADS_MAX
        return pools.get(place) or pools.setdefault(place, LoadPool(name, size))


@functools.lru_cache(maxsize=1)
def _pools(_process: int) -> tuple[threading.Lock, WeakValueDictionary[object, LoadPool]]:
    """Return the busy pools of a process, and the lock that guards them. A forked child needs its own."""
    return threading.Lock(), WeakValueDictionary()


class LoadPool(Executor):
    """Runs the loads of one function in threads, which end when the queue is empty."""

    def __init__(self, name: str, size: int) -> None:
        self._size = size
        self._name = f"cache.load.{name}"
        self._lock, self._pools = _pools(os.getpid())
        self._queued: OrderedDict[Waits, Job] = OrderedDict()
        self._running: set[Waits] = set()
        self._is_watched = False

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

    def _working_count(self) -> int:
        return sum(not load.is_waiting for load in self._running)

    def _start_awaited(self) -> None:
        if self._queued and (room := self._size - self._working_count()) > 0:
            awaited = reachable(load for pool in self._pools.values() for load in pool._running)
            with suppress(RuntimeError):  # No thread can start now. `_watch` tries again.
                for load in [load for load in awaited if load in self._queued][:room]:
                    self._start(load)

    def _watch(self) -> None:
        worked_at = time.monotonic()
        while True:
            time.sleep(WATCH_SECONDS)
            with self._lock, suppress(RuntimeError):  # No thread can start now.
                self._start_awaited()
                if not self._queued:
                    self._is_watched = False
                    return
                if self._working_count():
                    worked_at = time.monotonic()
                elif time.monotonic() - worked_at >= STALL_SECONDS:
                    worked_at = time.monotonic()
                    self._start(next(iter(self._queued)))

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
