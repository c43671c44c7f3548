"""Frames of the stream protocol: splits bytes into frames and back, without interpreting the bodies.

    length  4 bytes, big endian: bytes that follow it (9 + body)
    kind    1 byte: one of the constants below
    id      8 bytes, big endian: chosen by the caller, repeated in the reply; 0 for GREETING and ONE_WAY
    body    MessagePack, see `messages.py`; empty for PING, PONG, RELAYED and ECHO

The parser checks a length as soon as its four bytes have arrived, and holds only bytes that it has received.
"""

from __future__ import annotations

import struct
from io import BytesIO
from typing import Final

from cache.errors import RemoteProtocolError

GREETING: Final = 1
REQUEST: Final = 2
REPLY: Final = 3
PING: Final = 4
PONG: Final = 5
ONE_WAY: Final = 6
"""A one-way message from the calling side."""
RELAYED: Final = 8
"""A relay's first frame on its onward stream. Everything after it comes from the relay's caller."""
ECHO: Final = 9
"""A frame from the serving side that the caller sends back. It limits the age of the frames behind it."""

HEADER: Final = struct.Struct(">IBQ")
HEADER_BYTES: Final = HEADER.size
LENGTH_BYTES: Final = 4
ENVELOPE_BYTES: Final = HEADER_BYTES - LENGTH_BYTES
"""Header bytes that the length field includes."""

GREETING_BYTES_MAX: Final = 4096
"""Largest length accepted before the handshake is complete."""

Frame = tuple[int, int, bytes]
"""(kind, id, body); a plain tuple because a frame is made for every request."""


def encode_frame(kind: int, request_id: int, body: bytes) -> bytes:
    """Return a whole frame."""
    return HEADER.pack(ENVELOPE_BYTES + len(body), kind, request_id) + body


class FrameParser:
    """Splits a stream of bytes into frames. Buffers at most one incomplete frame.

    Args:
        limit: largest length accepted. Assign to `limit` to change it for later frames.
    """

    __slots__ = ("_body", "_head", "held_bytes", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.clear()

    def clear(self) -> None:
        """Drop the incomplete frame."""
        self.held_bytes = 0
        """The bytes of the incomplete frame."""
        self._head = b""
        self._body = BytesIO()
        """Its header, which may be incomplete, and its body. That grows in place, and leaves uncopied."""

    def feed(self, data: bytes) -> list[Frame]:
        """Take the next bytes of the stream and return the frames that are complete now.

        Raises:
            RemoteProtocolError: a length is over the limit or under the envelope; the parser is
                of no use afterwards.
        """
        frames: list[Frame] = []
        offset = 0
        if self.held_bytes >= HEADER_BYTES:
            length, kind, request_id = HEADER.unpack(self._head)
            offset = LENGTH_BYTES + length - self.held_bytes
            self.held_bytes += self._body.write(memoryview(data)[:offset])
            if offset > len(data):
                return frames
            frames.append((kind, request_id, self._body.getvalue()))
            self.clear()
        elif self.held_bytes:
            data = self._head + data
            self.clear()
        size = len(data)
        while size - offset >= HEADER_BYTES:
            length, kind, request_id = HEADER.unpack_from(data, offset)
            end = offset + LENGTH_BYTES + length
            if end > size or not ENVELOPE_BYTES <= length <= self.limit:
                break
            frames.append((kind, request_id, data[offset + HEADER_BYTES : end]))
            offset = end
        if offset < size:
            self._hold(memoryview(data)[offset:])
        return frames

    def _hold(self, rest: memoryview) -> None:
        """Keep the beginning of a frame."""
        length = int.from_bytes(rest[:LENGTH_BYTES], "big")
        if len(rest) >= LENGTH_BYTES and not ENVELOPE_BYTES <= length <= self.limit:
            raise RemoteProtocolError(
                f"frame length {length} is outside {ENVELOPE_BYTES}..{self.limit}"
            )
        self._head, self.held_bytes = bytes(rest[:HEADER_BYTES]), len(rest)
        self._body.write(rest[HEADER_BYTES:])
