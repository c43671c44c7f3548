"""The changes of a run's state that several operations share.

    from               to                  cause
    waiting, changed   running             a worker claims it, or its wait in that worker ends
    running            waiting             every branch waits; a failed attempt, a restart or a crash
    running            changed             the code does not match the records
    running, waiting   done, failed        the body ends, or crashes too often
    any unfinished     failed              its deadline passes
    any unfinished     cancelled           `Run.cancel`, or it expires before its start
    cancelled          failed              its clean-up fails
    failed, changed    waiting, cancelled  `Run.retry`

A cancelled run is claimed and released like any other while it cleans up, and keeps its state.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from cache.database.jobs import marks
from cache.database.jobs.rows import (
    ATTEMPTS_KEPT,
    CLEANUP_OFFSET,
    ENDING,
    FREED,
    IN_HANDLER,
    Activity,
    Details,
    Extras,
    FailedAttempt,
    Lane,
    Retention,
    RunEnding,
    RunRow,
    RunState,
    StepKind,
    StepRecord,
    Why,
    lane_of,
)
from cache.database.jobs.tables import LAST, Tables, encode
from cache.database.jobs.values import Failure, abridged, digest_of
from cache.values.codec import encode_value

ROW_BYTES: Final = 400
"""The size of a run with its index entries, apart from its payload, steps and failure."""

HANDLER_ABSENCE: Final = 86_400.0
"""Seconds for which a handler of failures still gets runs after its last worker has left."""


def change_lane(run: RunRow, **fields: object) -> None:
    """Move a run to the lane that differs from its own in these fields."""
    lane = lane_of(run.lane)
    if any(getattr(lane, name) != value for name, value in fields.items()):
        run.lane = replace(lane, **fields).encode()


def forgive(run: RunRow) -> None:
    """Forget the crashes of a run that has made progress."""
    run.details.crashes = 0
    change_lane(run, is_suspect=False, is_doubted=False)


def note_failed(tables: Tables, run: RunRow, failure: Failure) -> None:
    """Add the current attempt to the failed ones of a run."""
    details, brief = run.details, replace(failure, arguments=None, attributes={}, cause=None)
    if (started := details.attempt_started()) is not None:
        attempt = FailedAttempt(started, tables.now, details.member, brief)
        details.failed = (*details.failed[1 - ATTEMPTS_KEPT :], attempt)


def release(
    run: RunRow, due: float | None, why: Why = Why.QUEUE, *, is_resumed: bool = False
) -> None:
    """Take a run out of its worker. Any worker may claim it at `due`."""
    run.worker, run.activity, run.due = None, Activity.NONE, due
    run.details.why, run.details.until, run.details.signals = why, due, ()
    run.details.deadlines = {}
    change_lane(run, is_resumed=is_resumed)
    if not run.details.is_cancelled:
        run.state = RunState.WAITING


def post(tables: Tables, run: RunRow, name: str, value: bytes) -> None:
    """Give a run mail, and wake it if it waits for that. The caller stores the run."""
    run.mail += 1
    tables.write(
        "INSERT INTO jobs_mail VALUES (?, ?, ?, ?, ?)", (run.seq, run.mail, name, tables.now, value)
    )
    is_awaited = name.startswith(ENDING) or name in run.details.signals
    if is_awaited and run.worker is None and run.ended is None:
        run.details.why = Why.QUEUE
        run.due = tables.now if run.due is None else min(run.due, tables.now)


def ending_of(tables: Tables, run: RunRow, result: bytes | None = None) -> RunEnding:
    """Return the outcome of a run that has ended."""
    if run.state is RunState.DONE:
        result = run.split(tables.payload(run.seq))[1] if result is None else result
        return RunEnding(run.id, run.task, result)
    failure = None if run.details.is_cancelled else run.details.failure
    return RunEnding(run.id, run.task, None, failure, run.details.has_expired)


def end(tables: Tables, run: RunRow, state: RunState, result: bytes | None = None) -> None:
    """Give a run its last state, and store it. No worker has it afterwards."""
    _announce(tables, run, state, result)
    abandon(tables, run)
    _retire(tables, run, result)
    # The failure of a step is its workflow's to handle, but that of its clean-up reaches nobody.
    if state is RunState.FAILED and (run.details.is_cancelled or not run.details.call_id):
        _alert(tables, run)


def _alert(tables: Tables, run: RunRow) -> None:
    """Add a run of each handler of failures. Its argument is a copy of this row, and the payload."""
    handlers = {
        name
        for offer in tables.workers().values()
        for name, terms in offer.tasks.items()
        if terms.is_handler
    }
    for mark, left_at in marks.first(tables, marks.HANDLER, 100):
        if float(left_at) > tables.now - HANDLER_ABSENCE:
            handlers.add(mark.removeprefix(marks.HANDLER))
    context = run.details.extras.context
    if handlers and IN_HANDLER not in context:
        arguments = encode({"failed": encode_value(encode((run, tables.payload(run.seq))))})
        extras = Extras(
            context=context | {IN_HANDLER: encode_value(True)}, trace=run.details.extras.trace
        )
        for name in sorted(handlers):
            own = f"{digest_of(name, run.id, run.token, tables.now):016x}"
            details = Details(digest_of(name, arguments), extras=extras)
            details.start_by = (
                tables.now + 7 * HANDLER_ABSENCE
            )  # The code may have lost the handler.
            tables.add(own, name, None, Lane(name).encode(), tables.now, details, arguments)
            marks.put_all(tables, own, details)


def cancel(tables: Tables, first: RunRow) -> None:
    """Cancel an unfinished run, and the runs that do its steps."""
    runs = [first]
    while runs:
        run = runs.pop()
        run.details.is_cancelled, run.details.crashes, run.details.difference = True, 0, ""
        run.details.failure = None
        _announce(tables, run, RunState.CANCELLED, None)
        runs += _disown(tables, run, "")
        if run.worker is not None:
            run.mail += 1
        elif run.details.has_steps:  # A body without any would do its whole work again.
            release(run, tables.now, is_resumed=True)
        else:
            _retire(tables, run, None)
            continue
        tables.put(run)


def abandon(tables: Tables, run: RunRow, prefix: str = "") -> None:
    """Cancel the runs that do the open steps below `prefix`, because no body awaits them."""
    for child in _disown(tables, run, prefix):
        cancel(tables, child)


def _disown(tables: Tables, run: RunRow, prefix: str) -> list[RunRow]:
    if not run.details.has_steps:
        return []
    own, values = "run = ? AND name >= ? AND name < ?", (run.seq, *mail_range(prefix))
    children = tables.runs(
        f"seq IN (SELECT target FROM jobs_awaits WHERE {own} AND owns = 1)", values
    )
    tables.write(f"DELETE FROM jobs_awaits WHERE {own}", values)
    return children


def mail_range(prefix: str) -> tuple[str, str]:
    """Return the bounds of the names of the endings for the steps below `prefix`."""
    return f"{ENDING}{prefix}", f"{ENDING}{prefix}{LAST}"


def _announce(tables: Tables, run: RunRow, state: RunState, result: bytes | None) -> None:
    run.state, run.ended, run.details.step = state, tables.now, ""
    if not run.details.is_awaited:
        return
    run.details.is_awaited, ending = False, encode(ending_of(tables, run, result))
    for seq, name in tables.read("SELECT run, name FROM jobs_awaits WHERE target = ?", (run.seq,)):
        if seq != run.seq and (waiter := tables.by_seq(seq)) is not None:
            post(tables, waiter, name, ending)
            forgive(waiter)
            tables.put(waiter)
    tables.write("DELETE FROM jobs_awaits WHERE target = ?", (run.seq,))


def _retire(tables: Tables, run: RunRow, result: bytes | None) -> None:
    """Make a run part of the history."""
    details = run.details
    run.worker, run.activity, run.due, details.signals = None, Activity.NONE, None, ()
    if run.state is RunState.FAILED:
        run.kept = Retention.FAILED
    else:
        run.kept = Retention.KEYED if details.is_keyed else Retention.FINISHED
        if run.mail:
            tables.write("DELETE FROM jobs_mail WHERE run = ? AND number > 0", (run.seq,))
    marks.remove_all(tables, run)
    stored = tables.payload(run.seq)
    arguments = stored if run.state is RunState.FAILED else abridged(stored)
    details.arguments_size = len(arguments)
    details.size = ROW_BYTES + len(arguments) + len(result or b"") + details.output_size
    details.size += len(encode((details.failure, details.failed, details.extras)))
    if details.has_steps:
        statement = "SELECT sum(length(record) + 50) FROM jobs_steps WHERE run = ?"
        details.size += int(tables.read(statement, (run.seq,))[0][0] or 0)
    tables.history_bytes += details.size
    tables.put(run, None if result is None and arguments is stored else arguments + (result or b""))
    _release_successor(tables, run)


def has_busy_predecessor(tables: Tables, run_id: str) -> bool:
    """Return whether a cancelled run that had this id is still cleaning up."""
    statement = "SELECT 1 FROM jobs_runs WHERE id > ? AND id < ? AND kept + 0 = 0 LIMIT 1"
    return bool(tables.read(statement, (run_id + FREED, run_id + FREED + LAST)))


def _release_successor(tables: Tables, run: RunRow) -> None:
    """Let the run that has taken the key of this one start, if it has waited only for this clean-up."""
    if run.first_id != run.id and not has_busy_predecessor(tables, run.first_id):
        own = tables.by_id(run.first_id)
        if own is not None and own.due is None and own.ended is None and not own.details.starts:
            release(own, own.details.until, Why.DELAY)
            tables.put(own)


def remove(tables: Tables, run: RunRow) -> None:
    """Delete a run that is part of the history."""
    tables.history_bytes -= run.details.size
    abandon(tables, run)
    if run.details.has_steps:
        tables.write("DELETE FROM jobs_steps WHERE run = ?", (run.seq,))
    if run.mail or run.details.output_count:
        tables.write("DELETE FROM jobs_mail WHERE run = ?", (run.seq,))
    tables.write("DELETE FROM jobs_runs WHERE seq = ?", (run.seq,))
    _release_successor(tables, run)


def revive(tables: Tables, run: RunRow) -> None:
    """Take a run out of the history, to continue it or its clean-up in its place. The caller stores it."""
    details = run.details
    reopen(tables, run)
    tables.history_bytes -= details.size
    details.progress = None
    run.kept, details.size, details.failures, details.crashes = Retention.ALWAYS, 0, 0, 0
    if details.is_cancelled:
        run.state, details.failure = RunState.CANCELLED, None
    else:
        run.ended, details.start_by = None, None
        details.extras = replace(details.extras, unique="")
        if (deadline := details.extras.deadline) is not None:
            details.end_by = tables.now + deadline
            marks.put_all(tables, run.id, details)
    change_lane(run, unfit=(), is_suspect=False, is_doubted=False)
    release(run, run.submitted)


def reopen(tables: Tables, run: RunRow) -> None:
    """Remove the steps that the next attempt of a run, or of its clean-up, makes again."""
    steps = tables.steps(run.seq) if run.details.has_steps else {}
    if run.details.is_cancelled:
        places = [
            place
            for place, step in steps.items()
            if step.failure is not None
            and not step.is_followed
            and max(map(int, place.split("/"))) > CLEANUP_OFFSET
        ]
    else:
        places = steps_to_repeat(steps, "")
    for place, record in reopened(steps, places).items():
        tables.put_step(run.seq, place, record)


def reopened(steps: Mapping[str, StepRecord], places: list[str]) -> dict[str, StepRecord | None]:
    """Return the new records of steps to repeat. One with inner steps stays open, so that they remain its."""
    parents = {place.rpartition("/")[0] for place in steps.keys() - places}
    for place in sorted(places, key=len, reverse=True):
        if place in parents:
            parents.add(place.rpartition("/")[0])
    return {place: _opened(steps[place]) if place in parents else None for place in places}


def _opened(step: StepRecord) -> StepRecord:
    return StepRecord(
        step.kind, step.name, step.digest, code=step.code, is_accepted=step.is_accepted
    )


def has_exhausted_call(steps: Mapping[str, StepRecord], prefix: str) -> bool:
    """Return whether a new attempt would repeat a call below `prefix` that has had all its own attempts."""
    repeated = filter(None, map(steps.get, steps_to_repeat(steps, prefix)))
    return any(step.kind is StepKind.CALL and step.failure is not None for step in repeated)


def steps_to_repeat(steps: Mapping[str, StepRecord], prefix: str) -> list[str]:
    """Return the places of the steps below `prefix` that a new attempt runs again.

    Those are the failed or unfinished steps at the end of each branch. A failure that later steps follow
    stays, because the body has handled it: those steps may have undone the earlier ones.
    """
    inside = [place.removeprefix(prefix) for place in steps if place.startswith(prefix)]
    if not inside:
        return []
    last = f"{prefix}{max(int(rest.partition('/')[0]) for rest in inside)}"
    step = steps.get(last)
    if step is not None and step.is_followed:
        return []
    if step is not None and step.kind is StepKind.GATHER:
        branches: dict[str, dict[str, StepRecord]] = {}
        for place in (one for one in steps if one.startswith(f"{last}/")):
            number = place.removeprefix(f"{last}/").partition("/")[0]
            branches.setdefault(f"{last}/{number}/", {})[place] = steps[place]
        found = [one for start, own in branches.items() for one in steps_to_repeat(own, start)]
        waits = [f"{start}1" for start in branches if f"{start}1" in steps]
        # A race whose winner has failed begins again. The ends of its other waits would be outdated.
        is_lost = step.name == "first" and any(steps[one].failure for one in waits)
        return list(dict.fromkeys([*found, *waits])) if is_lost else found
    if step is not None and step.result is not None:
        return []
    # An unfinished sleep or wait keeps its end.
    is_repeated = step is not None and (step.has_ended or step.kind is StepKind.CALL)
    return [last] * is_repeated + steps_to_repeat(steps, f"{last}/")
