"""Frames of the stream protocol: splits bytes into frames and back, without interpreting the bodies.

    length  4 bytes, big endian: bytes that follow it (9 + body)
    kind    1 byte: one of the constants below
    id      8 bytes, big endian: chosen by the caller, repeated in the reply; 0 for GREETING and ONE_WAY
    body    MessagePack, see `messages.py`; raw for OUT_OF_BAND; empty for PING, PONG, RELAYED and ECHO

The parser checks a length as soon as its four bytes have arrived, before it allocates anything. For a large
body it allocates at most `FIRST_BUFFER_BYTES`, or twice the bytes received so far.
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
OUT_OF_BAND: Final = 7
"""An out-of-band value of the next message, see `out_of_band.py`. The id is the value's index."""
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

LARGE_BODY_BYTES: Final = 64 * 1024
"""Size from which a body that arrives in pieces is assembled in its final buffer."""

FIRST_BUFFER_BYTES: Final = 2 * 1024 * 1024
"""Maximum bytes allocated for a large body before any of it has arrived."""

Frame = tuple[int, int, bytes]
"""(kind, id, body); a plain tuple because a frame is made for every request."""


def encode_header(kind: int, request_id: int, body_bytes: int) -> bytes:
    """Return the header of a frame whose body has `body_bytes` bytes."""
    return HEADER.pack(ENVELOPE_BYTES + body_bytes, kind, request_id)


def encode_frame(kind: int, request_id: int, body: bytes) -> bytes:
    """Return a whole frame."""
    return HEADER.pack(ENVELOPE_BYTES + len(body), kind, request_id) + body


class Body:
    """A large body that is being received, in memory that becomes the `bytes` of its frame."""

    __slots__ = ("_size", "_store", "capacity", "id", "kind", "received")

    def __init__(self, kind: int, request_id: int, size: int) -> None:
        self.kind = kind
        self.id = request_id
        self.received = 0
        self.capacity = min(size, FIRST_BUFFER_BYTES)
        """Bytes allocated so far."""
        self._size = size
        self._store = BytesIO(bytes(self.capacity))

    @property
    def is_complete(self) -> bool:
        """Whether the whole body has arrived."""
        return self.received == self._size

    def advance(self, count: int) -> bool:
        """Record that `count` bytes were written to `rest()`. Return whether the body is complete."""
        self.received += count
        return self.received == self._size

    def rest(self) -> memoryview:
        """Return the buffer for the next bytes. Call `advance` after writing to it.

        The buffer is empty only if the body is complete. The next call invalidates it.
        """
        if self.received == self.capacity < self._size:
            self.capacity = min(2 * self.capacity, self._size)
            larger = BytesIO(bytes(self.capacity))
            larger.getbuffer()[: self.received] = self._store.getbuffer()
            self._store = larger
        return self._store.getbuffer()[self.received :]

    def fill(self, data: bytes | memoryview) -> int:
        """Copy bytes of the stream into the body; return how many of them belong to it."""
        begun_at = self.received
        view = memoryview(data)
        while view and not self.is_complete:
            rest = self.rest()
            count = min(len(rest), len(view))
            rest[:count] = view[:count]
            self.received += count
            view = view[count:]
        return self.received - begun_at

    def frame(self) -> Frame:
        """Return the frame of a complete body. It is copied only if a view from `rest` is still held."""
        return self.kind, self.id, self._store.getvalue()


class FrameParser:
    """Splits a stream of bytes into frames. Buffers at most one incomplete frame.

    Args:
        limit: largest length accepted. Assign to `limit` to change it for later frames.

    `body` is the large body being received, or None. Pass its bytes to `feed`, or write them to
    `body.rest()`. In the second case the next `feed`, even of no bytes, returns the completed frame.
    """

    __slots__ = ("_needed", "_partial", "body", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.body: Body | None = None
        self._partial = bytearray()
        self._needed = 0

    @property
    def held_bytes(self) -> int:
        """Bytes allocated for the incomplete frame."""
        return len(self._partial) + (0 if self.body is None else self.body.capacity)

    def feed(self, data: bytes) -> list[Frame]:
        """Take the next bytes of the stream and return the frames that are complete now.

        Linear in the bytes fed, however they are cut: an incomplete frame grows in place.

        Raises:
            RemoteProtocolError: a length is over the limit or under the envelope; the parser is
                of no use afterwards.
        """
        frames: list[Frame] = []
        if self.body is not None:
            taken = self.body.fill(data)
            if not self.body.is_complete:
                return frames
            frames.append(self.body.frame())
            self.body = None
            data = data[taken:]
        elif self._partial:
            self._partial += data
            if len(self._partial) < self._needed:
                return frames
            data = self._finish_partial(frames)
        offset, size = 0, len(data)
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
        self._needed = LENGTH_BYTES
        if len(rest) >= LENGTH_BYTES:
            length = int.from_bytes(rest[:LENGTH_BYTES], "big")
            if not ENVELOPE_BYTES <= length <= self.limit:
                raise RemoteProtocolError(
                    f"frame length {length} is outside {ENVELOPE_BYTES}..{self.limit}"
                )
            self._needed = HEADER_BYTES if len(rest) < HEADER_BYTES else LENGTH_BYTES + length
            if len(rest) >= HEADER_BYTES and length >= LARGE_BODY_BYTES:
                _, kind, request_id = HEADER.unpack_from(rest)
                self.body = Body(kind, request_id, length - ENVELOPE_BYTES)
                self.body.fill(rest[HEADER_BYTES:])
                return
        self._partial += rest

    def _finish_partial(self, frames: list[Frame]) -> bytes:
        """Take a held frame's body straight from the buffer; return the bytes still to be cut."""
        partial, needed = self._partial, self._needed
        self._partial = bytearray()
        if needed <= HEADER_BYTES:
            return bytes(partial)
        _, kind, request_id = HEADER.unpack_from(partial)
        view = memoryview(partial)
        frames.append((kind, request_id, bytes(view[HEADER_BYTES:needed])))
        return bytes(view[needed:])
