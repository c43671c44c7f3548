"""The time that all members of a cluster use, even if one of their wall clocks is wrong. Pure.

Versions order writes by time, so the clocks must agree, but need not be correct. Every member compares its
wall clock with the coordinator's time. A member whose clock is far off uses the time of the others. It keeps
working, but has no influence on the agreed time.

Between comparisons, time advances with the monotonic clock. A jump of the wall clock affects no version.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping
from fractions import Fraction
from itertools import accumulate
from typing import Final

from cache.clock import Clock
from cache.cluster.ids import MemberId

TOLERANCE: Final = 1.0
"""Seconds by which a clock may differ from the others and still count as right."""

DAY: Final = 86_400.0


class AgreedClock:
    """The clock for version timestamps: `monotonic` is the machine's time, `wall` the cluster's."""

    def __init__(self, clock: Clock) -> None:
        self.monotonic = clock.monotonic
        self._own = clock
        self._first_offset = self._offset = clock.wall() - clock.monotonic()

    def wall(self) -> float:
        """Return seconds since the Unix epoch, as the members agree."""
        return self.monotonic() + self._offset

    def steady(self) -> float:
        """Return the wall time at this member's start plus the monotonic time since then."""
        return self.monotonic() + self._first_offset

    def ahead_of(self, time: float) -> float:
        """Return the seconds by which the machine's wall clock is ahead of `time`."""
        return self._own.wall() - time

    def follow(self, ahead: float, *, uncertainty: float = 0.0) -> float:
        """Use the machine's wall clock if it is within the tolerance, otherwise the agreed time.

        Args:
            ahead: seconds by which the machine's wall clock is ahead of the agreed time.
            uncertainty: the possible error of `ahead`, in seconds.

        Returns:
            The error of the machine's wall clock, or 0 if it is within the tolerance.
        """
        wrong_by = ahead if abs(ahead) > TOLERANCE + uncertainty else 0.0
        self._offset = self._own.wall() - wrong_by - self.monotonic()
        return wrong_by


class Readings:
    """The last reported offset of each member's wall clock from the coordinator's steady clock."""

    def __init__(self) -> None:
        self.voters: frozenset[MemberId] = frozenset()
        """The members that the last `agreed` counted. Empty if the missing ones could change its result."""
        self.has_majority = False
        """Whether the last `agreed` found the time of most hosts, and of at least two."""
        self._ahead: dict[MemberId, float] = {}

    def note(self, member: MemberId, ahead: float) -> None:
        """Record the offset that a member measured."""
        self._ahead[member] = ahead

    def agreed(self, hosts: Mapping[MemberId, str], before: float) -> float:
        """Return the offset from the steady clock on which most hosts agree, or else `before`.

        `hosts` has the host of each live member. The members of a host share a clock, and so one vote.
        """
        self._ahead = {member: ahead for member, ahead in self._ahead.items() if member in hosts}
        if not self._ahead:
            return before  # A member that has left does not count itself as live.
        sizes = Counter(hosts.values())
        votes = sorted((it, Fraction(1, sizes[hosts[one]])) for one, it in self._ahead.items())
        sums = list(accumulate(share for _, share in votes))
        median, _ = votes[bisect_right(sums, sums[-1] / 2)]  # Any majority includes the median.
        agreeing = sum(share for ahead, share in votes if abs(ahead - median) <= TOLERANCE)
        has_majority = 2 * agreeing > len(sizes)
        self.voters = frozenset(self._ahead if has_majority or len(votes) == len(hosts) else ())
        self.has_majority = has_majority and len(sizes) > 1
        return median if has_majority else before

    def wrong(self, agreed: float) -> dict[str, float]:
        """Return the members whose clocks are wrong, and by how many seconds each is ahead."""
        differences = {member: ahead - agreed for member, ahead in self._ahead.items()}
        return {member: ahead for member, ahead in differences.items() if abs(ahead) > TOLERANCE}


def distance(ahead: float) -> str:
    """Return in words how far a clock is off: "2.0 days ahead of"."""
    seconds = abs(ahead)
    amount = f"{seconds / DAY:.1f} days" if seconds >= DAY else f"{seconds:.0f} seconds"
    return f"{amount} {'ahead of' if ahead > 0 else 'behind'}"
