"""`WalGuard`: keeps a SQLite database safe when other code in the process opens and closes its files.

SQLite's locks belong to the process, and the system drops them all when that closes any descriptor of the
file. A task that archives `data_dir` does so. The next process would then take itself for the only user, and
truncate the index that this one has mapped, or write beside it. So a guard repeats those locks in a kind that
lasts. Their bytes are part of SQLite's file format (https://sqlite.org/walformat.html).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import apsw

from cache.runtime.system.files import open_file
from cache.runtime.system.locks import (
    HAS_FRAGILE_LOCKS,
    is_locked,
    lock_bytes,
    lock_fragile_byte,
    unlocker,
)

IN_USE: Final = 128
"""The byte of the index that each user shares. Whoever finds it free rebuilds the index."""

READERS: Final = 0x4000_0002, 510
"""The bytes of the database that each user shares. Whoever finds them free at its close removes the log."""

WRITER, CHECKPOINTER = 256, 257
"""Our own bytes of the index."""


class WalGuard:
    """The lasting locks of one connection to a database in WAL mode. A forked child may only `close` it.

    Raises:
        FileNotFoundError: no connection has ever read the database.
    """

    def __init__(self, database: Path) -> None:
        self.index = open_file(f"{database}-shm", os.O_RDWR)
        self._descriptors = [self.index]
        self._tripwire = 512 + int.from_bytes(os.urandom(6))
        self.end_write: Callable[[], object] = unlocker(self.index, WRITER)
        self._end_checkpoint = unlocker(self.index, CHECKPOINTER)

    @classmethod
    def of(cls, connection: apsw.Connection) -> WalGuard:
        """Return a guard that also keeps the log from programs such as `sqlite3`, by a second descriptor."""
        connection.execute("select count(*) from sqlite_schema").fetchall()
        guard = cls(database := Path(connection.filename))
        try:
            guard.hold()
            guard.has_held()
            if HAS_FRAGILE_LOCKS:
                guard._descriptors.append(open_file(database, os.O_RDONLY))
                _require(lock_bytes(guard._descriptors[-1], *READERS, shared=True))
        except BaseException:
            guard.close()
            raise
        return guard

    def hold(self) -> None:
        """Keep the index. Call this once the connection has read, or SQLite would trust an old one."""
        if HAS_FRAGILE_LOCKS:
            _require(lock_bytes(self.index, IN_USE, shared=True))

    def begin_write(self) -> None:
        """Keep other writers out until `end_write`, or raise `apsw.BusyError`."""
        _require(not HAS_FRAGILE_LOCKS or lock_bytes(self.index, WRITER))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Keep other writers out, or raise `apsw.BusyError`."""
        try:
            self.begin_write()
            yield
        finally:
            self.end_write()

    @contextmanager
    def checkpointing(self) -> Iterator[None]:
        """Keep other checkpoints out, or raise `apsw.BusyError`."""
        try:
            _require(not HAS_FRAGILE_LOCKS or lock_bytes(self.index, CHECKPOINTER))
            yield
        finally:
            self._end_checkpoint()

    def has_held(self) -> bool:
        """Return whether SQLite has kept its locks since the last call. If not, a read must be repeated."""
        if not HAS_FRAGILE_LOCKS or is_locked(self.index, self._tripwire):
            return True
        lock_fragile_byte(self.index, self._tripwire)
        return False

    def close(self) -> None:
        """Close the files. Idempotent."""
        while self._descriptors:
            os.close(self._descriptors.pop())


def connect_alone(database: Path) -> tuple[apsw.Connection, int]:
    """Open a database that exists, for `locking_mode = exclusive`. Close the descriptor after it.

    Raises:
        apsw.BusyError: another program has it open.
    """
    descriptor = open_file(database, os.O_RDWR)
    try:
        _require(not HAS_FRAGILE_LOCKS or lock_bytes(descriptor, *READERS))
        vfs = "unix-none" if HAS_FRAGILE_LOCKS else None
        return apsw.Connection(str(database), vfs=vfs), descriptor
    except BaseException:
        os.close(descriptor)
        raise


def _require(is_granted: bool) -> None:
    if not is_granted:
        raise apsw.BusyError("database is locked")
