"""Tasks, which are functions whose calls can be recorded."""

from __future__ import annotations

import asyncio
import copy
import functools
import sys
from collections.abc import Callable, Coroutine, Iterable
from datetime import datetime
from pickle import PicklingError
from typing import Any, Final, Generic, Literal, ParamSpec, Self, TypeVar, overload

import msgspec
from msgspec.structs import replace

from cache.database.client import DatabaseClient
from cache.database.config import Duration, check_run_id
from cache.database.jobs.placement import Workers
from cache.database.jobs.requests import Submit
from cache.database.jobs.rows import StepKind
from cache.database.jobs.values import Failure, digest_of, without_shapes
from cache.durable.catalog import TaskSpec
from cache.durable.context import trace_headers
from cache.durable.frames import (
    CURRENT,
    Turn,
    awaited,
    awaited_on_loop,
    must_await,
    plain_call,
    turn_error,
)
from cache.durable.options import NO_OPTIONS
from cache.durable.runs import Run
from cache.durable.session import Session
from cache.durable.sync_runs import SyncRun
from cache.durable.worker.branch import Branch, decode_result, require_branch
from cache.durable.worker.children import delegate, map_calls
from cache.durable.worker.step import Step
from cache.errors import ConfigError, UsageError, WrongLoopError
from cache.runtime.coroutines import AsyncCallable
from cache.runtime.threads import running_loop

P = ParamSpec("P")
R = TypeVar("R")

ITEMS_PER_TURN: Final = 2000
"""Items of a `map` that are encoded in one turn of the event loop."""


class BaseTask(Generic[P, R]):
    """The base class of `Task` and `BlockingTask`, which submits their calls."""

    def __init__(self, spec: TaskSpec, session: Session) -> None:
        functools.update_wrapper(self, spec.function, updated=())  # type: ignore[arg-type]  # Subclasses are callable.
        self.name = spec.name
        """The name under which runs are stored."""
        self._spec = spec
        self._session = session
        self._options = NO_OPTIONS

    def __repr__(self) -> str:
        return f"<Task {self.name}>"

    def __copy__(self) -> Self:
        other = object.__new__(type(self))
        vars(other).update(vars(self))
        return other

    def __deepcopy__(self, _: object) -> Self:
        return self

    def __reduce__(self) -> str:
        """Pickle by name, like a function."""
        name = vars(self).get("__qualname__", self.name)
        found: object = sys.modules.get(self.__module__)
        for part in name.split("."):
            found = getattr(found, part, None)
        if found is not self:
            raise PicklingError(
                f"task {self.name} is pickled by name, and is not {self.__module__}.{name}; declare it"
                " with @app.task at the top level of a module, and call options(…) after unpickling"
            )
        return str(name)

    @property
    def code(self) -> int:
        """A hash of the function's source, to compare with `RunStatus.code` before a retry."""
        return self._spec.code

    def options(  # noqa: PLR0913  # Each is a keyword.
        self,
        *,
        key: str | None = None,
        unique: str | None = None,
        delay: Duration | datetime | None = None,
        debounce: Duration | None = None,
        expires: Duration | datetime | None = None,
        queue: str | None = None,
        priority: int | None = None,
        on: Workers | None = None,
        retries: int | None = None,
        timeout: Duration | None = None,
        deadline: Duration | None = None,
        connection: object = None,
        on_commit: bool | None = None,
    ) -> Self:
        """Return a copy of this task with options for `submit`. It keeps the options that are not given.

        Args:
            key: the id of the run. While a run with this key is remembered, and was not cancelled, `submit`
                returns that run.
            unique: while a run of this task with this text waits for an attempt, `submit` returns that run,
                and gives it the new arguments and options.
            delay: the time before the run starts, or a `datetime` with a time zone at which it does.
            debounce: with `unique`, the run starts when no submit has come for this long.
            expires: cancels the run unless it starts within this time of its submit, or by a `datetime`.
            queue: replaces the task's own queue, unless that has a `concurrency`.
            priority: replaces the task's own priority.
            on: replaces the task's own `on=`, which it must have. It also applies to a call inside a run.
            retries: replaces the task's own, also for a step.
            timeout: the same.
            deadline: the same.
            connection: a psycopg connection to the app's PostgreSQL database. The run commits or rolls back
                with its transaction. Such a submit is never a step.
            on_commit: False lets a blocking submit store the run at once inside Django's `atomic`.

        Raises:
            ConfigError: an option is invalid, or contradicts another.
        """
        given = {name: value for name, value in locals().items() if name != "self"}
        other, spec = copy.copy(self), self._spec
        new = other._options = self._options.with_changes(**given)
        if on is not None and spec.on is None:
            rule = f"declare {self.name} with on=Workers(), because a placed task makes no steps"
            raise ConfigError(f"on={on!r}: {rule}")
        if queue not in (None, spec.queue) and spec.queue in spec.concurrency:
            rule = f"{self.name} would escape the concurrency of its queue {spec.queue}"
            raise ConfigError(f"queue={queue!r}: {rule}; use priority=, or declare another task")
        if (queue, retries, timeout, deadline) != (None, None, None, None):
            other._spec = spec.with_changes(
                queue=new.queue, retries=new.retries, timeout=new.timeout, deadline=new.deadline
            )
        return other

    def delay(self, /, *args: P.args, **kwargs: P.kwargs) -> SyncRun[R]:
        """Submit from blocking code, as `SyncApp.submit` does. Without a `SyncApp`, it starts no worker.

        Raises:
            WrongLoopError: this thread runs an event loop. Await `submit` there.
        """
        if running_loop() is not None:
            raise WrongLoopError(
                f"{self.name}.delay(…) would block the event loop; write `await {self.name}.submit(…)`, or"
                f" under a SyncApp `await asyncio.to_thread({self.name}.delay, …)`"
            )
        run: SyncRun[R] = self._session.submit_blocking(self, *args, **kwargs)
        return run

    @awaited_on_loop
    async def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> Run[R]:
        """Record a call, and return when it is on the disk. It then runs at least once, in some worker.

        Raises:
            CodecError: an argument cannot be stored; `TooLargeError` if it is too large.
            ConfigError: an annotation names a type that cannot be stored, such as a union of two classes.
            KeyConflictError: the key belongs to a call with other arguments.
            RejectedError: the call was not stored.
            StorageError: the disk is full or damaged.
            IndeterminateError: the call may be stored. Submit it again with the same key.
        """
        frame, other = CURRENT.get(), None
        self._session.keep_from_tests()
        if self._connection is not None:
            client = self._session.running()
            submit = self._prepare(client, args, kwargs)
            await client.database.submit_through(self._connection, submit)
        elif isinstance(frame, Turn):
            submit = self._prepare(self._session.running(), args, kwargs, entity=frame.entity)
            if frame.has_ended:
                raise UsageError(
                    f"{self.name} was submitted after the turn of {frame.entity} had ended"
                )
            frame.submits.append(submit)
        elif isinstance(frame, Branch):
            return self._handle(await self._submit_as_step(frame, self._encode(args, kwargs)))
        else:
            client = self._session.running()
            other = await client.call(submit := self._prepare(client, args, kwargs))
        return self._handle(other or submit.id)

    @overload
    async def map(
        self, items: Iterable[Any], /, *, return_exceptions: Literal[False] = False
    ) -> list[R]: ...
    @overload
    async def map(
        self, items: Iterable[Any], /, *, return_exceptions: bool
    ) -> list[R | Exception]: ...
    @awaited
    async def map(self, items: Iterable[Any], /, *, return_exceptions: bool = False) -> list[Any]:
        """Call the task once for each item, in runs of their own on all workers; return the results in order.

        It is one step of a workflow, whatever the number of items. All calls run to their end, and then the
        first one's exception is raised, or the first `Fatal`. A retry repeats only those that failed.
        With `return_exceptions`, each exception takes the place of its result instead.
        """
        branch, calls = require_branch("map", "submit for each item"), list[bytes]()
        self._require_no_options(may_direct=True)
        for item in items:
            calls.append(self._encode((item,), {}))
            if len(calls) % ITEMS_PER_TURN == 0:
                await asyncio.sleep(0)
        calls = branch.as_recorded(calls, lambda all_: list(map(without_shapes, all_)), digest_of)
        make = functools.partial(self._child, branch)
        work = functools.partial(map_calls, make, calls, keeps_failures=return_exceptions)

        def decode_all(encoded: bytes) -> list[Any]:
            decode = self._spec.signature.result.decode
            outcomes = msgspec.msgpack.decode(encoded, type=list[bytes | Failure])
            return [one.rebuild() if isinstance(one, Failure) else decode(one) for one in outcomes]

        name = f"map {self.name}"
        decode = functools.partial(decode_result, decode_all, name)
        results: list[Any] = await branch.step(StepKind.CALL, name, digest_of(calls), work, decode)
        for one in () if return_exceptions else results:
            if isinstance(one, Exception):  # Earlier code has recorded it.
                raise one
        return results

    @awaited
    async def step(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function, in a thread if it blocks. Inside a run, the call is retried and recorded."""
        return await self._call(args, kwargs)

    def run(self, run_id: str) -> Run[R]:
        """Return the handle of a run of this task. Unlike `App.run`, it rebuilds a result's class."""
        return self._handle(check_run_id(run_id))

    def _handle(self, run_id: str) -> Run[R]:
        return Run(self._session, run_id, self._spec.signature.result)

    def _encode(self, args: tuple[object, ...], kwargs: dict[str, object]) -> bytes:
        signature = self._spec.signature
        _ = signature.result  # It may raise, which must come before the write.
        return signature.encode(args, kwargs, self._session.config.payload_bytes_max)

    def _prepare(
        self,
        client: DatabaseClient,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        entity: str = "",
    ) -> Submit:
        """Return the operation of a `submit` outside a workflow. Any thread may call this."""
        key = self._key
        own = key or client.new_id()
        if entity and ":" in own:  # Entity "a" with key ":b" would meet entity "a:" with key "b".
            raise UsageError(f"key={own!r}: a key in a turn must not contain a colon")
        if entity and self._options.unique:
            raise UsageError(
                "unique= finds its run only when the turn has ended; submit from a method with @task"
            )
        run_id, arguments = (
            self._id(f"{entity}::{own}" if entity else own),
            self._encode(args, kwargs),
        )
        return self._request(client, run_id, arguments, is_keyed=key is not None, is_child=False)

    @property
    def _key(self) -> str | None:
        key = self._options.key
        return key and self._session.carried.scoped(key)

    @property
    def _connection(self) -> object:
        """The connection to submit through. The stand-in of a test is in no database of the application."""
        given = self._options.connection
        return None if given is None or self._session.location.is_stand_in else given

    def _id(self, own: str) -> str:
        return own if self._spec.queue is None else f"{self._spec.queue}::{own}"

    def _request(
        self,
        client: DatabaseClient,
        run_id: str,
        arguments: bytes,
        *,
        is_keyed: bool,
        is_child: bool,
    ) -> Submit:
        options = self._options
        submit = self._spec.submit(
            run_id,
            arguments,
            is_keyed=is_keyed,
            is_child=is_child,
            priority=options.priority,
            on=options.on,
        )
        if options is not NO_OPTIONS:
            submit = options.applied_to(submit, client, self._session.carried)
        context, trace = self._session.carried.values(), trace_headers()
        if context or trace:
            submit = replace(submit, extras=replace(submit.extras, context=context, trace=trace))
        limit = None if is_child else self._session.config.waiting_max  # It could deadlock.
        return submit if limit is None else replace(submit, waiting_max=limit)

    async def _submit_as_step(self, branch: Branch, arguments: bytes) -> str:
        options, key, client = self._options, self._key, branch.execution.client
        unique = [options.unique] if options.unique else []

        async def work(step: Step) -> None:
            run_id = self._id(key or branch.operation())
            await step.perform(
                self._request(client, run_id, arguments, is_keyed=True, is_child=True)
            )

        forms = dict.fromkeys((arguments, without_shapes(arguments)))
        digests = [digest_of(one, key, self._spec.queue, *unique) for one in forms]
        other: str | None = await branch.submit_step(self.name, digests, work)
        return other or self._id(key or branch.operation())

    def _child(self, branch: Branch, arguments: bytes, place: str) -> Submit:
        """Return the operation that adds the run for a step, or for an item of a `map`."""
        # Each attempt of the workflow gets the same run for the same call.
        workflow = digest_of(branch.id_of(""), branch.execution.run.submitted)
        run_id = self._id(f"{workflow:016x}{digest_of(place, self.name, arguments):016x}")
        submit = self._request(
            branch.execution.client, run_id, arguments, is_keyed=False, is_child=True
        )
        return replace(submit, call_id=branch.id_of(place))

    def _require_no_options(self, *, may_direct: bool) -> None:
        if self._options.is_for_submit or (self._options.is_directed and not may_direct):
            raise UsageError(f"{self.name}.options(…) applies only to submit; add .submit(…)")

    async def _call(self, args: tuple[object, ...], kwargs: dict[str, object]) -> R:
        frame, spec = CURRENT.get(), self._spec
        self._require_no_options(may_direct=spec.is_limited and isinstance(frame, Branch))
        result: R
        if isinstance(frame, Branch) and frame.delegates(spec):
            elsewhere = functools.partial(delegate, functools.partial(self._child, frame))
            result = await frame.call(spec, args, kwargs, elsewhere)
        elif isinstance(frame, Branch):
            result = await frame.call(spec, args, kwargs)
        elif isinstance(frame, Turn):
            raise turn_error(frame, self.name)
        else:
            with plain_call(self._spec.version):
                if spec.is_async:
                    result = await spec.function(*args, **kwargs)
                else:
                    result = await asyncio.to_thread(spec.function, *args, **kwargs)
        return result


class Task(BaseTask[P, R], AsyncCallable):
    """An async function whose calls can be recorded. `App.task` creates it.

    Consistency: at least once, with an idempotent effect if the body uses `call_id`.
    An ack means: the call is flushed to the host's disk, to those of a majority, or by PostgreSQL.
    Under pause: a paused worker's body may run on beside its successor. It records nothing, and `token` can
    keep it out of a database.
    Tested by: `tests/unit/durable`, `tests/integration/durable`.
    """

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        """Call the function here and now. Inside a run, the call is a step: it is retried and recorded."""
        return must_await(self._call(args, kwargs), self.name)


class BlockingTask(BaseTask[P, R]):
    """A plain function whose calls can be recorded. Its runs execute in threads, and have no steps."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function here and now. An async task uses `step` instead."""
        if isinstance(CURRENT.get(), (Branch, Turn)) and running_loop() is not None:
            raise UsageError(
                f"{self.name} would block the event loop; write `await {self.name}.step(…)` in an async task"
            )
        function: Callable[P, R] = self._spec.function
        with plain_call(self._spec.version):
            return function(*args, **kwargs)
