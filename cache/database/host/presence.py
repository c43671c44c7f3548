"""Lets the processes of a host wake each other, and shows which workers are alive.

bells/          see `runtime/system/wakeups.py`
workers/NAME    a file that its worker locks while it lives, and touches while it runs
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from cache.runtime.forks import watch
from cache.runtime.system.files import open_file, remove_file
from cache.runtime.system.locks import lock_file
from cache.runtime.system.wakeups import WakeupListener, ring


class WorkerFiles:
    """One process's files in the folder of the work."""

    def __init__(self, folder: Path) -> None:
        self._bells, self._workers = folder / "bells", folder / "workers"
        self._bell: WakeupListener | None = None
        self._seat: tuple[Path, int] | None = None
        for one in (self._bells, self._workers):
            one.mkdir(0o700, exist_ok=True)
        watch(self, WorkerFiles._forked)

    def listen(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` on this loop after each `ring`."""
        self._bell = WakeupListener(self._bells, on_change)

    def ring(self) -> None:
        """Wake all listeners. They also look by themselves, so a failure only delays them."""
        with suppress(OSError):
            ring(self._bells)

    def enter(self, worker: str) -> None:
        """Lock the file of a worker, in place of any earlier one."""
        self._leave()
        path = self._path(worker)
        self._seat = path, open_file(path, os.O_RDWR | os.O_CREAT)
        lock_file(self._seat[1])

    def pulses(self, workers: Collection[str]) -> dict[str, object]:
        """Touch this worker's file, and return the times of the locked ones among `workers`."""
        if self._seat is not None:
            with suppress(FileNotFoundError):
                os.utime(self._seat[0])
        pulses: dict[str, object] = {}
        for worker in workers:
            path = self._path(worker)
            with (
                suppress(FileNotFoundError),
                os.fdopen(open_file(path, os.O_RDONLY), "rb", 0) as file,
            ):
                if lock_file(file, shared=True):
                    remove_file(path)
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
            bell.close()

    def _leave(self) -> None:
        seat, self._seat = self._seat, None
        if seat is not None:
            remove_file(seat[0])
            os.close(seat[1])

    def _forked(self) -> None:
        """Close the copies, or the child would keep its dead parent alive."""
        if self._bell is not None:
            self._bell.leave_to_parent()
        if self._seat is not None:
            os.close(self._seat[1])
        self._bell = self._seat = None
