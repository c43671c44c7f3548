"""Entities: objects whose state is stored, and whose methods any worker can call."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, Generic, TypeVar, cast

from cache.durable.caller import Caller, check_may_await_run, turn_error
from cache.durable.catalog import EntitySpec
from cache.durable.frames import CURRENT, Turn
from cache.durable.messages import CallEntity
from cache.durable.owner.branch import Branch, decode_result
from cache.durable.records import StepKind
from cache.durable.tasks import NAME_LENGTH_MAX, Task, check_name
from cache.durable.values import digest_of
from cache.errors import ConfigError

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
    Under pause: a paused worker stores nothing and serves no call after another one has taken over.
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
        caller: Caller,
        tasks: Mapping[str, Task[..., Any]],
        key: str | None = None,
    ) -> None:
        self._spec = spec
        self._caller = caller
        self._tasks = tasks
        self._key = key

    def __repr__(self) -> str:
        return f"<Entities {self._spec.kind.__name__}>"

    def __getitem__(self, entity_id: str | int) -> E:
        own = check_name("id", str(entity_id) if type(entity_id) is int else entity_id)
        methods = self._spec.methods
        return cast(E, _Reference(own, self._spec.kind.__name__, methods, self._call))

    def options(self, *, key: str) -> Entities[E]:
        """Return these entities with a key for one call. A repetition of that call gets the first result.

        A call that raised has changed nothing, so its repetition runs again.
        """
        return Entities(self._spec, self._caller, self._tasks, check_name("key", key))

    async def _call(self, entity_id: str, method: str, /, *args: object, **kwargs: object) -> Any:
        target = f"{self._spec.kind.__name__}/{entity_id}"
        if (marked := self._tasks.get(method)) is not None:
            if isinstance(frame := CURRENT.get(), Turn):  # Before the submit joins its write.
                raise turn_error(frame, f"{target}.{method}")
            if self._key is None and isinstance(frame, Branch):
                return await marked(entity_id, *args, **kwargs)
            check_may_await_run()
            key = self._key and _run_key(target, self._key)
            return await (await marked.options(key=key).submit(entity_id, *args, **kwargs)).result()
        signature, key = self._spec.methods[method], self._key
        arguments = signature.encode((None, *args), kwargs, self._caller.config.payload_bytes_max)

        def make(operation: str, is_keyed: bool) -> CallEntity:
            has_key = key is not None
            return CallEntity(
                target, key or operation, is_keyed or has_key, method, arguments, has_key
            )

        name, digest = f"{target}.{method}", digest_of(arguments, key)
        decode = functools.partial(decode_result, signature.result.decode, name)
        return (await self._caller.request(StepKind.TURN, name, digest, make, decode))[0]


class _Reference:
    """Stands in for an entity. Its methods send their calls to the entity's owner."""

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
        return functools.partial(self._call, self.id, method)


def _run_key(entity: str, key: str) -> str:
    """Return the key for the run of a keyed call. Each entity has its own keys."""
    joined = f"{digest_of(entity):016x}/{key}"
    return joined if len(joined) <= NAME_LENGTH_MAX else f"{joined[:64]}{digest_of(key):016x}"
