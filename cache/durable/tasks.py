"""Tasks, which are functions whose calls can be recorded, and the handles of those calls."""

from __future__ import annotations

import asyncio
import copy
import functools
import sys
from collections.abc import Callable, Coroutine
from pickle import PicklingError
from types import GenericAlias
from typing import Any, Final, Generic, ParamSpec, Self, TypeVar

import msgspec

from cache.codec import decode_value
from cache.coroutines import AsyncCallable
from cache.durable.caller import Caller, MakeRequest, turn_error
from cache.durable.catalog import TaskSpec
from cache.durable.config import Duration, seconds
from cache.durable.errors import UsageError
from cache.durable.frames import CURRENT, Turn, plain_call
from cache.durable.messages import Cancel, Retry, Send, Submit
from cache.durable.owner.branch import Branch, decode_result
from cache.durable.placement import Workers, check_priority
from cache.durable.records import StepKind
from cache.durable.reports import RunStatus, status_of
from cache.durable.values import PLAIN, Codec, digest_of
from cache.errors import ConfigError, require
from cache.threads import running_loop

P = ParamSpec("P")
R = TypeVar("R")

NAME_LENGTH_MAX: Final = 256


def check_name(what: str, name: object, *, length_max: int = NAME_LENGTH_MAX) -> str:
    """Return `name`, or raise `ConfigError` unless it is printable text of a permitted length."""
    if not isinstance(name, str):
        raise ConfigError(f"{what}={name!r:.300}: must be a str")
    if not (0 < len(name) <= length_max and name.isprintable()):
        raise ConfigError(f"{what}={name!r:.300}: must be 1 to {length_max} printable characters")
    return name


class Run(Generic[R]):
    """A handle of a recorded call. Any process of the application can get one with `app.run(id)`.

    Each method raises `UnknownRunError` if the run has been removed, see `AppConfig.keep_finished`. Inside
    another run, `status` raises `UsageError`, and each other method is a step.
    """

    def __init__(self, caller: Caller, run_id: str, codec: Codec = PLAIN) -> None:
        self.id = run_id
        """The run's key, or else a random id. It begins with "queue::" if the task has a queue."""
        self._caller = caller
        self._codec = codec

    def __repr__(self) -> str:
        return f"<Run {self.id}>"

    async def result(self) -> R:
        """Wait for the end of the run, however long that takes, and return its result.

        Raises:
            TaskFailedError: its last attempt failed. `__cause__` is that attempt's exception.
            RunCancelledError: it was cancelled.
        """
        decode = functools.partial(decode_result, self._codec.decode, f"run {self.id}")
        result: R = await self._caller.result(self.id, decode)
        return result

    async def status(self) -> RunStatus:
        """Return the current state of the run."""
        record = await self._caller.record(self.id)
        return status_of(record, self._caller.running().clock.wall())

    async def send(self, name: str, value: object = None) -> bool:
        """Store a signal for `signal(name)`; return False if the run is done or cancelled.

        The run receives each signal once, in the order of sending, even if it waits for it later.
        `value` is plain data, an instance of a dataclass, model or enum, or a list of one such class.
        """
        check_name("name", name)
        limit = self._caller.config.payload_bytes_max
        kind = GenericAlias(list, type(value[0])) if type(value) is list and value else type(value)
        encoded = Codec(kind).encode(value, f"signal {name}", limit)
        return await self._change(
            f"send {name}", encoded, functools.partial(Send, self.id, name=name, value=encoded)
        )

    async def cancel(self) -> bool:
        """Cancel the run; return False if it had ended before.

        A body that has started gets `CancelledError`, and may make steps for `cleanup_timeout`. The thread of
        a blocking task cannot be stopped, and its result is discarded.
        """
        return await self._change("cancel", b"", functools.partial(Cancel, self.id))

    async def retry(self) -> bool:
        """Continue a failed or changed run, which keeps its successful steps; return False for other runs.

        It also returns False for the failed run of a step with `on=`. Retry that step's workflow instead.
        """
        return await self._change("retry", b"", functools.partial(Retry, self.id))

    async def _change(self, name: str, value: bytes, make: MakeRequest) -> bool:
        result, _ = await self._caller.request(StepKind.CALL, name, digest_of(self.id, value), make)
        return bool(decode_value(result))


class BaseTask(Generic[P, R]):
    """The base class of `Task` and `BlockingTask`, which submits their calls."""

    def __init__(self, spec: TaskSpec, caller: Caller) -> None:
        functools.update_wrapper(self, spec.function, updated=())  # type: ignore[arg-type]  # Subclasses are callable.
        self.name = spec.name
        """The name under which runs are stored."""
        self._spec = spec
        self._caller = caller
        self._key: str | None = None
        self._delay = 0.0
        self._on: Workers | None = None
        self._priority: int | None = None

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

    def options(
        self,
        *,
        key: str | None = None,
        delay: Duration | None = None,
        priority: int | None = None,
        on: Workers | None = None,
    ) -> Self:
        """Return a copy of this task with options for `submit`. It keeps the options that are not given.

        Args:
            key: the id of the run. While a run with this key is remembered, `submit` returns that run.
                All runs whose ids agree up to the first "::" execute in one worker.
            delay: the time before the run starts.
            priority: replaces the task's own priority.
            on: replaces the task's own `on=`, which it must have. It also applies to a call inside a run.
        """
        other = copy.copy(self)
        if key is not None:
            other._key = check_name("key", key)
        if delay is not None:
            other._delay = seconds("delay", delay)
        if priority is not None:
            check_priority(priority)
            other._priority = priority
        if on is not None:
            require(isinstance(on, Workers), "on", on, "must be Workers(…)")
            rule = f"declare {self.name} with on=Workers(), because a placed task makes no steps"
            require(self._spec.on is not None, "on", on, rule)
            other._on = on
        return other

    async def submit(self, /, *args: P.args, **kwargs: P.kwargs) -> Run[R]:
        """Record a call, and return when it is on the disk. It then runs at least once, in some worker.

        Raises:
            CodecError: an argument cannot be stored; `TooLargeError` if it is too large.
            ConfigError: an annotation names a type that cannot be stored, such as a union of two classes.
            KeyConflictError: the key belongs to a call with other arguments.
            RejectedError: the call was not stored; `OverloadedError` if too many runs wait.
            IndeterminateError: the call may be stored. Submit it again with the same key.
        """
        spec, frame = self._spec, CURRENT.get()
        codec = spec.signature.result  # It may raise, which must come before the write.
        arguments = spec.signature.encode(args, kwargs, self._caller.config.payload_bytes_max)
        make = functools.partial(self._request, arguments)
        if isinstance(frame, Turn):
            run_id = self._submit_in(frame, make(self._caller.new_id(), is_keyed=False))
        else:
            name, digest = f"submit {spec.name}", digest_of(arguments, self._key, spec.queue)
            run_id = self._id((await self._caller.request(StepKind.CALL, name, digest, make))[1])
        return Run(self._caller, run_id, codec)

    async def step(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function, in a thread if it blocks. Inside a run, the call is retried and recorded."""
        return await self._call(args, kwargs)

    def run(self, run_id: str) -> Run[R]:
        """Return the handle of a run of this task. Unlike `App.run`, it rebuilds a result's class."""
        return Run(self._caller, check_run_id(run_id), self._spec.signature.result)

    def _request(self, arguments: bytes, operation: str, is_keyed: bool = True) -> Submit:
        spec, is_keyed = self._spec, is_keyed or self._key is not None
        return Submit(
            self._id(operation),
            spec.name,
            spec.version,
            arguments,
            spec.queue,
            is_keyed,
            self._delay,
            on=self._on,
            priority=self._priority,
        )

    def _id(self, operation: str) -> str:
        own = self._key or operation
        return own if self._spec.queue is None else f"{self._spec.queue}::{own}"

    def _submit_in(self, turn: Turn, submit: Submit) -> str:
        """Add a run to the write of a turn. Its id puts it into the entity's shard."""
        if turn.has_ended:
            raise UsageError(f"{self.name} was submitted after the turn of {turn.entity} had ended")
        if submit.queue is not None:
            raise UsageError(
                f"a plain method of {turn.entity} cannot submit {self.name}, because its queue is stored"
                " elsewhere; mark the method with @task"
            )
        if ":" in submit.target:  # Entity "a" with key ":b" would meet entity "a:" with key "b".
            raise UsageError(f"key={submit.target!r}: a key in a turn must not contain a colon")
        run_id = f"{turn.entity}::{submit.target}"
        turn.submits.append(msgspec.structs.replace(submit, target=run_id))
        return run_id

    async def _call(self, args: tuple[object, ...], kwargs: dict[str, object]) -> R:
        frame, spec = CURRENT.get(), self._spec
        is_placed = spec.on is not None and isinstance(frame, Branch)
        is_directed = self._on is not None or self._priority is not None
        if self._key is not None or self._delay or (is_directed and not is_placed):
            raise UsageError(f"{self.name}.options(…) applies only to submit; add .submit(…)")
        result: R
        if isinstance(frame, Branch) and frame.delegates(spec):
            call = functools.partial(frame.call, spec, args, kwargs)
            result = await self._caller.delegate(frame, self._request, call)
        elif isinstance(frame, Branch):
            result = await frame.call(spec, args, kwargs)
        elif isinstance(frame, Turn):
            raise turn_error(frame, self.name)
        else:
            with plain_call():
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
        return self._call(args, kwargs)


class BlockingTask(BaseTask[P, R]):
    """A plain function whose calls can be recorded. Its runs execute in threads, and have no steps."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function here and now. An async task uses `step` instead."""
        if isinstance(CURRENT.get(), (Branch, Turn)) and running_loop() is not None:
            raise UsageError(
                f"{self.name} would block the event loop; write `await {self.name}.step(…)` in an async task"
            )
        function: Callable[P, R] = self._spec.function
        with plain_call():
            return function(*args, **kwargs)


def check_run_id(run_id: object) -> str:
    """Return `run_id`, or raise `ConfigError` if no run can have it."""
    return check_name("run_id", run_id, length_max=4 * NAME_LENGTH_MAX)
