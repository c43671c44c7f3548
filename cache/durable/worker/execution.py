"""`Execution`: one pass through the body of a run. It replays the recorded steps and records the new ones.

When every branch (`branch.py`) waits for a timer, a signal or another run, the execution *parks*: it gives up
its slot and its place in its queue. It needs no slot to continue, because it may hold a lock that the runs in
the slots wait for.

A *halted* execution gets `CancelledError` at every await of a step, and records nothing. To the body, this
looks like the death of its process: an `except` or `finally` block can make no step.
"""

from __future__ import annotations

import asyncio
import copy
import enum
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeVar

from cache.database.client import DatabaseClient
from cache.database.jobs.errors import FencedError
from cache.database.jobs.holding import Save
from cache.database.jobs.operation import Operation
from cache.database.jobs.output import Emit
from cache.database.jobs.rows import Reported, RunRow, StepRecord, Why, lane_of
from cache.database.jobs.values import Failure, check_size
from cache.durable.catalog import TaskSpec
from cache.durable.supervisor.monitor import UNWINDING, Monitor
from cache.durable.worker.records import Mailbox, Steps
from cache.durable.worker.stacks import is_guarded
from cache.durable.worker.threads import Threads
from cache.errors import ClosedError, RunCancelledError
from cache.runtime.asyncio_cleanup import shielded
from cache.runtime.logs import GuardedLogger

# Any: the results of the application's functions, in this whole module.

logger = GuardedLogger(__name__)

T = TypeVar("T")

SETTLING_TURNS: Final = 4
"""Turns of the event loop without a replayed step, after which a replay counts as complete. Entering or
leaving a `gather` takes fewer.
"""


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
    tenant: str | None


@dataclass(frozen=True, slots=True)
class Evicted:
    """An outcome: the run leaves this worker's memory, and is replayed at the wall time `due`."""

    due: float
    deadlines: dict[str, float]


Outcome = bytes | Failure | Changed | Restarted | Evicted | None
"""The end of an execution. Bytes are its result. None means that it was cancelled, or lost its run."""


@dataclass(eq=False, slots=True)
class Wait:
    """The reason for which one branch waits."""

    why: Why
    until: float = math.inf
    signal: str | None = None


class LoopTurns:
    """Counts the turns of the event loop, as far as a `mark` needs that."""

    def __init__(self) -> None:
        self.count, self._is_marked = 0, False

    def mark(self) -> int:
        """Return the count, which changes before any task that yields now continues."""
        if not self._is_marked:
            self._is_marked = True
            asyncio.get_running_loop().call_soon(self._advance)
        return self.count

    def _advance(self) -> None:
        self.count, self._is_marked = self.count + 1, False


class ExecutionHost(Protocol):
    """The worker of an execution."""

    client: DatabaseClient
    monitor: Monitor | None
    """The link to the supervisor of this process, under `cache worker`."""
    threads: Threads
    turns: LoopTurns
    code: int
    """See `Catalog.code`."""

    def park(self, execution: Execution) -> None:
        """Record that the run waits, and free its slot."""
        ...

    async def resume(self, execution: Execution) -> None:
        """Wait for a place in the run's queue, and record that it executes."""
        ...

    def note_soon(self) -> None:
        """Store the progress and the current step of the executions soon. Any thread may call this."""
        ...

    def retire(self, stuck: Execution | None) -> None:
        """Have this process replaced once its runs have ended, apart from one that never will."""
        ...

    def conclude(self, execution: Execution, outcome: Outcome) -> None:
        """Record the end of an execution. Its task may run on, if it swallows its cancellation."""
        ...


class Execution:
    """Runs the body of a run once."""

    def __init__(
        self, host: ExecutionHost, run: RunRow, arguments: bytes, spec: TaskSpec, mode: Mode
    ) -> None:
        self.host, self.run, self.arguments, self.spec, self.mode = host, run, arguments, spec, mode
        self.client, self.config = host.client, host.client.config
        self.lane = lane_of(run.lane)
        self.steps, self.mail = Steps(), Mailbox()
        self.next_places: set[str] = set()
        """The place of the step that each branch would make next."""
        self.cleanups_ahead: set[str] = set()
        """The first steps of the clean-ups that an earlier pass has begun, and this one has not reached."""
        self.limits: dict[asyncio.Timeout, str] = {}
        """The timeouts of the open attempts, each with the place of its step."""
        self.waits: dict[Wait, None] = {}
        self.early_failure: tuple[str, Failure] | None = None
        """The first recorded step that an exception kept a replay from reaching, and that exception."""
        self.cleanup_failure: Failure | None = None
        """The error of a cancelled step or branch. Its caller gets only the cancellation."""
        self.progress: Reported | None = run.details.progress
        self.step = ""
        """The name of the latest step that has begun, unless it has ended."""
        self.is_parked = self.has_ended = False
        self.guards = 0
        """Number of waits inside a `with` or a `try`. They may hold a lock or a timeout."""
        self.began_at = self.client.loop.time()
        self.is_cancelled = run.details.is_cancelled
        self._task: asyncio.Task[Any] | None = None
        self.threads: set[asyncio.Future[Any]] = set()
        """The ends of the threads that run on, although no body awaits their results."""
        self._outwaiting_count = 0
        self._active_count = 1
        """Branches that neither wait nor have ended."""
        self._resuming: asyncio.Lock | None = None
        """Held by the one branch that waits in `resume` or `settle`. The others follow in order."""
        self._replayed_count = self._settled_count = 0
        """Number of steps that matched their records: so far, and when the replay last came to rest."""
        self._timer: asyncio.TimerHandle | None = None
        """Ends the replay of a cancelled run, and then its clean-up."""
        self._cleanup_left, self._cleanup_calls = self.config.cleanup_timeout, 0

    @property
    def is_under_way(self) -> bool:
        """Whether the body has begun and has not ended."""
        return self._task is not None

    @property
    def is_replaying(self) -> bool:
        """Whether a branch has yet to reach a recorded step."""
        return any(place in self.steps for place in self.next_places)

    @property
    def is_idle(self) -> bool:
        """Whether every branch waits."""
        return not self._active_count

    @property
    def is_cleanup(self) -> bool:
        """Whether the body has got its cancellation."""
        return self.mode is Mode.CLEANUP

    @property
    def is_limited(self) -> bool:
        """Whether the run counts toward a `concurrency`."""
        return self.lane.queue in self.spec.concurrency

    async def conclude(self, body: Callable[[], Awaitable[Outcome]]) -> None:
        """Run the body in the current task, and tell the host how it ended."""
        self._task = asyncio.current_task()
        try:
            self.check()
            if self.is_cancelled:
                self._limit_replay()
            outcome = await body()
        except asyncio.CancelledError:
            outcome = b"" if self.is_cleanup else Failure.of(self.spec.cancelled_error())
        except Exception as error:  # noqa: BLE001  # The root of the application's code.
            outcome = Failure.of(error)
        if self.is_cleanup and self.is_limited and not self.has_ended:
            self._stop_timer()
            with suppress(asyncio.CancelledError):
                await self.join_threads()  # They count toward its `concurrency`.
        self._task = None
        if isinstance(outcome, bytes) and self.cleanup_failure is not None:
            outcome = self.cleanup_failure
        self.halt(None if self.client.is_closed else outcome)

    def halt(self, outcome: Outcome = None) -> None:
        """End the execution with this outcome, unless it has one. The body can make no further step."""
        if not self.has_ended:
            self.has_ended = True
            self._stop_timer()
            if self._task is not None:
                self._task.cancel()
            self.host.conclude(self, outcome)

    def report(self, progress: Reported) -> None:
        """See `Reporter.report`."""
        self.progress = progress
        self.host.note_soon()

    def leave_thread(self, task: str, ended: asyncio.Future[Any]) -> None:
        """See `Reporter.leave_thread`."""
        self.threads.add(ended)
        ended.add_done_callback(self.threads.discard)
        self.client.loop.call_later(self.config.cleanup_timeout, self._check_thread, task, ended)

    def _check_thread(self, task: str, ended: asyncio.Future[Any]) -> None:
        if not ended.done():
            logger.warning(
                "durable.thread_abandoned task=%s: it runs on, and keeps its thread", task
            )
            if self.host.monitor is not None:
                self.host.retire(None)

    def overrun(self, *, is_stuck: bool) -> None:
        """Learn that an attempt has outlasted its timeout: the attempt itself, or only a thread of it."""
        self.host.retire(self if is_stuck else None)

    async def emit(self, identity: int, value: bytes) -> None:
        """See `Reporter.emit`."""
        check_size(value, "the emitted value", self.config.payload_bytes_max)
        if self.mode is not Mode.REPLAY:
            self.check()
            emit = Emit(self.run.seq, self.run.token, identity, value, self.config.run_bytes_max)
            await self.wait_for(self.send(emit))

    async def join_threads(self) -> None:
        """Give the cancelled blocking steps time to end, so that a clean-up does not overtake them."""
        if threads := set(self.threads):
            await asyncio.wait(threads, timeout=self.config.cleanup_timeout)
            self.threads -= threads

    async def outwait(self, threads: set[asyncio.Future[Any]]) -> bool:
        """Wait for the threads of an attempt that has timed out; return False if they outlast the wait.

        Under a supervisor the wait has no limit, because that ends the process and records the timeout.
        """
        if self.host.monitor is None:
            _, left = await asyncio.wait(threads, timeout=self.config.cleanup_timeout)
            return not left
        self._outwaiting_count += 1
        try:
            while (await asyncio.wait(threads, timeout=UNWINDING))[1]:
                if self._outwaiting_count >= self._active_count:
                    self.host.retire(self)
        finally:
            self._outwaiting_count -= 1
        return True

    def check(self) -> None:
        """Raise `CancelledError` if this execution must not continue."""
        if self.has_ended or self.client.is_closed:
            self.halt()
            raise asyncio.CancelledError

    # -- cancellation ----------------------------------------------------------------------------

    def on_cancelled(self) -> None:
        """Learn that the run was cancelled. Idempotent."""
        if not (self.is_cancelled or self.has_ended):
            self.is_cancelled = True
            if not self.is_under_way or self.is_replaying:
                # In the middle of a replay, the body would not yet know the steps that it has to undo.
                self.halt(Evicted(0.0, {}))
            elif self.is_parked and self.is_limited:
                self.client.spawn(self._cancel_in_turn(), "cancel")
            else:
                self._cancel()

    async def _cancel_in_turn(self) -> None:
        """Cancel a parked body once it has a place in its queue, which its clean-up needs too."""
        while self.is_parked and not self.has_ended:
            await self.resume()
        if self.is_under_way and not self.has_ended:
            self._cancel()

    def has_missed_cleanup(self, outcome: Changed | bytes) -> bool:
        """Return whether a replay has left the clean-up that an earlier pass had begun.

        It passes a wait that is no step, even if the cancellation came there. Other code could do no better,
        so the run must neither wait for that, nor end as if all was undone.
        """
        return self.is_cleanup if isinstance(outcome, Changed) else bool(self.cleanups_ahead)

    def _limit_replay(self) -> None:
        self._timer = self.client.loop.call_later(self.config.cleanup_timeout, self._end_replay)

    def _end_replay(self) -> None:
        """Cancel a replay whose branches wait for something else than steps, perhaps for each other."""
        if self.is_replaying and not self.waits:
            self._limit_replay()
        else:
            self._cancel()

    def _cancel(self) -> None:
        """Raise `CancelledError` in the body. It may make further steps to clean up."""
        assert self._task is not None
        self.mode = Mode.CLEANUP
        for limit in self.limits:  # A replay could not repeat their effect on the clean-up.
            if not limit.expired():
                limit.reschedule(None)
        self._task.cancel()
        self._stop_timer()
        self._start_timer()

    @contextmanager
    def cleanup_call(self) -> Iterator[None]:
        """Stop the clock of a clean-up during one of its calls, which has its own timeout and retries."""
        if self._timer is not None:
            self._cleanup_left = self._timer.when() - self.client.loop.time()
        self._stop_timer()
        self._cleanup_calls += 1
        try:
            yield
        finally:
            self._cleanup_calls -= 1
            if not (self._cleanup_calls or self.has_ended):
                self._start_timer()

    def _start_timer(self) -> None:
        text = f"it ran on for cleanup_timeout={self.config.cleanup_timeout:g} s outside of steps"
        failure = Failure.of(TimeoutError(text))
        self._timer = self.client.loop.call_later(self._cleanup_left, self.halt, failure)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- records ---------------------------------------------------------------------------------

    def save(self, place: str, record: StepRecord | None) -> None:
        """Change a step, without giving it an outcome. The next write stores that."""
        self.check()
        self.steps.put(place, record)
        self.steps.unsaved[place] = copy.copy(record)

    def send(self, operation: Operation[T]) -> asyncio.Future[T]:
        """Store the unsaved steps, and then apply an operation, even if the caller is cancelled."""
        if self.steps.unsaved:
            self.client.insist(self._saving())
        return self.client.insist(operation)

    def _saving(self) -> Save:
        unsaved, self.steps.unsaved = self.steps.unsaved, {}
        return Save(self.run.seq, self.run.token, unsaved)

    async def commit(self) -> None:
        """Wait until the changed steps are durable, and the run is known to be still here."""
        await self.wait_for(self.client.insist(self._saving()))

    async def wait_for(self, sent: asyncio.Future[T]) -> T:
        """Return the result of an operation. Raise `CancelledError` if the run is lost or was cancelled."""
        try:
            result = await shielded(sent)
        except (FencedError, ClosedError):
            self.halt()
            raise asyncio.CancelledError from None
        except RunCancelledError:
            self.on_cancelled()
            await asyncio.Event().wait()  # The cancellation comes down through the branches.
            raise
        self.check()
        return result

    def note_replay(self) -> None:
        """Count a step that matches its record."""
        self._replayed_count += 1

    def note_failure(self, next_place: str, failure: Failure) -> None:
        """Note that a branch has raised, where it would have made the step at `next_place`."""
        if self.mode is Mode.REPLAY and next_place in self.steps and not self.has_ended:
            self.early_failure = self.early_failure or (next_place, failure)

    async def settle(self) -> None:
        """Let the other branches compare their recorded steps, before this one makes a new step."""
        if self._active_count > 1 and self._replayed_count:
            async with self._lock():
                while self._settled_count != self._replayed_count:
                    self._settled_count = self._replayed_count
                    for _ in range(SETTLING_TURNS):
                        await asyncio.sleep(0)

    def _lock(self) -> asyncio.Lock:
        self._resuming = self._resuming or asyncio.Lock()
        return self._resuming

    # -- waits -----------------------------------------------------------------------------------

    def add_active(self, count: int) -> None:
        """Add `count`, which may be negative, to the executing branches. Park if none is left."""
        self._active_count += count
        if self._active_count or self.has_ended:
            return
        if self.mode is not Mode.REPLAY:
            self.is_parked = True
            self.host.park(self)
        elif self.is_cancelled:
            self._cancel()
        else:
            self.halt()

    @contextmanager
    def guarding(self) -> Iterator[None]:
        """Keep the run in memory during a wait, if the calling code would notice that it leaves."""
        self.guards += (count := is_guarded())
        try:
            yield
        finally:
            self.guards -= count

    async def wait(self, wait: Wait, event: Callable[[], Awaitable[T]]) -> T:
        """Await something that may take long, without holding a slot.

        After a `CancelledError`, the execution may still be parked. Call `resume` before further work.
        """
        if self.steps.unsaved and self.mode is not Mode.REPLAY:
            self.client.insist(self._saving())
        self.waits[wait] = None
        try:
            with self.guarding():
                self.add_active(-1)
                result = await event()
        finally:
            del self.waits[wait]
            self._active_count += 1
        await self.resume()
        return result

    async def resume(self) -> None:
        """Continue the execution if it is parked."""
        if self.is_parked:
            async with self._lock():
                if self.is_parked:
                    await self.host.resume(self)
                    self.is_parked = False
        self.check()

    async def pause(self, why: Why, until: float) -> None:
        """Wait until a wall time. Later jumps of the clock do not move the end."""
        if (left := until - self.client.clock.wall()) > 0:
            await self.wait(Wait(why, until), lambda: asyncio.sleep(left))

    async def wait_for_mail(self, wait: Wait, name: str | None) -> bool:
        """Wait for mail of this name, or with None for the next of any; return False at `wait.until`."""
        loop = self.client.loop
        ends_at = loop.time() + wait.until - self.client.clock.wall()
        while name is None or not self.mail.has(name):
            has_arrived = await self.wait(wait, lambda: self.mail.arrival(name, ends_at))
            if name is None or not has_arrived:
                return has_arrived
        return True
