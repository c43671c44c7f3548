"""The rows of the tables, and the structs in their blobs. A later format may append fields with defaults."""

from __future__ import annotations

from enum import IntEnum, StrEnum, auto
from functools import lru_cache
from typing import Final

import msgspec

from cache.database.jobs.placement import Workers
from cache.database.jobs.values import Failure
from cache.errors import MovedError, RunCancelledError, TaskFailedError

DEFAULT_QUEUE: Final = "default"
"""The name by which a worker selects the tasks without a queue."""

CLEANUP_OFFSET: Final = 1_000_000
"""A cancelled branch numbers its further steps after this one. Their ids must not depend on the place of
the cancellation, because a replay is cancelled only when it reaches a step without an outcome.
"""

ATTEMPTS_KEPT: Final = 10
"""Number of attempts that the record of a step or a run shows."""

ENDING: Final = "\n"
"""Begins the name of mail that has an `RunEnding`. The name of a signal is printable."""

IN_HANDLER: Final = "cache.on_failure"
"""The context variable of a handler of failures, and of all that it submits. Those raise no alert."""

FREED: Final = "~cancelled-"
"""Follows the key in the id of a cancelled run, once a new run has taken that key."""


class RunState(StrEnum):
    """The state of a run."""

    WAITING = auto()
    RUNNING = auto()
    CHANGED = auto()
    """The code no longer matches the recorded steps. The run waits for code that does."""
    DONE = auto()
    FAILED = auto()
    """Its last attempt failed, or the clean-up after its cancellation did."""
    CANCELLED = auto()

    @property
    def has_ended(self) -> bool:
        """Whether the run has an outcome."""
        return self in (RunState.DONE, RunState.FAILED, RunState.CANCELLED)


class Why(StrEnum):
    """The reason for which a run waits."""

    QUEUE = auto()
    """It is due, and waits for a slot, or for its `concurrency` or `rate`."""
    DELAY = auto()
    SLEEP = auto()
    SIGNAL = auto()
    RETRY = auto()
    RUN = auto()
    """It waits for the result of another run."""
    CODE = auto()
    """No worker knows the task, or only an earlier version of it."""
    WORKER = auto()
    """It is due, and no worker that `on=` selects has a free slot, or none serves its queue."""


class Activity(IntEnum):
    """The use that a run in a worker's memory makes of its queue."""

    NONE = 0
    EXECUTES = 1
    RESUMES = 2
    """Its wait has ended. It gets the next free place, before any run that has not begun."""


class Retention(IntEnum):
    """The setting that says when a run is removed."""

    ALWAYS = 0
    FINISHED = 1
    KEYED = 2
    FAILED = 3


class Lane(msgspec.Struct, frozen=True, omit_defaults=True):
    """All that decides which worker may take a run. Passing a lane of any length is one step."""

    task: str
    version: int = 1
    origin: str = ""
    """The module of the submitter's function, unless the task has a `name=`."""
    queue: str | None = None
    priority: int | None = None
    """That of `Task.options`. With None, the task's own applies."""
    on: Workers | None = None
    """That of `Task.options`. With None, the task's own applies."""
    is_child: bool = False
    """Whether a workflow has submitted it. Those have slots of their own, because the workflow may wait."""
    is_suspect: bool = False
    """Whether one more crash fails it. Those execute one at a time, so that a crash fails only one."""
    is_doubted: bool = False
    """Whether its process has crashed beside other runs. `cache worker` repeats those one after another."""
    is_resumed: bool = False
    """Whether it continues an attempt that has waited. That is no start, for a `rate`."""
    unfit: tuple[str, ...] = ()
    """The workers whose code does not match its steps."""
    is_mixed: bool = False
    """Whether its runs have limits for each tenant, and belong to any tenants."""
    tenant: str | None = None
    """A run moves from a mixed lane to that of its tenant when it meets a limit, and so lets others pass."""

    @property
    def group(self) -> str:
        """The name under which its runs get their share of a worker."""
        return self.queue or self.task

    def encode(self) -> str:
        """Return the text of the column `lane`."""
        return msgspec.json.encode(self).decode()


@lru_cache(maxsize=32_768)
def lane_of(text: str) -> Lane:
    """Undo `Lane.encode`."""
    return msgspec.json.decode(text, type=Lane)


def scope_of(name: str | None, tenant: str | None) -> str | None:
    """Return the name under which the runs of a queue or a task count toward a limit."""
    return name if tenant is None else f"{name or ''}\n{tenant}"


class Reported(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The arguments of a run's latest call of `progress`."""

    done: float
    total: float | None = None
    text: str = ""


class Extras(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parts of a submit that most runs lack."""

    retries: int | None = None
    timeout: float | None = None
    """These two replace the task's own."""
    deadline: float | None = None
    """Seconds from its first due time, or from `Run.retry`, within which it must end."""
    expires: float | None = None
    """Seconds from its submit within which it must start."""
    unique: str = ""
    """A hash of the key under which it takes the place of later submits until it starts."""
    context: dict[str, bytes] = {}
    trace: dict[str, str] = {}
    """The submitter's context variables, and the headers of its trace."""


NO_EXTRAS: Final = Extras()


class FailedAttempt(msgspec.Struct, frozen=True, array_like=True):
    """A failed attempt of a run."""

    started: float
    ended: float
    member: str
    failure: Failure


class Details(msgspec.Struct, omit_defaults=True):
    """The fields of a run that no query uses."""

    digest: int
    """Hash of the task's name and the submitted arguments."""
    is_keyed: bool = False
    call_id: str = ""
    """The `call_id()` of the step whose work this run does. Other runs use their own id."""
    why: Why = Why.QUEUE
    until: float | None = None
    """The instant at which its wait ends by itself."""
    signals: tuple[str, ...] = ()
    """Names of the signals for which it waits."""
    failures: int = 0
    failure: Failure | None = None
    """The exception of the last failed attempt."""
    code: int = 0
    """Hash of the task's source at that attempt."""
    difference: str = ""
    """Describes how the code has changed."""
    crashes: int = 0
    """Deaths of its workers since it last made progress."""
    generation: int = 0
    """Number of times that it has called `restart`, or that its id has passed to another call."""
    member: str = ""
    """The worker that executed it last."""
    starts: tuple[tuple[float, str], ...] = ()
    """The instant and the worker of its first claim, and of the latest ones."""
    is_cancelled: bool = False
    has_steps: bool = False
    """Whether it has rows in `steps` or `awaits`."""
    is_awaited: bool = False
    """Whether it is the target of a row in `awaits`."""
    progress: Reported | None = None
    step: str = ""
    """The name of the step that it is making."""
    deadlines: dict[str, float] = {}
    """The ends of the timeouts that were open when it left memory, by the place of their step."""
    size: int = 0
    """Its share of the number `history_bytes`."""
    extras: Extras = NO_EXTRAS
    nonce: int = 0
    """That of its `Submit`."""
    start_by: float | None = None
    end_by: float | None = None
    """The instants of its `expires` and its `deadline`."""
    has_expired: bool = False
    failed: tuple[FailedAttempt, ...] = ()
    """Its latest failed attempts."""
    arguments_size: int = 0
    """The bytes that precede the result in the payload of a run that is done."""
    output_count: int = 0
    output_size: int = 0

    def attempt_started(self) -> float | None:
        """Return the start of the attempt that follows the failed ones, if it has begun."""
        since = self.failed[-1].ended if self.failed else 0.0
        return next((instant for instant, _ in self.starts if instant >= since), None)


class RunRow(msgspec.Struct, array_like=True):
    """A row of `runs`, without the `payload`: its arguments, and then its result if it is done."""

    seq: int
    id: str
    task: str
    queue: str | None
    """The `scope_of` its queue and its tenant."""
    submitted: float
    lane: str
    due: float | None
    """The instant from which a worker may claim it. None while one holds it, or only mail can wake it."""
    state: RunState
    worker: str | None
    """The worker that has it in memory. Only that worker can write, and only with `token`."""
    token: int
    activity: int
    """An `Activity`."""
    mail: int
    """The number of its latest mail. A cancellation takes a number too."""
    seen: int
    """The latest number that `worker` was told of; `mail` if there is no worker."""
    kept: int
    """A `Retention`."""
    ended: float | None
    details: Details

    @property
    def first_id(self) -> str:
        """The id under which it was submitted."""
        first, is_freed, _ = self.id.rpartition(FREED)
        return first if is_freed and self.details.is_cancelled else self.id

    def split(self, payload: bytes) -> tuple[bytes, bytes | None]:
        """Return its arguments and its result. The arguments of a run that format 2 has ended are empty."""
        if self.state is not RunState.DONE:
            return payload, None
        return payload[: self.details.arguments_size], payload[self.details.arguments_size :]


class Mail(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A signal, or the `RunEnding` of an awaited run, that its run has not received yet."""

    number: int
    name: str
    arrived: float
    value: bytes


class RunEnding(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a run. It was cancelled if it has neither a result nor a failure."""

    id: str
    task: str
    result: bytes | None = None
    failure: Failure | None = None
    has_expired: bool = False

    def error(self) -> Exception:
        """Return the exception for the callers of a run without a result."""
        if self.failure is None:
            why = "has expired before its start" if self.has_expired else "was cancelled"
            return RunCancelledError(f"run {self.id} of {self.task} {why}")
        if not self.task:  # No run had the id.
            return self.failure.rebuild()
        error = TaskFailedError(f"run {self.id} of {self.task} failed: {self.failure}")
        error.__cause__ = self.failure.rebuild()
        return error


def begins_cleanup(place: str) -> bool:
    """Return whether this is the place of the first step that a branch makes after the run's cancellation."""
    *outer, last = map(int, place.split("/"))
    return last == CLEANUP_OFFSET + 1 and max(outer, default=0) <= CLEANUP_OFFSET


def ending_name(place: str, digest: int) -> str:
    """Return the name of the mail for the step at `place`. A later attempt may make another call there."""
    return f"{ENDING}{place}/ {digest:x}"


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
    """The id of the run that does the step's work, if it has one."""
    is_followed: bool = False
    """Whether its branch has begun a later step. Set only if this step, or one of its branches, failed."""
    code: int = 0
    """The `Catalog.code` that has begun it."""
    is_accepted: bool = False
    """Whether an operator has allowed other arguments than the recorded ones."""
    expects: str = ""
    """The name of a signal's type, if it has one."""

    @property
    def has_ended(self) -> bool:
        """Whether the step has an outcome."""
        return self.result is not None or self.failure is not None


class ScheduleRecord(msgspec.Struct, frozen=True, array_like=True):
    """A cron schedule, and its progress."""

    name: str
    task: str
    when: str
    zone: str
    last: float
    """All ticks up to this instant are accounted for."""
    run: str = ""
    """Id of the latest tick's run."""
    missed: int = 0
    """Number of ticks that the latest one replaced."""
    arguments: bytes | None = None
    """Those of a schedule that was added at run time. The task of any other gets a `Tick`."""
    is_paused: bool = False
    is_declared: bool = True
    """Whether the code of the latest workers has it. If not, `last` stays for a rollback."""


class MoveState(StrEnum):
    """The part that a database has in a move. Only an open one serves."""

    OPEN = auto()
    FILLING = auto()
    LEAVING = auto()
    LEFT = auto()
    """The target has all work, but may not be open yet."""
    MOVED = auto()


class MoveStatus(msgspec.Struct, frozen=True, array_like=True):
    """The only row of `status`."""

    state: MoveState
    place: str
    """Names the other side of the move."""
    id: str
    """Random, from the first attempt to move this work away."""
    attempt: int
    origin: str
    """The `id` of the database from which this work came."""
    origin_attempt: int
    token_offset: int
    """Is added to the clock in tokens, because that of `origin` may have been ahead."""

    def error(self) -> MovedError:
        """Return the error for the callers of a database that is not open."""
        if self.state is MoveState.MOVED:
            return MovedError(
                f"the work of this app has moved to {self.place}; give the app that URL"
            )
        way = "from" if self.state is MoveState.FILLING else "to"
        return MovedError(
            f"the work of this app is being moved {way} {self.place}; if that was interrupted, repeat"
            " `cache runs move`"
        )


class Terms(msgspec.Struct, frozen=True, omit_defaults=True):
    """The declaration of a task in one worker."""

    version: int = 1
    origin: str = ""
    is_blocking: bool = False
    priority: int = 0
    on: Workers | None = None
    rate: tuple[int, float] | None = None
    """A number of starts, and the seconds in which they may happen."""
    is_scheduled: bool = False
    code: int = 0
    """Hash of the task's source."""
    has_own_queue: bool = False
    """Whether a queue of its name stands only for its `concurrency` or its schedule."""
    is_handler: bool = False
    """Whether it gets a run for each run that has failed."""


class Offer(msgspec.Struct, frozen=True):
    """The properties of one worker."""

    name: str
    tags: tuple[str, ...]
    resources: dict[str, int]
    weight: int
    tasks: dict[str, Terms]
    concurrency: dict[str, int]
    """The limits of queues."""
    singletons: tuple[str, ...]
    is_leaving: bool = False
    is_supervised: bool = False
    queues: tuple[str, ...] = ()
    """Those that it serves; all if it names none."""
    process: tuple[str, int] | None = None
    """Its `process_space` and its process id, where a closed connection proves no death."""

    def terms(self, lane: Lane) -> Terms | None:
        """Return this worker's declaration of a lane's task, unless it is older or another module's."""
        terms = self.tasks.get(lane.task)
        if terms is None or terms.version < lane.version:
            return None
        return None if terms.origin and lane.origin not in ("", terms.origin) else terms

    def takes(self, lane: Lane) -> bool:
        """Return whether this worker could execute the runs of a lane, however busy it is."""
        if (terms := self.terms(lane)) is None:
            return False
        if self.queues and not terms.is_handler:
            is_default = lane.queue is None or (terms.has_own_queue and lane.queue == lane.task)
            if (DEFAULT_QUEUE if is_default else lane.queue) not in self.queues:
                return False
        return (on := lane.on or terms.on) is None or (
            (not on.names or self.name in on.names)
            and self.name not in on.excluded
            and all(tag in self.tags for tag in on.tags)
            and all(amount <= self.resources.get(name, 0) for name, amount in on.resources.items())
        )
