"""Authenticated streams: tags prove that all bytes after the handshake come from the authenticated peer.

A stream is cut into records:

    length   4 bytes, big endian: bytes of the payload
    tag      16 bytes: keyed BLAKE2b of the lengths and payloads that this side has sent, up to this one
    payload  bytes of frames (`net/frames.py`), cut anywhere

Because a tag covers everything before it, a record that was changed, left out, repeated or moved does not
verify. Each direction of each stream has a key of its own (`Handshake.stream_keys`). Nothing is
encrypted. A large payload enters the tag as its BLAKE3 digest. Pure.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Iterable, Iterator
from typing import Final

from blake3 import blake3

from cache.errors import RemoteProtocolError

LENGTH_BYTES: Final = 4
TAG_BYTES: Final = 16
HEADER: Final = struct.Struct(f">I{TAG_BYTES}s")
HEADER_BYTES: Final = HEADER.size

PAYLOAD_BYTES_MAX: Final = 128 * 1024
"""Largest payload of a record. The receiver must buffer a whole payload before it can verify it."""

LARGE_PAYLOAD_BYTES: Final = 2048
"""Smallest payload that enters the tag as a digest. From this size on, BLAKE3 is faster than BLAKE2b."""


def _hash_record(running: hashlib.blake2b, payload: bytes | memoryview) -> bytes:
    """Add a record to the hash of a stream, and return its tag.

    The length comes first, so that a digest cannot pass for a small payload.
    """
    size = len(payload)
    hashed = payload if size < LARGE_PAYLOAD_BYTES else blake3(payload).digest()
    running.update(size.to_bytes(LENGTH_BYTES) + hashed)
    return running.digest()


class Signer:
    """Creates the records of one direction of a stream.

    Args:
        key: this direction's key, at most 64 bytes.
        outer: wraps these records in records of its own, which a relay verifies and removes.
    """

    __slots__ = ("_hash", "_outer")

    def __init__(self, key: bytes, outer: Signer | None = None) -> None:
        self._outer = outer
        self._hash = hashlib.blake2b(key=key, digest_size=TAG_BYTES)

    def sign(self, payload: bytes | memoryview, /) -> bytes:
        """Return the record header to send before `payload`."""
        header = HEADER.pack(len(payload), _hash_record(self._hash, payload))
        if self._outer is None:
            return header
        return self._outer.sign(header) + header + self._outer.sign(payload)


def sign_large(signer: Signer, pieces: Iterable[bytes]) -> Iterator[bytes | memoryview]:
    """Yield the records of pieces of any size. Large payloads are yielded as views, not copied."""
    for piece in pieces:
        view = memoryview(piece)
        for start in range(0, len(piece), PAYLOAD_BYTES_MAX):
            payload = view[start : start + PAYLOAD_BYTES_MAX]
            yield signer.sign(payload)
            yield payload


class Verifier:
    """Verifies the records of one direction of a stream. Buffers at most one incomplete record.

    Args:
        key: this direction's key.
    """

    __slots__ = ("_hash", "_needed", "_partial")

    def __init__(self, key: bytes) -> None:
        self._hash = hashlib.blake2b(key=key, digest_size=TAG_BYTES)
        self._partial = bytearray()
        self._needed = 0

    def open(self, data: bytes, /) -> bytes:
        """Consume the next bytes of the stream and return the newly verified payloads, joined.

        Raises:
            RemoteProtocolError: a record is forged or malformed. The caller must close the stream.
        """
        view = memoryview(data)
        if partial := self._partial:
            partial += data
            if len(partial) < self._needed:
                return b""
            view, self._partial = memoryview(partial), bytearray()
        payloads: list[memoryview] = []
        start, size, needed = 0, len(view), HEADER_BYTES
        while size - start >= HEADER_BYTES:
            length, tag = HEADER.unpack_from(view, start)
            if not 0 < length <= PAYLOAD_BYTES_MAX:
                raise RemoteProtocolError(f"a record of {length} bytes in an authenticated stream")
            end = start + HEADER_BYTES + length
            if end > size:
                needed = end - start
                break
            payloads.append(payload := view[start + HEADER_BYTES : end])
            if not hmac.compare_digest(tag, _hash_record(self._hash, payload)):
                raise RemoteProtocolError("a record failed authentication")
            start = end
        if start < size:
            self._partial += view[start:]
            self._needed = needed
        return b"".join(payloads)
