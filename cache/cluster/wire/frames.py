"""Frames of the stream protocol: splits bytes into frames and back, without interpreting the bodies.

    length  4 bytes, big endian: bytes that follow it (9 + body)
    kind    1 byte: one of the constants below
    id      8 bytes, big endian: chosen by the caller, repeated in the reply; 0 for GREETING and ONE_WAY
    body    MessagePack, see `messages.py`; empty for PING, PONG, RELAYED and ECHO

The parser checks a length as soon as its four bytes have arrived, and holds only bytes that it has received.
"""

from __future__ import annotations

import struct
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

    __slots__ = ("_needed", "_pieces", "held_bytes", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.held_bytes = 0
        """The bytes of the incomplete frame."""
        self._pieces = bytearray()
        self._needed = 0

    def feed(self, data: bytes) -> list[Frame]:
        """Take the next bytes of the stream and return the frames that are complete now.

        Linear in the bytes fed, however they are cut: an incomplete frame grows in place.

        Raises:
            RemoteProtocolError: a length is over the limit or under the envelope; the parser is
                of no use afterwards.
        """
        frames: list[Frame] = []
        if self.held_bytes:
            self._pieces += data
            self.held_bytes += len(data)
            if self.held_bytes < self._needed:
                return frames
            data = self._finish(frames)
        offset, size = 0, len(data)
        while size - offset >= HEADER_BYTES:
            length, kind, request_id = HEADER.unpack_from(data, offset)
            end = offset + LENGTH_BYTES + length
            if end > size or not ENVELOPE_BYTES <= length <= self.limit:
                break
            frames.append((kind, request_id, data[offset + HEADER_BYTES : end]))
            offset = end
        if offset < size:
            self._hold(data[offset:])
        return frames

    def clear(self) -> None:
        """Drop the incomplete frame."""
        self._pieces, self.held_bytes = bytearray(), 0

    def _hold(self, rest: bytes) -> None:
        """Keep the beginning of a frame."""
        self._needed = LENGTH_BYTES
        if len(rest) >= LENGTH_BYTES:
            length = int.from_bytes(rest[:LENGTH_BYTES], "big")
            if not ENVELOPE_BYTES <= length <= self.limit:
                raise RemoteProtocolError(
                    f"frame length {length} is outside {ENVELOPE_BYTES}..{self.limit}"
                )
            self._needed = HEADER_BYTES if len(rest) < HEADER_BYTES else LENGTH_BYTES + length
        self._pieces, self.held_bytes = bytearray(rest), len(rest)

    def _finish(self, frames: list[Frame]) -> bytes:
        """Take a held frame's body straight from the buffer; return the bytes still to be cut."""
        view, needed = memoryview(self._pieces), self._needed
        self.clear()
        if needed <= HEADER_BYTES:
            return bytes(view)
        _, kind, request_id = HEADER.unpack_from(view)
        frames.append((kind, request_id, bytes(view[HEADER_BYTES:needed])))
        return bytes(view[needed:])
