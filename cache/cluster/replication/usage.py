"""What the copies of one member take in all, and what happened to the entries of each map. Pure."""

from __future__ import annotations

import math
from collections import OrderedDict
from typing import Final

from cache.cluster.config.maps import Policies

RESULT_BYTES_MIN: Final = 1024 * 1024
"""Bytes of results that may wait for the next sweep."""

RESULT_SHARE: Final = 8
"""Results of operations may take this part of the memory limit, approximately. Beyond it they are dropped."""

MAPS_MAX: Final = 4096
"""Maps whose statistics are kept: those in which something happened last."""


class MapUsage:
    """What happened to the entries of one map on one member."""

    __slots__ = ("evicted", "expired", "pending")

    def __init__(self) -> None:
        self.expired = 0
        """Entries of this member's copies whose time to live or idle time was over."""
        self.evicted = 0
        """Entries that this member, as owner, gave up to make room."""
        self.pending = 0
        """Live entries on this member, of maps that are queues."""


class Usage:
    """Memory that all copies of one member take, about, and how much they may; what each map goes by."""

    __slots__ = (
        "_maps",
        "bytes",
        "limit",
        "policies",
        "result_bytes",
        "result_bytes_due",
        "result_bytes_max",
    )

    def __init__(self, limit: int | None = None, policies: Policies | None = None) -> None:
        self.bytes = 0
        self.result_bytes = 0
        """The part of it that results of operations take."""
        self.result_bytes_max = math.inf if limit is None else limit / RESULT_SHARE
        """Bytes of results above which large ones are dropped."""
        self.result_bytes_due: float = min(RESULT_BYTES_MIN, self.result_bytes_max)
        """Bytes of results at which those are looked for that are over."""
        self.limit = limit
        """Bytes above which old entries make room for new ones; None is no limit."""
        self.policies = policies or Policies()
        self._maps: OrderedDict[str, MapUsage] = OrderedDict()

    def of(self, map_name: str) -> MapUsage:
        """Return the counts of a map."""
        counts = self._maps.get(map_name)
        if counts is None:
            counts = self._maps[map_name] = MapUsage()
            if len(self._maps) > MAPS_MAX:  # The length of a queue is more than statistics.
                del self._maps[next(name for name, one in self._maps.items() if not one.pending)]
        else:
            self._maps.move_to_end(map_name)
        return counts
