"""One name in `peers` stands for several hosts. A connection to the name reaches only the first."""

from __future__ import annotations

import sys
from unittest.mock import patch

import pytest

from cache.cluster import ClusterConfig, Node
from cache.cluster.discovery.names import expand_names
from cache.cluster.ids import Address
from tests.integration.waiting import eventually
from tests.ports import free_port

HOSTS = ["127.0.0.1", "127.0.0.2"]
RESOLVE = "cache.cluster.discovery.names.resolve"


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (HOSTS, ["127.0.0.1:1", "127.0.0.2:1"]),
        (["127.0.0.1", "::1"], ["web:1"]),
        (["127.0.0.1", "127.0.0.1"], ["web:1"]),
        (OSError("unknown name"), ["web:1"]),
    ],
)
async def test_only_a_name_of_several_hosts_is_replaced(
    answer: object, expected: list[str]
) -> None:
    with patch(RESOLVE, side_effect=[answer]):
        assert [*expected, "[::1]:2"] == await expand_names([Address("web:1"), Address("[::1]:2")])


@pytest.mark.sockets
@pytest.mark.skipif(sys.platform != "linux", reason="other systems have one loopback address")
@pytest.mark.parametrize("named_count", [1, 2])
async def test_a_node_finds_the_other_host_of_its_own_name(named_count: int) -> None:
    """The name includes the other host at the start, or only later."""
    port = free_port()
    own, other = (ClusterConfig.local(bind=f"{host}:{port}", join_timeout=1.0) for host in HOSTS)

    async def has_met() -> bool:
        return 2 == len(node.members())

    with patch(RESOLVE, return_value=HOSTS[:named_count]) as resolve:
        async with Node(other), Node(own.with_changes(peers=(f"localhost:{port}",))) as node:
            assert named_count == len(node.members())
            resolve.return_value = HOSTS
            await eventually(has_met, within=60.0, what="the merge")
