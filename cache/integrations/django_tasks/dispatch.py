"""`Dispatcher`: the `App` of one entry of `TASKS`. Its tasks call those of Django by their paths.

Django declares a task whenever its module is imported, and an app only before its start. So each queue has
two tasks of its own, a blocking and an async one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from inspect import iscoroutinefunction
from typing import Any, Final  # Any: Django has no types.

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections
from django.tasks import TaskContext, TaskResultStatus
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from cache.database.jobs.errors import is_final
from cache.database.jobs.queries import ReadCall
from cache.database.jobs.rows import RunState
from cache.database.jobs.values import Failure
from cache.durable import App, AppConfig, SyncApp, Workers, call_id
from cache.durable.supervisor.loading import configure
from cache.durable.tasks import BaseTask
from cache.errors import ConfigError
from cache.integrations.django_tasks import results

TASK_OPTIONS: Final = ("retries", "backoff", "timeout")
OPTIONS: Final = ("location", "config", "worker", "on_commit", *TASK_OPTIONS)


class Dispatcher:
    """Executes the calls of one backend, and reads their results. `sender` sends Django's signals."""

    def __init__(
        self, sender: type, alias: str, queues: Collection[str], options: Mapping[str, Any]
    ) -> None:
        if unknown := options.keys() - set(OPTIONS):
            known = ", ".join(OPTIONS)
            raise ConfigError(f"TASKS[{alias!r}] has no option {min(unknown)!r}; there are {known}")
        if "location" not in options:
            raise ConfigError(
                f"TASKS[{alias!r}] has no location; write 'OPTIONS': {{'location':"
                " 'cluster://siblings/shop'}"
            )
        self._sender, self._alias = sender, alias
        self._retries = options.get("retries", 0)
        app = App(options["location"], options.get("config") or AppConfig())
        configure(app, tags=queues)  # A worker takes the queues that it has as tags.
        self.jobs = SyncApp(app, worker=options.get("worker", False))
        chosen = {"retries": 0} | {name: options[name] for name in TASK_OPTIONS if name in options}
        self._tasks: dict[tuple[str, bool], BaseTask[[str], str]] = {}
        for queue in [*queues] or [""]:
            name = ".".join(filter(None, ("django", alias, queue)))
            own: Any = chosen | {"on": Workers(tags=[queue] if queue else [])}
            self._tasks[queue, False] = app.task(self._call, name=name, **own)
            self._tasks[queue, True] = app.task(self._acall, name=f"{name} (async)", **own)

    def carrier(self, task: Any) -> BaseTask[[str], str]:
        """Return the task of the app that executes a task of Django."""
        is_async = iscoroutinefunction(task.func)
        return self._tasks.get((task.queue_name, is_async)) or self._tasks["", is_async]

    def result(self, run_id: str) -> Any:
        """Return the `TaskResult` of a run, or raise `TaskResultDoesNotExist`."""
        return self._read(run_id)[0]

    def _read(self, run_id: str) -> tuple[Any, int]:
        session = self.jobs.app._session

        async def read() -> Any:
            return await session.running().call(ReadCall(run_id))

        found = self.jobs.call(read) if run_id.isprintable() else None
        carriers = {task.name: task for task in self._tasks.values()}
        if found is None or (run := found[0].runs[0]).task not in carriers:
            raise TaskResultDoesNotExist(run_id)
        arguments, outcome = run.split(found[1])
        signature = carriers[run.task]._spec.signature
        if run.state is RunState.CANCELLED:  # Django has no such status.
            raise TaskResultDoesNotExist(f"{run_id} was cancelled")
        text = signature.result.decode(outcome) if outcome else signature.decode(arguments)[0][0]
        return results.result_of(run, str(text), self._alias), run.details.failures

    # -- in a worker -----------------------------------------------------------------------------

    def _call(self, call: str) -> str:
        result, failures = self._begin()
        try:
            with _exits_as_errors():
                value = result.task.func(*_arguments(result), **result.kwargs)
            stored = results.with_value(call, value := normalize_json(value))
        except Exception as error:
            self._fail(result, failures, error)
            raise
        self._finish(result, status=TaskResultStatus.SUCCESSFUL, _return_value=value)
        return stored

    async def _acall(self, call: str) -> str:
        # As in a request, the call has its own thread for `sync_to_async`, and so its own connections.
        async with ThreadSensitiveContext():
            try:
                return await self._await(call)
            finally:
                await sync_to_async(connections.close_all)()

    async def _await(self, call: str) -> str:
        result, failures = await sync_to_async(self._begin)()
        try:
            with _exits_as_errors():
                value = await result.task.func(*_arguments(result), **result.kwargs)
            stored = results.with_value(call, value := normalize_json(value))
        except Exception as error:
            await sync_to_async(self._fail)(result, failures, error)
            raise
        finish = sync_to_async(self._finish)
        await finish(result, status=TaskResultStatus.SUCCESSFUL, _return_value=value)
        return stored

    def _begin(self) -> tuple[Any, int]:
        result, failures = self._read(call_id())
        task_started.send_robust(self._sender, task_result=result)
        return result, failures

    def _fail(self, result: Any, failures: int, error: Exception) -> None:
        if is_final(error) or failures >= self._retries:
            errors = [*result.errors, results.error_of(Failure.of(error))]
            self._finish(result, status=TaskResultStatus.FAILED, errors=errors)

    def _finish(self, result: Any, **fields: object) -> None:
        results.update(result, finished_at=timezone.now(), **fields)
        task_finished.send_robust(self._sender, task_result=result)


def _arguments(result: Any) -> list[object]:
    context = [TaskContext(task_result=result)] if result.task.takes_context else []
    return [*context, *result.args]


@contextmanager
def _exits_as_errors() -> Iterator[None]:
    try:
        yield
    except (Exception, asyncio.CancelledError, GeneratorExit):
        raise
    except BaseException as error:
        kind = type(error)
        raise results.TaskExitError(f"{kind.__module__}.{kind.__qualname__}: {error}") from error
