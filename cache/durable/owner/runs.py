"""The runs of one shard, from their submission until they are removed.

    from               to                  cause                                    method
    waiting            running             the run gets its slot, or its wait ends  `RunSeat._take`
    running            waiting             every branch waits                       `RunSeat.park`
    running            waiting             a failed attempt, a restart or a crash   `_wait`
    running            waiting             the member leaves                        `suspend`
    running, waiting   changed             the code does not match the records      `_conclude`
    running, waiting   done, failed        the body ends, or crashes too often      `_end`
    failed, changed    waiting             `Run.retry`                              `retry`
    any unfinished     cancelled           `Run.cancel`                             `cancel`

A changed run also starts again when its owner or its worker is replaced, because the next one may have other
code. A cancelled run keeps its state while its body cleans up (`needs_cleanup`). If the owner's code is older
or does not match, the clean-up waits for the next owner. `_remove` gives older code one last chance.
"""

from __future__ import annotations

import asyncio
import copy
import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial

from cache.cluster.waiters import wait_for_event
from cache.durable.catalog import TaskSpec, backoff
from cache.durable.errors import Fatal, KeyConflictError, UnknownRunError
from cache.durable.messages import Cancel, Send, ShardResponse, Submit, Watch
from cache.durable.owner.branch import execute
from cache.durable.owner.dispatch import Dispatcher, Lane, RemoteSlot
from cache.durable.owner.execution import Changed, Execution, Interrupted, Mode, Outcome, Restarted
from cache.durable.owner.gates import Gate, Slot
from cache.durable.owner.seat import Gates, RunSeat, warn_of_cleanup
from cache.durable.owner.shard import Shard
from cache.durable.owner.stalls import HardGate
from cache.durable.owner.stored_run import StoredRun
from cache.durable.pacing import for_each
from cache.durable.records import RunParts, RunRecord, RunState, SignalRecord, Why
from cache.durable.values import Failure, digest_of
from cache.errors import CacheError, OverloadedError
from cache.logs import GuardedLogger
from cache.retries import BACKGROUND

logger = GuardedLogger(__name__)

CallOwner = Callable[[Cancel], Awaitable[ShardResponse]]
"""Sends a request to the owner of its shard, see `Member.call_owner`."""


class CrashLoopError(Fatal):
    """The workers that executed a run died too often. The run may be the cause."""


class _Run(StoredRun):
    """A run, with the state that only its current owner has."""

    __slots__ = ("ended", "seat")

    def __init__(self, parts: RunParts, shard: Shard) -> None:
        super().__init__(parts, shard)
        self.seat: RunSeat | None = None
        self.ended: asyncio.Event | None = None
        """Wakes the callers of `Runs.wait_for_end`. The first of them creates it."""

    @property
    def execution(self) -> Execution | None:
        """The execution that may change this run."""
        return None if self.seat is None else self.seat.execution

    @property
    def backlog(self) -> str:
        """The name under which the run counts toward `waiting_max`."""
        return self.record.queue or self.record.task

    def wake_watchers(self) -> None:
        """End the waits of `Runs.wait_for_end`."""
        if (ended := self.ended) is not None:
            self.ended = None
            ended.set()


class Runs:
    """Schedules and executes the runs of a shard. The caller commits before it shows a result."""

    def __init__(self, shard: Shard, dispatcher: Dispatcher, call_owner: CallOwner) -> None:
        self._call_owner = call_owner
        self._shard = shard
        self._dispatcher = dispatcher
        self._workplace = shard.workplace
        self._runs: dict[str, _Run] = {}
        self._queues: dict[str, Gate] = {}
        self._sequence = 0

    async def restore(self, stored: Iterable[RunParts]) -> None:
        """Continue the runs of an earlier owner.

        Only a worker removes those runs or counts their crashes, because another process, such as
        `cache runs`, may lack the application's `AppConfig`.
        """
        await for_each(self._in_order(stored), self._restore)

    def _restore(self, parts: RunParts) -> None:
        if self._shard.is_lost:
            return
        record = parts.record
        run = self._runs[record.id] = _Run(parts, self._shard)
        self._sequence = max(self._sequence, record.sequence)
        if record.state.has_ended:
            if not self._workplace.is_worker:
                return
            grace = self._workplace.config.grace(is_keyed=record.is_keyed or record.needs_cleanup)
            self._remove_later(run, self._workplace.clock.wall() + grace)
            if self._may_clean_up(record):
                record.has_lost_worker = True
                self._enqueue(run)
            else:
                self._cancel_placed(run)
            return
        self._workplace.unfinished[run.backlog] += 1
        if record.state is not RunState.RUNNING:
            self._schedule(run)
        elif self._workplace.is_worker:
            if record.why is Why.WORKER and self._dispatcher.is_alive(record.member):
                self._wait(run, Why.QUEUE, 0.0)  # Only its owner is gone.
            else:
                self._count_crash(run)

    def continue_changed(self, gone: Collection[str]) -> None:
        """Start the runs again that did not match the code of a worker which is now gone."""
        for run in self._runs.values():
            record = run.record
            if record.state is RunState.CHANGED and record.member in gone and run.seat is None:
                self._schedule(run)

    def _in_order(self, stored: Iterable[RunParts]) -> list[RunParts]:
        """Sort runs by priority, and then by due time. A run without one is due at its submission."""
        runs, due, latest = sorted(stored, key=lambda run: run.record.sequence), {}, 0.0
        for run in runs:
            latest = max(latest, run.record.submitted)  # The clock may have been set back.
            due[run.record.id] = run.record.due or latest
        return sorted(runs, key=lambda run: (-self._priority(run.record), due[run.record.id]))

    def _priority(self, record: RunRecord) -> int:
        if record.priority is not None:
            return record.priority
        spec = self._workplace.catalog.tasks.get(record.task)
        return 0 if spec is None else spec.priority

    def _count_crash(self, run: _Run) -> None:
        record, limit = run.record, self._workplace.config.crashes_max
        record.crashes, record.has_lost_worker = record.crashes + 1, True
        if record.crashes < limit:
            logger.warning("durable.run_interrupted run=%s: its worker died or hung", record.id)
            self._wait(run, Why.QUEUE, 0.0)
            return
        text = f"its worker died or hung {limit} times while it ran (crashes_max)"
        self._fail(run, Failure.of(CrashLoopError(text)))

    # -- requests --------------------------------------------------------------------------------

    def has(self, run_id: str) -> bool:
        """Return whether a run is remembered."""
        return run_id in self._runs

    def check_submit(self, request: Submit) -> bool:
        """Return whether the run is new.

        Raises:
            KeyConflictError: its key belongs to another call.
            OverloadedError: too many runs are unfinished, or the store is full.
        """
        if (run := self._runs.get(request.target)) is not None:
            if run.record.digest != digest_of(request.task, request.arguments):
                raise KeyConflictError(
                    f"key {request.target!r} belongs to another call of {run.record.task}; pass the same"
                    " arguments, or use another key"
                )
            return False
        backlog, limit = request.queue or request.task, self._workplace.config.waiting_max
        if self._workplace.unfinished[backlog] >= limit:
            raise OverloadedError(
                f"{backlog} has waiting_max={limit:,} unfinished runs; submit later, or raise the limit"
            )
        self._workplace.committer.check_space(is_step=request.is_step)
        return True

    def add(self, request: Submit) -> None:
        """Record a new run, and start it if it is due and a slot is free."""
        now = self._workplace.clock.wall()
        self._sequence += 1
        record = RunRecord(
            request.target,
            request.task,
            request.version,
            digest_of(request.task, request.arguments),
            request.queue,
            request.is_keyed,
            submitted=now,
            sequence=self._sequence,
            due=0.0,
            on=request.on,
            priority=request.priority,
            call_id=request.call_id,
        )
        run = self._runs[record.id] = _Run(RunParts(record), self._shard)
        run.set_arguments(request.arguments)
        self._workplace.unfinished[run.backlog] += 1
        self._wait(run, *((Why.DELAY, now + request.delay) if request.delay else (Why.QUEUE, 0.0)))

    async def watch(self, request: Watch) -> RunRecord:
        """Return a copy of a run's record, once it has ended or `request.wait` seconds have passed."""
        run = self._find(request.target)
        if request.wait:
            await self.wait_for_end(request.target, request.wait)
        return copy.copy(run.record)

    async def wait_for_end(self, run_id: str, timeout: float | None = None) -> None:
        """Return when a run has ended or is unknown, the shard is lost, or `timeout` seconds have passed."""
        if (run := self._runs.get(run_id)) is not None and not run.record.state.has_ended:
            run.ended = run.ended or asyncio.Event()
            await wait_for_event(run.ended, timeout)

    def send(self, request: Send) -> bool:
        """Store a signal; return False if the run can no longer receive it."""
        run = self._find(request.target)
        if run.record.state in (RunState.DONE, RunState.CANCELLED):
            return False
        run.check_signal_fits(len(request.value))
        if request.name not in run.record.signals:  # An awaited signal lets work end.
            self._workplace.committer.check_space(is_step=request.is_step)
        run.add_signal(SignalRecord(request.name, request.value, self._workplace.clock.wall()))
        if run.execution is not None:
            run.execution.on_signal()
        elif run.seat is None and request.name in run.record.signals:
            self._schedule(run)
        return True

    def cancel(self, run_id: str) -> bool:
        """Cancel a run; return False if it has ended before."""
        run = self._find(run_id)
        if run.record.state.has_ended:
            return False
        execution = run.execution
        run.record.crashes, run.record.difference = 0, ""
        # A replay stops at a step. A body that has reached none would do its whole work again.
        run.record.needs_cleanup = bool(run.steps) or (
            execution is not None and execution.has_reached_step
        )
        self._end(run, RunState.CANCELLED)
        # In the middle of a replay, the body would not yet know the steps that it has to undo.
        if execution is not None and execution.is_under_way and not execution.is_replaying:
            assert run.seat is not None
            run.seat.begin_cleanup()
        else:
            self._detach(run)
            if run.record.needs_cleanup:
                self._enqueue(run)
        return True

    def retry(self, run_id: str) -> bool:
        """Continue a failed or changed run; return False if it is neither, or is a failed step."""
        run = self._find(run_id)
        record = run.record
        # The retry of a workflow makes a new run for its failed step. Nobody awaits the old one.
        if record.state is RunState.FAILED and not record.call_id:
            run.reopen("")
            self._workplace.unfinished[run.backlog] += 1
            record.failures, record.crashes, record.ended = 0, 0, None
        elif record.state is not RunState.CHANGED:
            return False
        self._detach(run)
        self._wait(run, Why.QUEUE, 0.0)
        return True

    def _find(self, run_id: str) -> _Run:
        if (run := self._runs.get(run_id)) is None:
            raise UnknownRunError(
                f"no run has the id {run_id!r}; a finished run is remembered for"
                f" {self._workplace.config.keep_finished:g} s, or longer if it has a key or has failed"
            )
        return run

    # -- scheduling ------------------------------------------------------------------------------

    def _wait(self, run: _Run, why: Why, due: float) -> None:
        """Record that a run waits until the wall time `due`, and schedule it."""
        record = run.record
        record.state, record.why, record.due, record.signals = RunState.WAITING, why, due, ()
        record.may_hide_timeout = False
        run.save()
        self._schedule(run)

    def _schedule(self, run: _Run) -> None:
        record = run.record
        self._shard.cancel_timer(run)
        is_due = record.may_hide_timeout or record.due <= self._workplace.clock.wall()
        if is_due or any(map(run.has_signal, record.signals)):
            self._enqueue(run)
        elif record.due < math.inf:
            self._shard.at(run, record.due, partial(self._enqueue, run))

    def _enqueue(self, run: _Run, *, is_last_chance: bool = False) -> None:
        record = run.record
        spec = self._workplace.catalog.tasks.get(record.task)
        # Older code would pass the steps of a later version, and no code would then match the run.
        # It attempts a clean-up only as the last chance, before the run is removed.
        if spec is None or (spec.version < record.version and not is_last_chance):
            if record.why is not Why.CODE and self._workplace.is_worker:
                text = "durable.unknown_task run=%s task=%s version=%d"
                logger.warning(text, record.id, record.task, record.version)
                record.why = Why.CODE
                run.save()
            return
        lane = None
        # Only the owner can replay the steps that older code has made.
        if spec.on is not None and not run.steps:
            if record.needs_cleanup:  # Older code was cancelled in its first step.
                self._end_cleanup(run)
                return
            on, is_suspect = record.on or spec.on, self._is_suspect(record)
            lane = self._dispatcher.lane(
                spec.name, on, version=record.version, is_suspect=is_suspect
            )
            if record.why is not Why.WORKER:  # A takeover must not write the whole backlog again.
                record.why = Why.WORKER
                run.save()
        gates, abort = partial(self._gates, record, spec, lane), partial(self._abort_cleanup, run)
        run.seat = RunSeat(run, gates, self._priority(record), abort)
        run.seat.request(partial(self._start, run, spec, run.seat, lane))

    def _is_suspect(self, record: RunRecord) -> bool:
        return record.crashes >= max(1, self._workplace.config.crashes_max - 1)

    def _gates(self, record: RunRecord, spec: TaskSpec, lane: Lane | None) -> Gates:
        """Return the gates that a run has to pass now."""
        workplace, catalog = self._workplace, self._workplace.catalog
        gates = []
        if record.queue in catalog.concurrency:
            gate = HardGate(catalog.concurrency[record.queue], record.queue)
            gates.append(self._queues.setdefault(record.queue, gate))
        elif record.task in catalog.schedules:
            # The schedule awaits only its latest tick, but `retry` can continue any earlier one.
            name = f"{record.task}:"  # No queue has a colon.
            gates.append(self._queues.setdefault(name, HardGate(1, record.task)))
        if lane is not None:
            return gates, [lane]
        worker = [workplace.suspects] if self._is_suspect(record) else []
        # In a queue, an async run could pass a blocking one that waits at this gate.
        if not (spec.is_async or record.queue):
            worker.append(workplace.threads.gate)
        return gates, [*worker, workplace.bodies]

    def _start(
        self, run: _Run, spec: TaskSpec, seat: RunSeat, lane: Lane | None, slot: Slot
    ) -> None:
        if self._shard.is_lost:
            return
        run.record.difference, run.record.may_hide_timeout = "", False
        # A run that was cancelled in storage first replays its steps, to reach the place where it waited.
        mode = Mode.REPLAY if run.record.needs_cleanup else Mode.FORWARD
        seat.start(execution := Execution(run, spec, seat, mode))
        remote = None if lane is None else lane.remote_of(slot)
        if remote is not None and remote.worker != self._workplace.member:
            run.record.member, run.record.why = remote.worker, Why.WORKER
            run.save()
        task = self._shard.spawn(self._execute(run, execution, remote), f"run.{spec.name}")
        task.add_done_callback(lambda _: seat.close())

    async def _execute(self, run: _Run, execution: Execution, remote: RemoteSlot | None) -> None:
        with suppress(CacheError):  # The shard is lost, which the execution detects.
            await self._shard.commit()
        if run.steps:
            await self._pace_replay(run)
        if remote is None:
            outcome = await execute(execution)
        else:
            outcome = await execution.conclude(partial(self._dispatcher.compute, remote, run))
        if run.execution is execution and not self._shard.is_lost:
            self._detach(run)
            self._conclude(run, execution, outcome)

    async def _pace_replay(self, run: _Run) -> None:
        """Wait for a loop iteration with time left for a replay, because a recorded step never yields."""
        gate, granted = self._workplace.replays, asyncio.Event()

        def on_granted() -> None:
            granted.set()
            asyncio.get_running_loop().call_soon(slot.release)

        amounts = {gate: min(len(run.steps), gate.limit)}
        slot = Slot([gate], on_granted, self._priority(run.record), amounts)
        slot.request()
        await granted.wait()

    def _may_clean_up(self, record: RunRecord) -> bool:
        return record.needs_cleanup and record.crashes < self._workplace.config.crashes_max

    def _abort_cleanup(self, run: _Run) -> None:
        warn_of_cleanup(run, "it took longer than cleanup_timeout")
        self._end_cleanup(run)

    def _end_cleanup(self, run: _Run) -> None:
        self._detach(run)
        run.record.needs_cleanup = False
        run.save()
        self._cancel_placed(run)

    def _detach(self, run: _Run) -> None:
        seat, run.seat = run.seat, None
        if seat is not None:
            seat.detach()

    # -- outcomes --------------------------------------------------------------------------------

    def _conclude(self, run: _Run, execution: Execution, outcome: Outcome) -> None:
        record, spec = run.record, execution.spec
        if record.state is RunState.CANCELLED:
            self._end_cleanup(run)
            if isinstance(outcome, Failure):
                warn_of_cleanup(run, f"it failed\n{outcome.trace}{outcome}")
            elif isinstance(outcome, Changed):
                warn_of_cleanup(run, outcome.difference)
                if execution.mode is Mode.REPLAY:  # The next owner may have code that matches.
                    record.needs_cleanup, record.difference = True, outcome.difference
                    record.crashes -= 1  # `RunSeat.start` has counted one in advance.
                    run.save()
            return
        if not isinstance(outcome, Interrupted):
            record.crashes = 0
        match outcome:
            case Interrupted(is_crash):
                if is_crash:
                    self._count_crash(run)
                else:
                    self._wait(run, Why.QUEUE, 0.0)
                # The run keeps its turn, as it does when its owner is replaced.
                if run.seat is not None:
                    run.seat.go_first()
            case bytes():
                record.result = outcome
                run.set_arguments(b"")
                self._end(run, RunState.DONE)
            case Changed(difference):
                logger.error("durable.code_changed run=%s: %s", record.id, difference)
                record.state, record.difference = RunState.CHANGED, difference
                run.save()
            case Restarted(arguments):
                self._cancel_placed(run)
                run.remove_steps(list(run.steps))
                run.set_arguments(arguments)
                record.version, record.failures, record.has_lost_worker = spec.version, 0, False
                record.generation += 1
                self._wait(run, Why.QUEUE, 0.0)
            case Failure():
                self._retry_or_fail(run, spec, outcome)
            case None:
                self._retry_or_fail(run, spec, Failure.of(spec.cancelled_error()))

    def _retry_or_fail(self, run: _Run, spec: TaskSpec, failure: Failure) -> None:
        record = run.record
        record.failures += 1
        record.failure, record.code = failure, spec.code
        if failure.is_final or record.failures > spec.retries:
            self._fail(run, failure)
            return
        logger.info(
            "durable.attempt_failed run=%s task=%s error=%s", record.id, spec.name, failure.kind
        )
        self._cancel_placed(run)
        run.reopen("")
        pause = backoff(spec.backoff, record.failures, self._workplace.rng)
        self._wait(run, Why.RETRY, self._workplace.clock.wall() + max(pause, failure.retry_after))

    def _fail(self, run: _Run, failure: Failure) -> None:
        record = run.record
        logger.error(
            "durable.run_failed run=%s task=%s\n%s%s",
            record.id,
            record.task,
            failure.trace,
            failure,
        )
        record.failure = failure
        self._end(run, RunState.FAILED)

    def _end(self, run: _Run, state: RunState) -> None:
        run.record.state, run.record.ended = state, self._workplace.clock.wall()
        run.record.signals = ()  # A timeout can end a parked run, which no signal may start again.
        run.save()
        self._uncount(run)
        if self._workplace.is_worker:  # See `restore`.
            self._remove_later(run, 0.0)
        self._cancel_placed(run)
        run.wake_watchers()

    def _cancel_placed(self, run: _Run) -> None:
        """Cancel the runs of the open steps that have `on=`, because no body will await them."""
        for step in run.steps.values():
            if step.run and not step.has_ended:
                request = Cancel(step.run, "abandoned", is_keyed=False)
                self._shard.spawn(BACKGROUND.run(partial(self._send_cancel, request)), "cancel")

    async def _send_cancel(self, request: Cancel) -> None:
        if not self._shard.is_lost:
            await self._shard.commit()  # Until then, a next owner would still need the run.
            await self._call_owner(request)

    def _uncount(self, run: _Run) -> None:
        unfinished = self._workplace.unfinished
        unfinished[run.backlog] -= 1
        if not unfinished[run.backlog]:
            del unfinished[run.backlog]

    def _remove_later(self, run: _Run, earliest: float) -> None:
        record, config = run.record, self._workplace.config
        keep = config.keep_keyed if record.is_keyed else config.keep_finished
        if record.state is RunState.FAILED:
            keep = max(keep, config.keep_failed)
        assert record.ended is not None
        self._shard.at(run, max(record.ended + keep, earliest), partial(self._remove, run))

    def _remove(self, run: _Run) -> None:
        """Remove a finished run, but first let its clean-up run, even with older code."""
        if run.seat is None and self._may_clean_up(run.record) and not run.record.difference:
            self._enqueue(run, is_last_chance=True)  # No owner had the run's version.
        if run.seat is not None:  # Its clean-up has not ended.
            self._remove_later(
                run, self._workplace.clock.wall() + self._workplace.config.keep_finished
            )
            return
        run.remove()
        del self._runs[run.record.id]

    # -- the end of the ownership ----------------------------------------------------------------

    def suspend(self) -> None:
        """Halt the bodies, and record that their runs did not crash."""
        for run in self._runs.values():
            if run.record.state is RunState.RUNNING and run.execution is not None:
                self._detach(run)
                run.record.state = RunState.WAITING
                run.save()

    def close(self) -> None:
        """Halt the bodies and free their slots, after the shard was lost."""
        for run in self._runs.values():  # First, so that no freed slot goes to a run of this shard.
            if run.seat is not None:
                run.seat.withdraw()
        for run in self._runs.values():
            self._detach(run)
            run.wake_watchers()
            if not run.record.state.has_ended:
                self._uncount(run)
        self._runs.clear()
