"""The relay's part of a tunnel: copies bytes between a caller and a member that the caller cannot reach.

The caller names the member in its handshake with the relay. It then makes a second handshake through the
tunnel, so the two ends authenticate each other and every byte. TLS covers each of the two streams separately.

The onward stream carries the relay's certificate. Two rules keep others from borrowing it:

1. The relay passes on only bytes that the caller has tagged for it, if the cluster has a secret.
2. The relay begins the onward stream with a RELAYED frame, so the member never treats it as private.
"""

from __future__ import annotations

import asyncio
from typing import Final, cast

from cache.cluster.ids import Address
from cache.cluster.net import frames
from cache.cluster.net.connection import Connection
from cache.cluster.net.link import CONNECT_TIMEOUT
from cache.cluster.net.signing import Verifier
from cache.cluster.net.transport import Transport, abort_stream, reset_stream
from cache.errors import RemoteProtocolError
from cache.runtime.asyncio_cleanup import time_limit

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
        if data and not self.other.stream.is_closing():
            self.other.stream.write(data)

    def pause_writing(self) -> None:
        if not self.other.stream.is_closing():
            self.other.stream.pause_reading()

    def resume_writing(self) -> None:
        if not self.other.stream.is_closing():
            self.other.stream.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set()
        if exc is not None:
            reset_stream(self.other.stream)
        elif not self.other.stream.is_closing():
            self.other.stream.close()


class _SignedEnd(_End):
    """The relay's end of the caller's stream in a cluster with a secret."""

    def __init__(self, caller: Connection, key: bytes) -> None:
        super().__init__()
        self._caller = caller
        self._verifier = Verifier(key)

    def data_received(self, data: bytes) -> None:
        try:
            super().data_received(self._verifier.open(data))
        except RemoteProtocolError as error:
            self._caller.break_off(error)


async def relay(
    caller: Connection, transport: Transport, to: Address, *, key: bytes | None
) -> None:
    """Join the paused stream of `caller` with a new stream to `to`, until the caller's stream is closed."""
    assert caller.stream is not None, "the handshake is complete"
    near = _End() if key is None else _SignedEnd(caller, key)
    far = _End()
    near.other, far.other = far, near
    near.stream, onward = caller.stream, None
    try:
        async with time_limit(CONNECT_TIMEOUT):
            onward = await transport.connect(to, lambda: far)
        if not near.stream.is_closing() and not onward.is_closing():
            onward.write(frames.encode_frame(frames.RELAYED, 0, b""))
            near.connection_made(near.stream)
            near.stream.set_protocol(near)
            near.stream.resume_reading()
            await near.lost.wait()
    except OSError:
        pass  # The caller sees its stream close, and uses another relay.
    finally:
        caller.connection_lost(None)
        if onward is not None:
            abort_stream(onward)
