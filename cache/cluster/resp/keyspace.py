"""`Keyspace`: what the commands must know about the place that holds the databases."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, Final, Protocol

from cache.cluster.config import ClusterConfig
from cache.cluster.resp.cursors import cursor_of, cut, place_of

SCAN_CUT_MIN: Final = 1000
"""Minimum page of one partition's keys, regardless of COUNT, because each page lists the whole partition."""

SCAN_SPAN_MAX: Final = 256
"""Maximum number of partitions listed at once. A scan starts with one, and doubles until it has enough."""


class Keyspace(Protocol):
    """The limits of the databases, and the order in which `SCAN` visits their keys."""

    is_replicated: bool
    """Whether an owner runs each transaction and sends it as one record, which limits its size."""

    def memory_bytes_max(self) -> int | None:
        """Return the size at which entries are evicted, if there is one."""
        ...

    async def page(self, name: str, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Return the next cursor of a map, and at least `count` encoded keys unless there are no more."""
        ...

    def random_cursor(self, rng: Random) -> int:
        """Return any cursor."""
        ...


class Partitions:
    """The `Keyspace` of a cluster, whose maps are spread over partitions."""

    def __init__(self, config: ClusterConfig, map_of: Callable[[str], Any]) -> None:
        # Any: a `DistributedMap`, which the port of one host must not import.
        self._config = config
        self._map_of = map_of
        self.is_replicated = True

    def memory_bytes_max(self) -> int | None:
        """Return this member's limit."""
        return self._config.limits.memory_bytes_max

    async def page(self, name: str, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """See `Keyspace`."""
        total, keys_of = self._config.partition_count, self._map_of(name).keys_of
        partition, place = place_of(cursor)
        found: list[bytes] = []
        span = 1
        while partition < total and len(found) < count:
            block = range(partition, min(total, partition + span))
            listed = await keys_of(block)
            for partition in block:
                wanted = max(count - len(found), SCAN_CUT_MIN)
                taken, next_place = cut(listed[partition], place, wanted)
                found += taken
                if next_place is not None:
                    return cursor_of(partition, next_place), found
                place = 0
                if len(found) >= count:
                    break
            partition += 1
            span = min(2 * span, SCAN_SPAN_MAX)
        return 0 if partition >= total else cursor_of(partition), found

    def random_cursor(self, rng: Random) -> int:
        """Return the beginning of any partition."""
        return cursor_of(rng.randrange(self._config.partition_count))
