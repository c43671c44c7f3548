"""The locations where an `App` can store its work, and the URLs that name them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from cache.backends.host import HostCache
from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import port_choices
from cache.cluster.consistent.state.commands import BATCH_BYTES_MAX
from cache.cluster.discovery.etcd import EtcdPeers
from cache.cluster.discovery.hosts import source_for
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.environment import Environment
from cache.cluster.hosting.files import MemberFiles
from cache.cluster.hosting.settings import runs_apart, store_place
from cache.cluster.ids import VISITOR_TAG, format_address, parse_address
from cache.cluster.node import Node
from cache.cluster.opened import ClusterCache
from cache.cluster.relay.link import MemberLink
from cache.cluster.system import system_environment
from cache.cluster.work_link import WorkLink
from cache.durable.config import AppConfig
from cache.durable.host.store import HostStore
from cache.durable.network import Network, NodeNetwork, OwnNetwork
from cache.durable.raft import RaftStore
from cache.durable.relayed import RelayedWork
from cache.durable.store import MemoryStore, Store
from cache.errors import ConfigError, require
from cache.opening import open_cache
from cache.sync import SyncCache

DEFAULT_NAME: Final = "app"
"""The name of an application on a `Node` or in PostgreSQL, unless `App` gets one."""

VISITOR_NAME: Final = "visitor"
"""With `admit="ask"`, the name of all nodes that only submit or inspect work. One approval admits them."""


class Opened(NamedTuple):
    """A store that one member can join. Its receiver closes the store and the network."""

    member: str
    store: Store
    environment: Environment
    network: Network | None
    """None if there is only one member."""


class Location(Protocol):
    """The storage of one application."""

    async def open(self, config: AppConfig, *, is_worker: bool, may_create: bool = True) -> Opened:
        """Return a store for a new member.

        Raises:
            ConfigError: the location cannot be used, or is missing and must not be created.
            StorageError: it cannot be reached.
        """
        ...


@dataclass(slots=True)
class InMemory:
    """The memory of this process. The records outlast a restart of the `App`."""

    store: MemoryStore = field(default_factory=MemoryStore)
    environment: Environment = field(default_factory=system_environment)
    _count: int = 0

    async def open(self, config: AppConfig, *, is_worker: bool, may_create: bool = True) -> Opened:
        """See `Location.open`."""
        self._count += 1
        return Opened(f"local-{self._count}", self.store, self.environment, None)


@dataclass(slots=True)
class OnHost:
    """A folder that the processes of this host share."""

    folder: Path
    simulated: Callable[[], Environment] | None = None
    """Replaces the clock and the network, for tests."""

    async def open(self, config: AppConfig, *, is_worker: bool, may_create: bool = True) -> Opened:
        """See `Location.open`."""
        if not may_create and not self.folder.is_dir():
            raise ConfigError(
                f"{self.folder} does not exist; use the same URL, user and XDG_STATE_HOME as the workers"
            )
        environment = system_environment() if self.simulated is None else self.simulated()
        member = _member_name(environment, os.getpid() if self.simulated is None else 0)
        store = HostStore(
            self.folder, member, clock=environment.clock, session_ttl=config.session_ttl
        )
        settings = ClusterConfig.local(secret=await store.prepare())
        return Opened(member, store, environment, OwnNetwork("", member, environment, settings))


@dataclass(slots=True)
class OnCluster:
    """A Raft group of a cluster."""

    source: Node | ClusterCache[Any] | ClusterConfig  # Any: the cache only lends its node.
    """The application's node, the cache that has it, or the settings of a node that only the app uses."""
    name: str
    link: WorkLink | RelayedWork | None = None
    """The link that a worker opened last."""
    own_cache: ClusterCache[Any] | None = None
    """The cache that `open` created last. It may still drain after a cancelled `open`."""

    async def open(self, config: AppConfig, *, is_worker: bool, may_create: bool = True) -> Opened:
        """See `Location.open`."""
        source, close = self.source, None
        settings = source if isinstance(source, ClusterConfig) else source.config
        if is_worker:
            _reject_stranded_work(settings, self.name)
        is_relayed = _uses_host_member(settings, is_worker=is_worker)
        is_visitor = not (is_worker or is_relayed)
        if isinstance(source, ClusterCache) and source.loop is None and is_visitor:
            source = settings  # Workers that start later need its port and its folder.
        if isinstance(source, ClusterConfig):
            settings = _visitor_settings(source) if is_visitor else source
            source = self.own_cache = ClusterCache(settings, self.name)
            close = source.close
        try:
            if isinstance(source, ClusterCache):
                # The member of a host may wait for other hosts before it serves its maps.
                await (source._open_for_call() if is_relayed else source.open())
                source = source.node
            member, link, network = _attach(source.work_link, self.name, is_worker=is_worker)
            store = RaftStore(link, self.name, member, config, close)
        except BaseException:
            if close is not None:
                await close()
            raise
        if is_worker:
            self.link = link
        return Opened(member, store, link.environment, network)


def _attach(
    link: WorkLink | MemberLink, name: str, *, is_worker: bool
) -> tuple[str, WorkLink | RelayedWork, Network]:
    """Return the name, the link and the network of a new member of the application `name`."""
    if isinstance(link, WorkLink):
        return link.new_name(), link, NodeNetwork(name, link.calls)
    member = _member_name(link.environment, link.environment.pid() or 0)
    relayed = RelayedWork(link, name, member, has_board=is_worker)
    return member, relayed, relayed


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
    if isinstance(config.discovery, Siblings) and (folder := _host_folder(config, name)).is_dir():
        raise ConfigError(
            f"{folder} has work from before this host had peers, which the cluster does not take over; let"
            " it finish without peers, then move that folder away"
        )


@dataclass(slots=True)
class InPostgres:
    """Tables of a PostgreSQL database."""

    url: str = field(repr=False)
    name: str
    etcd: EtcdPeers | None
    network: ClusterConfig | None

    async def open(self, config: AppConfig, *, is_worker: bool, may_create: bool = True) -> Opened:
        """See `Location.open`."""
        from cache.durable.postgres.store import PostgresStore  # noqa: PLC0415  # psycopg is an extra.

        given = self.network or ClusterConfig()
        environment = system_environment(tls=given.tls, ports=port_choices(given.port_range))
        member = _member_name(environment, os.getpid())
        store = PostgresStore(self.url, self.name, member, config, environment.clock)
        try:
            secret, server = await store.prepare(self.etcd, may_create=may_create)
            settings = given.with_changes(secret=given.secret or secret)
            if given.bind == ClusterConfig().bind and server and (own := source_for(server)):
                settings = settings.with_changes(bind=format_address(own, 0))
            return Opened(
                member, store, environment, OwnNetwork(self.name, member, environment, settings)
            )
        except BaseException:
            await store.close()
            raise


def _member_name(environment: Environment, process: int) -> str:
    return f"{process}-{environment.seed('member').getrandbits(48):012x}"


def location_of(
    where: object,
    *,
    name: str | None = None,
    keeper: str | EtcdPeers | None = None,
    network: ClusterConfig | None = None,
    memory: bool = False,
) -> Location:
    """Return the location that the arguments of `App` name. A URL may have options that concern only a cache.

    Raises:
        ConfigError: the URL is malformed, or the location cannot store durable work.
    """
    scheme = where.partition("://")[0].lower() if isinstance(where, str) else None
    if isinstance(where, str) and scheme in ("postgresql", "postgres"):
        return _in_postgres(where, name or DEFAULT_NAME, keeper, network)
    if keeper is not None or network is not None:
        raise ConfigError("keeper= and network= apply only to a postgresql:// URL; leave them out")
    source: object = open_cache(str(where)) if scheme in ("local", "cluster") else where
    if scheme == "local":
        return InMemory()
    if isinstance(source, SyncCache):
        source = source.cache
    if not isinstance(source, (Node, ClusterCache, HostCache)):
        given = type(source).__name__ if scheme is None else "this URL"
        raise ConfigError(
            f"{given} cannot store durable work; write cluster://siblings/APP, another cluster:// URL,"
            " postgresql://…, or local:// for tests, or pass a Node"
        )
    config = source.config
    is_siblings = isinstance(config.discovery, Siblings)
    if isinstance(source, HostCache) or (is_siblings and not config.peers):
        return OnHost(_host_folder(config, name))
    may_vote = config.data if config.consistent.votes is None else config.consistent.votes
    if config.data_dir is None and (may_vote or is_siblings) and not memory:
        raise ConfigError(
            "without data_dir, a cluster loses its work when most of its members stop; add"
            " data_dir=/var/lib/… to its settings, or pass memory=True to accept that"
        )
    frame = config.limits.frame_bytes_max
    rule = "must be at least 2 MiB for durable work, which a worker reads in pages"
    require(frame >= 2 * BATCH_BYTES_MAX, "limits.frame_bytes_max", frame, rule)
    own_name = config.discovery.app if isinstance(config.discovery, Siblings) else None
    name = name or own_name or (source.name if isinstance(source, ClusterCache) else DEFAULT_NAME)
    return OnCluster(source if scheme is None else config, name)


def _in_postgres(
    url: str, name: str, keeper: str | EtcdPeers | None, network: ClusterConfig | None
) -> InPostgres:
    if find_spec("psycopg") is None:
        raise ConfigError("postgresql:// needs psycopg 3; install cachegrid[postgresql]")
    from cache.durable.postgres.connection import describe  # noqa: PLC0415  # psycopg is an extra.

    describe(url)
    if isinstance(keeper, str) and re.fullmatch(r"etcd://([^,/@]+:\d+,)*[^,/@]+:\d+/?", keeper):
        servers = keeper.removeprefix("etcd://").split(",")
        keeper = EtcdPeers(endpoints=tuple(f"http://{server}" for server in servers))
    if not isinstance(keeper, EtcdPeers | None):
        raise ConfigError(
            "keeper: write etcd://HOST:PORT,HOST:PORT, or pass EtcdPeers for TLS or a password"
        )
    return InPostgres(url, name, keeper, network)


def _host_folder(config: ClusterConfig, name: str | None = None) -> Path:
    assert isinstance(config.discovery, Siblings)
    root = _state_folder() if config.data_dir is None else Path(config.data_dir)
    app = config.discovery.app
    return root / app / ("work" if name in (None, app) else f"work-{name}")


def _state_folder() -> Path:
    """Return this user's folder for state that outlasts a reboot, which the siblings' own folder does not."""
    # An exception to the rule that only the command line reads the environment: this is the system's setting.
    given = Path(os.environ.get("XDG_STATE_HOME", ""))
    if given.is_absolute():
        return given / "cachegrid"
    try:
        return Path.home() / ".local" / "state" / "cachegrid"
    except RuntimeError:
        raise ConfigError(
            "this user has no home folder; add ?data_dir=/var/lib/… to the URL"
        ) from None
