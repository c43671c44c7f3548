"""`TableBackend`: runs operations on a table of objects, for any number of threads and event loops.

Every change holds its lock. A hit needs none, because entries are immutable tuples.
"""

from __future__ import annotations

import asyncio
import math
import threading
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from contextvars import Context
from random import Random
from typing import TYPE_CHECKING, Any, Final

from cache.backends.local.operations import OWN_WAYS
from cache.backends.local.rows import TableRows, carried
from cache.backends.local.store import EntryTable
from cache.errors import CacheError
from cache.features.backend import InTurn
from cache.features.drivers import Tasks, drive
from cache.features.opening import Opening, closed_error
from cache.runtime.clock import Clock, SystemClock
from cache.runtime.forks import watch
from cache.runtime.threads import running_loop
from cache.store.addresses import At
from cache.store.counts import Tally
from cache.store.operation import Operation, R
from cache.store.policies import Rules
from cache.store.rows import Rows
from cache.values.keys import Key, check_plain_key

if TYPE_CHECKING:
    from cache.backends.direct import DirectBackend

SWEEP_INTERVAL: Final = 1.0
"""Seconds between two sweeps of an idle cache. Equals the width of the timing wheel's buckets."""

NO_RULES: Final = Rules()


class Signal(Operation[bool], frozen=True):
    """Wakes those who wait at an address."""

    writes = False

    def apply(self, rows: Rows, now: float) -> bool:
        """Signal the address."""
        rows.signal(self.at)
        return True


class TableBackend(InTurn, Opening):
    """A `Backend` for the entries of `local://`. `close` empties it, and a forked child gets a copy."""

    name = "local"
    timeout = 5.0
    monotonic = staticmethod(SystemClock.monotonic)

    def __init__(self, store: EntryTable[Any], clock: Clock) -> None:  # Any: the cache's values
        self.store = store
        self.rows = TableRows(store, lambda at: self.shared().send(Signal(at)))
        self.lock = threading.RLock()
        self.tasks, self.tally, self.random = Tasks(), Tally(), Random()
        self.subscriptions: dict[bytes, tuple[bytes, str]] = {}
        self.now, self.wall = clock.monotonic, clock.wall
        self.has_closed = False
        self.timer: asyncio.TimerHandle | threading.Timer | None = None
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        self._sweep_at = -math.inf
        self._clock = clock
        self._shared: DirectBackend | None = None
        watch(
            self,
            TableBackend._in_child,
            before=TableBackend._before_fork,
            in_parent=lambda backend: backend.lock.release(),
        )

    def __repr__(self) -> str:
        return f"a table of {len(self.store.entries)} entries"

    def _before_fork(self) -> None:
        self.lock.acquire()

    def _in_child(self) -> None:
        self.rows.leases.running.clear()  # The loading threads and loops do not run in the child.
        self.tasks.leave_to_parent()
        self.timer = self._timer_loop = None
        self.lock.release()

    def shared(self) -> DirectBackend:
        """Return the store in memory that has the locks, the topics and the names of indexes."""
        from cache.backends.direct import DirectBackend  # noqa: PLC0415  # Few programs need it.
        from cache.store.settings import Statement  # noqa: PLC0415
        from cache.store.store import Store  # noqa: PLC0415

        with self.lock:
            if self._shared is None:
                self._shared = DirectBackend(Store(None, clock=self._clock), Statement(self.wall()))
                if self.has_closed:
                    drive(self._shared.close())
            return self._shared

    # -- operations ----------------------------------------------------------------------------

    @staticmethod
    def locate(name: str, key: bytes) -> At:
        """Return the address of an encoded key. A table needs no hash of it."""
        return name, key, 0

    def parts(self, name: str) -> Sequence[At]:
        """Return the address of the only part."""
        return [(name, b"", 0)]

    def part_of(self, at: At) -> int:
        """Return 0, because one operation can reach all keys."""
        return 0

    def era(self, at: At) -> None:
        """See `Backend.era`."""

    def rules(self, name: str) -> Rules:
        """Return no policy. The table applies its own limits."""
        return NO_RULES

    def check_size(self, size: int) -> None:
        """Do nothing, because the table weighs objects."""

    async def ready(self) -> None:
        """Do nothing, because a table is always ready."""

    async def run(self, operation: Operation[R]) -> R:
        """Run an operation. It never waits."""
        rows: Any = self.rows  # Any: an operation needs only the part of `Rows` that it has.
        way = OWN_WAYS.get(type(operation))
        with self.lock:
            now = self.tick()
            result: Any = operation.apply(rows, now) if way is None else way(rows, operation, now)
            if rows.ended:
                rows.free()
            if self.timer is None and self.store.is_expiring:
                self.plan_sweep(now)
        return result  # type: ignore[no-any-return]

    def send(self, operation: Operation[R]) -> None:
        """Run an operation now."""
        with suppress(CacheError):
            drive(self.run(operation))

    def peek(self, name: str, key: Key) -> bytes | None:
        """Return a key's value as operations carry it, and count that as a use."""
        with self.lock:
            kept = self.store.get(check_plain_key(key), self.tick())
            return None if kept is None else carried(kept)

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        return [self.peek(name, key) for key in keys]

    def marks(self, *places: At) -> Mapping[At, int]:
        """Return nothing, because no other process has a load here; or raise `ClosedError`."""
        self.require_open()
        return {}

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        """Return at once, as `Backend.wait` may."""

    # -- expiry --------------------------------------------------------------------------------

    def tick(self) -> float:
        """Return the time, and remove some expired keys. The caller holds the lock.

        Raises:
            ClosedError: the cache was closed.
        """
        if self.has_closed:
            raise closed_error()
        now = self.now()
        if now >= self._sweep_at:
            self.store.sweep(now)
            self._sweep_at = now if self.store.is_due(now) else math.floor(now) + 1
            if self._timer_loop is not None and not self._timer_loop.is_running():
                self.timer = self._timer_loop = None
            self.plan_sweep(now)
        return now

    def plan_sweep(self, now: float) -> None:
        """Start the timer if keys will expire: on the caller's event loop, or else in a thread."""
        if self.timer is not None or not self.store.is_expiring:
            return
        delay = 0.0 if self.store.is_due(now) else SWEEP_INTERVAL
        reference = weakref.ref(self)  # The timer must not keep an unclosed cache alive.
        loop = self._timer_loop = running_loop()
        if loop is not None:
            self.timer = loop.call_later(delay, _sweep, reference, context=Context())
        elif isinstance(self._clock, SystemClock):
            timer = self.timer = threading.Timer(delay, _sweep, [reference])
            timer.name, timer.daemon = "cache.sweep", True
            with suppress(RuntimeError):  # No thread can start, so only calls sweep.
                timer.start()

    def _on_timer(self) -> None:
        with self.lock:
            if not self.has_closed and self._timer_loop is running_loop():
                self.timer, self._sweep_at = None, -math.inf
                self.tick()
                self.rows.free()

    # -- closing -------------------------------------------------------------------------------

    @property
    def is_closed(self) -> bool:
        """Whether it refuses calls."""
        return self.has_closed

    def reopen(self) -> None:
        """Accept calls again."""
        with self.lock:
            self.has_closed = False
            if self._shared is not None:
                self._shared.reopen()

    async def close(self) -> None:
        """Cancel loads, and discard entries, locks and topics. Idempotent."""
        with self.lock:
            self.has_closed = True
            self.store.clear(self.now())
            self.rows.leases.running.clear()
            self.rows.free()
            if self.timer is not None and self._timer_loop in (None, running_loop()):
                self.timer.cancel()
            self.timer = None
            if self._shared is not None:
                drive(self._shared.close())
        await self.tasks.cancel()


def _sweep(reference: weakref.ref[TableBackend]) -> None:
    if (backend := reference()) is not None:
        backend._on_timer()
