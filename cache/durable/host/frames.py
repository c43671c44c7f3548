"""The framing of records in a file to which several processes append. Pure.

    frame  = mark, length, checksum, bytes

Each file has a random mark, so that no data contains it. One `write` appends each frame, and the system
serialises the writes.

* A *torn* frame is left by a process that was killed during its write: another mark or the end of the file
  comes before its length is reached. Its writer never acknowledged it, so readers skip it.
  A full disk tears a frame, too. If the next mark begins with the missing bytes, the frame is valid.
* A *damaged* frame has all its bytes and a wrong checksum. It may have been acknowledged, so it is reported.
"""

from __future__ import annotations

import struct
from typing import Final
from zlib import crc32

MARK_BYTES: Final = 8
_HEAD: Final = struct.Struct(">II")
HEAD_BYTES: Final = MARK_BYTES + _HEAD.size

_SEED: Final = 0x5EED
"""Makes the checksum of an empty record nonzero, so that the zeros left by a power cut are not a frame."""

FRAME_BYTES_MAX: Final = 2 * 1024 * 1024
"""Bytes of one record. A length above this limit is damage."""


def frame(mark: bytes, record: bytes) -> bytes:
    """Return the frame of `record` for the file with `mark`."""
    return mark + _HEAD.pack(len(record), crc32(record, _SEED)) + record


class Frames:
    """An incremental parser that splits a file into records of at most `bytes_max` bytes."""

    def __init__(self, mark: bytes, *, bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._mark = mark
        self._bytes_max = bytes_max
        self._rest = b""
        self._behind = b""
        """The last bytes before `_rest`, in which a mark may begin."""

    def cut(self, data: bytes) -> list[bytes | None]:
        """Parse the next bytes of the file; return the completed records, with None for damaged ones."""
        data, at, found = self._behind + self._rest + data, len(self._behind), list[bytes | None]()
        while len(data) - (at := self._align(data, at)) >= HEAD_BYTES:
            length, checksum = _HEAD.unpack_from(data, at + MARK_BYTES)
            end = at + HEAD_BYTES + length
            is_frame = data.startswith(self._mark, at) and length <= self._bytes_max
            record = data[at + HEAD_BYTES : end]
            if is_frame and len(record) == length and crc32(record, _SEED) == checksum:
                found.append(record)
                at = end
                continue
            next_at = data.find(self._mark, at + 1)
            if is_frame and next_at >= end:
                found.append(None)
                at = end
            elif next_at >= 0:
                at = next_at
            elif is_frame:
                break  # Its rest may still come, or a mark that shows it to be torn.
            else:
                at = len(data) - MARK_BYTES + 1  # The beginning of a mark may be there.
        self._behind, self._rest = data[max(0, at - MARK_BYTES + 1) : at], data[at:]
        return found

    def _align(self, data: bytes, at: int) -> int:
        """Return `at`, or the start of a mark across it: its first bytes completed a torn frame by chance."""
        if data.startswith(self._mark, at):
            return at
        across = data.find(self._mark, max(0, at - MARK_BYTES + 1), at + MARK_BYTES - 1)
        return at if across < 0 else across
