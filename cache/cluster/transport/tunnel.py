"""The relay's part of a tunnel: copies bytes between a caller and a member that the caller cannot reach.

The caller names the member in its handshake with the relay. It then makes a second handshake through the
tunnel, so the two ends authenticate each other and every byte. TLS covers each of the two streams separately.
"""

from __future__ import annotations

import asyncio
from typing import Final, cast

from cache.cluster.ids import Address
from cache.cluster.transport.base import Transport
from cache.cluster.transport.connection import Connection
from cache.cluster.transport.link import CONNECT_TIMEOUT

HIGH_WATER: Final = 64 * 1024
"""Unwritten bytes of one stream above which the relay stops reading the other."""


class _End(asyncio.Protocol):
    """The relay's end of one of the two streams."""

    stream: asyncio.Transport
    other: _End

    def __init__(self) -> None:
        self.lost = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast, because event loops need not derive their transports from asyncio's class.
        self.stream = cast("asyncio.Transport", transport)
        self.stream.set_write_buffer_limits(high=HIGH_WATER)

    def data_received(self, data: bytes) -> None:
        if not self.other.stream.is_closing():
            self.other.stream.write(data)

    def pause_writing(self) -> None:
        if not self.other.stream.is_closing():
            self.other.stream.pause_reading()

    def resume_writing(self) -> None:
        if not self.other.stream.is_closing():
            self.other.stream.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()
        if not self.other.stream.is_closing():
            self.other.stream.close()


async def relay(caller: Connection, transport: Transport, to: Address) -> None:
    """Join the paused stream of `caller` with a new stream to `to`, until the caller's stream is closed."""
    assert caller.stream is not None, "the handshake is complete"
    near, far = _End(), _End()
    near.other, far.other = far, near
    near.stream, onward = caller.stream, None
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            onward = await transport.connect(to, lambda: far)
        if not near.stream.is_closing():
            near.connection_made(near.stream)
            near.stream.set_protocol(near)
            near.stream.resume_reading()
            await near.lost.wait()
    except OSError:
        pass  # The caller sees its stream close, and uses another relay.
    finally:
        caller.connection_lost(None)
        if onward is not None:
            onward.abort()
