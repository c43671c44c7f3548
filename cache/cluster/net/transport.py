"""The transport interface: best-effort packets and reliable ordered streams between addresses.

Real sockets (`sockets.py`) and the simulated network (`cache.testing.sim.network`) implement it. Framing, RPC
and every service run unchanged on both. Streams are ordinary asyncio protocols and transports, so the
interface adds no cost to the data path.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from cache.cluster.ids import Address
from cache.runtime.system import sockets

NO_LINGER: Final = struct.pack("ii", 1, 0)

PacketHandler = Callable[[Address, bytes], None]
"""Called with (source address, payload) for each packet received."""

ProtocolFactory = Callable[[], asyncio.Protocol]
"""Called once per accepted stream; the same contract as `loop.create_server`."""


class Transport(Protocol):
    """The network of one node: packets and streams on one port."""

    has_other_users: bool
    """Whether other users of the machine can reach its loopback addresses. A simulated network has none."""

    async def listen(self, on_packet: PacketHandler, on_stream: ProtocolFactory) -> Address:
        """Bind packets and streams on one port and return the bound address.

        Raises:
            OSError: when the address cannot be bound.
        """
        ...

    def send_packet(self, to: Address, payload: bytes) -> None:
        """Send one packet, best effort: never blocks, never raises for an unreachable peer."""
        ...

    async def connect(self, to: Address, protocol_factory: ProtocolFactory) -> asyncio.Transport:
        """Open a stream to `to`. `protocol_factory` is called only after the peer has accepted it.

        Raises:
            ConnectionRefusedError: nobody listens there (evidence that the process is gone).
            OSError: any other failure. There is no time limit here; the caller sets one.
        """
        ...

    async def close(self) -> None:
        """Stop listening and abort every stream; idempotent."""
        ...


def abort_stream(stream: asyncio.Transport) -> None:
    """Abort a stream that may have closed already."""
    # asyncio raises if `close` had to wait for the buffer, and the stream has closed since.
    with suppress(AttributeError):
        stream.abort()


def reset_stream(stream: asyncio.Transport) -> None:
    """Abort a stream by a TCP reset, which also discards the bytes that the kernel has yet to deliver.

    After a plain `abort`, the kernel retransmits them for minutes, so a request that its caller has long
    given up could still arrive.
    """
    if not stream.is_closing() and (sock := stream.get_extra_info("socket")) is not None:
        # uvloop closes the socket of a cancelled connect without marking the stream, and raises ValueError.
        with suppress(OSError, ValueError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
    abort_stream(stream)


def unacknowledged_bytes(stream: asyncio.BaseTransport) -> int:
    """Return the bytes that the system has yet to deliver for a TCP stream. Only Linux reports them."""
    return sockets.unacknowledged_bytes(stream.get_extra_info("socket"))
