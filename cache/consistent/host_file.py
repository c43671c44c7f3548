"""`LogFile`: one generation of a host's log, a folder with a SQLite file and its witness.

**Rows** are numbered without gaps, have checksums and never change. Each transaction is one statement.

**The witness** is a file whose length counts the rows that any process has read. A write only lengthens
it, so it needs no lock. It shows rows that SQLite has dropped in silence, and spares readers a query.

**The end mark**, at the start of the witness, ends a generation. A process answers from a row only if it has
witnessed the row and then finds no end mark. The maker of the next generation finds the mark and then
counts the rows. So the next generation has every row on which an answer depended.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import struct
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final, cast
from weakref import WeakSet

import apsw
from xxhash import xxh3_64_intdigest

from cache.runtime.guards import WalGuard
from cache.runtime.system.files import (
    FULL_FLUSHES,
    file_number,
    open_file,
    read_at,
    sync_data,
    sync_folder,
    write_at,
)
from cache.runtime.threads import singleton
from cache.store.shards import BusyError, DamagedError

DATABASE: Final = "log.sqlite"
WITNESS: Final = "witness"
FILES: Final = (DATABASE, f"{DATABASE}-wal", f"{DATABASE}-shm", WITNESS)
END_MARK: Final = b"sealed.\n"

_FRAME: Final = struct.Struct(">IQ")
"""The length and the checksum that precede the bytes of a row. Before them, the row repeats its number."""

SCHEMA: Final = "create table log (number integer primary key, framed blob not null) strict"
# A file that has lost witnessed rows gets a gap, and never a second row with the same number.
APPEND: Final = (
    "insert into log select next, cast(printf('%08x', next) || ?2 as blob)"
    " from (select max(?1, coalesce((select max(number) from log), 0)) + 1 as next)"
)
# One result for all rows, because apsw has to win the GIL again for each.
READ: Final = (
    "select coalesce(max(number), ?1), cast(group_concat(framed, '') as blob)"
    " from (select * from log where number > ?1 and number <= ?2 order by number)"
)
ROWS_MAX: Final = 1 << 62


class LogFile:
    """An open generation. Its calls raise `BusyError`, `DamagedError` or `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._connection: apsw.Connection | None = None
        self._guard: WalGuard
        self._pid = os.getpid()
        for file in list(_opened()):
            if file._pid != self._pid:  # After a fork without hooks, as in uWSGI.
                file.close()  # SQLite would take the parent's locks for its own.
        try:
            self._inodes = _inodes(path)
            self._witness = open_file(path / WITNESS, os.O_RDWR)
        except FileNotFoundError:
            raise DamagedError("one of its files is gone") from None
        _opened().add(self)

    def close(self) -> None:
        """Close the files; idempotent. This changes none of them, so a forked child may do it."""
        self._disconnect()
        witness, self._witness = self._witness, -1
        if witness >= 0:
            os.close(witness)

    def is_in_place(self) -> bool:
        """Return whether another process would open the same files."""
        with suppress(FileNotFoundError):
            return self._inodes == _inodes(self.path)
        return False

    # -- rows ------------------------------------------------------------------------------------

    def append(self, data: bytes, after: int) -> int:
        """Add a row with a number above `after`, flush it, and return that number."""
        with self._connected() as connection, self._guard.writing():
            connection.execute(APPEND, (max(after, self.witnessed()), _framed(data)))
            return connection.last_insert_rowid()

    def read(self, after: int, until: int = ROWS_MAX) -> list[bytes]:
        """Return the rows that follow the number `after`, up to the number `until`."""
        expected = self.witnessed() if until == ROWS_MAX else until
        with self._connected() as connection:
            try:
                last, joined = connection.execute(READ, (after, until)).fetchall()[0]
            except apsw.CorruptError:
                if self._guard.has_held():
                    raise
                return self.read(after, until)
        if not self._guard.has_held():
            return self.read(after, until)
        rows = list(_unframed(cast("bytes | None", joined) or b"", after))
        if after + len(rows) != last or after + len(rows) < expected:
            raise DamagedError(
                f"the row after number {after + len(rows)} has changed or is missing"
            )
        return rows

    def hold(self) -> None:
        """Keep all writers out until `close`."""
        with self._connected() as connection:
            self._guard.begin_write()
            connection.execute("" if connection.in_transaction else "begin immediate")

    def verify(self) -> None:
        """Read all rows again, from the files and as a process would after a restart."""
        with suppress(BusyError), self._connected() as connection, self._guard.writing():
            connection.execute("pragma wal_checkpoint(truncate)").fetchall()
        self._disconnect()
        self.read(0)

    @contextmanager
    def _connected(self) -> Iterator[apsw.Connection]:
        with _translating():
            if self._connection is None:
                with ExitStack() as failing:
                    connection = failing.enter_context(closing(_connect(self.path / DATABASE)))
                    self._guard, self._connection = WalGuard.of(connection), connection
                    failing.pop_all()
            yield self._connection

    def _disconnect(self) -> None:
        if self._connection is not None:
            with _translating():
                self._connection.close(True)
            self._guard.close()
            self._connection = None

    # -- the witness -----------------------------------------------------------------------------

    def witnessed(self) -> int:
        """Return the number of the last row that any process has read."""
        return os.fstat(self._witness).st_size - len(END_MARK)

    def witness(self, number: int) -> None:
        """Record that this process has read all rows up to `number`."""
        if number > self.witnessed():
            write_at(self._witness, b"\0", len(END_MARK) + number - 1)

    def flush_witness(self) -> None:
        """Let the witness outlast a power cut. One that lags is harmless, but shows less damage."""
        sync_data(self._witness)

    def retire(self) -> None:
        """End this generation for all processes."""
        write_at(self._witness, END_MARK, 0)

    def is_retired(self) -> bool:
        """Return whether this generation has ended."""
        return read_at(self._witness, len(END_MARK), 0) == END_MARK


def create(path: Path, draft_prefix: str, rows: tuple[bytes, ...]) -> None:
    """Make a generation with its first rows in one step, unless another process is faster."""
    draft = path.with_name(f"{draft_prefix}.{secrets.token_hex(6)}")
    draft.mkdir(0o700)
    try:
        (draft / DATABASE).touch(0o600)  # SQLite gives its other files the same mode.
        with _translating(), closing(_connect(draft / DATABASE)) as connection:
            connection.execute("pragma journal_mode = off").fetchall()
            with connection:
                connection.execute(SCHEMA)
                connection.executemany(APPEND, [(0, _framed(row)) for row in rows])
            connection.execute("pragma journal_mode = wal; select count(*) from log").fetchall()
        (draft / WITNESS).touch(0o600)
        (draft / WITNESS).write_bytes(bytes(len(END_MARK) + len(rows)))
        sync_folder(draft)
        draft.rename(path)
    except (OSError, DamagedError):
        if draft.exists() and not path.exists():  # The winner may also remove this draft.
            raise
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def _connect(path: Path) -> apsw.Connection:
    connection = apsw.Connection(str(path), apsw.SQLITE_OPEN_READWRITE)
    try:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.execute(
            f"{FULL_FLUSHES} pragma synchronous = full; pragma cache_size = -256"
        ).fetchall()
    except BaseException:
        connection.close(True)
        raise
    return connection


@contextmanager
def _translating() -> Iterator[None]:
    try:
        yield
    except (apsw.BusyError, apsw.ProtocolError) as error:
        raise BusyError("another process is stopped or slow inside a write") from error
    except apsw.FullError as error:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
    except (apsw.CorruptError, apsw.NotADBError, apsw.SQLError, UnicodeDecodeError) as error:
        raise DamagedError(str(error)) from error
    except apsw.Error as error:
        if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_SHORT_READ:
            raise DamagedError("it is truncated") from error
        raise OSError(errno.EIO, f"{error}; check the disk and its free space") from error


def _framed(data: bytes) -> bytes:
    return _FRAME.pack(len(data), xxh3_64_intdigest(data)) + data


def _unframed(joined: bytes, after: int) -> Iterator[bytes]:
    """Yield the rows before the first that is damaged or out of place."""
    end = 0
    while (start := end + 8 + _FRAME.size) <= len(joined):
        number, after = joined[end : end + 8], after + 1
        length, checksum = _FRAME.unpack_from(joined, end + 8)
        data, end = joined[start : start + length], start + length
        if number != b"%08x" % after or xxh3_64_intdigest(data) != checksum:
            return
        yield data


def _inodes(path: Path) -> list[int]:
    return [file_number(path / name) for name in FILES]


@singleton
def _opened() -> WeakSet[LogFile]:
    return WeakSet()
