"""Turns the running counts of a store into those of the last seconds. Pure.

Nothing measures in the background, so there are rates only while somebody keeps looking.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from cache.cluster.monitoring.histogram import empty
from cache.cluster.monitoring.report_types import STEP, STEPS, MapCounts, TrendStep
from cache.ports.census import MapCensus


class _Look(NamedTuple):
    at: float
    maps: Mapping[str, MapCensus]

    @property
    def step(self) -> int:
        return int(self.at // STEP)


class Rates:
    """Remembers the first look of the two latest steps. Any thread may look."""

    def __init__(self) -> None:
        self._looks: tuple[_Look, ...] = ()
        self.trends: deque[TrendStep] = deque(maxlen=STEPS)
        """The finished steps, oldest first."""

    def look(self, now: float, maps: Mapping[str, MapCensus]) -> tuple[float, dict[str, MapCounts]]:
        """Return the seconds since an earlier look, up to 10, and the counts of that time."""
        new, looks = _Look(now, maps), self._looks
        if not looks or abs(new.step - looks[-1].step) > 1:
            looks = (new,)
            self.trends.clear()
        elif new.step > (last := looks[-1]).step:
            scale = STEP / max(1.0, now - last.at)
            reads = {name: one["hits"] + one["misses"] for name, one in _since(last, new).items()}
            scaled = {name: round(count * scale) for name, count in reads.items()}
            self.trends.append((last.step, empty(), scaled))
            looks = (last, new)
        self._looks = looks
        return max(0.0, now - looks[0].at), _since(looks[0], new)


def counts_of(now: MapCensus, earlier: MapCensus | None = None) -> MapCounts:
    """Return a map's size, and how far its counts have risen. They restart with the store."""
    earlier = earlier or MapCensus()
    hits, misses, sets, deletes = (max(0, one) for one in now.calls.minus(earlier.calls))
    return MapCounts(
        hits=hits,
        misses=misses,
        sets=sets,
        deletes=deletes,
        evicted=max(0, now.totals.evicted - earlier.totals.evicted),
        asked=0,
        client_reads=0,
        client_writes=0,
        entries=now.totals.entries,
        memory=now.totals.bytes,
    )


def _since(first: _Look, last: _Look) -> dict[str, MapCounts]:
    return {name: counts_of(one, first.maps.get(name)) for name, one in last.maps.items()}
