"""The records that a shard stores, and their keys. Pure.

A key is one byte for the kind, a name, and for parts of a run a NUL and the part's name. Values are
MessagePack arrays, to which a later version may append fields with defaults. Instants are wall time.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import Final

import msgspec

from cache.durable.errors import UnreadableRecordError
from cache.durable.placement import Workers
from cache.durable.values import Failure

RUN: Final = b"r"
ARGUMENTS: Final = b"a"
STEP: Final = b"s"
SIGNAL: Final = b"g"
ENTITY: Final = b"e"
REPLY: Final = b"c"
SCHEDULE: Final = b"t"
SINGLETON: Final = b"o"


def key_of(kind: bytes, name: str, part: object = None) -> bytes:
    """Return the key of a record."""
    return kind + (name if part is None else f"{name}\0{part}").encode()


class RunState(StrEnum):
    """The state of a run."""

    WAITING = auto()
    RUNNING = auto()
    CHANGED = auto()
    """The code no longer matches the recorded steps. The run waits for code that does."""
    DONE = auto()
    FAILED = auto()
    CANCELLED = auto()

    @property
    def has_ended(self) -> bool:
        """Whether the run has an outcome."""
        return self in (RunState.DONE, RunState.FAILED, RunState.CANCELLED)


class Why(StrEnum):
    """The reason for which a run waits."""

    QUEUE = auto()
    """It is due, and a limit on concurrency holds it back."""
    DELAY = auto()
    SLEEP = auto()
    SIGNAL = auto()
    RETRY = auto()
    RUN = auto()
    """It waits for the result of another run."""
    CODE = auto()
    """Its worker does not know the task, or only an earlier version of it."""
    WORKER = auto()
    """It is due, and no worker that `on=` selects has a free slot, or its queue has none."""


class RunRecord(msgspec.Struct, array_like=True):
    """One recorded call of a task. Its arguments, steps and signals are separate records."""

    id: str
    task: str
    version: int
    digest: int
    """Hash of the task's name and the submitted arguments."""
    queue: str | None
    is_keyed: bool
    submitted: float
    sequence: int
    """Orders the runs of a shard by their submission."""
    due: float
    """The run continues at this instant: at once if it is 0, and only on a signal if it is infinite."""
    state: RunState = RunState.WAITING
    why: Why = Why.QUEUE
    """The reason for its wait. While it is running, `WORKER` means that `member` is not its owner."""
    signals: tuple[str, ...] = ()
    """Names of the signals for which it waits."""
    difference: str = ""
    """Describes how the code has changed."""
    failures: int = 0
    crashes: int = 0
    """Deaths of its workers since it last made progress. A cancelled run counts its replays here."""
    generation: int = 0
    """Number of times that it has called `restart`."""
    member: str = ""
    """The member that executed it last."""
    result: bytes = b""
    failure: Failure | None = None
    """The exception of the last failed attempt."""
    code: int = 0
    """Hash of the task's source at that attempt."""
    ended: float | None = None
    needs_cleanup: bool = False
    """Whether it was cancelled, and a new owner has to replay it so that its body can clean up."""
    on: Workers | None = None
    """The workers that `Task.options` selected for this run. With None, the task's own `on=` applies."""
    priority: int | None = None
    """The priority that `Task.options` gave this run. With None, the task's own priority applies."""
    call_id: str = ""
    """The `call_id()` of the step whose work this run does. Other runs use their own id."""
    may_hide_timeout: bool = False
    """Whether its body has waited inside an unknown context manager. A new owner then replays it at once."""
    has_lost_worker: bool = False
    """Whether a worker has died or hung in it since its last `restart`. That worker may still make a step."""


class StepKind(StrEnum):
    """The kinds of steps."""

    CALL = auto()
    TURN = auto()
    SLEEP = auto()
    SIGNAL = auto()
    GATHER = auto()


class Attempt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One try of a step, for its timeline."""

    started: float
    ended: float
    member: str
    error: str | None


class StepRecord(msgspec.Struct, array_like=True):
    """One step of a run. Its place is "2" for the second step, and "2/1" for the first step inside that.

    The branches of a `gather` at "4" have the steps "4/0/1", "4/1/1" and so on.
    """

    kind: StepKind
    name: str
    digest: int
    """Hash of the arguments."""
    result: bytes | None = None
    failure: Failure | None = None
    until: float | None = None
    """The end of its sleep, of its wait for a signal, or of its pause before a retry."""
    failures: int = 0
    attempts: tuple[Attempt, ...] = ()
    run: str = ""
    """The id of the run that does the step's work, if its task had `on=` when the step began."""
    is_followed: bool = False
    """Whether its branch has begun a later step. Set only if this step, or one of its branches, failed."""
    is_abandoned: bool = False
    """Whether the workflow has decided to cancel `run`. A replay then needs another run."""

    @property
    def has_ended(self) -> bool:
        """Whether the step has an outcome."""
        return self.result is not None or self.failure is not None


class SignalRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A signal that its run has not received yet."""

    name: str
    value: bytes
    arrived: float = 0.0
    """The instant at which the run's owner stored it."""


class ReplyRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a call, for its retries, or the fence of a step."""

    digest: int
    value: bytes
    expires: float
    is_keyed: bool
    token: int = 0
    """In a fence, the token of the latest worker that has sent the step."""


class ScheduleRecord(msgspec.Struct, frozen=True, array_like=True):
    """The progress of a cron schedule."""

    when: str
    zone: str
    last: float
    """All ticks up to this instant are accounted for."""
    run: str = ""
    """Id of the latest tick's run."""
    missed: int = 0
    """Number of ticks that the latest one replaced."""
    is_declared: bool = True
    """Whether the code of its latest worker has it. If not, `last` stays for a rollback."""


class SingletonRecord(msgspec.Struct, frozen=True, array_like=True):
    """The latest start of a singleton."""

    member: str
    since: float
    error: str | None
    """The exception that ended its previous call."""


@dataclass(slots=True)
class RunParts:
    """All records of one run."""

    record: RunRecord
    arguments: bytes = b""
    steps: dict[str, StepRecord] = field(default_factory=dict)
    signals: dict[int, SignalRecord] = field(default_factory=dict)
    """Unread signals, by their order of arrival."""


@dataclass(slots=True)
class ShardRecords:
    """The decoded records of a shard."""

    runs: dict[str, RunParts] = field(default_factory=dict)
    entities: dict[str, bytes] = field(default_factory=dict)
    replies: dict[bytes, ReplyRecord] = field(default_factory=dict)
    schedules: dict[str, ScheduleRecord] = field(default_factory=dict)
    singletons: dict[str, SingletonRecord] = field(default_factory=dict)
    unreadable: list[str] = field(default_factory=list)

    def add(self, item: tuple[bytes, bytes]) -> None:
        """Decode a key and its value. Unknown kinds are skipped, and so are parts of a missing run."""
        try:
            self._add(*item)
        except (msgspec.DecodeError, ValueError) as error:
            raise UnreadableRecordError(
                f"the record with the key {item[0]!r} cannot be decoded ({error}); run the version that"
                " wrote it, or restore the record"
            ) from error

    def _add(self, key: bytes, value: bytes) -> None:
        decode = msgspec.msgpack.decode
        if (kind := key[:1]) == RUN:
            self.runs[key[1:].decode()] = RunParts(_RUNS.decode(value))
            return
        name, _, part = key[1:].decode().partition("\0")
        run = self.runs.get(name)
        if kind == ARGUMENTS and run is not None:
            run.arguments = value
        elif kind == STEP and run is not None:
            run.steps[part] = _STEPS.decode(value)
        elif kind == SIGNAL and run is not None:
            run.signals[int(part)] = decode(value, type=SignalRecord)
        elif kind == ENTITY:
            self.entities[name] = value
        elif kind == REPLY:
            self.replies[key] = _REPLIES.decode(value)
        elif kind == SCHEDULE:
            self.schedules[name] = decode(value, type=ScheduleRecord)
        elif kind == SINGLETON:
            self.singletons[name] = decode(value, type=SingletonRecord)


_RUNS: Final = msgspec.msgpack.Decoder(RunRecord)
_STEPS: Final = msgspec.msgpack.Decoder(StepRecord)
_REPLIES: Final = msgspec.msgpack.Decoder(ReplyRecord)


def runs_first(stored: Mapping[bytes, bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records of a shard in the order that `ShardRecords.add` needs."""
    yield from (item for item in stored.items() if item[0].startswith(RUN))
    yield from (item for item in stored.items() if not item[0].startswith(RUN))


def decode_shard(stored: Mapping[bytes, bytes]) -> ShardRecords:
    """Decode all records of a shard for a report. Those that cannot be decoded go to `unreadable`."""
    found = ShardRecords()
    for item in runs_first(stored):
        try:
            found.add(item)
        except UnreadableRecordError as error:
            found.unreadable.append(str(error))
    return found


def steps_to_repeat(steps: Mapping[str, StepRecord], prefix: str) -> list[str]:
    """Return the places of the steps below `prefix` that a new attempt runs again.

    Those are the failed or unfinished steps at the end of each branch. A failure that later steps follow
    stays, because the body has handled it: those steps may have undone the earlier ones.
    """
    inside = [place.removeprefix(prefix) for place in steps if place.startswith(prefix)]
    if not inside:
        return []
    last = f"{prefix}{max(int(rest.partition('/')[0]) for rest in inside)}"
    step = steps.get(last)
    if step is not None and step.is_followed:
        return []
    if step is not None and step.kind is StepKind.GATHER:
        branches: dict[str, dict[str, StepRecord]] = {}
        for place in (one for one in steps if one.startswith(f"{last}/")):
            number = place.removeprefix(f"{last}/").partition("/")[0]
            branches.setdefault(f"{last}/{number}/", {})[place] = steps[place]
        return [one for start, own in branches.items() for one in steps_to_repeat(own, start)]
    if step is not None and step.result is not None:
        return []
    # An unfinished sleep or wait keeps its end.
    is_repeated = step is not None and (step.has_ended or step.kind is StepKind.CALL)
    return [last] * is_repeated + steps_to_repeat(steps, f"{last}/")
