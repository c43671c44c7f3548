"""Follows a stop of uvicorn, which ends the lifespan only after the last response.

The other workers hand their entries to a worker with an open stream, so its kill loses all of them.
Under gunicorn, `supervisor.py` limits that wait. Otherwise only the operator knows when the kill comes.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from typing import Any, Final

from cache.exits.main_thread import find_coroutine_local
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

WARNING_DELAY: Final = 5.0
"""Seconds of an unlimited wait for requests after which a warning follows. Docker kills after 10 s."""


def uvicorn_server() -> Any:  # Any: an object of uvicorn
    """Return the server of uvicorn that handles SIGTERM in this process, or None. Do not poll this."""
    handler = signal.getsignal(signal.SIGTERM)
    server = getattr(handler, "__self__", None)
    if callable(handler) and "uvicorn" in sys.modules and not hasattr(server, "_captured_signals"):
        # The application's own handler may call uvicorn's.
        server = find_coroutine_local("Server._serve", "self")
    return server if hasattr(server, "_captured_signals") else None


def follow_uvicorn_stop() -> None:
    """Warn at uvicorn's stop if requests may keep it until a kill. Idempotent."""
    if (server := uvicorn_server()) is None or "shutdown" in vars(server):
        return
    shut_down = server.shutdown

    def warn() -> None:
        if server.config.timeout_graceful_shutdown is None and server.server_state.tasks:
            logger.warning(
                "cache.stop_delayed requests=%d: uvicorn waits for them without a limit, and a kill"
                " loses the entries. Pass --timeout-graceful-shutdown 5",
                len(server.server_state.tasks),
            )

    async def shutdown(*args: object, **options: object) -> None:
        timer = asyncio.get_running_loop().call_later(WARNING_DELAY, warn)
        try:
            await shut_down(*args, **options)
        finally:
            timer.cancel()

    server.shutdown = shutdown
