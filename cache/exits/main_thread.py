"""Follows the main thread: its end, and the objects of a server on its stack. Neither has a public interface.

Do not poll the `find_*` functions. They can deadlock with the garbage collector (gh-106883).
"""

from __future__ import annotations

import asyncio
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any


def call_at_main_thread_end(hook: Callable[[], None]) -> None:
    """Call `hook` before Python waits for other threads and their pools. The hooks run in reverse order."""
    with suppress(RuntimeError):  # The main thread has ended already.
        # These two modules register their hooks at import.
        from concurrent.futures import process, thread  # noqa: F401, PLC0415  # A slow import.

        threading._register_atexit(hook)  # type: ignore[attr-defined]  # It is private.


def find_local(function: str, name: str) -> Any:  # Any: an object of a server
    """Return a local variable of `function`, given by its qualified name, or None if that is not running."""
    if (top := sys._current_frames().get(threading.main_thread().ident or 0)) is None:
        return None
    frames = (one for one, _ in traceback.walk_stack(top) if one.f_code.co_qualname == function)
    return next((one.f_locals.get(name) for one in frames), None)


def find_main_task() -> asyncio.Task[object] | None:
    """Return the task that `asyncio.run` runs in the main thread, or None."""
    task = find_local("Runner.run", "task")
    return task if isinstance(task, asyncio.Task) else None


def find_coroutine_local(function: str, name: str) -> Any:  # Any: an object of a server
    """Like `find_local`, but also search the suspended tasks of the main thread's event loop."""
    if (found := find_local(function, name)) is not None or (main := find_main_task()) is None:
        return found
    for task in asyncio.all_tasks(main.get_loop()):
        coroutine: Any = task.get_coro()  # Any: whatever a coroutine awaits
        while (frame := getattr(coroutine, "cr_frame", None)) is not None:
            if frame.f_code.co_qualname == function:
                return frame.f_locals.get(name)
            coroutine = coroutine.cr_await
    return None
