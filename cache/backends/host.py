"""`cluster://siblings/NAME` on one host: `Host` has what its maps share, and `HostCache` is one of them."""

from __future__ import annotations

import importlib
import math
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from cache.api import ConnectedCache, V
from cache.backends.direct import DirectBackend
from cache.backends.maps import Maps, run_setup, statement_of
from cache.errors import ClosedError, require
from cache.features.maps import SharedMap
from cache.runtime.asyncio_cleanup import anyio_shield
from cache.store.files import Files
from cache.store.folder import Place
from cache.store.policies import LIFETIME_DEFAULT
from cache.store.stating import AT, ReadSettings
from cache.store.store import Store
from cache.values.durations import DEFAULT
from cache.values.keys import Ttl
from cache.values.serializers import Serializer

if TYPE_CHECKING:
    from cache.cluster.config import ClusterConfig
    from cache.cluster.host_node import HostNode
    from cache.ports.roles import Roles

# ruff: noqa: PLC0415  (a plain cache loads neither stores nor ports, and a short script opens it)


class Host:
    """One opening of an application's store, with this process's databases, processors and ports.

    It opens the files at the first call, or at `start`. Any thread and any event loop may use it.
    With `is_visit`, it only opens a store that exists, and leaves its lifetime alone.

    Raises:
        ConfigError: the settings need several hosts.
    """

    def __init__(self, config: ClusterConfig, *, is_visit: bool = False) -> None:
        _check(config)
        self.config = config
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
        self.processors, self.map = self.maps.processors, self.maps.map
        self.roles: Roles | None = None
        """The ports, from the first call on, if the settings have any."""
        self._node: HostNode | None = None
        self._is_set_up = config.setup is None

    @property
    def is_closed(self) -> bool:
        """Whether it refuses calls."""
        return self.backend.is_closed

    @property
    def node(self) -> HostNode:
        """The host as a member."""
        if self._node is None:
            from cache.cluster.host_node import HostNode

            self._node = HostNode(self)
        return self._node

    def _on_enter(self) -> None:
        """Start what the settings ask for. This runs at the first call of each process."""
        if not self._is_set_up:
            self._is_set_up = True
            try:
                run_setup(self.config.setup or "", self.node)
            except BaseException:
                self._is_set_up = False
                raise
        if self.config.resp_bind or self.config.http_bind:
            from cache.ports.roles import Roles

            self.roles = self.roles or Roles(self)
            self.roles.start()

    async def _begin_flushing(self) -> None:
        await self.maps.begin_flushing()

    async def start(self) -> None:
        """Open the files now, so that wrong settings show at once, and begin to flush queued writes."""
        await self.backend.run(ReadSettings(AT))
        await self.maps.start()
        if self.roles is not None:
            await self.roles.wait_for_first_attempt()

    async def close(self) -> None:
        """Flush queued writes if their databases take them, and leave the store. Idempotent."""
        with anyio_shield():
            try:
                if self.roles is not None:
                    await self.roles.stop()
                if self._node is not None:
                    await self._node.release()
                await self.maps.close(flushes=self.backend.is_running)
            finally:
                await self.backend.close()


class HostCache(SharedMap[V], ConnectedCache[V]):
    """A map in the store of this host. `cache.open("cluster://siblings/NAME")` returns it.

    It needs no start and no shutdown, and works from any thread, event loop or forked child.

    Args:
        config: the settings, with `Siblings` and without `peers`.
        name: the map's name.
        ttl: default time to live.
        serializer: converts values to bytes.
        near_cache: has no effect, because every read is local.
    """

    def __init__(
        self,
        config: ClusterConfig,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: object = None,
    ) -> None:
        self.config = config
        self._host = Host(config)
        super().__init__(
            self._host.backend, **self._host.maps.settings_of(name), ttl=ttl, serializer=serializer
        )

    def __repr__(self) -> str:
        state = " closed" if self._host.backend.is_closed else ""
        return f"<HostCache {self.name!r} of {self._host.app!r}{state}>"

    @property
    def loop(self) -> None:
        """None, because the cache belongs to no event loop."""

    @property
    def node(self) -> HostNode:
        """The host as a member: further maps, and the consistent structures.

        Raises:
            ClosedError: the cache was closed.
        """
        if self._host.backend.is_closed:
            raise ClosedError(f"{self!r}: enter it again with `async with`, or open a new cache")
        return self._host.node

    async def open(self) -> Self:
        """Open the store now instead of at the first call, and return this cache.

        Raises:
            ConfigError: the folder cannot be used, or workers of an older release are running.
        """
        await self._host.start()
        return self

    def _reopen(self) -> None:
        self._host.backend.reopen()

    async def close(self) -> None:
        """Flush queued writes, and close this cache. The entries stay in the store. Idempotent."""
        await self._host.close()


def _check(config: ClusterConfig) -> None:
    for name in ("member_quorum", "min_members", "write_quorum", "read_quorum"):
        value = getattr(config, name)
        rule = "counts hosts, and without peers= there is only one; leave this option out"
        require((value or 1) == 1, name, value, rule)
    rule = (
        "is not for siblings; run `cache node --admit ask`, and connect the workers with client://"
    )
    require(config.admit == "all", "admit", config.admit, rule)


def _upgrade(config: ClusterConfig, files: Files, is_first: bool) -> list[Path]:
    """Take over from workers of an older release, or with `peers`. A store's first process does this."""
    upgrades = importlib.import_module("cache.upgrades.first_start")  # It lies above this layer.
    siblings: Any = config.discovery  # Any: see `Host`
    directory, kept = siblings.directory, config.dump_dir or config.data_dir
    of_member = Place.of(siblings.app, directory, kept, math.inf).of_member()
    if any(home.exists() for home in of_member.homes()):
        from cache.cluster.hosting.files import MemberFiles

        MemberFiles(of_member).yield_to_one_host()
    imported: list[Path] = upgrades.take_over(
        files,
        siblings.app,
        directory and Path(directory),
        kept and Path(kept),
        config.dump_lifetime if is_first else None,
    )
    return imported
