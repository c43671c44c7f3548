"""The SQLite file of a host, and its connections across threads and forks.

A commit is not flushed under the write lock. Its process flushes the write-ahead log afterwards, before it
acknowledges anything. So the lock is held for microseconds, and the flushes of all processes overlap.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

import apsw
import msgspec

from cache.database.jobs.operation import Operation
from cache.database.sqlite import create_tables, keep_plans, transact
from cache.errors import (
    ClosedError,
    CorruptStorageError,
    StorageError,
    StorageFullError,
    WrongLoopError,
)
from cache.runtime.forks import watch
from cache.runtime.guards import WalGuard
from cache.runtime.system.files import FULL_FLUSHES, sync_folder
from cache.runtime.threads import singleton

FILE: Final = "jobs.sqlite"

CHECKPOINT_PAGES: Final = 500
"""The write-ahead log is copied into the file whenever it has grown by this much.

A short log is soon written over, and a flush of that costs half as much as one that lengthens the file.
"""

SETTINGS: Final = """
PRAGMA synchronous = NORMAL; PRAGMA temp_store = MEMORY; PRAGMA cache_size = -2048;
PRAGMA journal_size_limit = 67108864; PRAGMA cell_size_check = ON;
"""


def create_file(folder: Path) -> None:
    """Create the file with its tables, unless it exists. It appears whole, so an empty one is damaged."""
    draft = folder / f"{FILE}.new-{os.getpid()}-{threading.get_ident()}"
    try:
        draft.unlink(missing_ok=True)
        draft.touch(0o600)  # SQLite gives its other files the same mode.
        with closing(apsw.Connection(str(draft))) as connection:
            create_tables(connection)
            connection.execute("PRAGMA journal_mode = WAL").fetchall()
        with suppress(FileExistsError):
            os.link(draft, folder / FILE)
    finally:
        draft.unlink(missing_ok=True)
    sync_folder(folder)


def storage_error(error: apsw.Error | OSError, folder: Path) -> StorageError:
    """Return the library's error for one of SQLite or of the system."""
    if isinstance(error, apsw.FullError) or getattr(error, "errno", None) in (28, 122):
        return StorageFullError(
            f"the disk of {folder} is full; free some space, and the work goes on"
        )
    if isinstance(error, apsw.CorruptError | apsw.NotADBError):
        return damaged(folder, str(error))
    return StorageError(f"cannot use the jobs in {folder}: {error}")


def damaged(folder: Path, cause: str) -> CorruptStorageError:
    """Return the error for a file that is not whole."""
    return CorruptStorageError(
        f"{folder / FILE} is damaged ({cause}); restore the folder, or stop all workers and run"
        " `cache runs salvage`"
    )


class FileConnection:
    """A connection that one thread uses at a time. It opens at its first use."""

    def __init__(self, folder: Path) -> None:
        self.needs_checkpoint = False
        """Set by the first commit of this connection past a multiple of `CHECKPOINT_PAGES`."""
        self._lap = 0
        self._folder, self._pid = folder, os.getpid()
        self._lock = threading.RLock()
        self._connection: apsw.Connection | None = None
        self.guard: WalGuard
        """Exists while the connection does."""
        self._is_in_use = self._is_closed = False
        _handles().add(self)
        # A child must close the connection, which it cannot while another thread is inside SQLite.
        watch(
            self,
            FileConnection._forked,
            before=FileConnection._hold,
            in_parent=FileConnection._release,
        )

    @contextmanager
    def use(self) -> Iterator[apsw.Connection]:
        """Yield the connection."""
        with self._lock:
            if self._is_in_use:
                raise WrongLoopError(
                    "a signal handler or finalizer has interrupted a call of the app, and its own call would"
                    " wait for that; make it in a thread"
                )
            try:
                self._is_in_use = True
                yield self._connection or self._connect()
            finally:
                self._is_in_use = False

    def _connect(self) -> apsw.Connection:
        if self._is_closed:
            raise ClosedError("the app was closed during the call")
        # SQLite would share the locks of an inherited connection, which only the parent really has.
        for other in list(_handles()):
            if other._pid != os.getpid():  # uWSGI forks without Python's hooks.
                other._close()
        connection = apsw.Connection(str(self._folder / FILE), apsw.SQLITE_OPEN_READWRITE)
        try:
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            keep_plans(connection)
            connection.execute(SETTINGS + FULL_FLUSHES).fetchall()
            connection.set_wal_hook(self._on_commit)  # It replaces the automatic checkpoints.
            if connection.pragma("journal_mode") != "wal":
                raise apsw.CorruptError("it is empty, or was not written by this library")
            self.guard = WalGuard.of(connection)
        except BaseException:
            connection.close(True)
            raise
        self._connection = connection
        return connection

    def transact(
        self, operations: Sequence[Operation[Any]], wall: Callable[[], float]
    ) -> tuple[list[Any], bool]:  # Any: their results
        """Act like `sqlite.transact`, under the guard."""
        with self.use() as connection:
            guard, is_guarded = self.guard, any(one.writes for one in operations)

            def confirm(has_changed: bool) -> None:
                """Require that SQLite's locks have held. Some operations write only if they find work."""
                nonlocal is_guarded
                if has_changed:
                    is_guarded = True
                    guard.begin_write()
                if not guard.has_held():
                    raise apsw.BusyError("other code of this process has closed the file")

            try:
                if is_guarded:
                    guard.begin_write()
                return transact(connection, operations, wall, None if is_guarded else confirm)
            except (apsw.CorruptError, msgspec.DecodeError):
                confirm(has_changed=False)
                raise
            finally:
                if is_guarded:
                    guard.end_write()

    def _on_commit(self, _connection: apsw.Connection, _name: str, pages: int) -> int:
        self.needs_checkpoint |= pages // CHECKPOINT_PAGES > self._lap
        self._lap = pages // CHECKPOINT_PAGES
        return apsw.SQLITE_OK

    def close(self) -> None:
        """Close the connection for good."""
        with self._lock:
            self._close()

    def _close(self) -> None:
        connection, self._connection, self._is_closed = self._connection, None, True
        if connection is not None:
            connection.close(True)
            self.guard.close()

    def _hold(self) -> None:
        self._lock.acquire()

    def _release(self) -> None:
        self._lock.release()

    def _forked(self) -> None:
        self._lock = threading.RLock()
        self._close()


@singleton
def _handles() -> WeakSet[FileConnection]:
    return WeakSet()
