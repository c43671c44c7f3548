"""`FolderChanges`: wakes a task when a file in a folder is written, created or closed.

It uses Linux's inotify. The exit of a process counts too, because the system closes its files. Callers fall
back to polling where inotify is missing or the user has no instance left.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.cluster.waiters import wait_for_event

IN_MODIFY: Final = 0x2
IN_CLOSE_WRITE: Final = 0x8
IN_CREATE: Final = 0x100
EVENTS: Final = IN_MODIFY | IN_CLOSE_WRITE | IN_CREATE
EVENT_BYTES: Final = 64 * 1024


class FolderChanges:
    """Watches one folder on one event loop.

    Raises:
        OSError: inotify is unavailable.
        NotImplementedError: this event loop cannot watch files.
    """

    def __init__(self, folder: Path) -> None:
        self._file = _watch(folder)
        self._changed = asyncio.Event()
        self._events = b""
        self._loop = asyncio.get_running_loop()
        try:
            self._loop.add_reader(self._file, self._read)
        except BaseException:
            os.close(self._file)
            raise

    def _read(self) -> None:
        with suppress(BlockingIOError):
            self._events += os.read(self._file, EVENT_BYTES)
        self._changed.set()

    async def wait(self, timeout: float) -> bytes:
        """Return after the next change since the last call, or after `timeout` seconds.

        The result contains the names of the files that changed.
        """
        await wait_for_event(self._changed, timeout)
        self._changed.clear()
        events, self._events = self._events, b""
        return events

    def close(self) -> None:
        """Stop watching."""
        self._loop.remove_reader(self._file)
        self.close_in_child()

    def close_in_child(self) -> None:
        """In a forked child: close the parent's file, without touching the parent's event loop."""
        os.close(self._file)


def _watch(folder: Path) -> int:
    import ctypes  # noqa: PLC0415  only a waiting process needs it

    library = ctypes.CDLL(None, use_errno=True)
    if not hasattr(library, "inotify_init1"):
        raise OSError("there is no inotify")
    file: int = library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    if file < 0:
        raise OSError(ctypes.get_errno(), "inotify_init1")
    if library.inotify_add_watch(file, os.fsencode(folder), ctypes.c_uint32(EVENTS)) < 0:
        os.close(file)
        raise OSError(ctypes.get_errno(), f"inotify_add_watch {folder}")
    return file
