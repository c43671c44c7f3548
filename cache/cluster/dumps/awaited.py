"""Tracks the dumps that a cluster has started without. Pure.

A short run, such as a script on one host, replaces the dumps that made this host wait for others. Its own
dumps therefore name the missing ones, and the next start waits for them again. The wait expires when the
missing dumps can no longer be loaded, so a host that never returns delays only some starts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping


class AwaitedDumps:
    """A deadline for each dump, by name. Deadlines only move earlier, so reports merge in any order."""

    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}

    def is_waiting(self, now: float) -> bool:
        """Return whether a dump is still missing."""
        return any(deadline > now for deadline in self._deadlines.values())

    def mark_found(self, names: Iterable[str]) -> None:
        """Record that some member has found these dumps."""
        self._deadlines.update(dict.fromkeys(names, -math.inf))

    def report(self, now: float) -> dict[str, float]:
        """Return the seconds for which each dump is awaited; 0 if it was found or given up."""
        return {name: max(0.0, deadline - now) for name, deadline in self._deadlines.items()}

    def merge(self, report: Mapping[str, float], now: float) -> None:
        """Merge a report. Names spread only while a dump is missing, so they do not accumulate."""
        if self.is_waiting(now) or any(report.values()):
            for name, seconds in report.items():
                self._deadlines[name] = min(now + seconds, self._deadlines.get(name, math.inf))
