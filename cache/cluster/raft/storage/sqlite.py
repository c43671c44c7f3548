"""A store in a directory, on SQLite (WAL, `synchronous=FULL`), in its own thread.

*Group commit.* All commits submitted during one transaction form the next one. Throughput
therefore grows with the number of concurrent callers. A transaction costs two fsyncs.

*One process.* An open store locks the file `lock` (flock), and the system releases it when the process dies.
A forked child closes its copy of the lock, and its calls raise `ForkedProcessError`. SQLite forbids a child
to close the connection, so the connection lives on the stack of the thread, which a child does not have.

*Damage or a torn tail.* SQLite treats a damaged record of its write-ahead log as the end, and silently drops
the transactions after it. So each transaction has a number, and the file `mark` holds the last synced one.
If the database is behind the mark, every group counts as damaged, because it may have lost a vote. The mark
is synced after the log and before the acknowledgement, so this holds after a power cut too.
Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", 2018.

*No retries.* A device error or a full disk stops the store. The transaction is rolled back, and pending and
later commits get that error. After a failed fsync the disk's content is unknown, and a retry may succeed
without writing anything (Rebello et al., "Can applications recover from fsync failures?", 2020).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final, TypeVar, cast

import apsw
import msgspec

from cache.cluster.raft.storage import records
from cache.cluster.raft.storage.base import FORMAT, PENDING_BYTES_MAX, Identity
from cache.cluster.raft.storage.recorded import Found, RecordedStorage, RecordReader
from cache.cluster.raft.storage.records import Change, Cut, PutRecord
from cache.errors import (
    CorruptStorageError,
    ForkedProcessError,
    StorageError,
    StorageFullError,
    StorageMismatchError,
)
from cache.runtime.asyncio_cleanup import shielded
from cache.runtime.forks import watch
from cache.runtime.guards import connect_alone
from cache.runtime.logs import GuardedLogger
from cache.runtime.system.files import (
    FULL_FLUSHES,
    open_file,
    read_at,
    sync_data,
    sync_folder,
    write_at,
)
from cache.runtime.system.locks import lock_file
from cache.runtime.system.users import check_owners, make_folders

logger = GuardedLogger(__name__)

T = TypeVar("T")

DATABASE: Final = "records.sqlite"
LOCK: Final = "lock"
MARK: Final = "mark"
APPLICATION_ID: Final = 0x70656572
"""Identifies this library's databases, also to the `file` command: "peer" in ASCII."""

REMEDY: Final = (
    "give this member an empty data_dir, and the other voters, if any, send it their logs"
)

ROWS_MAX: Final = 64
"""Records in one statement. Each count is a prepared statement, of which the connection keeps 100."""

Statement = tuple[str, list[bytes]]

SCHEMA: Final = (
    "CREATE TABLE records (position BLOB PRIMARY KEY, sealed BLOB NOT NULL) WITHOUT ROWID, STRICT"
)


class _Commit(msgspec.Struct, frozen=True):
    changes: Sequence[Change]
    future: asyncio.Future[None]


class _Job(msgspec.Struct, frozen=True):
    run: Callable[[RecordReader], Any]  # Any: the future's result
    future: asyncio.Future[Any]


class SqliteStorage(RecordedStorage):
    """A `Storage` in a directory.

    An ack means: the commit is written and fsynced. It survives a crash of the process or system and a power
    cut, provided that the device honours fsync.
    """

    def __init__(
        self,
        directory: Path | str,
        identity: Identity,
        *,
        pending_bytes_max: int = PENDING_BYTES_MAX,
        size_bytes_max: int | None = None,
    ) -> None:
        """Create a store. No file is touched before `open`.

        Args:
            directory: created if missing. Each node needs its own.
            identity: the owner. `open` rejects the directory of another cluster or node.
            pending_bytes_max: limit of bytes that are not durable yet; `commit` rejects more.
            size_bytes_max: database size at which the disk counts as full; None: no limit.
        """
        super().__init__(identity, pending_bytes_max=pending_bytes_max)
        self.directory = Path(directory).absolute()
        self.transaction_count = 0
        """Transactions of this instance. Each may hold many commits."""
        self._size_bytes_max = size_bytes_max
        self._lock_descriptor: int | None = None
        self._mark_descriptor: int | None = None
        self._guard_descriptor: int | None = None
        self._count = 0
        """Transactions since the database was created."""
        self._thread: threading.Thread | None = None
        self._ended: asyncio.Future[None] | None = None
        self._forked = False
        self._waiting: SimpleQueue[_Commit | _Job | None] = SimpleQueue()
        """The thread's work. None ends it."""

    # -- lifecycle -------------------------------------------------------------------------------

    def _check(self) -> None:
        if self._forked:
            raise ForkedProcessError(f"{self!r} belongs to the parent process; open one here")
        super()._check()

    async def _start(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            self._take_lock()
        except OSError as error:
            raise StorageError(f"{self.directory}: {error}") from error
        self._waiting = SimpleQueue()
        self._ended = loop.create_future()
        opened: asyncio.Future[None] = loop.create_future()
        thread = threading.Thread(
            target=self._run,
            args=(loop, opened, self._ended),
            name="cache.cluster.raft.storage",
            daemon=True,
        )
        watch(self, SqliteStorage._in_child)
        thread.start()
        self._thread = thread
        await shielded(opened)

    def _take_lock(self) -> None:
        make_folders(self.directory)
        _check_owners(self.directory)
        descriptor = open_file(self.directory / LOCK, os.O_RDWR | os.O_CREAT)
        self._lock_descriptor = descriptor  # `_end` closes it after any error.
        if not lock_file(descriptor):
            owner = read_at(descriptor, 32, 0).decode("ascii", "replace").strip()
            raise StorageError(
                f"{self.directory} is open in process {owner or '(unknown)'}; give each node a "
                "directory of its own, or end that process. Workers that share a URL need "
                "`cluster://siblings/…`; `dump_dir` instead of `data_dir` keeps only their maps"
            )
        os.ftruncate(descriptor, 0)
        write_at(descriptor, f"{os.getpid()}\n".encode(), 0)
        (self.directory / DATABASE).touch(mode=0o600)  # SQLite gives its journals the same mode.

    async def _end(self) -> None:
        if self._thread is not None:
            self._waiting.put(None)
            assert self._ended is not None, "made with the thread"
            await shielded(self._ended)
            self._thread = None
        self._close_files()

    def _in_child(self) -> None:
        self._forked = True
        self._close_files()  # The parent keeps the lock through its own descriptor.
        self._thread = None

    def _close_files(self) -> None:
        for descriptor in (self._guard_descriptor, self._mark_descriptor, self._lock_descriptor):
            if descriptor is not None:
                os.close(descriptor)
        self._guard_descriptor = self._mark_descriptor = self._lock_descriptor = None

    # -- on the loop -----------------------------------------------------------------------------

    def _submit(self, changes: Sequence[Change]) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.put(_Commit(changes, future))
        return future

    async def _read(self, job: Callable[[RecordReader], T]) -> T:
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.put(_Job(job, future))
        return await future

    def _done(self, results: Sequence[tuple[asyncio.Future[Any], Any]]) -> None:  # Any: results
        for future, result in results:
            if future.done():
                continue  # The caller cancelled, but the work was done.
            if isinstance(result, Exception):
                future.set_exception(result)
                future.exception()  # Keeps asyncio from logging it; `failure` reports it.
            else:
                future.set_result(result)

    # -- on the thread ---------------------------------------------------------------------------

    def _run(
        self,
        loop: asyncio.AbstractEventLoop,
        opened: asyncio.Future[None],
        ended: asyncio.Future[None],
    ) -> None:
        def on_loop(call: Callable[..., None], *arguments: Any) -> None:  # Any: its arguments
            # The loop may have been closed without closing the store.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(call, *arguments)

        try:
            connection = self._connect()
        except Exception as error:  # noqa: BLE001  # The root of the thread: the caller must not hang.
            on_loop(self._done, [(opened, _translated(error, self.directory)), (ended, None)])
            return
        on_loop(self._done, [(opened, None)])
        failure: Exception | None = None
        taken: list[_Commit | _Job | None] = []
        while None not in taken:
            taken = [self._waiting.get()]
            taken += [self._waiting.get() for _ in range(self._waiting.qsize())]
            failure = self._work(connection, list(filter(None, taken)), failure, on_loop)
        with contextlib.suppress(apsw.Error):
            connection.close()
        on_loop(self._done, [(ended, None)])

    def _work(
        self,
        connection: apsw.Connection,
        works: list[_Commit | _Job],
        failure: Exception | None,
        on_loop: Callable[..., None],
    ) -> Exception | None:
        """Run `works`, adjacent commits in one transaction; return the error that stops the store."""
        position = 0
        while position < len(works):
            work = works[position]
            position += 1
            if failure is not None:
                on_loop(self._done, [(work.future, failure)])
                continue
            group: list[_Commit | _Job] = [work]
            result: Any = None  # Any: what a job returns
            try:
                if isinstance(work, _Job):
                    result = work.run(_SqliteReader(connection))
                else:
                    while position < len(works) and isinstance(works[position], _Commit):
                        group.append(works[position])
                        position += 1
                    self._transact(connection, group)
            except Exception as error:  # noqa: BLE001  # Each job must get a result.
                result = _translated(error, self.directory)
                if isinstance(work, _Commit) or not isinstance(result, CorruptStorageError):
                    failure = result
                    on_loop(self._stop, failure)
            on_loop(self._done, [(one.future, result) for one in group])
        return failure

    def _transact(self, connection: apsw.Connection, group: Sequence[_Commit | _Job]) -> None:
        changes = [change for one in group if isinstance(one, _Commit) for change in one.changes]
        try:
            self._write(connection, changes, self._count + 1)
        except apsw.Error:
            with contextlib.suppress(apsw.Error):  # SQLite may have rolled back by itself.
                connection.execute("ROLLBACK")
            raise
        self.transaction_count += 1

    def _write(self, connection: apsw.Connection, changes: Sequence[Change], count: int) -> None:
        """Commit `changes` as the transaction number `count`, then write that number to the mark."""
        mark = records.pack_count(count)
        statements = list(_statements([*changes, mark]))
        if len(statements) > 1 and not connection.in_transaction:
            connection.execute("BEGIN IMMEDIATE")
        for statement in statements:
            connection.execute(*statement)
        if connection.in_transaction:
            connection.execute("COMMIT")
        self._count = count
        assert self._mark_descriptor is not None, "opened with the database"
        write_at(self._mark_descriptor, mark.packed, 0)
        sync_data(self._mark_descriptor)

    def _compare_with_mark(self, connection: apsw.Connection) -> None:
        """Mark every group as permanently damaged if transactions are missing; else sync what was found.

        A process may have died before it synced and marked its last transaction. A replica that loads those
        entries acknowledges them without another write.
        """
        self._mark_descriptor = open_file(self.directory / MARK, os.O_RDWR | os.O_CREAT)
        sync_folder(self.directory)  # The mark and the database may be new.
        self._count = records.unpack_count(_SqliteReader(connection).find(records.COUNT_POSITION))
        try:
            marked = records.unpack_count(read_at(self._mark_descriptor, 64, 0) or None)
        except CorruptStorageError:
            logger.warning("storage.mark_damaged folder=%s: it is rewritten", self.directory)
            marked = -1
        if marked == self._count:
            sync_data(self._mark_descriptor)
            return
        if marked < self._count:
            self._write(connection, [], self._count + 1)  # This syncs the whole log.
            return
        logger.error(
            "storage.transactions_missing folder=%s count=%d: they were synced, and damage to the disk has "
            "removed them; the groups of this store are not used",
            self.directory,
            marked - self._count,
        )
        query = "UPDATE records SET sealed = x'' WHERE position >= ? AND position < ?"
        connection.execute("BEGIN IMMEDIATE")
        connection.execute(query, records.GROUPS)
        if not connection.changes():  # No record is left to mark.
            text = f"{self.directory}: damage to the disk has removed every log"
            raise CorruptStorageError(f"{text}; {REMEDY}", DATABASE)
        self._write(connection, [], marked)

    def _connect(self) -> apsw.Connection:
        """Open or create the database. Reject one of another application, cluster or node."""
        path = self.directory / DATABASE
        connection, self._guard_descriptor = connect_alone(path)
        try:
            connection.execute("PRAGMA locking_mode = EXCLUSIVE").fetchall()
            application = connection.execute("PRAGMA application_id").get
            version = connection.execute("PRAGMA user_version").get
            is_new = connection.execute("SELECT count(*) FROM sqlite_schema").get == 0
            place = f"{path}, unless its header is damaged,"  # The header has no checksum.
            if not is_new and application != APPLICATION_ID:
                raise StorageMismatchError(f"{place} is another application's database")
            records.check_format(version, place)
            connection.execute("PRAGMA journal_mode = WAL").fetchall()
            connection.execute(f"{FULL_FLUSHES} PRAGMA synchronous = FULL")
            # Some builds overwrite freed pages, so a Raft group would wait while its old snapshot is zeroed.
            connection.execute("PRAGMA secure_delete = FAST").fetchall()
            if self._size_bytes_max is not None:
                pages = self._size_bytes_max // connection.execute("PRAGMA page_size").get
                connection.execute(f"PRAGMA max_page_count = {pages}").fetchall()
            if is_new:
                self._make(connection)
            elif not _is_tree_intact(connection):
                self._rebuild(connection)
            packed = _SqliteReader(connection).find(records.IDENTITY_POSITION)
            records.check_identity(packed, self.identity, str(self.directory))
            self._compare_with_mark(connection)
        except BaseException:
            connection.close()
            raise
        return connection

    def _make(self, connection: apsw.Connection) -> None:
        connection.execute("BEGIN IMMEDIATE")
        connection.execute(SCHEMA)
        connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        connection.execute(f"PRAGMA user_version = {FORMAT}")
        connection.execute(*_insert([records.pack_identity(self.identity)]))
        connection.execute("COMMIT")
        for folder in (self.directory, *self.directory.parents):  # Each of them may be new.
            if folder.is_mount():
                break
            with contextlib.suppress(PermissionError):  # An unreadable folder was not created here.
                sync_folder(folder.parent)

    def _rebuild(self, connection: apsw.Connection) -> None:
        """Copy the records to a new table, because a damaged tree would lose later writes too.

        The damaged records stay as they are, so reading them still reports them.
        """
        logger.warning("storage.rebuilding folder=%s: the database is damaged", self.directory)
        connection.execute("BEGIN IMMEDIATE")
        connection.execute("ALTER TABLE records RENAME TO damaged")
        connection.execute(SCHEMA)
        connection.execute(
            "INSERT OR IGNORE INTO records"
            " SELECT CAST(position AS BLOB), CAST(sealed AS BLOB) FROM damaged"
        )
        connection.execute("DROP TABLE damaged")
        connection.execute("COMMIT")


class _SqliteReader:
    """Finds records in the database."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection

    def find(self, position: bytes) -> bytes | None:
        """Return the record at `position`, or None."""
        query = "SELECT CAST(sealed AS BLOB) FROM records WHERE position = ?"
        rows = self._connection.execute(query, (position,)).fetchall()
        return cast("bytes", rows[0][0]) if rows else None

    def find_from(self, first: bytes, end: bytes, limit: int) -> Found:
        """Return the records of a range."""
        query = (
            "SELECT position, CAST(sealed AS BLOB) FROM records WHERE position >= ? AND position < ? "
            "ORDER BY position LIMIT ?"
        )
        return cast("Found", self._connection.execute(query, (first, end, limit)).fetchall())


def _is_tree_intact(connection: apsw.Connection) -> bool:
    """Return whether the table's pages are consistent and its positions are in order."""
    if connection.execute("PRAGMA quick_check(1)").fetchall() != [("ok",)]:
        return False
    rows = connection.execute("SELECT CAST(position AS BLOB) FROM records").fetchall()
    return all(before < after for before, after in pairwise(rows))


def _check_owners(directory: Path) -> None:
    """Raise `StorageMismatchError` if another user could have prepared the folder in order to read it."""
    real = directory.resolve()
    files = [path for path in real.iterdir() if path.name.startswith((DATABASE, LOCK, MARK))]
    try:
        check_owners(directory, files)
    except PermissionError as error:
        raise StorageMismatchError(str(error)) from error


def _statements(changes: Sequence[Change]) -> Iterator[Statement]:
    """Yield few statements for `changes`, because each one has to win the GIL back from the loop."""
    rows: list[PutRecord] = []
    for change in changes:
        if rows and (isinstance(change, Cut) or len(rows) == ROWS_MAX):
            yield _insert(rows)
            rows = []
        if isinstance(change, Cut):
            query = "DELETE FROM records WHERE position >= ? AND position < ?"
            yield query, [change.first, change.end]
        else:
            rows.append(change)
    if rows:
        yield _insert(rows)


def _insert(rows: Sequence[PutRecord]) -> Statement:
    query = "INSERT OR REPLACE INTO records VALUES (?, ?)" + ", (?, ?)" * (len(rows) - 1)
    return query, [value for row in rows for value in (row.position, row.packed)]


def _translated(error: Exception, directory: Path) -> Exception:
    """Return the `StorageError` for an error of SQLite or the system."""
    if isinstance(error, StorageError):
        return error
    text = f"{directory}: {error}"
    code = getattr(error, "result", 0)
    if isinstance(error, UnicodeDecodeError) or "no such " in str(error):  # The schema is damaged.
        code = apsw.SQLITE_CORRUPT
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        code = apsw.SQLITE_FULL
    match code:
        case apsw.SQLITE_FULL:
            translated: StorageError = StorageFullError(
                f"{text}; free disk space, then reopen the store"
            )
        case apsw.SQLITE_CORRUPT | apsw.SQLITE_NOTADB:
            translated = CorruptStorageError(f"{text}; {REMEDY}", DATABASE)
        case _:
            translated = StorageError(text)
    translated.__cause__ = error
    return translated
