"""Entities: objects whose state is stored, and whose methods any worker can call."""

from __future__ import annotations

import builtins
import functools
import inspect
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, Generic, TypeVar, cast

from cache.database.config import NAME_LENGTH_MAX, check_name
from cache.database.jobs.queries import PAGE_MAX, FindEntities
from cache.database.jobs.rows import StepKind, Why
from cache.database.jobs.values import Failure, digest_of, without_shapes
from cache.durable.catalog import EntitySpec
from cache.durable.frames import CURRENT, Turn, check_may_await_run, must_await, turn_error
from cache.durable.session import Session
from cache.durable.tasks import Task
from cache.durable.turns import EntityCall, take_turn
from cache.durable.worker.branch import Branch, Decode, current_branch, decode_result
from cache.durable.worker.step import Step
from cache.errors import ConfigError, KeyConflictError, require
from cache.runtime.retries import FOREGROUND
from cache.values.codec import decode_value

# Any: the arguments and results of the application's methods, in this whole module.

E = TypeVar("E", bound="Entity")
F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

TASK_MARK: Final = "__durable_task__"


class Entity:
    """The base class of objects that outlive their process. Declare a subclass with `App.entity`.

    The attributes of an instance are its state, and class attributes are their defaults. Each public async
    method is one *turn*: turns of one entity never overlap, and an exception leaves the state unchanged.
    A turn may submit tasks, which are stored together with its state. It cannot call tasks or entities.

    Consistency: linearizable. The library's own retries take effect once.
    An ack means: the new state is as durable as a submitted call of a `Task`.
    Under pause: a paused caller loses the lock, and stores nothing after another turn has begun.
    Tested by: `tests/unit/durable/test_entities.py`, `tests/integration/durable`.
    """

    __slots__ = ("id",)

    id: str
    """The id by which callers address this entity."""


def task(method: F) -> F:
    """Mark a method of an entity as a task, so that it may sleep and call tasks and other entities.

    It holds no lock, and its `self` is a reference: it reads and changes state through the plain methods.

    Raises:
        ConfigError: the method is not async.
    """
    if not inspect.iscoroutinefunction(method):
        raise ConfigError(f"{method!r} cannot be a task of an entity; define it with async def")
    setattr(method, TASK_MARK, True)
    return method


class Entities(Generic[E]):
    """All entities of one class. `entities[id]` is a reference; an entity exists from its first call."""

    def __init__(
        self,
        spec: EntitySpec,
        session: Session,
        tasks: Mapping[str, Task[..., Any]],
        key: str | None = None,
    ) -> None:
        self._spec = spec
        self._session = session
        self._tasks = tasks
        self._key = key

    def __repr__(self) -> str:
        return f"<Entities {self._spec.name}>"

    def __getitem__(self, entity_id: str | int) -> E:
        return cast(
            E, _Reference(_id_of(entity_id), self._spec.name, self._spec.methods, self._call)
        )

    async def list(self, limit: int = 100, *, after: str = "") -> builtins.list[str]:
        """Return the ids of the stored entities in order. For the next page, pass the last one as `after`."""
        require(
            type(limit) is int and 0 < limit <= PAGE_MAX, "limit", limit, f"must be 1 to {PAGE_MAX}"
        )
        prefix = f"{self._spec.name}/"
        async with self._session.visit() as client:
            names = await client.call(
                FindEntities(prefix, prefix + (after and _id_of(after)), limit)
            )
        return [name.removeprefix(prefix) for name in names]

    async def delete(self, entity_id: str | int) -> bool:
        """Remove the state of an entity, as a turn; return False if it had none. It has its defaults then."""
        return bool(
            await self._turn(f"{self._spec.name}/{_id_of(entity_id)}", None, b"", decode_value)
        )

    def options(self, *, key: str) -> Entities[E]:
        """Return these entities with a key for one call. A repetition of that call gets the first result.

        A call that raised has changed nothing, so its repetition runs again.
        """
        return Entities(self._spec, self._session, self._tasks, check_name("key", key))

    async def _call(self, entity_id: str, method: str, /, *args: object, **kwargs: object) -> Any:
        target = f"{self._spec.name}/{entity_id}"
        if (marked := self._tasks.get(method)) is not None:
            if isinstance(frame := CURRENT.get(), Turn):  # Before the submit joins its write.
                raise turn_error(frame, f"{target}.{method}")
            if self._key is None and isinstance(frame, Branch):
                return await marked(entity_id, *args, **kwargs)
            check_may_await_run()
            key = self._key and _run_key(target, self._key)
            return await (await marked.options(key=key).submit(entity_id, *args, **kwargs)).result()
        signature = self._spec.methods[method]
        arguments = signature.encode((None, *args), kwargs, self._session.config.payload_bytes_max)
        return await self._turn(target, method, arguments, signature.result.decode)

    async def _turn(self, target: str, method: str | None, arguments: bytes, decode: Decode) -> Any:
        session, key, name = self._session, self._key, f"{target}.{method or 'delete'}"

        def call(operation: str, keep: float) -> EntityCall:
            keep = keep if key is None else session.config.keep_keyed
            return EntityCall(
                self._spec, target, method, arguments, key or operation, key is not None, keep
            )

        if (branch := current_branch(name)) is None:
            client, config = session.running(), session.config
            own = call(client.new_id(), config.keep_receipts)
            outcome = await take_turn(session, own, client.call, config.operation_timeout)
            if isinstance(outcome, Failure):
                raise outcome.rebuild()
            return decode(outcome)

        async def park(pause: float) -> None:
            await branch.execution.pause(
                Why.RETRY, branch.execution.client.clock.wall() + 10 * pause
            )

        async def work(step: Step) -> bytes | Failure | None:
            """Repeat the turn until it has an outcome. An outage is not one to record."""
            turn = functools.partial(
                take_turn, session, call(branch.operation(), 0.0), step.perform, None
            )
            try:
                return await FOREGROUND.run(turn, sleep=park)
            except KeyConflictError as error:
                return Failure.of(error)

        arguments = branch.as_recorded(arguments, without_shapes, lambda one: digest_of(one, key))
        decode = functools.partial(decode_result, decode, name)
        return await branch.step(StepKind.TURN, name, digest_of(arguments, key), work, decode)


def _id_of(entity_id: str | int) -> str:
    return check_name("id", str(entity_id) if type(entity_id) is int else entity_id)


class _Reference:
    """Stands in for an entity. Each call of a method is a turn."""

    __slots__ = ("_call", "_kind", "_methods", "id")

    def __init__(
        self, entity_id: str, kind: str, methods: Mapping[str, object], call: Callable[..., Any]
    ) -> None:
        self.id, self._kind, self._methods, self._call = entity_id, kind, methods, call

    def __repr__(self) -> str:
        return f"<{self._kind} {self.id}>"

    def __getattr__(self, method: str) -> Callable[..., Any]:
        if method.startswith("_") or method not in self._methods:
            raise AttributeError(
                f"{self._kind}.{method} is not a public async method; a reference reaches an entity's state"
                " only through those"
            )
        call = functools.partial(self._call, self.id, method)
        if CURRENT.get() is None:
            return call  # Frameworks must see an async function.
        return lambda *args, **kwargs: must_await(call(*args, **kwargs), f"{self._kind}.{method}")


def _run_key(entity: str, key: str) -> str:
    """Return the key for the run of a keyed call. Each entity has its own keys."""
    joined = f"{digest_of(entity):016x}/{key}"
    return joined if len(joined) <= NAME_LENGTH_MAX else f"{joined[:64]}{digest_of(key):016x}"
