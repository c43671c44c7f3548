"""Decides whether a link is *busy*, so that a late response may merely wait behind other data. Pure."""

from __future__ import annotations

import math
from typing import Final

BUSY_BANDWIDTH: Final = 500_000
"""Bytes per second from which a link is busy."""

BUSY_SECONDS: Final = 1.0
"""Maximum seconds for which a link stays busy after its last data."""


class Throughput:
    """Measures one link from the instant `now`."""

    __slots__ = ("_carried_bytes", "_measured_at", "busy_until")

    def __init__(self, now: float) -> None:
        self._measured_at, self._carried_bytes = now, 0
        self.busy_until = -math.inf
        """The instant at which the data so far would have passed at `BUSY_BANDWIDTH`."""

    def measure(self, now: float, carried_bytes: int) -> None:
        """Record the total of the bytes that the link has carried."""
        seconds = (carried_bytes - self._carried_bytes) / BUSY_BANDWIDTH
        self.busy_until = min(max(self.busy_until, self._measured_at) + seconds, now + BUSY_SECONDS)
        self._measured_at, self._carried_bytes = now, carried_bytes
