"""Counts what a store holds, and the calls that its processes have published."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.msgpack import decode

from cache.features.stores.operations import PENDING, PendingWrite
from cache.store.addresses import parts
from cache.store.counts import CallCounts, Function, FunctionCalls, calls_in, functions_in
from cache.store.eviction import Purge
from cache.store.hot_keys import Samples, samples_in
from cache.store.operation import Operation
from cache.store.policies import HIDDEN
from cache.store.rows import Rows, Totals

Run = Callable[[Operation[Any]], Any]  # Any: the result of the operation
"""Runs an operation on the store of this process."""

FAILURE_SAMPLE: Final = 8
"""Queued writes of each shard that show whether a map's database fails."""


@dataclass(frozen=True, slots=True)
class MapCensus:
    """The figures of one map."""

    totals: Totals = field(default_factory=Totals)
    """On a member, they include the backups."""
    owned: int = 0
    """The entries without the backups."""
    calls: CallCounts = field(default_factory=CallCounts)
    queued: int = 0
    """Writes that its database has yet to take."""
    is_failing: bool = False

    def plus(self, other: MapCensus) -> MapCensus:
        """Return the figures of two shards together."""
        return MapCensus(
            Totals(*map(operator.add, self.totals, other.totals)),
            self.owned + other.owned,
            self.calls.plus(other.calls),
            self.queued + other.queued,
            self.is_failing or other.is_failing,
        )


@dataclass(frozen=True, slots=True)
class Census:
    """The figures of a store."""

    maps: dict[str, MapCensus] = field(default_factory=dict)
    functions: dict[Function, FunctionCalls] = field(default_factory=dict)
    bytes: int = 0
    pinned: int = 0
    """The bytes that count towards the limit, and those of them that are never evicted."""
    samples: Samples = field(default_factory=Samples)

    def plus(self, other: Census) -> Census:
        """Return the figures of two shards together."""
        maps, functions = dict(self.maps), dict(self.functions)
        for name, one in other.maps.items():
            maps[name] = one.plus(maps.get(name, MapCensus()))
        for function, calls in other.functions.items():
            functions[function] = calls.plus(functions.get(function, FunctionCalls()))
        size, pinned = self.bytes + other.bytes, self.pinned + other.pinned
        return Census(
            dict(sorted(maps.items())), functions, size, pinned, self.samples + other.samples
        )

    @property
    def total(self) -> MapCensus:
        """The figures of all maps together."""
        total = MapCensus()
        for one in self.maps.values():
            total = total.plus(one)
        return total


def take_census(run: Run, send: Run) -> Census:
    """Read all shards. The time does not depend on the number of entries. `send` may fail silently."""
    census = Census()
    for part in parts(""):
        shard, has_due = run(_CountShard(part))
        if has_due:  # Only writers free expired entries, and there may be none.
            send(Purge(part))
            shard, _ = run(_CountShard(part))
        census = census.plus(shard)
    return census


class _CountShard(Operation[tuple[Census, bool]], frozen=True):
    """Returns the figures of a shard, and whether they include expired entries."""

    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[Census, bool]:
        totals, calls, backed = rows.totals(), calls_in(rows, now), rows.settings.backed
        maps = {
            name: MapCensus(
                totals.get(name, Totals()),
                rows.totals_of(name).entries,
                calls.get(name, CallCounts()),
                *(_queue(rows, name) if name in backed else (0, False)),
            )
            for name in {*totals, *calls, *backed}
            if name and HIDDEN not in name
        }
        size, pinned = sum(one.bytes for one in totals.values()), totals.get(None, Totals()).bytes
        census = Census(maps, functions_in(rows, now), size, pinned, samples_in(rows, now))
        return census, rows.has_due(now)


def _queue(rows: Rows, name: str) -> tuple[int, bool]:
    first = rows.records.due(PENDING + name, math.inf, FAILURE_SAMPLE)
    is_failing = any(decode(record, type=PendingWrite).failures for _, record in first)
    return rows.records.count(PENDING + name), is_failing
