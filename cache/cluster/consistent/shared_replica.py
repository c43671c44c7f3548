"""`SharedReplica`: the state that one process computes from the shared log of its host.

The replica finds the latest file, applies it, appends its own entries and continues with the next file.
It creates a successor only to the file that it applied to its end.

**Damage** stops only a process that has yet to read the file. That process seals it, and one that has applied
all witnessed records writes the next file within a second. If there is none, an operator decides
(`give_up`). A process that shuts down verifies the file first (`leave`), because it may be the last one with
the state while the damage is still unnoticed.

**A removed folder** is noticed within seconds by the processes that have the file open (`look_after`). They
rotate the file, which restores everything. If another process started a new log in between, all continue with
the file that has the higher number.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from cache.asyncio_cleanup import FutureWaiters
from cache.clock import Clock
from cache.cluster.consistent.earlier_log import reject_other_groups
from cache.cluster.consistent.frames import FRAME_BYTES_MAX
from cache.cluster.consistent.shared_log import (
    MOUNTS,
    NOT_LOCAL,
    Beginning,
    CompletableRecordError,
    SharedLog,
    file_system,
)
from cache.cluster.consistent.shared_state import (
    LEAP,
    VERSION,
    Batch,
    DamagedError,
    Head,
    Operation,
    SharedState,
    SizedMachine,
)
from cache.cluster.consistent.state.commands import COMMAND_BYTES_MAX
from cache.cluster.raft.sessions import Applied, Effect
from cache.cluster.scope import Scope
from cache.descriptors import is_descriptor_limit
from cache.errors import (
    CacheError,
    ClosedError,
    ConfigError,
    IndeterminateError,
    RejectedError,
    UnavailableError,
)
from cache.logs import GuardedLogger
from cache.store.private import make_private_folder
from cache.threads import in_thread

logger = GuardedLogger(__name__)


FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes of records after which the file is rotated; twice the state's size if that is more."""

SPARE_BYTES: Final = 512 * 1024
"""Free bytes that a rotation needs besides the machine's state, for the sessions and the next records."""

BATCH_BYTES_MAX: Final = FRAME_BYTES_MAX - COMMAND_BYTES_MAX - 1024
"""Bytes of operations after which a batch takes no more. The last one and the head still fit into a frame."""

OPERATION_BYTES: Final = 40
"""Upper bound of the bytes that an operation takes besides its data."""

INLINE_BYTES_MAX: Final = 512 * 1024
"""Size of the largest state that is written or read without a thread, which takes a few milliseconds."""

OUTRUN_FACTOR: Final = 32
"""Factor by which `INLINE_BYTES_MAX` grows if the writers have ended a file while this process loaded it.
A thread's result takes several iterations of the event loop, in which they could fill the next file, too.
"""

SUCCESSOR_TIMEOUT: Final = 0.25
"""Seconds that processes wait for the one that ended a file to create a large successor."""

FLUSH_INTERVAL: Final = 0.25
"""Seconds from a command until the file is flushed to disk."""

CARE_INTERVAL: Final = 1.0
"""Seconds between two runs of `look_after`."""

LOOK_INTERVAL: Final = 0.03
"""Seconds between polls for a file that another process is creating."""

SLICE_FACTOR: Final = 4
"""Ratio of the time that a lagging process spends on the log to the time of its other work."""

SLICE_SECONDS_MAX: Final = 0.2
SLICE_STEPS_MAX: Final = 1024
"""Limits on the work of one `_advance`, which blocks the event loop."""

CLOCK_SLACK: Final = 0.001
"""Seconds by which rounding may put the log's time ahead of `now`."""

_BATCHES: Final = msgspec.msgpack.Decoder(Batch)
_HEADS: Final = msgspec.msgpack.Decoder(Head)
_ENCODER: Final = msgspec.msgpack.Encoder()


class _Phase(Enum):
    """The state of the latest file that this process knows."""

    CLOSED = "nothing was read yet"
    OPENING = "its initial state is not loaded, so the state here may be stale"
    OPEN = "it is read and written"
    ENDED = "it was applied to its end and needs a successor"
    DAMAGED = "something in it is missing"


@dataclass(slots=True)
class _Slice:
    """The outcome of one call of `SharedReplica._advance`."""

    is_at_end: bool = False
    """Whether it has reached the end of the log. A state before the end may come from a sealed file."""
    yielded_at: float = math.inf
    """The instant at which it returned with work left; infinity if it did not."""


@dataclass(slots=True)
class _Written:
    """A batch that was appended but not read back yet."""

    data: bytes
    futures: list[asyncio.Future[Applied]]
    may_be_applied: bool = False
    """Whether the batch is also in a sealed file, whose replacement may include it."""

    def complete(self, results: list[Applied]) -> None:
        """Complete the calls. Only a live session can show whether a repeated entry was applied before."""
        for future, one in zip(self.futures, results, strict=True):
            if self.may_be_applied and one.effect is Effect.SESSION_UNKNOWN:
                _reject([future], IndeterminateError("the session ended while the log was damaged"))
            elif not future.done():
                future.set_result(one)

    def fail(self, error: CacheError, *, may_be_read: bool) -> None:
        """Fail the calls. `may_be_read` says whether other processes may apply the latest append."""
        if may_be_read or self.may_be_applied:
            error = IndeterminateError(f"{error}; the operation had been written")
        _reject(self.futures, error)


class SharedReplica:
    """Applies and extends the shared log for one process.

    Args:
        name: names the group and its files.
        folder: holds the files; the same for all processes of the application on this host.
        machine: an empty state machine, to which the log is applied.
        boot: identifies the current boot of the machine.
        clock: its monotonic time must be the same in all processes of the host.
        scope: owns the tasks.
        on_changed: receives the topics of changed objects; see `QueryMachine.topic`.
    """

    def __init__(
        self,
        name: str,
        folder: Path,
        machine: SizedMachine,
        *,
        boot: str,
        clock: Clock,
        scope: Scope,
        on_changed: Callable[[list[bytes]], None],
    ) -> None:
        self.state = SharedState(machine)
        self.damage = ""
        """Description of the file's damage; empty if there is none."""
        self.mark = b""
        """Mark of the file that was applied last."""
        self.uuid = ""
        """Identifies the latest file to operators by its mark, even if the rest is unreadable."""
        self._name = name
        self._folder = folder
        self._boot = boot
        self._clock = clock
        self._scope = scope
        self._on_changed = on_changed
        self._closed = False
        self._halt = ""
        """The reason why the replica closed itself; empty if it did not."""

        self._log = SharedLog(folder, name, boot)
        self._phase = _Phase.CLOSED
        self._top = 0
        """The highest file number when a file was last opened. The next file gets a higher one."""
        self._ahead = 0.0
        """Seconds that the log's time is ahead of the clock."""
        self._is_old = False
        """Whether the open file seems to predate a reboot, so that this process only reads and ends it."""
        self._leaps = True
        """Whether the next file skips indexes, to stay above those of a log that is unreadable here."""
        self._is_read = False
        """Whether the file was read to its end once. Writes wait for that, because it may be damaged."""
        self._is_end_ours = False
        self._end_bytes = 0
        """Position at which the file is rotated."""
        self._unreadable: set[int] = set()
        """Files whose beginning did not reach the disk, or is damaged."""
        self._damaged = 0, b""
        """The result of `_latest_file` when the damage was found."""
        self._is_prepared = False
        self._last_slice = _Slice()
        self._moving: FutureWaiters[CacheError | None] | None = None
        """Pending while a thread writes or reads a large state; otherwise None."""

        self._writer = secrets.randbits(62)
        self._numbers = itertools.count(1)
        self._queue: list[tuple[Operation, asyncio.Future[Applied]]] = []
        self._written: dict[int, _Written] = {}
        self._is_due = self._is_flushing = self._has_unflushed = False

    @property
    def is_open(self) -> bool:
        """Whether this process has read anything."""
        return self._phase is not _Phase.CLOSED

    @property
    def path(self) -> Path:
        """The latest file, or the folder."""
        return self._log.path(self._top) if self._top else self._folder

    def now(self) -> float:
        """Return the log's time."""
        return self._clock.monotonic() + self._ahead

    def close(self) -> None:
        """Close the log and fail the calls in progress."""
        self._closed = True
        self._fail(self._closed_error())
        if self._moving is None:  # Otherwise a thread is using the file.
            self._log.close()

    def forked(self) -> None:
        """Close the inherited file in a forked child."""
        self._closed = True
        self._log.close()

    def _closed_error(self) -> CacheError:
        if self._halt:
            return UnavailableError(self._halt)
        return ClosedError(f"group {self._name}: this node is closed")

    def _halt_on(self, step: str, error: BaseException) -> CacheError:
        """Close the replica, whose state may be half changed; return the error for its callers."""
        self._halt = self.damage = f"group {self._name}: halted: {step} raised {error!r}"
        logger.error("shared_log.halted %s. Restart this process", self._halt, exc_info=error)
        self.close()
        return self._closed_error()

    @contextmanager
    def _halting_on_unexpected_error(self) -> Iterator[None]:
        """Halt the replica if a bug or a signal handler raises, which can happen between any two steps.

        The replica may have read records that it has not applied. It would take the file for damaged, and
        replace it with a state that lacks the other processes' writes.
        """
        try:
            yield
        except (asyncio.CancelledError, GeneratorExit):  # They arrive only at an `await`.
            raise
        except Exception as error:
            is_from_handler = isinstance(error, TimeoutError) and error.errno is None
            if isinstance(error, OSError | CacheError) and not is_from_handler:
                raise
            raise self._halt_on("reading or writing the log", error) from error
        except BaseException as error:
            self._halt_on("a signal handler", error)
            raise

    async def give_up(self, uuid: str) -> None:
        """Continue without the unreadable part of a damaged file.

        Raises:
            RejectedError: the log is not damaged, or `uuid` identifies another file.
            UnavailableError: the next file cannot be written.
        """
        with suppress(UnavailableError):
            await self.catch_up()
        if self._phase is not _Phase.DAMAGED:
            raise RejectedError(
                f"group {self._name}: its log is intact; there is nothing to give up"
            )
        if uuid != self.uuid:
            raise RejectedError(
                f"group {self._name}: uuid {uuid!r} is not that of the damaged file, {self.uuid!r}"
            )
        logger.warning("shared_log.given_up %s: kept to %d", self.path, self.state.index)
        self._leaps = True
        try:
            self._prepare_folder()
            head = self._head()
            self.state.machine.note_loss(_HEADS.decode(head).index)
            self._log.make(self._top + 1, head, self.state.snapshot())
        except OSError as error:
            raise self._error_of(error) from error
        await self.catch_up()

    # -- writing ---------------------------------------------------------------------------------

    def enter(self, operation: Operation) -> asyncio.Future[Applied]:
        """Add an entry to the batch of this event loop iteration; return the future of its result."""
        if self._closed:
            raise self._closed_error()
        future: asyncio.Future[Applied] = asyncio.get_running_loop().create_future()
        self._queue.append((operation, future))
        self._drive_soon()
        return future

    def _drive_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._drive)

    def _drive(self) -> None:
        """Write the queued entries, and apply the log until they are read back."""
        self._is_due = False
        if self._closed or self._moving is not None:
            return
        try:
            with self._halting_on_unexpected_error():
                is_writable = self._phase is _Phase.OPEN and self._is_read and not self._is_old
                if self._queue and is_writable:
                    self._write()
                is_done = self._advance()
        except (OSError, CacheError) as error:
            self._fail(self._error_of(error))
            return
        if not is_done or self._queue:
            self._drive_soon()

    def _write(self) -> None:
        while self._queue:
            size, count = 0, 0
            while count < len(self._queue) and size < BATCH_BYTES_MAX:
                size += OPERATION_BYTES + len(self._queue[count][0].data)
                count += 1
            taken, self._queue = self._queue[:count], self._queue[count:]
            number, data = self._batch(tuple(operation for operation, _ in taken))
            self._written[number] = _Written(data, [future for _, future in taken])
            self._append(number)

    def _batch(self, operations: tuple[Operation, ...]) -> tuple[int, bytes]:
        number, state = next(self._numbers), self.state
        time = state.time if self._is_old else self.now()
        batch = Batch(self._writer, number, time, state.index, state.flushed, operations)
        return number, _ENCODER.encode(batch)

    def _append(self, number: int) -> None:
        try:
            self._log.append(self._written[number].data)
        except OSError as error:
            may_be_read = isinstance(error, CompletableRecordError)
            self._written.pop(number).fail(self._error_of(error), may_be_read=may_be_read)

    def _end_file(self) -> None:
        """Append an end record, which makes all processes continue with the next file."""
        _, data = self._batch(())
        self._log.append(data)

    def _fail(self, error: CacheError) -> None:
        """Fail all calls in progress. Those already written may still be applied."""
        queue, self._queue = self._queue, []
        _reject([future for _, future in queue], error)
        written, self._written = self._written, {}
        for batch in written.values():
            batch.fail(error, may_be_read=self._phase not in (_Phase.ENDED, _Phase.OPENING))

    def _error_of(self, error: Exception) -> CacheError:
        if isinstance(error, CacheError):
            return error
        reason = error.strerror if isinstance(error, OSError) else error
        return UnavailableError(f"group {self._name}: the log in {self._folder}: {reason}")

    # -- reading ---------------------------------------------------------------------------------

    async def catch_up(self) -> None:
        """Apply everything that was written before this call. Another task may do the work."""
        earlier = self._last_slice
        while True:
            while self._moving is not None:  # Another move may begin before this task resumes.
                if (failure := await self._moving.result()) is not None:
                    raise failure
            if self._closed:
                raise self._closed_error()
            if self._last_slice is not earlier and self._last_slice.is_at_end:
                return
            try:
                with self._halting_on_unexpected_error():
                    if self._advance():
                        return
            except OSError as error:
                raise self._error_of(error) from error
            if self._moving is None:
                await asyncio.sleep(0)  # A long log is applied piece by piece.

    def _advance(self) -> bool:
        """Apply a part of the log; return whether its end was reached.

        The part grows with the time that the event loop has spent elsewhere. Nothing slows the writers, so a
        busy process would never reach the end with a fixed number of bytes per iteration.

        Raises:
            OSError: a file cannot be created or read.
            UnavailableError: the log is damaged.
        """
        now = self._clock.monotonic
        began_at = now()
        other_seconds = began_at - self._last_slice.yielded_at
        deadline = began_at + min(SLICE_FACTOR * other_seconds, SLICE_SECONDS_MAX)
        outcome = self._last_slice = _Slice()
        for _ in range(SLICE_STEPS_MAX):
            if self._step():
                outcome.is_at_end = True
                return True
            if self._moving is not None or now() >= deadline:
                break
        outcome.yielded_at = now()
        return False

    def _step(self) -> bool:
        """Read once, or proceed to the next file; return whether the end of the log was reached."""
        match self._phase:
            case _Phase.OPEN:
                return self._read()
            case _Phase.DAMAGED if self._log.latest() <= self._top:
                self._leave_damaged_log()
            case _Phase.ENDED if self._log.latest() <= self._top:
                self._make_next()
            case _:
                self._open()
        return False

    def _read(self) -> bool:
        records, is_all = self._log.read()
        if self._log.is_sealed:  # Processes stop at different records, so all load the next state.
            self._leaps = True
            for batch in self._written.values():
                batch.may_be_applied = True
        try:
            has_ended = self._apply(records)
            if self._is_old and has_ended:
                self._check_tail()
        except DamagedError as error:
            self._report_damage(str(error))
        except OSError:  # The end record may be consumed, so the file is read again.
            self._phase = _Phase.OPENING
            raise
        except Exception as error:
            raise self._halt_on("an entry", error) from error
        finally:
            self._on_changed(self.state.machine.take_changed())
        if has_ended:
            self._phase = _Phase.ENDED
            return False
        if is_all and self._is_old:
            self._end_file()  # A process with another clock or boot id may still write to it.
            return False
        if is_all and self._log.is_sealed:
            logger.warning("shared_log.mended %s is damaged; the next file replaces it", self.path)
            self._phase = _Phase.ENDED
            return False
        if is_all and self._written:  # The file has lost a batch that was just appended.
            self._log.seal(self._top)
            return False
        self._is_read = self._is_read or is_all
        if (self._log.position >= self._end_bytes or self._is_clock_behind()) and not self._is_old:
            self._rotate_if_it_fits()
        return is_all

    def _is_clock_behind(self) -> bool:
        """Return whether the clock has restarted, which reveals a reboot on a system without a boot id."""
        return self.state.time > self.now() + CLOCK_SLACK

    def _apply(self, records: list[bytes | None]) -> bool:
        """Apply records; return whether one of them ends the file."""
        for record in records:
            if record is None:
                self.state.miss(may_be_cut=self._is_old)
                continue
            batch = _BATCHES.decode(record)
            done = self.state.apply(batch, may_be_cut=self._is_old)
            if not batch.operations:
                self._is_end_ours = batch.writer == self._writer
                return True
            if self._log.is_sealed:
                continue  # The writer repeats the batch in the next file; its session applies it once.
            if batch.writer == self._writer and batch.number in self._written:
                self._written.pop(batch.number).complete(done)
        return False

    def _check_tail(self) -> None:
        """Log what a power cut left unusable; raise `DamagedError` if any missing entry was flushed."""
        log, index = self._log, self.state.index
        if index < log.flushed(log.number):
            raise DamagedError(f"entries after {index} were flushed and are missing")
        if self.state.gap is not None or log.unreadable_bytes or log.number < self._top:
            logger.warning("shared_log.tail_discarded %s: kept to %d", self.path, index)

    def _report_damage(self, reason: str) -> NoReturn:
        self.damage = (
            f"group {self._name}: {self.path} is damaged: {reason}. Processes that have it in memory "
            "rewrite it within a second: try again. If the error persists, no such process is left, and "
            "node.consistent.give_up continues without the missing entries"
        )
        logger.error("shared_log.damaged %s", self.damage)
        self._phase, self._damaged = _Phase.DAMAGED, self._latest_file()
        self._fail(UnavailableError(self.damage))
        self._seal_and_raise()

    def _latest_file(self) -> tuple[int, bytes]:
        number = self._log.latest()
        return number, self._log.mark(number)

    def _leave_damaged_log(self) -> None:
        """Start over if another log has replaced the damaged one; raise otherwise."""
        latest = self._latest_file()
        if latest == self._damaged and latest[0]:
            self._seal_and_raise()
        if not self._log.path(latest[0]).exists():
            raise UnavailableError(self.damage)
        self._unreadable.clear()
        self._top, self._phase, self._leaps = 0, _Phase.OPENING, True

    def _seal_and_raise(self) -> NoReturn:
        """Seal the damaged file and raise. Each call seals it, because the disk may have been full before."""
        with suppress(OSError):
            self._log.seal(self._top)
        raise UnavailableError(self.damage)

    def _rotate_if_it_fits(self) -> None:
        """Rotate the file. While the state does not fit on the disk, keep using this one."""
        with suppress(OSError):
            if self._log.free_bytes() > self.state.machine.used_bytes + SPARE_BYTES:
                self._end_file()
                self._end_bytes = 2 * self._log.position  # One end record is enough.

    # -- files -----------------------------------------------------------------------------------

    def _open(self) -> None:
        """Open the latest readable file; create the first one if there is none."""
        self._prepare_folder()
        if not self.mark:
            reject_other_groups(self._folder, self._name)
        numbers = self._log.numbers()
        readable = [number for number in numbers if number not in self._unreadable]
        beginning = self._log.open(readable[-1]) if readable else None
        latest = max(numbers, default=0)
        if latest < self._top and self._phase is _Phase.OPENING:
            self._report_beginning()
        if self._log.latest() != latest or latest < self._top:
            return  # There is a later file, and this one may be gone; or all were removed.
        has_ended = self._phase is _Phase.ENDED
        self._top, self._phase = latest, _Phase.OPENING
        skipped = [number for number in numbers if number > max(readable, default=0)]
        if skipped and (self._log.is_witnessed(latest) or any(map(self._log.flushed, skipped))):
            self._report_beginning()
        if beginning is not None:
            self._begin(beginning, has_ended=has_ended)
        elif readable:
            self._unreadable.add(readable[-1])
        elif not self.mark and not any(self._log.mark(number).strip(b"\0") for number in numbers):
            if numbers:
                logger.error("shared_log.lost folder=%s: a power cut left nothing", self._folder)
            self._log.make(self._top + 1, self._head(), self.state.snapshot())
        else:
            self._report_beginning()

    def _report_beginning(self) -> NoReturn:
        self.uuid = self._log.mark(self._top).hex()
        self._report_damage("its beginning cannot be read")

    def _prepare_folder(self) -> None:
        if self._is_prepared and self._folder.is_dir():
            # Another user may have replaced a folder that was removed.
            make_private_folder(self._folder)
            return
        parents = (self._folder.parent.parent, self._folder.parent)
        for folder in (*(one for one in parents if not one.exists()), self._folder):
            make_private_folder(folder)
        mounts = MOUNTS.read_text("utf-8", "replace") if MOUNTS.exists() else ""
        kind = file_system(mounts, self._folder.stat().st_dev)
        if kind in NOT_LOCAL:
            raise ConfigError(
                f"group {self._name}: {self._folder} is on {kind}, where two processes may write to the same "
                "place; give Siblings(directory=…) a folder on a disk of this host"
            )
        self._is_prepared = True

    def _begin(self, beginning: Beginning, *, has_ended: bool) -> None:
        """Load the initial state of the open file, unless this process already has that state."""
        head = _HEADS.decode(beginning.head)
        if head.version != VERSION:
            raise ConfigError(
                f"group {self._name}: {self.path} was written by another version of this library; stop "
                "all processes of the application before one of this version starts"
            )
        if beginning.number < self._top and head.boot == self._boot:
            self._report_beginning()
        if has_ended and not self._leaps and head.before == self.mark:
            self._go_on(beginning, head)
        elif beginning.state_bytes > self._inline_bytes_max():
            self._run_exclusively(self._restore_slowly(beginning, head))
        elif self._restore(beginning):
            self._is_read = False
            self._go_on(beginning, head)

    def _inline_bytes_max(self) -> int:
        is_outrun = self.mark and not (self._is_read or self._is_old)
        return INLINE_BYTES_MAX * (OUTRUN_FACTOR if is_outrun else 1)

    async def _restore_slowly(self, beginning: Beginning, head: Head) -> None:
        if await in_thread(self._restore, beginning):
            self._is_read = False
            self._go_on(beginning, head)

    def _restore(self, beginning: Beginning) -> bool:
        """Load the initial state of the open file; return whether it was readable."""
        state = self._log.state(beginning)
        if state is None:
            self._unreadable.add(beginning.number)  # After a power cut the previous file remains.
            return False
        self.state.restore(state)
        return True

    def _go_on(self, beginning: Beginning, head: Head) -> None:
        """Start applying the records of the open file, whose initial state this process has."""
        self._log.skip(beginning)
        self.state.begin(head)
        if not self._log.open_witness():
            self._report_beginning()
        self.mark, self._ahead, self._leaps = beginning.mark, head.ahead, False
        self.uuid, self.damage = beginning.mark.hex(), ""
        self._end_bytes = self._log.position + max(FILE_BYTES_MAX, 2 * beginning.state_bytes)
        self._is_old = (
            head.boot != self._boot or head.time > self.now() or beginning.number < self._top
        )
        self._on_changed(self.state.machine.take_changed())
        # A sealed witness may have been removed during the load.
        if self._log.latest() > self._top:
            return
        self._phase = _Phase.OPEN
        if self._is_old:
            return
        for number in list(self._written):  # They landed after the previous file's end record.
            self._append(number)
        self.flush_soon()  # The flush removes the older files.

    def _head(self) -> bytes:
        """Return the head of a file that begins with the current state."""
        state, ahead, index = self.state, self._ahead, self.state.index
        has_rebooted = self._is_old or self._is_clock_behind()
        if has_rebooted or not self.mark:
            ahead = state.time - self._clock.monotonic()
        if has_rebooted or self._leaps:
            index = max(index, self._log.flushed(self._top))
            index = max(index + LEAP, int(self._clock.wall() * 1e6))
        before = b"" if self._leaps else self.mark
        return _ENCODER.encode(Head(VERSION, self._boot, state.time, ahead, index, before))

    def _make_next(self) -> None:
        """Create the next file, unless another process is faster."""
        self._prepare_folder()
        is_small = self.state.machine.used_bytes <= self._inline_bytes_max()
        if self._is_end_ours or self._is_old:
            timeout = 0.0
        elif self._log.has_name():
            timeout = 0.0 if is_small else SUCCESSOR_TIMEOUT
        else:  # The folder was removed. Wait for processes that may have read later files.
            timeout = 2 * CARE_INTERVAL
        if is_small and not timeout:
            self._log.make(self._top + 1, self._head(), self.state.snapshot())
        else:
            self._run_exclusively(self._make_slowly(timeout))

    async def _make_slowly(self, timeout: float) -> None:
        ends_at = self._clock.monotonic() + timeout
        while self._log.latest() <= self._top:
            if self._clock.monotonic() >= ends_at:
                head, state = self._head(), await in_thread(self.state.snapshot)
                await in_thread(self._log.make, self._top + 1, head, state)
                return
            await asyncio.sleep(LOOK_INTERVAL)

    def _run_exclusively(self, work: Coroutine[None, None, None]) -> None:
        """Run `work` in a task, and apply nothing until it is done."""
        assert self._moving is None, "one move at a time"
        moving = asyncio.get_running_loop().create_future()
        self._moving = FutureWaiters(moving)
        self._scope.spawn(self._moved(work, moving), name=f"move.{self._name}")

    async def _moved(
        self, work: Coroutine[None, None, None], moving: asyncio.Future[CacheError | None]
    ) -> None:
        failure = None
        try:
            with self._halting_on_unexpected_error():
                await work
        except (OSError, CacheError) as error:
            failure = self._error_of(error)
            self._fail(failure)
        finally:
            self._moving = None
            moving.set_result(failure)
            if self._closed:
                self._log.close()
            elif failure is None:
                self._drive_soon()

    # -- maintenance -----------------------------------------------------------------------------

    async def look_after(self) -> None:
        """Apply new entries. Rewrite the log if another process cannot read it or its folder was removed.

        Raises:
            OSError, CacheError: the log cannot be read or written.
        """
        await self.catch_up()
        if self._log.has_shrunk():
            await self._rewrite()
        while not self._is_in_place():
            mark = self.mark
            await self.catch_up()  # Another process may just have rotated the file.
            if self.mark == mark and not self._is_in_place():
                await self._recreate()
                return

    def _is_in_place(self) -> bool:
        return self._log.has_name() and self._log.latest() == self._top

    async def _recreate(self) -> None:
        logger.error(
            "shared_log.removed %s while in use: restored. A process that started in between may lose "
            "the writes that it made to its own log",
            self.path,
        )
        self._leaps = True
        self._end_file()
        await self.catch_up()

    async def _rewrite(self) -> None:
        self._log.seal(self._top)
        await self.catch_up()

    async def leave(self) -> None:
        """Verify the file, rewrite it if it is damaged or removed, and flush it to disk.

        Raises:
            OSError, CacheError: the log cannot be read or written.
        """
        if not self.is_open:
            return
        await self.look_after()
        number = self._log.number
        if not await in_thread(self._log.checking()):
            await self.catch_up()
            if self._log.number == number:  # Otherwise the file was rotated during the check.
                await self._rewrite()
        await self.flush()

    async def flush(self) -> None:
        """Flush the log to disk."""
        if self._closed:
            raise self._closed_error()
        is_current = self._phase is _Phase.OPEN and self._moving is None
        index = self.state.index if is_current else 0
        await in_thread(self._log.flushing(index))
        self.state.note_flushed(index)

    def flush_soon(self) -> None:
        """Schedule a background flush, which covers all writes until it starts."""
        self._has_unflushed = True
        if not self._is_flushing:
            self._is_flushing = True
            self._scope.spawn_if_open(self._flush_later(), name=f"flush.{self._name}")

    async def _flush_later(self) -> None:
        has_warned = False
        try:
            while self._has_unflushed:
                await asyncio.sleep(FLUSH_INTERVAL)
                if self._closed:
                    return
                if self._phase is not _Phase.OPEN or self._moving is not None:
                    continue
                self._has_unflushed = False
                try:
                    await self.flush()
                except OSError as error:
                    # A failed fsync is reported, because a second one may succeed without the data.
                    # The next command flushes again, and its receipt then also covers that data.
                    if not is_descriptor_limit(error):
                        raise
                    if not has_warned:
                        logger.warning("shared_log.flush_delayed %s: %s", self.path, error)
                    has_warned = self._has_unflushed = True
        except OSError as error:
            logger.error(
                "shared_log.not_flushed %s: %s; a power cut loses what was written since",
                self.path,
                error,
            )
        finally:
            self._is_flushing = False


def _reject(futures: Iterable[asyncio.Future[Applied]], error: CacheError) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(error)
