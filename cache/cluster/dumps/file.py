"""The file of a dump: how it is written, locked and read.

    cachegrid dump 1       a line: what it is, and the version of the format
    records                length of the content (4 bytes, big-endian), its xxh3_64 (8 bytes), the content

Contents are MessagePack arrays: a `Header`, a `Block` for each piece of a partition, and an `End`. A file may
be torn anywhere, because its writer was killed: the records before the tear count.

The suffix of the name and the lock (`flock`) on the file say what becomes of it:

    *.dump-new     it is about to get its name; if it is not locked, its writer was killed
    *.dump         locked: it is being written, or read; not locked: it waits for a reader
    *.dump-read    locked: a member has loaded it, and keeps it for a while; not locked: that member was
                   killed, and it waits for another reader
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from xxhash import xxh3_64_digest

from cache.clock import Clock
from cache.file_locks import HAS_FILE_LOCKS, lock_file

MAGIC: Final = b"cachegrid dump "
"""How dumps of every version begin."""

TOO_OLD: Final = (
    "dumps.too_old path=%s age=%.0f dump_lifetime=%.0f: removed unread; entries that no member has are"
    " lost. Start sooner, or raise dump_lifetime"
)
"""Warning of a dump that is removed for its age."""

FIRST_LINE: Final = MAGIC + b"1\n"
NEW: Final = ".dump-new"
WAITING: Final = ".dump"
READ: Final = ".dump-read"
LENGTH_BYTES: Final = 4
CHECKSUM_BYTES: Final = 8


class _Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base of what is in a file."""


class Header(_Record, frozen=True, tag=1):
    """Whose entries these are, and when they were written."""

    cluster: str
    partition_count: int
    boot: str
    """Names the start of the machine that `monotonic` counts from."""
    monotonic: float
    wall: float
    """The two clocks of the machine. Times to live count from here."""
    remembered: float
    """Seconds before, in which the cluster forgot no delete; infinite if it never forgot one."""
    owned: list[int] = []
    """Partitions of which no other host can have later entries, because the writer owned them."""

    def age(self, boot: str, clock: Clock) -> float:
        """Return the seconds since it was written.

        Unless the machine was started again, the monotonic clock knows them, whatever the wall clock was set
        to.
        """
        if boot == self.boot:
            return max(clock.monotonic() - self.monotonic, 0.0)
        return max(clock.wall() - self.wall, 0.0)


class Block(_Record, frozen=True, tag=2):
    """Entries of one partition, as columns; deletes included."""

    partition: int
    maps: list[str]
    counts: list[int]
    """So many entries are of the first map, so many that follow of the second one."""
    keys: list[bytes]
    values: list[bytes | None]
    hlcs: list[int]
    origins: list[int]
    """One for each entry, or a single one for all."""
    ttls: list[float]
    """Seconds left, -1 for an entry that does not expire; one for each entry, or a single one for all."""
    done: list[tuple[int, str, bytes, bytes | None]] = []
    """Operations of the partition that may be asked for again: id, map, key, result. With its first block."""

    def __post_init__(self) -> None:
        count = len(self.keys)
        is_even = count == sum(self.counts) == len(self.values) == len(self.hlcs)
        singles = {len(self.origins), len(self.ttls)} <= {1, count}
        if not (count and is_even and singles and len(self.maps) == len(self.counts)):
            raise ValueError("columns of different lengths")


class End(_Record, frozen=True, tag=3):
    """The last record: nothing is missing."""

    whole: list[int]
    """Partitions that the writer held completely.

    An empty list means that it handed everything over to other hosts.
    """


_FLAGS: Final = (
    getattr(os, "O_CLOEXEC", 0) | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
)
_READ_FLAGS: Final = os.O_RDONLY | _FLAGS | getattr(os, "O_NONBLOCK", 0)
"""Without O_NONBLOCK, a FIFO with the name of a dump would block the event loop."""
_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(Header | Block | End)


def create(folder: Path, name: str) -> BinaryIO:
    """Return a new file, locked until it is closed. Its readers wait for that.

    Raises:
        OSError: it cannot be made.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = folder / f"{name}{NEW}"
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | _FLAGS
    file = os.fdopen(os.open(draft, flags, 0o600), "wb")
    try:
        lock(file)
        file.write(FIRST_LINE)
        draft.rename(folder / f"{name}{WAITING}")
    except BaseException:
        with suppress(OSError):
            file.close()
        draft.unlink(missing_ok=True)
        raise
    return file


def append(file: BinaryIO, record: Header | Block | End) -> None:
    """Write a record, and hand it to the system, so that it outlives this process."""
    content = _ENCODER.encode(record)
    file.write(len(content).to_bytes(LENGTH_BYTES, "big") + xxh3_64_digest(content))
    file.write(content)
    file.flush()


def claim(path: Path) -> BinaryIO | None:
    """Open and lock a file; None if another process has it, or it is gone.

    Raises:
        OSError: it cannot be read, or another user made it.
    """
    try:
        file = os.fdopen(os.open(path, _READ_FLAGS), "rb")
    except FileNotFoundError:
        return None
    try:
        status = os.fstat(file.fileno())
        if not _is_ours(status):
            raise PermissionError(errno.EPERM, "another user made it")
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "it is no regular file")
        if lock(file) and os.path.samestat(status, path.lstat()):
            return file
    except FileNotFoundError:
        pass
    except BaseException:
        file.close()
        raise
    file.close()
    return None


def _is_ours(status: os.stat_result) -> bool:
    return sys.platform == "win32" or status.st_uid == os.geteuid()


def lock(file: BinaryIO) -> bool:
    """Lock a file until it is closed, where the system can; return whether nobody else has it."""
    return not HAS_FILE_LOCKS or lock_file(file)


def records(file: BinaryIO) -> Iterator[Header | Block | End]:
    """Yield the records of a file up to its end, or to where it is torn; none if it is no dump."""
    if file.read(len(FIRST_LINE)) != FIRST_LINE:
        return
    size = os.fstat(file.fileno()).st_size
    while len(head := file.read(LENGTH_BYTES + CHECKSUM_BYTES)) == LENGTH_BYTES + CHECKSUM_BYTES:
        length = int.from_bytes(head[:LENGTH_BYTES], "big")
        if length > size - file.tell():
            return
        content = file.read(length)
        if xxh3_64_digest(content) != head[LENGTH_BYTES:]:
            return
        try:
            yield _DECODER.decode(content)
        except msgspec.MsgspecError:
            return


def age_of(file: BinaryIO, header: object, boot: str, clock: Clock) -> float:
    """Return the seconds since a file was written; `header` is its first record."""
    if isinstance(header, Header):
        return header.age(boot, clock)
    return clock.wall() - os.fstat(file.fileno()).st_mtime


def is_dump(path: Path, beginning: bytes = MAGIC) -> bool:
    """Return whether a file begins as dumps do, by default also those of other versions."""
    try:
        with os.fdopen(os.open(path, _READ_FLAGS), "rb") as file:
            return file.read(len(beginning)) == beginning
    except OSError:
        return False


def dumps_in(folder: Path) -> list[Path]:
    """Return the dumps of a folder that wait for a reader, or that somebody reads."""
    with suppress(OSError):  # It is not there.
        return [one for one in folder.iterdir() if one.suffix in (WAITING, READ) and is_dump(one)]
    return []
