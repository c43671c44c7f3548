"""`Bridge`: starts an app on a background thread, and leads the calls of blocking code to it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, ParamSpec, Protocol, Self, TypeVar, cast, overload

from cache.database.client import result_of
from cache.database.jobs.operation import Operation
from cache.database.memory import InMemory
from cache.durable.commits import Deferred
from cache.durable.ending import close_at_sigterm, is_child, is_pool_child
from cache.durable.frames import CURRENT, Turn
from cache.durable.runs import Run
from cache.durable.session import Session
from cache.durable.sync_runs import SyncRun
from cache.durable.tasks import BaseTask
from cache.durable.worker.branch import Branch
from cache.errors import ClosedError, UsageError, WrongLoopError
from cache.runtime.background import (
    IS_INSPECTED,
    LoopCall,
    check_may_wait,
    loop_thread,
    submit,
    wait_for,
)
from cache.runtime.forks import watch
from cache.runtime.threads import late_lock
from cache.runtime.transactions import open_transactions

P = ParamSpec("P")
R = TypeVar("R")


class Bridged(Protocol):
    """The parts of an `App` that a `Bridge` uses."""

    _session: Session
    _inherited: object

    def _running_loop(self) -> asyncio.AbstractEventLoop | None: ...
    @property
    def _wait_for(self) -> Callable[[LoopCall[Any]], Any]: ...

    async def start(self, *, worker: bool = True) -> None:
        """See `App.start`."""

    async def close(self) -> None:
        """See `App.close`."""

    async def find_task(self, name: str) -> BaseTask[..., Any]:
        """See `App.find_task`."""


class Bridge:
    """The part of `SyncApp` that `Task.delay` needs too."""

    def __init__(self, app: Bridged, *, worker: bool = True) -> None:
        self._app, self._is_worker = app, worker
        self._has_started = False
        self._renew()
        watch(self, Bridge._renew)

    def _renew(self) -> None:
        self._lock = late_lock()
        """Guards the start."""
        self._starter: int | None = None
        """The thread that is starting the app."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> None:
        """Start the app in this process, unless it is running. See `App.start` for the errors."""
        if not IS_INSPECTED.get():
            self._loop(is_requested=True)

    def close(self) -> None:
        """Close the app, see `App.close`. A later call starts it again."""
        if (loop := self._app._running_loop()) is not None:
            check_may_wait(loop)
            self._app._wait_for(submit(loop, self._app.close))

    def _loop(self, *, is_requested: bool = False) -> asyncio.AbstractEventLoop:
        self._app._session.keep_from_tests()
        # Only a start takes the lock, because a signal handler may interrupt a call and use the app.
        if (loop := self._app._running_loop()) is not None and self._starter is None:
            return loop
        caller = threading.get_ident()
        if self._starter == caller or (self._starter is not None and loop_thread().is_current):
            raise WrongLoopError(
                "this blocking call has interrupted the start of the app, and would wait for itself;"
                " make it outside finalizers, signal handlers and the app's event loop"
            )
        with self._lock():
            if (loop := self._app._running_loop()) is not None:
                return loop
            try:
                self._starter = caller
                return self._start(is_requested=is_requested)
            finally:
                self._starter = None

    def _start(self, *, is_requested: bool) -> asyncio.AbstractEventLoop:
        thread = loop_thread()
        if thread.has_exited:
            raise ClosedError("this process is exiting")
        loop = thread.loop()
        is_worker = self._is_worker and not (thread.is_ending or IS_INSPECTED.get())
        is_worker = is_worker and (is_requested or not self._only_submits())
        if is_worker:
            close_at_sigterm()
        try:
            wait_for(Context().run(submit, loop, self._app.start, worker=is_worker))
        finally:  # Even after Ctrl-C, the exit must wait for a member that drains.
            caches = [one for one in self._app._session.location.caches() if one.loop is loop]
            for cache in caches:
                thread.adopt(cache)
        (thread.adopt_worker if is_worker or caches else thread.adopt)(self._app)
        self._has_started = True
        return loop

    def _only_submits(self) -> bool:
        """Return whether this process is a helper, which may be a daemon and may be ended at any time."""
        if self._app._inherited is not None:
            return is_child()
        # No other process could execute the runs in this one's memory.
        return is_pool_child() and not isinstance(self._app._session.location, InMemory)

    def call(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call an async function of the app, and wait for it: `jobs.call(counters["ada"].increment, 5)`.

        Raises:
            WrongLoopError: this thread runs an event loop. Await the function there.
        """
        task = getattr(function, "__self__", None)
        if isinstance(task, BaseTask) and function.__name__ == "submit":
            run = self.submit(task, *args, **kwargs)  # It must wait for a commit too.
            return cast(R, run._twin)
        return self._call_on(self._loop(), lambda: function(*args, **kwargs))

    def _call_on(
        self, loop: asyncio.AbstractEventLoop, function: Callable[[], Coroutine[Any, Any, R]]
    ) -> R:
        check_may_wait(loop)
        result: R = self._app._wait_for(submit(loop, function))
        return result

    @overload
    def submit(self, task: BaseTask[P, R], /, *args: P.args, **kwargs: P.kwargs) -> SyncRun[R]: ...
    @overload
    def submit(self, task: str, /, *args: object, **kwargs: object) -> SyncRun[Any]: ...
    def submit(self, task: Any, /, *args: Any, **kwargs: Any) -> SyncRun[Any]:
        """Record a call of a task or of a task's name, see `Task.submit` and `App.submit`.

        Inside Django's `atomic`, it checks the arguments and returns. The run is stored when all open
        transactions of this thread have committed, unless the task has `options(on_commit=False)`.
        """
        if isinstance(task, str):
            task = self.call(self._app.find_task, task)
        if not isinstance(task, BaseTask):
            raise UsageError(
                "submit takes a function that is declared with @app.task; for a method of an entity,"
                " write jobs.call(entities[id].method, …)"
            )
        check_may_wait(loop := self._loop())
        client = task._session.client
        if isinstance(CURRENT.get(), (Branch, Turn)) or client is None or client.loop is not loop:
            return SyncRun(self.call(_submit, task, args, kwargs), self.call)
        submit, other = task._prepare(client, args, kwargs), None
        if task._connection is not None:
            client.database.submit_through_blocking(task._connection, submit)
        elif task._options.on_commit is not False and (transactions := open_transactions()):
            store = partial(self._store, task._session)
            deferred = Deferred(task._handle(submit.id), submit, store, self.call)
            deferred.await_commit(client, transactions)
            return deferred.handle()
        else:
            other = self._store(task._session, submit)
        return SyncRun(task._handle(other or submit.id), self.call)

    def _store(self, session: Session, operation: Operation[R]) -> R:
        """Apply an operation, in this thread if the database can do that."""
        client, timeout = session.client, session.config.operation_timeout
        outcomes = None if client is None else client.database.apply_blocking(operation, timeout)
        if outcomes is None:
            return self.call(_apply, session, operation)
        return result_of(outcomes[0], operation)


async def _apply(session: Session, operation: Operation[R]) -> R:
    return await session.running().call(operation)


async def _submit(task: BaseTask[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Run[R]:
    return await task.submit(*args, **kwargs)
