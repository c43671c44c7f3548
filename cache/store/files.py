"""`Files`: one process's connections to one life of a store, and the transactions on them."""

from __future__ import annotations

import errno
import math
import os
import random
import threading
import weakref
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

import apsw

from cache.errors import IndeterminateError, OverloadedError, UnavailableError
from cache.runtime.forks import delaying_forks
from cache.runtime.guards import WalGuard
from cache.runtime.logs import GuardedLogger
from cache.runtime.system import machine
from cache.runtime.system.processor import NEEDS_FENCES
from cache.store.addresses import SHARD_SHIFT, SHARDS, At, locate, parts
from cache.store.eviction import Upkeep
from cache.store.folder import Life, end
from cache.store.header import (
    PROCESSES_MAX,
    READ_MASK,
    SHARD_STAMPS,
    SHORT,
    STAMP_SHIFT,
    Header,
    cell_of,
    fence,
)
from cache.store.large_values import Draft, ReusedError
from cache.store.operation import Check, Operation
from cache.store.reserve import FULL_BYTES
from cache.store.rows import Rows
from cache.store.schema import SCHEMA
from cache.store.settings import StoreSettings
from cache.store.shards import (
    BusyError,
    DamagedError,
    ShardFile,
    current_generation,
    in_memory,
    void,
)

logger = GuardedLogger(__name__)

R = TypeVar("R")

STUCK_SECONDS: Final = 1.0
"""Seconds for which a process may hold a file without progress, before the others go on in a copy."""

TICK_STEPS: Final = 1000
"""Instructions of SQLite between two signs of a writer's progress. Those of a repeated statement add up."""

STEP_BYTES_MAX: Final = 64 << 10
"""Bytes that are written to a shard between two rounds of upkeep. A small limit has smaller steps."""

CHECKPOINT_PAGES: Final = 64
"""The size at which a write-ahead log is copied to its file. Small logs stay in the processor's cache."""

LOG_PAGES_MIN: Final = 16
LOG_PAGES_MAX: Final = 128
"""The size to which a log is cut afterwards, by the limit. At four times that size, it is emptied."""

LOG_BYTES_MAX: Final = 16 << 20
"""The size of a log that shows a stopped reader."""

FRAME_BYTES: Final = 4400

Remembered = tuple[int, int, float, bytes | None]
"""A key's slot, its stamp, the monotonic instant until which it holds, and its value if it has one."""


@dataclass(frozen=True, slots=True)
class Layout:
    """How a store places and keeps its rows. The default is that of one host."""

    locate: Callable[[str, bytes], At] = locate
    parts: Callable[[str], list[At]] = parts
    rows: Callable[..., Rows] = Rows
    schema: Callable[[int], str] = lambda _: SCHEMA
    """The tables of a shard in memory. `rows` adds to those of a file."""
    chance: Callable[[], float] = random.random
    has_upkeep: bool = True
    """Whether this process purges and evicts. In a cluster, only the member does."""


class _Shard:
    """A slot for the connection to one shard."""

    def __init__(self, number: int, seat: int, header: Header) -> None:
        self.number = number
        self.tick = header.ticker(number)
        self.mark = number * PROCESSES_MAX + seat
        """This process's cell in `Header.writing`."""
        self.lock = threading.RLock()
        """Guards the connection and all other fields. A signal handler may need it during a fork."""
        self.rows: Rows | None = None
        self.connection: apsw.Connection
        self.file: ShardFile | None = None
        self.guard: WalGuard | None = None
        """Watches over each call, unless the files are in memory, where no backup looks."""
        self.log_pages = 0
        self.generation, self.cell = 1, cell_of(number, 1)
        self.stuck: dict[str, tuple[object, float]] = {}
        """For each kind of obstacle: how things stood when this process first met it, and when that was."""

    def fit_log(self, limit: int) -> None:
        """Let the write-ahead log take a small share of the store's limit."""
        if (pages := max(LOG_PAGES_MIN, min(LOG_PAGES_MAX, limit >> 21))) != self.log_pages:
            self.connection.wal_autocheckpoint(min(pages, CHECKPOINT_PAGES))
            self.connection.pragma("journal_size_limit", pages * FRAME_BYTES)
            self.log_pages = pages

    def checkpoint(self, mode: str) -> int:
        """Copy the write-ahead log into the file, and return how many of its pages are there."""
        try:
            if self.guard is not None:
                self.guard.begin_write()
            return int(self.connection.execute(f"pragma wal_checkpoint({mode})").get[2])
        finally:
            if self.guard is not None:
                self.guard.end_write()

    def close(self) -> None:
        file, self.file, self.rows, self.guard = self.file, None, None, None
        self.log_pages = 0
        if file is not None:
            file.close()


class Files:
    """The shards of a store. Without a `life`, they are in this process's memory."""

    def __init__(
        self, life: Life | None, monotonic: Callable[[], float], origin: float, layout: Layout
    ) -> None:
        self.layout = layout
        self.committed: list[Any] = []  # Any: the `Change` of a cluster
        """The changes that a member has yet to replicate."""
        self.life = life
        self.header = Header() if life is None else life.header
        self.holder = os.getpid() if life is None else life.seats.holder
        self.pid = os.getpid()
        self.settings = StoreSettings()
        self.settings.origin = origin
        self.trusted_until = -math.inf
        """The monotonic instant until which the files may be used without a check."""
        self.recent: dict[str, dict[str | bytes, Remembered]] = {}
        self.recent_bytes = 0
        self.drafts: dict[int, Draft] = {}
        self.lasting: list[tuple[int, float, Any]] = [(0, -math.inf, None)] * SHARDS
        """For each shard: a stamp, an end, and the last lasting operation with its result."""
        seat = life.seats.seat if life else 0
        self.shards = [_Shard(number, seat, self.header) for number in range(SHARDS)]
        self.is_closed = False
        self.signal_count = 0
        self._needs_guards = life is not None and (life.is_kept or not life.is_in_memory)
        self._monotonic = monotonic
        attempt = partial(Files._try, weakref.proxy(self))
        self.upkeep = Upkeep(
            self.header, self.settings, attempt, layout.parts, layout.chance, monotonic
        )
        self.defers_upkeep: Callable[[], bool] = bool
        """Arranges for the remaining steps of `upkeep`, and returns False if the writer has to do them."""

    def is_alive(self, holder: int) -> bool:
        """Return whether the process with an id still uses the store."""
        return holder == self.holder or (self.life is not None and self.life.seats.is_alive(holder))

    def run(
        self, operation: Operation[R], check: Check | None = None, *, is_upkeep: bool = False
    ) -> R:
        """Run an operation, and the upkeep that it has made due.

        Raises:
            BusyError: try again.
            OverloadedError: the disk is full.
            IndeterminateError: this process was stopped inside the write, and the others went on.
        """
        header, settings = self.header, self.settings
        shard = self.shards[number := operation.at[2] >> SHARD_SHIFT]
        with shard.lock:
            try:
                rows = shard.rows
                if rows is None or header.retired[shard.cell] >= shard.generation:
                    rows = self._connect(shard)
                rows.written, rows.operation, guard = 0, operation, shard.guard
                try:
                    if guard and operation.sweeps and (seen := self._look(shard, rows, operation)):
                        return seen
                    if operation.writes:
                        if guard is not None or header.numbers[SHORT] or NEEDS_FENCES:
                            self._begin_with_care(shard, operation)
                        header.writing[shard.mark] = 1
                        header.stamps[SHARD_STAMPS + number] = header.new_stamp()
                    now = self._monotonic() + settings.origin
                    if (result := operation.try_alone(rows, now)) is None:
                        result = self._transact(shard, rows, operation, check)
                except BaseException:
                    # One call into C, which no interrupt can precede, ends the lock or the snapshot.
                    rows.run("rollback" if shard.connection.in_transaction else "")
                    rows.changes.clear()
                    header.written[number] += rows.written  # The next upkeep removes its files.
                    raise
                finally:
                    header.writing[shard.mark] = 0
                    if guard is not None:
                        guard.end_write() if operation.writes else _require_held(guard)
            except (apsw.Error, DamagedError, OSError) as error:
                return self._recover(shard, operation, error)
            if header.retired[shard.cell] >= shard.generation:
                raise _replaced_during(operation)
            if shard.stuck and rows.written:
                shard.stuck.pop("lock", None)
                self._repay(shard)
            while rows.signals:
                self.signal_count += 1
                header.stamps[(rows.signals.pop() & READ_MASK) >> STAMP_SHIFT] = header.new_stamp()
            if rows.changes:
                self.committed += rows.changes
                rows.changes.clear()
            written = rows.written
        if written and not is_upkeep and self.layout.has_upkeep:
            due = header.written[number] = header.written[number] + written
            if due > STEP_BYTES_MAX or due > settings.limit >> 9 or settings.has_bounds:
                self._keep_up(shard, operation, written, due)
        return result

    def _look(self, shard: _Shard, rows: Rows, operation: Operation[R]) -> R | None:
        """Return the result of a sweep that finds nothing, without waiting for the guard of a writer."""
        assert shard.guard is not None, "otherwise `try_alone` takes no lock anyway"
        result = operation.try_alone(rows, self._monotonic() + self.settings.origin)
        _require_held(shard.guard)
        self._require_current(shard)
        return result

    def _keep_up(self, shard: _Shard, operation: Operation[Any], written: int, due: int) -> None:
        """Do a first step of the upkeep that a write has made due. `due` adds the earlier writes."""
        if due > STEP_BYTES_MAX or due > self.settings.limit >> 9:
            self.header.written[shard.number] = 0
            self._bound_log(shard, due)
            self.upkeep.owe(operation.at, due, adds=not (operation.removes or operation.frees))
        if self.settings.has_bounds:
            self.upkeep.owe_to_map(operation.at, written)
        if self.upkeep.step() and not (self.upkeep.may_wait and self.defers_upkeep()):
            while self.upkeep.step():
                pass

    def _begin_with_care(self, shard: _Shard, operation: Operation[Any]) -> None:
        """Prepare a write for a full disk, a folder that backups open, or a processor such as ARM."""
        if self.header.numbers[SHORT] and not (operation.removes or operation.frees):
            assert self.life is not None, "only files have a reserve"
            if not self.life.reserve.fill(self.settings.limit):
                raise _full(self.life)
        if shard.guard is not None:
            shard.guard.begin_write()
        self.header.writing[shard.mark] = 1
        if NEEDS_FENCES:
            fence()

    def _try(self, operation: Operation[Any]) -> Any:  # Any: the operation's result
        with suppress(BusyError, OverloadedError, UnavailableError, IndeterminateError):
            return self.run(operation, is_upkeep=True)
        return None

    def _transact(
        self, shard: _Shard, rows: Rows, operation: Operation[R], check: Check | None
    ) -> R:
        if not operation.writes:
            try:
                return self._apply(shard, rows, operation, None, locks=False)
            except ReusedError:  # Without the lock, a frequent writer could starve a slow read.
                rows.run("rollback")
        return self._apply(shard, rows, operation, check, locks=True)

    def _apply(
        self,
        shard: _Shard,
        rows: Rows,
        operation: Operation[R],
        check: Check | None,
        *,
        locks: bool,
    ) -> R:
        rows.run("begin immediate" if locks else "begin")
        known = len(rows.numbers)
        try:
            if locks:  # The ticks of a reader or a waiter would hide a stopped writer.
                self._require_current(shard)  # The files of large values may be being copied.
                rows.large.begin()
                shard.stuck.pop("lock", None)
                shard.connection.set_progress_handler(shard.tick, TICK_STEPS)
            result = operation.apply(rows, self._monotonic() + self.settings.origin)
            if check is not None and operation.writes:
                check(result)
            self._require_current(shard)
            rows.run("commit")
        except BaseException:
            if len(rows.numbers) != known:
                rows.numbers.clear()
            raise
        finally:
            if locks:
                shard.connection.set_progress_handler(None)
        return result

    def _require_current(self, shard: _Shard) -> None:
        if self.header.retired[shard.cell] >= shard.generation:
            raise BusyError("a file was replaced")

    def peek(self, at: At) -> tuple[int, tuple[bytes, float, float | None] | None]:
        """Return the stamp under which a key's row may be remembered, or -1, and `Rows.peek`.

        A writer marks the shard, replaces the stamp, commits, and removes its mark. If its commit comes after
        our read, we either see its mark, or it replaces the stamp after we have read that.

        That needs each side's steps to be seen in their order. x86 keeps it. On ARM, a `fence` separates the
        mark from the stamp on both sides. SQLite's own barriers surround the commit and the start of the
        read, and the GIL is released and acquired between the commit and the removal of the mark.

        Raises:
            BusyError: run a `Get` instead.
        """
        number, header = at[2] >> SHARD_SHIFT, self.header
        shard = self.shards[number]
        with shard.lock:
            stamp = header.stamps[(at[2] & READ_MASK) >> STAMP_SHIFT]
            is_quiet = header.is_quiet(number)
            rows = shard.rows
            try:
                if rows is None or header.retired[shard.cell] >= shard.generation:
                    if self.layout.has_upkeep:  # Only an operation gets past an obstacle.
                        raise BusyError("the file is not open")
                    rows = self._connect(shard)
            except (apsw.Error, DamagedError, OSError) as error:
                raise BusyError(str(error)) from None
            try:
                found = rows.peek(at)
            except (apsw.Error, DamagedError, OSError) as error:
                raise BusyError(str(error)) from None
            except BaseException:
                rows.run("")  # It ends the snapshot of an interrupted read.
                raise
            if shard.guard is not None:
                _require_held(shard.guard)
            self._require_current(shard)
        return stamp if is_quiet else -1, found

    def reader(self, operation: Operation[R]) -> Callable[[], R] | None:
        """Return a function that runs a read on a connection of its own, so that it keeps no caller waiting.

        That raises `BusyError` for any obstacle. Without files, there is no such function.
        """
        shard = self.shards[operation.at[2] >> SHARD_SHIFT]
        if (file := shard.file) is None:
            return None
        generation = shard.generation

        def read() -> R:
            try:
                with delaying_forks(), closing(file.connect_again()) as connection:
                    rows = Rows(
                        connection,
                        shard.number,
                        self.header,
                        self.settings,
                        self.holder,
                        self.is_alive,
                    )
                    rows.operation = operation
                    rows.run("begin")
                    result = operation.apply(rows, self._monotonic() + self.settings.origin)
            except (apsw.Error, DamagedError, OSError) as error:
                raise BusyError(str(error)) from None
            if self.header.is_retired(shard.number, generation):
                raise BusyError("a file was replaced")
            return result

        return read

    # -- obstacles -----------------------------------------------------------------------------

    def _connect(self, shard: _Shard) -> Rows:
        shard.close()
        if self.is_closed:
            raise BusyError("the store has moved to new files")
        if self.life is None:
            shard.connection = in_memory(self.layout.schema(shard.number))
        else:
            is_patient = not self._has_lasted(shard, "copy", shard.generation)
            folder = self.life.folder
            shard.generation = current_generation(
                folder, shard.number, self.header, is_patient=is_patient
            )
            shard.cell = cell_of(shard.number, shard.generation)
            shard.file = ShardFile(folder / f"{shard.number}.{shard.generation}")
            shard.connection = shard.file.connection
            if self._needs_guards:
                shard.guard = shard.file.guard
                shard.guard.has_held()
            shard.fit_log(self.settings.limit)
        shard.stuck.clear()
        shard.rows = self.layout.rows(
            shard.connection, shard.number, self.header, self.settings, self.holder, self.is_alive
        )
        shard.rows.large.drafts = self.drafts
        return shard.rows

    def _has_lasted(self, shard: _Shard, obstacle: str, state: object) -> bool:
        """Return whether this process has met an obstacle for `STUCK_SECONDS`, with no change of `state`."""
        now = self._monotonic()
        if shard.stuck.get(obstacle, (None,))[0] != state:
            shard.stuck[obstacle] = state, now
        return now - shard.stuck[obstacle][1] > STUCK_SECONDS

    def _recover(self, shard: _Shard, operation: Operation[R], error: Exception) -> R:
        """Clear the way for another attempt and raise `BusyError`, or give the operation's outcome."""
        if (life := self.life) is None:
            raise error
        if isinstance(error, (apsw.BusyError, apsw.ProtocolError)):
            self._pass_stopped_writer(shard)
            raise BusyError(f"another process has locked a file in {life.home}") from None
        try:
            if isinstance(error, FileNotFoundError):
                raise error
            is_full = (
                isinstance(error, apsw.FullError) or machine.free_bytes(life.folder) < FULL_BYTES
            )
        except FileNotFoundError:
            if life.is_current():
                logger.warning("store.dropped folder=%s: some of its files are gone", life.home)
                end(life.home)
            self.trusted_until = -math.inf
            raise BusyError(f"the files in {life.home} were removed") from None
        is_damage = isinstance(error, (DamagedError, apsw.CorruptError, apsw.NotADBError))
        if not is_damage and (
            is_full or getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT)
        ):
            return self._on_full_disk(shard, operation, life)
        if not is_damage and not isinstance(
            error, (apsw.IOError, apsw.SQLError, apsw.ConstraintError)
        ):
            raise UnavailableError(
                f"a file in {life.home} cannot be used: {error}; check its permissions, and `ulimit -n`"
            ) from error
        if not self.header.is_retired(shard.number, shard.generation):
            self._void(shard, life, f"it is damaged ({error})")
        raise BusyError(f"a file in {life.home} is damaged: {error}") from error

    def _pass_stopped_writer(self, shard: _Shard) -> None:
        progress: object = shard.generation  # Its first opener keeps out readers, too.
        if shard.rows is not None:
            with suppress(apsw.Error):
                progress = shard.rows.run("pragma data_version").fetchall()
        if self._has_lasted(shard, "lock", (progress, self.header.progress[shard.number])):
            self._retire(shard, "a stopped process holds its lock")

    def _retire(self, shard: _Shard, reason: str) -> None:
        self.header.retire(shard.number, shard.generation)
        logger.info("store.replaced file=%s: %s", shard.file and shard.file.folder, reason)

    def _void(self, shard: _Shard, life: Life, reason: str) -> None:
        void(self.header, life.home, shard.number, shard.generation, reason)
        shard.close()

    def _on_full_disk(self, shard: _Shard, operation: Operation[R], life: Life) -> R:
        """Refuse a write, unless it may spend the reserve.

        A removal must not fail, or the old value would stay. So without a reserve it voids the file, unless
        that has queued writes, which exist nowhere else.
        """
        is_vital = operation.removes or operation.frees or not operation.writes
        is_first = shard.rows is not None and not self._has_failed_before(shard)
        if is_first or (is_vital and life.reserve.spend()):
            shard.stuck["spent"] = True, 0.0
            if shard.rows is not None:
                with suppress(apsw.Error):  # The log can then be written from its start.
                    shard.checkpoint("restart")
            raise BusyError(f"the disk of {life.home} is full")
        self._repay(shard)
        is_void = self.header.is_void(shard.number, shard.generation)
        if (
            operation.removes
            and not is_void
            and not (shard.file and shard.file.has_queued_writes())
        ):
            self._void(shard, life, "its disk is too full for a delete")
            raise BusyError(f"the disk of {life.home} is full")
        if is_void and (operation.removes or not operation.writes):
            nothing = Rows(
                in_memory(), shard.number, self.header, self.settings, self.holder, self.is_alive
            )
            return operation.apply(nothing, self._monotonic() + self.settings.origin)
        raise _full(life)

    def _repay(self, shard: _Shard) -> None:
        """Return to the reserve what a large transaction on a full disk has taken for the write-ahead log."""
        if shard.stuck.pop("spent", None) and self.life is not None and shard.file is not None:
            if shard.file.log_bytes() > (LOG_PAGES_MIN + shard.log_pages) * FRAME_BYTES:
                with suppress(apsw.Error):
                    shard.checkpoint("truncate")
                self.life.reserve.top_up(self.settings.limit)

    def _has_failed_before(self, shard: _Shard) -> bool:
        """Return False and True in turn, so that each call on a full disk gets one more attempt."""
        if shard.stuck.pop("full", None):
            return True
        shard.stuck["full"] = True, 0.0
        return False

    def _bound_log(self, shard: _Shard, changed: int) -> None:
        """Give back the space of a large change, and keep a stopped reader from growing the log."""
        with shard.lock, suppress(apsw.Error):
            if shard.file is None or shard.rows is None:
                return
            shard.fit_log(self.settings.limit)
            if max(changed, shard.file.log_bytes()) < 4 * shard.log_pages * FRAME_BYTES:
                return
            copied = shard.checkpoint("truncate")
            if copied == 0 and shard.file.log_bytes() == 0:
                shard.stuck.pop("log", None)
            elif shard.file.log_bytes() >= LOG_BYTES_MAX and self._has_lasted(shard, "log", copied):
                self._retire(shard, "a stopped process is reading it")

    def close(self) -> None:
        """Close the connections, and forget all rows: a recovery may bring back a killed writer's commit."""
        self.is_closed, self.trusted_until, self.recent = True, -math.inf, {}
        for shard in self.shards:
            with shard.lock:
                shard.close()


def _require_held(guard: WalGuard) -> None:
    if not guard.has_held():
        raise BusyError("other code of this process has closed a file during a read")


def _replaced_during(operation: Operation[Any]) -> Exception:
    if not operation.writes:
        return BusyError("a file was replaced")
    return IndeterminateError(
        "this process was stopped inside a write, and the others went on in a copy of the file, which may"
        " lack that write; read the key before you repeat the call"
    )


def _full(life: Life) -> OverloadedError:
    option = "data_dir" if life.is_kept else "directory"
    return OverloadedError(
        f"the disk of {life.home} is full; free some space, or choose another {option}="
    )
