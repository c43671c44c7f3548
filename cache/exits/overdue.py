"""Closes the caches of a worker whose server has run out of time, whatever that server still waits for.

A server waits for requests, hooks and threads before it ends the lifespan or the process. The other workers
hand their entries to a worker that is delayed in this way, so its kill would lose them all. Each member
therefore compares the stop with the time limits of its server. Only gunicorn and Hypercorn need that:
uvicorn keeps its own limit, and `uwsgi.py` handles uWSGI.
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
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

CHECK_INTERVAL: Final = 0.25
"""Seconds between two checks of the server. `supervisor.TIMEOUT_MARGIN` must be several times as long."""


async def leave_when_overdue(leave: gunicorn.Leave, is_leaving: Callable[[], bool]) -> None:
    """Call `leave` and close the async members once the server's time is up. Stop when `is_leaving()`."""
    is_overdue = (
        gunicorn.is_stop_overdue if supervisor.attached_worker() else hypercorn.watch_stop()
    )
    while is_overdue is not None and not is_leaving():
        if is_overdue():
            _close_caches(leave, "--graceful-timeout", then=lambda: None)
            return
        if supervisor.has_timed_out():
            if callable(signal.getsignal(signal.SIGTERM)):
                os.kill(
                    os.getpid(), signal.SIGTERM
                )  # A worker that recovers must not keep serving.
            _close_caches(leave, "--timeout", then=supervisor.allow_kill)
            return
        await asyncio.sleep(CHECK_INTERVAL)


def _close_caches(leave: gunicorn.Leave, option: str, *, then: Callable[[], None]) -> None:
    worker = supervisor.attached_worker()

    def close() -> None:
        try:
            async_members().begin_leave()
            leave(task_timeout=0.0 if worker else None)  # Only gunicorn kills at a known time.
            async_members().wait_while_busy()
        finally:
            then()

    logger.warning(
        "cache.worker_overdue: the caches close now, because this worker is still busy at the server's %s."
        " Later calls raise ClosedError",
        option,
    )
    if worker:
        worker.booted = (
            True  # A start that still uses the cache will fail, which would halt the master.
        )
    threading.Thread(target=close, name="cache.exit", daemon=True).start()
