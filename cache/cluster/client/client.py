"""`ClusterClient`: uses the maps of a cluster from a process that is not a member."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

from cache.api import Cache
from cache.cluster.client.maps import ClusterMaps
from cache.cluster.client.near_settings import NearCache
from cache.cluster.client.remote_backend import ClientBackend
from cache.cluster.client.remote_member import CALL_TIMEOUT, RemoteMember
from cache.cluster.config import ClusterConfig
from cache.cluster.config.checks import check_address
from cache.cluster.config.siblings import Siblings
from cache.cluster.ids import Address
from cache.cluster.net.environment import Environment
from cache.cluster.placement.table import version_of
from cache.errors import ClosedError, ConfigError
from cache.values.durations import DEFAULT
from cache.values.keys import Ttl
from cache.values.serializers import Serializer

SETTINGS: Final = (
    "cluster_name",
    "secret",
    "tls",
    "operation_timeout",
    "join_timeout",
    "discovery",
    "limits",
    "allow_insecure_bind",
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
        self, seeds: Sequence[str] = (), *, environment: Environment | None = None, **settings: Any
    ) -> None:
        # Any: the values of `SETTINGS`.
        self.config = client_config(seeds, settings)
        self.backend = ClientBackend(self.config, environment=environment)
        self.maps = ClusterMaps(self.backend, self.config)
        self._is_started = False
        self._closed = asyncio.Event()

    def __repr__(self) -> str:
        return f"<ClusterClient of {self.backend!r}{' closed' * self.backend.is_closed}>"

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
        if self._is_started:
            raise ClosedError(f"{self!r} was started before; create a new one")
        self._is_started = True
        try:
            await self.backend.connect(self.config.join_timeout)
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        try:
            await self.backend.close()
        finally:
            self._closed.set()

    async def abort(self) -> None:
        """Close the client. This equals `close`, because a client has no data to migrate."""
        await self.close()

    async def wait_closed(self) -> None:
        """Return when the client has closed."""
        await self._closed.wait()

    def map(
        self,
        name: str,
        *,
        ttl: Ttl = DEFAULT,
        serializer: Serializer | None = None,
        near_cache: NearCache | None = None,
    ) -> Cache[Any]:
        """Return the cluster's map `name`. See `Node.map` for arguments and errors."""
        # Any: the caller annotates the value type.
        self._require_open()
        return self.maps.map(name, ttl=ttl, serializer=serializer, near_cache=near_cache)

    def member(self, address: str, *, timeout: float = CALL_TIMEOUT) -> RemoteMember:
        """Return the member at `host:port`, to inspect it, drain it or run map methods on it."""
        check_address("address", address, port_required=True)
        self._require_open()
        return RemoteMember(self.backend.endpoint().rpc, Address(address), timeout)

    def stats(self) -> ClientStats:
        """Return a snapshot of the client's table version and metrics."""
        routes = self.backend.routes
        return ClientStats(
            members=len(routes.members) if routes else 0,
            table_version=version_of(routes.table_id) if routes else 0,
            readings=self.backend.metrics.snapshot(),
        )

    def _require_open(self) -> None:
        if self.backend.is_closed:
            raise ClosedError(f"{self!r}; create a new one")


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
