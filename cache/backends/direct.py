"""`DirectBackend`: the caller applies operations itself, to the store of its host or to one in its memory."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from random import Random, SystemRandom
from typing import Any, Final, TypeVar

from cache.errors import CacheError, CodecError
from cache.features.backend import InTurn, Wide
from cache.features.drivers import Tasks, drive, driving_loop, is_blocking, sleep
from cache.features.opening import closed_error
from cache.runtime.clock import SystemClock
from cache.runtime.outages import STORE, Outages
from cache.runtime.system.files import remove_file
from cache.runtime.system.processor import yield_turn
from cache.runtime.threads import in_thread, running_loop
from cache.store.addresses import SHARD_SHIFT, At, locate, parts
from cache.store.counts import Tally
from cache.store.folder import Place
from cache.store.large_values import Draft
from cache.store.operation import Operation
from cache.store.policies import Rules
from cache.store.settings import Statement
from cache.store.shards import BusyError
from cache.store.stating import ReadSettings
from cache.store.store import Store
from cache.values.entries import UNKNOWN
from cache.values.keys import Key

R = TypeVar("R")

SPINS: Final = 3
"""Attempts at a locked file before the caller sleeps. A write holds the lock for microseconds."""

PAUSE_MIN: Final = 0.00005
PAUSE_MAX: Final = 0.005
"""The bounds of the sleep between further attempts."""

TURN_SECONDS: Final = 0.005
"""Seconds of work on a whole map after which the event loop gets a turn."""

POLL_MIN: Final = 0.0005
POLL_MAX: Final = 0.02
"""The bounds of the time between two looks of a waiter. It grows with the time that nothing has changed."""

THREAD_POLL_MIN: Final = 0.00005
"""A thread can look sooner. An event loop would round this time to 0 or to a millisecond."""


class DirectBackend(InTurn):
    """A `Backend` on a store of this process. It starts nothing, and opens the files at the first call.

    Args:
        store: the store.
        statement: the settings that this process states while the backend is open.
        place: where this process wants the files.
        timeout: seconds that a call may wait for other processes.
        value_bytes_max: the limit of an encoded value.
        on_enter: called at the first call, also after a fork and after `reopen`.
        on_first_run: then awaited before the first operation, by that operation's driver.
    """

    locate = staticmethod(locate)
    parts = staticmethod(parts)
    monotonic = staticmethod(SystemClock.monotonic)
    random: Random = SystemRandom()

    def __init__(
        self,
        store: Store,
        statement: Statement,
        place: Place | None = None,
        *,
        timeout: float = 5.0,
        value_bytes_max: int = 64 << 20,
        on_enter: Callable[[], None] = lambda: None,
        on_first_run: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.store = store
        self.timeout = timeout
        self.tasks = Tasks()
        self.tally = Tally()
        self.subscriptions: dict[bytes, tuple[bytes, str]] = {}
        self.now, self.wall = store.now, store.wall
        self._entry = statement, place
        self._on_enter = on_enter
        self._on_first_run = on_first_run
        self._value_bytes_max = value_bytes_max
        self._watchers: dict[asyncio.AbstractEventLoop, _Watcher] = {}
        self._signals_seen = 0
        self._long: set[int] = set()
        """The ids of the long operations that are under way."""
        self._outages = Outages(timeout)
        self.is_closed = False
        self._is_entered = self.is_running = False
        self.peek = self._first_peek
        if place is not None:
            store.announce(place)

    def __repr__(self) -> str:
        return (
            "a store in memory"
            if self.store.place is None
            else f"the store in {self.store.place.meeting}"
        )

    @property
    def name(self) -> str:
        """The name of this process for others."""
        return f"process-{os.getpid()}"

    def part_of(self, at: At) -> int:
        """Return the number of a key's shard."""
        return at[2] >> SHARD_SHIFT

    def rules(self, name: str) -> Rules:
        """Return the policy of a map, as of the last operation."""
        return self.store.files.settings.rules(name)

    def check_size(self, size: int) -> None:
        """Raise `CodecError` if a value is over this process's limit. The store checks its own."""
        if size > self._value_bytes_max:
            raise CodecError(
                f"value of {size} bytes is over limits.value_bytes_max={self._value_bytes_max}"
            )

    def _enter(self) -> None:
        if self.is_closed:
            raise closed_error()
        self.store.enter(self, *self._entry)
        self._on_enter()
        self._is_entered = True
        if self._on_first_run is None:
            self.is_running, self.peek = True, self.store.peek

    async def ready(self) -> None:
        """Enter the store, unless a call has done so."""
        if not self.is_running:
            await self._begin()

    async def _begin(self) -> None:
        if not self._is_entered:
            self._enter()
        if self._on_first_run is not None:
            await self._on_first_run()
            self.is_running = self._is_entered
            if self.is_running and not self.is_closed:
                self.peek = self.store.peek

    def forked(self) -> None:
        """Begin anew in a forked child. The store calls this."""
        self._is_entered = self.is_running = False
        self.peek, self._watchers = self._first_peek, {}
        self.tasks.leave_to_parent()
        self.tally.forget()

    def _first_peek(self, name: str, key: Key) -> bytes | None:
        if self.is_closed or not self._is_entered:
            self._enter()
        return self.store.peek(name, key) if self.is_running else UNKNOWN

    def peek_many(self, name: str, keys: list[Key]) -> list[bytes | None]:
        """Return `peek` of each key."""
        if self.is_closed or not self._is_entered:
            self._enter()
        return self.store.peek_many(name, keys) if self.is_running else [UNKNOWN] * len(keys)

    async def run(self, operation: Operation[R]) -> R:
        """Run an operation, and wait while another process is in its way."""
        if operation.may_be_long and operation.is_long() and driving_loop() is not None:
            if id(operation) not in self._long:
                return await self._run_long(operation)
        spins, began_at = 0, 0.0
        while True:
            if not self.is_running:
                await self._begin()
            store = self.store
            if store.files.upkeep.is_behind and operation.writes:
                await self._catch_up()
            try:
                result = store.recall(operation) if operation.is_lasting else store.run(operation)
            except BusyError as error:
                reason, patience = str(error), max(self.timeout, error.patience)
            else:
                if self._outages.parts:
                    self._outages.parts.clear()
                if self._watchers:
                    self._wake_own_waiters()
                return result
            if (spins := spins + 1) <= SPINS:
                yield_turn()
                continue
            now = self.monotonic()
            began_at = began_at or now
            self._outages.give_up_if_due(
                STORE, reason, began_at=began_at, patience=patience, now=now
            )
            await sleep(min(PAUSE_MIN + (now - began_at) / 2, PAUSE_MAX))

    async def _run_long(self, operation: Operation[R]) -> R:
        await self.run(ReadSettings(("", b"", operation.at[2])))  # It opens the operation's file.
        try:
            self._long.add(id(operation))
            if operation.writes:
                return await self._run_with_draft(operation, operation.value)  # type: ignore[attr-defined]
            if (read := self.store.files.reader(operation)) is not None:
                with suppress(BusyError):
                    return await in_thread(read)
            return await self.run(operation)
        finally:
            self._long.discard(id(operation))

    async def _run_with_draft(self, operation: Operation[R], value: bytes) -> R:
        files = self.store.files
        if files.life is None or not files.settings.fits(operation.at[0], len(value)):
            return await self.run(operation)
        draft = Draft(files.life.folder, files.holder, files.header.new_stamp())
        try:
            with suppress(OSError):  # The operation then meets that error, and knows what to do.
                draft.path.touch(0o600)
                await in_thread(draft.write, value)
                files.drafts[id(value)] = draft
            return await self.run(operation)
        finally:
            files.drafts.pop(id(value), None)
            remove_file(draft.path)

    async def _catch_up(self) -> None:
        """Finish the upkeep of earlier writes, or a caller who never yields would outrun it."""
        while self.store.catch_up():
            await is_blocking()

    async def run_parts(self, operations: Sequence[Wide]) -> list[tuple[Wide, Any]]:
        """Run operations one after the other, and let the event loop turn between long ones."""
        done: list[tuple[Wide, Any]] = []  # Any: their results
        if operations and operations[0].is_lasting and self.is_running:
            done, operations = self.store.recalled(operations)
        turned_at = self.monotonic()
        for operation in operations:
            done.append((operation, await self.run(operation)))
            if operation.writes and self.monotonic() > turned_at + TURN_SECONDS:
                await is_blocking()
                turned_at = self.monotonic()
        return done

    def era(self, at: At) -> object:
        """See `Backend.era`."""
        return self.store.era(at)

    def send(self, operation: Operation[R]) -> None:
        """Run an operation now, or in a task if that would block an event loop."""
        with suppress(CacheError):
            if not self._is_entered:
                return
            try:
                self.store.run(operation)
            except BusyError:
                if running_loop() is None:
                    drive(self.run(operation))
                else:
                    self.tasks.spawn(self.run(operation), "cache.send")
            self._wake_own_waiters()

    def marks(self, *places: At) -> Mapping[At, int]:
        """Return the state of addresses, for a later `wait`.

        Raises:
            ClosedError: the backend was closed.
        """
        if self.is_closed or not self._is_entered:
            self._enter()
        return {at: self.store.mark(at) for at in places}

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        """Wait until one of the addresses is signalled, by looking at the store's shared memory."""
        began_at = self.monotonic()
        if await is_blocking():
            while (waited := self.monotonic() - began_at) < seconds and self.marks(*marks) == marks:
                time.sleep(_poll_interval(waited, THREAD_POLL_MIN))  # noqa: ASYNC251
        elif seconds > 0 and self.marks(*marks) == marks:
            loop = asyncio.get_running_loop()
            watcher = self._watchers.get(loop) or self._watchers.setdefault(
                loop, _Watcher(self.store, loop)
            )
            try:
                await watcher.wait(marks, seconds)
            finally:
                if watcher.is_idle:
                    self._watchers.pop(loop, None)

    def _wake_own_waiters(self) -> None:
        """Spare the waiters in this process the time until their next look."""
        if (count := self.store.files.signal_count) != self._signals_seen:
            self._signals_seen = count
            for watcher in list(self._watchers.values()):
                watcher.look_soon()

    def reopen(self) -> None:
        """Accept calls again after `close`."""
        self.is_closed = False

    async def close(self) -> None:
        """Cancel loads, end waits and leave the store. Idempotent."""
        # The store notices a fork first. Tasks that end now can still give up their leases.
        self.store.notice_fork()
        try:
            self.is_closed, self.peek = True, self._first_peek
            await self.tasks.cancel()
        finally:
            self._is_entered = self.is_running = False
            for watcher in list(self._watchers.values()):
                watcher.look_soon(wakes_all=True)
            self.store.leave(self)


def _poll_interval(waited: float, least: float = POLL_MIN) -> float:
    return min(least + waited / 8, POLL_MAX)


class _Watcher:
    """Looks at the marks of all waiters of one event loop with one timer."""

    def __init__(self, store: Store, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._loop = loop
        self._waiters: dict[tuple[At, int], set[asyncio.Future[None]]] = {}
        self._timer: asyncio.Handle | None = None
        self._changed_at = loop.time()
        self._is_look_planned = False

    @property
    def is_idle(self) -> bool:
        return not self._waiters

    async def wait(self, marks: Mapping[At, int], seconds: float) -> None:
        woken: asyncio.Future[None] = self._loop.create_future()
        for mark in marks.items():
            self._waiters.setdefault(mark, set()).add(woken)
        if self._timer is None:
            self._timer = self._loop.call_later(POLL_MIN, self._look)
        timeout = self._loop.call_later(seconds, _wake, woken)
        try:
            await woken
        finally:
            timeout.cancel()
            for mark in marks.items():
                self._waiters[mark].discard(woken)
                if not self._waiters[mark]:
                    del self._waiters[mark]
            if self.is_idle and self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def look_soon(self, *, wakes_all: bool = False) -> None:
        """Look without the delay. Any thread may call this."""
        if wakes_all or not self._is_look_planned:
            self._is_look_planned = True
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._look, wakes_all)

    def _look(self, wakes_all: bool = False) -> None:
        self._is_look_planned = False
        for (at, mark), waiters in self._waiters.items():
            if wakes_all or self._store.mark(at) != mark:
                self._changed_at = self._loop.time()
                for woken in waiters:
                    _wake(woken)
        if self._timer is not None:
            self._timer.cancel()
        interval = _poll_interval(self._loop.time() - self._changed_at)
        self._timer = None if self.is_idle else self._loop.call_later(interval, self._look)


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)
