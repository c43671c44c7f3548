"""Stores the call of a Django task as JSON, and builds a `TaskResult` from its run."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any, Final  # Any: Django has no types.

from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask
from django.utils import timezone
from django.utils.module_loading import import_string

from cache.database.jobs.rows import RunRow, RunState
from cache.database.jobs.values import Failure

FORMAT: Final = 1

STATUSES: Final = {
    RunState.RUNNING: TaskResultStatus.RUNNING,
    RunState.DONE: TaskResultStatus.SUCCESSFUL,
    RunState.FAILED: TaskResultStatus.FAILED,
}


class TaskExitError(Exception):
    """Carries the class path and the text of a task's `BaseException`, such as `SystemExit`."""


def encode_call(result: Any, enqueued_at: datetime) -> str:
    """Return the text of a call. With the return value, it is also the result, which replaces the call."""
    task = result.task
    return json.dumps(
        {
            "format": FORMAT,
            "path": task.module_path,
            "priority": task.priority,
            "queue": task.queue_name,
            "run_after": task.run_after and task.run_after.isoformat(),
            "enqueued_at": enqueued_at.isoformat(),
            "args": result.args,
            "kwargs": result.kwargs,
        }
    )


def with_value(call: str, value: object) -> str:
    """Return the result of a run. It has the call as stored, because the task may change its arguments."""
    return json.dumps(json.loads(call) | {"value": value})


def find_task(path: str) -> Any:
    """Return the task with this `module_path`, or raise `InvalidTask`."""
    try:
        found = import_string(path)
    except ImportError as error:
        raise InvalidTask(f"{path} cannot be imported: {error}") from error
    if not isinstance(found, Task):
        raise InvalidTask(f"{path} is no task; declare the function with @task")
    return found


def result_of(run: RunRow, text: str, alias: str) -> Any:
    """Return the `TaskResult` of a run."""
    call, details = json.loads(text), run.details
    if call["format"] != FORMAT:
        raise InvalidTask(f"task {run.id} was stored by a later cachegrid; upgrade this process")
    task = find_task(call["path"]).using(
        priority=call["priority"],
        queue_name=call["queue"],
        run_after=call["run_after"] and datetime.fromisoformat(call["run_after"]),
        backend=alias,
    )
    failures = [one.failure for one in details.failed] or filter(None, [details.failure])
    workers = [worker for _, worker in details.starts]
    attempts = details.failures + (run.state in (RunState.RUNNING, RunState.DONE))
    workers[1:1] = [""] * (attempts - len(workers))  # A run remembers only some of them.
    result = TaskResult(
        task=task,
        id=run.id,
        status=STATUSES.get(run.state, TaskResultStatus.READY),
        enqueued_at=datetime.fromisoformat(call["enqueued_at"]),
        started_at=_time(details.starts[0][0]) if details.starts else None,
        last_attempted_at=_time(details.starts[-1][0]) if details.starts else None,
        finished_at=None if run.ended is None else _time(run.ended),
        args=call["args"],
        kwargs=call["kwargs"],
        backend=alias,
        errors=[error_of(one) for one in failures],
        worker_ids=workers,
    )
    if "value" in call:
        update(result, _return_value=call["value"])
    return result


def error_of(failure: Failure) -> Any:
    """Return the `TaskError` of a failed attempt."""
    path, text = f"{failure.module}.{failure.kind}", str(failure)
    if path == f"{__name__}.{TaskExitError.__name__}":
        path, text = failure.message.partition(": ")[0], failure.message
    trace = f"Traceback (most recent call last):\n{failure.trace}{text}\n"
    return TaskError(exception_class_path=path, traceback=trace)


def update(result: Any, **fields: object) -> None:
    """Change a frozen `TaskResult`, as every backend must. `_return_value` has no other setter."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def _time(instant: float) -> datetime:
    aware = datetime.fromtimestamp(instant, UTC)
    return aware if settings.USE_TZ else timezone.make_naive(aware, timezone.get_default_timezone())
