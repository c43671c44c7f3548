"""`Figures`: the parts of the reports that come from a store, on one host and on a member alike."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from cache.cluster.config import ClusterConfig
from cache.cluster.monitoring.census import Census, Run
from cache.cluster.monitoring.meter import Meter
from cache.cluster.monitoring.report_types import (
    NUMBER_MAX,
    EntryFacts,
    MapCounts,
    Measurements,
    StoreSample,
)
from cache.features.entries.operations import Get
from cache.features.entries.options import format_version
from cache.store.rows import VERSIONS_PER_SECOND
from cache.store.store import Store

PINNED_SHARE_FULL: Final = 0.85
"""The share of the limit at which rows that are never evicted are about to be refused."""


@dataclass(frozen=True, slots=True)
class Figures:
    """Reads one store."""

    config: ClusterConfig
    store: Store
    run: Run
    census: Callable[[], Census]
    meter: Meter

    def maps(self, census: Census) -> dict[str, MapCounts]:
        """Return the running counts and the size of each map."""
        found: dict[str, MapCounts] = {}
        for name, one in census.maps.items():
            limit = self.store.files.settings.rules(name).max_bytes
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

    def readings(self, census: Census) -> dict[str, float]:
        """Return the counters and the gauges of the store."""
        total = census.total
        return {
            "host.memory_limit_bytes": self.store.files.settings.limit,
            "host.processes": self.processes(),
            "replication.bytes": census.bytes,
            "replication.entries": total.totals.entries,
            "replication.evicted": total.totals.evicted,
            "replication.expired": total.totals.expired,
            "stores.failing": sum(one.is_failing for one in census.maps.values()),
            "stores.queued": total.queued,
        }

    def processes(self) -> int:
        """Count the processes that have the store open."""
        if (files := self.store.files).life is None:
            return 1
        count = sum(files.is_alive(holder) for holder in files.header.holders if holder)
        return count - self.store.is_visited

    def look(self, census: Census) -> Measurements:
        """Return the calls of the last seconds."""
        return self.meter.look(self.store.now(), self.maps(census), census.samples)

    def sample(self) -> StoreSample:
        """Return the calls of the last seconds, and the state of the store."""
        census, stores = self.census(), self.config.stores
        limit = self.store.files.settings.limit
        return {
            **self.look(census),
            "memory": census.bytes,
            "memory_limit": limit,
            "is_memory_full": census.pinned > PINNED_SHARE_FULL * limit,
            "failing_stores": [name for name, one in census.maps.items() if one.is_failing],
            "full_queues": [
                name
                for name, one in census.maps.items()
                if (store := stores.get(name)) and one.queued >= store.queue_max
            ],
        }

    def entry(self, name: str, key: bytes) -> EntryFacts:
        """Describe an entry, without its value. This counts as no read."""
        entry, now = self.run(Get(self.store.layout.locate(name, key), is_use=False))
        if entry is None:
            return {"present": False, "bytes": None, "version": None, "age": None, "ttl": None}
        return {
            "present": True,
            "bytes": len(entry.value),
            "version": format_version(entry.version),
            "age": max(0.0, now - entry.version / VERSIONS_PER_SECOND),
            "ttl": entry.expiry - now if entry.expiry < NUMBER_MAX else None,
        }
