"""The private store on which an in-process cache keeps its locks and topics."""

from __future__ import annotations

from typing import Any

from cache.backends.direct import DirectBackend
from cache.features.drivers import drive
from cache.features.maps import SharedMap
from cache.features.processors import Processors
from cache.runtime.clock import Clock
from cache.store.settings import Statement
from cache.store.store import Store


class PrivateStore:
    """A store in this process's memory. It is empty after `close`, and in a forked child."""

    def __init__(self, clock: Clock) -> None:
        self.backend = DirectBackend(Store(None, clock=clock), Statement(clock.wall()))
        self.map: SharedMap[Any] = SharedMap(self.backend, "local", Processors())  # Any: no values

    def reopen(self) -> None:
        """Accept calls again after `close`."""
        self.backend.reopen()

    def close(self) -> None:
        """End all waits, and discard the locks and topics. Idempotent."""
        drive(self.backend.close())
