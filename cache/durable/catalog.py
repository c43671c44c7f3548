"""The tasks, schedules and entity classes that an application has declared."""

from __future__ import annotations

import copy
import inspect
import socket
import sys
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from random import Random
from typing import Any, Final

import msgspec

from cache.database.config import BACKOFF_MAX, AppConfig
from cache.database.jobs.cron import Schedule
from cache.database.jobs.declarations import Declaration
from cache.database.jobs.placement import Workers
from cache.database.jobs.requests import Submit
from cache.database.jobs.rows import (
    DEFAULT_QUEUE,
    NO_EXTRAS,
    Extras,
    Lane,
    Offer,
    ScheduleRecord,
    Terms,
    scope_of,
)
from cache.database.jobs.values import (
    PLAIN,
    ArgumentCodec,
    Failure,
    Signature,
    check_size,
    digest_of,
)
from cache.durable.context import Carried
from cache.durable.sources import application_digest
from cache.durable.tenants import tenant_of
from cache.errors import CodecError
from cache.runtime.retries import Backoff
from cache.values.codec import decode_value, encode_value, without_shape
from cache.values.fidelity import renaming
from cache.values.shapes import UnknownFields

# Any: the application's functions and values, in this whole module.


DECLARED: Final = ""
"""The item of an entity's state that lists its annotated attributes. A method may assign others."""

_STATES: Final = msgspec.msgpack.Decoder(dict[str, bytes])


def backoff(first: float, failures: int, rng: Random) -> float:
    """Return the seconds before a retry: `first`, doubled for each further failure, plus up to a quarter."""
    longest = max(first, BACKOFF_MAX / 1.25)
    return Backoff(first=first, longest=longest).pause(failures) * rng.uniform(1.0, 1.25)


def source_digest(function: Callable[..., Any]) -> int:
    """Return a hash of a function's source; 0 if that is unavailable."""
    with suppress(Exception):  # The file may have changed since its import, and may not parse.
        return digest_of(inspect.getsource(function))
    return 0


@dataclass(frozen=True, kw_only=True)
class TaskSpec:
    """A function, with the options of `App.task`."""

    name: str
    function: Callable[..., Any]
    code: int
    """The `source_digest` at the declaration, because a deploy may replace the file later."""
    retries: int
    backoff: float
    timeout: float | None
    version: int
    queue: str | None
    retry_on: tuple[type[Exception], ...] = (Exception,)
    on: Workers | None = None
    priority: int = 0
    origin: str = ""
    """The function's module, unless it has a `name=`. Two tasks with one name and two origins clash."""
    rate: tuple[int, float] | None = None
    has_own_queue: bool = False
    """Whether it names no queue. It may still have one of its own name, for its `concurrency`."""
    per: str | None = None
    deadline: float | None = None
    is_handler: bool = False
    is_scheduled: bool = False
    concurrency: dict[str, int] = field(default_factory=dict)
    """The limits of all queues of its app."""

    @property
    def is_limited(self) -> bool:
        """Whether a call as a step must be a run of its own, which waits for its worker or its turn."""
        limits = self.on, self.rate, self.deadline
        return limits != (None, None, None) or self.queue in self.concurrency

    def with_changes(self, **fields: object) -> TaskSpec:
        """Return a copy with those of these fields that are not None. It shares the `signature`."""
        _ = self.signature
        other = copy.copy(self)
        vars(other).update({name: value for name, value in fields.items() if value is not None})
        return other

    def for_run(self, extras: Extras) -> TaskSpec:
        """Return this with the options of one run."""
        if extras.retries is None and extras.timeout is None:
            return self
        return self.with_changes(retries=extras.retries, timeout=extras.timeout)

    def tenant(self, arguments: bytes) -> str | None:
        """Return the tenant of a call if the task has `per`, or raise `ConfigError`."""
        return None if self.per is None else tenant_of(self.per, self.signature, arguments)

    def declaration(self) -> Declaration:
        """Return all that a process without this code needs for a submit."""
        parameters = [
            (one.name, int(one.kind), one.default is not one.empty)
            for one in inspect.signature(self.function).parameters.values()
        ]
        limit, is_placed = self.concurrency.get(self.queue or ""), self.on is not None
        own = (self.version, self.origin, self.queue, limit, self.per, self.deadline, is_placed)
        return Declaration(parameters, *own)

    def submit(
        self,
        run_id: str,
        arguments: bytes,
        *,
        is_keyed: bool,
        is_child: bool = False,
        priority: int | None = None,
        on: Workers | None = None,
    ) -> Submit:
        """Return the operation that adds a run of this task."""
        queue = self.queue
        if self.is_scheduled and run_id.startswith(f"{self.name}::"):
            queue = self.name  # Its ticks take turns.
        tenant = self.tenant(arguments)
        own = (self.name, self.version, self.origin, queue, priority, on, is_child)
        lane = Lane(*own, is_mixed=tenant is not None).encode()
        extras = NO_EXTRAS if self.deadline is None else Extras(deadline=self.deadline)
        scope = scope_of(queue, tenant)
        return Submit(run_id, self.name, scope, lane, arguments, is_keyed, extras=extras)

    @cached_property
    def signature(self) -> Signature:
        """Encodes the arguments and the result."""
        return Signature(self.function, self.name)

    @cached_property
    def is_async(self) -> bool:
        """Whether the function runs on the event loop. Otherwise it runs in a thread."""
        return any(map(inspect.iscoroutinefunction, (self.function, type(self.function).__call__)))

    def may_retry(self, failure: Failure) -> bool:
        """Return whether the task has further attempts for this kind of exception."""
        return not failure.is_final and any(map(failure.is_instance, self.retry_on))

    def pause_after(self, failures: int, rng: Random) -> float | None:
        """Return the seconds before the attempt that follows so many failed ones, if there is one."""
        return backoff(self.backoff, failures, rng) if failures <= self.retries else None

    def timeout_error(self) -> TimeoutError:
        """Return the error of an attempt that took too long."""
        return TimeoutError(f"{self.name} took over timeout={self.timeout:g} s")

    def cancelled_error(self) -> RuntimeError:
        """Return the error of an attempt that the library did not cancel itself."""
        return RuntimeError(f"other code cancelled the asyncio task of {self.name}")


class EntitySpec:
    """Builds the instances of an entity class from their stored state, and encodes that state."""

    def __init__(self, kind: type, name: str) -> None:
        self.kind, self.name = kind, name
        self.methods = {
            name: Signature(method, f"{kind.__name__}.{name}")
            for name, method in inspect.getmembers(kind, inspect.iscoroutinefunction)
            if not name.startswith("_")
        }

    @cached_property
    def _codecs(self) -> dict[str, ArgumentCodec]:
        return {
            name: ArgumentCodec.of(
                annotation,
                getattr(sys.modules.get(base.__module__), "__dict__", {}),
                f"{self.kind.__name__}.{name}",
            )
            for base in reversed(self.kind.__mro__)
            for name, annotation in inspect.get_annotations(base).items()
            if name != "id" and "ClassVar" not in str(annotation)
        }

    @cached_property
    def _defaults(self) -> dict[str, Any]:
        """The class attributes that each instance gets a copy of, so that none changes a shared one.

        As in a dataclass, a value without a hash counts as mutable.
        """
        return {
            name: value
            for name, value in inspect.getmembers(self.kind)
            if name in self._codecs
            or not (isinstance(value, Hashable) or name.startswith("__") or name.isupper())
        }

    def build(self, entity_id: str, state: bytes | None, unknown: UnknownFields) -> Any:
        """Return an instance with the stored state. Attributes that it lacks have their defaults.

        Raises:
            CodecError: the class cannot give back the state that was written.
        """
        entity: Any = object.__new__(self.kind)
        entity.id = entity_id
        stored, declared = _read_state(state)
        values = vars(entity)
        defaulted = [name for name in self._defaults if name not in stored]
        lost = [one for one in declared if one not in self._codecs and not hasattr(self.kind, one)]
        if problem := renaming(lost, defaulted):
            raise CodecError(
                f"{problem}; declare {min(lost)} again, and move its value in a method"
            )
        for name in defaulted:
            values[name] = copy.deepcopy(self._defaults[name])
        for name, encoded in stored.items():
            values[name] = self._codecs.get(name, PLAIN).decode(encoded, unknown)
        return entity

    def state(
        self, entity: object, before: bytes | None, unknown: UnknownFields, limit: int
    ) -> bytes:
        """Encode all attributes of an instance that was built from `before`, or raise `CodecError`."""
        owner, (stored, declared) = self.kind.__name__, _read_state(before)
        attributes = {}
        for name, value in vars(entity).items():
            codec = self._codecs.get(name, PLAIN)
            encoded = codec.encode(value, f"{owner}.{name}", limit, unknown)
            # Code that lacks the attribute's class must keep its shape.
            is_kept = not codec.has_type and _is_data_of(encoded, stored.get(name))
            attributes[name] = stored[name] if is_kept else encoded
        declared = sorted(name for name in attributes if name in self._codecs or name in declared)
        encoded = msgspec.msgpack.encode(
            attributes | {DECLARED: encode_value(declared)}, order="sorted"
        )
        check_size(encoded, f"the state of {owner}", limit)
        return encoded


def _read_state(state: bytes | None) -> tuple[dict[str, bytes], Any]:
    """Return the encoded attributes of an entity, and the names of those that a class has declared."""
    stored = {} if state is None else _STATES.decode(state)
    declared = stored.pop(DECLARED, None)
    return stored, () if declared is None else decode_value(declared)


def _is_data_of(encoded: bytes, stored: bytes | None) -> bool:
    """Return whether `stored` is the value `encoded` with a shape."""
    if stored is None or without_shape(stored) == stored:
        return False
    return encoded == encode_value(decode_value(stored))


@dataclass(slots=True)
class Catalog:
    """The declarations of one application, by name."""

    tasks: dict[str, TaskSpec] = field(default_factory=dict)
    concurrency: dict[str, int] = field(default_factory=dict)
    """The limits of queues."""
    schedules: dict[str, Schedule] = field(default_factory=dict)
    singletons: dict[str, TaskSpec] = field(default_factory=dict)
    entities: dict[str, EntitySpec] = field(default_factory=dict)
    carried: Carried = field(default_factory=Carried)

    @property
    def code(self) -> int:
        """A hash of the application's source."""
        modules = (str(getattr(one.function, "__module__", "")) for one in self.tasks.values())
        own = sorted((one.name, one.code, one.version) for one in self.tasks.values())
        return digest_of(
            own, application_digest(frozenset(one.partition(".")[0] for one in modules))
        )

    def offer(self, config: AppConfig) -> Offer:
        """Return the description of a worker with these declarations."""
        tasks = {
            name: Terms(
                one.version,
                one.origin,
                not one.is_async,
                one.priority,
                one.on,
                one.rate,
                name in self.schedules,
                one.code,
                one.has_own_queue,
                one.is_handler,
            )
            for name, one in self.tasks.items()
        }
        limits = dict.fromkeys(self.schedules, 1) | self.concurrency
        name, resources = config.worker_name or socket.gethostname(), dict(config.resources)
        return Offer(
            name,
            tuple(config.tags),
            resources,
            config.weight,
            tasks,
            limits,
            tuple(self.singletons if DEFAULT_QUEUE in (config.queues or [DEFAULT_QUEUE]) else ()),
            queues=tuple(config.queues),
        )

    def queues(self) -> set[str]:
        """Return the queues that its tasks name."""
        named = (one.queue for one in self.tasks.values() if not one.has_own_queue)
        return {DEFAULT_QUEUE, *filter(None, named)}

    def declarations(self) -> dict[str, Declaration]:
        """Return those of the tasks that a process may submit by name."""
        return {name: one.declaration() for name, one in self.tasks.items() if not one.is_handler}

    def schedule_records(self) -> list[ScheduleRecord]:
        """Return the schedules that the code declares."""
        return [
            ScheduleRecord(name, name, one.when, one.zone.key, 0.0)
            for name, one in self.schedules.items()
        ]
