"""`Flight`: a load that this process runs. Its threads and the tasks of all its loops can wait for one."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

from cache.features.backend import Backend
from cache.features.loads.operations import EndLoad
from cache.features.loads.results import Result
from cache.features.loads.waits import Waits
from cache.features.requests import Requests
from cache.runtime.threads import running_loop
from cache.store.addresses import At
from cache.values.keys import Key

CHECK_INTERVAL: Final = 0.1
"""Seconds between two checks whether a load can still end, if its loop or its process is another."""

PRUNE_SIZE_MIN: Final = 64


class _Flights(dict[int, "Flight"]):
    prune_size = PRUNE_SIZE_MIN

    def prune(self) -> None:
        """Drop the loads of closed loops. The next search is due when the others have doubled."""
        for flight in self.copy().values():
            flight.drop_if_dead()
        self.prune_size = max(2 * len(self), PRUNE_SIZE_MIN)


FLIGHTS: Final = _Flights()
"""The flights by attempt. A load that needs its own key is found here through any handle.

A forked child keeps those of its parent, because their finalizers would end the parent's leases.
"""


class ThreadGate:
    """Lets threads, and tasks of any loop, wait until it is opened. It takes no lock."""

    __slots__ = ("_wakers", "is_open", "waiters")

    def __init__(self) -> None:
        self.is_open = False
        self.waiters: list[None] = []
        """An item for each caller that has joined a flight. Unlike a number, threads can change it."""
        self._wakers: dict[Callable[[], object], None] = {}

    def open(self) -> None:
        """End all waits. Any thread may call this."""
        self.is_open = True
        for wake in self._wakers.copy():
            wake()

    async def wait(self, seconds: float | None, *, blocks: bool) -> None:
        """Wait until the gate is open, or for `seconds`."""
        wake: Callable[[], object]
        if blocks:
            event = threading.Event()
            wake = event.set
        else:
            woken = asyncio.get_running_loop().create_future()
            wake = partial(_wake, woken)
        self._wakers[wake] = None
        timer = None
        try:
            if self.is_open:  # It may have opened before the waker was there.
                return
            if blocks:
                event.wait(seconds)
                return
            timer = None if seconds is None else woken.get_loop().call_later(seconds, wake)
            await woken
        finally:
            del self._wakers[wake]
            if timer is not None:
                timer.cancel()


def _wake(woken: asyncio.Future[None]) -> None:
    if woken.get_loop() is not running_loop():
        with suppress(RuntimeError):  # The loop is closed.
            woken.get_loop().call_soon_threadsafe(_wake, woken)
    elif not woken.done():
        woken.set_result(None)


class Flight:
    """One attempt to load a key, from before its request for the lease until `land`."""

    # The defaults are those of a flight that nobody has joined, which is the usual one.
    task: asyncio.Task[None] | None = None
    """Runs the load of an async caller."""
    outcome: Result | Exception | None = None
    may_have_lease = True
    is_shared = False
    """Whether callers that have joined may take the outcome. Otherwise they ask the backend again."""
    has_landed = False
    has_guests = False
    """Whether another caller has joined."""

    def __init__(
        self,
        backend: Backend,
        at: At,
        key: Key,
        requests: Requests,
        fingerprint: bytes,
        blocks: bool,
    ) -> None:
        self.attempt = attempt = backend.random.getrandbits(63) | 1
        self.backend, self.at, self.fingerprint = backend, at, fingerprint
        self.waits = Waits(key, attempt)
        self.loop = None if blocks else asyncio.get_running_loop()
        self._requests = requests
        self._gates: dict[None, ThreadGate] = {}
        """Its gate, from the first waiter on. `setdefault` lets threads race to make it."""

    def start(
        self, work: Coroutine[Any, Any, None]
    ) -> asyncio.Task[None]:  # Any: as asyncio has it
        """Run the load in a task, which is cancelled when the last waiter leaves."""
        self._tasks = self.backend.tasks
        task = self.task = self._tasks.spawn(work, "cache.load")
        task.add_done_callback(self.land)
        if len(FLIGHTS) > FLIGHTS.prune_size:
            FLIGHTS.prune()
        return task

    def drop_if_dead(self) -> None:
        """Let go of the load if its loop was closed without cancelling it."""
        if self.loop is not None and self.loop.is_closed():
            if self.task is not None:
                self._tasks.forget(self.task)
            self.land()

    def land(self, _: object = None) -> None:
        """Give up a lease that is left, let nobody else join, and wake the waiters. Idempotent."""
        if FLIGHTS.get(self.attempt) is self:  # A simulation repeats the attempts of its seed.
            FLIGHTS.pop(self.attempt, None)
        try:
            if self.may_have_lease:
                self.may_have_lease = False
                self._requests.send(self.backend, EndLoad(self.at, 0, self.attempt))
        finally:
            self.has_landed = True
            if self._gates:
                self._gates[None].open()

    @property
    def runs_here(self) -> bool:
        """Whether it needs the loop of the calling thread."""
        return self.loop is not None and self.loop is running_loop()

    @property
    def is_stranded(self) -> bool:
        """Whether its loop has stopped."""
        return self.loop is not None and not self.loop.is_running()

    async def join(self, seconds: float | None, *, blocks: bool) -> None:
        """Wait until it lands or is stranded, or for `seconds`.

        Raises:
            ClosedError: the cache was closed.
            CacheError: the caller is a load that this one waits for.
        """
        gate = self._gates.setdefault(None, ThreadGate())
        is_here = not blocks and self.loop is asyncio.get_running_loop()
        with self.waits.awaited():
            gate.waiters.append(None)
            try:
                if not is_here:
                    await self._wait_outside(gate, seconds or 0.0, blocks=blocks)
                elif not self.has_landed:
                    await gate.wait(seconds, blocks=False)
            finally:
                gate.waiters.pop()
                if not gate.waiters and not self.has_landed and self.task is not None:
                    if is_here:
                        self._cancel_if_unwanted(self.task)
                    else:
                        with suppress(RuntimeError):  # The loop is closed.
                            loop = self.task.get_loop()
                            loop.call_soon_threadsafe(self._cancel_if_unwanted, self.task)

    async def _wait_outside(self, gate: ThreadGate, seconds: float, *, blocks: bool) -> None:
        """Wait in another thread. Nothing tells it when the load's loop stops."""
        deadline = self.backend.monotonic() + seconds
        while not self.has_landed and not self.is_stranded:
            self.backend.marks()  # It raises if the cache was closed.
            if (left := deadline - self.backend.monotonic()) <= 0:
                return
            await gate.wait(min(left, CHECK_INTERVAL), blocks=blocks)

    def _cancel_if_unwanted(self, task: asyncio.Task[None]) -> None:
        if not self._gates[None].waiters and not self.has_landed:
            self.land()  # At once, because the factory may ignore its cancellation.
            if not task.get_loop().is_closed():
                task.cancel()
