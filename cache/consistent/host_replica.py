"""`HostReplica`: the state that one process computes from the log of its host.

The log is a series of generations, `<group>.<number>`, of which only the highest counts. Each has a head, a
snapshot and then batches of entries. One mechanism ends a generation that is long, damaged, removed, or
locked by a stopped process: somebody retires it, and a process that has all witnessed rows makes the next one
from its memory. If there is no such process, an operator decides.
"""

from __future__ import annotations

import errno
import math
import re
import secrets
import shutil
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from cache.cluster.raft.messages import EntryKind, LogEntry
from cache.cluster.raft.sessions import AppliedEntry, AppliedState
from cache.consistent.earlier_log import reject_other_groups
from cache.consistent.host_file import FILES, LogFile, create
from cache.consistent.machine import ConsistentMachine
from cache.errors import ClosedError, ConfigError, RejectedError, UnavailableError
from cache.runtime.clock import Clock
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.system.files import sync_folder
from cache.runtime.system.machine import NETWORK_FILE_SYSTEMS, file_system, free_bytes
from cache.store.private import make_private_folder
from cache.store.shards import BusyError, DamagedError
from cache.upgrades.shared_log import read_shared_log

logger = GuardedLogger(__name__)

FORMAT: Final = 2
"""Version of the files. Every later one keeps it at the start of the first row."""

LOG_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes of batches after which a generation ends; twice the state's size if that is more."""

SPARE_BYTES: Final = 512 * 1024
"""Free bytes that the next generation needs besides the state."""

CARE_INTERVAL: Final = 0.5
"""Seconds between two calls of `look_after`."""

SUCCESSOR_TIMEOUT: Final = 0.25
"""Seconds that the others leave to the retiring process for making the next generation."""

PATIENCE: Final = 1.0
"""Seconds for which one write may keep the file's lock before the others go on without that file."""

LEAP: Final = 1 << 24
"""Indexes that `give_up` skips: more than a generation has, so fencing tokens still rise."""

CLOCK_SLACK: Final = 0.001
HEAD_ROW: Final = 1
SNAPSHOT_ROW: Final = 2

Operation = tuple[EntryKind, bytes, int, int, int]
"""The fields of a `LogEntry` that follow its time."""


class _Format(msgspec.Struct, array_like=True):
    format: int


class _Head(_Format):
    id: bytes
    parent: bytes
    """The id of the generation whose state after `parent_rows` rows is the snapshot; empty if none is."""
    parent_rows: int
    index: int
    time: float
    ahead: float


class _Batch(msgspec.Struct, array_like=True):
    time: float
    ahead: float
    """Seconds that the log's time is ahead of the monotonic clock. It rises when that clock restarts."""
    operations: Sequence[Operation]


_BATCHES: Final = msgspec.msgpack.Decoder(_Batch)


class HostReplica:
    """Reads and extends one group's log. The calls block, so they run in a thread, inside `turn`.

    They raise `BusyError` instead of waiting for another process.
    """

    def __init__(self, name: str, folder: Path, clock: Clock) -> None:
        self.machine = ConsistentMachine()
        self.index = 0
        self.path = folder
        """The latest generation that this process knows."""
        self.uuid = ""
        self.damage = ""
        self.has_written = False
        """Whether the last turn may have added a row."""
        self._name, self._folder, self._clock = name, folder, clock
        self._state = AppliedState(self.machine)
        self._empty = self._state.snapshot()
        self._time = self._ahead = 0.0
        self._file: LogFile | None = None
        self._id = b""
        self._number = self._rows = self._flushed_rows = self._bytes = 0
        self._has_reached_end = False
        """Whether this process has once read the whole file. After a power cut the witness may lag."""
        self._succeeds_at = math.inf
        self._blocked = (0, math.inf)
        """The last row when the file was first found locked, and that time."""
        self._patience = PATIENCE
        self._is_closed = False
        self._lock = threading.Lock()
        # A child can close only a connection that no thread was using.
        watch(self, HostReplica._in_child, before=HostReplica._hold, in_parent=HostReplica._release)

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Keep out forks and other threads, and turn failures into `UnavailableError`."""
        try:
            with self._lock:
                self.has_written = False
                if self._is_closed:
                    raise ClosedError(f"group {self._name}: this node is closed")
                yield
        except OSError as error:
            reason = error.strerror or error
            raise UnavailableError(f"group {self._name}: {self._folder}: {reason}") from error
        finally:
            if self._is_closed:
                self.close()

    def close(self) -> None:
        """Close the file now, or at the end of the running turn."""
        self._is_closed = True
        if self._lock.acquire(blocking=False):
            try:
                self._drop()
            finally:
                self._lock.release()

    def _hold(self) -> None:
        self._lock.acquire()

    def _release(self) -> None:
        self._lock.release()

    def _in_child(self) -> None:
        self._release()
        self.close()

    def _drop(self) -> None:
        file, self._file, self._id = self._file, None, b""
        if file is not None:
            file.close()

    # -- between turns ---------------------------------------------------------------------------

    def is_current(self) -> bool:
        """Return whether the state has everything that any process has answered. This does not block."""
        return not self._lock.locked() and self._is_at_end()

    def _is_at_end(self) -> bool:
        if (file := self._file) is None or not self._has_reached_end:
            return False
        return file.witnessed() == self._rows and not file.is_retired()

    def is_due(self) -> bool:
        """Return whether the log needs an entry, to expire something or to follow a restarted clock."""
        now = self._clock.monotonic() + self._ahead
        return not self._time - CLOCK_SLACK <= now < self._state.due_at

    # -- reading and writing ---------------------------------------------------------------------

    def catch_up(self) -> None:
        """Apply the log to its end."""
        while True:
            try:
                if self._read() is not None:
                    return
                self._move_on()
            except DamagedError as error:
                if self._latest() <= self._number:  # Otherwise it was removed for its successor.
                    raise self._report(error) from error
                self._drop()

    def append(self, operations: Sequence[Operation]) -> list[AppliedEntry]:
        """Write a batch, flush it, and return the results of its entries."""
        if self._is_long():
            self._retire()
        if not self._is_at_end():
            self.catch_up()
        assert self._file is not None, "`catch_up` has opened it"
        now = self._clock.monotonic()
        ahead = max(self._ahead, self._time - now)
        batch = msgspec.msgpack.encode(_Batch(now + ahead, ahead, operations))
        self.has_written = True
        try:
            row = self._file.append(batch, self._rows)
        except BusyError:
            self.has_written = False
            self._note_blocked()
            raise
        except OSError as error:
            self.has_written = error.errno != errno.ENOSPC
            if self.has_written:  # After a failed flush, nobody knows what the disk has.
                self._retire()
            raise
        except DamagedError:
            self._retire()
        else:
            if results := self._read(row, batch):
                return results
        raise BusyError("its file is being replaced")  # The session applies a repetition once.

    def _is_long(self) -> bool:
        size = self.machine.used_bytes
        if self._file is None or self._bytes < max(LOG_BYTES_MAX, 2 * size):
            return False
        return not self._file.is_in_place() or free_bytes(self._folder) > 2 * size + SPARE_BYTES

    def _note_blocked(self) -> None:
        now = self._clock.monotonic()
        if self._blocked[0] != self._rows:
            self._blocked = self._rows, now
        elif now > self._blocked[1] + self._patience:
            logger.warning("shared_log.blocked %s: a process is stopped inside a write", self.path)
            self._retire()

    def _read(self, wanted: int = 0, batch: bytes = b"") -> list[AppliedEntry] | None:
        """Apply the new rows, and return the results of `batch` in row `wanted`; None after the end mark."""
        if (file := self._file) is None or file.is_retired():
            return None
        try:
            rows = [batch] if wanted == self._rows + 1 else file.read(self._rows)
        except BusyError:
            self._note_blocked()
            raise
        except DamagedError:
            self._retire()
            return None
        file.witness(self._rows + len(rows))
        if file.is_retired():
            return None
        results = self._apply(rows, wanted)
        if not self._has_reached_end:
            self._has_reached_end, self.damage = True, ""
            self._remove_earlier()
        return results

    def _apply(self, rows: list[bytes], wanted: int = 0) -> list[AppliedEntry]:
        results: list[AppliedEntry] = []
        try:
            for row in rows:
                batch = _BATCHES.decode(row)
                self._rows, self._bytes = self._rows + 1, self._bytes + len(row)
                self._time, self._ahead = max(self._time, batch.time), max(self._ahead, batch.ahead)
                for operation in batch.operations:
                    self.index += 1
                    done = self._state.apply(LogEntry(self.index, 0, self._time, *operation))
                    if self._rows == wanted:
                        results.append(done)
        except BaseException:
            self._drop()  # The state may be half changed, so the next turn loads it again.
            raise
        return results

    # -- generations -----------------------------------------------------------------------------

    def _latest(self) -> int:
        pattern = re.compile(rf"{re.escape(self._name)}\.(\d+)")
        found = (pattern.fullmatch(path.name) for path in self._folder.glob("*") if path.is_dir())
        return max((int(one[1]) for one in found if one), default=0)

    def _retire(self) -> None:
        if self._file is not None and not self._file.is_retired():
            self._file.retire()
            self._succeeds_at = self._clock.monotonic()

    def _move_on(self) -> None:
        """Open the latest generation, or make the one that is missing."""
        _prepare(self._folder)
        latest = self._latest()
        if latest > (0 if self._file is None else self._number):
            self._open(latest)
        elif self._file is not None:
            self._succeed(self._file)
        else:
            reject_other_groups(self._folder, self._name)
            if damage := self._start():
                raise DamagedError(damage)
            self._create(b"")

    def _start(self) -> str:
        """Take the state that precedes the first generation; return what is damaged in it."""
        self._state.restore(self._empty)
        earlier = read_shared_log(self._folder, self._name, self._state)
        self.index, self._time, self._ahead = earlier.index + LEAP, earlier.time, 0.0
        self._point_at(earlier.number)
        return earlier.damage if not self._latest() else ""  # Its importer removes the files.

    def _point_at(self, number: int) -> None:
        self._number, self.path = number, self._folder / f"{self._name}.{number}"
        self.uuid = f"{number}"
        with suppress(FileNotFoundError):
            self.uuid += f"-{self.path.stat().st_ino:x}"

    def _succeed(self, file: LogFile) -> None:
        now = self._clock.monotonic()
        if self._succeeds_at == math.inf:
            # If the files are gone, the retiring process may be at a later generation, and restore that.
            self._succeeds_at = now + (
                SUCCESSOR_TIMEOUT if file.is_in_place() else 4 * CARE_INTERVAL
            )
        if now < self._succeeds_at:
            raise BusyError("another process is replacing its file")
        witnessed = file.witnessed()
        try:
            self._apply(file.read(self._rows))
        except (DamagedError, BusyError, OSError) as error:
            if not self._has_reached_end or self._rows < witnessed:
                raise
            logger.warning("shared_log.mended %s: %s; the next file replaces it", self.path, error)
        self._create(self._id)
        self._patience = PATIENCE + 2 * (self._clock.monotonic() - now)  # The disk may be slow.

    def _create(self, parent: bytes) -> None:
        # The wall clock keeps tokens above those of a log that is lost.
        index = max(self.index, int(self._clock.wall() * 1e6))
        head = _Head(
            FORMAT, secrets.token_bytes(8), parent, self._rows, index, self._time, self._ahead
        )
        rows = msgspec.msgpack.encode(head), self._state.snapshot()
        create(self._folder / f"{self._name}.{self._number + 1}", self.path.name, rows)

    def _open(self, number: int) -> None:
        file = None
        try:
            file = LogFile(self._folder / f"{self._name}.{number}")
            head = _head_of(file)
            for folder in (self._folder, self._folder.parent):  # Its maker may have been killed.
                sync_folder(folder)
            if self._latest() != number:  # A paused process can make a removed generation again.
                return
            if not self._reach_snapshot(head):
                (snapshot,) = file.read(HEAD_ROW, SNAPSHOT_ROW)
                self._drop()
                self._state.restore(snapshot)
            file, self._file = self._file, file
        except (DamagedError, OSError) as error:
            if self._latest() != number:
                return
            if isinstance(error, DamagedError):
                self._point_at(number)
                if file is not None:
                    file.retire()
            raise
        finally:
            if file is not None:
                file.close()
        self._point_at(number)
        self._id, self.index, self._time, self._ahead = head.id, head.index, head.time, head.ahead
        self._rows, self._flushed_rows, self._bytes = SNAPSHOT_ROW, 0, 0
        self._has_reached_end, self._succeeds_at, self._blocked = False, math.inf, (0, math.inf)

    def _reach_snapshot(self, head: _Head) -> bool:
        """Try to get the state of the next generation from this one, which is cheaper than loading it."""
        if self._file is None or head.parent != self._id:
            return False
        with suppress(DamagedError, BusyError, OSError):
            self._apply(self._file.read(self._rows, head.parent_rows))
        return self._rows == head.parent_rows

    def _remove_earlier(self) -> None:
        for path in self._folder.glob(f"{self._name}.*"):
            number = path.name.split(".")[1]
            if number.isdigit() and int(number) < self._number:
                shutil.rmtree(path, ignore_errors=True) if path.is_dir() else path.unlink(True)

    # -- maintenance -----------------------------------------------------------------------------

    def look_after(self) -> None:
        """Replace a generation that was retired or removed, and flush the witness."""
        if self._file is None:
            return
        self.catch_up()
        if not (self._file.is_in_place() and self._latest() == self._number):
            if not self._file.is_retired():
                logger.error(
                    "shared_log.removed %s while in use: restored. A process that started in between"
                    " may lose the writes that it made to its own log",
                    self.path,
                )
            self._retire()
            self.catch_up()
        if self._flushed_rows != self._rows:
            self._file.flush_witness()
            self._flushed_rows = self._rows

    def leave(self) -> None:
        """Replace a damaged file, because this may be the last process with the state."""
        self.look_after()
        try:
            if self._file is not None:
                self._file.verify()
        except (DamagedError, OSError) as error:
            logger.warning("shared_log.mended %s: %s; the next file replaces it", self.path, error)
            self._retire()
            self.catch_up()

    def _report(self, error: DamagedError) -> UnavailableError:
        self._drop()
        damage = (
            f"group {self._name}: {self.path} is damaged: {error}. Processes that have it in memory"
            " rewrite it within a second: try again. If the error persists, no such process is left,"
            " and node.consistent.give_up continues without the missing entries"
        )
        if damage != self.damage:
            logger.error("shared_log.damaged %s", damage)
        self.damage = damage
        return UnavailableError(damage)

    def give_up(self, uuid: str) -> None:
        """Continue with what precedes the damage, or raise `RejectedError`."""
        with suppress(UnavailableError):
            self.catch_up()
        if not self.damage:
            raise RejectedError(
                f"group {self._name}: its log is intact; there is nothing to give up"
            )
        if uuid != self.uuid:
            raise RejectedError(
                f"group {self._name}: uuid {uuid!r} is not that of the damaged file, {self.uuid!r}"
            )
        if self.path.is_dir():
            self._salvage()
        logger.warning("shared_log.given_up %s: kept to %d", self.path, self.index)
        self.index = max(self.index + LEAP, int(self._clock.wall() * 1e6))
        self.machine.note_loss(self.index)
        self._drop()
        self._create(b"")
        self.catch_up()

    # -- backups ---------------------------------------------------------------------------------

    def hold(self) -> None:
        """Apply the log to its end, and keep all writers out until `let_go`."""
        self.catch_up()
        assert self._file is not None, "`catch_up` has opened it"
        (file := self._file).hold()
        self.catch_up()
        if self._file is not file:
            raise BusyError("its file was replaced")

    def is_held(self) -> bool:
        """Return whether `hold` still has effect. A writer that loses patience goes on in a new file."""
        return self._file is not None and not self._file.is_retired()

    def let_go(self) -> None:
        """Close the file. The state stays for `save`."""
        self._drop()

    def save(self) -> bytes:
        """Return the state as this process last read it."""
        return msgspec.msgpack.encode((self.index, self._time, self._state.snapshot()))

    def go_back_to(self, saved: bytes | None) -> None:
        """Continue from a result of `save`, or from nothing. No other process may use the log.

        What the log has issued since is unknown, so tokens and ids leap to the microseconds of the clock.
        """
        with suppress(UnavailableError):  # It is damaged.
            self.catch_up()
        later, now = self.machine.ids.state(), int(self._clock.wall() * 1e6)
        index, self._time, snapshot = 0, 0.0, self._empty
        if saved is not None:
            index, self._time, snapshot = msgspec.msgpack.decode(
                saved, type=tuple[int, float, bytes]
            )
        self._retire()
        self._drop()
        self._state.restore(snapshot)
        self.index, self._ahead = max(self.index, index, now) + LEAP, 0.0
        self._state.end_all_sessions(
            LogEntry(self.index, 0, self._time, EntryKind.NOOP, b"", 0, 0, 0)
        )
        self.machine.note_loss(self.index)
        self.machine.ids.skip_to(now, later)
        self._number = max(self._number, self._latest())
        self._create(b"")
        self.catch_up()

    def _salvage(self) -> None:
        for name in FILES:
            (self.path / name).touch(0o600)
        with closing(LogFile(self.path)) as file, suppress(DamagedError):
            file.retire()
            self._open(self._number)
            while self._file is not None:  # It ends at the first row that cannot be read.
                self._apply(file.read(self._rows, self._rows + 1))


def _head_of(file: LogFile) -> _Head:
    (row,) = file.read(0, HEAD_ROW)
    if (found := msgspec.msgpack.decode(row, type=_Format).format) != FORMAT:
        raise ConfigError(
            f"{file.path} has format {found}, and this release reads {FORMAT}; run the release that wrote it"
        )
    return msgspec.msgpack.decode(row, type=_Head)


def _prepare(folder: Path) -> None:
    for one in (
        *(one for one in (folder.parent.parent, folder.parent) if not one.exists()),
        folder,
    ):
        make_private_folder(one, "data_dir")
    if (kind := file_system(folder)) in NETWORK_FILE_SYSTEMS:
        raise ConfigError(
            f"{folder} is on {kind}, where processes cannot share a SQLite file; give `data_dir` or"
            " `directory` a folder on a disk of this host"
        )
