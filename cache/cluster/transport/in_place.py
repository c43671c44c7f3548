"""Receives large bodies straight from the socket into their final buffer.

Small frames are cheaper to receive as `bytes`, so a stream switches between two protocols. `InPlace` takes
over when a large body begins (`FrameParser.body`), and switches back when other data follows. TLS and
simulated streams never switch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from cache.cluster.wire.frames import OUT_OF_BAND, FrameParser

BETWEEN_BYTES: Final = 512
"""Bytes read at once after a large body: enough for a few headers and small messages. At most this much of
the next large body is copied.
"""


class InPlace(asyncio.BufferedProtocol):
    """Replaces the protocol of a stream while a large body is received.

    Args:
        stream: a plain socket's transport. Its current protocol receives all other data and events.
        parser: the parser that this protocol feeds.
        on_progress: called with the size of each part of a large body that arrives.
    """

    def __init__(
        self, stream: asyncio.Transport, parser: FrameParser, *, on_progress: Callable[[int], None]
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
        """Take over the stream for as long as large bodies follow each other."""
        if not self._active:
            self._active = True
            self._stream.set_protocol(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the unfilled part of the body, or a buffer for the data after it."""
        body = self._parser.body
        if body is None or body.is_complete:
            return memoryview(self._between)
        return body.rest()

    def buffer_updated(self, nbytes: int) -> None:
        """Advance the body, or pass on the data after it.

        A complete out-of-band value stays in the parser until more data arrives. The event loop still holds
        its buffer, so taking it now would copy it, and it is not needed before its message.
        """
        body = self._parser.body
        if body is not None and not body.is_complete:
            is_complete = body.advance(nbytes)
            self._on_progress(nbytes)
            if is_complete and body.kind != OUT_OF_BAND:
                self._protocol.data_received(b"")
            return
        self._protocol.data_received(bytes(memoryview(self._between)[:nbytes]))
        if self._parser.body is None:
            self._active = False
            self._stream.set_protocol(self._protocol)
