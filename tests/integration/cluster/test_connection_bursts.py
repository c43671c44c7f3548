"""A burst of connections leaves file descriptors for the application."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest
import uvloop

from cache.cluster import ClusterConfig, Node
from cache.cluster.ids import parse_address


def _descriptor_count() -> int:
    return len(list(Path("/dev/fd").iterdir()))


@pytest.mark.parametrize("port", ["address", "resp_address"])
async def test_a_burst_takes_little_more_than_the_share_of_its_port(
    monkeypatch: pytest.MonkeyPatch, port: str
) -> None:
    sysconf = os.sysconf
    monkeypatch.setattr(os, "sysconf", lambda name: 128 if name == "SC_OPEN_MAX" else sysconf(name))
    config = ClusterConfig.local(resp_bind="127.0.0.1:0", resp_password="a long password!")
    async with Node(config) as node:
        address = parse_address(getattr(node, port))
        with ExitStack() as strangers:
            for _ in range(100):
                strangers.enter_context(socket.create_connection(address, timeout=5.0))
            counts = []
            for _ in range(120):
                counts.append(_descriptor_count())
                await asyncio.sleep(0)

    assert 16 <= max(counts) - counts[0] <= 48


@pytest.mark.parametrize("port", ["address", "resp_address"])
def test_connections_that_are_reset_before_they_are_accepted_are_closed(port: str) -> None:
    """uvloop knows no peer for them, and keeps the socket if the protocol raises."""

    async def count_leaked() -> int:
        async with Node(ClusterConfig.local(resp_bind="127.0.0.1:0")) as node:
            address = parse_address(getattr(node, port))
            before = _descriptor_count()
            for _ in range(10):
                with socket.create_connection(address, timeout=5.0) as stranger:
                    stranger.setsockopt(
                        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                    )
            for _ in range(120):
                await asyncio.sleep(0)
            return _descriptor_count() - before

    assert uvloop.run(count_leaked()) <= 0
