"""The durations of leases and rounds, in seconds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from cache.cluster.membership.discovery.listing import CONFIRMED

ABSENCE: Final = 30.0
"""How long a partition, a new copy or a starting member waits for a member that may return."""


REMEMBERED: Final = 86_400.0
"""How long a table lists an absent member with a kept store."""

DRIFT: Final = 0.98
"""The share of a lease that its holder uses, because clocks run at different rates."""


@dataclass(frozen=True, slots=True)
class Timing:
    """The durations that depend on the network."""

    lease: float = 1.0
    """The length of a lease, and the time in which a member must respond in a round."""

    @property
    def tick(self) -> float:
        """The time between two renewals."""
        return self.lease / 3

    @property
    def confirm(self) -> float:
        """The time between two rounds while nothing changes."""
        return min(4 * self.lease, CONFIRMED / 4)

    @property
    def turn(self) -> float:
        """How long each member waits for the one before it to run a round."""
        return 1.5 * self.lease

    @property
    def round(self) -> float:
        """How long a round takes that waits for silent members, for further names, and for a lease."""
        return 3 * self.lease

    @property
    def patience(self) -> float:
        """How long a side without a quorum waits for members that gossip takes for alive."""
        return self.lease
