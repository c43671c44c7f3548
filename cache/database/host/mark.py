"""`Mark`: notices that the SQLite file of a host has lost commits which were flushed.

SQLite takes damage in its write-ahead log for the end of that log, and then serves an older state. So a
counter in the database rises with the flushes, and a small file gets its value after each such flush. That
file may lag, but it is never ahead of a whole database.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

import apsw

from cache.errors import ConfigError
from cache.runtime.forks import watch
from cache.runtime.system.files import open_file, read_at, write_at
from cache.runtime.system.locks import lock_file

MARK: Final = "flushed"


class Mark:
    """The small file. Each process that uses the database shares its lock, and a salvage has it alone.

    Raises:
        ConfigError: the lock is not free.
    """

    def __init__(self, folder: Path, *, is_alone: bool = False) -> None:
        self._file = os.fdopen(open_file(folder / MARK, os.O_RDWR | os.O_CREAT), "r+b", 0)
        watch(self, Mark.close)
        if not lock_file(self._file, shared=not is_alone):
            self.close()
            remedy = (
                "other processes use it; stop them first" if is_alone else "it is being salvaged"
            )
            raise ConfigError(f"cannot lock {folder}: {remedy}")

    def is_ahead_of(self, connection: apsw.Connection) -> bool:
        """Return whether the database lacks flushed commits."""
        flushed = int.from_bytes(read_at(self._file.fileno(), 8, 0))
        stored = connection.execute("SELECT value FROM jobs_numbers WHERE name = 'flushes'").get
        return bool(flushed > (stored or 0))

    def put(self, count: int) -> None:
        """Store a result of `count_flush` that has been flushed."""
        with suppress(OSError):  # An older value is right too.
            write_at(self._file.fileno(), count.to_bytes(8), 0)

    def close(self) -> None:
        """Close the file, which frees the lock."""
        self._file.close()


def count_flush(connection: apsw.Connection) -> int:
    """Raise the counter, in a transaction of its own."""
    count: int = connection.execute(
        "INSERT INTO jobs_numbers VALUES ('flushes', 1)"
        " ON CONFLICT (name) DO UPDATE SET value = value + 1 RETURNING value"
    ).get
    return count
