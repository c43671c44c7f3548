"""The operations that only read: lists, searches and counts."""

from __future__ import annotations

from typing import ClassVar, Final, TypeVar

import msgspec

from cache.database.jobs.operation import Operation
from cache.database.jobs.rows import Offer, RunEnding, RunRow, RunState, ScheduleRecord, StepRecord
from cache.database.jobs.tables import COLUMNS, LAST, Tables, row_of
from cache.database.jobs.transitions import ending_of

PAGE_MAX: Final = 1000


R = TypeVar("R")


class Query(Operation[R], frozen=True):
    """An operation that changes nothing."""

    writes: ClassVar[bool] = False


class LongQuery(Query[R], frozen=True):
    """A query that may read very many rows."""

    is_long: ClassVar[bool] = True


class RunsPage(msgspec.Struct, frozen=True, array_like=True):
    """Runs, and all that their status depends on."""

    runs: list[RunRow]
    workers: dict[str, Offer]
    now: float


class ReadRuns(Query[RunsPage], frozen=True):
    """Read the runs with these ids, as far as they exist."""

    ids: list[str]

    def apply(self, tables: Tables) -> RunsPage:
        """See `Operation.apply`."""
        marks = ", ".join("?" * len(self.ids))
        runs = tables.runs(f"id IN ({marks})", self.ids) if self.ids else []
        return RunsPage(runs, tables.workers(), tables.now)


class ReadCall(Query[tuple[RunsPage, bytes] | None], frozen=True):
    """Read a run with its payload, if it exists."""

    id: str

    def apply(self, tables: Tables) -> tuple[RunsPage, bytes] | None:
        """See `Operation.apply`."""
        found = tables.read(f"SELECT {COLUMNS}, payload FROM jobs_runs WHERE id = ?", (self.id,))
        if not found:
            return None
        return RunsPage([row_of(found[0])], tables.workers(), tables.now), found[0][-1]

    def reveals(self, result: tuple[RunsPage, bytes] | None) -> bool:
        """See `Operation.reveals`."""
        return result is not None and result[0].runs[0].state.has_ended


class ReadEndings(Query[dict[str, RunEnding | None]], frozen=True):
    """Return the endings of those runs that have ended, and None for those that are unknown."""

    ids: list[str]

    def apply(self, tables: Tables) -> dict[str, RunEnding | None]:
        """See `Operation.apply`."""
        marks = ", ".join("?" * len(self.ids))
        ended = dict(
            tables.read(f"SELECT id, ended FROM jobs_runs WHERE id IN ({marks})", self.ids)
        )
        found: dict[str, RunEnding | None] = {one: None for one in self.ids if one not in ended}
        if ids := [one for one, instant in ended.items() if instant is not None]:
            runs = tables.runs(f"id IN ({', '.join('?' * len(ids))}) AND ended IS NOT NULL", ids)
            found.update({run.id: ending_of(tables, run) for run in runs})
        return found

    def reveals(self, result: dict[str, RunEnding | None]) -> bool:
        """See `Operation.reveals`."""
        return bool(result)


class FindRuns(LongQuery[RunsPage], frozen=True):
    """Read the latest runs that meet all conditions, the newest first."""

    limit: int
    task: str | None = None
    state: RunState | None = None
    key: str | None = None
    """The beginning of the id, with or without the queue."""
    since: float | None = None
    until: float | None = None
    before: int | None = None
    """The `seq` of the last run of the previous page."""

    def apply(self, tables: Tables) -> RunsPage:
        """See `Operation.apply`."""
        given = {"submitted >= ?": self.since, "submitted < ?": self.until, "seq < ?": self.before}
        parts: list[dict[str, object]] = [{}]
        if self.key:
            # `+ 0` keeps a planner from scanning all runs in their order.
            queues = {"", *(f"{one}::" for one in _queues(tables))}
            starts = [f"{queue}{self.key}" for queue in sorted(queues)]
            own = {"task || '' = ?": self.task, "state || '' = ?": self.state and self.state.value}
            parts = [{"id >= ?": one, "id < ?": one + LAST, **own} for one in starts]
        elif self.task is not None or self.state is not None:
            states = [self.state] if self.state else list(RunState)
            parts = [
                {"state = ?": state.value, "task = ?": task}
                for state in states
                for task in ([self.task] if self.task else tasks_in(tables, state))
            ]
        numbers = {seq for part in parts for seq in self._numbers(tables, part | given)}
        newest = sorted(numbers, reverse=True)[: self.limit]
        marks = ", ".join("?" * len(newest))
        runs = tables.runs(f"seq IN ({marks}) ORDER BY seq DESC", newest) if newest else []
        return RunsPage(runs, tables.workers(), tables.now)

    def reveals(self, result: RunsPage) -> bool:
        """See `Operation.reveals`."""
        return any(run.state.has_ended for run in result.runs)

    def _numbers(self, tables: Tables, conditions: dict[str, object]) -> list[int]:
        given = {text: value for text, value in conditions.items() if value is not None}
        where, order = " AND ".join(given) or "1 = 1", "seq + 0" if self.key else "seq"
        statement = f"SELECT seq FROM jobs_runs WHERE {where} ORDER BY {order} DESC LIMIT ?"
        return [seq for (seq,) in tables.read(statement, (*given.values(), self.limit))]


def tasks_in(tables: Tables, state: RunState) -> list[str]:
    """Return the tasks that have runs in a state. That takes one seek for each."""
    tasks, statement = [""], "SELECT min(task) FROM jobs_runs WHERE state = ? AND task > ?"
    while (task := tables.read(statement, (state.value, tasks[-1]))[0][0]) is not None:
        tasks.append(task)
    return tasks[1:]


def _queues(tables: Tables) -> set[str]:
    """Return the queue of the latest run of each task in each state."""
    statement = "SELECT queue FROM jobs_runs WHERE state = ? AND task = ? ORDER BY seq DESC LIMIT 1"
    return {
        queue.partition("\n")[0]
        for state in RunState
        for task in tasks_in(tables, state)
        for (queue,) in tables.read(statement, (state.value, task))
        if queue is not None
    }


class CountRuns(LongQuery[dict[str, dict[str, int]]], frozen=True):
    """Return the number of runs by task and state."""

    def apply(self, tables: Tables) -> dict[str, dict[str, int]]:
        """See `Operation.apply`."""
        counts: dict[str, dict[str, int]] = {}
        for state in RunState:
            for task in tasks_in(tables, state):
                counts.setdefault(task, {})[state.value] = tables.read(
                    "SELECT count(*) FROM jobs_runs WHERE state = ? AND task = ?",
                    (state.value, task),
                )[0][0]
        return dict(sorted(counts.items()))


class ReadSteps(LongQuery[list[dict[str, StepRecord]]], frozen=True):
    """Read the steps of each run."""

    numbers: list[int]

    def apply(self, tables: Tables) -> list[dict[str, StepRecord]]:
        """See `Operation.apply`."""
        return [tables.steps(seq) for seq in self.numbers]


class FindEntities(Query[list[str]], frozen=True):
    """Read the names that begin with `prefix` and follow `after`, in order."""

    prefix: str
    after: str
    limit: int

    def apply(self, tables: Tables) -> list[str]:
        """See `Operation.apply`."""
        found = tables.read(
            "SELECT name FROM jobs_entities WHERE name > ? AND name < ? ORDER BY name LIMIT ?",
            (max(self.after, self.prefix), self.prefix + LAST, self.limit),
        )
        return [name for (name,) in found]


class ReadStates(LongQuery[dict[str, bytes]], frozen=True):
    """Read the states of the entities with these names, as far as they exist."""

    names: list[str]

    def apply(self, tables: Tables) -> dict[str, bytes]:
        """See `Operation.apply`."""
        marks = ", ".join("?" * len(self.names))
        query = f"SELECT name, state FROM jobs_entities WHERE name IN ({marks})"
        return dict(tables.read(query, self.names))


class Duties(msgspec.Struct, frozen=True, array_like=True):
    """All schedules and singletons, by name."""

    schedules: list[ScheduleRecord]
    singletons: list[tuple[str, str, float, str | None]]
    """The name, the worker, the start and the previous error of each one's latest call."""


class ReadDuties(LongQuery[Duties], frozen=True):
    """Read all schedules and singletons."""

    def apply(self, tables: Tables) -> Duties:
        """See `Operation.apply`."""
        return Duties(
            tables.schedules("1 = 1 ORDER BY name"),
            tables.read(
                "SELECT name, member, since, error FROM jobs_singletons WHERE member != '' ORDER BY name"
            ),
        )


class Names(msgspec.Struct, frozen=True, array_like=True):
    """The names by which stored work refers to code."""

    lanes: list[str]
    kinds: list[str]
    """Those of the stored entities."""
    schedules: list[ScheduleRecord]
    """Those that were added at run time."""
    workers: dict[str, Offer]


class ReadNames(Query[Names], frozen=True):
    """Read the names by which stored work refers to code. That takes a few seeks for each."""

    def apply(self, tables: Tables) -> Names:
        """See `Operation.apply`."""
        kinds, after = list[str](), ""
        while found := FindEntities("", after, 1).apply(tables):
            kinds.append(found[0].partition("/")[0])
            after = f"{kinds[-1]}/{LAST}"
        added = [
            one for one in tables.schedules("1 = 1 ORDER BY name") if one.arguments is not None
        ]
        return Names([lane for lane, _ in tables.lanes()], kinds, added, tables.workers())
