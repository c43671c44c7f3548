"""`ClusterClient`: uses the maps of a cluster from a process that is not a member."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Literal, NoReturn, Self

from cache.cluster.client.member import CALL_TIMEOUT, RemoteMember
from cache.cluster.client.messages import ClusterView
from cache.cluster.client.site import ClientSite
from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import check_address
from cache.cluster.discovery.finder import Finder
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.environment import Environment
from cache.cluster.ids import Address
from cache.cluster.loop_guard import LoopGuard
from cache.cluster.maps.caller import DistributedMap
from cache.cluster.maps.open_maps import OpenMaps
from cache.cluster.near.caller import NearReader
from cache.cluster.near.settings import NearCache
from cache.cluster.replication.operations import OperationIds
from cache.cluster.routing.router import Router
from cache.cluster.scope import Scope
from cache.cluster.system import system_environment
from cache.cluster.transport.rpc import RpcEndpoint
from cache.cluster.transport.sockets import SocketTransport
from cache.durations import DEFAULT
from cache.errors import ClosedError, ConfigError, RemoteProtocolError
from cache.forks import watch
from cache.keys import Ttl
from cache.metrics import Metrics
from cache.serializers import Serializer

NOWHERE: Final = Address("127.0.0.1:0")
"""A placeholder address, because a client does not listen."""

SETTINGS: Final = (
    "cluster_name",
    "secret",
    "tls",
    "operation_timeout",
    "join_timeout",
    "discovery",
    "limits",
)
"""The fields of `ClusterConfig` that apply to a client."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientStats:
    """A snapshot of one client."""

    members: int
    """The number of members in the client's table."""
    table_version: int
    readings: dict[str, float]
    """Every counter and gauge by name."""


class ClusterClient:
    """Uses a cluster without joining it. Use as `async with ClusterClient([…]) as client:`.

    A client holds no data and takes no part in gossip, so it may come and go at any time. It keeps the
    partition table and sends each call straight to the key's owner, over one connection per member. Its maps
    have the same guarantees as those of `Node.map`. Every read takes a round trip unless a near cache has
    the value.

    Args:
        seeds: `host:port` of some members; one that responds is enough. The table names the others.
        environment: the clock, randomness and network; the real ones by default.
        settings: fields of `ClusterConfig`: `cluster_name`, `secret`, `tls`, `discovery`, `limits`,
            `operation_timeout`, and `join_timeout`, which limits how long `start` tries to reach a member.

    Raises:
        ConfigError: a setting is invalid or applies only to members.
    """

    def __init__(
        self,
        seeds: Sequence[str] = (),
        *,
        environment: Environment | None = None,
        **settings: Any,  # Any: field values, checked by ClusterConfig
    ) -> None:
        self.config = client_config(seeds, settings)
        self._metrics = Metrics()
        self._finder = Finder(self.config, self._metrics)
        self._name = f"client of {', '.join(self.config.peers) or self.config.discovery!r}"
        if environment is None:
            environment = system_environment(
                tls=self.config.tls, metrics=self._metrics, resolver=self._finder.resolver
            )
        self._environment = environment
        self._finder.has_dns = environment.has_dns
        self._transport = environment.transport(NOWHERE)
        if isinstance(self._transport, SocketTransport):
            self._transport.load_tls()  # Reports a bad file now instead of in the first call.
        self._scope = Scope("client")
        self._state: Literal["new", "starting", "open", "closed", "forked"] = "new"
        self._closed = asyncio.Event()

    def __repr__(self) -> str:
        return f"<ClusterClient {self._name} {self._state}>"

    # -- lifecycle -------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def start(self) -> None:
        """Find a member and fetch the partition table.

        Raises:
            UnavailableError: no member responded within `join_timeout`.
            JoinRefusedError: the cluster name, secret or protocol version differs. Both sides log the reason.
            ConfigError: `discovery` cannot be used.
            ClosedError: the client was started before, or closed during the start.
        """
        if self._state != "new":
            raise ClosedError(f"{self!r} was started before; create a new one")
        self._state = "starting"
        self._guard = LoopGuard(self._name)
        watch(self, ClusterClient._forked)
        try:
            self.config = await self._finder.enter(self.config)
            self._require("starting")
            await self._build()
        except BaseException:
            await self.close()
            raise
        self._state = "open"

    @cached_property
    def _rpc(self) -> RpcEndpoint:
        return RpcEndpoint(
            transport=self._transport,
            config=self.config,
            member=None,
            clock=self._environment.clock,
            rng=self._environment.seed("rpc"),
            metrics=self._metrics,
            scope=self._scope,
        )

    async def _build(self) -> None:
        clock, seed = self._environment.clock, self._environment.seed
        self._rpc.guard = self._guard
        self._site = ClientSite(
            finder=self._finder,
            rpc=self._rpc,
            clock=clock,
            rng=seed("client"),
            metrics=self._metrics,
            scope=self._scope,
            guard=self._guard,
        )
        view = await self._site.connect(self.config.join_timeout)
        self._require("starting")
        self._configure(view)
        router = Router(
            config=self.config,
            tables=self._site,
            site=self._site,
            dispatch=_owns_nothing,
            operations=OperationIds(seed("operations")),
            clock=clock,
            metrics=self._metrics,
        )
        router.read_through = view.read_through
        near = NearReader(router, self._scope, self._metrics)
        self._maps = OpenMaps(router, near)
        self._site.on_view = self._on_view
        self._site.start()
        router.start()

    def _configure(self, view: ClusterView) -> None:
        try:
            self.config = self.config.with_changes(
                partition_count=len(self._site.table.rows),
                replica_count=view.replica_count,
                read_quorum=view.read_quorum,
            )
        except ConfigError as error:
            raise RemoteProtocolError(f"a member described its cluster as {error}") from error

    def _on_view(self, view: ClusterView) -> None:
        """Adopt the settings that a restart of the members may have changed."""
        config, router = self.config, self._maps.router
        if (view.replica_count, view.read_quorum) != (config.replica_count, config.read_quorum):
            self._configure(view)
            router.config = self.config
        if view.read_through != router.read_through:
            self._maps.set_read_through(view.read_through)

    async def close(self) -> None:
        """Close all connections. Idempotent.

        A write or a pipeline that may have been applied raises `IndeterminateError`. Any other call raises
        `ClosedError`.
        """
        if self._state in ("closed", "forked"):
            return
        if self._state != "new":
            self._guard.check()
        was_open, self._state = self._state == "open", "closed"
        # The steps run from the last to the first. Each runs even if another fails or is cancelled.
        async with AsyncExitStack() as steps:
            steps.callback(self._closed.set)
            steps.push_async_callback(self._transport.close)
            steps.push_async_callback(self._rpc.close)
            steps.push_async_callback(self._scope.close)
            steps.push_async_callback(self._finder.withdraw)
            if was_open:
                steps.push_async_callback(self._maps.close)

    async def abort(self) -> None:
        """Close the client. This equals `close`, because a client has no data to migrate."""
        await self.close()

    async def wait_closed(self) -> None:
        """Return when the client has closed."""
        await self._closed.wait()

    def _forked(self) -> None:
        """Reject all calls in a forked child, because the client belongs to the parent process."""
        if self._state != "closed":
            self._state = "forked"
            self._guard.forked()

    # -- use -------------------------------------------------------------------------------------

    def map(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
    ) -> DistributedMap[Any]:
        """Return the cluster's map `name`. See `Node.map` for arguments and errors."""
        # Any: the caller annotates the value type, as with `Node.map`.
        self._require("open")
        return self._maps.open(name, ttl=ttl, serializer=serializer, near_cache=near_cache)

    def member(self, address: str, *, timeout: float = CALL_TIMEOUT) -> RemoteMember:
        """Return the member at `host:port`, to inspect it, drain it or run map methods on it.

        Each request may take `timeout` seconds. A client needs no `start` for this, unless it has a
        `discovery`, which may provide the secret.
        """
        check_address("address", address, port_required=True)
        if self._state != "new" or self.config.discovery is not None:
            self._require("open")
        return RemoteMember(self._rpc, Address(address), timeout)

    @property
    def router(self) -> Router:
        """The router of the open client, for `telemetry.instrument`. It is not part of the API."""
        self._require("open")
        return self._maps.router

    def stats(self) -> ClientStats:
        """Return a snapshot of the client's table version and metrics."""
        self._require("open")
        table = self._site.table
        return ClientStats(
            members=len(table.addresses),
            table_version=table.id.version,
            readings=self._metrics.snapshot(),
        )

    def _require(self, state: str) -> None:
        if self._state == "forked":
            self._guard.check()
        if self._state != state:
            raise ClosedError(f"{self!r}: start it (or create a new one)")


@asynccontextmanager
async def member_at(
    address: str,
    *,
    timeout: float = CALL_TIMEOUT,
    **settings: Any,  # Any: see `ClusterClient`
) -> AsyncIterator[RemoteMember]:
    """Yield one member, through a client that contacts no other."""
    client = ClusterClient([address], **settings)
    try:
        yield client.member(address, timeout=timeout)
    finally:
        await client.close()


def client_config(seeds: Sequence[str], settings: Mapping[str, Any]) -> ClusterConfig:
    """Build the configuration of a client. See `ClusterClient` for arguments and errors."""
    for name in settings:
        if name not in SETTINGS:
            known = ", ".join(SETTINGS)
            raise ConfigError(f"{name}: not a client setting; choose from {known}")
    if isinstance(seeds, str):
        raise ConfigError(f"seeds={seeds!r}: must be a list of host:port")
    discovery = settings.get("discovery")
    if isinstance(discovery, Siblings):
        raise ConfigError(
            "discovery=Siblings(…): siblings are members; open cluster://siblings/APP"
        )
    if not seeds and discovery is None:
        raise ConfigError("a client needs seeds, the addresses of some members, or a discovery")
    return ClusterConfig(peers=tuple(Address(seed) for seed in seeds), **settings)


def _owns_nothing(request: object) -> NoReturn:
    raise AssertionError("a client owns no partition")
