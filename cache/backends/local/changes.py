"""The entry events of an in-process cache: a log that keeps values by reference, and its reader."""

from __future__ import annotations

import asyncio
import math
import os
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import islice
from typing import Any, Final

from cache.features.drivers import is_blocking
from cache.features.events import LINGER_SECONDS, EntryEvents, EventKind
from cache.features.streams import FETCH
from cache.runtime.clock import SystemClock
from cache.store.addresses import At
from cache.store.records import PLACE, LogMessage
from cache.store.rows import CHANGES_MAX
from cache.values.codec import encode_key
from cache.values.keys import Key

# Any: in this module, the cache's values.

AT: Final[At] = ("local", b"", 0)
BYTES_MAX: Final = 8 << 20
"""The weight of the values that a log keeps alive."""


class ChangeLog:
    """The latest changes of a cache, while somebody follows them. Callers hold the cache's lock."""

    monotonic = staticmethod(SystemClock.monotonic)

    def __init__(self) -> None:
        self._changes: deque[tuple[EventKind, Key, Any, int]] = deque()
        self._bytes = self._count = self._readers = 0
        self._segment = 0
        """Names the log's current life, and is 0 while nothing is logged."""
        self._ends_at = math.inf
        self._waiters: set[Callable[[], object]] = set()

    def follow(self) -> bytes:
        """Count a reader, and return the end of the log."""
        self._readers += 1
        self._segment = self._segment or int.from_bytes(os.urandom(8)) | 1
        return self._place(self._count)

    def unfollow(self) -> None:
        """Let the log end after a while, unless another reader follows it."""
        self._readers -= 1
        self._ends_at = self.monotonic() + LINGER_SECONDS

    def append(self, kind: EventKind, key: Key, value: Any, weight: int) -> None:
        """Log a change, and wake the readers."""
        if not self._readers and (not self._segment or self.monotonic() > self._ends_at):
            self._changes.clear()
            self._bytes = self._segment = 0
            return
        self._changes.append((kind, key, value, weight))
        self._count += 1
        self._bytes += weight
        while len(self._changes) > (CHANGES_MAX if self._bytes <= BYTES_MAX else 1):
            self._bytes -= self._changes.popleft()[3]
        for wake in self._waiters.copy():  # A reader leaves without the lock.
            self._waiters.discard(wake)
            wake()

    def read(self, after: bytes) -> list[LogMessage]:
        """Return the next changes after a place."""
        segment, _, number = PLACE.unpack(after)
        dropped = self._count - len(self._changes)
        if segment != self._segment:
            return [LogMessage(self._place(dropped), b"", None)]
        if number < dropped:
            return [LogMessage(self._place(dropped), b"", dropped - number)]
        changes: Any = list(islice(self._changes, number - dropped, number - dropped + FETCH))
        return [LogMessage(self._place(at), one, 0) for at, one in enumerate(changes, number + 1)]

    def _place(self, number: int) -> bytes:
        return PLACE.pack(self._segment, 0, number)

    def marks(self, *places: At) -> Mapping[At, int]:
        """Return the state of the log, for a later `wait`."""
        return {AT: self._count}

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        """Wait until a change has been logged since `marks`. The caller does not hold the lock."""
        blocks, changed = await is_blocking(), threading.Event()
        wake: Callable[[], object] = changed.set
        if not blocks:
            woken = asyncio.get_running_loop().create_future()
            wake = partial(_wake, woken)
        self._waiters.add(wake)
        try:
            if seconds > 0 and self.marks() == marks:
                if blocks:
                    changed.wait(seconds)
                else:
                    await asyncio.wait([woken], timeout=seconds)
        finally:
            self._waiters.discard(wake)


def _wake(woken: asyncio.Future[None]) -> None:
    with suppress(RuntimeError):  # The loop is closed.
        woken.get_loop().call_soon_threadsafe(woken.cancel)


class LocalEvents(EntryEvents):
    """The events of an in-process cache.

    Args:
        log: the cache's changes.
        lock: the cache's lock.
        refresh: removes expired entries, or raises `ClosedError`.
        copy: returns a value as a read would.
        options: see `Cache.events`.
    """

    def __init__(
        self,
        log: ChangeLog,
        lock: AbstractContextManager[object],
        refresh: Callable[[], object],
        copy: Callable[[Any], object],
        **options: Any,
    ) -> None:
        super().__init__(log, [AT], copy, **options)
        self._log = log
        self._lock = lock
        self._refresh = refresh

    async def _follow(self, at: At) -> bytes:
        with self._lock:
            end = self._log.follow()  # If `refresh` raises, `_leave` undoes this.
            self._refresh()
            return end

    def _leave(self, at: At) -> None:
        with self._lock:
            self._log.unfollow()

    async def _fetch(self, at: At, after: bytes) -> list[LogMessage]:
        with self._lock:
            self._refresh()
            return self._log.read(after)

    def _unpack(self, change: tuple[EventKind, Key, Any, int]) -> tuple[EventKind, bytes, Any]:
        return change[0], encode_key(change[1]), change[2]
