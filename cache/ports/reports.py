"""The reports of a host without `peers`. It is the only member, and any process reads them from the store."""

from __future__ import annotations

import math
import socket
import sys
import time
from typing import TYPE_CHECKING, Any, Final, NoReturn
from weakref import WeakKeyDictionary

from cache.cluster.discovery.siblings import Siblings
from cache.cluster.ids import Address
from cache.cluster.monitoring.histogram import empty
from cache.cluster.monitoring.observer import Observer
from cache.cluster.monitoring.report_types import (
    NUMBER_MAX,
    EventReport,
    KeyReport,
    ListedMember,
    MetricsReport,
    SampleReport,
    ViewReport,
)
from cache.errors import ConfigError
from cache.features.drivers import drive
from cache.features.entries.operations import Get
from cache.features.entries.options import format_version
from cache.ports.census import take_census
from cache.ports.rates import Rates, counts_of
from cache.store.files import Files
from cache.store.header import BORN_AT, LIFETIME
from cache.store.rows import VERSIONS_PER_SECOND
from cache.store.stating import AT, ReadSettings
from cache.threads import singleton

if TYPE_CHECKING:
    from cache.backends.host import Host

ADDRESS: Final = Address("local")
"""Stands for the address of a member that listens nowhere."""

PINNED_SHARE_FULL: Final = 0.85
"""The share of the limit at which rows that are never evicted are about to be refused."""


def observer_of(host: Host) -> Observer:
    """Return an observer of a host. Rates are None at the first look."""
    reports = Reports(host)

    async def query(_: Address, what: str) -> object:
        return reports.report(what)

    return Observer(query, lambda: [ADDRESS])


def report(host: Host, what: str) -> Any:  # Any: MessagePack values
    """Return one report of a host; see `Reports.report`."""
    return Reports(host).report(what)


@singleton
def _rates() -> WeakKeyDictionary[Host, Rates]:
    return WeakKeyDictionary()


class Reports:
    """Answers for a host as a member does for itself."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._backend = host.backend
        self._name = host.config.name or socket.gethostname()
        self._rates = _rates().setdefault(host, Rates())

    def report(self, what: str) -> Any:  # Any: MessagePack values
        """Return the report that `what` names; see `Node.inspect`.

        Raises:
            ConfigError: only a cluster has that report.
            CacheError: the store cannot be read.
        """
        topic, _, rest = what.partition(":")
        reports = {
            "status": self._status,
            "stats": self._stats,
            "members": lambda: [self._member()],
            "view": self._view,
            "sample": self._sample,
            "trends": lambda: list(self._rates.trends),
            "history": self._history,
            "metrics": self.readings,
            "table": lambda: {"rows": [[0, [self._name], []]]},
            "explain": lambda: self._explain(rest),
            "consensus": self._refuse_groups,
        }
        if topic not in reports:
            raise ConfigError(f"{self._host.app} runs on one host, which has no report on {topic}")
        return reports[topic]()

    def _refuse_groups(self) -> NoReturn:
        siblings, place = self._host.config.discovery, self._backend.store.place
        assert isinstance(siblings, Siblings), "only siblings share a store"
        assert place is not None, "a host's store has files"
        link = place.meeting.with_name(siblings.log_link().name)
        log = f"; its processes share the log in {link.resolve()}" if link.exists() else ""
        raise ConfigError(f"{self._host.app} runs on one host, which has no Raft groups{log}")

    def _files(self) -> Files:
        drive(self._backend.run(ReadSettings(AT)))  # It opens the store, and adopts its settings.
        return self._backend.store.files

    def _processes(self) -> int:
        files = self._files()
        count = sum(files.is_alive(holder) for holder in files.header.holders if holder)
        return count - self._backend.store.is_visited

    def _folder(self) -> str:
        life = self._files().life
        return "" if life is None else str(life.home)

    def _uptime(self) -> float:
        born_at = self._files().header.times[BORN_AT]
        return max(0.0, self._backend.now() - born_at)

    def _status(self) -> dict[str, object]:
        census = take_census(self._backend)
        return {
            "name": self._name,
            "folder": self._folder(),
            "uptime": self._uptime(),
            "members": 1,
            "entries": census.total.totals.entries,
            "bytes": census.bytes,
            "memory_bytes_max": self._files().settings.limit,
            "ready": True,
            "settled": True,
        }

    def _stats(self) -> dict[str, float]:
        readings = self.readings()
        return dict(sorted((readings["counters"] | readings["gauges"]).items()))

    def readings(self) -> MetricsReport:
        """Return all counters and gauges."""
        census = take_census(self._backend)
        total = census.total
        return {
            "name": self._name,
            "counters": {
                "replication.evicted": total.totals.evicted,
                "replication.expired": total.totals.expired,
            },
            "gauges": {
                "host.memory_limit_bytes": self._files().settings.limit,
                "host.processes": self._processes(),
                "member.count": 1,
                "replication.bytes": census.bytes,
                "replication.entries": total.totals.entries,
                "stores.queued": total.queued,
            },
            "maps": {name: counts_of(one) for name, one in census.maps.items()},
            "durations": [],
        }

    def _member(self) -> ListedMember:
        config = self._host.config
        return {
            "id": self._name,
            "name": self._name,
            "address": ADDRESS,
            "zone": config.zone,
            "host": config.host,
            "state": "alive",
            "leaving": False,
            "lag": 0.0,
            "seniority": 0,
            "owned": 1,
            "copies": 1,
            "tags": dict(config.tags),
            "is_coordinator": False,
        }

    def _view(self) -> ViewReport:
        total = take_census(self._backend).total
        return {
            "now": time.time(),
            "cluster": self._host.app,
            "has_siblings": True,
            "seen_by": self._name,
            "version": sys.modules["cache"].__version__,  # An import would form a circle.
            "members": [{**self._member(), "holds_data": True, "is_self": True}],
            "store": {
                "folder": self._folder(),
                "processes": self._processes(),
                "entries": total.totals.entries,
                "evicted": total.totals.evicted,
                "expired": total.totals.expired,
                "queued": total.queued,
                "outlasts_processes": self._files().header.times[LIFETIME] > 0,
            },
            "admit": "all",
            "awaits_approval": False,
            "member_quorum": 1,
            "quorum_count": 1,
            "replica_quorum": (1, "write_quorum"),
            "table": self._name,
            "partitions": 1,
            "wanted": 1,
            "possible": 1,
            "missing": 0,
            "unheld": 0,
        }

    def _sample(self) -> SampleReport:
        census, settings = take_census(self._backend), self._files().settings
        seconds, counts = self._rates.look(self._backend.now(), census.maps)
        limits = {name: settings.rules(name).max_bytes for name in counts}
        stores = self._host.config.stores
        return {
            "seconds": seconds,
            "maps": {
                name: {
                    **one,
                    "durations": [empty(), empty()],
                    "limit": limits[name] if math.isfinite(limits[name]) else None,
                }
                for name, one in counts.items()
            },
            "hot": [],
            "slow": [],
            "name": self._name,
            "uptime": self._uptime(),
            "unfinished": {},
            "memory": census.bytes,
            "memory_limit": settings.limit,
            "is_memory_full": census.pinned > PINNED_SHARE_FULL * settings.limit,
            "failing_stores": [name for name, one in census.maps.items() if one.is_failing],
            "full_queues": [
                name
                for name, one in census.maps.items()
                if (store := stores.get(name)) and one.queued >= store.queue_max
            ],
            "groups": {},
        }

    def _history(self) -> list[EventReport]:
        at = time.time() - self._uptime()
        began: EventReport = {
            "id": 1,
            "at": at,
            "ended_at": at,
            "kind": "started",
            "level": "note",
            "title": "The store began",
            "because": "A process opened the cache, and found no store to continue.",
            "then": [],
            "members": [],
            "partitions": [],
            "owned": 0,
            "copies": 0,
        }
        return [began]

    def _explain(self, place: str) -> KeyReport:
        """Describe the key in "<map>:<hex key>", without its value. This counts as no read."""
        name, _, key = place.rpartition(":")
        at = self._backend.locate(name, bytes.fromhex(key))
        entry, now = drive(self._backend.run(Get(at, is_use=False)))
        found: KeyReport = {
            "partition": 0,
            "epoch": 0,
            "owner": self._name,
            "address": ADDRESS,
            "copies": [],
            "present": entry is not None,
            "bytes": None,
            "version": None,
            "age": None,
            "ttl": None,
            "written_by": None,
        }
        if entry is None:
            return found
        return {
            **found,
            "bytes": len(entry.value),
            "version": format_version(entry.version),
            "age": max(0.0, now - entry.version / VERSIONS_PER_SECOND),
            "ttl": entry.expiry - now if entry.expiry < NUMBER_MAX else None,
        }
