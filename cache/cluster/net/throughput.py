"""Decides whether a link is *busy*, so that a late response may merely wait behind other data. Pure."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

BUSY_BANDWIDTH: Final = 500_000
"""Bytes per second from which a link is busy."""

BUSY_SECONDS: Final = 1.0
"""Maximum seconds for which a link stays busy after its last data."""


class Traffic(NamedTuple):
    """The byte counts of a link."""

    received: int
    delivered: int
    """The total that the peer's system has acknowledged."""
    waiting: int
    """The bytes that are written, and not yet delivered."""


class Throughput:
    """Measures one link from the instant `now`."""

    __slots__ = ("_measured_at", "_traffic", "busy_until")

    def __init__(self, now: float) -> None:
        self._measured_at, self._traffic = now, Traffic(0, 0, 0)
        self.busy_until = -math.inf
        """The instant at which the data so far would have passed at `BUSY_BANDWIDTH`."""

    def measure(self, now: float, traffic: Traffic) -> None:
        """Record the current counts.

        Delivered bytes count only if as many had to wait. The system of a frozen peer accepts megabytes.
        """
        last = self._traffic
        drained = min(traffic.delivered - last.delivered, max(last.waiting, traffic.waiting))
        seconds = (traffic.received - last.received + drained) / BUSY_BANDWIDTH
        self.busy_until = min(max(self.busy_until, self._measured_at) + seconds, now + BUSY_SECONDS)
        self._measured_at, self._traffic = now, traffic
