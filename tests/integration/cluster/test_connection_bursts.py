"""A burst of connections leaves file descriptors for the application."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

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
