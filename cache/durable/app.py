"""`App`: declares the durable work of an application, and makes its processes the workers."""

from __future__ import annotations

import asyncio
import functools
import inspect
import re
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from dataclasses import Field
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, Self, TypeVar, Unpack, overload

from cache.database.client import DatabaseClient
from cache.database.config import AppConfig, check_name, check_run_id
from cache.database.jobs.cron import Schedule, Tick
from cache.database.jobs.declarations import ReadDeclaration
from cache.database.jobs.queries import CountRuns, ReadRuns, ReadSteps
from cache.database.jobs.statuses import RunStatus, StepStatus, timeline_of
from cache.database.jobs.tables import unknown_run
from cache.database.memory import InMemory
from cache.database.moving import Moved, move_work
from cache.durable.bridge import Bridge
from cache.durable.catalog import Catalog, EntitySpec, TaskSpec
from cache.durable.check import Difference, differences
from cache.durable.declaring import TaskOptions, spec_from, spec_of
from cache.durable.entities import TASK_MARK, E, Entities, Entity
from cache.durable.frames import CURRENT, must_await
from cache.durable.handlers import body_of
from cache.durable.locations.choice import location_of
from cache.durable.reports import Report
from cache.durable.runs import Run, Runs
from cache.durable.schedules import Schedules
from cache.durable.session import Session
from cache.durable.supervisor.monitor import Monitor
from cache.durable.tasks import BaseTask, BlockingTask, Task
from cache.durable.worker.threads import StartThread, start_thread
from cache.durable.worker.worker import Worker
from cache.errors import ConfigError, UsageError, require
from cache.runtime.asyncio_cleanup import anyio_shield
from cache.runtime.background import wait_for
from cache.runtime.forks import watch
from cache.runtime.threads import running_loop

if TYPE_CHECKING:
    from cache.api import Cache
    from cache.cluster.membership.discovery.etcd import EtcdPeers
    from cache.cluster.node import Node
    from cache.sync import SyncCache

# Any: the application's functions, in this whole module.

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[[], Any])
H = TypeVar("H", bound=Callable[[RunStatus], Any])


class TaskDecorator(Protocol):
    """Turns a function into a task."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Task[P, R]: ...  # type: ignore[overload-overlap]  # The first match counts.
    @overload
    def __call__(self, function: Callable[P, R], /) -> BlockingTask[P, R]: ...


class App:
    """The tasks, schedules and entities of an application. Use as `async with app:` in every worker.

    Args:
        where: the location of the work.

            * `cluster://siblings/shop`: the folder `~/.local/state/cachegrid/shop/work` of this host, or
              `/var/lib/jobs/shop/work` with `?data_dir=/var/lib/jobs`.
            * A `cluster://` URL with `peers` or a port, a cache that was opened with one, or a `Node`: a Raft
              group of that cluster. A `Node` must run for as long as the app does.
            * `postgresql://…`: tables of that database.
            * `local://`: the memory of this process, for tests.
        config: timeouts and limits.
        name: distinguishes the applications in one location. By default it is the name in a `cluster://`
            URL, or else "app". On one host, another name has the folder `work-NAME` beside `work`.
        memory: accepts a cluster without `data_dir`, which loses the work when most of its members stop.
        keeper: with PostgreSQL, lists the living workers in etcd instead of a table: `etcd://HOST:PORT`.

    Raises:
        ConfigError: the URL is malformed, or the location cannot store durable work.
    """

    def __init__(
        self,
        where: str | Node | Cache[Any] | SyncCache[Any],
        config: AppConfig | None = None,
        *,
        name: str | None = None,
        memory: bool = False,
        keeper: str | EtcdPeers | None = None,
    ) -> None:
        if name is not None:
            is_plain = isinstance(name, str) and re.fullmatch(r"\w[\w.-]{0,63}", name, re.ASCII)
            require(bool(is_plain), "name", name, "must be 1 to 64 letters, digits, dots or dashes")
        self.config = config or AppConfig()
        location = location_of(where, name=name, keeper=keeper, memory=memory)
        self._session = Session(self.config, location)
        self._catalog = Catalog(carried=self._session.carried)
        # No other process could execute the runs in this one's memory.
        self._bridge = Bridge(self, worker=isinstance(location, InMemory))
        self._session.submit_blocking = self._bridge.submit
        self.schedules = Schedules(self._session)
        """Lists the schedules, and adds, pauses and removes them at run time."""
        self._worker: Worker | None = None
        self._is_open = False
        self._inherited: object = None
        """The client and the worker of the parent process. Their finalizers must not run here."""
        self._monitor: Monitor | None = None
        self._start_thread: StartThread = start_thread
        self._wait_for = wait_for
        """Blocks a thread until the app's loop has run its call. `WorkSimulator` replaces these two."""
        watch(self, App._forked)

    def __repr__(self) -> str:
        return f"<App with {len(self._catalog.tasks)} tasks>"

    # -- declarations ----------------------------------------------------------------------------

    @overload
    def task(  # type: ignore[overload-overlap]  # The first match counts.
        self, function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[TaskOptions]
    ) -> Task[P, R]: ...
    @overload
    def task(
        self, function: Callable[P, R], /, **options: Unpack[TaskOptions]
    ) -> BlockingTask[P, R]: ...
    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> TaskDecorator: ...
    def task(self, function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Declare a function as a task: `@app.task`, or `@app.task(retries=5)`. See `TaskOptions`.

        Raises:
            ConfigError: an option is invalid, another task has the name, or the app is already running.
        """
        if function is None:
            return functools.partial(self.task, **options)
        return self._declare(function, options)

    def _declare(self, function: Any, options: TaskOptions, *, is_scheduled: bool = False) -> Any:
        if isinstance(function, (staticmethod, classmethod)):
            function = function.__func__
        spec = self._spec(function, options, is_scheduled=is_scheduled)
        if (limit := options.get("concurrency")) is not None:
            assert spec.queue is not None
            known = self._catalog.concurrency.setdefault(spec.queue, limit)
            require(known == limit, "concurrency", limit, f"queue {spec.queue} has {known} already")
        self._catalog.tasks[spec.name] = spec
        return (Task if spec.is_async else BlockingTask)(spec, self._session)

    def cron(self, when: str, *, tz: str = "UTC", **options: Unpack[TaskOptions]) -> TaskDecorator:
        """Declare a task that one worker submits at each tick of a schedule. It receives a `Tick`.

        A tick waits until the run of the previous one has ended. Ticks missed during that run, or while
        no worker ran, become one.

        Consistency: each tick has one run, or is counted in the next one's `missed`. See also `Task`.
        Clocks: ticks follow the wall clock, and never go back.
        Tested by: `tests/unit/durable/test_schedules.py`.

        Args:
            when: a cron expression such as "0 3 * * *" or "@daily". Six fields begin with the second.
            tz: the time zone, such as "Europe/Berlin". A time that a change of clocks skips or repeats
                ticks once.
            **options: see `TaskOptions`.

        Raises:
            ConfigError: the expression or the zone is unknown, or the function cannot take a `Tick`.
        """
        schedule = Schedule.parse(when, tz)
        if options.get("queue") or options.get("concurrency"):
            raise ConfigError("cron runs one tick at a time; leave out queue and concurrency")

        def declare(function: Any) -> Any:
            _require_parameters(function, "one parameter, a Tick", None)
            declared = self._declare(function, options, is_scheduled=True)
            spec = self._catalog.tasks[declared.name]
            spec.signature.declare_first(Tick)
            self._catalog.schedules[spec.name] = schedule
            return declared

        return declare

    def singleton(self, function: F, /) -> F:
        """Keep one call of an async function running, in one of the workers.

        It is called again when it returns or raises, after a pause from 1 s to 5 minutes. It is cancelled
        when its worker stops. It makes no steps, but it can submit tasks and call entities.

        Consistency: at most one fenced owner.
        Under pause: a paused worker's call may overlap with its successor's. Guard writes with `token()`.
        Tested by: `tests/unit/durable/test_schedules.py`.
        """
        spec = self._spec(function, {})
        _require_parameters(function, "no parameter")
        if not spec.is_async:
            raise ConfigError(
                f"{spec.name}: define a singleton with async def, so that it can be stopped"
            )
        self._catalog.singletons[spec.name] = spec
        return function

    def on_failure(self, function: H, /) -> H:
        """Declare a function that gets the `RunStatus` of each run which has failed for good.

        Each call is a run of its own, which is stored together with the failure, and is retried. So it also
        follows a crash, a kill or a deadline. The failure of a step goes to its workflow instead.
        """
        _require_parameters(function, "one parameter, a RunStatus", None)
        if isinstance(function, BaseTask):
            raise ConfigError(
                f"{function.name} is a task; declare another function that submits it"
            )
        name = f"on_failure.{getattr(function, '__name__', type(function).__name__)}"
        spec = self._spec(body_of(function), {"name": name})
        self._catalog.tasks[name] = spec.with_changes(is_handler=True)
        return function

    def carry(
        self, variable: ContextVar[R], /, *, scopes_keys: bool | None = None
    ) -> ContextVar[R]:
        """Let a context variable have its submitter's value in each run, and return it.

        The value is plain data. Processes know the variable by its name.

        Args:
            variable: the context variable.
            scopes_keys: True if each value has keys of its own, as a tenant has, and False if calls with
                the same `key` or `unique` are one in any case. Without it, such submits are refused.
        """
        require(isinstance(variable, ContextVar), "variable", variable, "must be a ContextVar")
        known = self._session.carried.variables.setdefault(variable.name, variable)
        require(
            known is variable, "variable", variable.name, "another one has this name; rename one"
        )
        self._session.carried.scopes_keys[variable.name] = scopes_keys
        return variable

    def entity(self, kind: type[E], /, *, name: str | None = None) -> Entities[E]:
        """Declare a subclass of `Entity`, and return its entities.

        They are stored under `name`, which is the class's by default. Set it when you rename the class.

        Raises:
            ConfigError: the class is unsuitable, another one has its name, or the app is already running.
        """
        if not (isinstance(kind, type) and issubclass(kind, Entity)):
            raise ConfigError(f"{kind!r}: app.entity takes a subclass of Entity")
        stored = check_name("name", kind.__name__ if name is None else name)
        require("/" not in stored, "name", stored, "must not contain a slash")
        self._check_declarable(stored, is_taken=stored in self._catalog.entities)
        if kind.__init__ is not object.__init__:
            raise ConfigError(
                f"{kind.__name__}.__init__ is never called; give its attributes defaults"
            )
        for attribute, _ in inspect.getmembers(kind, lambda value: isinstance(value, Field)):
            raise ConfigError(
                f"{kind.__name__}.{attribute}: write the default itself, such as []; each entity gets a copy"
            )
        for slot, _ in inspect.getmembers(kind, inspect.ismemberdescriptor):
            if slot != "id":
                raise ConfigError(f"{kind.__name__}.{slot} would not be stored; remove __slots__")
        spec = self._catalog.entities[stored] = EntitySpec(kind, stored)
        tasks: dict[str, Task[..., Any]] = {}
        entities = Entities[E](spec, self._session, tasks)
        for own in spec.methods:
            if hasattr(method := getattr(kind, own), TASK_MARK):
                tasks[own] = self.task(_on_reference(method, entities), name=f"{stored}.{own}")
        return entities

    def _spec(self, function: Any, options: TaskOptions, *, is_scheduled: bool = False) -> TaskSpec:
        catalog = self._catalog
        spec = spec_of(function, options, catalog.concurrency, is_scheduled=is_scheduled)
        self._check_declarable(spec.name, is_taken=spec.name in catalog.tasks | catalog.singletons)
        return spec

    def _check_declarable(self, name: str, *, is_taken: bool) -> None:
        if self._is_open:
            raise ConfigError(
                f"{name} is declared after the start; import its module before the app starts"
            )
        if is_taken:
            raise ConfigError(f"{name} is declared twice; rename one, or give a task another name=")

    # -- start and stop --------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def start(self, *, worker: bool = True, create: bool = True) -> None:
        """Join the other processes, and continue the stored work. On a cluster, it awaits no quorum.

        Args:
            worker: whether this process executes runs. A script that only submits passes False.
            create: whether to create the folder or the tables if they are missing.

        Raises:
            ConfigError: the app is already running, or its location cannot be used.
            StorageError: the file is damaged, the disk is full, or the database cannot be reached.
        """
        session = self._session
        if session.client is not None and session.client.has_stopped:
            self._discard()  # Its event loop has ended without `close`.
        if self._is_open:
            raise ConfigError("the app is already running in this process; start it once")
        session.keep_from_tests()
        self._is_open = True
        try:
            database = await session.location.open(self.config, is_worker=worker, may_create=create)
            session.client = DatabaseClient(database, self.config)
            if worker:
                self._worker = Worker(
                    session.client, self._catalog, self._start_thread, self._monitor
                )
                await self._worker.start()
        except BaseException:
            await self.close()
            self._discard()
            raise

    async def close(self) -> None:
        """Let running tasks finish within `leave_timeout`. Other workers continue the rest. Idempotent.

        A task that swallows its cancellation gets `cleanup_timeout` more, and is then logged and left behind.
        """
        if (client := self._session.client) is None:
            return
        with anyio_shield():
            try:
                if self._worker is not None and not client.has_stopped:
                    await self._worker.close()
                if not client.has_stopped:
                    await self._session.finish_turns()
                    await client.settle_debts()
            finally:
                if self._session.client is client:
                    self._discard()
                if client.loop is asyncio.get_running_loop():
                    await client.close()

    def _discard(self) -> None:
        self._is_open, self._session.client, self._worker = False, None, None

    def _forked(self) -> None:
        if self._session.client is not None:
            self._inherited = self._inherited, self._session.client, self._worker
        self._monitor, self._start_thread = None, start_thread
        CURRENT.set(None)  # A process pool serves other runs than the one that forked it.
        self._discard()

    def _running_loop(self) -> asyncio.AbstractEventLoop | None:
        client = self._session.client
        return None if client is None or client.has_stopped else client.loop

    # -- stored work -----------------------------------------------------------------------------

    async def find_task(self, name: str) -> BaseTask[..., Any]:
        """Return a task by its name, for `options` and `submit`. This process need not have its code.

        Without the code, arguments and results are plain data.

        Raises:
            ConfigError: neither this process nor any worker so far has declared the name.
        """
        if (spec := self._catalog.tasks.get(check_name("name", name))) is None or spec.is_handler:
            spec = spec_from(name, await self._session.running().call(ReadDeclaration(name)))
        return (Task if spec.is_async else BlockingTask)(spec, self._session)

    def submit(
        self, name: str, /, *args: object, **kwargs: object
    ) -> Coroutine[Any, Any, Run[Any]]:
        """Submit a task by its name: `await app.submit("send_email", to)`. See `find_task`."""
        if running_loop() is None:
            raise UsageError(
                "app.submit(…) must be awaited, and this code runs on no event loop; write"
                " `jobs.submit(…)`, with `jobs = SyncApp(app)`"
            )

        async def submit() -> Run[Any]:
            return await (await self.find_task(name)).submit(*args, **kwargs)

        return must_await(submit(), "app.submit")

    def run(self, run_id: str) -> Run[Any]:
        """Return the handle of a run. Its result is plain data; `Task.run` also rebuilds classes."""
        return Run(self._session, check_run_id(run_id))

    def runs(
        self,
        *,
        task: str | None = None,
        state: str | None = None,
        key: str | None = None,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
        all: bool = False,  # noqa: A002  # As on the command line.
    ) -> Runs:
        """Select runs, to list, cancel, retry or purge them: `await app.runs(state="failed").retry()`.

        Args:
            task: the name of their task.
            state: a `RunState`, such as "failed".
            key: the beginning of their key or id.
            since: the earliest time of their submission.
            until: the time before which they were submitted.
            all: allows a change without any condition, which may otherwise come from a missing value.
        """
        return Runs(
            self._session, task=task, state=state, key=key, since=since, until=until, is_all=all
        )

    async def counts(self) -> dict[str, dict[str, int]]:
        """Return the number of runs by task and state. The app need not be running."""
        async with self._session.visit() as client:
            return await client.call(CountRuns())

    async def steps(self, run_id: str) -> list[StepStatus]:
        """Return the recorded steps of a run in order, or raise `UnknownRunError`. The app need not run."""
        async with self._session.visit() as client:
            if not (runs := (await client.call(ReadRuns([check_run_id(run_id)]))).runs):
                raise unknown_run(run_id)
            return timeline_of((await client.call(ReadSteps([runs[0].seq])))[0])

    async def workers(self) -> list[str]:
        """Return the names of the living workers. The app need not be running."""
        async with self._session.visit() as client:
            names = list((await client.call(ReadRuns([]))).workers)
            living = await client.database.pulses(names)
        return [name for name in names if name in living]

    async def report(self) -> Report:
        """Copy the stored work into memory. The app need not be running. `runs` is faster for many."""
        async with self._session.visit() as client:
            return await Report.read(client)

    async def check(self) -> list[Difference]:
        """Replay the unfinished and failed runs against this code; return those that it cannot continue.

        No step is executed and nothing is stored. The code before each recorded step does run. It also
        reports two tasks with one name, and stored entities that no declared class can read.
        """
        async with self._session.visit() as client:
            return await differences(client, self._catalog)

    async def move_to(self, other: App) -> Moved:
        """Move all runs, keys, entities and schedules to the store of another app. Neither need be running.

        This app's store raises `MovedError` afterwards. After a kill or an error, call this again. To give up
        instead, move the app to itself.

        Raises:
            ConfigError: a worker is running, or the other store has work. Nothing has changed.
            MovedError: the work has already moved to a third store.
        """
        if self._worker is not None or other._worker is not None:
            raise ConfigError("the app is a running worker; close it before its work moves")
        return await move_work(self._session.location, other._session.location, self.config)

    async def salvage(self) -> list[str]:
        """Rewrite the damaged files of one host without their unreadable parts, and describe those.

        Runs may be lost or repeated, and entities may go back to an earlier state. The old files are kept.

        Raises:
            ConfigError: a process is using the files, or the work is not on one host.
        """
        return await self._session.location.salvage()


def _require_parameters(function: Any, wanted: str, *args: object) -> None:
    try:
        inspect.signature(function).bind(*args)
    except TypeError:
        raise ConfigError(f"{getattr(function, '__name__', function)} must take {wanted}") from None


def _on_reference(method: Any, entities: Entities[Any]) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return a function that takes an entity's id in the place of `self`."""

    @functools.wraps(method)
    async def call(entity_id: str, /, *args: object, **kwargs: object) -> Any:
        return await method(entities[entity_id], *args, **kwargs)

    return call
