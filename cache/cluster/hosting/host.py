"""`cluster://siblings/NAME` on one host: `Host` has what its maps share."""

from __future__ import annotations

import math
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cache.backends.direct import DirectBackend
from cache.backends.maps import Maps, statement_of
from cache.cluster.hosting.opening import MakeNode, SharedOpening
from cache.errors import require
from cache.runtime.asyncio_cleanup import anyio_shield
from cache.runtime.servers import is_in_server
from cache.runtime.system.machine import IS_POSIX
from cache.store.addresses import DATABASE
from cache.store.files import Files
from cache.store.folder import Place
from cache.store.policies import LIFETIME_DEFAULT
from cache.store.stating import AT, ReadSettings
from cache.store.store import Store

if TYPE_CHECKING:
    from cache.cluster.config import ClusterConfig
    from cache.cluster.hosting.port_supervisor import PortSupervisor

# ruff: noqa: PLC0415  (a plain cache loads neither stores nor ports, and a short script opens it)


class Host(SharedOpening):
    """One opening of an application's store, with this process's databases and processors.

    It opens the files at the first call, or at `start`. Any thread and any event loop may use it.
    With `is_visit`, it only opens a store that exists, and leaves its lifetime alone.
    With `has_ports`, this is the process that serves the ports, and otherwise it keeps that one running.

    Raises:
        ConfigError: the settings need several hosts.
    """

    def __init__(
        self,
        config: ClusterConfig,
        make_node: MakeNode,
        *,
        is_visit: bool = False,
        has_ports: bool = False,
    ) -> None:
        _check(config)
        super().__init__(config, make_node)
        siblings: Any = config.discovery  # Any: `ClusterConfig.is_one_host` has checked it.
        self.app: str = siblings.app
        kept = config.dump_dir or config.data_dir
        place = Place.of(self.app, siblings.directory, kept, config.dump_lifetime)
        is_stated = config.dump_lifetime != LIFETIME_DEFAULT
        place = replace(place, is_visit=is_visit, states_lifetime=is_stated)
        store = Store.at(place, partial(_upgrade, config))
        store.recent_bytes_max = config.limits.recent_bytes_max
        self.backend = DirectBackend(
            store,
            statement_of(config, time.time()),
            place,
            timeout=config.operation_timeout,
            value_bytes_max=config.limits.value_bytes_max,
            on_enter=self._on_enter,
            on_first_run=self._begin_flushing
            if any(one.write for one in filter(None, config.stores.values()))
            else None,
        )
        self.maps = Maps(self.backend, config)
        self.ports: PortSupervisor | None = None
        if (config.resp_bind or config.http_bind) and not (is_visit or has_ports):
            from cache.cluster.hosting.port_supervisor import PortSupervisor

            self.ports = PortSupervisor(config)
            if is_in_server():
                self.ports.keep()

    @property
    def is_closed(self) -> bool:
        """Whether it refuses calls."""
        return self.backend.is_closed

    def _on_enter(self) -> None:
        """Start what the settings ask for. This runs at the first call of each process."""
        self._set_up()
        if self.ports is not None:
            self.ports.keep()

    async def _begin_flushing(self) -> None:
        await self.maps.begin_flushing()

    async def start(self) -> None:
        """Open the files now, so that wrong settings show at once, and begin to flush queued writes."""
        self.require_open()
        if self.ports is not None:  # A process with the old settings may hold another `data_dir`.
            await self.ports.open()
        await self.backend.run(ReadSettings(AT))
        await self.maps.start()

    def reopen(self) -> None:
        """Accept calls again after `close`."""
        self.backend.reopen()

    async def close(self) -> None:
        """Flush queued writes if their databases take them, and leave the store. Idempotent."""
        with anyio_shield():
            try:
                await self._release_part()
                await self.maps.close(flushes=self.backend.is_running)
            finally:
                await self.leave()

    async def leave(self) -> None:
        """Close without a flush."""
        try:
            await self.backend.close()
        finally:
            if self.ports is not None:
                await self.ports.leave()


def _check(config: ClusterConfig) -> None:
    for name in ("member_quorum", "min_members", "write_quorum", "read_quorum"):
        value = getattr(config, name)
        rule = "counts hosts, and without peers= there is only one; leave this option out"
        require((value or 1) == 1, name, value, rule)
    rule = (
        "is not for siblings; run `cache node --admit ask`, and connect the workers with client://"
    )
    require(config.admit == "all", "admit", config.admit, rule)
    for name, command in (
        ("resp_bind", "cache node --resp-bind"),
        ("http_bind", "cache dashboard"),
    ):
        rule = f"Windows has no process for the ports of siblings; run `{command}` instead"
        require(IS_POSIX or not getattr(config, name), name, getattr(config, name), rule)
    for name in config.stores if config.resp_bind else ():
        rule = "the Redis port's process cannot call this store; serve the port from a `Node` with a `bind`"
        require(not (name.startswith(DATABASE) and config.stores[name]), "stores", name, rule)


def _upgrade(config: ClusterConfig, files: Files, is_first: bool) -> list[Path]:
    """Take over from workers of an older release, or with `peers`. A store's first process does this."""
    from cache.upgrades.first_start import take_over

    siblings: Any = config.discovery  # Any: see `Host`
    directory, kept = siblings.directory, config.dump_dir or config.data_dir
    of_member = Place.of(siblings.app, directory, kept, math.inf).of_member()
    if any(home.exists() for home in of_member.homes()):
        from cache.cluster.hosting.files import MemberFiles

        MemberFiles(of_member).yield_to_one_host()
    return take_over(
        files,
        siblings.app,
        Path(directory) if directory else None,
        Path(kept) if kept else None,
        config.dump_lifetime if is_first else None,
    )
