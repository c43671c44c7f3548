"""`Bypass`: the backend of loads whose cache has failed. Callers share them, and nothing is stored."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from random import SystemRandom
from typing import Any, Final
from weakref import WeakKeyDictionary

from cache.features.drivers import Tasks
from cache.features.loads.leases import LoadLeases
from cache.features.loads.operations import BeginLoad, EndLoad
from cache.runtime.clock import SystemClock
from cache.runtime.forks import watch
from cache.store.addresses import At
from cache.store.operation import Operation
from cache.values.keys import Key

_all: Final[WeakKeyDictionary[Bypass, None]] = WeakKeyDictionary()
"""Those that have had a load."""


class Bypass:
    """The part of a `Backend` that a `Load` needs, for callers in this process."""

    monotonic = now = staticmethod(SystemClock.monotonic)
    random = SystemRandom()

    def __init__(self) -> None:
        self.tasks = Tasks()
        self._begin_anew()
        watch(self, Bypass._begin_anew)

    def _begin_anew(self) -> None:
        self.tasks.leave_to_parent()
        self._leases, self._lock = LoadLeases(), threading.RLock()

    @staticmethod
    def at(key: Key) -> At:
        """Return an address for any key, also for one that the cache has refused."""
        return "bypass", ascii(key).encode(), 0

    async def run(self, operation: Operation[Any]) -> object:  # Any: of every result
        """Run an operation of a load."""
        return self.send(operation)

    def send(self, operation: Operation[Any]) -> object:
        """Run an operation of a load. A reservation is refused."""
        with self._lock:
            if isinstance(operation, BeginLoad):
                _all[self] = None
                return self._leases.begin(operation.at[1], operation, self.now())
            if isinstance(operation, EndLoad):
                return self._leases.end(operation.at[1], operation)[0]
        return 0

    def marks(self, *places: At) -> Mapping[At, int]:
        """Return nothing, because no other process has a load here."""
        return {}

    def revoke(self, key: Key | None) -> None:
        """Let no later caller join the running load of a key, or with None of any."""
        with self._lock:
            if key is None:
                self._leases.revoke("")
            else:
                self._leases.running.pop(self.at(key)[1], None)

    def invalidate(self, tags: tuple[str, ...]) -> None:
        """Let no later caller join a running load with one of `tags`."""
        with self._lock:
            self._leases.invalidate(tags)


def note_tags(tags: tuple[str, ...]) -> None:
    """Tell every bypass of an invalidation. Another cache's tag costs it one more load at most."""
    for reference in _all.keyrefs():  # `keyrefs` is atomic; other threads run.
        if (bypass := reference()) is not None:
            bypass.invalidate(tags)
