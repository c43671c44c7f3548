"""Closes the caches of a worker that has run out of time, whatever its server still waits for.

A server waits for requests, hooks and threads before it ends the lifespan or the process. The other workers
hand their entries to a worker that is delayed in this way, so its kill would lose them all. Each member
therefore compares its worker with the time limits of gunicorn or Hypercorn. Standalone uvicorn sets no time
limit, and `uwsgi.py` handles uWSGI.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable
from typing import Final

from cache.exits import gunicorn, hypercorn, supervisor
from cache.exits.async_members import async_members
from cache.exits.leave import Leave
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

POLL_INTERVAL: Final = supervisor.TIMEOUT_MARGIN / 4
"""Seconds between two checks of the time limits."""


def stop_poller() -> Callable[[], bool] | None:
    """Return a function that says whether a stop's time is up, or None if no server limits that time."""
    return gunicorn.stop_poller() or hypercorn.stop_poller()


async def leave_at_time_limit(
    poll_stop: Callable[[], bool], leave: Leave, is_leaving: Callable[[], bool]
) -> None:
    """Call `leave` and close the async members once the server's time is up. Stop when `is_leaving()`."""
    while not is_leaving():
        if poll_stop():
            _close_caches(leave, "--graceful-timeout", then=lambda: None)
            return
        if supervisor.poll_timeout():
            # A worker that recovers must not keep serving.
            if callable(signal.getsignal(signal.SIGTERM)):
                os.kill(os.getpid(), signal.SIGTERM)
            _close_caches(leave, "--timeout", then=supervisor.allow_kill)
            return
        await asyncio.sleep(POLL_INTERVAL)


def _close_caches(leave: Leave, option: str, *, then: Callable[[], None]) -> None:
    worker = supervisor.attached_worker()

    def close() -> None:
        try:
            leave(task_timeout=0.0 if worker else None)  # Only gunicorn kills at a known time.
            async_members().wait_while_busy()
            # This comes last, because the worker may be blocked in a logging handler.
            logger.warning(
                "cache.out_of_time: the caches have closed, because this worker was still busy at the"
                " server's %s. Later calls raise ClosedError",
                option,
            )
        finally:
            then()

    if worker:  # A start that still uses the cache will fail, which would halt the master.
        worker.booted = True
    async_members().begin_leave()
    threading.Thread(target=close, name="cache.exit", daemon=True).start()
