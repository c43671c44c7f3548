"""Keeps each large value in a file of its own, because SQLite would write it twice, a page at a time.

Its entry holds a *reference* instead. The file of a removed value is *spare*, and a later transaction writes
over it, which takes a third of the time of a new file. Only the holder of the shard's lock writes or removes
a file, and never one to which a committed row refers. So a kill or a rollback loses nothing.
"""

from __future__ import annotations

import itertools
import os
import struct
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_intdigest

from cache.runtime.system.files import open_file, remove_file
from cache.store.records import Run
from cache.store.shards import LARGE, BusyError, DamagedError

LARGE_BYTES: Final = 32 << 10
"""The size from which a file is faster."""

DRAFT_BYTES: Final = 4 << 20
DRAFT: Final = "draft-"
"""The size from which an async write has a `Draft`, and the start of its name."""

REFERS: Final = b"\xff"
"""The first byte of a reference. A value that begins with it gets a file, too, so none can pass for one."""

REFERENCE: Final = struct.Struct(">cQQQQ")
"""`REFERS`, the file's number, its size, a seed that no other write has, and the checksum with that seed."""

BLOCK_BYTES: Final = 4096

SPARE_BYTES_MAX: Final = 2 << 20
"""The spare files that a shard keeps. A limit below 256 MiB has less."""


_COUNT: Final = "update maps set evicted = max(0, evicted + ?) where number = 0"
"""Keeps the bytes of the files in use, in a cell that has no other meaning. An older store begins with 0."""


class ReusedError(BusyError):
    """The file of a value has been reused since the snapshot began."""


def _write(path: Path | str, flags: int, value: bytes, seed: int) -> int:
    """Make a value the content of a file, and return its checksum."""
    descriptor = open_file(path, os.O_WRONLY | flags)
    try:
        rest = memoryview(value)
        while rest:
            rest = rest[os.write(descriptor, rest) :]
        os.ftruncate(descriptor, len(value))
    except OSError:
        os.ftruncate(descriptor, 0)  # A full disk gets its space back.
        raise
    finally:
        os.close(descriptor)
    return xxh3_64_intdigest(value, seed)


class Draft:
    """The file of a value that a thread writes before its transaction, so that no event loop waits for it."""

    def __init__(self, life: Path, holder: int, seed: int) -> None:
        self.path, self.seed, self.checksum = life / f"{DRAFT}{holder}-{seed}", seed, 0

    def write(self, value: bytes) -> None:
        """Fill the file, which the caller has created and may have removed."""
        self.checksum = _write(self.path, 0, value, self.seed)


def remove_drafts(life: Path, is_alive: Callable[[int], bool]) -> None:
    """Remove the drafts of processes that have ended."""
    for name in os.listdir(life):  # noqa: PTH208  # It is faster.
        if name.startswith(DRAFT) and not is_alive(int(name.split("-")[1])):
            remove_file(life / name)


class LargeValues:
    """The files beside one shard's database, whose path is empty in memory."""

    def __init__(self, run: Run, database: str) -> None:
        self._run = run
        self._folder = database and os.path.join(os.path.dirname(database), LARGE)  # noqa: PTH118, PTH120
        self._log = f"{database}-wal"
        self.drafts: dict[int, Draft] = {}
        """The drafts that are whole, by the `id` of their values."""
        self._missed = b""
        self._released: set[int] = set()
        """The spare files to which a committed row still refers. It comes back after a rollback."""
        self._written: set[int] = set()
        """The files of the running transaction. It may write them again."""

    def begin(self) -> None:
        """Note that a transaction has taken the lock."""
        self._released.clear()
        self._written.clear()

    def write(self, value: bytes, seed: int) -> tuple[bytes, int | None]:
        """Return what an entry holds for a value, and the bytes that it takes outside the entry."""
        if not (self._folder and (len(value) >= LARGE_BYTES or value[:1] == REFERS)):
            return value, None
        path = f"{self._folder}/{(number := self._take(len(value)))}"
        try:
            if (draft := self.drafts.pop(id(value), None)) is not None:
                remove_file(path)
                draft.path.rename(path)
                seed, checksum = draft.seed, draft.checksum
            else:
                checksum = _write(path, os.O_CREAT, value, seed)
        except (
            FileNotFoundError
        ):  # Archives may omit an empty folder. A reader notices a lost file.
            Path(self._folder).mkdir(0o700, exist_ok=True)
            raise BusyError("a folder of large values was missing") from None
        self._run(_COUNT, (len(value) + BLOCK_BYTES,))
        return REFERENCE.pack(REFERS, number, len(value), seed, checksum), len(value) + BLOCK_BYTES

    def _take(self, size: int) -> int:
        # After a rollback a file keeps its new size, which must not be far above the counted one.
        query = (
            "select number from spare_files where 2 * size >= ?1 order by abs(size - ?1) limit ?2"
        )
        spare = self._run(query, (size, len(self._released) + 1)).fetchall()
        number: int | None = next((one for (one,) in spare if one not in self._released), None)
        if number is None:
            number = self._run(
                "insert into spare_files default values"
            ).connection.last_insert_rowid()
        self._run("delete from spare_files where number = ?", (number,))
        self._written.add(number)
        return number

    def read(self, held: bytes) -> bytes:
        """Return the value for what an entry holds.

        Raises:
            ReusedError: the file has another value.
            DamagedError: a later snapshot has the same reference, so that was not the cause.
        """
        if held[:1] != REFERS or not self._folder:
            return held
        _, number, size, seed, checksum = REFERENCE.unpack(held)
        with suppress(FileNotFoundError):
            descriptor = open_file(f"{self._folder}/{number}", os.O_RDONLY)
            try:
                value = os.read(descriptor, size)
            finally:
                os.close(descriptor)
            if xxh3_64_intdigest(value, seed) == checksum:
                return value
        if held == self._missed:
            raise DamagedError("the file of a large value has changed or is gone")
        self._missed = held
        raise ReusedError("a large value was replaced")

    def release(self, held: bytes) -> int:
        """Make the file of an entry spare, if it has one, and return its size."""
        if held[:1] != REFERS or not self._folder:
            return 0
        _, number, size, _, _ = REFERENCE.unpack(held)
        if number not in self._written:
            self._released.add(number)
        self._run("insert into spare_files values (?, ?)", (number, size))
        self._run(_COUNT, (-size - BLOCK_BYTES,))
        return int(size)

    def bytes_beside(self) -> int:
        """Return the bytes of the files beside the database, with its write-ahead log."""
        query = "select evicted + (select total(size) from spare_files) from maps where number = 0"
        size = int(self._run(query, ()).get)
        with suppress(FileNotFoundError):
            size += os.stat(self._log).st_size if self._folder else 0  # noqa: PTH116
        return size

    def orphans(self) -> list[str]:
        """Return the new files of a transaction that has not committed. They follow the last number."""
        if not self._folder:
            return []
        last = self._run("select seq from sqlite_sequence where name = 'spare_files'", ()).get or 0
        paths = (f"{self._folder}/{number}" for number in itertools.count(last + 1))
        return list(itertools.takewhile(os.path.exists, paths))

    def purge(self, room: int, limit: int) -> bool:
        """Remove the orphans, and up to `limit` spare files beyond `room`. Return whether any were spare."""
        for path in reversed(self.orphans()):  # A kill must leave no gap.
            remove_file(path)
        sums = "select number, sum(size) over (order by size, number) as bytes from spare_files"
        query = f"select number from ({sums}) where bytes > ? order by bytes desc limit ?"  # noqa: S608
        beyond = self._run(query, (room, limit)).fetchall() if self._folder else ()
        for (number,) in beyond:
            if number not in self._released:
                remove_file(f"{self._folder}/{number}")
                self._run("delete from spare_files where number = ?", (number,))
        return bool(beyond)
