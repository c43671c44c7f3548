"""The sliding window of a rate limit. Pure."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import itemgetter
from typing import Final

SLOT_COUNT: Final = 100
"""Slots in a window. If the limit is above this number, the hits in one slot share a record."""

Hits = Sequence[tuple[float, int]]
"""(instant, cost) of the allowed hits, oldest first."""

_cost: Final = itemgetter(1)


@dataclass(frozen=True, slots=True)
class HitVerdict:
    """The outcome of a hit. It is true if the hit was allowed."""

    allowed: bool
    remaining: int
    """The cost that the window still allows."""
    retry_after: float
    """Seconds until a denied hit would be allowed; `math.inf` if its cost exceeds the limit."""
    reset_after: float
    """Seconds until the oldest hit leaves the window."""

    def __bool__(self) -> bool:
        return self.allowed


def slide(
    hits: Hits, now: float, *, limit: int, window: float, cost: int
) -> tuple[HitVerdict, Hits]:
    """Judge a hit. Return the verdict and the hits to store, which are empty if nothing changed."""
    live = list(hits[bisect_right(hits, now, key=lambda hit: hit[0] + window) :])
    free = limit - sum(map(_cost, live))
    reset_after = live[0][0] + window - now if live else window
    if cost > free:
        freed = zip(live, accumulate(map(_cost, live)), strict=True)
        fits_at = next((at + window for (at, _), total in freed if cost <= free + total), math.inf)
        return HitVerdict(False, max(0, free), fits_at - now, reset_after), ()
    verdict = HitVerdict(True, free - cost, 0.0, reset_after)
    if cost == 0:
        return verdict, ()
    slot = window / SLOT_COUNT
    if limit > SLOT_COUNT and live and live[-1][0] // slot == now // slot:
        cost += live.pop()[1]  # Merged hits leave the window later, so the limit still holds.
    return verdict, [*live, (now, cost)]
