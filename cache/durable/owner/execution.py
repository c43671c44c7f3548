"""`Execution`: one pass through the body of a run. It replays the recorded steps and records the new ones.

When every branch (`branch.py`) waits for a timer, a signal or another run, the execution *parks*: it gives up
its slot, and its shard may move. The next owner replays the body.

After the wait, the body continues before it has a slot again. It may hold a lock, and the runs that wait
for that lock may have all slots. Only the function of a step waits: for the slot, or else for the one *spare*
slot of its task. Tasks do not share a spare, because the step that has it may wait for the lock too.
A step shares its spare with its inner steps. The spare is free when each of them has ended or waited.
Spares work with any kind of lock, and at once. `stalls.py` ends the deadlocks that they do not prevent.

A *halted* execution gets `CancelledError` at every await of a step, and records nothing. To the body, this
looks like the death of its process: an `except` or `finally` block can make no step.
"""

from __future__ import annotations

import asyncio
import enum
import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from cache.asyncio_cleanup import time_limit_at
from cache.durable.catalog import TaskSpec
from cache.durable.owner.gates import Slot
from cache.durable.owner.stacks import awaits_lock
from cache.durable.owner.stored_run import StoredRun
from cache.durable.records import Why
from cache.durable.values import Failure
from cache.errors import CacheError

# Any: the results of the application's functions, in this whole module.

T = TypeVar("T")

SETTLING_TURNS: Final = 4
"""Turns of the event loop without a replayed step, after which a replay counts as complete. Entering or
leaving a `gather` takes fewer.
"""

_SHARES: Final[ContextVar[tuple[Share, ...]]] = ContextVar("cache.durable.shares", default=())
"""The shares of the steps that enclose the current code. Some may have been released."""


class Mode(enum.Enum):
    """The steps that an execution may make. `Execution.cancel` leads to `CLEANUP`, and nothing leads back."""

    FORWARD = enum.auto()
    REPLAY = enum.auto()
    """Only recorded ones, for `App.check` or a cancelled run. A branch waits at a step without an outcome."""
    CLEANUP = enum.auto()


@dataclass(frozen=True, slots=True)
class Changed:
    """An outcome: the code does not match the records."""

    difference: str


@dataclass(frozen=True, slots=True)
class Restarted:
    """An outcome: the body has called `restart`."""

    arguments: bytes


@dataclass(frozen=True, slots=True)
class Interrupted:
    """An outcome: the worker of a placed run has died, left or stopped responding."""

    is_crash: bool


Outcome = bytes | Failure | Changed | Restarted | Interrupted | None
"""The end of an execution. Bytes are its result. None means that it was cancelled or halted."""


@dataclass(eq=False, slots=True)
class Wait:
    """The reason for which one branch waits."""

    why: Why
    until: float
    """The instant at which a new owner has to replay the run."""
    signal: str | None = None


@dataclass(eq=False, slots=True)
class Share:
    """One step's use of a spare slot."""

    spare: Slot
    holders: set[Share]
    """The shares of this slot that are not released. They all have the same set."""

    def release(self) -> None:
        """End this use, and free the slot if it was the last one. Idempotent."""
        self.holders.discard(self)
        if not self.holders:
            self.spare.release()


class Seat(Protocol):
    """Frees the slot of an execution that parks, and gets it a new one."""

    def park(self, waits: Collection[Wait], latest: float) -> None:
        """Record that the run waits, at most until the wall time `latest`, and free its slot.

        In `Mode.REPLAY` the replay is complete, so the seat cancels or halts the execution instead.
        """
        ...

    async def resume(self) -> None:
        """Wait for the run's queue, record that the run executes, and request a slot."""
        ...

    async def admit(self, task: str) -> Slot | None:
        """Wait until a step may call `task`. The caller releases the spare slot, if it gets one."""
        ...

    def queued(self) -> AbstractContextManager[None]:
        """Enclose a step's wait for a slot or a thread. The time limit of a clean-up restarts after it."""
        ...


class Execution:
    """Runs the body of a run once."""

    def __init__(self, run: StoredRun, spec: TaskSpec, seat: Seat, mode: Mode) -> None:
        self.run = run
        self.spec = spec
        self.workplace = run.shard.workplace
        self.mode = mode
        self.has_reached_step = False
        """Whether the body has begun a step, which may have no record yet."""
        self.next_places: set[str] = set()
        """The place of the step that each branch would make next."""
        self.deadlines: dict[asyncio.Timeout, float] = {}
        """The wall times at which the open attempts time out. A new owner replays the run by then."""
        self.early_failure: tuple[str, Failure] | None = None
        """The first recorded step that an exception kept a replay from reaching, and that exception."""
        self.seat = seat
        self._task: asyncio.Task[Any] | None = None
        self._is_halted = False
        self._outcome: Outcome = None
        self._active_count = 1
        """Branches that neither wait nor have ended."""
        self._waits: dict[Wait, None] = {}
        self._is_parked = False
        self._resuming = asyncio.Lock()
        """Held by the one branch that waits in `resume` or `settle`. The others follow in order."""
        self._signalled: asyncio.Event | None = None
        self._replayed_count = self._settled_count = 0
        """Number of steps that matched their records: so far, and when the replay last came to rest."""

    @property
    def is_under_way(self) -> bool:
        """Whether the body has begun and has not ended."""
        return self._task is not None

    @property
    def is_replaying(self) -> bool:
        """Whether a branch has yet to reach a recorded step."""
        return not self.run.steps.keys().isdisjoint(self.next_places)

    @property
    def has_waiting_branch(self) -> bool:
        """Whether a branch is inside `wait`."""
        return bool(self._waits)

    @property
    def is_blocked(self) -> bool:
        """Whether each branch that would execute waits for a lock of the application."""
        return self._task is not None and awaits_lock(self._task, ignored=Execution.wait.__code__)

    async def conclude(self, body: Callable[[], Awaitable[Outcome]]) -> Outcome:
        """Run the body in the current task, and return how it ended."""
        self._task = asyncio.current_task()
        try:
            self.check()
            outcome = await body()
        except asyncio.CancelledError as error:
            outcome = None
            if isinstance(self._outcome, Failure) and not self._outcome.trace:
                # The place at which the body was halted is the best hint at the cause.
                trace = Failure.of(Exception().with_traceback(error.__traceback__)).trace
                self._outcome = replace(self._outcome, trace=trace)
        except Exception as error:  # noqa: BLE001  # The root of the application's code.
            outcome = Failure.of(error)
        self._task = None
        return self._outcome if self._is_halted else outcome

    def halt(self, outcome: Outcome = None) -> None:
        """Stop the body, and reject its further steps."""
        if not self._is_halted:
            self._is_halted, self._outcome = True, outcome
            if self._task is not None:
                self._task.cancel()

    def cancel(self) -> None:
        """Raise `CancelledError` in the body. It may make further steps to clean up."""
        if self._task is None:
            self.halt()
        else:
            self.mode = Mode.CLEANUP
            for limit in self.deadlines:  # A replay could not repeat their effect on the clean-up.
                if not limit.expired():
                    limit.reschedule(None)
            self._task.cancel()

    def check(self) -> None:
        """Raise `CancelledError` if this execution must not continue."""
        if self.run.shard.is_lost:
            self.halt()
        if self._is_halted:
            raise asyncio.CancelledError

    async def commit(self) -> None:
        """Wait until the changes are durable."""
        with suppress(CacheError):  # The shard is lost.
            await self.run.shard.commit()
        self.check()

    def note_replay(self) -> None:
        """Count a step that matches its record."""
        self._replayed_count += 1

    def note_failure(self, next_place: str, failure: Failure) -> None:
        """Note that a branch has raised, where it would have made the step at `next_place`."""
        if self.mode is Mode.REPLAY and next_place in self.run.steps and not self._is_halted:
            self.early_failure = self.early_failure or (next_place, failure)

    async def settle(self) -> None:
        """Let the other branches compare their recorded steps, before this one makes a new step."""
        if self._active_count > 1 and self._replayed_count:
            async with self._resuming:
                while self._settled_count != self._replayed_count:
                    self._settled_count = self._replayed_count
                    for _ in range(SETTLING_TURNS):
                        await asyncio.sleep(0)

    def add_active(self, count: int) -> None:
        """Add `count`, which may be negative, to the executing branches. Park if none is left."""
        self._active_count += count
        if not (self._active_count or self._is_halted):
            self._is_parked = self.mode is not Mode.REPLAY
            self.seat.park(self._waits, min(self.deadlines.values(), default=math.inf))

    async def wait(self, wait: Wait, event: Awaitable[T]) -> T:
        """Await something that may take long, without holding a slot.

        After a `CancelledError`, the execution may still be parked. Call `resume` before further work.
        """
        for share in _SHARES.get():
            share.release()
        self._waits[wait] = None
        self.add_active(-1)
        try:
            result = await event
        finally:
            del self._waits[wait]
            self._active_count += 1
        await self.resume()
        return result

    async def admit(self, task: str) -> Share | None:
        """See `Seat.admit`. A step inside one that has a spare slot executes in that slot."""
        if enclosing := [share for share in _SHARES.get() if share in share.holders]:
            own = Share(enclosing[-1].spare, enclosing[-1].holders)
        elif (spare := await self.seat.admit(task)) is not None:
            own = Share(spare, set())
        else:
            return None
        own.holders.add(own)
        _SHARES.set((*enclosing, own))
        return own

    async def resume(self) -> None:
        """Continue the execution if it is parked."""
        if self._is_parked:
            async with self._resuming:
                if self._is_parked:
                    await self.seat.resume()
                    await self.commit()
                    self._is_parked = False
        self.check()

    async def pause(self, why: Why, until: float, latest: float = math.inf) -> None:
        """Wait until a wall time. Later jumps of the clock do not move the end.

        A new owner replays the run at the wall time `latest`, if that is earlier.
        """
        if (left := until - self.workplace.clock.wall()) > 0:
            await self.wait(Wait(why, min(until, latest)), asyncio.sleep(left))

    def on_signal(self) -> None:
        """Wake the branches that wait for signals."""
        if (event := self._signalled) is not None:
            self._signalled = None
            event.set()

    async def receive(self, name: str, until: float, latest: float) -> bytes | None:
        """Take the next signal of this name; return None if none has arrived at the wall time `until`.

        A new owner replays the run at the wall time `latest`, if that is earlier.
        """
        wait, now = Wait(Why.SIGNAL, min(until, latest), name), self.workplace.clock.wall()
        # A replay may find a late signal. An arrival in the future means that the clock was set back.
        if self.run.has_signal(name) and until < self.run.oldest_signal(name).arrived <= now:
            return None
        ends_at = asyncio.get_running_loop().time() + until - now
        while not self.run.has_signal(name):
            if not await self.wait(wait, self._arrival(name, ends_at)):
                return None
        self.check()
        return self.run.take_signal(name)

    async def _arrival(self, name: str, ends_at: float) -> bool:
        with suppress(TimeoutError):
            async with time_limit_at(None if ends_at == math.inf else ends_at):
                while not self.run.has_signal(name):
                    self._signalled = self._signalled or asyncio.Event()
                    await self._signalled.wait()
        return self.run.has_signal(name)
