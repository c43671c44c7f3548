"""`Report`: a copy of the stored work in memory. `App.runs` searches any number of runs instead."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Self

from cache.database.client import DatabaseClient
from cache.database.jobs.queries import (
    PAGE_MAX,
    CountRuns,
    FindEntities,
    FindRuns,
    ReadDuties,
    ReadSteps,
)
from cache.database.jobs.rows import RunState
from cache.database.jobs.statuses import (
    RunStatus,
    ScheduleStatus,
    SingletonStatus,
    StepStatus,
    statuses_of,
    timeline_of,
)
from cache.database.schedules import describe_schedules
from cache.durable.runs import pages_of
from cache.errors import TooLargeError

ROWS_MAX: Final = 10_000
"""The runs of each state, and the entities, that a report has."""


@dataclass(eq=False, repr=False)
class Report:
    """The stored work of an application, read in pages. `App.report` creates it.

    It has all counts, and the latest 10,000 runs of each state. A method that would need others raises
    `TooLargeError`, and names the query to use.
    """

    now: float
    """The wall time at which the work was read."""
    _counts: dict[str, dict[str, int]]
    _schedules: list[ScheduleStatus]
    _singletons: list[SingletonStatus]
    _entities: list[str]
    _runs: dict[str, RunStatus] = field(default_factory=dict)
    _steps: dict[str, list[StepStatus]] = field(default_factory=dict)
    _cut: set[str] = field(default_factory=set)
    """The states of which it lacks runs."""

    @classmethod
    async def read(cls, client: DatabaseClient) -> Self:
        """Read a report through a client."""
        duties = await client.call(ReadDuties())
        report = cls(
            client.clock.wall(),
            await client.call(CountRuns()),
            await describe_schedules(client, duties.schedules),
            [
                SingletonStatus(name=a, member=b, since=c, error=d)
                for a, b, c, d in duties.singletons
            ],
            await client.call(FindEntities("", "", ROWS_MAX + 1)),
        )
        for (
            state
        ) in RunState:  # In the order of a run's life, so that none slips between two states.
            await report._read_runs(client, state)
        return report

    async def _read_runs(self, client: DatabaseClient, state: RunState) -> None:
        count = 0
        async for page in pages_of(client, FindRuns(PAGE_MAX, state=state)):
            if count >= ROWS_MAX:
                return self._cut.add(state)
            count += len(page.runs)
            self._runs.update({status.id: status for status in statuses_of(page)})
            if runs := [run for run in page.runs if run.details.has_steps]:
                steps = await client.call(ReadSteps([run.seq for run in runs]))
                self._steps.update(
                    {run.id: timeline_of(one) for run, one in zip(runs, steps, strict=True)}
                )
        return None

    def runs(self, *, state: str | None = None, task: str | None = None) -> list[RunStatus]:
        """Return the runs in the order of their submission; only those of a state or task, if given."""
        found = [
            run
            for run in self._runs.values()
            if state in (None, run.state) and task in (None, run.task)
        ]
        counts = [one for name, one in self._counts.items() if task in (None, name)]
        for cut in self._cut & {state} if state else self._cut:
            if sum(one.get(cut, 0) for one in counts) > sum(run.state == cut for run in found):
                raise _too_many(f"{cut} runs", "app.runs(…)")
        return sorted(found, key=lambda run: run.number)

    def counts(self) -> dict[str, dict[str, int]]:
        """Return the number of runs by task and state."""
        return self._counts

    def run(self, run_id: str) -> RunStatus | None:
        """Return one run, or None if it is not remembered."""
        if self._cut and run_id not in self._runs:
            raise _too_many("runs of a state", "app.run(id)")
        return self._runs.get(run_id)

    def steps(self, run_id: str) -> list[StepStatus]:
        """Return the recorded steps of a run in order. A call appears at its first inner step or outcome."""
        return self._steps.get(run_id, []) if self.run(run_id) else []

    def traceback(self, run_id: str) -> str:
        """Return the traceback of a run's last failed attempt; empty if there is none."""
        return (run.traceback or "") if (run := self.run(run_id)) else ""

    def entities(self) -> list[str]:
        """Return the names of the stored entities, such as "Account/ada"."""
        if len(self._entities) > ROWS_MAX:
            raise _too_many("entities", "entities.list()")
        return self._entities

    def schedules(self) -> list[ScheduleStatus]:
        """Return the cron schedules by name."""
        return self._schedules

    def singletons(self) -> list[SingletonStatus]:
        """Return the singletons that their latest workers have started, by name."""
        return self._singletons


def _too_many(what: str, query: str) -> TooLargeError:
    return TooLargeError(f"a report has only {ROWS_MAX:,} {what}, and there are more; use {query}")
