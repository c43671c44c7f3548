"""The records of a shard in release 0.1. Pure.

A key is one byte for the kind, a name, and for a part a NUL and the part's name. Values are MessagePack.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NoReturn

import msgspec
from xxhash import xxh3_64_intdigest

from cache.database.jobs.placement import Workers
from cache.database.jobs.rows import Attempt, RunState, StepKind, Why
from cache.database.jobs.values import Failure
from cache.errors import CorruptStorageError

SHARD_COUNT: Final = 256

OnDamage = Callable[[str, str], None]
"""Receives a file or a record, and its damage. If it returns, the reader continues without that part."""


def raise_damage(what: str, damage: str) -> NoReturn:
    """Raise the error for a damaged part."""
    raise CorruptStorageError(
        f"{what} is damaged: {damage}. Restore it from a backup. On one host, `cache runs salvage` continues"
        " without the damaged part",
        what,
    )


def shard_of(name: str) -> int:
    """Return the shard of an id. Only the part before the first "::" counts."""
    return xxh3_64_intdigest(name.partition("::")[0].rstrip(":").encode()) % SHARD_COUNT


class OldRun(msgspec.Struct, array_like=True, gc=False):
    """A run, without its arguments, steps and signals."""

    id: str
    task: str
    version: int
    digest: int
    queue: str | None
    is_keyed: bool
    submitted: float
    sequence: int
    """Orders the runs of a shard by their submission."""
    due: float
    """It continues at this instant: at once if that is 0, and only on a signal if it is infinite."""
    state: RunState = RunState.WAITING
    why: Why = Why.QUEUE
    signals: tuple[str, ...] = ()
    difference: str = ""
    failures: int = 0
    crashes: int = 0
    generation: int = 0
    member: str = ""
    result: bytes = b""
    failure: Failure | None = None
    code: int = 0
    ended: float | None = None
    needs_cleanup: bool = False
    on: Workers | None = None
    priority: int | None = None
    call_id: str = ""
    may_hide_timeout: bool = False
    """Whether `due` may be too late, so that it has to be replayed at once."""


class OldStep(msgspec.Struct, array_like=True):
    """A step. It begins like a `StepRecord`."""

    kind: StepKind
    name: str
    digest: int
    result: bytes | None = None
    failure: Failure | None = None
    until: float | None = None
    failures: int = 0
    attempts: tuple[Attempt, ...] = ()
    run: str = ""
    is_followed: bool = False
    is_abandoned: bool = False
    """Whether the workflow has decided to cancel `run`. A replay then needs another run."""

    @property
    def has_ended(self) -> bool:
        """Whether the step has an outcome."""
        return self.result is not None or self.failure is not None


class OldSignal(msgspec.Struct, array_like=True, gc=False):
    """A signal that its run has not received yet."""

    name: str
    value: bytes
    arrived: float = 0.0


class OldReply(msgspec.Struct, array_like=True, gc=False):
    """The result of a call of an entity, or of a run if `digest` is 0."""

    digest: int
    value: bytes
    expires: float
    is_keyed: bool


class OldSchedule(msgspec.Struct, array_like=True, gc=False):
    """The progress of the schedule of a task."""

    when: str
    zone: str
    last: float
    run: str = ""
    missed: int = 0
    is_declared: bool = True


class OldSingleton(msgspec.Struct, array_like=True, gc=False):
    """The latest start of a singleton."""

    member: str
    since: float
    error: str | None


class ShardRecords:
    """The decoded records of all shards, by name and part."""

    def __init__(
        self, shards: Iterable[Mapping[bytes, bytes]], on_damage: OnDamage = raise_damage
    ) -> None:
        self.runs: dict[str, OldRun] = {}
        self.arguments: dict[str, bytes] = {}
        self.steps: dict[str, dict[str, OldStep]] = defaultdict(dict)
        self.signals: dict[str, dict[int, OldSignal]] = defaultdict(dict)
        self.entities: dict[str, bytes] = {}
        self.replies: dict[tuple[str, str], OldReply] = {}
        self.schedules: dict[str, OldSchedule] = {}
        self.singletons: dict[str, OldSingleton] = {}
        for shard in shards:
            for key, value in shard.items():
                try:
                    self._add(key, value)
                except (msgspec.DecodeError, ValueError) as error:
                    on_damage(f"the record {key!r}", str(error))

    def _add(self, key: bytes, value: bytes) -> None:
        decode = msgspec.msgpack.decode
        name, _, part = key[1:].decode().partition("\0")
        match key[:1]:
            case b"r":
                self.runs[name] = decode(value, type=OldRun)
            case b"a":
                self.arguments[name] = value
            case b"s":
                self.steps[name][part] = decode(value, type=OldStep)
            case b"g":
                self.signals[name][int(part)] = decode(value, type=OldSignal)
            case b"e":
                self.entities[name] = value
            case b"c" if not part.startswith(
                "\0"
            ):  # The others fenced workers, which have all ended.
                self.replies[name, part] = decode(value, type=OldReply)
            case b"t":
                self.schedules[name] = decode(value, type=OldSchedule)
            case b"o":
                self.singletons[name] = decode(value, type=OldSingleton)
            case _:
                pass
