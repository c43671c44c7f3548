"""`MemberConnections`: reaches members. Unlike a `ClusterClient`, it loads no map and no routes."""

from __future__ import annotations

from typing import Any

from cache.cluster.client.endpoint import Endpoint
from cache.cluster.client.remote_member import RemoteMember
from cache.cluster.config import ClusterConfig, TlsConfig
from cache.cluster.config.checks import check_address
from cache.cluster.ids import Address
from cache.cluster.net.system import system_environment
from cache.cluster.net.tls import client_context
from cache.runtime.metrics import Metrics


class MemberConnections:
    """Connects to each member at the first request to it. `tls` has paths by field of `TlsConfig`."""

    def __init__(
        self, *, cluster_name: str, secret: str | None, tls: Any
    ) -> None:  # Any: see above
        config = ClusterConfig(
            cluster_name=cluster_name, secret=secret, tls=tls and TlsConfig(**tls)
        )
        if config.tls is not None:
            client_context(config.tls)  # Later, a bad file would look like a member that is absent.
        self._endpoint = Endpoint(
            config,
            system_environment(tls=config.tls),
            Metrics(),
            on_silence=lambda _: None,
            on_refused=lambda _: None,
            on_end=lambda: None,
        )

    def member(self, address: Address, *, timeout: float) -> RemoteMember:
        """Return the member at `address`."""
        check_address("address", address, port_required=True)
        return RemoteMember(self._endpoint.rpc, address, timeout)

    async def close(self) -> None:
        """Close the connections."""
        await self._endpoint.close()
