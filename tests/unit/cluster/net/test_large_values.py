"""Large values between endpoints: bounded and atomic. On both loops."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trustme

from cache.cluster.config import TlsConfig
from cache.cluster.net import frames
from cache.cluster.net.connection import JOIN_BYTES_MAX, Connection, write_apart
from cache.cluster.net.frames import HEADER, HEADER_BYTES, encode_frame
from cache.cluster.net.handshake import StreamSide
from cache.cluster.net.link import Link
from cache.cluster.net.messages import Done, encode_message
from cache.cluster.replication.call_messages import Read, ReadValues, RunOperations
from cache.errors import CodecError, ConnectionLostError
from tests.unit.cluster.net.support import (
    GET,
    Endpoint,
    Endpoints,
    RawPeer,
    eventually,
    put,
    value_of,
)
from tests.unit.cluster.net.test_link import RawServer

MIB = 1024 * 1024
SMALL_FRAMES: dict[str, Any] = {  # Any: as LimitsConfig takes them
    "frame_bytes_max": 2 * MIB,
    "value_bytes_max": MIB,
    "key_bytes_max": 1024,
}
LARGE = bytes(range(251)) * (MIB // 251)
SET = put(LARGE)


class Kept:
    """Handlers that keep the values they are given, and give them back."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.values: list[bytes | None] = []
        endpoint.rpc.register(RunOperations, self._set)
        endpoint.rpc.register(Read, lambda request, peer: ReadValues([self.values[-1]]))

    def _set(self, request: RunOperations, peer: object) -> Done:
        self.values.append(value_of(request))
        return Done()


@pytest.fixture
def tls(tmp_path: Path) -> TlsConfig:
    authority = trustme.CA()
    leaf = authority.issue_cert("127.0.0.1")
    leaf.private_key_pem.write_to_path(tmp_path / "key.pem")
    leaf.cert_chain_pems[0].write_to_path(tmp_path / "cert.pem")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    return TlsConfig(
        certificate=tmp_path / "cert.pem", key=str(tmp_path / "key.pem"), ca=tmp_path / "ca.pem"
    )


@pytest.fixture
async def raw() -> AsyncIterator[RawServer]:
    server = RawServer()
    await server.start()
    yield server
    await server.close()


async def _greeted(endpoints: Endpoints, server: Endpoint) -> tuple[RawPeer, Connection]:
    """Return a client that speaks raw bytes, and the server's end of its stream."""
    peer = await endpoints.connect_raw(server.address)
    await peer.greet(StreamSide.INITIATOR)
    (connection,) = server.rpc._inbound
    return peer, connection


def _has_received(link: Link, size: int) -> bool:
    """Return whether so much of the body has come, or all of it and its message."""
    return not link._pending or link._parser.held_bytes >= size


# -- values pass ---------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [JOIN_BYTES_MAX - 1, JOIN_BYTES_MAX, MIB, 5 * MIB + 1])
async def test_values_of_any_size_pass_both_ways(endpoints: Endpoints, size: int) -> None:
    """Encoded whole, detached, and larger than what is set aside for a body at first."""
    caller, server = await endpoints.member(), await endpoints.member()
    kept = Kept(server)
    value = b"\x01" + LARGE * (size // len(LARGE)) + LARGE[: size % len(LARGE)]

    for _ in range(3):
        await caller.rpc.call(server.address, put(value), timeout=10)
        assert await caller.rpc.call(server.address, GET, timeout=10) == ReadValues([value])

    assert kept.values == [value] * 3


async def test_many_large_calls_at_once_are_each_answered(endpoints: Endpoints) -> None:
    """Small ones between them keep their order, whatever protocol the stream has meanwhile."""
    caller, server = await endpoints.member(), await endpoints.member()
    kept = Kept(server)
    sizes = [100, MIB, 200, JOIN_BYTES_MAX, 50_000, 3 * MIB, 300, 400]

    requests = [put(bytes([n]) * size) for n, size in enumerate(sizes)]
    await asyncio.gather(*(caller.rpc.call(server.address, r, timeout=10) for r in requests))

    assert [value_of(request) for request in requests] == kept.values


async def test_a_call_made_while_connecting_keeps_its_value(endpoints: Endpoints) -> None:
    """It waits for the handshake with its detached value, and its bytes are given back."""
    caller, server = await endpoints.member(), await endpoints.member()
    kept = Kept(server)

    calls = [caller.rpc.call(server.address, SET, timeout=10) for _ in range(2)]
    link = caller.rpc._links[server.address]
    waiting = link._unsent_bytes
    await asyncio.gather(*calls)

    assert 2 * len(LARGE) < waiting < 2 * len(LARGE) + 200
    assert link._unsent_bytes == 0
    assert kept.values == [LARGE, LARGE]


async def test_a_call_that_times_out_while_connecting_gives_its_bytes_back(
    endpoints: Endpoints,
) -> None:
    """Those of the detached value, too."""
    caller, server = await endpoints.member(), await endpoints.member()
    call = caller.rpc.call(server.address, SET, timeout=1)
    link = caller.rpc._links[server.address]

    link.sweep(caller.clock.monotonic() + 2)

    assert call.exception() is not None
    assert link._unsent_bytes == 0


# -- in place ------------------------------------------------------------------------------------


# -- failures ------------------------------------------------------------------------------------


@pytest.mark.parametrize("sent", [13, 100_000, len(LARGE) + 12, len(LARGE) + 13])
async def test_a_stream_cut_inside_a_large_body_sets_nothing(
    endpoints: Endpoints, sent: int
) -> None:
    server = await endpoints.member()
    kept = Kept(server)
    peer, connection = await _greeted(endpoints, server)
    assert peer.stream is not None

    peer.write(encode_frame(frames.REQUEST, 1, encode_message(SET))[:sent])
    await eventually(lambda: connection._parser.held_bytes > 0)
    peer.stream.close()
    await eventually(lambda: connection.ended)

    assert kept.values == []
    assert connection._parser.held_bytes == 0
    assert not server.rpc._inbound


async def test_a_call_whose_large_reply_is_cut_is_lost(
    endpoints: Endpoints, raw: RawServer
) -> None:
    """Sent, outcome unknown, as for any reply."""
    caller = await endpoints.member()
    call = caller.rpc.call(raw.address, GET, timeout=60)
    peer = await raw.greeted()
    await eventually(lambda: len(peer.frames()) == 3)
    assert peer.stream is not None
    link = caller.rpc._links[raw.address]

    peer.write(HEADER.pack(MIB, frames.REPLY, 1) + bytes(1000))
    await eventually(lambda: link._parser.held_bytes > 0)
    peer.stream.abort()

    with pytest.raises(ConnectionLostError):
        await call


async def test_a_large_reply_on_its_way_is_a_sign_of_life(
    endpoints: Endpoints, raw: RawServer
) -> None:
    """A slow line takes longer for it than the silence after which a link is given up."""
    caller = await endpoints.member()
    call = caller.rpc.call(raw.address, GET, timeout=600)
    peer = await raw.greeted()
    await eventually(lambda: len(peer.frames()) == 3)
    link = caller.rpc._links[raw.address]
    sent = encode_frame(frames.REPLY, 1, encode_message(ReadValues([LARGE])))

    for start in range(0, len(sent), 200_000):
        piece = sent[start : start + 200_000]
        peer.write(piece)
        await eventually(partial(_has_received, link, start + len(piece)))
        caller.clock.pushed += 4.0
        link.sweep(caller.clock.monotonic())

    assert await call == ReadValues([LARGE])
    assert caller.count("links_silent") == 0


async def test_a_header_that_is_followed_by_nothing_costs_little(endpoints: Endpoints) -> None:
    """It announces 79 MiB."""
    server = await endpoints.member()
    peer, connection = await _greeted(endpoints, server)
    assert peer.stream is not None

    peer.write(HEADER.pack(79 * MIB, frames.REQUEST, 1))
    await eventually(lambda: connection._parser.held_bytes > 0)
    held = connection._parser.held_bytes
    peer.stream.abort()
    await eventually(lambda: connection.ended)

    assert held == HEADER_BYTES
    assert connection._parser.held_bytes == 0


async def test_a_stranger_has_no_large_body(endpoints: Endpoints) -> None:
    """Before the handshake any length above 4 KiB ends the stream, and nothing is set aside."""
    server = await endpoints.member()
    stranger = await endpoints.connect_raw(server.address)

    stranger.write(HEADER.pack(MIB, frames.GREETING, 0))
    await eventually(lambda: stranger.lost)

    assert server.count("malformed") == 1


# -- TLS -----------------------------------------------------------------------------------------


async def test_values_pass_encrypted(endpoints: Endpoints, tls: TlsConfig) -> None:
    """TLS brings pieces: they are put together in one place, and the stream keeps its protocol."""
    caller, server = await endpoints.member(tls=tls), await endpoints.member(tls=tls)
    kept = Kept(server)

    for _ in range(2):
        await caller.rpc.call(server.address, SET, timeout=10)
        assert await caller.rpc.call(server.address, GET, timeout=10) == ReadValues([LARGE])

    assert kept.values == [LARGE, LARGE]
    assert server.count("malformed") == 0


# -- limits --------------------------------------------------------------------------------------


@pytest.mark.parametrize("turn", range(2))
async def test_a_request_over_the_frame_limit_is_refused(endpoints: Endpoints, turn: int) -> None:
    caller, server = await endpoints.member(SMALL_FRAMES), await endpoints.member(SMALL_FRAMES)
    kept = Kept(server)
    request = put(LARGE * 3)
    for _ in range(turn):
        await caller.rpc.call(server.address, SET, timeout=10)

    with pytest.raises(CodecError, match="frame_bytes_max"):
        await caller.rpc.call(server.address, request, timeout=10)

    assert kept.values == [LARGE] * turn


async def test_a_reply_over_the_frame_limit_fails_its_call_alone(endpoints: Endpoints) -> None:
    """The caller gets an error, and the next call succeeds."""
    caller, server = await endpoints.member(SMALL_FRAMES), await endpoints.member(SMALL_FRAMES)
    kept = Kept(server)
    kept.values = [LARGE * 3]

    with pytest.raises(Exception, match="frame_bytes_max"):
        await caller.rpc.call(server.address, GET, timeout=10)
    kept.values = [LARGE]

    assert await caller.rpc.call(server.address, GET, timeout=10) == ReadValues([LARGE])


class Unpausing(asyncio.Transport):
    """Pauses its writer as asyncio's sockets of Python 3.13.0 do: not in `writelines`."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[Any] = []  # Any: buffers, as in asyncio
        self.limits = (1000, 4000)
        self.is_paused = False

    def writelines(self, list_of_data: Iterable[Any]) -> None:  # Any: as above
        self.written += list_of_data

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self.limits

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert (low, high) == self.limits
        self.is_paused = sum(map(len, self.written)) > self.limits[1]

    def is_closing(self) -> bool:
        return False


def test_large_pieces_pause_the_writer_on_every_python() -> None:
    """CVE-2024-12254: else a peer that reads nothing makes memory grow without limit."""
    stream = Unpausing()

    write_apart(stream, [b"header", LARGE])

    assert stream.written == [b"header", LARGE]
    assert stream.is_paused
