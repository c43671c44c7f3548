"""Histograms of durations, as lists of counts with fixed buckets, so that members' lists add up. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, TypedDict

BOUNDS: Final = (
    *(float(f"{step}e{power}") for power in range(-5, 1) for step in (1, 2.5, 5)),
    10.0,
)
"""The upper bound of each bucket in seconds. One more bucket counts all longer durations."""


class Percentiles(TypedDict):
    """The median and the 99th percentile in seconds; None without observations."""

    p50: float | None
    p99: float | None


def empty() -> list[int]:
    """Return a histogram without observations."""
    return [0] * (len(BOUNDS) + 1)


def add_up(histograms: Iterable[Sequence[int]]) -> list[int]:
    """Return the sum of histograms."""
    return [sum(counts) for counts in zip(empty(), *histograms, strict=True)]


def quantile(counts: Sequence[int], share: float) -> float | None:
    """Return the approximate duration that `share` of the observations did not exceed; None if empty."""
    rank, lower = share * sum(counts), 0.0
    for count, upper in zip(counts, (*BOUNDS, BOUNDS[-1]), strict=True):
        if count and rank <= count:
            return lower + (upper - lower) * rank / count
        rank, lower = rank - count, upper
    return None


def percentiles(counts: Sequence[int]) -> Percentiles:
    """Return the percentiles of a histogram."""
    return {"p50": quantile(counts, 0.5), "p99": quantile(counts, 0.99)}
