"""The data and the buttons of the dashboard's page on durable work. docs/dashboard.md lists the fields.

Everything derives from `Report`, so it holds no arguments, results or state. Rates and durations cover only
the runs that are still remembered.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from xxhash import xxh3_64_hexdigest

from cache.cluster.monitoring.shared_read import SharedRead
from cache.cluster.monitoring.words import many, span
from cache.durable.catalog import TaskSpec
from cache.durable.errors import UnknownRunError
from cache.durable.records import RunState, StepKind, Why
from cache.durable.reports import WAITS, Report, RunStatus, StepStatus
from cache.durable.tasks import Run
from cache.errors import ConfigError
from cache.threads import in_thread

Json = dict[str, Any]  # Any: JSON values, and the unread results of runs, in this whole module

FRESH: Final = 0.9
BUSY_SHARE: Final = 0.1
"""A report is reused for `FRESH` seconds, or so long that reading takes at most this share of the time."""

AGE_MAX: Final = 60.0
"""Seconds for which a report is reused at most, because a read is also slow if the store stalls once."""

RATE_WINDOW: Final = 60.0
"""Seconds over which ended runs are counted. It is below the default of `keep_finished`."""

OVERDUE: Final = 30.0
"""Seconds for which runs may be due, while none runs or ends, before that is a problem."""

ROWS_MAX: Final = 50
IDS_MAX: Final = 20
RETRIES_AT_ONCE: Final = 32
ERROR_LENGTH_MAX: Final = 300

KINDS: Final = {Why.DELAY: "sleep"}
"""Reasons to wait that the page shows under another name."""


class Board:
    """The `WorkSource` of one application.

    Args:
        report: reads all stored work.
        run: returns the handle of a run.
        tasks: the declared tasks, by name. Without them, it is unknown whether the code has changed.
    """

    def __init__(
        self,
        report: Callable[[], Awaitable[Report]],
        run: Callable[[str], Run[Any]],
        tasks: Mapping[str, TaskSpec],
    ) -> None:
        self._report = report
        self._run = run
        self._tasks = tasks
        self._pages = SharedRead(
            self._read_pages, lambda took: min(max(FRESH, took / BUSY_SHARE), AGE_MAX)
        )

    async def read(self, name: str, query: Mapping[str, Any]) -> Any:
        """See `WorkSource.read`."""
        pages = await self._pages.get()
        return pages.run(query.get("id", "")) if name == "run" else pages.responses[name]

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        """See `WorkSource.change`."""
        try:
            if action == "retry" and "causes" in body:
                return await self._retry_causes(body["causes"], body.get("until"))
            run = self._run(_text(body, "run"))
            if action == "retry":
                is_done, said = await run.retry(), "begins again"
            elif action == "cancel":
                is_done, said = await run.cancel(), "is cancelled"
            else:
                is_done, said = (
                    await run.send(_text(body, "signal"), body.get("value")),
                    "has the signal",
                )
        except UnknownRunError as error:
            raise ConfigError(str(error)) from error
        finally:
            self._pages.outdate()
        if not is_done:
            reason = "not failed, or is a step, which only its workflow can retry"
            raise ConfigError(f"{run.id} has {reason if action == 'retry' else 'already ended'}")
        return f"{run.id} {said}."

    async def _retry_causes(self, causes: object, until: object) -> str:
        """Retry the runs that had failed by `until`, so that only those on the screen are affected."""
        if not isinstance(causes, list) or not isinstance(until, int | float):
            raise ConfigError("retry needs a run, or a list of causes and the time `until`")
        self._pages.outdate()
        failed = (await self._pages.get()).failed.items()
        ids = [
            r.id
            for cause, runs in failed
            if cause in causes
            for r in runs
            if (r.ended or 0) <= until
        ]

        async def retry(run_id: str) -> bool:
            with suppress(UnknownRunError):
                return await self._run(run_id).retry()
            return False

        count = 0
        for start in range(0, len(ids), RETRIES_AT_ONCE):
            batch = map(retry, ids[start : start + RETRIES_AT_ONCE])
            # All must end before an error is raised, because the caller may then close the app.
            for result in await asyncio.gather(*batch, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                count += result
        return f"{many(count, 'run begins', 'runs begin')} again."

    async def _read_pages(self) -> _Pages:
        return await in_thread(_Pages, await self._report(), dict(self._tasks), pool="reports")


class _Pages:
    """The responses for one report. A thread builds them, because that visits every run."""

    def __init__(self, report: Report, tasks: Mapping[str, TaskSpec]) -> None:
        self._report, self._tasks, self._now = report, tasks, report.now
        runs = report.runs()
        by_task: dict[str, list[RunStatus]] = {name: [] for name in tasks}
        by_task |= _grouped(runs, lambda run: run.task)
        self.failed = _grouped((run for run in runs if run.state is RunState.FAILED), self._cause)
        waiting = _grouped((run for run in runs if _kind(run)), _reason)
        self.responses: Json = {
            "work": self._summary(runs, len(by_task)),
            "failed": [self._failure(*item) for item in _largest(self.failed)],
            "waiting": [_waiting(*item) for item in _largest(waiting)],
            "tasks": [self._task(*item) for item in by_task.items()],
            "schedules": self._schedules(by_task),
            "singletons": [
                {"name": one.name, "on": one.member, "since": one.since, "why": one.error}
                for one in report.singletons()
            ],
        }

    def _summary(self, runs: list[RunStatus], task_count: int) -> Json:
        running = [run.member for run in runs if self._executes(run)]
        since = self._now - OVERDUE
        due = [
            at
            for run in runs
            if run.why is Why.QUEUE
            and (at := max(run.submitted, self._report.stored[run.id].record.due)) < since
        ]
        problems, todo = [], "Start a worker."
        if self._report.is_abandoned:
            title, detail = "No worker is running.", "Runs and schedules wait until one starts."
            problems.append({"level": "act", "title": title, "detail": detail, "todo": todo})
        elif due and not running and not any((run.ended or 0) > since for run in runs):
            detail = f"{many(len(due), 'run is', 'runs are')} due, for up to {span(self._now - min(due))}."
            title = "No worker starts the due runs."
            problems.append({"level": "act", "title": title, "detail": detail, "todo": todo})
        return {
            "now": self._now,
            "declared": task_count,
            "members": len(set(running)),
            "rate": self._rate(runs),
            "running": len(running),
            "problems": problems,
        }

    def _executes(self, run: RunStatus) -> bool:
        """Return whether a run executes now. The runs of a killed worker are still stored as running."""
        return run.state is RunState.RUNNING and not self._report.is_abandoned

    def _rate(self, runs: list[RunStatus]) -> float:
        return sum((run.ended or 0) > self._now - RATE_WINDOW for run in runs) / RATE_WINDOW

    def _failed_step(self, run: RunStatus) -> str | None:
        steps = self._report.steps(run.id)
        return steps[-1].name if steps and steps[-1].state is RunState.FAILED else None

    def _cause(self, run: RunStatus) -> str:
        """Return one id for errors that differ only in numbers and quoted text."""
        error = re.sub(r"\d+|'[^']*'", "", (run.error or "")[:ERROR_LENGTH_MAX])
        return xxh3_64_hexdigest(ascii((run.task, self._failed_step(run), error)).encode())

    def _is_same_code(self, run: RunStatus) -> bool | None:
        spec = self._tasks.get(run.task)
        return None if spec is None or run.code is None else spec.code == run.code

    def _failure(self, cause: str, runs: list[RunStatus]) -> Json:
        last = max(runs, key=lambda run: run.ended or 0)
        return {
            **_row(cause, runs),
            "step": self._failed_step(last),
            "error": (last.error or "")[:ERROR_LENGTH_MAX],
            "first": min(run.ended or 0 for run in runs),
            "last": last.ended,
            "same_code": self._is_same_code(last),
        }

    def _task(self, name: str, runs: list[RunStatus]) -> Json:
        states = Counter(run.state.value for run in runs)
        running = sum(map(self._executes, runs))
        interrupted = states["running"] - running
        took = sorted(r.ended - r.submitted for r in runs if r.ended and r.state is RunState.DONE)
        return {
            "name": name,
            "rate": self._rate(runs),
            "p50": took[len(took) // 2] if took else None,
            "p99": took[len(took) * 99 // 100] if took else None,
            "running": running,
            "waiting": interrupted + states["waiting"] + states["changed"],
            "due": interrupted + sum(run.why in (Why.QUEUE, Why.WORKER, Why.CODE) for run in runs),
            "failed": states["failed"],
        }

    def _schedules(self, by_task: Mapping[str, list[RunStatus]]) -> list[Json]:
        ticks = {RunState.DONE: "ok", RunState.FAILED: "failed"}
        return [
            {
                "name": one.name,
                "when": f"{one.when} {one.zone}",
                "next": one.next,
                "last": one.last
                and {
                    "at": one.last.submitted,
                    "took": one.last.ended and one.last.ended - one.last.submitted,
                },
                "ticks": [ticks[r.state] for r in by_task.get(one.name, ()) if r.state in ticks][
                    -8:
                ],
                "missed": one.missed,
                "why": "no worker ran, or the task was still busy" if one.missed else None,
            }
            for one in self._report.schedules()
        ]

    def run(self, run_id: str) -> Json | None:
        """Return one run with its timeline, or None if it is not remembered."""
        if (run := self._report.run(run_id)) is None:
            return None
        steps = [one for one in self._report.steps(run_id) if one.kind is not StepKind.GATHER]
        # Open and failed steps come first, then the latest ones.
        ranked = sorted(
            enumerate(steps), key=lambda item: (item[1].state is RunState.DONE, -item[0])
        )
        shown = [
            _step(run, step) for _, step in sorted(ranked[:ROWS_MAX], key=lambda item: item[0])
        ]
        if not shown or (
            run.state is not RunState.CANCELLED and all(s["state"] != run.state for s in shown)
        ):
            shown.append(_body(run))
        return {
            "id": run.id,
            "task": run.task,
            "state": run.state,
            "submitted": run.submitted,
            "ended": run.ended,
            "on": run.member,
            "same_code": self._is_same_code(run),
            "steps": shown,
            "left_out": max(0, len(steps) - ROWS_MAX),
        }


def _step(run: RunStatus, step: StepStatus) -> Json:
    state: str = step.state
    if step.state is RunState.WAITING and run.state.has_ended:
        state = "next"
    elif step.state is RunState.WAITING and step.kind is StepKind.CALL and step.until is None:
        state = "running" if run.state is RunState.RUNNING else state
    return {
        "place": step.place,
        "name": step.name,
        "kind": step.kind,
        "state": state,
        "until": step.until,
        "signal": step.name.removeprefix("signal ") if step.kind is StepKind.SIGNAL else None,
        "attempts": [
            {"from": one.started, "to": one.ended, "error": one.error, "on": one.member}
            for one in step.attempts
        ],
    }


def _body(run: RunStatus) -> Json:
    """Return a line for the task's own code, whose attempts are not recorded."""
    is_changed = run.state is RunState.CHANGED
    waits = run.why and f"Waits {WAITS[run.why]}."
    return {
        "place": "",
        "name": run.task,
        "kind": "sleep" if _kind(run) == "sleep" else "call",
        "state": "next" if run.state is RunState.CANCELLED else run.state,
        "until": run.until,
        "why": run.error if is_changed else waits,
        "error": None if is_changed else run.error and run.error[:ERROR_LENGTH_MAX],
        "attempts": [],
    }


def _kind(run: RunStatus) -> str | None:
    """Return why a run waits, or None if it does not."""
    if run.state is RunState.CHANGED:
        return "changed"
    return None if run.why is None else KINDS.get(run.why, run.why.value)


def _reason(run: RunStatus) -> str:
    return f"{run.task} {_kind(run)} {' '.join(run.signals)}"


def _waiting(reason: str, runs: list[RunStatus]) -> Json:
    first, kind = runs[0], _kind(runs[0])
    return {
        **_row(reason, runs),
        "kind": kind,
        "waits": WAITS[first.why] if first.why else "for code that fits",
        "signal": ", ".join(first.signals) or None,
        "why": (first.error or "")[:ERROR_LENGTH_MAX] if kind in ("changed", "retry") else None,
        "since": first.submitted,
        "next": min((run.until for run in runs if run.until), default=None),
        "level": "look" if kind in ("changed", "code") else None,
    }


def _row(name: str, runs: list[RunStatus]) -> Json:
    ids = [run.id for run in runs[:IDS_MAX]]
    return {"id": name, "task": runs[0].task, "count": len(runs), "runs": ids}


def _grouped(
    runs: Iterable[RunStatus], key: Callable[[RunStatus], str]
) -> dict[str, list[RunStatus]]:
    groups: dict[str, list[RunStatus]] = {}
    for run in runs:
        groups.setdefault(key(run), []).append(run)
    return groups


def _largest(groups: Mapping[str, list[RunStatus]]) -> list[tuple[str, list[RunStatus]]]:
    return sorted(groups.items(), key=lambda item: -len(item[1]))[:ROWS_MAX]


def _text(body: Mapping[str, Any], name: str) -> str:
    if not isinstance(value := body.get(name), str):
        raise ConfigError(f"the request needs `{name}`, as text")
    return value
