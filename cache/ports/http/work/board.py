"""The endpoints and the buttons of the dashboard's page on durable work.

They show arguments and results only if asked to.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from cache.cluster.monitoring.shared_read import SharedRead
from cache.cluster.monitoring.words import many, shown
from cache.database.client import DatabaseClient
from cache.database.config import check_name, check_run_id
from cache.database.jobs.overview import ReadTimeline, SearchRuns, Timeline, origin_of
from cache.database.jobs.queries import FindRuns, ReadCall
from cache.database.jobs.requests import ON_TRIAL, CancelRun, RetryRun, SendSignal
from cache.database.jobs.rows import RunRow, RunState, StepKind, StepRecord
from cache.database.jobs.statuses import (
    RunStatus,
    StepStatus,
    status_with_call,
    statuses_of,
    timeline_of,
)
from cache.database.jobs.values import LED_TO, PLAIN
from cache.errors import ConfigError, UnknownRunError, require
from cache.ports.http.work.summaries import (
    REASONS,
    ROWS_MAX,
    Json,
    faults_of,
    is_same_code,
    kind_of_wait,
    living_workers,
    summarize,
)

# Any: JSON values, in this whole module.

FRESH: Final = 0.9
BUSY_SHARE: Final = 0.1
"""A summary is reused for `FRESH` seconds, or so long that reading takes at most this share of the time."""

AGE_MAX: Final = 60.0
"""Seconds for which it is reused at most, because a read is also slow if the database stalls once."""

PAGE: Final = 20

VERDICT_TIMEOUT: Final = 3.0
VERDICT_INTERVAL: Final = 0.1
"""Seconds to wait until a worker has checked a signal, and between two looks."""


class Board:
    """The `WorkSource` of an app that runs whenever this is called. It needs neither a worker nor code."""

    def __init__(self, client: Callable[[], DatabaseClient], *, shows_values: bool = False) -> None:
        self._client, self._shows_values = client, shows_values
        self._summary = SharedRead(
            lambda: summarize(client()),
            lambda took: min(max(FRESH, took / BUSY_SHARE), AGE_MAX),
        )

    async def read(self, name: str, query: Mapping[str, Any]) -> Any:
        """See `WorkSource.read`."""
        if name == "run":
            return await self._run(check_run_id(query.get("id")))
        if name == "runs":
            return await self._find(query)
        return (await self._summary.get())[name]

    async def change(self, action: str, body: Mapping[str, Any]) -> str:
        """See `WorkSource.change`."""
        try:
            if action == "retry" and "run" not in body:
                return await self._retry_failed(body)
            run_id = check_run_id(_text(body, "run"))
            if action == "send":
                return await self._send(run_id, _text(body, "signal"), body.get("value"))
            if action == "retry":
                is_done, said = await self._client().call_once(RetryRun(run_id)), "begins again"
            else:
                is_done, said = await self._client().call_once(CancelRun(run_id)), "is cancelled"
        except UnknownRunError as error:
            raise ConfigError(str(error)) from error
        finally:
            self._summary.outdate()
        if not is_done:
            reason = "not failed, or is a step, which only its workflow can retry"
            raise ConfigError(f"{run_id} has {reason if action == 'retry' else 'already ended'}")
        return f"{run_id} {said}."

    async def _send(self, run_id: str, name: str, value: object) -> str:
        """Send a signal on trial, and wait a while for the verdict of a worker."""
        client, label = self._client(), f"signal {check_name('signal', name)}"
        config, read = client.config, ReadTimeline(run_id, ROWS_MAX)
        encoded = ON_TRIAL + PLAIN.encode(value, label, config.payload_bytes_max)
        before = found.steps if (found := await client.call(read)) else {}
        waits = {at: one for at, one in before.items() if one.name == label and not one.has_ended}
        send = SendSignal(run_id, name, encoded, config.run_bytes_max)
        if not await client.call_once(send):
            raise ConfigError(f"{run_id} has already ended")
        for _ in range(round(VERDICT_TIMEOUT / VERDICT_INTERVAL) if waits else 0):
            await asyncio.sleep(VERDICT_INTERVAL)
            steps = found.steps if (found := await client.call(read)) else {}
            for place, old in waits.items():
                if (step := steps.get(place)) is None or step.result is not None:
                    return f"{run_id} has the signal."
                if step.failures > old.failures:
                    error = (step.attempts[-1].error or "").removeprefix("CodecError: ")
                    raise ConfigError(
                        f"{label} takes {step.expects}, and the run still waits: {error}"
                    )
        return f"The signal is stored. {run_id} drops it if it has the wrong type."

    async def _retry_failed(self, body: Mapping[str, Any]) -> str:
        """Retry the runs that had failed by `until`, so that only those on the screen are affected."""
        is_all, causes, until = body.get("all") is True, body.get("causes", []), body.get("until")
        if not (isinstance(causes, list) and (is_all or causes) and isinstance(until, int | float)):
            raise ConfigError("retry needs a `run`, or the time `until` with `causes` or `all`")
        client, outcomes = self._client(), {True: 0, False: 0}

        async def retry(run_id: str) -> None:
            with suppress(UnknownRunError):
                outcomes[await client.call(RetryRun(run_id))] += 1

        async for page in faults_of(client):
            ids = [f.id for f in page if f.ended <= until and (is_all or f.cause in causes)]
            for error in await asyncio.gather(*map(retry, reversed(ids)), return_exceptions=True):
                if error is not None:
                    raise error
        said = f"{many(outcomes[True], 'run begins', 'runs begin')} again."
        rest = f" {many(outcomes[False], 'step')} can only be retried by a workflow."
        return said + rest * bool(outcomes[False])

    async def _find(self, query: Mapping[str, Any]) -> Json:
        """Return a page of runs. `find` is a part of the name of a task, or of an id or a key."""
        task, state, key, text = (
            query.get(one) or None for one in ("task", "state", "key", "find")
        )
        before, states = query.get("before", ""), [one.value for one in RunState]
        if before and not (before.isascii() and before.isdecimal() and len(before) < 19):
            raise ConfigError("`before` must be the `next` of the previous page")
        require(state in (None, *states), "state", state, f"must be one of {', '.join(states)}")
        find = FindRuns(
            PAGE + 1,
            task and check_name("task", task),
            RunState(state) if state else None,
            key and check_name("key", key, length_max=1024),
            before=int(before) if before else None,
        )
        search = SearchRuns(check_name("find", text, length_max=1024), find) if text else find
        runs = statuses_of(await self._client().call(search))
        return {
            "runs": list(map(_row, runs[:PAGE])),
            "next": runs[PAGE - 1].number if len(runs) > PAGE else None,
        }

    async def _run(self, run_id: str) -> Json | None:
        """Return one run with its timeline, or None if it is not remembered."""
        client = self._client()
        if (found := await client.call(ReadTimeline(run_id, ROWS_MAX))) is None:
            return None
        [run], [row] = statuses_of(found.page), found.page.runs
        living = await living_workers(client, found.page)
        is_orphan = run.state is RunState.RUNNING and row.worker not in living
        steps = [_step(run, one, found.steps[one.place]) for one in timeline_of(found.steps)]
        has_own_attempts = (
            any(one.error for one in run.attempts) and run.state is not RunState.FAILED
        )
        if (
            not steps
            or has_own_attempts
            or is_orphan
            or (run.state is not RunState.CANCELLED and all(s["state"] != run.state for s in steps))
        ):
            waits = REASONS[kind_of_wait(run, found.page, living)][0]
            steps.append(_body(run, row, waits, is_orphan=is_orphan))
        step, failure = origin_of(row.details.failure if run.traceback else None, found.steps)
        inner = f"{failure.trace}{failure}{LED_TO}" if step and failure else ""
        return _row(run) | {
            "on": run.member,
            "is_interrupted": is_orphan,
            "same_code": is_same_code(found.page.workers, run.task, run.code),
            "error": failure and failure.root,
            "is_error_past": run.state is not RunState.FAILED and run.why != "retry",
            "traceback": run.traceback and inner + run.traceback,
            "steps": steps,
            "left_out": found.left_out,
            "workflow": None if row.details.is_cancelled else found.workflow,
            "blocking": _blocking_task(run, found),
            "values": await self._values(run_id) if self._shows_values else None,
        }

    async def _values(self, run_id: str) -> dict[str, str] | None:
        if (found := await self._client().call(ReadCall(run_id))) is None:
            return None
        run = status_with_call(*found)
        result = {"→": run.result} if run.state is RunState.DONE else {}
        return {name: shown(one) for name, one in ((run.arguments or {}) | result).items()}


def _blocking_task(run: RunStatus, found: Timeline) -> str | None:
    """Return the name of the run's task or current step, if that has a thread, which nothing can stop."""
    offers = found.page.workers.values()
    blocking = {name for one in offers for name, terms in one.tasks.items() if terms.is_blocking}
    calls = [
        one.name for one in found.steps.values() if one.kind is StepKind.CALL and not one.has_ended
    ]
    names = [run.task, run.step, *calls] if run.state is RunState.RUNNING else calls
    return next((name for name in names if name in blocking), None)


def _row(run: RunStatus) -> Json:
    progress = run.progress
    return {
        "id": run.id,
        "task": run.task,
        "state": run.state,
        "submitted": run.submitted,
        "ended": run.ended,
        "step": run.step,
        "progress": progress
        and {"done": progress.done, "total": progress.total, "text": progress.text},
    }


def _step(run: RunStatus, step: StepStatus, record: StepRecord) -> Json:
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
        "expects": record.expects or None,
        "attempts": _attempts(step),
    }


def _attempts(of: RunStatus | StepStatus) -> list[Json]:
    return [
        {"from": one.started, "to": one.ended, "error": one.error, "on": one.member}
        for one in of.attempts
    ]


def _body(run: RunStatus, row: RunRow, waits: str, *, is_orphan: bool) -> Json:
    """Return a line for the task's own code, or for the step that it makes, which has no record yet."""
    attempts, state, why = _attempts(run), run.state.value, run.why and f"Waits {waits}."
    if run.state is RunState.RUNNING:
        error = "its worker died" if is_orphan else None
        started = row.details.attempt_started() or run.submitted
        attempts.append({"from": started, "to": None, "error": error, "on": run.member})
    if is_orphan:
        state, why = RunState.WAITING, "Waits for another worker, which repeats it."
    return {
        "place": "",
        "name": (run.state is RunState.RUNNING and run.step) or run.task,
        "kind": "sleep" if run.why in ("delay", "sleep") and run.until else "call",
        "state": "next" if run.state is RunState.CANCELLED else state,
        "until": run.until if run.why in ("delay", "sleep", "retry") else None,
        "why": run.error if run.state is RunState.CHANGED else why,
        "attempts": attempts,
    }


def _text(body: Mapping[str, Any], name: str) -> str:
    if not isinstance(value := body.get(name), str):
        raise ConfigError(f"the request needs `{name}`, as text")
    return value
