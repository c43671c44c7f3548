"""A node or client ends up closed wherever its start or stop is cancelled."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable

import pytest

from cache.cluster import ClusterClient, ClusterConfig, Node
from cache.cluster.ids import parse_address
from cache.errors import ClosedError

pytestmark = [pytest.mark.sockets, pytest.mark.parametrize("turns", [1, 2, 3, 4, 5])]


async def cancel(call: Callable[[], Awaitable[object]], turns: int) -> None:
    """Cancel `call` after that many iterations of the event loop."""
    task = asyncio.ensure_future(call())
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize("verb", ["start", "close", "drain", "abort"])
async def test_a_node_closes_after_a_cancelled_call(verb: str, turns: int) -> None:
    async with asyncio.timeout(20), Node() as first:
        node = Node(ClusterConfig.local().with_changes(peers=(first.address,)))
        if verb != "start":
            await node.start()
        await cancel(getattr(node, verb), turns)
        await node.close()
        await node.wait_closed()
        socket.create_server(parse_address(node.address)).close()
        await first.abort()


@pytest.mark.parametrize("verb", ["start", "close"])
async def test_a_client_closes_after_a_cancelled_call(verb: str, turns: int) -> None:
    async with asyncio.timeout(20), Node() as node:
        client = ClusterClient([node.address])
        if verb != "start":
            await client.start()
        await cancel(getattr(client, verb), turns)
        await client.wait_closed()


async def test_close_interrupts_the_start_of_a_node(turns: int) -> None:
    async with asyncio.timeout(20), Node() as first:
        node = Node(ClusterConfig.local().with_changes(peers=(first.address,)))
        start = asyncio.ensure_future(node.start())
        for _ in range(turns):
            await asyncio.sleep(0)
        await asyncio.gather(node.close(), node.close())
        socket.create_server(parse_address(node.address)).close()
        with pytest.raises(ClosedError, match="during its start"):
            await start
        await first.abort()
