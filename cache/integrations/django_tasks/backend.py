"""`Backend`: stores the tasks of `django.tasks` as durable work."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final  # Any: Django has no types.

from django.tasks import TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.signals import task_enqueued
from django.utils import timezone

from cache.durable import SyncApp, UsageError
from cache.integrations.django_tasks import results
from cache.integrations.django_tasks.dispatch import Dispatcher
from cache.runtime.threads import running_loop
from cache.runtime.transactions import after_commits, open_transactions

_DISPATCHERS: Final[dict[str, Dispatcher]] = {}
"""Django constructs a backend for each thread. Those with the same settings share one app."""


class Backend(BaseTaskBackend):
    """Enqueues to the `location` in `OPTIONS`. `manage.py cache_worker` executes the tasks."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        queues, self._on_commit = sorted(self.queues), self.options.get("on_commit", True)
        if (key := repr((type(self), alias, queues, self.options))) not in _DISPATCHERS:
            _DISPATCHERS.setdefault(key, Dispatcher(type(self), alias, queues, self.options))
        self._dispatcher = _DISPATCHERS[key]

    @property
    def jobs(self) -> SyncApp:
        """The app that holds the runs. The id of a `TaskResult` is that of its run."""
        return self._dispatcher.jobs

    def enqueue(self, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
        self.validate_task(task)
        results.find_task(task.module_path)  # Otherwise no worker could.
        result = TaskResult(
            task=task,
            id="",
            status=TaskResultStatus.READY,
            enqueued_at=None,
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        start, on_commit = task.run_after, self._on_commit
        if start is not None and timezone.is_naive(start):
            start = timezone.make_aware(start, timezone.get_default_timezone())
        carrier = self._dispatcher.carrier(task).options(
            delay=start, priority=int(task.priority), on_commit=on_commit
        )
        now = timezone.now()
        call = results.encode_call(result, now)
        results.update(result, id=self._block(self.jobs.submit, carrier, call).id)

        def announce() -> None:
            results.update(result, enqueued_at=now)
            task_enqueued.send(type(self), task_result=result)

        after_commits(open_transactions() if on_commit else [], announce)
        return result

    def get_result(self, result_id: str) -> Any:
        return self._block(self._dispatcher.result, str(result_id))

    def _block(self, function: Callable[..., Any], *args: object) -> Any:
        """Make a blocking call. Async code may do that, as with Django's own backends, but not a task."""
        if (loop := running_loop()) is None:
            return function(*args)
        if loop is self.jobs.app._running_loop():
            raise UsageError("an async task cannot block; await aenqueue, aget_result or arefresh")
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(function, *args).result()
