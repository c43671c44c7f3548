"""The databases of one replica: a SQLite file for each, which the entries of kind `ROWS` change.

A file stores the index of its last entry in the same transaction as that entry's rows. So it may be ahead of
the applied state, after a restart or a copy, and then skips the entries that it has. It is flushed only
before a snapshot, because until then the log has its changes. A snapshot names only each file's index.

    data_dir/jobs/GROUP/LOG/NAME.GENERATION.sqlite

NAME is a hash of the database's name. A copy gets the next generation, so that readers can finish.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from io import BytesIO
from pathlib import Path
from tempfile import mkstemp
from typing import IO, Final

import apsw
from xxhash import xxh3_128_hexdigest

from cache.cluster.net.environment import Environment
from cache.cluster.raft.messages import ChangedRows, GroupId, ReplicaId
from cache.errors import (
    CacheError,
    ClosedError,
    CorruptStorageError,
    StorageError,
    StorageFullError,
    StorageMismatchError,
)
from cache.runtime.guards import WalGuard
from cache.runtime.system.files import (
    FULL_FLUSHES,
    open_file,
    remove_file,
    sync_data,
    sync_file,
    sync_folder,
)
from cache.runtime.system.users import make_folders
from cache.runtime.threads import in_thread

FORMAT: Final = 1
"""The version of the two tables below."""

OWN_TABLES: Final = f"""
CREATE TABLE raft_applied (format INTEGER NOT NULL, version INTEGER NOT NULL);
INSERT INTO raft_applied VALUES ({FORMAT}, 0);
CREATE TABLE raft_parts (part INTEGER PRIMARY KEY, data BLOB NOT NULL);
"""  # noqa: S608  # No user's text is in it.
"""The first image of a database must have these. `raft_parts` has the parts of an incomplete change."""

DISK_ERRORS: Final = (
    OSError,
    apsw.CantOpenError,
    apsw.CorruptError,
    apsw.FullError,
    apsw.IOError,
    apsw.NotADBError,
    apsw.ReadOnlyError,
)

WAL_BYTES_KEPT: Final = 16 * 1024 * 1024
BUSY_MILLISECONDS: Final = 1000
REMEDY: Final = "give this member an empty data_dir, and the other voters refill it"


class File:
    """One open database. It is in memory if it has no path."""

    def __init__(self, connection: apsw.Connection, path: Path | None = None) -> None:
        self.connection, self.path = connection, path
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)  # New values need no new plan.
        found, version = connection.execute("SELECT format, version FROM raft_applied").get
        if found != FORMAT:
            raise StorageMismatchError(f"{path} has format {found}; update cachegrid")
        self.version: int = version
        """The index of its last entry."""
        self._guard = None if path is None else WalGuard.of(connection)

    def close(self) -> None:
        """Close the connection. Without its guard, it may then empty the write-ahead log."""
        if self._guard is not None:
            self._guard.close()
        self.connection.close()

    def change(self, index: int, rows: ChangedRows) -> None:
        """Store the entry at `index`."""
        connection, data = self.connection, rows.data
        with connection:
            if rows.part == 0:
                connection.execute("DELETE FROM raft_parts")
            if not rows.is_last:
                connection.execute("INSERT INTO raft_parts VALUES (?, ?)", (rows.part, data))
            else:
                if rows.part:
                    parts = connection.execute("SELECT data FROM raft_parts ORDER BY part")
                    data = b"".join((*(part for (part,) in parts), data))
                    connection.execute("DELETE FROM raft_parts")
                apsw.Changeset.apply(data, connection)
            connection.execute("UPDATE raft_applied SET version = ?", (index,))
        self.version = index

    def reader(self) -> apsw.Connection:
        """Return another connection to a file on disk, for one thread."""
        connection = apsw.Connection(str(self.path), flags=apsw.SQLITE_OPEN_READONLY)
        connection.set_busy_timeout(BUSY_MILLISECONDS)
        return connection

    async def export(self) -> IO[bytes]:
        """Return a copy, which the caller closes."""
        if self.path is None:
            return BytesIO(self.connection.serialize("main"))
        return await in_thread(self._export, self.path.parent, pool="jobs")

    def _export(self, folder: Path) -> IO[bytes]:
        descriptor, path = mkstemp(".draft", dir=folder)
        os.close(descriptor)
        try:
            with closing(self.reader()) as source, closing(apsw.Connection(path)) as target:
                target.execute("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF").fetchall()
                with target.backup("main", source, "main") as backup:
                    backup.step()
            return os.fdopen(open_file(path, os.O_RDONLY), "rb")
        finally:
            remove_file(path)


class ReplicaFiles:
    """The databases of one log. Its methods raise `StorageError` if the disk fails.

    Args:
        folder: their folder; None keeps them in memory.
        images: stands for the disk of a simulated node, which gets their bytes at each flush.
        prefix: begins the names of this log's `images`.
    """

    def __init__(
        self, folder: Path | None = None, images: dict[str, bytes] | None = None, prefix: str = ""
    ) -> None:
        self.applied = 0
        """The index up to which the replica has applied its log."""
        self.copied = 0
        """The index up to which copies have brought all changes."""
        self._folder, self._images, self._prefix = folder, images, prefix
        self._open: dict[str, File] = {}
        self._is_closed = False
        self.versions: Mapping[str, int] = {}
        """The index of the last change of each database up to `applied`."""

    def get(self, name: str) -> File | None:
        """Return a database, unless it has no file."""
        if self._is_closed:
            raise ClosedError("this replica has stopped")
        if name not in self._open and self._folder is not None:
            with self.translating():
                if paths := self._generations(name):
                    self._open[name] = _open(paths.pop())
                    for path in paths:
                        _unlink(path)
        elif name not in self._open and (image := (self._images or {}).get(self._prefix + name)):
            self._open[name] = File(in_memory(image))
        return self._open.get(name)

    def catch_up(
        self, changes: Sequence[tuple[int, ChangedRows]], versions: Mapping[str, int], applied: int
    ) -> None:
        """Store the changes that the files lack, and check that they have reached `versions`."""
        if self._is_closed:
            return
        with self.translating():
            for index, rows in changes:
                file = self._at_least(rows.name, rows.base)
                if file is None:
                    self._create(rows.name, index, rows.data)
                elif file.version < index:
                    file.change(index, rows)
        for name, version in versions.items():
            self._at_least(name, version)
        self.versions, self.applied = versions, applied

    def _at_least(self, name: str, version: int) -> File | None:
        file = self.get(name)
        if (0 if file is None else file.version) < version:
            raise CorruptStorageError(
                f"the jobs of {name!r} in {self._folder} are missing or outdated; {REMEDY}"
            )
        return file

    def _create(self, name: str, index: int, image: bytes) -> None:
        with closing(in_memory(image)) as connection:
            connection.execute("UPDATE raft_applied SET version = ?", (index,))
            image = connection.serialize("main")
        with self.draft() as draft:
            draft.write(image)
            _sync(draft)
            self._adopt(name, draft)

    # -- copies ----------------------------------------------------------------------------------

    @contextmanager
    def draft(self) -> Iterator[IO[bytes]]:
        """Provide an empty file for `install`."""
        if self._folder is None:
            yield BytesIO()
            return
        make_folders(self._folder)
        descriptor, name = mkstemp(".draft", dir=self._folder)
        os.close(descriptor)
        try:
            with Path(name).open("r+b") as file:
                yield file
        finally:
            Path(name).unlink(missing_ok=True)

    async def install(self, name: str, draft: IO[bytes], version: int) -> None:
        """Replace a database by a copy that has at least `version`, unless it has come that far itself."""
        if self._folder is not None:
            await in_thread(_sync, draft)
        if (file := self.get(name)) is None or file.version < version:
            self._adopt(name, draft)

    def _adopt(self, name: str, draft: IO[bytes]) -> None:
        old = self._open.get(name)
        if isinstance(draft, BytesIO):
            self._open[name] = File(in_memory(draft.getvalue()))
            if self._images is not None:
                self._images[self._prefix + name] = draft.getvalue()
        else:
            assert self._folder is not None, "the draft is in it"
            number = max(map(_generation, self._generations(name)), default=0) + 1
            path = self._folder / f"{xxh3_128_hexdigest(name.encode())}.{number}.sqlite"
            draft.close()  # Later it would end SQLite's locks.
            Path(draft.name).rename(path)
            for folder in (self._folder, *self._folder.parents[:3]):
                sync_folder(folder)
            self._open[name] = _open(path)
        if old is not None:
            old.close()
            if old.path is not None:
                _unlink(old.path)

    def _generations(self, name: str) -> list[Path]:
        assert self._folder is not None, "only files have generations"
        paths = self._folder.glob(f"{xxh3_128_hexdigest(name.encode())}.*.sqlite")
        return sorted(paths, key=_generation)

    # -- the disk --------------------------------------------------------------------------------

    async def flush(self) -> None:
        """Make all changes durable."""
        if self._images is not None:
            for name, file in self._open.items():
                self._images[self._prefix + name] = file.connection.serialize("main")
        elif paths := [file.path for file in self._open.values() if file.path is not None]:
            with self.translating():
                await in_thread(_sync_logs, paths)

    @contextmanager
    def translating(
        self, errors: tuple[type[Exception], ...] = (OSError, apsw.Error)
    ) -> Iterator[None]:
        """Raise a `StorageError` in place of `errors`."""
        try:
            yield
        except CacheError:  # Some errors of the network are also an `OSError`.
            raise
        except errors as error:
            text = f"the jobs in {self._folder or 'memory'}: {error}"
            if isinstance(error, apsw.FullError):
                raise StorageFullError(f"{text}; make room, and restart this member") from error
            if isinstance(error, OSError | apsw.IOError | apsw.CantOpenError | apsw.ReadOnlyError):
                raise StorageError(f"{text}; mend the disk, and restart this member") from error
            raise CorruptStorageError(f"{text}; {REMEDY}") from error

    def close(self) -> None:
        """Close the files. Idempotent."""
        self._is_closed = True
        while self._open:
            with suppress(apsw.Error):  # The log has what a file lacks.
                self._open.popitem()[1].close()

    def remove(self) -> None:
        """Delete the closed databases, because their log is gone."""
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)


def files_of(
    environment: Environment, data_dir: str | None, group: GroupId, replica: ReplicaId
) -> ReplicaFiles:
    """Return the databases of a log, and delete what earlier logs and unfinished copies have left."""
    if data_dir is None:
        return ReplicaFiles()
    if not environment.has_folders:
        images = None if environment.flushed is None else environment.flushed(data_dir)
        return ReplicaFiles(None, images, f"{replica}/")
    folder = Path(data_dir, "jobs", group, replica.rpartition("/")[2])
    for other in folder.parent.glob("*"):
        if other != folder:
            shutil.rmtree(other, ignore_errors=True)
    for draft in folder.glob("*.draft*"):
        with suppress(OSError):
            draft.unlink()
    return ReplicaFiles(folder)


def in_memory(image: bytes) -> apsw.Connection:
    """Return a database in memory that begins as a copy of a file's bytes."""
    connection = apsw.Connection(":memory:")
    with closing(apsw.Connection(":memory:")) as source:
        # Bytes 18 and 19 may name a write-ahead log. A deserialized database cannot grow beyond 1 GiB.
        source.deserialize("main", image[:18] + b"\x01\x01" + image[20:])
        with connection.backup("main", source, "main") as backup:
            backup.step()
    return connection


def _open(path: Path) -> File:
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        connection.set_busy_timeout(BUSY_MILLISECONDS)
        connection.execute(
            f"{FULL_FLUSHES} PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;"
            f" PRAGMA journal_size_limit = {WAL_BYTES_KEPT}"
        ).fetchall()
        return File(connection, path)
    except BaseException:
        connection.close()
        raise


def _generation(path: Path) -> int:
    return int(path.suffixes[0][1:])


def _unlink(path: Path) -> None:
    for ending in ("-wal", "-shm", ""):
        Path(f"{path}{ending}").unlink(missing_ok=True)


def _sync(file: IO[bytes]) -> None:
    if not isinstance(file, BytesIO):
        file.flush()
        sync_data(file.fileno())


def _sync_logs(paths: Sequence[Path]) -> None:
    """Flush the write-ahead logs. SQLite itself flushes what it moves from them into their files."""
    for path in paths:
        with suppress(FileNotFoundError):
            sync_file(Path(f"{path}-wal"))
    sync_folder(paths[0].parent)
