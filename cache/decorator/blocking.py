"""`BlockingCalls`: serves the calls of a sync function from a blocking cache, for any number of threads.

Reloads run in a small thread pool. The cache applies its own timeouts.
"""

from __future__ import annotations

from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import RLock
from typing import Any, Final

from cache.decorator.call import FunctionCall
from cache.decorator.decisions import Decisions
from cache.decorator.plan import Plan
from cache.decorator.policy import REFRESHES_MAX
from cache.decorator.tasks import Work
from cache.features.drivers import drive
from cache.features.loads.waits import detached_context
from cache.runtime.forks import watch
from cache.values.entries import ABSENT
from cache.values.keys import Key

REFRESH_THREADS: Final = 4
"""Maximum concurrent reloads of one function. Further reloads wait for a thread."""


class BlockingCalls(Decisions[Future[Any]]):
    """Serves the calls of one sync function. `drive` runs its coroutines."""

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan, plan.view.requests, FunctionCall)
        self._lock = RLock()  # guards `_refreshes`
        self._refreshes: dict[Key | None, Future[Any]] = {}
        self._threads: ThreadPoolExecutor | None = None
        watch(self, BlockingCalls._in_child)

    def _in_child(self) -> None:
        """Discard what belongs to the parent's threads. One of them may hold the lock."""
        self._lock, self._refreshes, self._threads = RLock(), {}, None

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
        refresh.set_result(drive(work()))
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
    return drive(work())
