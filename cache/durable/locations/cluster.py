"""`OnCluster`: an application in a Raft group, and the member through which this process reaches it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Self

from cache.api import Cache
from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.cluster.hosting.files import MemberFiles
from cache.cluster.hosting.settings import runs_apart, store_place
from cache.cluster.ids import VISITOR_TAG, format_address, parse_address
from cache.cluster.node import Node
from cache.cluster.raft.relay_messages import Attend
from cache.consistent.caller import FRAME_BYTES_MIN
from cache.database.base import Database, Location
from cache.database.config import AppConfig
from cache.database.jobs.moving import IsUsed
from cache.database.raft.database import RaftDatabase
from cache.durable.locations.host import OnHost
from cache.errors import ConfigError, require
from cache.features.opening import Opening
from cache.openings.cluster_urls import cache_of
from cache.runtime.retries import FOREGROUND

# Any: a cache only lends its node.

DEFAULT_NAME: Final = "app"
"""The name of an application on a `Node`, unless `App` gets one."""

VISITOR_NAME: Final = "visitor"
"""With `admit="ask"`, the name of all nodes that only submit or inspect work. One approval admits them."""


@dataclass(eq=False)
class OnCluster(Location):
    """A Raft group of a cluster."""

    source: Node | Opening | ClusterConfig
    """The application's node, the opening of its cache, or the settings of a node that only the app uses."""
    name: str
    _own_cache: Opening | None = None
    """The cache that `open` created last. It may still drain after a cancelled `open`."""

    @classmethod
    def of(cls, source: Node | Cache[Any], name: str | None, *, is_own: bool, memory: bool) -> Self:
        """Return the location for the arguments of `App`. With `is_own`, only the settings of `source` count.

        Raises:
            ConfigError: the cluster cannot keep durable work.
        """
        lender = source._opening if isinstance(source, Cache) else source
        config: ClusterConfig = lender.config
        siblings = config.discovery if isinstance(config.discovery, Siblings) else None
        may_vote = config.data if config.consistent.votes is None else config.consistent.votes
        if config.data_dir is None and (may_vote or siblings) and not memory:
            raise ConfigError(
                "without data_dir, a cluster loses its work when most of its members stop; add"
                " data_dir=/var/lib/… to its settings, or pass memory=True to accept that"
            )
        frame, rule = config.limits.frame_bytes_max, "must be at least 2 MiB for durable work"
        require(frame >= FRAME_BYTES_MIN, "limits.frame_bytes_max", frame, rule)
        default = source.name if isinstance(source, Cache) else DEFAULT_NAME
        return cls(config if is_own else lender, name or (siblings.app if siblings else default))

    def describe(self) -> str:
        """See `Location.describe`."""
        config = self.source if isinstance(self.source, ClusterConfig) else self.source.config
        return f"the cluster at {','.join(config.peers) or config.bind} (app {self.name!r})"

    def identity(self) -> str | None:
        """See `Location.identity`. A test that has a `Node` runs a cluster of its own."""
        return None if isinstance(self.source, Node) else self.describe()

    def caches(self) -> Sequence[Opening]:
        """See `Location.caches`."""
        return [one for one in (self.source, self._own_cache) if isinstance(one, Opening)]

    async def open(
        self, config: AppConfig, *, is_worker: bool, may_create: bool = True
    ) -> Database:
        """See `Location.open`."""
        source, close = self.source, None
        settings = source if isinstance(source, ClusterConfig) else source.config
        if is_worker:
            _reject_stranded_work(settings, self.name)
        is_relayed = _uses_host_member(settings, is_worker=is_worker)
        is_visitor = not (is_worker or is_relayed)
        if isinstance(source, Opening) and source.loop is None and is_visitor:
            source = settings  # Workers that start later need its port and its folder.
        if isinstance(source, ClusterConfig):
            settings = _visitor_settings(source) if is_visitor else source
            source = self._own_cache = cache_of(settings, self.name)._opening
            close = source.close
        try:
            if isinstance(source, Opening):
                # The member of a host may wait for other hosts before it serves its maps.
                await (source.reach() if is_relayed else source.start())
                source = source.node
            link = source.work_link
            clock, timeout = link.environment.clock, settings.operation_timeout
            deadline = clock.monotonic() + settings.join_timeout + timeout
            address = await FOREGROUND.run(
                partial(link.attend, Attend(self.name, ""), timeout),
                may_repeat=lambda: clock.monotonic() < deadline,
            )
            database = RaftDatabase(link, self.name, address, config.raft_bytes_max, close)
            if not may_create:
                await self._require_use(database, config.operation_timeout)
            return database
        except BaseException:
            if close is not None:
                await close()
            raise

    async def _require_use(self, database: RaftDatabase, timeout: float) -> None:
        """Raise `ConfigError` if no process has ever stored anything under this name."""
        deadline = database.clock.monotonic() + timeout
        (is_used,) = await FOREGROUND.run(
            partial(database.apply, [IsUsed()], timeout),
            may_repeat=lambda: database.clock.monotonic() < deadline,
        )
        if is_used is False:
            raise ConfigError(
                f"there is no application {self.name!r} in {self.describe()}; use the workers' URL and"
                " name, which `cache runs` takes from --app MODULE:NAME"
            )


def _uses_host_member(config: ClusterConfig, *, is_worker: bool) -> bool:
    """Return whether a process works through its host's member. A script starts one only among siblings."""
    may_start = is_worker or isinstance(config.discovery, Siblings)
    return runs_apart(config) and (may_start or MemberFiles(store_place(config)).is_running())


def _visitor_settings(config: ClusterConfig) -> ClusterConfig:
    """Return the settings of a node that only submits or inspects work. It joins beside a fixed port."""

    def on_free_port(address: str) -> str:
        return format_address(parse_address(address)[0], 0)

    fixed = () if config.bind.endswith(":0") else (config.advertise or config.bind,)
    return config.with_changes(
        bind=on_free_port(config.bind),
        advertise=config.advertise and on_free_port(config.advertise),
        peers=tuple(dict.fromkeys((*config.peers, *fixed))),
        name=VISITOR_NAME if config.admit == "ask" else None,
        tags={VISITOR_TAG: "yes"},
        consistent=replace(config.consistent, votes=False),
        data=False,
        data_dir=None,
        dump_lifetime=None,
        port_range=None,
        resp_bind=None,
        http_bind=None,
        setup=None,
        stores={},
    )


def _reject_stranded_work(config: ClusterConfig, name: str) -> None:
    """Raise `ConfigError` if this host has stored work from before it had peers."""
    if (
        isinstance(config.discovery, Siblings)
        and (folder := OnHost.of(config, name).folder).is_dir()
    ):
        raise ConfigError(
            f"{folder} has work from before this host had peers, which the cluster does not take over; move"
            " it with `cache runs move`, or let it finish without peers. Then remove that folder"
        )
