"""The status of a host without `peers`. It is the only member, and any process reads it from the files."""

from __future__ import annotations

import socket
import time
from typing import TYPE_CHECKING, Any, NoReturn
from weakref import WeakKeyDictionary

from cache.cluster.config.siblings import Siblings
from cache.cluster.hosting.files import MemberFiles
from cache.cluster.ids import STORE, Address
from cache.cluster.monitoring.census import Census, take_census
from cache.cluster.monitoring.entries import EntryFinder, KeyPlace
from cache.cluster.monitoring.events import new_event
from cache.cluster.monitoring.meter import Meter
from cache.cluster.monitoring.observer import Observer
from cache.cluster.monitoring.readings import COUNTERS
from cache.cluster.monitoring.status import ClusterStatus, HostStatus, ListedMember, Readings
from cache.cluster.monitoring.store_status import (
    function_counts,
    map_counts,
    store_readings,
    store_status,
    workers_of,
)
from cache.errors import ConfigError, UnavailableError
from cache.features.drivers import drive
from cache.runtime.system.files import read_link
from cache.runtime.threads import singleton
from cache.runtime.version import __version__
from cache.store.header import BORN_AT, LIFE
from cache.store.operation import Operation, R
from cache.store.stating import AT, ReadSettings
from cache.store.store import Store

if TYPE_CHECKING:
    from cache.cluster.hosting.host import Host


def observer_of(host: Host) -> Observer:
    """Return an observer of a host. Rates are None at the first look."""
    reporter = HostReporter(host)

    async def query(_: Address, what: str) -> object:
        return reporter.report(what)

    return Observer(query, lambda: [STORE])


def _awaits_first_call(store: Store, error: Exception) -> bool:
    """Return whether an error only says that a visitor has found no store, although workers are listed."""
    is_absent = isinstance(error, UnavailableError) and error.__cause__ is None
    return is_absent and store.is_visited and store.files.is_closed and bool(workers_of(store))


@singleton
def _meters() -> WeakKeyDictionary[Host, Meter]:
    return WeakKeyDictionary()


class HostReporter:
    """Answers `inspect` for a host as a member does for itself."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._store = host.backend.store
        self._name = host.config.name or socket.gethostname()
        self._meter = _meters().setdefault(host, Meter())
        place = KeyPlace(partition=0, epoch=0, owner=self._name, address=STORE, copies=[])
        self._finder = EntryFinder(self._name, self._store, self._run, lambda *_: place)

    def report(self, what: str) -> Any:  # Any: MessagePack values
        """Return the report that `what` names; see `Node.inspect`.

        Raises:
            ConfigError: only a cluster has that report.
            CacheError: the store cannot be read.
        """
        topic, _, rest = what.partition(":")
        reports = {
            "host": self._status,
            "status": self._brief,
            "stats": self._stats,
            "members": lambda: [self._member()],
            "metrics": lambda: self._readings(self._census()),
            "table": lambda: {"rows": [[0, [self._name], []]]},
            "explain": lambda: self._finder.explain(rest),
            "entries": lambda: self._finder.search(rest, list(self._census().maps)),
            "consensus": self._refuse_groups,
        }
        if topic not in reports:
            raise ConfigError(f"{self._host.app} runs on one host, which has no report on {topic}")
        return reports[topic]()

    def _status(self) -> HostStatus:
        census, store, now = self._census(), self._store, time.time()
        readings, uptime, has_store = (
            self._readings(census),
            self._uptime(),
            not store.files.is_closed,
        )
        began = new_event(1, "started", now - uptime, cause="store", ended_at=now - uptime)
        return {
            "id": self._name,
            "now": now,
            "application": self._host.app,
            "version": __version__,
            "pid": None,
            "uptime": uptime,
            "readings": readings,
            "recent": self._meter.look(store.now(), readings["maps"], census.samples),
            "store": store_status(store, census, self._host.config),
            "workers": workers_of(store),
            "members": [self._member()],
            "cluster": _alone([store.files.header.numbers[LIFE]] * has_store, self._closed_ports()),
            "groups": {},
            "events": [began] * has_store,
        }

    def _closed_ports(self) -> list[str]:
        place = self._store.place
        card = place and MemberFiles(place.of_ports()).running_card()
        if not card or card.state != "serving":
            return []
        addresses = {"resp_bind": card.resp_address, "http_bind": card.http_address}
        return [name for name in addresses if name in card.summary.stated and not addresses[name]]

    def _brief(self) -> dict[str, object]:
        store = store_status(self._store, self._census(), self._host.config)
        return {
            "name": self._name,
            "folder": store["folder"],
            "uptime": self._uptime(),
            "members": 1,
            "entries": store["entries"],
            "bytes": store["memory"],
            "memory_bytes_max": store["memory_limit"],
            "ready": True,
            "unready": None,
            "settled": True,
        }

    def _stats(self) -> dict[str, float]:
        readings = self._readings(self._census())
        return dict(sorted((readings["counters"] | readings["gauges"]).items()))

    def _readings(self, census: Census) -> Readings:
        gauges = {**store_readings(self._store, census), "member.count": 1}
        return {
            "name": self._name,
            "counters": {name: gauges.pop(name) for name in COUNTERS if name in gauges},
            "gauges": gauges,
            "maps": map_counts(self._store, census),
            "functions": function_counts(census),
            "durations": [],
        }

    def _member(self) -> ListedMember:
        config = self._host.config
        return {
            "id": self._name,
            "name": self._name,
            "address": STORE,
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
            "holds_data": True,
        }

    def _refuse_groups(self) -> NoReturn:
        siblings, place = self._host.config.discovery, self._store.place
        assert isinstance(siblings, Siblings), "only siblings share a store"
        assert place is not None, "a host's store has files"
        folder = read_link(place.meeting.with_name(siblings.log_link().name))
        log = f"; its processes share the log in {folder}" if folder else ""
        raise ConfigError(f"{self._host.app} runs on one host, which has no Raft groups{log}")

    def _run(self, operation: Operation[R]) -> R:
        return drive(self._host.backend.run(operation))

    def _census(self) -> Census:
        try:
            self._run(ReadSettings(AT))  # It opens the store, and adopts its settings.
        except UnavailableError as error:
            if not _awaits_first_call(self._store, error):
                raise
            return Census()
        self._store.publish()
        return take_census(self._run, self._host.backend.send)

    def _uptime(self) -> float:
        files = self._store.files
        return 0.0 if files.is_closed else max(0.0, self._store.now() - files.header.times[BORN_AT])


def _alone(births: list[int], closed_ports: list[str]) -> ClusterStatus:
    return {
        "is_one_host": True,
        "births": births,
        "admit": "all",
        "refusal": None,
        "closed_ports": closed_ports,
        "redis_move": None,
        "absent_voters": [],
        "member_quorum": 1,
        "min_members": 1,
        "replica_quorum": (1, "write_quorum"),
        "table": "",
        "partitions": 1,
        "wanted": 1,
        "possible": 1,
        "missing": 0,
        "unheld": 0,
        "unfinished": {},
        "dropped": 0,
    }
