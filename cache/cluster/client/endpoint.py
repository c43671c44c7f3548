"""`Endpoint`: a client's connections on one event loop. They end with that loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress

from cache.cluster.client.connections import LoopConnections
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.net.environment import Environment
from cache.cluster.net.rpc import RpcEndpoint
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from cache.runtime.threads import running_loop


class Endpoint:
    """The connections of the running loop.

    Args:
        on_silence: called with a member that has not responded for a while.
        on_refused: called with an address at which nobody listens.
        on_end: called when the connections close.
    """

    def __init__(
        self,
        config: ClusterConfig,
        environment: Environment,
        metrics: Metrics,
        *,
        on_silence: Callable[[Address], None],
        on_refused: Callable[[Address], None],
        on_end: Callable[[], object],
    ) -> None:
        self._scope = Scope("client")
        self._transport = environment.transport(config.bind)
        self.rpc = RpcEndpoint(
            transport=self._transport,
            config=config,
            member=None,
            clock=environment.clock,
            rng=environment.seed("rpc"),
            metrics=metrics,
            scope=self._scope,
        )
        self.rpc.on_refused = on_refused
        self.lines = LoopConnections(self.rpc, on_silence=on_silence)
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._is_closing = False
        # `asyncio.run` closes open generators at its end. Unlike a task, one is no obstacle for a program
        # that waits for all tasks, or that just closes its loop.
        self._keeper = self._keep()
        with suppress(StopIteration):
            self._keeper.asend(None).send(None)

    async def _keep(self) -> AsyncGenerator[None, None]:
        try:
            yield
        finally:
            if running_loop() is self._loop:
                await self._close()

    async def close(self) -> None:
        """Close the connections. Idempotent."""
        if not self._is_closing:
            await self._keeper.aclose()

    async def _close(self) -> None:
        self._is_closing = True
        self._on_end()
        try:
            await self.rpc.close()
        finally:
            await self._transport.close()
            await self._scope.close()

    def close_soon(self) -> None:
        """Have the connections closed when their loop runs. Any thread may call this."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._begin_closing)

    def _begin_closing(self) -> None:
        self._closing = self._loop.create_task(self.close(), name="cache.client")
