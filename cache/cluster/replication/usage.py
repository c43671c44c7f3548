"""The total memory of a member's replicas, and statistics for each map. Pure."""

from __future__ import annotations

import math
from collections import OrderedDict
from typing import Final

from cache.store.policies import Policies

RESULT_BYTES_MIN: Final = 1024 * 1024
"""Bytes of results that may wait for the next sweep."""

RESULT_SHARE: Final = 8
"""Large results of operations may take the memory limit divided by this number, and any free memory."""

MAPS_MAX: Final = 4096
"""Number of most recently active maps whose statistics are kept."""


class MapUsage:
    """Statistics of one map on one member."""

    __slots__ = ("evicted", "expired", "pending")

    def __init__(self) -> None:
        self.expired = 0
        """Entries in this member's replicas that reached their time to live or idle limit."""
        self.evicted = 0
        """Entries that this member evicted as owner."""
        self.pending = 0
        """Live entries on this member, if the map is a queue."""


class Usage:
    """The approximate memory of a member's replicas, its limit, and the policies of the maps."""

    __slots__ = (
        "_maps",
        "bytes",
        "bytes_due",
        "limit",
        "policies",
        "result_bytes",
        "result_bytes_due",
        "result_bytes_max",
    )

    def __init__(self, limit: int | None = None, policies: Policies | None = None) -> None:
        self.bytes = 0
        self.result_bytes = 0
        """The part of `bytes` that results of operations use."""
        self.result_bytes_max = math.inf if limit is None else limit / RESULT_SHARE
        """Bytes of results that may stay although the member is full."""
        self.result_bytes_due: float = min(RESULT_BYTES_MIN, self.result_bytes_max)
        """Bytes of results that trigger a search for results that no caller needs."""
        self.bytes_due = math.inf
        """Total bytes above which a search is due, because results occupy what was free memory."""
        self.limit = limit
        """Bytes above which entries are evicted; None means no limit."""
        self.policies = policies or Policies()
        self._maps: OrderedDict[str, MapUsage] = OrderedDict()

    def has_excess_results(self) -> bool:
        """Return whether results exceed their share, and the member has no free memory for them."""
        limit = self.limit or 0
        return min(self.result_bytes, self.bytes - limit) > self.result_bytes_max

    def plan_result_search(self) -> None:
        """Make a search due once the results have doubled, or memory exceeds the limit by a quarter."""
        least = min(RESULT_BYTES_MIN, self.result_bytes_max)
        self.result_bytes_due = max(least, 2 * self.result_bytes)
        self.bytes_due = math.inf
        if self.result_bytes > self.result_bytes_max and not self.has_excess_results():
            self.bytes_due = (self.limit or 0) + 2 * self.result_bytes_max

    def evictions(self) -> dict[str, int]:
        """Return the number of evicted entries of each map that has any."""
        return {name: one.evicted for name, one in self._maps.items() if one.evicted}

    def of(self, map_name: str) -> MapUsage:
        """Return the counts of a map."""
        counts = self._maps.get(map_name)
        if counts is None:
            counts = self._maps[map_name] = MapUsage()
            if len(self._maps) > MAPS_MAX:  # The length of a queue must never be lost.
                del self._maps[next(name for name, one in self._maps.items() if not one.pending)]
        else:
            self._maps.move_to_end(map_name)
        return counts
