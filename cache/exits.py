"""Shuts down the member of a blocking application gracefully when Python skips `atexit`.

Python skips it in three cases: SIGTERM without a handler, a child of `multiprocessing`, and a worker of
uvicorn, which raises SIGTERM again after its own shutdown. A member would then lose its entries.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

HANDLER_PATIENCE: Final = 2.0
"""Seconds for which the SIGTERM handler blocks the main thread. The thread then continues, because it may
hold a lock that the member needs to leave.
"""


def call_at_child_exit(leave: Callable[[], None]) -> None:
    """Call `leave` at the end of this process, if `multiprocessing` started it."""
    util = sys.modules.get("multiprocessing.util")
    if util is not None and util.process.parent_process() is not None:
        util.Finalize(None, leave, exitpriority=0)


def call_at_sigterm(leave: Callable[[], None]) -> None:
    """Call `leave` before SIGTERM ends this process. A handler of the application stays in place."""
    handler = signal.getsignal(signal.SIGTERM)
    server = getattr(handler, "__self__", None)
    if server is not None and hasattr(server, "_captured_signals"):
        # uvicorn has no setting for this. Without a signal to raise again it returns, and `atexit` runs.
        server._captured_signals = deque(maxlen=0)
    elif handler is signal.SIG_DFL and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, partial(_on_sigterm, leave))


def _on_sigterm(leave: Callable[[], None], *_: object) -> None:
    def leave_and_exit() -> None:
        try:
            leave()
        finally:
            signal.raise_signal(signal.SIGTERM)
            os._exit(128 + signal.SIGTERM)  # The first process of a container ignores the signal.

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    thread = threading.Thread(target=leave_and_exit, name="cache.exit")
    thread.start()
    thread.join(HANDLER_PATIENCE)
