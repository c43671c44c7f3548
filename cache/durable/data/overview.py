"""The queries of the dashboard. The size of each result is bounded, however many runs there are."""

from __future__ import annotations

import re
from typing import Final

import msgspec
from xxhash import xxh3_64_hexdigest

from cache.durable.data.queries import CountRuns, FindRuns, LongQuery, Page
from cache.durable.data.rows import Row, RunState, StepKind, StepRecord, lane_of
from cache.durable.data.tables import LAST, Tables
from cache.durable.values import Failure

SAMPLE: Final = 1000
"""The runs of one task from which durations and the reasons to wait are taken."""

TICKS_MAX: Final = 8

IDENTIFIERS: Final = re.compile(
    r"\bat 0x[0-9a-f]+|\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b|\b[0-9a-f]{24,}\b",
    re.IGNORECASE,
)
"""Addresses of objects, UUIDs and hashes. Any other part of a message may tell two causes apart."""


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


class ReadFigures(LongQuery[dict[str, Figures]], frozen=True):
    """Return the numbers of each task that has runs."""

    window: float

    def apply(self, tables: Tables) -> dict[str, Figures]:
        """See `Operation.apply`."""
        tasks = {task: Figures(counts) for task, counts in CountRuns().apply(tables).items()}
        for task, figures in tasks.items():
            latest = tables.read(
                "SELECT ended - submitted FROM jobs_runs WHERE state = 'done' AND task = ?"
                " ORDER BY seq DESC LIMIT ?",
                (task, SAMPLE),
            )
            if took := sorted(seconds for (seconds,) in latest):
                figures.p50, figures.p99 = took[len(took) // 2], took[len(took) * 99 // 100]
        for task, worker, count in tables.read(
            "SELECT task, worker, count(*) FROM jobs_runs WHERE state = 'running' GROUP BY task, worker"
        ):
            tasks.setdefault(task, Figures()).running[worker or ""] = count
        for task, count in tables.read(
            "SELECT task, count(*) FROM jobs_runs WHERE kept > 0 AND kept IN (1, 2, 3) AND ended > ?"
            " GROUP BY task",
            (tables.now - self.window,),
        ):
            tasks.setdefault(task, Figures()).ended = count
        return tasks


class ReadDue(LongQuery[list[tuple[int, Page]]], frozen=True):
    """Return the number of due runs in each lane, and the first ones. Changed runs are not due."""

    limit: int

    def apply(self, tables: Tables) -> list[tuple[int, Page]]:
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
                    found.append((count, Page(runs, workers, tables.now)))
        return found


class ReadNotDue(LongQuery[Page], frozen=True):
    """Read the oldest changed runs of a task, and the oldest waiting ones that are not due."""

    task: str
    waiting: int
    """The number of the latter that the caller expects. The search ends when it has them."""

    def apply(self, tables: Tables) -> Page:
        """See `Operation.apply`."""
        runs = tables.runs(
            "state = 'changed' AND task = ? ORDER BY seq LIMIT ?", (self.task, SAMPLE)
        ) + tables.runs(
            "state = 'waiting' AND task = ? AND (due IS NULL OR due > ?) ORDER BY seq LIMIT ?",
            (self.task, tables.now, min(self.waiting, SAMPLE)),
        )
        return Page(runs, tables.workers(), tables.now)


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
    """Equal for the same error in the same step of the same task."""


class FindFaults(LongQuery[list[Fault]], frozen=True):
    """Describe the latest failed runs, the newest first."""

    limit: int
    before: int | None = None

    def apply(self, tables: Tables) -> list[Fault]:
        """See `Operation.apply`."""
        query = FindRuns(self.limit, state=RunState.FAILED, before=self.before)
        return [_fault(tables, run) for run in query.apply(tables).runs]


def _fault(tables: Tables, run: Row) -> Fault:
    steps = tables.steps(run.seq) if run.details.has_steps else {}
    step, failure = origin_of(run.details.failure, steps)
    error = failure.root if failure else ""
    cause = xxh3_64_hexdigest(ascii((run.task, step, IDENTIFIERS.sub("", error))).encode())
    return Fault(run.seq, run.id, run.task, run.ended or 0.0, run.details.code, step, error, cause)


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

    page: Page
    steps: dict[str, StepRecord]
    left_out: int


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
        return Timeline(Page([run], tables.workers(), tables.now), shown, len(places) - len(shown))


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
