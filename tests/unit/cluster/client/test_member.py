"""`RemoteMember`: requests to one member, against an endpoint that answers like one."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable
from datetime import timedelta
from random import Random
from typing import Any

import msgpack
import pytest

from cache.cluster import Node
from cache.cluster.client.client import ClusterClient
from cache.cluster.client.messages import Called, CallMap, Drain, Inspect, Inspected
from cache.cluster.client.remote_member import RemoteMember, unpack
from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address, MemberId
from cache.cluster.net.messages import Reply
from cache.cluster.net.rpc import Peer, RpcEndpoint
from cache.cluster.net.sockets import SocketTransport
from cache.errors import (
    ClosedError,
    CodecError,
    ConfigError,
    JoinRefusedError,
    NoQuorumError,
    RemoteProtocolError,
    UnavailableError,
)
from cache.runtime.clock import SystemClock
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope
from tests.support.remote import member_at

SECRET = "a shared secret"


class FakeMember:
    """Answers as a member does, and remembers what it was asked."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, str, Any]] = []  # Any: MessagePack values
        self.result: object = None
        self.error: Exception | None = None
        self.address = Address("127.0.0.1:0")
        self._scope = Scope("member")
        self._transport = SocketTransport(self.address)
        self._rpc = RpcEndpoint(
            transport=self._transport,
            config=ClusterConfig(secret=SECRET, partition_count=7),
            member=MemberId("fake#1"),
            clock=SystemClock(),
            rng=Random(1),
            metrics=Metrics(),
            scope=self._scope,
        )

    async def start(self) -> None:
        self._rpc.register(CallMap, self._on_call)
        self._rpc.register(Inspect, self._on_inspect)
        self._rpc.register(Drain, self._on_drain)
        self.address = await self._transport.listen(lambda _, __: None, self._rpc.accept)
        self._rpc.address = self.address

    async def close(self) -> None:
        await self._rpc.close()
        await self._scope.close()
        await self._transport.close()

    def _on_call(self, message: CallMap, _: Peer) -> Reply | Awaitable[Reply]:
        if self.error is not None:
            raise self.error
        arguments = unpack(message.arguments)
        self.calls.append((message.map, message.method, arguments))
        return Called(msgpack.packb(self.result, use_bin_type=True))

    def _on_inspect(self, message: Inspect, _: Peer) -> Reply:
        return Inspected(msgpack.packb({"asked": message.what}))

    def _on_drain(self, _: Drain, __: Peer) -> Reply:
        return (
            Called(b"") if self.error is not None else Inspected(msgpack.packb({"complete": True}))
        )


@pytest.fixture
async def member() -> AsyncIterator[FakeMember]:
    fake = FakeMember()
    await fake.start()
    yield fake
    await fake.close()


@pytest.fixture
async def client(member: FakeMember) -> AsyncIterator[RemoteMember]:
    async with member_at(member.address, secret=SECRET) as client:
        yield client


async def test_call_carries_map_method_and_arguments(
    member: FakeMember, client: RemoteMember
) -> None:
    """A call runs at the member as if made there; an argument left out is not sent."""
    member.result = {"langs": 3}

    result = await client.call("users", "get", key="ada")

    assert result == {"langs": 3}
    assert member.calls == [("users", "get", {"key": "ada"})]


async def test_the_keys_of_batches_keep_their_types(
    member: FakeMember, client: RemoteMember
) -> None:
    """Keys are text, bytes or numbers."""
    member.result = {"a": 1, b"a": 2, 7: 3}

    await client.call("m", "set_many", items={"a": 1, b"a": 2, 7: 3})
    found = await client.call("m", "get_many", keys=["a", b"a", 7])

    assert member.calls[0][2] == {"items": {"a": 1, b"a": 2, 7: 3}}
    assert found == {"a": 1, b"a": 2, 7: 3}


async def test_time_to_live_may_be_a_timedelta(member: FakeMember, client: RemoteMember) -> None:
    """The client accepts the same types as the map."""
    await client.call("m", "touch", key="k", ttl=timedelta(minutes=1))

    assert member.calls[0][2] == {"key": "k", "ttl": timedelta(minutes=1)}


async def test_an_error_at_the_member_is_raised_here(
    member: FakeMember, client: RemoteMember
) -> None:
    """The caller's question, was it applied, is answered by the same exception everywhere."""
    member.error = NoQuorumError("1 of 2 members in view")

    with pytest.raises(NoQuorumError, match="1 of 2"):
        await client.call("m", "set", key="k", value=1)


async def test_a_value_that_is_not_messagepack_is_refused_before_sending(
    member: FakeMember, client: RemoteMember
) -> None:
    """`CodecError` names the type; nothing was sent."""
    with pytest.raises(CodecError, match="object"):
        await client.call("m", "set", key="k", value=object())

    assert member.calls == []


async def test_inspection_and_receipt_are_unpacked(client: RemoteMember) -> None:
    """Both come as MessagePack inside `Inspected`."""
    assert await client.inspect("table") == {"asked": "table"}
    assert await client.inspect("status") == {"asked": "status"}
    assert await client.drain() == {"complete": True}


async def test_an_unexpected_kind_of_answer_is_the_peers_fault(
    member: FakeMember, client: RemoteMember
) -> None:
    """`RemoteProtocolError`: the peer broke a rule."""
    member.error = RuntimeError("makes the fake answer with Called")

    with pytest.raises(RemoteProtocolError, match="Called"):
        await client.drain()


async def test_nobody_at_the_address_is_unavailable(member: FakeMember) -> None:
    """Not sent, so safe to retry elsewhere."""
    await member.close()

    async with member_at(member.address, secret=SECRET) as client:
        with pytest.raises(UnavailableError, match=r"127\.0\.0\.1"):
            await client.inspect("status")


@pytest.mark.parametrize(
    ("cluster_name", "secret", "reason"),
    [
        ("cache", "another secret", "secret"),
        ("cache", None, "secret"),
        ("other", SECRET, "cluster"),
    ],
)
async def test_a_stranger_is_refused_with_the_reason(
    member: FakeMember, cluster_name: str, secret: str | None, reason: str
) -> None:
    """Another cluster name or secret: refused on both sides, as for members."""
    async with member_at(member.address, cluster_name=cluster_name, secret=secret) as client:
        with pytest.raises(JoinRefusedError, match=reason):
            await client.inspect("status")


def test_a_bad_address_is_refused_at_construction() -> None:
    """`ConfigError`, before anything is opened."""
    with pytest.raises(ConfigError, match="nowhere"):
        ClusterClient(["127.0.0.1:1"]).member("nowhere")


async def test_one_client_calls_a_chosen_member_before_and_after_its_start() -> None:
    """The member's handle shares the connections of the client, and ends with it."""
    async with Node(ClusterConfig.local(partition_count=7)) as node:
        client = ClusterClient([node.address])
        chosen = client.member(node.address)
        await chosen.call("m", "set_many", items={"a": 1, b"b": 2, 7: 3})

        async with client:
            assert 3 == await client.map("m").get(7)
            assert {b"b": 2, 7: 3} == await chosen.call("m", "get_many", keys=[b"b", 7])

        with pytest.raises(ClosedError):
            await chosen.inspect("status")


async def test_a_member_that_advertises_another_address_is_not_drained(
    member: FakeMember, client: RemoteMember
) -> None:
    member._rpc.address = Address("203.0.113.9:7400")

    assert {"asked": "status"} == await client.inspect("status")
    with pytest.raises(UnavailableError, match="another address"):
        await client.drain()
