"""The recent lag of a member's event loop, which the member measures and sends in every packet. Pure.

A process that stalled (a long garbage collection, a blocking call, a busy host) tends to stall again. Its
health score recovers within seconds, and others notice a stall only by suspecting it. So each member reports
its longest stall of the last few minutes, and probes of that member wait that much longer.
"""

from __future__ import annotations

import math
from typing import Final

from cache.cluster.membership.packets import LAG_TENTHS_MAX

LAG_WINDOW: Final = 150.0
"""Seconds per window. A stall counts for one to two windows, which amply covers one stall per minute."""

LAG_INTERVALS_MAX: Final = 5
"""A probe waits at most this many probe intervals longer, whatever lag its target claims."""


class Lag:
    """The longest stall of this member's event loop in the current window and the one before."""

    __slots__ = ("_before", "_current", "_window")

    def __init__(self) -> None:
        self._window = 0
        self._current = self._before = 0.0

    def note(self, seconds: float, now: float) -> None:
        """Record a stall of `seconds`."""
        self._advance(now)
        self._current = max(self._current, seconds)

    def worst(self, now: float) -> float:
        """Return the seconds of the longest stall that is still remembered, 0 for none."""
        self._advance(now)
        return max(self._current, self._before)

    def _advance(self, now: float) -> None:
        window = int(now // LAG_WINDOW)
        if window != self._window:
            self._before = self._current if window == self._window + 1 else 0.0
            self._current, self._window = 0.0, window


def to_tenths(seconds: float) -> int:
    """Return a lag as packets carry it: tenths of a second, rounded up, cut to what fits one byte."""
    return min(math.ceil(seconds * 10), LAG_TENTHS_MAX)


def from_tenths(tenths: int) -> float:
    """Return the seconds of a lag that a packet carried."""
    return tenths / 10


def extra_wait(lag: float, probe_interval: float) -> float:
    """Return the extra seconds that a probe waits for a member with this lag."""
    return min(lag, LAG_INTERVALS_MAX * probe_interval)
