"""The record of one campaign run: its operations and its faults."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from cache.testing.history import Operation, Outcome

SET: Final = "set"
DELETE: Final = "delete"
GET: Final = "get"
INCR: Final = "incr"


@dataclass(frozen=True, slots=True)
class Span:
    """A stretch of time."""

    start: float
    end: float

    def overlaps(self, start: float, end: float) -> bool:
        """Return whether it has an instant in common with start..end."""
        return self.start <= end and start <= self.end


@dataclass(frozen=True, slots=True)
class Wipe:
    """A fault that destroyed every replica of `keys` at time `at`, so that losing them is not a violation."""

    at: float
    keys: frozenset[str]


@dataclass(slots=True)
class History:
    """The operations of one run and the faults that occurred during it."""

    operations: list[Operation] = field(default_factory=list)
    final_counters: dict[str, int] = field(default_factory=dict)
    divided: list[Span] = field(default_factory=list)
    """Network splits, each until the convergence after it. Both sides serve during that time."""
    wipes: list[Wipe] = field(default_factory=list)
    stalls: list[tuple[int, Span]] = field(default_factory=list)
    """Index and time span of each paused or slow member."""
    receipts: list[Mapping[str, Any]] = field(default_factory=list)
    """Drain results of the members that left gracefully."""
    ownership: dict[tuple[int, int], dict[str, None]] = field(default_factory=dict)
    """Owners seen in any member's table, by (partition, epoch)."""
    lag: float = 0.0
    """Seconds by which a replica, and its times to live, may lag behind acknowledged writes."""
    lagging_cuts: list[Span] = field(default_factory=list)
    """When links were cut, if a write is acknowledged before every backup has it."""
    slow_links: list[tuple[Span, float]] = field(default_factory=list)
    """When a link delayed messages, and by how many seconds."""
    clocks_disagree: bool = False
    """Whether wall clocks were skewed, in which case the skew decides which side of a split wins."""

    def was_divided(self, start: float, end: float) -> bool:
        """Return whether members could not all reach each other at any time from start to end."""
        return any(span.overlaps(start, end) for span in self.divided)

    def was_wiped(self, key: str, start: float, end: float) -> bool:
        """Return whether every replica of a key was destroyed at any time from start to end."""
        return any(key in wipe.keys and start <= wipe.at <= end for wipe in self.wipes)

    def was_stalled(self, member: int, start: float, end: float) -> bool:
        """Return whether a member was paused or slow at any time from start to end."""
        return any(index == member and span.overlaps(start, end) for index, span in self.stalls)

    @property
    def writes(self) -> list[Operation]:
        """Sets and deletes of a map. A delete counts as a write of None."""
        return [operation for operation in self.operations if operation.name in (SET, DELETE)]

    @property
    def reads(self) -> list[Operation]:
        """Successful reads of a map."""
        return [o for o in self.operations if o.name == GET and o.outcome is Outcome.OK]

    @property
    def unanswered(self) -> list[Operation]:
        """Reads that ended with an error; only their times mean anything."""
        return [o for o in self.operations if o.name == GET and o.outcome is not Outcome.OK]

    @property
    def increments(self) -> list[Operation]:
        """Increments by 1."""
        return [operation for operation in self.operations if operation.name == INCR]

    def counts(self) -> dict[str, int]:
        """Return the number of writes and increments by outcome, and the number of successful reads."""
        by_outcome = {outcome.value: 0 for outcome in Outcome}
        for operation in (*self.writes, *self.increments):
            by_outcome[operation.outcome.value] += 1
        return {**by_outcome, "reads": len(self.reads)}
