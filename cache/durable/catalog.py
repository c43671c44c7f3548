"""The tasks, schedules and entity classes that an application has declared."""

from __future__ import annotations

import copy
import inspect
import sys
from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from random import Random
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec
from cronsim import CronSim

from cache.durable.placement import Workers
from cache.durable.values import PLAIN, Codec, Signature, UnknownFields, check_size, digest_of
from cache.retries import Backoff

# Any: the application's functions and values, in this whole module.

BACKOFF_MAX: Final = 300.0
"""Seconds of the longest pause before a retry, unless the first pause is longer."""

_STATES: Final = msgspec.msgpack.Decoder(dict[str, bytes])


@dataclass(frozen=True, slots=True)
class Tick:
    """The argument of a task that `App.cron` schedules."""

    at: datetime
    """The scheduled time, in the schedule's time zone."""
    missed: int = 0
    """Number of earlier ticks that this one replaces, because no worker ran or the task was still busy.
    The count stops at 100,000.
    """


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
    on: Workers | None = None
    priority: int = 0

    @cached_property
    def signature(self) -> Signature:
        """Encodes the arguments and the result."""
        return Signature(self.function, self.name)

    @cached_property
    def is_async(self) -> bool:
        """Whether the function runs on the event loop. Otherwise it runs in a thread."""
        return any(map(inspect.iscoroutinefunction, (self.function, type(self.function).__call__)))

    def timeout_error(self) -> TimeoutError:
        """Return the error of an attempt that took too long."""
        return TimeoutError(f"{self.name} took over timeout={self.timeout:g} s")

    def cancelled_error(self) -> RuntimeError:
        """Return the error of an attempt that the library did not cancel itself."""
        return RuntimeError(f"other code cancelled the asyncio task of {self.name}")


@dataclass(frozen=True, slots=True)
class Schedule:
    """A cron expression in a time zone."""

    when: str
    zone: ZoneInfo

    def after(self, instant: float) -> Iterator[datetime]:
        """Yield the ticks after a wall time. A fixed time ticks once on a day that skips or repeats it."""
        start = datetime.fromtimestamp(instant - 60, self.zone)
        seconds = sorted(CronSim(self.when, start).seconds)
        # cronsim applies that rule only to five fields, and may begin in the past in a repeated hour.
        for minute in CronSim(" ".join(self.when.split()[-5:]), start):
            ticks = (minute.replace(second=second) for second in seconds)
            yield from (tick for tick in ticks if tick.timestamp() > instant)

    def latest(self, tick: datetime, instant: float) -> datetime:
        """Return the last tick up to a wall time, in logarithmic time. `tick` is any tick up to that time."""
        starts = range(int(tick.timestamp()) - 1, int(instant))
        count = bisect_right(starts, instant, key=lambda one: next(self.after(one)).timestamp())
        return next(self.after(starts[count - 1]))


class EntitySpec:
    """Builds the instances of an entity class from their stored state, and encodes that state."""

    def __init__(self, kind: type) -> None:
        self.kind = kind
        self.methods = {
            name: Signature(method, f"{kind.__name__}.{name}")
            for name, method in inspect.getmembers(kind, inspect.iscoroutinefunction)
            if not name.startswith("_")
        }

    @cached_property
    def _codecs(self) -> dict[str, Codec]:
        return {
            name: Codec.of(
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
        """Return an instance with the stored state. Attributes that it lacks have their defaults."""
        entity: Any = object.__new__(self.kind)
        entity.id = entity_id
        stored = {} if state is None else _STATES.decode(state)
        values = vars(entity)
        for name, value in self._defaults.items():
            if name not in stored:
                values[name] = copy.deepcopy(value)
        for name, encoded in stored.items():
            values[name] = self._codecs.get(name, PLAIN).load(encoded, unknown)
        return entity

    def state(
        self, entity: object, before: bytes | None, unknown: UnknownFields, limit: int
    ) -> bytes:
        """Encode all attributes of an instance that was built from `before`, or raise `CodecError`."""
        owner, stored = self.kind.__name__, {} if before is None else _STATES.decode(before)
        attributes = {
            name: self._codecs.get(name, PLAIN).update(
                stored.get(name), value, unknown, f"{owner}.{name}", limit
            )
            for name, value in vars(entity).items()
        }
        encoded = msgspec.msgpack.encode(attributes, order="sorted")
        check_size(encoded, f"the state of {owner}", limit)
        return encoded


@dataclass(slots=True)
class Catalog:
    """The declarations of one application, by name."""

    tasks: dict[str, TaskSpec] = field(default_factory=dict)
    concurrency: dict[str, int] = field(default_factory=dict)
    """The limits of queues."""
    schedules: dict[str, Schedule] = field(default_factory=dict)
    singletons: dict[str, TaskSpec] = field(default_factory=dict)
    entities: dict[str, EntitySpec] = field(default_factory=dict)
