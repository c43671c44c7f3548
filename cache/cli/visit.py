"""`Visit`: a command's way into the store of an application on this host."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

from cache.cluster.client.methods import call_method
from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.cluster.hosting.host import Host
from cache.cluster.hosting.host_status import HostReporter
from cache.errors import ConfigError
from cache.features.drivers import drive
from cache.openings.nodes import node_of_host

# Any: MessagePack values, in this whole module.


class Visit:
    """Stands in for a `RemoteMember`. It states no setting, and never begins a store.

    The store is open only during a request. So a dashboard that runs for days keeps no store alive, and does
    not hold up the workers that move it to another `data_dir`.
    """

    def __init__(self, app: str, directory: str | None, timeout: float) -> None:
        config = ClusterConfig.local(discovery=Siblings(app, directory), operation_timeout=timeout)
        self._host = Host(config, node_of_host, is_visit=True)
        self._reports = HostReporter(self._host)

    async def call(self, map_name: str, method: str, **arguments: object) -> Any:
        """Run a method of a map."""
        with self._opened():
            try:
                return drive(call_method(self._host.maps.map(map_name), method, arguments))
            except ConfigError as error:
                if map_name not in self._host.backend.store.files.settings.backed:
                    raise
                raise ConfigError(
                    f"map {map_name!r} writes to a database, which only the application's code can"
                    " reach; change the key from there"
                ) from error

    async def inspect(self, what: str) -> Any:
        """Return a report of the host."""
        with self._opened():
            return self._reports.report(what)

    async def review_joins(self, action: str, name: str = "") -> NoReturn:
        """Raise `ConfigError`, because nobody joins one host."""
        raise ConfigError(f"{self._host.app} runs on one host, so no member waits for approval")

    async def drain(self, *, timeout: float) -> NoReturn:
        """Raise `ConfigError`, because the entries are in no process."""
        raise ConfigError(
            f"{self._host.app} runs on one host, so there is nothing to drain; stop its processes"
        )

    async def forget(self, address: str, *, keep_entries: bool = False) -> NoReturn:
        """Raise `ConfigError`, because one host waits for nobody."""
        raise ConfigError(f"{self._host.app} runs on one host, so it does not wait for {address}")

    @contextmanager
    def _opened(self) -> Iterator[None]:
        self._host.backend.reopen()
        try:
            yield
        finally:
            drive(self._host.backend.close())
