"""Limits the time for which an exit waits for its caches. A member that makes progress postpones the limit.

A fixed limit would cut a large dump short. Without any limit, a close that hangs would block the exit.
"""

from __future__ import annotations

import math
from typing import Final

from cache.clock import SystemClock
from cache.exits.supervisor import send_heartbeat

EXIT_TIMEOUT: Final = 25.0
"""Seconds that caches may take to close at exit, unless a member postpones the deadline."""

STEP_TIMEOUT: Final = 10.0
"""Seconds from one step of a leave to the next one, such as the next block of a dump."""

CHECK_INTERVAL: Final = 1.0
"""Maximum seconds between two checks of a deadline, unless the process is paused."""


class ExitDeadline:
    """The deadline of a close that begins now, plus `margin` seconds. Any thread may use it."""

    _postponed_to = -math.inf
    """The instant until which the members of this process need time."""

    def __init__(self, margin: float = 0.0) -> None:
        self._earliest = SystemClock.monotonic() + EXIT_TIMEOUT
        self._checked_at = SystemClock.monotonic()
        self._margin = margin

    @classmethod
    def postpone(cls, seconds: float = 0.0) -> None:
        """Move this process's deadlines and heartbeat to at least `seconds` plus `STEP_TIMEOUT` from now."""
        cls._postponed_to = max(cls._postponed_to, SystemClock.monotonic() + seconds + STEP_TIMEOUT)
        send_heartbeat(seconds + STEP_TIMEOUT)

    def seconds_left(self) -> float:
        """Return the seconds until the deadline, or 0 after it. A member may still postpone it."""
        deadline = max(self._earliest, self._postponed_to) + self._margin
        return max(0.0, deadline - SystemClock.monotonic())

    def next_wait(self) -> float:
        """Return the seconds to wait before the next call, or 0 after the deadline.

        After a pause of the process, at least `STEP_TIMEOUT` is left, because its members were paused, too.
        """
        now = SystemClock.monotonic()
        if now - self._checked_at > STEP_TIMEOUT / 2:
            self._earliest = max(self._earliest, now + STEP_TIMEOUT)
        self._checked_at = now
        return min(self.seconds_left(), CHECK_INTERVAL)
