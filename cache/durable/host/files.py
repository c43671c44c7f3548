"""The two kinds of files of the journal. All functions block.

    <n>.log    a random mark, then frames: the format, and the entries of all processes up to the first end
    <n>.base   the records after `<n>.log`: a section for each shard, an index, its length and its checksum

A file gets its name only when it is complete and flushed. If two processes create it, the first one wins.
"""

from __future__ import annotations

import errno
import os
import secrets
import struct
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn
from zlib import crc32

import msgspec

from cache.durable.grants import Grant
from cache.durable.host.entries import JournalEntry
from cache.durable.host.frames import MARK_BYTES, Frames, frame
from cache.errors import CorruptStorageError, StorageMismatchError
from cache.folders import sync_data, sync_folder

FORMAT: Final = b"cachegrid journal 1"
DRAFT: Final = ".new"
ENTRY_BYTES_MAX: Final = 2**31 - 4096
"""The most that Linux writes in one call."""

READ_BYTES: Final = 64 * 1024 * 1024
"""Bytes of one read of a log. A log grows as large as the base, and Linux reads under 2 GiB in one call."""

_TRAILER: Final = struct.Struct(">II")
_ENTRIES: Final = msgspec.msgpack.Decoder(JournalEntry)
_SECTIONS: Final = msgspec.msgpack.Decoder(dict[bytes, bytes])
_INDEXES: Final = msgspec.msgpack.Decoder(tuple[dict[int, Grant], dict[int, tuple[int, int, int]]])

OnDamage = Callable[[Path, str], None]
"""Receives a file and its damage. If it returns, the reader continues without the damaged part."""


def raise_damage(path: Path, damage: str) -> NoReturn:
    """Raise the error for a damaged file."""
    raise CorruptStorageError(
        f"{path} is damaged: {damage}. Stop all workers. Then restore the folder, or continue without"
        " the damaged part with `cache runs salvage`",
        str(path),
    )


def publish(path: Path, parts: Iterable[bytes]) -> None:
    """Create a file atomically and durably, unless it exists."""
    draft = path.with_name(secrets.token_hex(8) + DRAFT)
    try:
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.writelines(parts)
            file.flush()
            sync_data(file.fileno())
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        draft.unlink(missing_ok=True)
    sync_folder(path.parent)


def create_log(path: Path) -> None:
    """Create an empty log, unless it exists."""
    mark = secrets.token_bytes(MARK_BYTES)
    publish(path, (mark, frame(mark, FORMAT)))


class LogFile:
    """One log, read from its beginning.

    Unreadable frames are skipped, because a kill or a power cut leaves such frames unacknowledged. A later
    entry reveals the loss of a flushed one by its checksum.
    """

    def __init__(self, path: Path, on_damage: OnDamage = raise_damage) -> None:
        self.path = path
        self.read_bytes = 0
        self.has_ended = False
        self._on_damage = on_damage
        self._checksums = array("L", [0])
        """The checksum of the first n entries, for each n."""
        self._file = os.open(path, os.O_RDWR | os.O_APPEND)
        try:
            self._mark = os.pread(self._file, MARK_BYTES, 0).ljust(MARK_BYTES, b"\0")
            self._check_format()
            self._frames = Frames(self._mark, bytes_max=ENTRY_BYTES_MAX)
        except BaseException:
            self.close()
            raise

    def _check_format(self) -> None:
        self.read_bytes = MARK_BYTES + len(frame(self._mark, FORMAT))
        first = os.pread(self._file, self.read_bytes - MARK_BYTES, MARK_BYTES)
        found = Frames(self._mark).cut(first)
        if not found or found[0] is None:
            self._on_damage(self.path, "its beginning cannot be read")
            # No entry is found without the mark. The first two frames begin with copies of it.
            copy = os.pread(self._file, MARK_BYTES, self.read_bytes)
            if any(copy) and copy == first[:MARK_BYTES]:
                self._mark = copy
        elif found[0] != FORMAT:
            raise StorageMismatchError(f"{self.path} needs a newer version of this library")

    def append(self, entry: JournalEntry) -> None:
        """Append an entry with one write, which the system does not interleave with others.

        Raises:
            OSError: the entry is incomplete. It may still count, if the next frame completes it.
        """
        data = frame(self._mark, msgspec.msgpack.encode(entry))
        if os.write(self._file, data) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def flush(self) -> None:
        """Flush the appends of all processes."""
        sync_data(self._file)

    def receipt(self) -> tuple[int, int]:
        """Return the number and the checksum of the entries that `read` has yielded."""
        return len(self._checksums) - 1, self._checksums[-1]

    def read(self) -> Iterator[JournalEntry]:
        """Yield the new entries, up to the first end."""
        status = os.fstat(self._file)
        if status.st_size < self.read_bytes:
            self._on_damage(self.path, "it was truncated")
        for record in self._records(status.st_size):
            entry = _ENTRIES.decode(record)
            count = entry.flushed_count
            if count >= len(self._checksums) or self._checksums[count] != entry.flushed_checksum:
                self._on_damage(self.path, "a flushed entry cannot be read")
            self._checksums.append(crc32(record, self._checksums[-1]))
            self.has_ended = entry.is_end
            yield entry
            if self.has_ended:
                return
        if not status.st_nlink and self.read_bytes == status.st_size:
            self._on_damage(self.path, "it was removed while in use")

    def _records(self, end: int) -> Iterator[bytes]:
        while (left := end - self.read_bytes) > 0 and (
            data := os.pread(self._file, min(left, READ_BYTES), self.read_bytes)
        ):
            self.read_bytes += len(data)
            yield from filter(None, self._frames.cut(data))

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


class BaseFile:
    """One base, whose shards are read separately. Without a path it is empty.

    If `on_damage` returns, the base `older` stands in for the damaged part.
    """

    def __init__(
        self, path: Path | None, on_damage: OnDamage = raise_damage, *, older: Path | None = None
    ) -> None:
        self.grants: dict[int, Grant] = {}
        self.size_bytes = 0
        self._index: dict[int, tuple[int, int, int]] = {}
        """The position, length and checksum of each shard's section."""
        self._path = path
        self._older = older
        self._on_damage = on_damage
        if path is not None:
            self._read_index(path)

    def _read_index(self, path: Path) -> None:
        self.size_bytes = path.stat().st_size
        at = max(0, self.size_bytes - _TRAILER.size)
        length, checksum = _TRAILER.unpack(_read(path, at, _TRAILER.size).ljust(_TRAILER.size))
        if 0 < length <= at and crc32(index := _read(path, at - length, length)) == checksum:
            self.grants, self._index = _INDEXES.decode(index)
        else:
            self._on_damage(path, "its index cannot be read")
            self._path, self._older = self._older, None
            if self._path is not None:
                self._read_index(self._path)

    def records(self, shard: int) -> dict[bytes, bytes]:
        """Return the records of a shard."""
        if self._path is None or shard not in self._index:
            return {}
        at, length, checksum = self._index[shard]
        if crc32(section := _read(self._path, at, length)) == checksum:
            return _SECTIONS.decode(section)
        self._on_damage(self._path, f"shard {shard} cannot be read")
        return BaseFile(self._older, self._on_damage).records(shard)


def base_parts(
    grants: dict[int, Grant], shards: Iterable[tuple[int, dict[bytes, bytes]]]
) -> Iterator[bytes]:
    """Yield the bytes of a base. Only one item of `shards` is in memory at a time."""
    index, at = {}, 0
    for shard, records in shards:
        if records:
            yield (section := msgspec.msgpack.encode(records))
            index[shard] = at, len(section), crc32(section)
            at += len(section)
    yield (encoded := msgspec.msgpack.encode((grants, index)))
    yield _TRAILER.pack(len(encoded), crc32(encoded))


def _read(path: Path, at: int, length: int) -> bytes:
    with path.open("rb") as file:
        file.seek(at)
        return file.read(length)
