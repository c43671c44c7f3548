"""The parts of a `HostStatus` that come from a store, on one host and on a member alike."""

from __future__ import annotations

from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.monitoring.census import Census
from cache.cluster.monitoring.status import (
    NUMBER_MAX,
    FunctionCounts,
    MapCounts,
    StoreStatus,
    WorkerStatus,
)
from cache.store.header import LIFETIME
from cache.store.roster import processes_at
from cache.store.store import Store

PINNED_SHARE_FULL: Final = 0.85
"""The share of the limit at which rows that are never evicted are about to be refused."""


def store_status(store: Store, census: Census, config: ClusterConfig) -> StoreStatus:
    """Return the size and the state of a store."""
    files, total, maps = store.files, census.total, census.maps.items()
    limit = None if files.is_closed else files.settings.limit
    return {
        "folder": "" if files.life is None or files.is_closed else str(files.life.home),
        "memory": census.bytes,
        "memory_limit": limit,
        "is_full": limit is not None
        and (
            max(census.pinned, sum(files.header.pinned)) > PINNED_SHARE_FULL * limit
            or bool(files.settings.full_partitions)
        ),
        "counted": max(census.bytes, sum(files.header.used)),
        "entries": total.totals.entries,
        "evicted": total.totals.evicted,
        "expired": total.totals.expired,
        "queued": total.queued,
        "outlasts_processes": files.is_closed or files.header.times[LIFETIME] > 0,
        "backed": sorted(files.settings.backed),
        "failing": [name for name, one in maps if one.is_failing],
        "full_queues": [
            name
            for name, one in maps
            if (database := config.stores.get(name)) and one.queued >= database.queue_max
        ],
    }


def workers_of(store: Store) -> list[WorkerStatus]:
    """Return the processes of the application that a store belongs to."""
    found = [] if store.place is None else processes_at(store.place)
    return [{"pid": one.pid, "since": one.since, "died_at": one.died_at} for one in found]


def store_readings(store: Store, census: Census) -> dict[str, float]:
    """Return the counters and the gauges of a store. `host.processes` has only the workers."""
    total = census.total
    return {
        "host.memory_limit_bytes": 0 if store.files.is_closed else store.files.settings.limit,
        "host.processes": sum(not one["died_at"] for one in workers_of(store)),
        "replication.bytes": census.bytes,
        "replication.entries": total.totals.entries,
        "replication.evicted": total.totals.evicted,
        "replication.expired": total.totals.expired,
        "stores.failing": sum(one.is_failing for one in census.maps.values()),
        "stores.queued": total.queued,
    }


def map_counts(store: Store, census: Census) -> dict[str, MapCounts]:
    """Return the running counts and the size of each map."""
    found: dict[str, MapCounts] = {}
    for name, one in census.maps.items():
        limit = store.files.settings.rules(name).max_bytes
        found[name] = MapCounts(
            hits=one.calls.hits,
            misses=one.calls.misses,
            sets=one.calls.sets,
            deletes=one.calls.deletes,
            evicted=one.totals.evicted,
            entries=one.owned,
            memory=one.totals.bytes,
            limit=limit if limit < NUMBER_MAX else None,
        )
    return found


def function_counts(census: Census) -> list[FunctionCounts]:
    """Return the running counts of each cached function."""
    return [
        FunctionCounts(
            map=map_name,
            name=name,
            hits=one.hits,
            misses=one.misses,
            loads=one.loads,
            errors=one.errors,
            load_seconds=max(0.0, one.load_seconds),
        )
        for (map_name, name), one in sorted(census.functions.items())
    ]
