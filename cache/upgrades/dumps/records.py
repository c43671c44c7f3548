"""The format of a dump file.

    cachegrid dump 1       one line
    records                length of the content (4 bytes, big-endian), its xxh3_64 (8 bytes), the content

Contents are MessagePack arrays: a `DumpHeader`, then `DumpBlock` and `DumpEvicted` records of each partition,
and a `DumpEnd`.
A file may end anywhere if its writer was killed. The structs omit trailing fields that an import can ignore.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, BinaryIO, Final

import msgspec
from xxhash import xxh3_64_digest

from cache.runtime.clock import SystemClock

FIRST_LINE: Final = b"cachegrid dump 1\n"
LENGTH_BYTES: Final = 4
HEAD_BYTES: Final = LENGTH_BYTES + 8
NEVER: Final = -1.0
"""The time to live of an entry that does not expire."""

_NO_DUMP: Final = (errno.ENOENT, errno.EACCES, errno.ELOOP, errno.EISDIR, errno.ENXIO)

_Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class _Array(msgspec.Struct, frozen=True, array_like=True):
    pass


class DumpHeader(_Array, frozen=True, tag=1):
    """The first record. Times to live count from its clocks."""

    cluster: str
    partition_count: int
    boot: str
    """The origin of `monotonic`; empty if it is unknown."""
    monotonic: float
    wall: float
    remembered: float
    """Seconds before the dump for which it has all tombstones."""
    owned: list[int] = []
    """The partitions of which no other host can have later rows."""
    others: list[str] = []
    """The dumps, without their suffix, that the other members may have written at the same stop."""
    awaited: object = None
    footprint: object = None
    version: _Natural = 0
    """The writer's latest version. A database or a lock's holder may have it although no entry does."""
    runs: object = None
    agreed: float = 0.0
    """The time that the members had agreed on."""
    may_be_outlived: bool = False
    """Whether the writer had stalled for longer than a tombstone lasts, perhaps with all others."""
    has_majority: object = None
    span: object = None
    stalled_seconds: float = 0.0
    """The time before the dump in which the writer may have missed deletes."""

    def age(self) -> float:
        """Return the seconds since the dump was written. Within one boot, no wall clock has a say."""
        if self.boot and self.boot == _clock_origin():
            return max(SystemClock.monotonic() - self.monotonic, 0.0)
        now = SystemClock.wall()
        was_ahead = now < self.wall and now - self.agreed < self.wall - now
        return max(now - (self.agreed if was_ahead else self.wall), 0.0)


class DumpBlock(_Array, frozen=True, tag=2):
    """Rows of one partition, as columns. The greater (version, origin) of a key wins."""

    partition: int
    maps: list[str]
    counts: list[_Natural]
    """The number of consecutive rows that belong to each of `maps`."""
    keys: list[bytes]
    values: list[bytes | None]
    """None for a tombstone."""
    versions: list[_Natural]
    origins: list[_Natural]
    """One for each row, or one for all."""
    ttls: list[float]
    """Seconds left or `NEVER`; one for each row, or one for all."""

    def __post_init__(self) -> None:
        count = len(self.keys)
        if not (
            count == sum(self.counts) == len(self.values) == len(self.versions)
            and {len(self.origins), len(self.ttls)} <= {1, count}
            and len(self.maps) == len(self.counts)
        ):
            raise ValueError("columns of different lengths")


class Evictions(_Array, frozen=True):
    """The writer has evicted the values of a map up to `version`, except those in `kept`."""

    map: str
    version: _Natural
    part: int
    part_count: Annotated[int, msgspec.Meta(ge=1)]
    """The record covers the keys whose hash modulo `part_count` is `part`."""
    kept: frozenset[int]
    """Hashes of keys. That of a value that was loaded from a database also covers its version."""


class DumpEvicted(_Array, frozen=True, tag=4):
    """Evictions in one partition."""

    partition: int
    evictions: Evictions


class DumpEnd(_Array, frozen=True, tag=3):
    """The last record of a complete dump."""


Record = DumpHeader | DumpBlock | DumpEvicted | DumpEnd


def open_dump(path: Path) -> BinaryIO | None:
    """Open a file at its first record; return None unless it is a dump of format 1 that this user owns."""
    try:
        # Without O_NONBLOCK, a FIFO with the name of a dump would block.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError as error:
        if error.errno in _NO_DUMP:
            return None
        raise
    status = os.fstat(descriptor)
    if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid():
        os.close(descriptor)
        return None
    file = os.fdopen(descriptor, "rb")
    with suppress(OSError):
        if file.read(len(FIRST_LINE)) == FIRST_LINE:
            return file
    file.close()
    return None


def header_of(path: Path) -> DumpHeader | None:
    """Return the header of a dump, or None if it has none."""
    if (file := open_dump(path)) is None:
        return None
    with file:
        return header if isinstance(header := read_record(file), DumpHeader) else None


def is_torn(path: Path) -> bool:
    """Return whether a dump lacks its header or its end, or is damaged in between."""
    if (file := open_dump(path)) is None:
        return True
    with file:
        if not isinstance(read_record(file), DumpHeader):
            return True
        return any(record is None for _, record in body_of(file))


def body_of(file: BinaryIO) -> Iterator[tuple[int, DumpBlock | DumpEvicted | None]]:
    """Yield the records after the header, each with its offset. None ends a dump that is torn there."""
    while True:
        offset, record = file.tell(), read_record(file)
        if not isinstance(record, DumpBlock | DumpEvicted):
            break
        yield offset, record
    if not isinstance(record, DumpEnd):
        yield offset, None


def read_record(file: BinaryIO) -> Record | None:
    """Return the record at the file's position, or None if it is incomplete, damaged or unreadable."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        head = file.read(HEAD_BYTES)
        length = int.from_bytes(head[:LENGTH_BYTES], "big")
        if length <= os.fstat(file.fileno()).st_size - file.tell():
            content = file.read(length)
            if xxh3_64_digest(content) == head[LENGTH_BYTES:]:
                record: Record = _DECODER.decode(content)
                return record
    return None


def _clock_origin() -> str:
    """Return the id of this boot, with the offsets that a container's time namespace may have."""
    boot, offsets = "", []
    with suppress(OSError, ValueError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
        offsets = re.findall(r"-?\d+", Path("/proc/self/timens_offsets").read_text("ascii"))
    return "/".join([boot, *offsets]) if any(map(int, offsets)) else boot


_DECODER: Final = msgspec.msgpack.Decoder(Record)
