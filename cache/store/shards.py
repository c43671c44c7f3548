"""The SQLite file of a shard, and its replacement by the next *generation*.

A process that is stopped inside a write keeps the file's lock. The others then retire that generation, copy
it and go on. A file that is damaged, or cannot take a delete, is voided, and the next one begins empty.
A call checks after its commit or read that its generation is not retired, so the copy has all that counted.
"""

from __future__ import annotations

import errno
import functools
import os
import shutil
import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import apsw

from cache.runtime.guards import WalGuard
from cache.runtime.logs import GuardedLogger
from cache.runtime.system.files import read_at
from cache.runtime.system.locks import lock_file, open_folder, unlock_file
from cache.store.addresses import SHARDS
from cache.store.header import Header
from cache.store.schema import SCHEMA

logger = GuardedLogger(__name__)

FILE: Final = "rows.sqlite"
FILES: Final = frozenset({FILE, f"{FILE}-wal", f"{FILE}-shm"})
LARGE: Final = "large"
"""The folder of a generation's large values."""

# No mmap: SQLite maps the file anew after each write of another process, and a truncated file would crash us.
SETTINGS: Final = "pragma synchronous = off; pragma temp_store = memory; pragma cache_size = -512;"


class BusyError(Exception):
    """Another process is in the way, and nothing was changed. Try again, for `patience` seconds at least."""

    def __init__(self, reason: str, patience: float = 0.0) -> None:
        super().__init__(reason)
        self.patience = patience


class DamagedError(Exception):
    """A generation has lost a file, a large value, or the end of its write-ahead log."""


class ShardFile:
    """A connection to one generation.

    Raises:
        DamagedError, apsw.Error: the files are not whole.
    """

    def __init__(self, folder: Path) -> None:
        self.folder, self._log = folder, folder / f"{FILE}-wal"
        try:
            if not set(os.listdir(folder)) >= FILES:  # noqa: PTH208  # Only the names count.
                raise FileNotFoundError
            self.guard = WalGuard(folder / FILE)
        except FileNotFoundError:
            raise DamagedError("one of its files is gone") from None
        self.connection: apsw.Connection
        try:
            frames, salt = self._log_end()
            self.connection = _connect(folder / FILE)
            self.connection.execute("select count(*) from maps where number = 0").fetchall()
            self.guard.hold()
            # A first opener rebuilds the index from the log, and drops a damaged end in silence.
            frames_now, salt_now = self._log_end()
            if frames_now < frames and salt_now in (salt, bytes(8)):
                raise DamagedError("its write-ahead log has lost its end")
        except BaseException:
            self.close()
            raise

    def _log_end(self) -> tuple[int, bytes]:
        """Return the frames in the log, and the salt that changes at its restart (SQLite's WAL format)."""
        head = read_at(self.guard.index, 48, 0)
        return int.from_bytes(head[16:20], sys.byteorder), head[32:40]

    def connect_again(self) -> apsw.Connection:
        """Return a second connection, which the caller closes. It has no guard."""
        return _connect(self.folder / FILE)

    def has_queued_writes(self) -> bool:
        """Return whether the file has a write for a database. No other record is ever due."""
        return bool(
            self.connection.execute("select 1 from records where due is not null limit 1").get
        )

    def log_bytes(self) -> int:
        """Return the size of the write-ahead log."""
        with suppress(FileNotFoundError):
            return self._log.stat().st_size
        return 0

    def close(self) -> None:
        """Close the connection. This touches no file, so a forked child may do it."""
        if hasattr(self, "connection"):
            self.connection.close(True)
        self.guard.close()


def in_memory(schema: str = SCHEMA) -> apsw.Connection:
    """Return empty tables in this process's memory, by default those of a shard."""
    connection = _connect(":memory:")
    with closing(apsw.Connection(":memory:")) as source:
        source.deserialize("main", _image_of(schema))  # Itself, it could not grow beyond 1 GiB.
        with connection.backup("main", source, "main") as backup:
            backup.step()
    return connection


@functools.lru_cache(256)
def _image_of(schema: str) -> bytes:
    """Return an empty database. Copying it takes a fraction of the time of its statements."""
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute(schema).fetchall()
        return connection.serialize("main")


def create_shards(life: Path) -> None:
    """Create the first generation of each shard."""
    _create(life / "0.1", None)
    for shard in range(1, SHARDS):
        (folder := life / f"{shard}.1").mkdir(0o700)
        (folder / LARGE).mkdir(0o700)
        for name in FILES:
            shutil.copy(life / "0.1" / name, folder)


def has_queued_writes(life: Path) -> bool:
    """Return whether a file has a write for a database."""
    for folder in life.glob("[0-9]*.[0-9]*"):
        with suppress(DamagedError, apsw.Error), closing(ShardFile(folder)) as file:
            if file.has_queued_writes():
                return True
    return False


def remove_entries(life: Path) -> bool:
    """Empty the maps of a store that nobody has open, and keep its records. Return False if that fails."""
    try:
        for folder in life.glob("[0-9]*.[0-9]*"):
            with closing(ShardFile(folder)) as file:
                file.connection.execute(
                    "delete from terms; delete from entries; delete from spare_files;"
                    " update collections set entry = null; update maps set evicted = 0 where number = 0"
                )
            for path in (folder / LARGE).iterdir():
                path.unlink()
    except (DamagedError, apsw.Error, OSError):
        return False
    return True


def current_generation(life: Path, shard: int, header: Header, *, is_patient: bool) -> int:
    """Return the generation to use, and make it if the last one is retired.

    Raises:
        BusyError: another process is making it, and the caller `is_patient`.
        FileNotFoundError: the store's folder is gone.
        OSError, apsw.Error: there is no space for it.
    """
    while True:
        generation = max(_generations(life, shard), default=0)
        if not header.is_retired(shard, generation):
            return generation
        guard = open_folder(life)
        try:
            # The lock only saves work. The first complete copy wins.
            if not lock_file(guard) and is_patient:
                raise BusyError(f"another process is replacing a file in {life}")
            if generation == max(_generations(life, shard), default=0):
                _succeed(life, shard, generation, header)
        finally:
            unlock_file(guard)
            os.close(guard)


def void(header: Header, home: Path, shard: int, generation: int, reason: str) -> None:
    """Discard the rows of a shard, and log that."""
    header.void(shard, generation)
    logger.warning(
        "store.dropped folder=%s file=%d: a sixteenth of the cache begins empty, because %s",
        *(home, shard, reason),
    )


def _generations(life: Path, shard: int) -> list[int]:
    names = (name.partition(".") for name in os.listdir(life))  # noqa: PTH208  # It is faster.
    return [int(last) for first, _, last in names if first == str(shard) and last.isdigit()]


def _succeed(life: Path, shard: int, generation: int, header: Header) -> None:
    old = life / f"{shard}.{generation}"
    if generation == 0:  # All files of the shard are gone, and nobody knows their number.
        raise FileNotFoundError(old)
    is_void = header.is_void(shard, generation)
    draft = Path(tempfile.mkdtemp(prefix=f"{shard}.new-", dir=life))
    try:
        try:
            _create(draft, None if is_void else old)
        except (DamagedError, apsw.CorruptError, apsw.NotADBError) as error:
            if generation == max(_generations(life, shard)):
                void(header, life.parent, shard, generation, f"it is damaged ({error})")
            return
        try:
            draft.rename(life / f"{shard}.{generation + 1}")
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOENT):
                raise
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    for earlier in _generations(life, shard):
        if earlier <= generation:
            shutil.rmtree(life / f"{shard}.{earlier}", ignore_errors=True)


def _create(folder: Path, source: Path | None) -> None:
    """Make the files of a generation, empty or with the rows of `source`."""
    folder.mkdir(0o700, exist_ok=True)
    (folder / FILE).touch(0o600)  # SQLite gives the other files the same mode.
    (folder / LARGE).mkdir(0o700)
    if source is not None:
        _copy(source, folder)
        for path in source.glob(f"{LARGE}/*"):
            with suppress(
                FileNotFoundError
            ):  # It was spare. Otherwise its reader finds the damage.
                shutil.copy(path, folder / LARGE)
    with closing(_connect(folder / FILE)) as connection:
        connection.execute(SCHEMA if source is None else "").fetchall()
        connection.execute("pragma journal_mode = wal; select count(*) from maps").fetchall()


def _copy(source: Path, folder: Path) -> None:
    try:
        with closing(ShardFile(source)) as old, closing(apsw.Connection(str(folder / FILE))) as new:
            new.execute("pragma synchronous = off; pragma journal_mode = off").fetchall()
            with new.backup("main", old.connection, "main") as backup:
                backup.step()
    except (apsw.BusyError, apsw.ProtocolError):
        # The stopped process keeps out readers, and so all writers. The files are as after a crash.
        for name in (FILE, f"{FILE}-wal"):
            shutil.copy(source / name, folder / name)


def _connect(path: Path | str) -> apsw.Connection:
    connection = apsw.Connection(str(path), apsw.SQLITE_OPEN_READWRITE)
    try:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        # Otherwise SQLite compiles a statement with `limit ?` anew each time that it runs.
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
        connection.execute(SETTINGS).fetchall()
    except BaseException:
        connection.close(True)
        raise
    return connection
