"""Helpers of the transport tests: endpoints on loopback, a clock to push, a peer that speaks raw bytes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Self

from cache.cluster.config import ClusterConfig, LimitsConfig, TlsConfig
from cache.cluster.ids import Address, MemberId, parse_address
from cache.cluster.net import frames
from cache.cluster.net.frames import FrameParser, encode_frame
from cache.cluster.net.handshake import Handshake, HandshakeState, StreamSide, derive_key, new_hello
from cache.cluster.net.rpc import RpcEndpoint
from cache.cluster.net.signing import Signer
from cache.cluster.net.sockets import SocketTransport
from cache.cluster.net.tls import TlsContexts
from cache.cluster.replication.call_messages import Read, RunOperations
from cache.runtime.clock import SystemClock
from cache.runtime.metrics import Metrics
from cache.runtime.scope import Scope

LOOPBACK = Address("127.0.0.1:0")


def get(key):
    """Return a request that carries a key."""
    return Read("m", 1, [0], [(key,)])


def key_of(request):
    return request.keys[0][0]


def put(value):
    """Return a request of another type, which carries a value."""
    return RunOperations(1, 1, [(1, 0.0, value)])


def value_of(request):
    return request.attempts[0][2]


GET = get(b"key")


class PushedClock(SystemClock):
    """The real clock, which a test can push forward."""

    def __init__(self) -> None:
        self.pushed = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.pushed


class Endpoint:
    """One RPC endpoint with everything it needs."""

    def __init__(self, number: int, *, client: bool, limits: LimitsConfig, config: Any) -> None:
        member = None if client else MemberId(f"m{number}#{number:016x}")
        # Tests write frames by hand, so streams have no signs unless a test gives a secret.
        config = {"allow_insecure_bind": True, **config}
        self.clock = PushedClock()
        self.metrics = Metrics()
        self.scope = Scope(f"m{number}")
        self.transport = SocketTransport(LOOPBACK, tls=config.get("tls"))
        self.address = Address("")
        self.rpc = RpcEndpoint(
            transport=self.transport,
            config=ClusterConfig(limits=limits, **config),
            member=member,
            clock=self.clock,
            rng=Random(number),
            metrics=self.metrics,
            scope=self.scope,
        )

    async def listen(self) -> None:
        self.address = await self.transport.listen(lambda source, payload: None, self.rpc.accept)
        self.rpc.address = self.address

    def count(self, name: str) -> float:
        return self.metrics.snapshot()[f"rpc.{name}"]

    async def close(self) -> None:
        await self.rpc.close()
        await self.scope.close()
        await self.transport.close()


class Endpoints:
    """Makes endpoints and closes them."""

    def __init__(self) -> None:
        self._made: list[Endpoint] = []
        self._raw: list[RawPeer] = []

    async def member(self, limits: dict[str, Any] | None = None, **config: Any) -> Endpoint:
        endpoint = self.client(limits, member=True, **config)
        await endpoint.listen()
        return endpoint

    def client(
        self, limits: dict[str, Any] | None = None, *, member: bool = False, **config: Any
    ) -> Endpoint:
        endpoint = Endpoint(
            len(self._made) + 1,
            client=not member,
            limits=LimitsConfig(**(limits or {})),
            config=config,
        )
        self._made.append(endpoint)
        return endpoint

    async def connect_raw(self, to: Address) -> RawPeer:
        """Open a raw stream to an endpoint; it is closed with the endpoints."""
        self._raw.append(await connect_raw(to))
        return self._raw[-1]

    async def close(self) -> None:
        for peer in self._raw:
            assert peer.stream is not None
            peer.stream.abort()
        for endpoint in self._made:
            await endpoint.close()


class RawPeer(asyncio.Protocol):
    """A peer that sends exactly the bytes a test wants and keeps what it receives."""

    def __init__(self) -> None:
        self.stream: asyncio.Transport | None = None
        self.received = bytearray()
        self.lost = False
        self.signer: Signer | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.stream = transport  # type: ignore[assignment]  # uvloop's own class

    def data_received(self, data: bytes) -> None:
        self.received += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True

    def frames(self) -> list[frames.Frame]:
        return FrameParser(1 << 30).feed(bytes(self.received))

    def _has_frames(self, count: int) -> bool:
        return len(self.frames()) >= count

    def write(self, data: bytes) -> None:
        assert self.stream is not None
        self.stream.write(data if self.signer is None else self.signer.sign(data) + data)

    async def greet(
        self,
        role: StreamSide,
        *,
        cluster_name: str = "cache",
        secret: str | None = None,
        added: bytes = b"",
    ) -> None:
        """Complete a handshake as a client; `added` goes out in one write with the proof."""
        hello = new_hello(
            cluster_name=cluster_name, partition_count=0, member="", address="", nonce=b"n" * 16
        )
        handshake = Handshake(role, hello, derive_key(secret))
        for body in handshake.start():
            self.write(encode_frame(frames.GREETING, 0, body))
        for index in range(2):
            await eventually(partial(self._has_frames, index + 1))
            for body in handshake.receive(self.frames()[index][2]):
                self.write(encode_frame(frames.GREETING, 0, body) + added)
        assert handshake.state is HandshakeState.DONE


class Relay:
    """A stranger between a caller and a member, who passes on the handshake and then does as it likes."""

    def __init__(self, member: Address, tls: TlsConfig | None = None) -> None:
        self._tls = None if tls is None else TlsContexts(tls, Metrics().counter("tls.refused"))
        self._member = member
        self._tasks: list[asyncio.Task[None]] = []
        self._writers: list[asyncio.StreamWriter] = []
        self._server: asyncio.Server | None = None
        self.address = Address("")
        self.to_member: asyncio.StreamWriter | None = None
        self.requests: list[bytes] = []
        """Chunks that the caller sent after its two greetings."""

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(
            self._accept, "127.0.0.1", 0, ssl=self._tls.server if self._tls else None
        )
        host, port = self._server.sockets[0].getsockname()
        self.address = Address(f"{host}:{port}")
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for writer in self._writers:
            writer.transport.abort()
        await asyncio.gather(*(w.wait_closed() for w in self._writers), return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_member, self.to_member = await asyncio.open_connection(
            *parse_address(self._member), ssl=self._tls.client if self._tls else None
        )
        self._writers += [writer, self.to_member]
        back = asyncio.create_task(self._pass_on(from_member, writer, []))
        there = asyncio.create_task(self._pass_on(reader, self.to_member, self.requests))
        self._tasks += [back, there]

    @staticmethod
    async def _pass_on(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seen: list[bytes]
    ) -> None:
        greetings = 2
        while data := await reader.read(1 << 20):
            if greetings:
                greetings -= 1
            else:
                seen.append(data)
            writer.write(data)


async def connect_raw(to: Address) -> RawPeer:
    """Open a raw stream to an endpoint."""
    host, port = parse_address(to)
    _, peer = await asyncio.get_running_loop().create_connection(RawPeer, host, port)
    return peer


async def eventually(condition: Callable[[], bool], within: float = 5.0) -> None:
    """Wait until a condition holds, turning the loop; raise when it does not in time."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within
    while not condition():
        assert loop.time() < deadline, "the condition did not come true in time"
        turn = loop.create_future()
        loop.call_later(0.002, turn.set_result, None)
        await turn
