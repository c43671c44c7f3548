"""Virtual time: one queue of timers, one queue of ready work per process, one seeded order.

Work of one process runs first in, first out, as asyncio promises. Which process goes next among
those that are ready is drawn from the seed. Time jumps to the next timer when nothing is ready. The
same seed gives the same trace.
"""

from __future__ import annotations

import heapq
import struct
from collections import deque
from collections.abc import Callable
from random import Random

from xxhash import xxh3_64


class SimulationDeadlock(AssertionError):  # noqa: N818  (named for what happened)
    """No work and no timer is left, but the main coroutine is still waiting."""


class SimulationTimeout(AssertionError):  # noqa: N818  (named for what happened)
    """Virtual time passed the limit of the run."""


class Work:
    """A call that the kernel makes on a lane, unless it is cancelled first."""

    __slots__ = ("action",)

    def __init__(self, action: Callable[..., object]) -> None:
        self.action: Callable[..., object] | None = action

    def cancel(self) -> None:
        """Keep the call from being made."""
        self.action = None

    def cancelled(self) -> bool:
        """Return whether the work was cancelled."""
        return self.action is None

    def run(self) -> None:
        """Make the call."""
        if self.action is not None:
            self.action()

    def label(self) -> str:
        """Return the name of the call in the trace. A step of a task has that of its coroutine."""
        coroutine = getattr(getattr(self.action, "__self__", None), "get_coro", None)
        if coroutine is not None:
            return getattr(coroutine(), "__qualname__", "task")
        return getattr(self.action, "__qualname__", type(self.action).__name__)


class ProcessLane:
    """The work of one process, in order."""

    __slots__ = (
        "_kernel",
        "dead",
        "is_queued",
        "name",
        "on_enter",
        "paused",
        "ready",
        "resting",
        "slowness",
    )

    def __init__(self, kernel: Kernel, name: str, on_enter: Callable[[], None]) -> None:
        self._kernel = kernel
        self.name = name
        self.on_enter = on_enter
        self.ready: deque[Work] = deque()
        self.paused = False
        self.dead = False
        self.slowness = 0.0
        """Seconds that each piece of work takes."""
        self.resting = False
        """Whether a slow process is still busy with its last piece of work."""
        self.is_queued = False
        """Whether the kernel has this lane in its list."""

    def add(self, work: Work) -> None:
        """Queue work to run now."""
        if not self.dead:
            self.ready.append(work)
            if not self.is_queued:
                self.offer()

    def offer(self) -> None:
        """Schedule this lane in the kernel if it has work and can run."""
        if self.ready and not (self.is_queued or self.resting or self.paused or self.dead):
            self.is_queued = True
            self._kernel.lanes.append(self)


class Kernel:
    """Runs all processes of one simulated world."""

    def __init__(self, seed: int | str) -> None:
        self.seed = seed
        self.now = 0.0
        """Seconds since the start of the world."""
        self.lanes: list[ProcessLane] = []
        self._timers: list[tuple[float, int, ProcessLane, Work | None]] = []
        self._sequence = 0
        self._entered: ProcessLane | None = None
        self._random_bits = self.random("schedule").getrandbits
        self._trace = xxh3_64()

    def random(self, name: str) -> Random:
        """Return an independent random generator for `name`, derived from the seed."""
        return Random(f"{self.seed}/{name}")  # Text seeds use SHA-512, so they are reproducible.

    def at(self, when: float, lane: ProcessLane, work: Work | None) -> None:
        """Run `work` on `lane` at an instant of virtual time. None ends the rest of a slow lane."""
        self._sequence += 1
        when = when if when > self.now else self.now
        heapq.heappush(self._timers, (when, self._sequence, lane, work))

    def run(self, finished: Callable[[], bool], *, limit: float) -> None:
        """Run until `finished`.

        Raises:
            SimulationDeadlock: nothing more can happen.
            SimulationTimeout: `limit` seconds of virtual time passed.
        """
        self._entered = None
        while not finished():
            if self.lanes:
                self._step()
            elif not self._timers:
                raise SimulationDeadlock(f"seed {self.seed}: nothing can happen any more")
            elif self._timers[0][0] > limit:
                raise SimulationTimeout(f"seed {self.seed}: not finished after {limit} s")
            else:
                self._advance()

    def _advance(self) -> None:
        timers = self._timers
        self.now = timers[0][0]
        self._trace.update(struct.pack("d", self.now))
        while timers and timers[0][0] <= self.now:
            _, _, lane, work = heapq.heappop(timers)
            if work is None:
                lane.resting = False
                lane.offer()
            elif not (lane.dead or work.cancelled()):
                lane.add(work)

    def _step(self) -> None:
        lanes = self.lanes
        index, count = 0, len(lanes)
        if count > 1:  # These are the draws of `randrange(count)`, without its two Python calls.
            while (index := self._random_bits(count.bit_length())) >= count:
                pass
        lane = lanes[index]
        if lane.paused or lane.dead or not lane.ready:
            self._withdraw(index)
            return
        work = lane.ready.popleft()
        if not lane.ready or lane.slowness:
            self._withdraw(index)
        if work.cancelled():
            lane.offer()
            return
        self._trace.update(f"{lane.name} {work.label()}".encode())
        if lane is not self._entered:
            self._entered = lane
            lane.on_enter()
        work.run()
        # Tracebacks of tasks keep this frame, which would keep the task: its exception would go unreported.
        del work
        if lane.slowness > 0:
            lane.resting = True
            self.at(self.now + lane.slowness, lane, None)
        elif lane.ready and not lane.is_queued:
            lane.offer()

    def _withdraw(self, index: int) -> None:
        lane = self.lanes[index]
        self.lanes[index] = self.lanes[-1]
        self.lanes.pop()
        lane.is_queued = False

    def trace_hash(self) -> str:
        """Return the hash over every step so far: time, process and what ran."""
        return self._trace.hexdigest()
