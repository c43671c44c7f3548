"""`Meter`: turns running counts into those of the last seconds, and keeps durations and notable keys. Pure.

It has rates only while somebody keeps looking.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Final

from cache.cluster.monitoring.histogram import BOUNDS, add_up, empty
from cache.cluster.monitoring.status import (
    STEP,
    STEPS,
    MapCounts,
    MapSample,
    Measurements,
    TrendStep,
)
from cache.store.hot_keys import Place, ReadSample, Samples
from cache.values.codec import encode_key

MAPS_MAX: Final = 256
KEYS_MAX: Final = 256
"""Maps whose calls are timed, and keys that are tracked in one step. Further ones are ignored."""

KEYS_REPORTED: Final = 10

SLOW: Final = 0.01
"""A key is slow if a call on it takes at least this many seconds."""

Kind = tuple[str, bool]
"""A map, and whether the calls are reads."""


@dataclass(slots=True)
class _Look:
    """The running counts at the first look of a step, and the keys of that step."""

    at: float
    maps: Mapping[str, MapCounts]
    durations: dict[Kind, list[int]]
    published: Samples
    """The samples of reads that the store had."""
    hot: Counter[tuple[str, bytes]] = field(default_factory=Counter)
    slow: dict[tuple[str, bytes], tuple[float, bool]] = field(default_factory=dict)
    """The longest call of each key, and whether it was a read."""

    @property
    def step(self) -> int:
        return int(self.at // STEP)


class Meter:
    """Remembers the first look of the two latest steps. Any thread may look."""

    def __init__(self) -> None:
        self._durations: dict[Kind, list[int]] = {}
        self._seconds: dict[Kind, float] = {}
        self._looks: tuple[_Look, ...] = ()
        self._turns = ReadSample().turns
        self.trends: deque[TrendStep] = deque(maxlen=STEPS)
        """The finished steps, oldest first."""

    def record(self, kind: Kind, keys: Sequence[str | tuple[bytes]], seconds: float) -> None:
        """Count a call on some keys, each as text or as its encoding in a tuple."""
        if (counts := self._durations.get(kind)) is None:
            if len(self._durations) >= 2 * MAPS_MAX:
                return
            counts, self._seconds[kind] = self._durations.setdefault(kind, empty()), 0.0
        counts[bisect_left(BOUNDS, seconds)] += len(keys)
        self._seconds[kind] += seconds * len(keys)
        if kind[1] and (sample := list(compress(keys, self._turns))):
            self.add_samples(Counter((kind[0], _encoded(key)) for key in sample))
        if seconds >= SLOW and len(keys) == 1 and self._looks:
            slow, place = self._looks[-1].slow, (kind[0], _encoded(keys[0]))
            if place in slow or len(slow) < KEYS_MAX:
                slow[place] = max(slow.get(place, (0.0, False)), (seconds, kind[1]))

    def add_samples(self, samples: Mapping[Place, int]) -> None:
        """Count sampled reads towards the hot keys."""
        for look in self._looks[-1:]:
            look.hot.update(samples)
            if len(look.hot) > KEYS_MAX:
                look.hot = Counter(dict(look.hot.most_common(KEYS_MAX // 2)))

    def durations(self) -> list[tuple[str, str, list[int], float]]:
        """Return the `durations` of a `Readings`."""
        return [
            (kind[0], "read" if kind[1] else "write", list(counts), self._seconds[kind])
            for kind, counts in sorted(self._durations.items())
        ]

    def look(self, now: float, maps: Mapping[str, MapCounts], published: Samples) -> Measurements:
        """Return the counts since an earlier look, which is up to two steps old."""
        durations = {kind: list(counts) for kind, counts in self._durations.items()}
        new = _Look(now, maps, durations, published)
        looks = self._looks
        if not looks or abs(new.step - looks[-1].step) > 1:
            looks = (new,)
            self.trends.clear()
        elif new.step > looks[-1].step:
            self.trends.append(_trend(looks[-1], new))
            looks = (looks[-1], new)
        self._looks = looks
        hot = sum((look.hot for look in looks), Counter[tuple[str, bytes]]())
        for (_, place), count in (published - looks[0].published).items():
            hot[place] += count
        slow = sorted(
            ((call, key) for one in looks for key, call in one.slow.items()), reverse=True
        )
        return {
            "seconds": max(0.0, now - looks[0].at),
            "maps": _between(looks[0], new),
            "hot": [(*key, count) for key, count in hot.most_common(KEYS_REPORTED)],
            "slow": [(*key, *call) for call, key in slow[:KEYS_REPORTED]],
            "trends": list(self.trends),
        }


def _encoded(key: str | tuple[bytes]) -> bytes:
    return encode_key(key) if isinstance(key, str) else key[0]


def _between(first: _Look, last: _Look) -> dict[str, MapSample]:
    """Return each map's size, and how far its counts have risen. They restart with the store."""
    found: dict[str, MapSample] = {}
    for name in sorted({*last.maps, *(name for name, _ in last.durations)}):
        before, now = (look.maps.get(name, _NOTHING) for look in (first, last))
        durations = [
            [
                count - earlier
                for earlier, count in zip(
                    *(look.durations.get((name, is_read), empty()) for look in (first, last)),
                    strict=True,
                )
            ]
            for is_read in (True, False)
        ]
        sample: MapSample = {**now, "durations": durations}
        found[name] = sample
        for count in ("hits", "misses", "sets", "deletes", "evicted"):
            sample[count] = max(0, now[count] - before[count])
    return found


def _trend(first: _Look, last: _Look) -> TrendStep:
    maps, scale = _between(first, last), STEP / max(1.0, last.at - first.at)
    return (
        first.step,
        add_up(counts for one in maps.values() for counts in one["durations"]),
        {
            name: (
                round((one["hits"] + one["misses"]) * scale),
                round(sum(one["durations"][0]) * scale),
            )
            for name, one in maps.items()
            if one["hits"] or one["misses"] or any(one["durations"][0])
        },
    )


_NOTHING: Final = MapCounts(
    hits=0, misses=0, sets=0, deletes=0, evicted=0, entries=0, memory=0, limit=None
)
