"""The endpoints and the buttons of the dashboard's page on durable work.

They show no arguments, results or state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from cache.cluster.monitoring.shared_read import SharedRead
from cache.cluster.monitoring.words import many
from cache.durable.config import check_run_id
from cache.durable.data.overview import ReadTimeline, origin_of
from cache.durable.data.requests import Retry
from cache.durable.data.rows import RunState, StepKind
from cache.durable.runs import Run, Runs
from cache.durable.session import Session
from cache.durable.statuses import WAITS, RunStatus, StepStatus, statuses_of, timeline_of
from cache.durable.summaries import ROWS_MAX, Json, faults_of, is_same_code, summarize
from cache.durable.values import LED_TO
from cache.errors import ConfigError, UnknownRunError

# Any: JSON values, in this whole module.

FRESH: Final = 0.9
BUSY_SHARE: Final = 0.1
"""A summary is reused for `FRESH` seconds, or so long that reading takes at most this share of the time."""

AGE_MAX: Final = 60.0
"""Seconds for which it is reused at most, because a read is also slow if the database stalls once."""

PAGE: Final = 20


class Board:
    """The `WorkSource` of an app that runs whenever this is called. It needs neither a worker nor code."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._summary = SharedRead(
            lambda: summarize(session.running()),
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
            run = Run[Any](self._session, check_run_id(_text(body, "run")))
            if action == "retry":
                is_done, said = await run.retry(), "begins again"
            elif action == "cancel":
                is_done, said = await run.cancel(), "is cancelled"
            else:
                is_done = await run.send(_text(body, "signal"), body.get("value"))
                said = "has the signal"
        except UnknownRunError as error:
            raise ConfigError(str(error)) from error
        finally:
            self._summary.outdate()
        if not is_done:
            reason = "not failed, or is a step, which only its workflow can retry"
            raise ConfigError(f"{run.id} has {reason if action == 'retry' else 'already ended'}")
        return f"{run.id} {said}."

    async def _retry_failed(self, body: Mapping[str, Any]) -> str:
        """Retry the runs that had failed by `until`, so that only those on the screen are affected."""
        is_all, causes, until = body.get("all") is True, body.get("causes", []), body.get("until")
        if not (isinstance(causes, list) and (is_all or causes) and isinstance(until, int | float)):
            raise ConfigError("retry needs a `run`, or the time `until` with `causes` or `all`")
        client, outcomes = self._session.running(), {True: 0, False: 0}

        async def retry(run_id: str) -> None:
            with suppress(UnknownRunError):
                outcomes[await client.call(Retry(run_id))] += 1

        async for page in faults_of(client):
            ids = [f.id for f in page if f.ended <= until and (is_all or f.cause in causes)]
            for error in await asyncio.gather(*map(retry, reversed(ids)), return_exceptions=True):
                if error is not None:
                    raise error
        said = f"{many(outcomes[True], 'run begins', 'runs begin')} again."
        rest = f" {many(outcomes[False], 'step')} can only be retried by a workflow."
        return said + rest * bool(outcomes[False])

    async def _find(self, query: Mapping[str, Any]) -> Json:
        """Return a page of runs. `find` is the name of a task, or the beginning of an id or a key."""
        given = {name: query.get(name) or None for name in ("task", "state", "key")}
        text, before = query.get("find"), query.get("before", "")
        if before and not (before.isdecimal() and len(before) < 19):
            raise ConfigError("`before` must be the `next` of the previous page")
        found: dict[int, RunStatus] = {}
        for more in ({"task": text[:256]}, {"key": text}) if text else ({},):
            runs = Runs(self._session, is_all=False, **given | more)
            for run in await runs.list(PAGE + 1, before=int(before) if before else None):
                found[run.number] = run
        numbers = sorted(found, reverse=True)
        return {
            "runs": [_row(found[number]) for number in numbers[:PAGE]],
            "next": numbers[PAGE - 1] if len(numbers) > PAGE else None,
        }

    async def _run(self, run_id: str) -> Json | None:
        """Return one run with its timeline, or None if it is not remembered."""
        if (found := await self._session.running().call(ReadTimeline(run_id, ROWS_MAX))) is None:
            return None
        [run] = statuses_of(found.page)
        steps = [_step(run, step) for step in timeline_of(found.steps)]
        if not steps or (
            run.state is not RunState.CANCELLED and all(s["state"] != run.state for s in steps)
        ):
            steps.append(_body(run))
        stored = found.page.runs[0].details.failure if run.traceback else None
        step, failure = origin_of(stored, found.steps)
        inner = f"{failure.trace}{failure}{LED_TO}" if step and failure else ""
        return _row(run) | {
            "on": run.member,
            "same_code": is_same_code(found.page.workers, run.task, run.code),
            "error": failure and failure.root,
            "traceback": run.traceback and inner + run.traceback,
            "steps": steps,
            "left_out": found.left_out,
        }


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
    """Return a line for the task's own code, or for the step that it makes, which has no record yet."""
    return {
        "place": "",
        "name": (run.state is RunState.RUNNING and run.step) or run.task,
        "kind": "sleep" if run.why in ("delay", "sleep") else "call",
        "state": "next" if run.state is RunState.CANCELLED else run.state,
        "until": run.until,
        "why": run.error
        if run.state is RunState.CHANGED
        else run.why and f"Waits {WAITS[run.why]}.",
        "attempts": [],
    }


def _text(body: Mapping[str, Any], name: str) -> str:
    if not isinstance(value := body.get(name), str):
        raise ConfigError(f"the request needs `{name}`, as text")
    return value
