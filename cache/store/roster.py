"""`Roster`: which processes of an application run on this host, and which have died.

    NAME.store.NAMESPACE/workers/PID-START   a file that its process locks, and removes when it closes

A file without a lock shows a death. Whoever finds it first writes the time into it.
"""

from __future__ import annotations

import atexit
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from cache.errors import CacheError
from cache.runtime.forks import watch
from cache.runtime.servers import (
    is_forked_by_server,
    is_in_server,
    will_change_user,
    will_exit_abruptly,
)
from cache.runtime.system.files import is_at, open_file, read_at, remove_file, write_at
from cache.runtime.system.locks import lock_file
from cache.runtime.threads import singleton
from cache.store.folder import Place

DEATHS_MAX: Final = 20

LOCKED: Final = b"+"
"""A process writes this once it has its lock. Nobody tests the lock of an empty file."""
PASSING: Final = b"-"
"""The same for a process whose ordinary end leaves its file, and must not pass for a death."""


class ListedProcess(NamedTuple):
    """A process that has the application's cache or jobs open, or had them when it died."""

    pid: int
    since: float
    died_at: float | None
    """The time at which its death was noticed."""


class Roster:
    """This process's entry. It is only for operators, so no method raises. Use `Roster.at`."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._users: set[object] = set()
        self._entry: tuple[int, Path, int] | None = None
        """The id of the process that has made the file, its path, and its descriptor."""
        self._is_visitor = False
        self._is_loaded = False
        """Whether a server has loaded the application in this process, or in the one that forked it."""
        watch(self, Roster._in_child, in_parent=Roster._in_parent)
        atexit.register(self._remove)

    @staticmethod
    def at(place: Place) -> Roster:
        """Return this process's roster for a place."""
        rosters, key = _rosters(), place.meeting.resolve()
        return rosters.get(key) or rosters.setdefault(key, Roster(place))

    def stay_out(self) -> None:
        """Never list this process, which only looks at the application."""
        self._is_visitor = True
        self._remove()

    def enter_if_loading(self, user: object) -> None:
        """Enter if a server is loading the application, because its first call may be hours away."""
        if is_in_server() and not will_change_user():
            self._is_loaded = True
            self.enter(user)

    def enter(self, user: object) -> None:
        """List this process until each `user` has left."""
        self._users.add(user)
        self._add()

    def leave(self, user: object) -> None:
        """Undo `enter`. Idempotent."""
        self._users.discard(user)
        if not self._users:
            self._remove()

    def _add(self) -> None:
        entry = self._entry
        if self._is_visitor or (entry and entry[0] == os.getpid() and is_at(entry[2], entry[1])):
            return
        self._remove()
        with suppress(OSError, CacheError):
            self._place.make_meeting()
            path = _folder(self._place) / f"{os.getpid()}-{time.time_ns()}"
            path.parent.mkdir(0o700, exist_ok=True)
            processes_at(self._place)  # A replacement is the first to learn of a death.
            descriptor = open_file(path, os.O_RDWR | os.O_CREAT)
            self._entry = os.getpid(), path, descriptor
            if lock_file(descriptor):
                write_at(descriptor, PASSING if will_exit_abruptly() else LOCKED, 0)

    def _remove(self) -> None:
        entry, self._entry = self._entry, None
        if entry is not None:
            with suppress(OSError):
                if entry[0] == os.getpid():
                    remove_file(entry[1])
                if entry[0] == os.getpid() or is_at(entry[2], entry[1]):  # A daemon reuses numbers.
                    os.close(entry[2])

    def _in_child(self) -> None:
        """Give up the parent's file, which would outlive the parent."""
        self._remove()
        if self._is_loaded and self._users and is_forked_by_server():
            self._add()

    def _in_parent(self) -> None:
        if self._is_loaded and is_forked_by_server():  # It only watches over the workers.
            self._remove()


def processes_at(place: Place) -> list[ListedProcess]:
    """Return the processes that live, and the latest that have died, in the order of their starts."""
    found: list[tuple[ListedProcess, Path]] = []
    with suppress(OSError):
        for path in _folder(place).iterdir():
            with suppress(OSError, ValueError):
                if path.stat().st_size:
                    pid, since_ns = map(int, path.name.split("-"))
                    found.append((ListedProcess(pid, since_ns / 1e9, _death_of(path)), path))
    dead = sorted((one for one in found if one[0].died_at), key=lambda one: one[0].died_at or 0)
    for one in dead[:-DEATHS_MAX]:
        found.remove(one)
        with suppress(OSError):
            remove_file(one[1])
    return sorted((process for process, _ in found), key=lambda one: one.since)


def _death_of(path: Path) -> float | None:
    descriptor = open_file(path, os.O_RDWR)
    try:
        if not lock_file(descriptor, shared=True):
            return None
        if not is_at(descriptor, path):  # Its process has just closed.
            raise FileNotFoundError(path)
        if (text := read_at(descriptor, 32, 0)) == PASSING:
            remove_file(path)
            raise FileNotFoundError(path)
        if text == LOCKED:
            write_at(descriptor, text := b"%020.6f" % time.time(), 0)
        return float(text)
    finally:
        os.close(descriptor)


def _folder(place: Place) -> Path:
    return place.meeting / "workers"


@singleton
def _rosters() -> dict[Path, Roster]:
    return {}
