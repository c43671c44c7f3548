"""`SyncApp`: durable work from blocking code, such as Flask and Django views."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from cache.database.moving import Moved
from cache.durable.app import App
from cache.durable.bridge import Bridge
from cache.durable.check import Difference
from cache.durable.runs import Runs
from cache.durable.schedules import Schedules
from cache.durable.sync_runs import Caller, SyncRun, SyncRuns, blocking
from cache.runtime.background import loop_thread

# Any: the results of runs.

P = ParamSpec("P")
R = TypeVar("R")


def _selecting(
    method: Callable[Concatenate[App, P], Runs],
) -> Callable[Concatenate[SyncApp, P], SyncRuns]:
    @wraps(method)
    def select(self: SyncApp, /, *args: P.args, **kwargs: P.kwargs) -> SyncRuns:
        return SyncRuns(method(self.app, *args, **kwargs), self.call)

    return select


class SyncSchedules:
    """The blocking form of `Schedules`."""

    def __init__(self, schedules: Schedules, call: Caller) -> None:
        self._twin, self._call = schedules, call

    add = blocking(Schedules.add)
    pause = blocking(Schedules.pause)
    resume = blocking(Schedules.resume)
    remove = blocking(Schedules.remove)
    list = blocking(Schedules.list)


class SyncApp(Bridge):
    """Runs an `App` on a background thread, and has its methods without `await`. It closes at exit.

    It starts at its first call. Call `start` when a worker boots, so that stored runs and schedules continue
    without a request. If the app already runs on an event loop, calls from other threads go there.
    A child of a process pool executes runs only if it calls `start` first. So does any child that
    `multiprocessing` forks from a running app.

    Args:
        app: the application.
        worker: whether this process executes runs. A script that only submits passes False.
    """

    def __init__(self, app: App, *, worker: bool = True) -> None:
        super().__init__(app, worker=worker)
        self.app = self._twin = app
        self.config, self.schedules = app.config, SyncSchedules(app.schedules, self.call)
        self.task, self.cron, self.singleton, self.entity = (
            app.task,
            app.cron,
            app.singleton,
            app.entity,
        )
        self.on_failure, self.carry = app.on_failure, app.carry
        if worker and app._bridge._has_started and app._worker is None:
            app._bridge.close()  # A `delay` has started the app without a worker.
        app._session.submit_blocking = self.submit

    @property
    def _call(self) -> Caller:
        return self.call

    def run(self, run_id: str) -> SyncRun[Any]:
        """Return the handle of a run, see `App.run`."""
        return SyncRun(self.app.run(run_id), self.call)

    runs = _selecting(App.runs)
    find_task = blocking(App.find_task)
    counts = blocking(App.counts)
    steps = blocking(App.steps)
    workers = blocking(App.workers)
    report = blocking(App.report)

    def check(self) -> list[Difference]:
        """See `App.check`. Like the next two methods, it does not start the app."""
        return self._call_unstarted(self.app.check)

    def move_to(self, other: App | SyncApp) -> Moved:
        """See `App.move_to`."""
        target = other.app if isinstance(other, SyncApp) else other
        return self._call_unstarted(lambda: self.app.move_to(target))

    def salvage(self) -> list[str]:
        """See `App.salvage`."""
        return self._call_unstarted(self.app.salvage)

    def _call_unstarted(self, function: Callable[[], Coroutine[Any, Any, R]]) -> R:
        return self._call_on(self.app._running_loop() or loop_thread().loop(), function)
