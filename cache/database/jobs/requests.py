"""The operations by which any process submits and steers runs."""

from __future__ import annotations

from typing import ClassVar, Final

import msgspec

from cache.database.jobs import marks, transitions
from cache.database.jobs.operation import Operation
from cache.database.jobs.rows import (
    FREED,
    NO_EXTRAS,
    Details,
    Extras,
    Retention,
    RunRow,
    RunState,
    StepKind,
    Why,
    lane_of,
)
from cache.database.jobs.tables import Tables
from cache.database.jobs.values import digest_of, without_shapes
from cache.errors import KeyConflictError, OverloadedError, TooLargeError, UnavailableError

ON_TRIAL: Final = b"\xfe"
"""Precedes the value of such a signal. No encoded value begins with it."""


SIZE_INTERVAL: Final = 100
"""Number of small signals after which their total size is checked, because that reads them all."""

JOINED_KEEP: Final = 600.0
"""Seconds for which a repeated submit learns that another run has taken its call."""


class Submit(Operation[str | None], frozen=True):
    """Add a run, unless its id has one; return the id of another run if that takes the call instead.

    Without `unique` it needs no lock, so it can join a transaction of the application.
    """

    adds_work: ClassVar[bool] = True
    is_gated: ClassVar[bool] = False
    """Its insert checks the gate, because without a lock a move could begin between two statements."""

    id: str
    task: str
    queue: str | None
    lane: str
    arguments: bytes
    is_keyed: bool = False
    delay: float = 0.0
    at: float = 0.0
    """The earliest wall time of its start."""
    call_id: str = ""
    waiting_max: int | None = None
    extras: Extras = NO_EXTRAS
    nonce: int = 0
    """Tells the repetition of a keyed submit from a new one, which would replace a cancelled run."""
    has_lock: bool = True
    """False in a transaction of the application."""

    def apply(self, tables: Tables) -> str | None:
        """See `Operation.apply`."""
        if self.extras.unique and (other := self._join_pending(tables)) is not None:
            return other
        if self.waiting_max is not None:
            self.check(tables)
        if self.insert(tables) is None:
            tables.require_open()
            if (run := tables.by_id(self.id)) is None:
                raise UnavailableError(f"run {self.id} met a move or a purge; submit it again")
            if not (self._replaces(run) and self._take_key(tables, run)):
                self.check(tables)
        return None

    def check(self, tables: Tables) -> None:
        """Raise `KeyConflictError` or `OverloadedError` unless this can be applied."""
        if (run := tables.by_id(self.id)) is not None and not self._replaces(run):
            forms = self.arguments, without_shapes(self.arguments)
            is_own = not self.is_keyed or self.extras.unique  # Nobody else has that id.
            if not is_own and run.details.digest not in (
                digest_of(self.task, one) for one in forms
            ):
                raise KeyConflictError(
                    f"key {self.id!r} belongs to another call of {run.task}; pass the same arguments, or"
                    " use another key"
                )
        elif self.waiting_max is not None and tables.read(
            "SELECT 1 FROM jobs_runs WHERE state IN ('waiting', 'running') AND task = ? LIMIT 1 OFFSET ?",
            (self.task, self.waiting_max - 1),
        ):
            raise OverloadedError(
                f"{self.task} has waiting_max={self.waiting_max:,} unfinished runs; submit later, or raise"
                " the limit"
            )

    def insert(self, tables: Tables, generation: int = 0) -> int | None:
        """Add the run and return its `seq`, or return None if its id is taken."""
        details = self._details(tables, due := max(tables.now + self.delay, self.at))
        details.generation = generation
        seq = tables.add(self.id, self.task, self.queue, self.lane, due, details, self.arguments)
        if seq is not None and self.extras is not NO_EXTRAS:
            marks.put_all(tables, self.id, details)
        return seq

    def _details(self, tables: Tables, due: float) -> Details:
        details = Details(digest_of(self.task, self.arguments), self.is_keyed, self.call_id)
        details.is_awaited, details.nonce = bool(self.call_id), self.nonce
        if due > tables.now:
            details.why, details.until = Why.DELAY, due
        if (extras := self.extras) != NO_EXTRAS:
            details.extras = extras
            details.start_by = None if extras.expires is None else tables.now + extras.expires
            details.end_by = None if extras.deadline is None else due + extras.deadline
        return details

    def _replaces(self, run: RunRow) -> bool:
        return bool(self.nonce) and run.details.is_cancelled and run.details.nonce != self.nonce

    def _take_key(self, tables: Tables, run: RunRow) -> bool:
        """Give a cancelled run another id, and add this one; return False if another submit was first."""
        generation = run.details.generation
        is_busy = run.kept == Retention.ALWAYS or transitions.has_busy_predecessor(tables, run.id)
        if is_busy and not self.has_lock:
            # Its row would stay locked, and its worker would wait for that.
            raise UnavailableError(
                f"the cancelled run {run.id} is still cleaning up; submit its key later, or without"
                " connection="
            )
        tables.insert(
            "UPDATE jobs_runs SET id = ? WHERE seq = ? AND id = ? RETURNING seq",
            (f"{run.id}{FREED}{run.seq}-{generation}", run.seq, run.id),
        )
        # Other systems must not take its `call_id()` for that of the work which was undone.
        seq = self.insert(tables, generation + 1)
        if is_busy and seq is not None and (own := tables.by_seq(seq)) is not None:
            # The clean-up must not undo its work.
            own.details.why, own.details.until, own.due = Why.RUN, own.due, None
            tables.put(own)
        return seq is not None

    def _join_pending(self, tables: Tables) -> str | None:
        """Give this call to the run with the same `unique` that waits for an attempt, and return its id."""
        tables.require_open()
        receipt = receipt_of(self.id, "unique")
        if (known := find_receipt(tables, receipt, "")) is not None:
            return known.decode()
        pending = marks.get(tables, marks.UNIQUE + self.extras.unique)
        run = pending and tables.by_id(pending.decode())
        if not run or run.due is None or run.details.has_steps or tables.by_id(self.id):
            return None
        marks.remove_all(tables, run)
        due = max(tables.now + self.delay, self.at)
        run.due = due if self.delay or self.at else min(due, run.due)
        old = run.details
        run.details = msgspec.structs.replace(
            self._details(tables, run.due),
            is_awaited=old.is_awaited,
            # Other systems must not take this call for a repetition of the attempt that was made.
            generation=old.generation + bool(old.starts),
            output_count=old.output_count,
            output_size=old.output_size,
        )
        run.lane, run.state = self.lane, RunState.WAITING
        tables.put(run, self.arguments)
        marks.put_all(tables, run.id, run.details)
        add_receipt(tables, receipt, "", run.id.encode(), JOINED_KEEP)
        return run.id


class SendSignal(Operation[bool], frozen=True):
    """Store a signal; return False if the run can no longer receive it. Only `Once` may repeat this."""

    id: str
    name: str
    value: bytes
    bytes_max: int

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        run = tables.known(self.id)
        if run.state is RunState.DONE or run.details.is_cancelled:
            return False
        if run.mail % SIZE_INTERVAL == 0 or len(self.value) * SIZE_INTERVAL > self.bytes_max // 8:
            self._check_size(tables, run)
        transitions.post(tables, run, self.name, self.value)
        tables.put(run)
        return True

    def _check_size(self, tables: Tables, run: RunRow) -> None:
        statement = "SELECT sum(length(value) + 16) FROM jobs_mail WHERE run = ? AND name >= ' '"
        if int(tables.read(statement, (run.seq,))[0][0] or 0) + len(self.value) > self.bytes_max:
            raise TooLargeError(
                f"the unread signals of run {run.id} would exceed run_bytes_max={self.bytes_max:,}; send"
                " this one later"
            )


class CancelRun(Operation[bool], frozen=True):
    """Cancel a run; return False if it had ended before."""

    id: str

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        if (run := tables.known(self.id)).state.has_ended:
            return False
        transitions.cancel(tables, run)
        return True


class RetryRun(Operation[bool], frozen=True):
    """Continue a failed or changed run; return False if it is neither, or is the run of a failed step."""

    id: str
    accepts_changes: bool = False

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        run = tables.known(self.id)
        details = run.details
        # The retry of a workflow continues the run of its failed step. Nobody awaits that before.
        if run.state is RunState.FAILED and (details.is_cancelled or not details.call_id):
            transitions.revive(tables, run)
        elif details.difference and run.worker is None:
            details.difference = ""
            transitions.change_lane(run, unfit=())
            transitions.release(run, run.submitted)
        else:
            return False
        for place, step in tables.steps(run.seq).items() if self.accepts_changes else ():
            step.is_accepted = step.kind is not StepKind.GATHER
            tables.put_step(run.seq, place, step)
        tables.put(run)
        return True


class PurgeRun(Operation[bool], frozen=True):
    """Remove a run now; return False if it is unfinished, or a worker will yet clean up after it."""

    id: str

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        if (run := tables.known(self.id)).kept == Retention.ALWAYS and not _lacks_code(tables, run):
            return False
        transitions.remove(tables, run)
        return True


def _lacks_code(tables: Tables, run: RunRow) -> bool:
    """Return whether there are workers, and none has the code for the clean-up of a cancelled run."""
    lane, workers = lane_of(run.lane), tables.workers()
    fit = [name for name, offer in workers.items() if offer.terms(lane) and name not in lane.unfit]
    return run.details.is_cancelled and run.worker is None and bool(workers) and not fit


class Once(Operation[bool], frozen=True):
    """Apply a change once for each receipt, and return its first result to each repetition."""

    receipt: str
    keep: float
    change: SendSignal | CancelRun | RetryRun | PurgeRun

    def apply(self, tables: Tables) -> bool:
        """See `Operation.apply`."""
        if (known := find_receipt(tables, self.receipt, "")) is not None:
            return bool(known)
        has_changed = self.change.apply(tables)
        add_receipt(tables, self.receipt, "", b"1" * has_changed, self.keep)
        return has_changed


def find_receipt(tables: Tables, receipt: str, digest: str) -> bytes | None:
    """Return the result of an earlier call, or raise `KeyConflictError` if that had another digest.

    If the arguments have shapes, `digest` ends with a second word: the digest in a receipt without shapes.
    """
    # `+ 0` keeps a planner from using the index of that column.
    found = tables.read(
        "SELECT digest, value FROM jobs_receipts WHERE id = ? AND expires + 0 > ?",
        (receipt, tables.now),
    )
    if found and found[0][0] not in (digest, digest.rpartition(" ")[2]):
        target, _, key = receipt.partition("\n")
        raise KeyConflictError(
            f"key {key!r} belongs to another call of {target}; pass the same arguments, or use another key"
        )
    return found[0][1] if found else None


def add_receipt(tables: Tables, receipt: str, digest: str, value: bytes, keep: float) -> None:
    """Store the result of a call for `keep` seconds, in place of up to two that have expired."""
    if keep:
        tables.write("DELETE FROM jobs_receipts WHERE id = ?", (receipt,))
        for _ in range(2):  # For `IN`, a planner may choose a join that reads all receipts.
            tables.write(
                "DELETE FROM jobs_receipts WHERE id ="
                " (SELECT id FROM jobs_receipts WHERE expires <= ? ORDER BY expires LIMIT 1)",
                (tables.now,),
            )
        tables.write(
            "INSERT INTO jobs_receipts VALUES (?, ?, ?, ?)",
            (receipt, digest, tables.now + keep, value),
        )


def receipt_of(target: str, operation: str) -> str:
    """Return the id of the receipt for a call of a run or an entity. `operation` is a key, or random."""
    return f"{target}\n{operation}"
