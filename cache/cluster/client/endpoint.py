"""`Endpoint`: a client's connections on one event loop. They end with that loop's tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context

from cache.cluster.calls.lines import LoopLines
from cache.cluster.config import ClusterConfig
from cache.cluster.environment import Environment
from cache.cluster.ids import Address
from cache.cluster.scope import Scope
from cache.cluster.transport.rpc import RpcEndpoint
from cache.metrics import Metrics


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
        self.lines = LoopLines(self.rpc, on_silence=on_silence)
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._ending: asyncio.Future[None] = self._loop.create_future()
        self.task = self._loop.create_task(self._keep(), name="cache.client", context=Context())

    async def _keep(self) -> None:
        try:
            await self._ending
        finally:
            self._on_end()
            try:
                await self.rpc.close()
            finally:
                await self._transport.close()
                await self._scope.close()

    def end(self) -> None:
        """Have the connections closed. Any thread may call this."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(
                lambda: self._ending.done() or self._ending.set_result(None)
            )
