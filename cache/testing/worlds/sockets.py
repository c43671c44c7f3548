"""Several nodes in this process, on real loopback sockets. An optional proxy injects network faults."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import asdict
from typing import Any, TypeVar

from cache.cluster.client.methods import call_method
from cache.cluster.config import ClusterConfig
from cache.cluster.node import Node
from cache.testing.worlds.base import UnsupportedFaultError
from cache.testing.worlds.machine import RealMachine

R = TypeVar("R")


class NodeBackend:
    """Calls a node that runs on the test's event loop."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.id = node.id
        self.address = node.address

    async def call(self, map_name: str, method: str, arguments: Mapping[str, Any]) -> Any:
        """Call a map method on the node."""
        return await call_method(self.node.map(map_name), method, arguments)

    async def run(self, function: Callable[[Node], Coroutine[Any, Any, R]]) -> R:
        """Run `function(node)`."""
        return await function(self.node)

    async def inspect(self, what: str) -> Any:
        """Query the node's state; see `Node.inspect`."""
        return self.node.inspect(what)

    async def drain(self) -> Mapping[str, Any]:
        """Let the node leave gracefully, and return its drain result."""
        return asdict(await self.node.drain())


class SocketsWorld(RealMachine):
    """Real sockets, real time, one event loop. `faults` puts the fault-injecting proxy between members."""

    def __init__(self, *, faults: bool = False) -> None:
        super().__init__(faults=faults)
        self._nodes: dict[int, Node] = {}

    async def start(self, index: int, config: ClusterConfig) -> NodeBackend:
        """Start a node on this loop."""
        environment = None
        if self._relays is not None:
            await self._relays.open()
            environment = self._relays.environment(index, config.tls)
        node = Node(config, environment=environment)
        await node.start()
        self._nodes[index] = node
        return NodeBackend(node)

    async def kill(self, index: int, *, power_loss: bool = False) -> None:
        """Abort the node without a graceful shutdown."""
        if power_loss:
            raise UnsupportedFaultError("power_loss: nodes in one process")
        await self._ended(index)

    async def clean_up(self, index: int) -> None:
        """Drop a node that closed by itself."""
        await self._ended(index)

    async def _ended(self, index: int) -> None:
        await self._nodes.pop(index).abort()
        self._left(index)

    async def pause(self, index: int) -> None:
        """Not possible: the nodes share one event loop."""
        raise UnsupportedFaultError("pause: nodes in one process share its event loop")

    async def resume(self, index: int) -> None:
        """Not possible, see `pause`."""
        raise UnsupportedFaultError("resume: nodes in one process share its event loop")

    async def close(self) -> None:
        """Stop every node and the proxy, and remove the members' files."""
        try:
            await self._close_clients()
            # All stop at once, so that none reports the death of another.
            await asyncio.gather(*(node.abort() for node in self._nodes.values()))
            self._nodes.clear()
        finally:
            await self._close_rest()
