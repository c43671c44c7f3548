"""The faults of one run of the campaign of groups, as far as they excuse a late response."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Span:
    """A stretch of time."""

    start: float
    end: float

    def overlaps(self, start: float, end: float) -> bool:
        """Return whether it has an instant in common with start..end."""
        return self.start <= end and start <= self.end


@dataclass(slots=True)
class History:
    """The stalls and the wrong clocks of one run."""

    stalls: list[tuple[int, Span]] = field(default_factory=list)
    """Index and time span of each paused or slow member."""
    clocks_disagree: bool = False

    def was_stalled(self, member: int, start: float, end: float) -> bool:
        """Return whether a member was paused or slow at any time from start to end."""
        return any(index == member and span.overlaps(start, end) for index, span in self.stalls)
