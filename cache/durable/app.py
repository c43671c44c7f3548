"""`App`: declares the durable work of an application, and makes its processes the workers."""

from __future__ import annotations

import asyncio
import functools
import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import Field
from types import TracebackType
from typing import Any, Final, ParamSpec, Protocol, Self, TypedDict, TypeVar, Unpack, overload
from zoneinfo import ZoneInfo

from cronsim import CronSimError

from cache.asyncio_cleanup import anyio_shield
from cache.background import wait_for
from cache.clock import Clock
from cache.cluster.config import ClusterConfig
from cache.cluster.discovery.etcd import EtcdPeers
from cache.cluster.node import Node
from cache.durable.board import Board
from cache.durable.caller import Caller
from cache.durable.catalog import Catalog, EntitySpec, Schedule, TaskSpec, Tick, source_digest
from cache.durable.check import Difference, differences
from cache.durable.config import AppConfig, Duration, seconds
from cache.durable.entities import TASK_MARK, E, Entities, Entity
from cache.durable.frames import CURRENT
from cache.durable.host.store import HostStore
from cache.durable.locations import OnCluster, OnHost, location_of
from cache.durable.member import Member
from cache.durable.placement import Workers, check_priority
from cache.durable.records import decode_shard
from cache.durable.reports import Report
from cache.durable.store import SHARD_COUNT, Store
from cache.durable.tasks import BlockingTask, Run, Task, check_name, check_run_id
from cache.errors import ConfigError, require
from cache.forks import watch
from cache.interface import Cache
from cache.sync import SyncCache
from cache.threads import in_thread

# Any: the application's functions, in this whole module.

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[[], Any])

SHORTHANDS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The names of schedules in crontab(5)."""


class TaskOptions(TypedDict, total=False):
    """The options of `App.task` and `App.cron`."""

    name: str
    """The name under which runs are stored; the function's name by default. Keep it when you rename."""
    retries: int
    """Number of further attempts after an exception; 3 by default."""
    backoff: Duration
    """The pause before the first retry; 1 s by default. It doubles, up to 5 minutes."""
    timeout: Duration | None
    """The limit for one attempt in one worker, including its sleeps; none by default."""
    version: int
    """The number that `version()` returns in runs that are submitted from now on; 1 by default."""
    queue: str | None
    """Runs of one queue start in the order of their submission. Without `on=`, all run in one worker."""
    concurrency: int | None
    """Number of runs of the queue that execute at once. Without `queue`, the task gets one of its own."""
    priority: int
    """From -100 to 100; 0 by default. Of the runs that wait for the same slot, a higher one starts first."""
    on: Workers
    """Lets the task run on any of these workers that has a free slot. Such a task makes no steps."""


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
        network: with PostgreSQL, gives `bind`, `advertise`, `port_range` and `tls` for the calls between
            workers. By default a worker listens on a free port of the address that reaches the database.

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
        network: ClusterConfig | None = None,
    ) -> None:
        if name is not None:
            is_plain = isinstance(name, str) and re.fullmatch(r"\w[\w.-]{0,63}", name, re.ASCII)
            require(bool(is_plain), "name", name, "must be 1 to 64 letters, digits, dots or dashes")
        self.config = config or AppConfig()
        self._location = location_of(
            where, name=name, keeper=keeper, network=network, memory=memory
        )
        self._catalog = Catalog()
        self._caller = Caller(self.config)
        self._is_open = False
        self._inherited: Member | None = None
        """The member of the process that forked this one. Its finalizers must not run here."""
        self._wait_for = wait_for
        """Blocks a thread until the app's loop has run its call. `WorkSimulator` replaces it."""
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
        if isinstance(function, (staticmethod, classmethod)):
            function = function.__func__
        spec = self._spec(function, options)
        if (limit := options.get("concurrency")) is not None:
            assert spec.queue is not None
            known = self._catalog.concurrency.setdefault(spec.queue, limit)
            require(known == limit, "concurrency", limit, f"queue {spec.queue} has {known} already")
        self._catalog.tasks[spec.name] = spec
        return (Task if spec.is_async else BlockingTask)(spec, self._caller)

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
        schedule = _schedule(when, tz)
        if options.get("queue") or options.get("concurrency"):
            raise ConfigError("cron runs one tick at a time; leave out queue and concurrency")

        def declare(function: Any) -> Any:
            _require_parameters(function, "one parameter, a Tick", None)
            declared = self.task(function, **options)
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

    def entity(self, kind: type[E], /) -> Entities[E]:
        """Declare a subclass of `Entity`, and return its entities. They are stored under the class's name.

        Raises:
            ConfigError: the class is unsuitable, another one has its name, or the app is already running.
        """
        if not (isinstance(kind, type) and issubclass(kind, Entity)):
            raise ConfigError(f"{kind!r}: app.entity takes a subclass of Entity")
        self._check_declarable(kind.__name__, is_taken=kind.__name__ in self._catalog.entities)
        if kind.__init__ is not object.__init__:
            raise ConfigError(
                f"{kind.__name__}.__init__ is never called; give its attributes defaults"
            )
        for name, _ in inspect.getmembers(kind, lambda value: isinstance(value, Field)):
            raise ConfigError(
                f"{kind.__name__}.{name}: write the default itself, such as []; each entity gets a copy"
            )
        for name, _ in inspect.getmembers(kind, inspect.ismemberdescriptor):
            if name != "id":
                raise ConfigError(f"{kind.__name__}.{name} would not be stored; remove __slots__")
        spec = self._catalog.entities[kind.__name__] = EntitySpec(kind)
        tasks: dict[str, Task[..., Any]] = {}
        entities = Entities[E](spec, self._caller, tasks)
        for name in spec.methods:
            if hasattr(method := getattr(kind, name), TASK_MARK):
                tasks[name] = self.task(
                    _on_reference(method, entities), name=f"{kind.__name__}.{name}"
                )
        return entities

    def _spec(self, function: Any, options: TaskOptions) -> TaskSpec:
        if (
            not callable(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            raise ConfigError(
                f"{function!r}: a task is a function that returns; options take keywords"
            )
        if isinstance(function, Task):  # It would count as a blocking function.
            raise ConfigError(
                f"{function.name} is a task already; declare another function that calls it"
            )
        if _is_unbound_method(function):
            raise ConfigError(
                f"{function.__qualname__} is a method, and its object cannot be stored; declare a function"
                " that takes the object's id, or write app.task(instance.method), or @task in an Entity"
            )
        if unknown := options.keys() - TaskOptions.__annotations__.keys():
            known = ", ".join(TaskOptions.__annotations__)
            raise ConfigError(f"{min(unknown)}: no such option of a task; there are {known}")
        name = check_name("name", options.get("name", getattr(function, "__name__", None)))
        self._check_declarable(
            name, is_taken=name in self._catalog.tasks | self._catalog.singletons
        )
        queue, limit = options.get("queue"), options.get("concurrency")
        given = options.get("timeout")
        timeout = None if given is None else seconds("timeout", given)
        require(timeout != 0, "timeout", given, "must be above 0, or None for no limit")
        retries, version = options.get("retries", 3), options.get("version", 1)
        for option, value, least in (
            ("retries", retries, 0),
            ("version", version, 1),
            ("concurrency", 1 if limit is None else limit, 1),
        ):
            is_valid = type(value) is int and value >= least
            require(is_valid, option, value, f"must be a whole number of at least {least}")
        if queue is not None:
            require(
                ":" not in check_name("queue", queue), "queue", queue, "must not contain a colon"
            )
        on = options.get("on")
        require(isinstance(on, Workers | None), "on", on, "must be Workers(…)")
        check_priority(options.get("priority", 0))
        return TaskSpec(
            name=name,
            function=function,
            code=source_digest(function),
            retries=retries,
            backoff=seconds("backoff", options.get("backoff", 1.0)),
            timeout=timeout,
            version=version,
            queue=queue or (name if limit else None),
            on=on,
            priority=options.get("priority", 0),
        )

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
            StorageError: the journal is damaged, the disk is full, or the database cannot be reached.
        """
        if (member := self._caller.member) is not None and member.has_stopped:
            self._is_open = False  # Its event loop has ended without `close`.
        if self._is_open:
            raise ConfigError("the app is already running in this process; start it once")
        self._is_open, self._caller.member = True, None
        try:
            opened = await self._location.open(self.config, is_worker=worker, may_create=create)
            member = self._caller.member = Member(
                opened, catalog=self._catalog, config=self.config, is_worker=worker
            )
            await member.start()
            if isinstance(self._location, OnCluster) and self._location.link is not None:
                self._location.link.own_board = self._board(self.report)
        except BaseException:
            self._discard_member()
            raise

    async def close(self) -> None:
        """Let running tasks finish within `leave_timeout`. Other workers continue the rest. Idempotent."""
        if (member := self._caller.member) is not None:
            try:
                with anyio_shield():
                    await member.close()
            finally:
                if self._caller.member is member:
                    self._discard_member()

    def _discard_member(self) -> None:
        self._is_open, self._caller.member = False, None

    def _forked(self) -> None:
        self._inherited = self._caller.member or self._inherited
        CURRENT.set(None)  # A process pool serves other runs than the one that forked it.
        self._discard_member()

    def _running_loop(self) -> asyncio.AbstractEventLoop | None:
        member = self._caller.member
        return None if member is None or member.has_stopped else member.loop

    # -- stored work -----------------------------------------------------------------------------

    def run(self, run_id: str) -> Run[Any]:
        """Return the handle of a run. Its result is plain data; `Task.run` also rebuilds classes."""
        return Run(self._caller, check_run_id(run_id))

    def owners(self) -> list[str | None]:
        """Return the address of each shard's owner, or None if it has none. This process's view may be late.

        Raises:
            ClosedError: the app is not running.
        """
        store = self._caller.running().store
        return [store.owner(shard) for shard in range(SHARD_COUNT)]

    async def report(self) -> Report:
        """Read all stored work. The app need not be running. The cost grows with the number of records."""
        async with self._inspecting() as (store, clock):
            return await _read_report(store, clock)

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[Callable[[], Awaitable[Report]]]:
        """Yield a function that reads a report and checks whether a worker is alive.

        The store stays open during the block, even if the app starts or closes.
        """
        async with self._own_store() as (store, clock):

            async def read() -> Report:
                report = await _read_report(store, clock)
                report.is_abandoned = not await store.has_members()
                return report

            yield read

    def _board(self, report: Callable[[], Awaitable[Report]]) -> Board:
        return Board(report, self.run, self._catalog.tasks)

    @asynccontextmanager
    async def _inspecting(self) -> AsyncIterator[tuple[Store, Clock]]:
        """Yield the store of the running app, or else one that no member has joined."""
        if self._running_loop() is asyncio.get_running_loop():
            member = self._caller.running()
            yield member.store, member.clock
        else:
            async with self._own_store() as own:
                yield own

    @asynccontextmanager
    async def _own_store(self) -> AsyncIterator[tuple[Store, Clock]]:
        opened = await self._location.open(self.config, is_worker=False, may_create=False)
        try:
            yield opened.store, opened.environment.clock
        finally:
            await opened.store.close()

    async def check(self) -> list[Difference]:
        """Replay the unfinished and failed runs against this code; return those that it cannot continue.

        No step is executed and nothing is stored. The code before each recorded step does run.
        """
        return await differences(await self.report(), self._catalog, self.config)

    async def salvage(self) -> list[str]:
        """Rewrite a damaged journal without its unreadable parts, and return their descriptions.

        Runs may be lost or repeated, and entities may go back to an earlier state. The old files are kept.

        Raises:
            ConfigError: a process is using the journal, or the work is not in the journal of one host.
        """
        if not isinstance(self._location, OnHost):
            raise ConfigError(
                "salvage repairs only the journal of one host, and this app stores its work elsewhere;"
                " nothing was checked"
            )
        async with self._inspecting() as (store, _):
            assert isinstance(store, HostStore)
            return await store.salvage()


async def _read_report(store: Store, clock: Clock) -> Report:
    shards = map(decode_shard, (await store.read_all()).values())
    return await in_thread(Report, shards, clock.wall(), pool="reports")


def _schedule(when: str, tz: str) -> Schedule:
    try:
        zone = ZoneInfo(tz)
    except (LookupError, ValueError, TypeError, OSError):
        raise ConfigError(
            f"tz={tz!r}: unknown time zone; write a name such as 'Europe/Berlin', and install tzdata if the"
            " system has no zones"
        ) from None
    when = SHORTHANDS.get(when, when) if isinstance(when, str) else when
    try:
        next(Schedule(when, zone).after(0.0))
    except (CronSimError, StopIteration, AttributeError) as error:
        remedy = "write minute, hour, day, month and weekday, as in '0 3 * * *'"
        if "day-of-week" in str(error):
            remedy += "; weekdays run from sun (0) to sat (6), so write 'fri-sat,sun' for 'fri-sun'"
        raise ConfigError(f"when={when!r}: {str(error) or 'it never ticks'}; {remedy}") from None
    return Schedule(when, zone)


def _is_unbound_method(function: Any) -> bool:
    """Return whether a function of a class takes `self` or `cls`, without an annotation to store it by."""
    if not inspect.isfunction(function) or hasattr(function, TASK_MARK):
        return False
    scope = function.__qualname__.rpartition(".")[0]
    first = next(iter(inspect.signature(function).parameters.values()), None)
    return (
        scope.rpartition(".")[2].isidentifier()
        and first is not None
        and first.name in ("self", "cls")
        and first.annotation is first.empty
    )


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
