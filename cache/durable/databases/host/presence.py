"""Lets the processes of a host wake each other, and shows which workers are alive.

bells/ID        a named pipe of each process that waits for changes
workers/NAME    a file that its worker locks while it lives, and touches while it runs
"""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from cache.runtime.file_locks import lock_file
from cache.runtime.forks import watch

REST: Final = 0.005
"""Seconds for which a listener rests after a ring, so that a burst of submits is claimed together."""


class Presence:
    """One process's files in the folder of the work."""

    def __init__(self, folder: Path) -> None:
        self._bells, self._workers = folder / "bells", folder / "workers"
        self._bell: tuple[Path, int, asyncio.AbstractEventLoop] | None = None
        self._seat: tuple[Path, int] | None = None
        for one in (self._bells, self._workers):
            one.mkdir(0o700, exist_ok=True)
        watch(self, Presence._forked)

    def listen(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` on this loop after each `ring`."""
        path, loop = self._bells / secrets.token_hex(8), asyncio.get_running_loop()
        draft = path.with_suffix(".new")  # `ring` removes a pipe that nobody has open.
        os.mkfifo(draft, 0o600)
        pipe = os.open(draft, os.O_RDWR | os.O_NONBLOCK)
        self._bell = path, pipe, loop
        draft.rename(path)

        def drain() -> None:
            with suppress(BlockingIOError):
                os.read(pipe, 65_536)
            loop.remove_reader(pipe)
            loop.call_later(REST, attend)
            on_change()

        def attend() -> None:
            if self._bell is not None:
                loop.add_reader(pipe, drain)

        attend()

    def ring(self) -> None:
        """Wake all listeners. They also look by themselves, so a failure only delays them."""
        with suppress(OSError):
            for name in os.listdir(self._bells):  # noqa: PTH208  # It is faster.
                if "." not in name:
                    _ring(f"{self._bells}/{name}")

    def enter(self, worker: str) -> None:
        """Lock the file of a worker, in place of any earlier one."""
        self._leave()
        path = self._path(worker)
        self._seat = path, os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        lock_file(self._seat[1])

    def pulses(self, workers: Collection[str]) -> dict[str, object]:
        """Touch this worker's file, and return the times of the locked ones among `workers`."""
        if self._seat is not None:
            os.utime(self._seat[1])
        pulses: dict[str, object] = {}
        for worker in workers:
            path = self._path(worker)
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                if lock_file(file, shared=True):
                    path.unlink()
                else:
                    pulses[worker] = os.fstat(file.fileno()).st_mtime_ns
        return pulses

    def _path(self, worker: str) -> Path:
        return self._workers / quote(worker, safe="")

    def close(self) -> None:
        """Remove this process's files. Idempotent."""
        self._leave()
        bell, self._bell = self._bell, None
        if bell is not None:
            bell[2].remove_reader(bell[1])
            bell[0].unlink(missing_ok=True)
            os.close(bell[1])

    def _leave(self) -> None:
        seat, self._seat = self._seat, None
        if seat is not None:
            seat[0].unlink(missing_ok=True)
            os.close(seat[1])

    def _forked(self) -> None:
        """Close the copies, or the child would keep its dead parent alive."""
        for own in (self._bell, self._seat):
            if own is not None:
                os.close(own[1])
        self._bell = self._seat = None


def _ring(path: str) -> None:
    try:
        pipe = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(pipe, b"\0")
        finally:
            os.close(pipe)
    except OSError as error:
        if error.errno == errno.ENXIO:
            Path(path).unlink(missing_ok=True)
