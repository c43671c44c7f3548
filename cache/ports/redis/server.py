"""The server for Redis clients, of a host or of a member: one port, and a bounded number of connections.

Reads and writes have the guarantees of its maps; see docs/redis.md.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import Final

from cache.cluster.ids import Address
from cache.cluster.net.inherited import let_go
from cache.cluster.net.sockets import serve_setting
from cache.ports.redis import stored
from cache.ports.redis.client import Shared
from cache.ports.redis.connection import RespConnection
from cache.ports.redis.groups import Groups
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope
from cache.runtime.system.sockets import HasDescriptor

logger = GuardedLogger(__name__)

FINISH_TIMEOUT: Final = 1.0
"""Seconds for which a member that has left waits to send the replies of running commands."""

COMMAND_START_SECONDS: Final = 0.75
"""Seconds of `FINISH_TIMEOUT` during which the connections still start commands."""

FINISH_POLL_INTERVAL: Final = 0.005
"""Seconds between two checks for open connections."""


class RespServer:
    """Listens for Redis clients, and owns their connections."""

    def __init__(self, shared: Shared) -> None:
        shared.keyspace.processors.functions[stored.RUN] = stored.run
        self._shared = shared
        self._scope = Scope("resp")
        self._groups = Groups(self._scope)
        self._connections: dict[RespConnection, None] = {}
        self._numbers = itertools.count(1)
        self._server: asyncio.Server | None = None

    async def start(self, bind: Address) -> Address:
        """Listen; return the bound address.

        Raises:
            OSError: the address cannot be bound.
        """
        self._server, bound = await serve_setting(self._accept, "resp_bind", bind)
        watch(self, RespServer._forked)
        self._shared.address = bound
        logger.info("resp.serving address=%s", bound)
        return bound

    def has_clients(self) -> bool:
        """Return whether a client has logged in, and is still connected."""
        return any(one.authenticated for one in self._shared.clients.values())

    def _accept(self) -> RespConnection:
        return RespConnection(
            self._shared, self._scope, self._groups, next(self._numbers), self._connections
        )

    async def finish(self) -> None:
        """Stop listening, and close each connection after the replies to the commands that it starts.

        redis-py repeats a command whose connection breaks, so a write without a reply can take effect twice.
        """
        self._stop_listening()
        started_at = self._shared.clock.monotonic()
        for connection in list(self._connections):
            connection.finish()
        await self._until_disconnected(started_at + COMMAND_START_SECONDS)
        # A client that keeps sending always has a running command, which `close` would interrupt.
        for connection in list(self._connections):
            connection.stop_starting_commands()
        await self._until_disconnected(started_at + FINISH_TIMEOUT)

    async def _until_disconnected(self, deadline: float) -> None:
        clock = self._shared.clock
        while self._connections and clock.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(FINISH_POLL_INTERVAL)

    def _stop_listening(self) -> None:
        self._shared.is_closed = True
        if self._server is not None:
            self._server.close()

    async def close(self) -> None:
        """Stop listening and close every connection; idempotent."""
        self._stop_listening()
        for connection in list(self._connections):
            connection.abort()
        await self._scope.close()
        await self._shared.topics.close()

    def _forked(self) -> None:
        """Release the inherited sockets in a forked child, because they belong to the parent."""
        held: list[HasDescriptor] = []
        if self._server is not None:
            held.extend(self._server.sockets)
        held.extend(one.stream.get_extra_info("socket") for one in self._connections)
        let_go(held)
        self._server = None
        self._connections.clear()
