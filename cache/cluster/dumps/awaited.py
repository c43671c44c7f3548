"""Tracks the dumps that a cluster has started without. Pure.

A short run, such as a script on one host, replaces the dumps that made this host wait for others. Its own
dumps therefore name the missing ones, and the next start waits for them again. The wait expires when the
missing dumps can no longer be loaded, so a host that never returns delays only some starts.

A cluster that has started without any dump knows no names. It awaits its absent peers instead.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Final

from cache.cluster.ids import GENERATION_SEPARATOR, Address, MemberId

_PEER: Final = "peer/"
"""Prefix of the name that stands for the unknown dumps of a peer. No file has such a name."""


def dump_name(member: MemberId) -> str:
    """Return the name of a member's dump, without the suffix."""
    return member.replace(GENERATION_SEPARATOR, ".")


def names_of_peers(peers: Iterable[Address]) -> list[str]:
    """Return the names under which the dumps of these peers are awaited."""
    return [_PEER + peer for peer in peers]


class AwaitedDumps:
    """A deadline for each dump, by name. A report only moves a known deadline earlier."""

    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}

    def is_waiting(self, now: float) -> bool:
        """Return whether a dump is still missing."""
        return any(deadline > now for deadline in self._deadlines.values())

    def peers(self, now: float) -> list[Address]:
        """Return the peers whose dumps are still awaited."""
        names = (name for name, deadline in self._deadlines.items() if deadline > now)
        return [Address(name.removeprefix(_PEER)) for name in names if name.startswith(_PEER)]

    def mark_found(self, names: Iterable[str]) -> None:
        """Record that some member has found these dumps."""
        self._deadlines.update(dict.fromkeys(names, -math.inf))

    def renew(self, names: Iterable[str], deadline: float) -> None:
        """Wait for these dumps even if they were found, because their entries were lost since."""
        self._deadlines.update(dict.fromkeys(names, deadline))

    def report(self, now: float) -> dict[str, float]:
        """Return the seconds for which each dump is awaited; 0 if it was found or given up."""
        return {name: max(0.0, deadline - now) for name, deadline in self._deadlines.items()}

    def merge(self, report: Mapping[str, float], now: float) -> None:
        """Merge a report. Names spread only while a dump is missing, so they do not accumulate."""
        if self.is_waiting(now) or any(report.values()):
            for name, seconds in report.items():
                self._deadlines[name] = min(now + seconds, self._deadlines.get(name, math.inf))
