"""Real sockets: one port for packets and streams, on both event loops."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import AsyncIterator
from functools import partial

import pytest

from cache.cluster.ids import Address, parse_address
from cache.cluster.net.sockets import SocketTransport, serve
from tests.support.fake_dns import fake_dns
from tests.support.ports import free_port
from tests.unit.cluster.net.support import RawPeer, eventually


class _Side:
    """A listening transport and what arrived at it."""

    def __init__(self, bind: str) -> None:
        self.transport = SocketTransport(Address(bind))
        self.packets: list[tuple[Address, bytes]] = []
        self.streams: list[RawPeer] = []
        self.address = Address("")

    async def listen(self) -> None:
        self.address = await self.transport.listen(
            lambda source, payload: self.packets.append((source, payload)), self._accept
        )

    def _accept(self) -> RawPeer:
        self.streams.append(RawPeer())
        return self.streams[-1]


@pytest.fixture
async def sides() -> AsyncIterator[tuple[_Side, _Side]]:
    pair = (_Side("127.0.0.1:0"), _Side("127.0.0.1:0"))
    for side in pair:
        await side.listen()
    yield pair
    for side in pair:
        await side.transport.close()


async def test_packets_arrive_with_their_source(sides: tuple[_Side, _Side]) -> None:
    """The source address is the sender's listening address, so that it can be answered."""
    first, second = sides

    first.transport.send_packet(second.address, b"hello")
    await eventually(lambda: bool(second.packets))

    assert second.packets == [(first.address, b"hello")]


async def test_packets_go_to_a_remembered_address_without_dns(sides: tuple[_Side, _Side]) -> None:
    first, second = sides
    host, port = parse_address(second.address)
    first.transport._resolver.assume({"b.test": [host]})

    with fake_dns():
        first.transport.send_packet(Address(f"b.test:{port}"), b"hello")
        await eventually(lambda: bool(second.packets))

    assert [(first.address, b"hello")] == second.packets


async def test_waiting_packets_arrive_in_one_iteration_of_the_loop(
    sides: tuple[_Side, _Side],
) -> None:
    """A loop with slow iterations would otherwise read its acknowledgements too late."""
    first, second = sides
    payloads = [b"%d" % number for number in range(20)]

    for (
        payload
    ) in payloads:  # On loopback, a packet is in the receiver's buffer when the call returns.
        first.transport.send_packet(second.address, payload)
    while not second.packets:  # noqa: ASYNC110  # It looks after each iteration.
        await asyncio.sleep(0)

    assert [(first.address, payload) for payload in payloads] == second.packets


async def test_streams_share_the_port_number_of_packets(sides: tuple[_Side, _Side]) -> None:
    """One address names a member, whatever the means."""
    first, second = sides
    peer = RawPeer()

    stream = await first.transport.connect(second.address, lambda: peer)
    stream.write(b"bytes")
    await eventually(lambda: bool(second.streams) and second.streams[0].received == b"bytes")

    second.streams[0].write(b"back")
    await eventually(lambda: peer.received == b"back")


async def test_streams_do_not_wait_to_fill_segments(sides: tuple[_Side, _Side]) -> None:
    """TCP_NODELAY is set at both ends."""
    first, second = sides

    stream = await first.transport.connect(second.address, RawPeer)
    await eventually(lambda: bool(second.streams))

    for end in (stream, second.streams[0].stream):
        assert end is not None
        assert end.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def test_host_name_is_resolved_for_both(sides: tuple[_Side, _Side]) -> None:
    """Addresses may name a host; the loop resolves it without blocking."""
    first, second = sides
    _, port = parse_address(second.address)
    named = Address(f"localhost:{port}")

    first.transport.send_packet(named, b"one")
    first.transport.send_packet(named, b"two")
    await first.transport.connect(named, RawPeer)

    await eventually(lambda: len(second.packets) == 2 and len(second.streams) == 1)


async def test_nobody_listening_is_a_refusal(sides: tuple[_Side, _Side]) -> None:
    """A refused connection is evidence that a process is gone, so it has its own error."""
    first, second = sides
    await second.transport.close()

    with pytest.raises(ConnectionRefusedError):
        await first.transport.connect(second.address, RawPeer)


async def test_packet_to_nobody_is_lost_silently(sides: tuple[_Side, _Side]) -> None:
    """Packets are best effort: no error, and the socket goes on working."""
    first, second = sides

    for nowhere in ("127.0.0.1:1", "[::1]:9", "no-such-host.invalid:5", "127.0.0.1:0"):
        first.transport.send_packet(Address(nowhere), b"x")
    first.transport.send_packet(second.address, b"x" * 100_000)
    first.transport.send_packet(second.address, b"after")

    await eventually(lambda: second.packets == [(first.address, b"after")])


async def test_close_aborts_streams_and_frees_the_port() -> None:
    """After close nothing is open: the same port can be bound again at once."""
    side = _Side("127.0.0.1:0")
    await side.listen()
    peer = RawPeer()
    caller = SocketTransport(Address("127.0.0.1:0"))
    await caller.connect(side.address, lambda: peer)
    await eventually(lambda: bool(side.streams))

    await side.transport.close()
    await side.transport.close()
    await eventually(lambda: peer.lost)

    again = _Side(side.address)
    await again.listen()
    assert again.address == side.address
    await again.transport.close()
    await caller.close()


@pytest.mark.parametrize("turns", range(6))
async def test_a_stream_that_is_just_being_accepted_is_closed_too(turns: int) -> None:
    """However far the event loop has come with it: when `close` returns its socket is closed."""
    side = _Side("127.0.0.1:0")
    await side.listen()
    with socket.socket() as caller:
        caller.connect(parse_address(side.address))
        caller.setblocking(False)
        for _ in range(turns):
            await asyncio.sleep(0)

        await side.transport.close()

        with contextlib.suppress(ConnectionResetError):
            assert b"" == caller.recv(1)


async def test_taken_port_is_an_error(sides: tuple[_Side, _Side]) -> None:
    """A port that was asked for is not silently exchanged for another."""
    taken = SocketTransport(sides[0].address)

    with pytest.raises(OSError, match=f"TCP port in use.*{sides[0].address}"):
        await taken.listen(lambda source, payload: None, asyncio.Protocol)


async def test_a_port_that_is_taken_for_packets_only_is_an_error_too() -> None:
    """The error names protocol and address."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", free_port()))
        address = Address(f"127.0.0.1:{other.getsockname()[1]}")
        transport = SocketTransport(address)

        with pytest.raises(OSError, match=f"UDP port in use.*{address}"):
            await transport.listen(lambda source, payload: None, asyncio.Protocol)

        await transport.close()


async def test_an_address_of_another_host_is_named_with_its_protocol() -> None:
    """The system's own error names neither the setting nor the protocol."""
    transport = SocketTransport(Address("192.0.2.1:7400"))

    with pytest.raises(OSError, match=r"bind=192\.0\.2\.1:7400 \(TCP\): .*address"):
        await transport.listen(lambda source, payload: None, asyncio.Protocol)


async def test_loser_of_a_race_for_a_port_learns_that_it_is_in_use() -> None:
    """Two processes can both bind a port while neither listens. The second to listen must fail."""
    loop = asyncio.get_running_loop()
    loser = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0, start_serving=False)

    with (
        socket.create_server(loser.sockets[0].getsockname()),
        pytest.raises(OSError, match=os.strerror(errno.EADDRINUSE)),
    ):
        await serve(loser)


async def test_closed_transport_opens_nothing(sides: tuple[_Side, _Side]) -> None:
    """Close is final."""
    first, second = sides
    await first.transport.close()

    first.transport.send_packet(second.address, b"x")
    with pytest.raises(OSError, match="closed"):
        await first.transport.connect(second.address, RawPeer)


async def test_ipv6() -> None:
    """An IPv6 address is written in brackets and works for both."""
    side = _Side("[::1]:0")
    try:
        await side.listen()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback")

    side.transport.send_packet(side.address, b"six")
    await side.transport.connect(side.address, RawPeer)
    await eventually(lambda: bool(side.packets) and bool(side.streams))

    assert side.packets == [(side.address, b"six")]
    await side.transport.close()


async def test_close_accepts_a_stream_that_has_flushed_its_buffer_after_its_own_close(
    sides: tuple[_Side, _Side],
) -> None:
    """A transport of asyncio raises `AttributeError` if it is aborted in that state."""
    first, second = sides
    peer = RawPeer()
    stream = await first.transport.connect(second.address, lambda: peer)
    while not stream.get_write_buffer_size():
        stream.write(bytes(1 << 20))
    stream.close()
    await eventually(lambda: peer.lost)

    await first.transport.close()


async def test_the_last_address_of_a_name_is_used_while_dns_is_down(
    sides: tuple[_Side, _Side], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A refusal at that address is no evidence of a death, because the host may have moved."""
    monkeypatch.setattr("cache.cluster.net.sockets.RESOLVED_SECONDS", 0.0)
    monkeypatch.setattr("cache.cluster.net.names.FRESH_SECONDS", 0.0)
    first, second = sides
    named = Address(f"web.test:{parse_address(second.address)[1]}")

    with fake_dns(web=["127.0.0.1"]) as zone:
        for count in (1, 2):
            first.transport.send_packet(named, b"hello")
            await first.transport.connect(named, RawPeer)
            await eventually(partial(lambda wanted: wanted == len(second.packets), count))
            zone.clear()
        await second.transport.close()

        with pytest.raises(OSError, match="nobody listens at its last one"):
            await first.transport.connect(named, RawPeer)
