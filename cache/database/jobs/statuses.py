"""Describes stored work for operators. Only the status of a single run has arguments and a result."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from msgspec.structs import astuple

from cache.database.jobs.queries import RunsPage
from cache.database.jobs.rows import RunRow, RunState, StepKind, StepRecord, Why, lane_of
from cache.database.jobs.values import plain_arguments
from cache.values.codec import decode_value

WAITS: Final = {
    Why.QUEUE: "for a free slot",
    Why.DELAY: "for a set time",
    Why.SLEEP: "for a set time",
    Why.SIGNAL: "for a signal",
    Why.RETRY: "for the next try",
    Why.RUN: "for another run",
    Why.CODE: "for a worker that knows the task and its version",
    Why.WORKER: "for a free slot in a worker that serves its queue, or that on= selects",
}
"""Each reason, as the end of the sentence "The run waits …"."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The arguments of a run's latest call of `progress`."""

    done: float
    total: float | None
    text: str


@dataclass(frozen=True, slots=True)
class AttemptStatus:
    """One try of a run or a step."""

    started: float
    ended: float
    member: str
    error: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStatus:
    """The state of one run. Instants are seconds since the Unix epoch."""

    id: str
    number: int
    """Orders the runs by their submission."""
    task: str
    state: RunState
    why: Why | None
    """The reason for which a waiting run waits."""
    until: float | None
    """The instant at which a waiting run continues by itself, if there is one."""
    signals: tuple[str, ...]
    """The names of the signals for which it waits."""
    progress: Progress | None
    step: str | None
    """The name of the step that a workflow is making."""
    is_cleaning_up: bool
    """Whether it was cancelled, and its body has yet to end."""
    failures: int
    """Number of failed attempts."""
    error: str | None
    """The exception of the last failed attempt, or the difference that a changed run has found."""
    traceback: str | None
    """That of the exception, with its root cause."""
    code: int | None
    """A hash of the task's source at the last failed attempt. `Task.code` has the current one."""
    member: str | None
    """The worker that executed it last."""
    submitted: float
    ended: float | None
    attempts: tuple[AttemptStatus, ...]
    """The attempts that have ended: the last ten that failed, and the one that succeeded."""
    arguments: dict[str, Any] | None = field(default=None, repr=False)  # Any: plain data
    result: Any = field(default=None, repr=False)
    """These two are plain data. `Run.status` and `App.on_failure` have them, but no list of runs does.

    Once a run is done or cancelled, an argument above 16 KiB is a text with its size.
    """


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
    task: str
    when: str
    zone: str
    is_paused: bool
    next: float | None
    """The first tick that has not been submitted. It lies in the past if no worker runs.

    It is None if the schedule is paused, or the code no longer declares it.
    """
    last: RunStatus | None
    """The run of the latest tick, while it is remembered."""
    last_at: float | None
    """The time of that tick."""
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


def statuses_of(page: RunsPage) -> list[RunStatus]:
    """Describe the runs of a page."""
    return [_status(run, page) for run in page.runs]


def status_with_call(page: RunsPage, payload: bytes) -> RunStatus:
    """Describe the only run of a page, with its arguments and its result."""
    arguments, result = page.runs[0].split(payload)
    return replace(
        _status(page.runs[0], page),
        arguments=plain_arguments(arguments),
        result=None if result is None else decode_value(result),
    )


def _attempts(run: RunRow) -> tuple[AttemptStatus, ...]:
    details = run.details
    found = [
        AttemptStatus(one.started, one.ended, one.member, str(one.failure))
        for one in details.failed
    ]
    if run.state is RunState.DONE and run.ended and (started := details.attempt_started()):
        found.append(AttemptStatus(started, run.ended, details.member, None))
    return tuple(found)


def _status(run: RunRow, page: RunsPage) -> RunStatus:
    details, is_waiting = run.details, run.state is RunState.WAITING
    failure = None if run.state is RunState.DONE else details.failure
    error = (
        None if failure is None else f"{'its clean-up failed: ' * details.is_cancelled}{failure}"
    )
    return RunStatus(
        id=run.id,
        number=run.seq,
        task=run.task,
        state=run.state,
        why=_why(run, page) if is_waiting else None,
        until=details.until if is_waiting and (details.until or 0.0) > page.now else None,
        signals=details.signals if is_waiting else (),
        progress=None if details.progress is None else Progress(*astuple(details.progress)),
        step=details.step or None,
        is_cleaning_up=details.is_cancelled and not run.kept,
        failures=details.failures,
        error="it has expired before its start"
        if details.has_expired
        else details.difference or error,
        traceback=None if failure is None else f"{failure.trace}{failure}",
        code=details.code or None,
        member=details.member or None,
        submitted=run.submitted,
        ended=run.ended,
        attempts=_attempts(run),
    )


def _why(run: RunRow, page: RunsPage) -> Why:
    if run.due is None or run.due > page.now:
        return run.details.why
    lane = lane_of(run.lane)
    known = [terms for offer in page.workers.values() if (terms := offer.terms(lane))]
    if page.workers and not known:
        return Why.CODE
    if (run.details.until or math.inf) > page.now and run.details.why is not Why.QUEUE:
        return run.details.why
    is_served = not known or any(offer.takes(lane) for offer in page.workers.values())
    return Why.WORKER if lane.on or any(terms.on for terms in known) or not is_served else Why.QUEUE


def timeline_of(steps: Mapping[str, StepRecord]) -> list[StepStatus]:
    """Describe the steps of a run in order."""
    places = sorted(steps, key=lambda place: [int(number) for number in place.split("/")])
    return [_step_status(place, steps[place]) for place in places]


def _step_status(place: str, step: StepRecord) -> StepStatus:
    state = RunState.WAITING
    if step.has_ended:
        state = RunState.DONE if step.failure is None else RunState.FAILED
    return StepStatus(
        place=place,
        kind=step.kind,
        name=step.name,
        state=state,
        until=None if step.has_ended or step.until == math.inf else step.until,
        attempts=tuple(AttemptStatus(*astuple(one)) for one in step.attempts),
    )
