"""The operations of the worker that holds a run. Each raises `FencedError` unless its token is the latest."""

from __future__ import annotations

import math
from typing import ClassVar, TypeVar

import msgspec
from msgspec.structs import replace

from cache.database.jobs import marks, transitions
from cache.database.jobs.errors import FencedError
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import Once, Submit
from cache.database.jobs.rows import (
    Activity,
    Mail,
    Reported,
    RunRow,
    RunState,
    StepRecord,
    Why,
    begins_cleanup,
    lane_of,
    scope_of,
)
from cache.database.jobs.tables import Tables
from cache.database.jobs.turns import DropTurn, EndTurn
from cache.database.jobs.values import Failure
from cache.errors import KeyConflictError, RunCancelledError, TooLargeError, UnknownRunError
from cache.values.codec import encode_value

R = TypeVar("R")


class HolderOperation(Operation[R], frozen=True):
    """An operation on a claimed run."""

    seq: int
    token: int

    def run(self, tables: Tables) -> RunRow:
        """Return the run, or raise `FencedError`."""
        run = tables.by_seq(self.seq)
        if run is None or run.worker is None or run.token != self.token:
            raise FencedError("another worker has taken the run")
        return run


class ReplayRecords(msgspec.Struct, frozen=True, array_like=True):
    """The records that a replay needs."""

    steps: dict[str, StepRecord]
    mail: list[Mail]


class LoadRun(Operation[ReplayRecords], frozen=True):
    """Read the steps and the mail of a run."""

    writes: ClassVar[bool] = False

    seq: int

    def apply(self, tables: Tables) -> ReplayRecords:
        """See `Operation.apply`."""
        return ReplayRecords(tables.steps(self.seq), tables.mail(self.seq))


class Save(HolderOperation[None], frozen=True):
    """Store steps that have no new outcome, and remove those that are None."""

    wakes: ClassVar[bool] = False

    steps: dict[str, StepRecord | None]

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run = self.run(tables)
        for place, record in self.steps.items():
            tables.put_step(self.seq, place, record)
        if not run.details.has_steps:
            run.details.has_steps = True
            tables.put(run)


class Stepping(HolderOperation[R], frozen=True):
    """An operation for a step. It raises `RunCancelledError` if the body has yet to learn of that."""

    is_cleanup: bool

    def run(self, tables: Tables) -> RunRow:
        """Return the run, or raise."""
        run = HolderOperation.run(self, tables)
        if run.details.is_cancelled and not self.is_cleanup:
            raise RunCancelledError(f"run {run.id} was cancelled")
        return run


class RecordStep(Stepping[None], frozen=True):
    """Store a step, and remove the mail that it has received."""

    wakes: ClassVar[bool] = False

    place: str
    record: StepRecord
    received: list[int]
    clears: bool
    """Whether it has received all endings below its place."""

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        _record(tables, self.run(tables), self.place, self.record)
        for number in self.received:
            tables.write("DELETE FROM jobs_mail WHERE run = ? AND number = ?", (self.seq, number))
        if self.clears:
            _clear_endings(tables, self.seq, f"{self.place}/")


def _clear_endings(tables: Tables, seq: int, prefix: str) -> None:
    tables.write(
        "DELETE FROM jobs_mail WHERE run = ? AND name >= ? AND name < ?",
        (seq, *transitions.mail_range(prefix)),
    )


class Perform(Stepping[StepRecord], frozen=True):
    """Make a change and record its outcome as a step, both or neither; return the record."""

    place: str
    record: StepRecord
    change: Submit | Once | EndTurn

    def apply(self, tables: Tables) -> StepRecord:
        """See `Operation.apply`."""
        self.run(tables)
        if (known := tables.step(self.seq, self.place)) is not None and known.has_ended:
            return known
        try:
            result = self.change.apply(tables)
        except (KeyConflictError, TooLargeError, UnknownRunError) as error:
            record = replace(self.record, failure=Failure.of(error))
            if isinstance(self.change, EndTurn):
                DropTurn(self.change.entity, self.change.token).apply(tables)
        else:
            encoded = result if isinstance(result, bytes) else encode_value(result)
            record = replace(self.record, result=encoded)
        run = tables.by_seq(self.seq)  # The change may have been one of this run.
        assert run is not None
        _record(tables, run, self.place, record)
        return record


def _record(tables: Tables, run: RunRow, place: str, record: StepRecord) -> None:
    tables.put_step(run.seq, place, record)
    is_doubted = run.details.crashes or lane_of(run.lane).is_suspect
    if not run.details.has_steps or (is_doubted and record.has_ended):
        run.details.has_steps = True
        if record.has_ended:
            transitions.forgive(run)
        tables.put(run)


class Note(HolderOperation[None], frozen=True):
    """Store the progress of a run, and the name of its current step."""

    wakes: ClassVar[bool] = False
    needs_flush: ClassVar[bool] = False

    progress: Reported | None
    step: str

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run = self.run(tables)
        run.details.progress, run.details.step = self.progress, self.step
        tables.put(run)


class Park(HolderOperation[None], frozen=True):
    """Record that a run waits in its worker's memory, and free its place in its queue."""

    needs_flush: ClassVar[bool] = False

    why: Why
    until: float | None
    signals: tuple[str, ...]

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run = self.run(tables)
        details, run.activity = run.details, Activity.NONE
        details.why, details.until, details.signals = self.why, self.until, self.signals
        if not details.is_cancelled:
            run.state = RunState.WAITING
        tables.put(run)


class Resume(HolderOperation[bool], frozen=True):
    """Undo `Park`; return False if the run has to wait for a place in its queue."""

    wakes: ClassVar[bool] = False
    writes: ClassVar[bool] = False
    needs_flush: ClassVar[bool] = False

    concurrency: int | None

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        run = self.run(tables)
        if run.activity == Activity.EXECUTES:
            return True
        is_full = self.concurrency is not None and tables.read(
            "SELECT 1 FROM jobs_runs WHERE worker IS NOT NULL AND activity = 1 AND queue = ?"
            " LIMIT 1 OFFSET ?",
            (run.queue, self.concurrency - 1),
        )
        activity = Activity.RESUMES if is_full else Activity.EXECUTES
        if run.activity != activity:
            run.activity, run.details.why, run.details.until = activity, Why.QUEUE, None
            if not (is_full or run.details.is_cancelled):
                run.state = RunState.RUNNING
            tables.put(run)
        return not is_full


class EvictRun(HolderOperation[None], frozen=True):
    """Take a parked run out of its worker's memory. It is replayed at `due`, or when mail wakes it."""

    needs_flush: ClassVar[bool] = False

    due: float | None
    seen: int
    deadlines: dict[str, float]

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run = self.run(tables)
        if has_news := run.mail > self.seen:
            run.details.why = Why.QUEUE
        run.worker, run.activity, run.details.deadlines = None, Activity.NONE, self.deadlines
        run.due = tables.now if has_news else self.due
        transitions.change_lane(run, is_resumed=True)
        tables.put(run)


class Succeed(HolderOperation[None], frozen=True):
    """End a run whose body has returned, or has cleaned up."""

    result: bytes
    is_forward: bool
    """Whether the body knew of no cancellation."""

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run = self.run(tables)
        if run.details.is_cancelled and self.is_forward:
            _cancel_last_step(tables, run)
        elif run.details.is_cancelled:
            transitions.end(tables, run, RunState.CANCELLED)
        else:
            transitions.end(tables, run, RunState.DONE, self.result)


def _cancel_last_step(tables: Tables, run: RunRow) -> None:
    """Let a body that has outrun its cancellation clean up, as if that had interrupted its last step."""
    steps = tables.steps(run.seq)
    ended = [place for place, step in steps.items() if step.has_ended and step.attempts]
    if not ended or any(begins_cleanup(place) for place in steps):
        return transitions.end(tables, run, RunState.CANCELLED)
    last = max(
        ended,
        key=lambda one: (steps[one].attempts[-1].ended, [*map(int, one.split("/")), math.inf]),
    )
    tables.put_step(run.seq, last, replace(steps[last], result=None, failure=None))
    return give_back(tables, run)


class Fail(HolderOperation[None], frozen=True):
    """End an attempt that has raised. The next one follows after `pause`, unless that is None."""

    failure: Failure
    code: int
    pause: float | None
    is_cleanup: bool

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run = self.run(tables)
        if run.details.is_cancelled and not self.is_cleanup:
            return give_back(tables, run)
        transitions.forgive(run)
        transitions.note_failed(tables, run, self.failure)
        run.details.failures += 1
        run.details.failure, run.details.code = self.failure, self.code
        if self.pause is None:
            return transitions.end(tables, run, RunState.FAILED)
        if (unique := run.details.extras.unique) and not run.details.has_steps:
            if marks.get(tables, marks.UNIQUE + unique) != run.id.encode():
                run.worker = None  # Its retry would follow the newer call, and undo that.
                return transitions.cancel(tables, run)
        transitions.abandon(tables, run)
        transitions.reopen(tables, run)
        transitions.release(run, tables.now + self.pause, Why.RETRY)
        return tables.put(run)


class Restart(HolderOperation[None], frozen=True):
    """Begin a run again with new arguments and no steps. It keeps its signals."""

    arguments: bytes
    version: int
    tenant: str | None

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run = self.run(tables)
        if run.details.is_cancelled:
            return _cancel_last_step(tables, run)
        transitions.abandon(tables, run)
        tables.write("DELETE FROM jobs_steps WHERE run = ?", (self.seq,))
        _clear_endings(tables, self.seq, "")
        transitions.forgive(run)
        run.details.has_steps, run.details.failures = False, 0
        run.details.generation += 1
        transitions.change_lane(
            run, version=self.version, is_mixed=self.tenant is not None, tenant=None
        )
        if (scope := scope_of(lane_of(run.lane).queue, self.tenant)) != run.queue:
            tables.write("UPDATE jobs_runs SET queue = ? WHERE seq = ?", (scope, run.seq))
        transitions.release(run, tables.now)
        return tables.put(run, self.arguments)


class Refuse(HolderOperation[None], frozen=True):
    """Leave a run that does not match this worker's code to the other workers, and to later ones."""

    difference: str

    def apply(self, tables: Tables) -> None:
        """See `Operation.apply`."""
        run = self.run(tables)
        if run.details.is_cancelled and not run.details.has_steps:
            return give_back(tables, run)
        unfit = {run.worker, *lane_of(run.lane).unfit}
        transitions.change_lane(run, unfit=tuple(one for one in tables.workers() if one in unfit))
        transitions.forgive(run)
        transitions.release(run, run.submitted)
        run.details.difference = self.difference
        if not run.details.is_cancelled:
            run.state = RunState.CHANGED
        return tables.put(run)


def give_back(tables: Tables, run: RunRow) -> None:
    """Return a run to the front of its lane, so that another worker replays it at once."""
    if run.details.is_cancelled and not run.details.has_steps:
        transitions.end(tables, run, RunState.CANCELLED)
        return
    wait = run.details.why, run.details.until, run.details.signals
    is_waiting = run.activity == Activity.NONE and run.seen == run.mail
    is_resumed = run.activity != Activity.EXECUTES or run.details.is_cancelled
    transitions.release(run, run.submitted, is_resumed=is_resumed)
    if is_waiting:  # The replay will only reach the same wait.
        run.details.why, run.details.until, run.details.signals = wait
    tables.put(run)
