"""Shows which processes use a store, by record locks that end with their process and are not inherited.

Closing any descriptor of a file drops a process's locks on it. So only one `Seats` of a process opens a file.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.errors import OverloadedError
from cache.store.header import PROCESSES_MAX, Header

with suppress(ImportError):  # Windows has no `fcntl`, and only stores in memory.
    import fcntl

DOOR: Final = PROCESSES_MAX
"""The byte that each process locks, shared, from before it looks at the files until it leaves."""


class Seats:
    """The lock file of a store. A process that uses the store locks the byte of its *seat*."""

    def __init__(self, path: Path, header: Header) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        self._header = header
        self._testing = threading.Lock()
        self.seat = -1
        self.holder = 0
        """This process's id in the store. It names the seat, and differs from that of earlier processes."""

    def _lock(self, kind: int, start: int, length: int = 1) -> bool:
        try:
            fcntl.lockf(self._descriptor, kind | fcntl.LOCK_NB, length, start)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def _is_free(self, start: int, length: int = 1) -> bool:
        is_free = self._lock(fcntl.LOCK_SH, start, length)
        if is_free:
            fcntl.lockf(self._descriptor, fcntl.LOCK_UN, length, start)
        return is_free

    def enter(self) -> bool:
        """Keep others from being alone with the files. Return False while one of them is."""
        return self._lock(fcntl.LOCK_SH, DOOR)

    def be_alone(self) -> bool:
        """Keep all others out until `enter` or `close`. Return False if somebody has entered."""
        # Two that leave together would each see the other, if they kept their shared locks.
        fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 1, DOOR)
        return self._lock(fcntl.LOCK_EX, DOOR)

    def is_anyone_seated(self) -> bool:
        """Return whether a process uses the store. Only one without a seat may ask."""
        return not self._is_free(0, PROCESSES_MAX)

    def sit(self) -> None:
        """Take a free seat.

        Raises:
            OverloadedError: there is none.
        """
        for seat in range(PROCESSES_MAX):
            if self._lock(fcntl.LOCK_EX, seat):
                self.seat = seat
                self.holder = (int.from_bytes(os.urandom(6)) + 1) * PROCESSES_MAX + seat
                self._header.holders[seat] = self.holder
                self._header.clear_writer(seat)
                return
        raise OverloadedError(f"{PROCESSES_MAX} processes have this cache open; end some of them")

    def is_alive(self, holder: int) -> bool:
        """Return whether the process with that id still has the store open."""
        seat = holder % PROCESSES_MAX
        if holder == self.holder or self._header.holders[seat] != holder:
            return holder == self.holder
        with self._testing:
            return not self._is_free(seat)

    def clear_dead_writers(self) -> None:
        """Remove the marks of processes that were killed in a write. They keep readers from remembering."""
        for seat in self._header.writers() - {self.seat}:
            with self._testing:
                if self._lock(fcntl.LOCK_SH, seat):
                    self._header.clear_writer(seat)
                    fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 1, seat)

    def close(self) -> None:
        """Give up all locks."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
