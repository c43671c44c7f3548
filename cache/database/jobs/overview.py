"""The queries of the dashboard. The size of each result is bounded, however many runs there are."""

from __future__ import annotations

import re
from typing import Final

import msgspec
from xxhash import xxh3_64_hexdigest

from cache.database.jobs.members import DEATH, Death
from cache.database.jobs.queries import CountRuns, FindRuns, LongQuery, RunsPage, tasks_in
from cache.database.jobs.rows import RunRow, RunState, StepKind, StepRecord, lane_of
from cache.database.jobs.tables import LAST, Tables
from cache.database.jobs.values import LED_TO, Failure

SAMPLE: Final = 1000
"""The runs of one task from which durations and the reasons to wait are taken."""

TICKS_MAX: Final = 8

SEARCHED: Final = 100_000
"""The latest runs in whose ids a search looks for a part. It finds the beginning of any id."""

FRAME: Final = re.compile(r'^  File ".*", line \d+', re.MULTILINE)


class Figures(msgspec.Struct, array_like=True):
    """The numbers of one task."""

    counts: dict[str, int] = {}
    """Its runs by state."""
    running: dict[str, int] = {}
    """Those that execute, by worker."""
    ended: int = 0
    """Those that ended within the window."""
    p50: float | None = None
    p99: float | None = None
    succeeded: int = 0
    """Those of `ended` that are done."""
    done_at: float = 0.0
    failed_at: float = 0.0
    """The latest ends of either kind."""
    streak: int = 0
    """Those that have failed since `done_at`."""


class ReadFigures(LongQuery[dict[str, Figures]], frozen=True):
    """Return the numbers of each task that has runs."""

    window: float

    def apply(self, tables: Tables) -> dict[str, Figures]:
        """See `Operation.apply`."""
        tasks = {task: Figures(counts) for task, counts in CountRuns().apply(tables).items()}
        for task, figures in tasks.items():
            done, failed = (
                tables.read(
                    "SELECT submitted, ended FROM jobs_runs WHERE state = ? AND task = ?"
                    " ORDER BY seq DESC LIMIT ?",
                    (state, task, SAMPLE),
                )
                for state in ("done", "failed")
            )
            if took := sorted(ended - submitted for submitted, ended in done):
                figures.p50, figures.p99 = took[len(took) // 2], took[len(took) * 99 // 100]
            figures.done_at = max((ended for _, ended in done), default=0.0)
            figures.failed_at = max((ended for _, ended in failed), default=0.0)
            figures.streak = sum(ended > figures.done_at for _, ended in failed)
        for task, worker, count in tables.read(
            "SELECT task, worker, count(*) FROM jobs_runs WHERE state = 'running' GROUP BY task, worker"
        ):
            tasks.setdefault(task, Figures()).running[worker or ""] = count
        for task, state, count in tables.read(
            "SELECT task, state, count(*) FROM jobs_runs"
            " WHERE kept > 0 AND kept IN (1, 2, 3) AND ended > ? GROUP BY task, state",
            (tables.now - self.window,),
        ):
            figures = tasks.setdefault(task, Figures())
            figures.ended += count
            figures.succeeded += count * (state == RunState.DONE)
        return tasks


class ReadDeaths(LongQuery[list[Death]], frozen=True):
    """Return the recent deaths of workers, the newest first."""

    limit: int

    def apply(self, tables: Tables) -> list[Death]:
        """See `Operation.apply`."""
        found = tables.read(
            "SELECT value FROM jobs_receipts WHERE id > ? AND id < ? AND expires + 0 > ?"
            " ORDER BY expires + 0 DESC LIMIT ?",
            (DEATH, DEATH + LAST, tables.now, self.limit),
        )
        return [msgspec.msgpack.decode(one, type=Death) for (one,) in found]


class SearchRuns(LongQuery[RunsPage], frozen=True):
    """Read the latest runs that meet `query`, and have a text in their task or their id, in any case."""

    text: str
    query: FindRuns

    def apply(self, tables: Tables) -> RunsPage:
        """See `Operation.apply`."""
        query, part = self.query, self.text.lower()
        names = {task for state in RunState for task in tasks_in(tables, state)}
        tasks = [one for one in sorted(names) if part in one.lower() and query.task in (None, one)]
        queries = [msgspec.structs.replace(query, task=one) for one in tasks]
        queries.append(msgspec.structs.replace(query, key=self.text))
        runs = [run for one in queries for run in one.apply(tables).runs]
        found = {run.seq: run for run in (*runs, *self._with_part(tables, part))}
        newest = sorted(found, reverse=True)[: query.limit]
        return RunsPage([found[seq] for seq in newest], tables.workers(), tables.now)

    def _with_part(self, tables: Tables, part: str) -> list[RunRow]:
        query = self.query
        end = query.before or (tables.read("SELECT max(seq) FROM jobs_runs")[0][0] or 0) + 1
        # A database may know the case of ASCII alone, so other characters are compared here.
        pattern = re.sub(r"[^\x20-\x7e]", "_", re.sub(r"[!%_]", r"!\g<0>", part))
        own = {"task || '' = ?": query.task, "state || '' = ?": query.state and query.state.value}
        given = {
            "seq < ?": end,
            "seq >= ?": end - SEARCHED,
            "lower(id) LIKE ? ESCAPE '!'": f"%{pattern}%",
        }
        conditions = given | {text: value for text, value in own.items() if value}
        limit = query.limit if part.isascii() else SAMPLE
        where = f"{' AND '.join(conditions)} ORDER BY seq DESC LIMIT ?"
        runs = tables.runs(where, (*conditions.values(), limit))
        return [run for run in runs if part in run.id.lower()]


class ReadDue(LongQuery[list[tuple[int, RunsPage]]], frozen=True):
    """Return the number of due runs in each lane, and the first ones. Changed runs are not due."""

    limit: int

    def apply(self, tables: Tables) -> list[tuple[int, RunsPage]]:
        """See `Operation.apply`."""
        found, workers = [], tables.workers()
        is_due = "due IS NOT NULL AND lane = ? AND due <= ?"
        for lane, first in tables.lanes():
            if first <= tables.now:
                runs = tables.runs(
                    f"{is_due} ORDER BY due, seq LIMIT ?", (lane, tables.now, self.limit)
                )
                if runs := [run for run in runs if run.state is RunState.WAITING]:
                    statement = f"SELECT count(*) FROM jobs_runs WHERE {is_due}"  # No user's text.
                    if lane_of(lane).unfit:
                        statement += " AND state = 'waiting'"
                    count = tables.read(statement, (lane, tables.now))[0][0]
                    found.append((count, RunsPage(runs, workers, tables.now)))
        return found


class ReadNotDue(LongQuery[RunsPage], frozen=True):
    """Read the oldest changed runs of a task, and the oldest waiting ones that are not due."""

    task: str
    waiting: int
    """The number of the latter that the caller expects. The search ends when it has them."""

    def apply(self, tables: Tables) -> RunsPage:
        """See `Operation.apply`."""
        runs = tables.runs(
            "state = 'changed' AND task = ? ORDER BY seq LIMIT ?", (self.task, SAMPLE)
        ) + tables.runs(
            "state = 'waiting' AND task = ? AND (due IS NULL OR due > ?) ORDER BY seq LIMIT ?",
            (self.task, tables.now, min(self.waiting, SAMPLE)),
        )
        if self.waiting > SAMPLE:  # Runs with a long delay must not hide those that are retried.
            soonest = tables.runs(
                "state = 'waiting' AND task = ? AND due + 0 > ? ORDER BY due + 0 LIMIT ?",
                (self.task, tables.now, SAMPLE),
            )
            runs = list({run.seq: run for run in runs + soonest}.values())
        return RunsPage(runs, tables.workers(), tables.now)


class Fault(msgspec.Struct, frozen=True, array_like=True):
    """A failed run, and the exception from which its failure began."""

    seq: int
    id: str
    task: str
    ended: float
    code: int
    step: str | None
    error: str
    cause: str
    """Equal for the same class of error from the same line, in the same step of the same task."""
    workflow: str | None
    """The run that has to be retried in its place, if this one does the work of a step."""


class FindFaults(LongQuery[list[Fault]], frozen=True):
    """Describe the latest failed runs, the newest first."""

    limit: int
    before: int | None = None

    def apply(self, tables: Tables) -> list[Fault]:
        """See `Operation.apply`."""
        query = FindRuns(self.limit, state=RunState.FAILED, before=self.before)
        return [_fault(tables, run) for run in query.apply(tables).runs]


def _fault(tables: Tables, run: RunRow) -> Fault:
    steps = tables.steps(run.seq) if run.details.has_steps else {}
    step, failure = origin_of(run.details.failure, steps)
    error = failure.root if failure else ""
    workflow = None if run.details.is_cancelled else workflow_of(tables, run)
    # Messages differ by the addresses and ids in them. They only stand in for a missing traceback.
    frames = FRAME.findall(failure.trace.partition(LED_TO)[0]) if failure else []
    where = (frames[0], frames[-1]) if frames else re.sub(r"\S*\d\S*", "", error)
    parts = run.task, step, error.partition(":")[0], where, workflow is None
    cause, ended = xxh3_64_hexdigest(ascii(parts).encode()), run.ended or 0.0
    return Fault(run.seq, run.id, run.task, ended, run.details.code, step, error, cause, workflow)


def workflow_of(tables: Tables, run: RunRow) -> str | None:
    """Return the id of the outermost workflow whose step a run does; empty if that is not remembered.

    A `call_id` is that id, followed by places and generations. The id may itself look like those.
    """
    if not (rest := run.details.call_id):
        return None
    while (shorter := re.sub(r"[/~]\d+\Z", "", rest)) != rest:
        found = tables.by_id(rest := shorter)
        if found and found.details.has_steps and not found.details.call_id and found.seq < run.seq:
            return found.id
    return ""


def origin_of(
    failure: Failure | None, steps: dict[str, StepRecord]
) -> tuple[str | None, Failure | None]:
    """Return the name and the failure of the step that raised a run's root cause, or else the run's own."""
    if failure is not None:
        for place in sorted(steps, key=_order, reverse=True):
            # The exception of a step is rebuilt for its workflow, without its cause and its frames.
            if (own := steps[place].failure) is not None and str(own) in failure.root:
                return steps[place].name, own
    return None, failure


def _order(place: str) -> list[int]:
    return [int(number) for number in place.split("/")]


class Timeline(msgspec.Struct, frozen=True, array_like=True):
    """One run, and some of its steps."""

    page: RunsPage
    steps: dict[str, StepRecord]
    left_out: int
    workflow: str | None
    """See `workflow_of`."""


class ReadTimeline(LongQuery[Timeline | None], frozen=True):
    """Read a run with its open and failed steps, and then its latest ones, without their results."""

    id: str
    limit: int

    def apply(self, tables: Tables) -> Timeline | None:
        """See `Operation.apply`."""
        if (run := tables.by_id(self.id)) is None:
            return None
        steps = tables.steps(run.seq)
        places = [place for place, step in steps.items() if step.kind is not StepKind.GATHER]
        places.sort(key=lambda place: (steps[place].result is None, _order(place)), reverse=True)
        shown = {place: steps[place] for place in places[: self.limit]}
        for step in shown.values():
            step.result = step.result and b""
        page = RunsPage([run], tables.workers(), tables.now)
        return Timeline(page, shown, len(places) - len(shown), workflow_of(tables, run))


class ReadTicks(LongQuery[list[list[RunState]]], frozen=True):
    """Return the states of the latest runs of schedules, the oldest first."""

    latest: list[str]
    """The id of each one's latest run, which ends in its time; empty if it has had none."""

    def apply(self, tables: Tables) -> list[list[RunState]]:
        """See `Operation.apply`."""
        statement = "SELECT state FROM jobs_runs WHERE id > ? AND id < ? ORDER BY id DESC LIMIT ?"
        starts = [f"{one.rpartition('::')[0]}::" for one in self.latest]
        found = [tables.read(statement, (start, start + LAST, TICKS_MAX)) for start in starts]
        return [[RunState(state) for (state,) in reversed(rows)] for rows in found]
