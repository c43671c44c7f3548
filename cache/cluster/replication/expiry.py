"""A timing wheel for expiry. The further away an expiry is, the wider its bucket. Pure.

The wheel only says which keys to check. The caller adds a key again if it is still live, because its bucket
was wide or it was rewritten. The buckets are dictionaries of bytes, which the garbage collector does not
track, so a million keys with a time to live do not slow down a collection.
"""

from __future__ import annotations

import math
from typing import Final

TICKS: Final = 4
"""Ticks per second. The narrowest bucket is one tick wide."""

WIDENING: Final = 4
"""Bits per level: a bucket is 1, 16, 256 … ticks wide, and never wider than the time until expiry."""

NO_END: Final = 2.0**62
"""An instant that no clock reaches. It is needed because peers may send any finite time to live."""

Reference = tuple[str, bytes]


class ExpiryWheel:
    """Schedules keys to be checked at most a quarter of a second after they expire."""

    __slots__ = ("_buckets", "_next", "_now", "count")

    def __init__(self) -> None:
        self._buckets: dict[str, dict[int, dict[bytes, None]]] = {}
        """The buckets of each map, by their first tick."""
        self._next = math.inf
        self._now = 0
        self.count = 0
        """References held, stale ones included."""

    def add(self, map_name: str, key: bytes, expires_at: float) -> None:
        """Schedule a key that expires at `expires_at`."""
        if expires_at >= NO_END:
            return
        tick = int(expires_at * TICKS) + 1
        left = tick - self._now
        if left >> WIDENING > 0:
            narrower = (left.bit_length() - 1) // WIDENING * WIDENING
            tick = tick >> narrower << narrower
        buckets = self._buckets.get(map_name)
        if buckets is None:
            buckets = self._buckets[map_name] = {}
        bucket = buckets.get(tick)
        if bucket is None:
            bucket = buckets[tick] = {}
            self._next = min(self._next, tick)
        self.count -= len(bucket)
        bucket[key] = None
        self.count += len(bucket)

    def discard(self, map_name: str) -> None:
        """Discard the keys of a map that has become empty."""
        self.count -= sum(map(len, self._buckets.pop(map_name, {}).values()))

    def peek(self, now: float) -> dict[Reference, None]:
        """Return the keys that may have expired by `now`, without removing them."""
        last = int(now * TICKS) + 1
        if last < self._next:
            return {}
        return {
            (name, key): None
            for name, buckets in self._buckets.items()
            for tick, bucket in buckets.items()
            if tick <= last
            for key in bucket
        }

    def due(self, now: float, limit: int) -> list[Reference]:
        """Remove and return up to `limit` keys that are due for a check. Some may not have expired."""
        self._now = int(now * TICKS)
        if self._now < self._next:
            return []
        taken: list[Reference] = []
        places = [(tick, name) for name, buckets in self._buckets.items() for tick in buckets]
        for tick, name in sorted(place for place in places if place[0] <= self._now):
            bucket = self._buckets[name][tick]
            while bucket and len(taken) < limit:
                taken.append((name, bucket.popitem()[0]))
            if bucket:
                break
            del self._buckets[name][tick]
        self._buckets = {name: buckets for name, buckets in self._buckets.items() if buckets}
        self._next = min((min(buckets) for buckets in self._buckets.values()), default=math.inf)
        self.count -= len(taken)
        return taken
