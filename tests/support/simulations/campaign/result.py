"""The result type that all campaign loads share."""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.support.simulations.campaign.schedule import Schedule


@dataclass(slots=True)
class Result:
    """The result of one fault schedule."""

    schedule: Schedule
    violations: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    skipped: dict[str, int] = field(default_factory=dict)
    trace: str = ""
    story: list[tuple[float, str]] = field(default_factory=list)
    """The faults, tables, warnings and calls, each with its instant."""
