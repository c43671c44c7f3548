"""`Monitor`: a worker's link to its supervisor. It reports ahead, because a task may freeze the process."""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import BinaryIO, Final

import msgspec

from cache.database.jobs.claims import Room
from cache.database.jobs.kills import Culprit
from cache.database.jobs.rows import Lane
from cache.durable.catalog import TaskSpec
from cache.durable.supervisor.messages import Armed, Beat, Disarmed, Joining, Report
from cache.durable.worker.stacks import OWN_FILES
from cache.durable.worker.threads import start_thread
from cache.runtime import forks
from cache.runtime.logs import GuardedLogger
from cache.runtime.system.processes import interrupt_main_thread, resident_bytes, terminate_self

logger = GuardedLogger(__name__)

UNWINDING: Final = 2.0
"""Seconds after its timeout within which an async task must have let its cancellation pass."""

BEAT_INTERVAL: Final = 0.25

RECYCLED_SHARE: Final = 0.8
"""Share of the memory limit above which an idle process leaves, so that a leak fails no later run."""

_SPARED: Final = (*OWN_FILES, *asyncio.__path__)


@dataclass(eq=False, slots=True)
class _Watch:
    number: int
    holders: int = 1
    """The attempt itself, and each thread that it has started, until they end."""
    threads: set[int] = field(default_factory=set)


@dataclass(eq=False, slots=True)
class _Limit:
    """The timeout of an attempt that runs on the event loop."""

    spec: TaskSpec
    timeout: asyncio.Timeout
    ends_at: float

    @property
    def is_overdue(self) -> bool:
        return self.timeout.when() is not None and self.ends_at <= time.monotonic()


_WATCHES: Final[ContextVar[tuple[_Watch, ...]]] = ContextVar("cache.durable.watches", default=())


class Monitor:
    """Tells the supervisor which attempts have a deadline, and helps it to find a run that takes memory."""

    def __init__(self, link: BinaryIO, memory_bytes_max: int | None) -> None:
        self._link, self._memory_bytes_max = link, memory_bytes_max
        self._lock, self._numbers = threading.RLock(), itertools.count()
        self._is_spent = False
        self._limits: dict[_Watch, _Limit] = {}
        self._beaten_at = time.monotonic()
        forks.watch(self, Monitor._forked)

    def _forked(self) -> None:
        """A task's own child reports nothing. Another thread may have held the lock."""
        self._lock = threading.RLock()
        self._link.close()

    def send(self, report: Report) -> None:
        """Write a report, from any thread."""
        with self._lock, suppress(OSError):  # Without its supervisor, this process is being killed.
            self._link.write(msgspec.json.encode(report) + b"\n")

    def announce(self, worker: str) -> None:
        """Report the name under which this process is about to claim runs."""
        self.send(Joining(worker, os.getpid()))

    async def beat(self) -> None:
        """Show that the event loop runs, until this is cancelled."""
        while True:
            self.send(Beat())
            self._beaten_at = time.monotonic()
            await asyncio.sleep(BEAT_INTERVAL)

    def guard_loop(self) -> None:
        """Interrupt the event loop whenever it stands while a timeout is overdue. This never returns."""
        while True:
            time.sleep(BEAT_INTERVAL / 2)
            stands = time.monotonic() - self._beaten_at > 2 * BEAT_INTERVAL
            if stands and any(one.is_overdue for one in self._limits.copy().values()):
                interrupt_main_thread()

    def interrupt_blocker(self, _: int, frame: FrameType | None) -> None:
        """Raise `TimeoutError` in the interrupted code, if that is the application's and is overdue.

        A signal handler runs in the context of that code, so a neighbour's timeout never hits it.
        """
        if frame is not None and not frame.f_code.co_filename.startswith(_SPARED):
            for watch in _WATCHES.get():
                if (limit := self._limits.get(watch)) is not None and limit.is_overdue:
                    raise limit.spec.timeout_error()

    @contextmanager
    def watch(
        self,
        spec: TaskSpec,
        limit: asyncio.Timeout,
        culprit: Culprit,
        on_overrun: Callable[..., None],
    ) -> Iterator[None]:
        """Call `on_overrun` if the block, or a thread that it starts, outlasts the task's timeout.

        If the event loop cannot even do that, the supervisor kills this process.
        """
        assert spec.timeout is not None
        watch, outer = _Watch(next(self._numbers)), _WATCHES.get()
        allowed, is_inside = spec.timeout + UNWINDING * spec.is_async, True
        self.send(
            Armed(watch.number, culprit, str(spec.timeout_error()), time.monotonic() + allowed)
        )

        def check() -> None:
            if is_inside and limit.when() is None:  # A cancellation has lifted the timeout.
                self.send(Disarmed(watch.number))
            elif watch.holders:
                self._interrupt(watch)
                on_overrun(is_stuck=is_inside and spec.is_async)

        timer = asyncio.get_running_loop().call_later(allowed, check)
        _WATCHES.set((*outer, watch))
        if spec.is_async:
            self._limits[watch] = _Limit(spec, limit, time.monotonic() + spec.timeout)
        try:
            yield
        finally:
            self._limits.pop(watch, None)
            _WATCHES.set(outer)
            is_inside = False
            self._hold([watch], -1)
            if not watch.holders:
                timer.cancel()

    def start_thread(self, function: Callable[[], None]) -> None:
        """Start the thread of a blocking task, which stays under the timeouts of all its callers."""
        watches = _WATCHES.get()

        def run() -> None:
            try:
                for watch in watches:
                    watch.threads.add(threading.get_ident())
                function()
            finally:
                with self._lock:
                    for watch in watches:
                        watch.threads.discard(threading.get_ident())
                    self._hold(watches, -1)

        with self._lock:  # The thread lets go only after it was counted.
            start_thread(run)
            self._hold(watches, 1)

    def follow(self) -> Callable[[], None]:
        """Return a function that interrupts the threads which the current context starts from now on."""
        _WATCHES.set((watch := _Watch(next(self._numbers)),))
        return partial(self._interrupt, watch)

    def _interrupt(self, watch: _Watch) -> None:
        """Raise `SystemExit` in the threads of an attempt, which outlive it while its neighbours finish."""
        with self._lock:
            for thread in watch.threads.copy():
                ctypes.pythonapi.PyThreadState_SetAsyncExc(
                    ctypes.c_ulong(thread), ctypes.py_object(SystemExit)
                )

    def _hold(self, watches: Collection[_Watch], count: int) -> None:
        with self._lock:
            for watch in watches:
                watch.holders += count
                if not watch.holders:
                    self.send(Disarmed(watch.number))

    def narrow(self, room: Room, active: Collection[Lane], *, has_worked: bool) -> Room:
        """Return the part of `room` to use beside the runs of these lanes.

        No run starts beside a suspect, so that the next crash or kill has one culprit.
        """
        if self._memory_bytes_max is not None and has_worked and not active:
            self._leave_if_spent(self._memory_bytes_max)
        if self._is_spent or any(lane.is_suspect for lane in active):
            return msgspec.structs.replace(room, bodies=0, children=0)
        return room

    def _leave_if_spent(self, limit: int) -> None:
        if not self._is_spent and (size := resident_bytes(os.getpid())) > RECYCLED_SHARE * limit:
            text = "durable.process_recycled pid=%d: it keeps %d MiB between tasks, close to --memory-max"
            logger.info(text, os.getpid(), size >> 20)
            self._is_spent = True
            terminate_self()
