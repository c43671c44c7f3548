"""Receiving large bodies where they stay: straight from the socket, without pieces to put together.

Small frames are received as pieces of bytes, which costs less for them. So a stream has two protocols: its
connection, and this one, which takes over when a large body has begun (`FrameParser.body`) and gives the
stream back when something else comes. Streams that are no plain sockets (TLS, simulated) always bring pieces.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from cache.cluster.wire.frames import DETACHED, FrameParser

BETWEEN_BYTES: Final = 512
"""Read at once between two large bodies: what stands there is a header or two, and small messages. Of the
next large body no more than that is copied."""


class InPlace(asyncio.BufferedProtocol):
    """Replaces the protocol of a stream while a large body is received.

    Args:
        stream: a plain socket's transport. Its current protocol receives all other data and events.
        parser: the parser that this protocol feeds.
        on_progress: called whenever a part of a large body has arrived.
    """

    def __init__(
        self, stream: asyncio.Transport, parser: FrameParser, *, on_progress: Callable[[], None]
    ) -> None:
        protocol = stream.get_protocol()
        assert isinstance(protocol, asyncio.Protocol), "streams carry bytes"
        self._protocol = protocol
        self._on_progress = on_progress
        self._parser = parser
        self._stream = stream
        self._between = bytearray(BETWEEN_BYTES)
        self._active = False
        self.eof_received = protocol.eof_received  # type: ignore[method-assign]  # no detour
        self.connection_lost = protocol.connection_lost  # type: ignore[method-assign]
        self.pause_writing = protocol.pause_writing  # type: ignore[method-assign]
        self.resume_writing = protocol.resume_writing  # type: ignore[method-assign]

    def begin(self) -> None:
        """Take over, until what comes next is no large body."""
        if not self._active:
            self._active = True
            self._stream.set_protocol(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the rest of the body, or room for what comes after it."""
        body = self._parser.body
        if body is None or body.is_complete:
            return memoryview(self._between)
        return body.rest()

    def buffer_updated(self, nbytes: int) -> None:
        """Go on with the body, or see what comes after it.

        A detached value is left with the parser until then: the event loop holds its memory while this
        runs, and it would have to be copied. Nothing happens before its message comes anyway.
        """
        body = self._parser.body
        if body is not None and not body.is_complete:
            self._on_progress()
            if body.advance(nbytes) and body.kind != DETACHED:
                self._protocol.data_received(b"")
            return
        self._protocol.data_received(bytes(memoryview(self._between)[:nbytes]))
        if self._parser.body is None:
            self._active = False
            self._stream.set_protocol(self._protocol)
