"""Runs a pure protocol machine: handles its inbox, fires its timers, then performs its outputs.

The order matters. After a stall, an acknowledgement may be in the inbox while its timer is overdue. Firing
the timer first would raise a suspicion although the response has arrived.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar

from cache.runtime.clock import Clock

CATCH_UP_ITERATIONS_MAX: Final = 256
"""Maximum rounds after a stall in which timers wait while the inbox keeps filling."""

EventT = TypeVar("EventT")
InputT = TypeVar("InputT", contravariant=True)
OutputT = TypeVar("OutputT")


class Machine(Protocol[InputT, OutputT]):
    """A deterministic state machine: events and time go in, outputs come out.

    It never reads a clock, a socket or a global random source. Its `Driver` performs the outputs in order.
    """

    def handle(self, event: InputT, now: float) -> None:
        """Apply one event that happened at `now` (seconds of the injected monotonic clock)."""
        ...

    def tick(self, now: float) -> None:
        """Fire every timer that is due at `now`."""
        ...

    def next_deadline(self) -> float | None:
        """Return the instant of the next timer, or None when none is armed."""
        ...

    def take_outputs(self) -> list[OutputT]:
        """Remove and return the outputs produced since the last call, oldest first."""
        ...


class Driver(Generic[EventT, OutputT]):
    """Feeds one machine and keeps one timer for it.

    Args:
        perform: carries out one output; must not raise.
        stalled: called with the seconds by which the loop was late, when above `stall_threshold`.
        interrupted: called if a signal handler raises during a run, which may lose events and outputs.
    """

    def __init__(
        self,
        machine: Machine[EventT, OutputT],
        *,
        clock: Clock,
        perform: Callable[[OutputT], None],
        stalled: Callable[[float], None] | None = None,
        interrupted: Callable[[], None] = lambda: None,
        stall_threshold: float = 0.5,
        inbox_max: int = 4096,
    ) -> None:
        self._machine = machine
        self._clock = clock
        self._perform = perform
        self._stalled = stalled
        self._interrupted = interrupted
        self._stall_threshold = stall_threshold
        self._inbox: deque[EventT] = deque()
        self._inbox_max = inbox_max
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._woken = False
        self._closed = False
        self._catching_up = 0
        """Rounds that may still be spent on reading after a stall."""
        self._received = False
        self._is_held = self._has_withheld = False
        self.dropped_count = 0
        """Events dropped because the inbox was full."""

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def post(self, event: EventT) -> None:
        """Queue an event and schedule the machine to run. A full inbox drops the event."""
        if self._closed:
            return
        if len(self._inbox) >= self._inbox_max:
            self.dropped_count += 1
            return
        self._inbox.append(event)
        self._received = True
        self.wake()

    def wake(self) -> None:
        """Run the machine soon."""
        if not self._woken and not self._closed:
            self._woken = True
            asyncio.get_running_loop().call_soon(self._run)

    def flush(self) -> None:
        """Run the machine now."""
        self._woken = True
        self._run()

    def hold(self) -> None:
        """Take no outputs until `release`, so that the machine can merge those of the events meanwhile."""
        self._is_held = True

    def release(self) -> None:
        """End `hold`."""
        self._is_held = False
        if self._has_withheld:
            self.wake()

    def close(self) -> None:
        """Stop; nothing is performed afterwards."""
        self._closed = True
        self._inbox.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _run(self) -> None:
        self._woken = False
        if self._closed:
            return
        now = self._clock.monotonic()
        try:
            while self._inbox:
                self._machine.handle(self._inbox.popleft(), now)
            if self._catching_up == 0:
                self._machine.tick(now)
            self._has_withheld = self._is_held
            outputs = deque(() if self._is_held else self._machine.take_outputs())
            while outputs and not self.closed:  # An output may close this driver.
                self._perform(outputs.popleft())
        except (SystemExit, KeyboardInterrupt):
            self._interrupted()
            raise
        if self._catching_up == 0:
            self._arm()

    def _arm(self) -> None:
        deadline = self._machine.next_deadline()
        if self._timer is not None and deadline == self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if deadline is not None and not self._closed:
            self._timer_at = deadline
            delay = max(0.0, deadline - self._clock.monotonic())
            self._timer = asyncio.get_running_loop().call_later(delay, self._expired)

    def _expired(self) -> None:
        late = self._clock.monotonic() - self._timer_at
        self._timer = None
        if late > self._stall_threshold:
            if self._stalled is not None:
                self._stalled(late)
            self._catching_up = CATCH_UP_ITERATIONS_MAX
            self._received = True
            self._catch_up()
        else:
            self.wake()

    def _catch_up(self) -> None:
        """Read the messages that arrived during a stall before any timer fires.

        A loop iteration delivers a limited number of datagrams, so timers wait until an iteration has none.
        """
        if self._closed:
            return
        self._catching_up -= 1
        received, self._received = self._received, False
        if received and self._catching_up:
            loop = asyncio.get_running_loop()
            loop.call_soon(loop.call_soon, self._catch_up)
        else:
            self._catching_up = 0
            self.wake()
