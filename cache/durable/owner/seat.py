"""`RunSeat`: the slots of one execution, and the time limits of a cancelled one.

    state      passed gates   steps use   next state
    queued     some or none   -           seated (`start`), or standing after a wait (`_stand_up`)
    seated     all            the slot    free or lent (`park`)
    free       none           -           queued (`request`, `resume`)
    standing   its queue's    a spare     seated (`_sit_down`), free or lent (`park`)
    lent       its queue's    -           standing (`resume`)

A cancelled run that parks does not become free. It becomes lent if it waits for another run, and otherwise
keeps its state. `close` ends any state.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from cache.durable.owner.execution import Execution, Mode, Wait
from cache.durable.owner.gates import Gate, Slot
from cache.durable.owner.stored_run import StoredRun
from cache.durable.records import RunState, Why
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

REPLAY_TIMEOUT: Final = 3600.0
"""Seconds in which a cancelled run has to replay its steps. It may wait for the application's locks."""

Gates = tuple[list[Gate], list[Gate]]
"""The gates of a run's queue, and those of its worker."""


class _State(enum.Enum):
    FREE = enum.auto()
    QUEUED = enum.auto()
    SEATED = enum.auto()
    STANDING = enum.auto()
    LENT = enum.auto()


class RunSeat:
    """A `Seat` that records whether its run executes or waits. It calls `on_late` to end a slow clean-up."""

    def __init__(
        self, run: StoredRun, gates: Callable[[], Gates], priority: int, on_late: Callable[[], None]
    ) -> None:
        self.execution: Execution | None = None
        self._run = run
        self._gates = gates
        self._priority = priority
        self._on_late = on_late
        self._state = _State.FREE
        self._is_detached = False
        self._slot = self._worker_slot = Slot((), bool)
        """A resumed run has a separate slot at the worker's gates, for which it does not wait."""
        self._steps: dict[asyncio.Event, None] = {}
        """Wakes the steps that wait in `admit`."""
        self._on_timeout: Callable[[], None] | None = None
        self._queued_count = 0
        """Number of steps that are inside `queued`."""

    @property
    def _is_taken(self) -> bool:
        return self._state not in (_State.FREE, _State.QUEUED)

    # -- for `Runs` ------------------------------------------------------------------------------

    def request(self, on_granted: Callable[[Slot], None]) -> None:
        """Request a slot. `on_granted` is called when the run has one, possibly during this call."""
        queue, worker = self._gates()
        self._enter([*queue, *worker], lambda: on_granted(self._slot))

    def go_first(self) -> None:
        """See `Slot.go_first`."""
        self._slot.go_first()

    def withdraw(self) -> None:
        """See `Slot.withdraw`."""
        self._slot.withdraw()

    def start(self, execution: Execution) -> None:
        """Take the granted slot for a new execution."""
        self.execution, record = execution, self._run.record
        self._take()
        if record.needs_cleanup:
            self._limit(partial(self._check_replay, REPLAY_TIMEOUT))
            # Count a crash in advance, because the state of a cancelled run would not show it.
            record.crashes += 1
            self._run.save()

    def begin_cleanup(self) -> None:
        """Let the body of a cancelled run clean up, within `cleanup_timeout`."""
        assert self.execution is not None
        self.execution.cancel()
        self._limit(self._on_late)

    def detach(self) -> None:
        """Halt the execution. A body that ignores that keeps its slot, beside the run's next seat."""
        self._is_detached = True
        self._limit(None)
        if self.execution is None:
            self.close()
        else:
            self.withdraw()
            self.execution.halt()

    def close(self) -> None:
        """Free the slot for good. Drop the execution and the slots, because they refer to this seat."""
        self.execution = None
        self._free()
        self._slot = self._worker_slot = Slot((), bool)

    # -- for `Execution` -------------------------------------------------------------------------

    def park(self, waits: Collection[Wait], latest: float) -> None:
        """See `Seat.park`. A cancelled run keeps its shard, its place in its queue and its time limit."""
        assert self.execution is not None
        record = self._run.record
        if self.execution.mode is Mode.REPLAY:
            self.begin_cleanup()
        elif record.state is not RunState.CANCELLED:
            first = min(waits, key=lambda wait: wait.until)
            record.state, record.why = RunState.WAITING, first.why
            record.due = min(first.until, latest)
            record.signals = tuple(dict.fromkeys(w.signal for w in waits if w.signal is not None))
            self._run.save()
            self._free()
        elif self._is_taken and any(wait.why is Why.RUN for wait in waits):
            # The run that the clean-up waits for may need this slot.
            self._slot.release(kept_count=len(self._gates()[0]))
            self._worker_slot.release()
            self._state = _State.LENT

    async def resume(self) -> None:
        """See `Seat.resume`."""
        granted, (queue, worker) = asyncio.Event(), self._gates()

        def on_granted() -> None:
            if self._run.shard.workplace.is_worker:  # One that leaves continues no run.
                self._take()
                self._stand_up(worker)
                granted.set()

        if not self._is_taken:
            self._enter(queue, on_granted)
            await granted.wait()
        elif self._state is _State.LENT:
            self._stand_up(worker)

    async def admit(self, task: str) -> Slot | None:
        """See `Seat.admit`."""
        if self._state is _State.SEATED:
            return None
        shard, granted = self._run.shard, asyncio.Event()
        spare = Slot([shard.workplace.spares[task]], granted.set, self._priority)
        spare.request()
        if granted.is_set():
            return spare
        self._steps[granted] = None
        try:
            with self.queued():
                await granted.wait()
        except asyncio.CancelledError:
            spare.release()
            raise
        finally:
            del self._steps[granted]
        spare.withdraw()
        return spare if spare.passed() else None

    @contextmanager
    def queued(self) -> Iterator[None]:
        """See `Seat.queued`."""
        self._queued_count += 1
        self._run.shard.cancel_timer(self)
        try:
            yield
        finally:
            self._queued_count -= 1
            if not self._queued_count:
                self._limit(self._on_timeout)

    # -- transitions -----------------------------------------------------------------------------

    def _enter(self, gates: list[Gate], on_granted: Callable[[], None]) -> None:
        self._free()
        self._run.shard.cancel_timer(self)
        self._state, self._slot = _State.QUEUED, self._new_slot(gates, on_granted)
        self._slot.request()

    def _new_slot(self, gates: list[Gate], on_granted: Callable[[], None]) -> Slot:
        slot = Slot(gates, on_granted, self._priority)
        slot.is_blocked = lambda: self.execution is not None and self.execution.is_blocked
        return slot

    def _take(self) -> None:
        """Record that the run executes here. A later crash counts toward `crashes_max`."""
        self._state = _State.SEATED
        self._run.shard.add_busy(1)
        self._limit(self._on_timeout)
        record = self._run.record
        if not self._is_detached and record.state is not RunState.CANCELLED:
            record.state, record.member = RunState.RUNNING, self._run.shard.workplace.member
            record.why, record.due, record.signals = Why.QUEUE, 0.0, ()
            self._run.save()

    def _stand_up(self, gates: list[Gate]) -> None:
        self._state, self._worker_slot = _State.STANDING, self._new_slot(gates, self._sit_down)
        self._worker_slot.request()

    def _sit_down(self) -> None:
        self._state = _State.SEATED
        for granted in self._steps:
            granted.set()

    def _free(self) -> None:
        if self._is_taken:
            self._run.shard.add_busy(-1)
        self._slot.release()
        self._worker_slot.release()
        self._state = _State.FREE

    # -- time limits -----------------------------------------------------------------------------

    def _limit(self, on_timeout: Callable[[], None] | None) -> None:
        """Call `on_timeout` after `cleanup_timeout`, or never if None. A wait for a slot restarts it."""
        shard, self._on_timeout = self._run.shard, on_timeout
        shard.cancel_timer(self)
        if on_timeout is not None:
            ends_at = shard.workplace.clock.wall() + shard.workplace.config.cleanup_timeout
            shard.at(self, ends_at, partial(self._expire, on_timeout))

    def _expire(self, on_timeout: Callable[[], None]) -> None:
        """Call `on_timeout`, or restart the limit if the body has not had the whole time for itself."""
        workplace = self._run.shard.workplace
        has_stalled = workplace.committer.has_stalled(within=workplace.config.cleanup_timeout)
        if has_stalled or (self.execution is not None and not self.execution.is_under_way):
            self._limit(on_timeout)
        else:
            on_timeout()

    def _check_replay(self, left: float) -> None:
        """Give the slow replay of a cancelled run more time, or cancel it where it is."""
        assert self.execution is not None
        left -= self._run.shard.workplace.config.cleanup_timeout
        if self.execution.is_replaying:
            # A branch that has finished its replay may hold a lock for which the others wait.
            if left > 0 and not self.execution.has_waiting_branch:
                self._limit(partial(self._check_replay, left))
                return
            warn_of_cleanup(self._run, "its replay did not reach all recorded steps")
        self.begin_cleanup()


def warn_of_cleanup(run: StoredRun, reason: str) -> None:
    """Log that the clean-up of a cancelled run is cut short."""
    record = run.record
    logger.warning("durable.cleanup_incomplete run=%s task=%s: %s", record.id, record.task, reason)
