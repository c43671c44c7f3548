"""Describes stored work for operators. A status shows errors, but no arguments, results or state."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from zoneinfo import ZoneInfo

from msgspec.structs import astuple

from cache.durable.catalog import Schedule
from cache.durable.records import (
    RunParts,
    RunRecord,
    RunState,
    ShardRecords,
    StepKind,
    StepRecord,
    Why,
)
from cache.durable.store import shard_of

WAITS: Final = {
    Why.QUEUE: "for a free slot",
    Why.DELAY: "for a set time",
    Why.SLEEP: "for a set time",
    Why.SIGNAL: "for a signal",
    Why.RETRY: "for the next try",
    Why.RUN: "for another run",
    Why.CODE: "for a worker that knows the task and its version",
    Why.WORKER: "for a free slot in a worker that on= selects",
}
"""Each reason, as the end of the sentence "The run waits …"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStatus:
    """The state of one run. Instants are seconds since the Unix epoch."""

    id: str
    task: str
    state: RunState
    why: Why | None
    """The reason for which a waiting run waits."""
    until: float | None
    """The instant at which a waiting run continues by itself, if there is one."""
    signals: tuple[str, ...]
    """The names of the signals for which it waits."""
    failures: int
    """Number of failed attempts."""
    error: str | None
    """The exception of the last failed attempt, or the difference that a changed run has found."""
    code: int | None
    """A hash of the task's source at the last failed attempt. `Task.code` has the current one."""
    member: str | None
    """The worker that executed it last. The name begins with its process id, or on Raft its node's id."""
    submitted: float
    ended: float | None


@dataclass(frozen=True, slots=True)
class AttemptStatus:
    """One try of a step."""

    started: float
    ended: float
    member: str
    error: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StepStatus:
    """One line in the timeline of a run."""

    place: str
    kind: StepKind
    name: str
    state: RunState
    until: float | None
    attempts: tuple[AttemptStatus, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleStatus:
    """The progress of one cron schedule."""

    name: str
    when: str
    zone: str
    next: float | None
    """The first tick that has not been submitted. It lies in the past if no worker runs.

    It is None if the code of the schedule's worker no longer declares it.
    """
    last: RunStatus | None
    missed: int
    """Number of ticks that the last one replaced."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SingletonStatus:
    """The latest start of one singleton."""

    name: str
    member: str
    since: float
    error: str | None
    """The exception that ended its previous call."""


def status_of(record: RunRecord, now: float) -> RunStatus:
    """Describe a run at the wall time `now`."""
    is_waiting = record.state is RunState.WAITING
    is_due = record.due <= now and record.why not in (Why.CODE, Why.RUN, Why.WORKER)
    failure = (
        None if record.failure is None or record.state is RunState.DONE else str(record.failure)
    )
    return RunStatus(
        id=record.id,
        task=record.task,
        state=record.state,
        why=(Why.QUEUE if is_due else record.why) if is_waiting else None,
        until=record.due if is_waiting and now < record.due < math.inf else None,
        signals=record.signals if is_waiting else (),
        failures=record.failures,
        error=record.difference if record.state is RunState.CHANGED else failure,
        code=record.code or None,
        member=record.member or None,
        submitted=record.submitted,
        ended=record.ended,
    )


class Report:
    """All stored work of an application at one instant. `App.report` creates it."""

    def __init__(self, shards: Iterable[ShardRecords], now: float) -> None:
        self._shards = list(shards)
        self.now = now
        """The wall time at which the work was read."""
        self.is_abandoned = False
        """True if no worker lived, so that nothing ran. Only `cache dashboard` finds that out."""
        self.unreadable = [text for shard in self._shards for text in shard.unreadable]
        """Describes each record that cannot be decoded. The report lacks it, and its shard is not served."""
        self.stored: dict[str, RunParts] = {
            run_id: run for shard in self._shards for run_id, run in shard.runs.items()
        }
        """The records of the runs by id, with arguments and results. Their format is not part of the API."""

    def runs(self, *, state: str | None = None, task: str | None = None) -> list[RunStatus]:
        """Return the runs in the order of their submission; only those of a state or task, if given."""
        records = [
            run.record
            for run in self.stored.values()
            if state in (None, run.record.state) and task in (None, run.record.task)
        ]
        records.sort(key=lambda record: (record.submitted, record.sequence))
        return [status_of(record, self.now) for record in records]

    def counts(self) -> dict[str, dict[str, int]]:
        """Return the number of runs by task and state."""
        counts: dict[str, Counter[str]] = {}
        for run in self.stored.values():
            counts.setdefault(run.record.task, Counter())[run.record.state.value] += 1
        return {name: dict(counts[name]) for name in sorted(counts)}

    def run(self, run_id: str) -> RunStatus | None:
        """Return one run, or None if it is not remembered."""
        run = self.stored.get(run_id)
        return None if run is None else status_of(run.record, self.now)

    def steps(self, run_id: str) -> list[StepStatus]:
        """Return the recorded steps of a run in order. A call appears at its first inner step or outcome."""
        steps = self.stored[run_id].steps if run_id in self.stored else {}
        places = sorted(steps, key=lambda place: [int(number) for number in place.split("/")])
        return [_step_status(place, steps[place]) for place in places]

    def traceback(self, run_id: str) -> str:
        """Return the traceback of a run's last failed attempt; empty if there is none."""
        failure = self.stored[run_id].record.failure if run_id in self.stored else None
        return "" if failure is None else f"{failure.trace}{failure}"

    def entities(self) -> dict[str, int]:
        """Return the shard of each stored entity, by a name such as "Account/ada". See `App.owners`."""
        names = sorted(name for shard in self._shards for name in shard.entities)
        return {name: shard_of(name) for name in names}

    def schedules(self) -> list[ScheduleStatus]:
        """Return the cron schedules that a worker has ever started, by name."""
        found = []
        for name, one in sorted(item for shard in self._shards for item in shard.schedules.items()):
            due = next(Schedule(one.when, ZoneInfo(one.zone)).after(one.last), None)
            found.append(
                ScheduleStatus(
                    name=name,
                    when=one.when,
                    zone=one.zone,
                    next=None if due is None or not one.is_declared else due.timestamp(),
                    last=self.run(one.run),
                    missed=one.missed,
                )
            )
        return found

    def singletons(self) -> list[SingletonStatus]:
        """Return the singletons that their latest workers have started, by name."""
        return [
            SingletonStatus(name=name, member=one.member, since=one.since, error=one.error)
            for name, one in sorted(
                item for shard in self._shards for item in shard.singletons.items()
            )
        ]


def _step_status(place: str, step: StepRecord) -> StepStatus:
    state = RunState.WAITING
    if step.has_ended:
        state = RunState.DONE if step.failure is None else RunState.FAILED
    until = None if step.has_ended or step.until == math.inf else step.until
    return StepStatus(
        place=place,
        kind=step.kind,
        name=step.name,
        state=state,
        until=until,
        attempts=tuple(AttemptStatus(*astuple(one)) for one in step.attempts),
    )
