"""Lets a process wake the event loops of others that share a folder with it.

Each listener has a named pipe there. Windows has none, so its listeners watch one file instead.
"""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.runtime.system.files import open_file, read_at, write_at

REST: Final = 0.005
"""Seconds for which a listener rests after a ring, so that a burst of rings wakes it once."""

LOOK_INTERVAL: Final = 0.02
RUNG: Final = "rung"
"""On Windows: the seconds between two looks, and the file that each ring changes."""


class WakeupListener:
    """Calls `on_ring` on the running loop after each `ring` of a folder."""

    def __init__(self, folder: Path, on_ring: Callable[[], None]) -> None:
        self._loop, self._on_ring = asyncio.get_running_loop(), on_ring
        self._timer: asyncio.TimerHandle | None = None
        if sys.platform == "win32":
            self._descriptor = open_file(folder / RUNG, os.O_RDWR | os.O_CREAT)
            self._look(read_at(self._descriptor, 8, 0))
        else:
            self._path = folder / secrets.token_hex(8)
            draft = self._path.with_suffix(".new")  # `ring` removes a pipe that nobody has open.
            os.mkfifo(draft, 0o600)
            self._descriptor = open_file(draft, os.O_RDWR)
            draft.rename(self._path)
            self._attend()

    def _look(self, before: bytes) -> None:
        now = read_at(self._descriptor, 8, 0)
        self._timer = self._loop.call_later(LOOK_INTERVAL, self._look, now)
        if now != before:
            self._on_ring()

    def _attend(self) -> None:
        self._loop.add_reader(self._descriptor, self._drain)

    def _drain(self) -> None:
        with suppress(BlockingIOError):
            os.read(self._descriptor, 65_536)
        self._loop.remove_reader(self._descriptor)
        self._timer = self._loop.call_later(REST, self._attend)
        self._on_ring()

    def close(self) -> None:
        """Stop listening."""
        if self._timer is not None:
            self._timer.cancel()
        if sys.platform != "win32":
            self._loop.remove_reader(self._descriptor)
            self._path.unlink(missing_ok=True)
        os.close(self._descriptor)

    def leave_to_parent(self) -> None:
        """Close the copy of a forked child."""
        os.close(self._descriptor)


def ring(folder: Path) -> None:
    """Wake all listeners of a folder, or raise `OSError`."""
    if sys.platform == "win32":
        descriptor = open_file(folder / RUNG, os.O_RDWR | os.O_CREAT)
        try:
            write_at(descriptor, os.urandom(8), 0)
        finally:
            os.close(descriptor)
        return
    for name in os.listdir(folder):  # noqa: PTH208  # It is faster.
        if "." not in name:
            _write_to(f"{folder}/{name}")


def _write_to(path: str) -> None:
    try:
        pipe = open_file(path, os.O_WRONLY)
        try:
            os.write(pipe, b"\0")
        finally:
            os.close(pipe)
    except OSError as error:
        if error.errno == errno.ENXIO:
            Path(path).unlink(missing_ok=True)
