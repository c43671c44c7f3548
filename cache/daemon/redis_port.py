"""The Redis port of a host without `peers`."""

from __future__ import annotations

from cache.cluster.hosting.host import Host
from cache.cluster.ids import Address
from cache.cluster.net.backlog import Backlog
from cache.daemon.ports import OpenPort
from cache.ports.redis.client import Shared
from cache.ports.redis.keyspace import Keyspace
from cache.ports.redis.server import RespServer
from cache.ports.redis.topics import Topics
from cache.runtime.clock import SystemClock
from cache.runtime.metrics import Metrics


async def open_port(host: Host) -> OpenPort:
    """Serve Redis clients on `resp_bind`.

    Raises:
        OSError: the address is taken, or cannot be bound.
    """
    assert host.config.resp_bind is not None
    store = host.backend.store
    shared = Shared(
        config=host.config,
        clock=SystemClock(),
        metrics=Metrics(),
        keyspace=Keyspace(
            host.maps, host.maps.map, lambda: store.files.settings.limit, is_replicated=False
        ),
        stats=host.node.stats,
        topics=Topics(host.backend),
        backlog=Backlog(host.config.limits),
    )
    server = RespServer(shared)

    async def close() -> None:
        try:
            await server.finish()
        finally:
            await server.close()

    def has_listeners() -> bool:
        return any(client.is_subscribed for client in shared.clients.values())

    return OpenPort(
        await server.start(Address(host.config.resp_bind)), close, has_listeners, server.has_clients
    )
