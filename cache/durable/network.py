"""The ways in which the members of an application reach each other over a port."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from contextlib import AsyncExitStack
from typing import Final

from cache.cluster.client.messages import CallShard
from cache.cluster.config import ClusterConfig
from cache.cluster.environment import Environment
from cache.cluster.ids import Address, MemberId, reachable
from cache.cluster.relay.messages import CallWorker
from cache.cluster.scope import Scope
from cache.cluster.transport.rpc import RpcEndpoint
from cache.cluster.wire.registry import Reply
from cache.cluster.work_link import ShardCalls, ShardHandler, split_address
from cache.errors import require
from cache.metrics import Metrics

ENVELOPE_BYTES: Final = 128 * 1024
"""Bytes of a frame that stay free for the record around a payload, with its last failure."""

HOLD_MAX: Final = 86_400.0
"""The longest timeout that a message can state, in seconds."""


class Network(ABC):
    """Carries the calls of the application `name`."""

    def __init__(self, name: str, in_flight_max: int, frame_bytes_max: int) -> None:
        self.in_flight_max = in_flight_max
        self._name = name
        self._frame_bytes_max = frame_bytes_max

    def check_payload(self, bytes_max: int) -> None:
        """Raise `ConfigError` unless a call can carry arguments or a result of this size."""
        frame = self._frame_bytes_max
        rule = f"must be at least 128 KiB below limits.frame_bytes_max ({frame})"
        require(bytes_max + ENVELOPE_BYTES <= frame, "payload_bytes_max", bytes_max, rule)

    @abstractmethod
    async def listen(self, handler: ShardHandler) -> Address:
        """Pass the requests of other members to `handler`; return the address that they call."""

    def call(self, to: Address, request: bytes, timeout: float) -> asyncio.Future[Reply]:
        """Send a request to another member, see `RpcEndpoint.call`."""
        member, worker = split_address(to)
        if not worker:
            return self._send_to(member, CallShard(self._name, request), timeout)
        hold = min(max(0.0, timeout), HOLD_MAX)
        return self._send_to(member, CallWorker(worker, request, hold), timeout)

    @abstractmethod
    def _send_to(
        self, member: Address, request: CallShard | CallWorker, timeout: float
    ) -> asyncio.Future[Reply]:
        """Send a request to a port. The caller may settle the future first."""

    @abstractmethod
    async def close(self) -> None:
        """Reject further requests. Idempotent."""


class NodeNetwork(Network):
    """A network over the connections of a node."""

    def __init__(self, name: str, calls: ShardCalls) -> None:
        super().__init__(name, calls.rpc.in_flight_max, calls.rpc.frame_bytes_max)
        self._calls = calls
        self._handler: ShardHandler | None = None

    async def listen(self, handler: ShardHandler) -> Address:
        """See `Network.listen`."""
        self._calls.serve(self._name, handler)
        self._handler = handler
        assert self._calls.rpc.address is not None
        return self._calls.rpc.address

    def _send_to(
        self, member: Address, request: CallShard | CallWorker, timeout: float
    ) -> asyncio.Future[Reply]:
        return self._calls.rpc.call(member, request, timeout=timeout)

    async def close(self) -> None:
        """See `Network.close`."""
        if self._handler is not None:
            self._calls.withdraw(self._name, self._handler)


class OwnNetwork(NodeNetwork):
    """A network without a node. It uses the address, the secret and the limits of `config`."""

    def __init__(
        self, name: str, member: str, environment: Environment, config: ClusterConfig
    ) -> None:
        self._advertise = config.advertise
        self._scope = Scope(f"network.{member}")
        self._transport = environment.transport(config.bind)
        self._rpc = RpcEndpoint(
            transport=self._transport,
            config=config,
            member=MemberId(member),
            clock=environment.clock,
            rng=environment.seed("rpc"),
            metrics=Metrics(),
            scope=self._scope,
        )
        super().__init__(name, ShardCalls(self._rpc))

    async def listen(self, handler: ShardHandler) -> Address:
        """See `Network.listen`."""
        bound = await self._transport.listen(lambda *_: None, self._rpc.accept)
        self._rpc.address = reachable(bound, self._advertise)
        return await super().listen(handler)

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        async with AsyncExitStack() as steps:
            steps.push_async_callback(self._transport.close)
            steps.push_async_callback(self._rpc.close)
            steps.push_async_callback(self._scope.close)
