"""The transport interface: best-effort packets and reliable ordered streams between addresses.

Real sockets (`sockets.py`) and the simulated network (`cache.testing.sim.network`) implement it. Framing, RPC
and every service run unchanged on both. Streams are ordinary asyncio protocols and transports, so the
interface adds no cost to the data path.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from cache.cluster.ids import Address

PacketHandler = Callable[[Address, bytes], None]
"""Called with (source address, payload) for each packet received."""

ProtocolFactory = Callable[[], asyncio.Protocol]
"""Called once per accepted stream; the same contract as `loop.create_server`."""


class StreamPaths(Protocol):
    """Unix sockets on which members of this host accept streams, besides their addresses."""

    def own(self) -> str | None:
        """Return the path to listen on, or None for none."""
        ...

    def of(self, address: Address) -> str | None:
        """Return the path on which the member at `address` listens, or None when it has none here."""
        ...


class Transport(Protocol):
    """The network of one node: packets and streams on one port."""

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
        """Open a stream to `to`.

        Raises:
            ConnectionRefusedError: nobody listens there (evidence that the process is gone).
            OSError: any other failure. There is no time limit here; the caller sets one.
        """
        ...

    async def close(self) -> None:
        """Stop listening and abort every stream; idempotent."""
        ...
