"""`Runner`: executes the runs that a worker has claimed, and records how each of them ends."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from msgspec.structs import replace

from cache.database.client import DatabaseClient
from cache.database.jobs import holding
from cache.database.jobs.claims import Room
from cache.database.jobs.errors import FencedError
from cache.database.jobs.operation import Operation
from cache.database.jobs.poll import News
from cache.database.jobs.rows import Offer, Reported, RunRow, Why, begins_cleanup
from cache.database.jobs.transitions import has_exhausted_call
from cache.database.jobs.values import Failure
from cache.durable.catalog import Catalog
from cache.durable.supervisor.monitor import Monitor
from cache.durable.worker.branch import execute
from cache.durable.worker.execution import (
    Changed,
    Evicted,
    Execution,
    LoopTurns,
    Mode,
    Outcome,
    Restarted,
)
from cache.durable.worker.threads import StartThread, Threads
from cache.errors import ClosedError, UsageError
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

PARKED_MAX: Final = 1000
"""Waiting runs that stay in memory although they could leave it unnoticed. The oldest then does."""

SERVED_MAX: Final = 64
"""Queues and tasks whose latest start is remembered, so that the others get their turn first."""

DOUBT: Final = 30.0
"""Seconds for which a run that is repeated after a crash keeps the next such run from starting."""

SUSPECT_WAIT: Final = 5.0
"""Seconds for which a busy process leaves a suspect to an idle one, such as the replacement of its last."""

NOTE_INTERVAL: Final = 0.25
"""Seconds between two writes of a run's progress."""


class Runner:
    """The `Host` of one worker's executions. It rings the client's bell when a slot has become free."""

    def __init__(
        self,
        client: DatabaseClient,
        catalog: Catalog,
        offer: Offer,
        start: StartThread,
        monitor: Monitor | None,
    ) -> None:
        self.monitor = monitor
        config, on_room = client.config, client.bell.ring
        self.client, self.turns, self.threads = (
            client,
            LoopTurns(),
            Threads(config.threads_max, on_room, start),
        )
        self.executions: dict[tuple[int, int], Execution] = {}
        """Those that have not ended, by the `seq` and the token of their run."""
        self.active: dict[Execution, tuple[Reported | None, str]] = {}
        """Those that have a slot, each with the progress and the step that are stored."""
        self.tasks: dict[asyncio.Task[None], str] = {}
        """The bodies, each with the name of its task. One that swallows its cancellation stays."""
        self.code, self.ended_count = catalog.code, 0
        self.is_retiring = False
        self._suspect_since = math.inf
        self._stuck: set[Execution] = set()
        self._scope = Scope("cache.durable.run")
        self._catalog, self._offer, self._on_room = catalog, offer, on_room
        bodies, threads = config.bodies_max, config.threads_max
        self._room = Room(bodies, bodies, 1, threads, dict(config.resources))
        self._parked: dict[Execution, None] = {}
        """Those that could leave memory."""
        self._early_news: dict[Execution, list[News]] = {}
        """The news for those whose records are still being read."""
        self._lines: WeakValueDictionary[str | None, asyncio.Lock] = WeakValueDictionary()
        """Lets one run of each queue at a time request a place, when its wait has ended."""
        self._is_note_due = False

    def room(self) -> Room:
        """Return the runs that could start now."""
        room = self._room.copy()
        # While steps wait for threads, a run joins their line, or it would never get one.
        room.threads = min(room.threads, free if (free := self.threads.free_count) >= 0 else 1)
        if (monitor := self.monitor) is None:
            return room
        since = self.client.loop.time() - DOUBT
        room.doubted = int(
            not any(one.lane.is_doubted and one.began_at > since for one in self.active)
        )
        if self.active and self.client.loop.time() < self._suspect_since + SUSPECT_WAIT:
            room.suspects = 0
        return monitor.narrow(
            room, [one.lane for one in self.active], has_worked=self.ended_count > 0
        )

    def note_suspect(self, *, is_due: bool) -> None:
        """Learn whether the latest look has seen a suspect."""
        self._suspect_since = (
            min(self._suspect_since, self.client.loop.time()) if is_due else math.inf
        )

    @property
    def is_drained(self) -> bool:
        """Whether it retires, and executes only what will never end."""
        return self.is_retiring and self._stuck.issuperset(self.active)

    def retire(self, stuck: Execution | None) -> None:
        """See `ExecutionHost.retire`."""
        if stuck in self._stuck:
            return
        self._stuck.update([stuck] if stuck else ())
        self.is_retiring = True
        self.threads.release()  # The others must not wait for a thread that never ends.
        for execution in self.executions.values():
            if execution.is_parked:
                self._evict_soon(execution)

    def start(self, run: RunRow, arguments: bytes) -> None:
        """Execute a run that was claimed."""
        details, catalog = run.details, self._catalog
        mode = Mode.REPLAY if details.is_cancelled else Mode.FORWARD
        execution = Execution(
            self, run, arguments, catalog.tasks[run.task].for_run(details.extras), mode
        )
        self.executions[run.seq, run.token] = execution
        self._occupy(execution)
        if (served := self._room.served)[-1:] != [group := execution.lane.group]:
            self._room.served = [*(one for one in served[-SERVED_MAX:] if one != group), group]
        if details.has_steps or run.mail:
            self._early_news[execution] = []
        context = catalog.carried.context(details.extras.context)
        monitor = None if details.end_by is None else self.monitor
        interrupt = None if monitor is None else context.run(monitor.follow)
        task = context.run(self._scope.spawn, self._execute(execution), name=run.task)
        self.tasks[task] = run.task
        task.add_done_callback(self.tasks.pop)
        if details.end_by is not None:
            left = details.end_by - details.starts[-1][0]
            timer = self.client.loop.call_later(left, self._stop_overdue, execution, interrupt)
            task.add_done_callback(lambda _: timer.cancel())

    def _stop_overdue(self, execution: Execution, interrupt: Callable[[], None] | None) -> None:
        """Release a run at its deadline. `EndLate` fails it before any worker can claim it again."""
        if not execution.is_cancelled:  # A clean-up has limits of its own.
            execution.halt(Evicted(0.0, {}))
            if interrupt is not None:
                interrupt()

    async def _execute(self, execution: Execution) -> None:
        if execution in self._early_news:
            try:
                history = await execution.wait_for(
                    self.client.insist(holding.LoadRun(execution.run.seq))
                )
            except Exception as error:  # noqa: BLE001  # The run shows it.
                return execution.halt(Failure.of(error))
            finally:
                early = self._early_news.pop(execution)
            for place, record in history.steps.items():
                execution.steps.put(place, record)
            execution.cleanups_ahead.update(filter(begins_cleanup, history.steps))
            execution.mail.add(history.mail, execution.run.mail)
            for news in early:
                self.deliver(news)
        if (
            execution.mode is Mode.REPLAY and not execution.steps
        ):  # It would do its whole work again.
            return execution.halt(b"")
        return await execution.conclude(partial(execute, execution))

    def deliver(self, news: News) -> None:
        """Pass mail or a cancellation to its execution."""
        if (execution := self.executions.get((news.seq, news.token))) is None:
            return
        if execution in self._early_news:
            self._early_news[execution].append(news)
            return
        if news.is_cancelled:
            execution.on_cancelled()
        execution.mail.add(news.mail, news.number)

    def halt_all(self) -> None:
        """Stop all bodies, and record nothing."""
        for execution in list(self.executions.values()):
            execution.halt()

    # -- slots -----------------------------------------------------------------------------------

    def _occupy(self, execution: Execution) -> None:
        if execution not in self.active and not execution.has_ended:
            self.active[execution] = execution.progress, ""
            self._room.take(execution.lane, self._offer.tasks[execution.run.task])

    def _vacate(self, execution: Execution, *, has_ended: bool) -> None:
        if execution in self.active:
            if execution.progress != self.active[execution][0] or not has_ended:
                self.note(execution)
            del self.active[execution]
            self._room.take(execution.lane, self._offer.tasks[execution.run.task], -1)
            self._on_room()

    def note_soon(self) -> None:
        """See `ExecutionHost.note_soon`."""
        if not self._is_note_due:
            self._is_note_due, loop = True, self.client.loop
            with suppress(RuntimeError):  # A thread has outlived the loop.
                loop.call_soon_threadsafe(loop.call_later, NOTE_INTERVAL, self._note_all)

    def _note_all(self) -> None:
        self._is_note_due = False
        for execution in self.active:
            self.note(execution)

    def note(self, execution: Execution) -> None:
        """Store the progress and the current step of a run that has a slot, if they have changed."""
        if (current := (execution.progress, execution.step)) != self.active[execution]:
            self.active[execution] = current
            self.client.insist(holding.Note(execution.run.seq, execution.run.token, *current))

    def park(self, execution: Execution) -> None:
        """See `ExecutionHost.park`."""
        run, waits = execution.run, execution.waits
        first = min(waits, key=lambda wait: wait.until, default=None)
        until = math.inf if first is None else first.until
        signals = tuple(sorted({wait.signal for wait in waits if wait.signal is not None}))
        why = Why.SIGNAL if signals else Why.QUEUE if first is None else first.why
        execution.send(
            holding.Park(run.seq, run.token, why, None if until == math.inf else until, signals)
        )
        self._vacate(execution, has_ended=False)
        if self.is_retiring:
            self._evict_soon(execution)
        elif not (execution.is_cancelled or execution.guards):
            self._parked[execution] = None
        if len(self._parked) > PARKED_MAX:
            self._evict_soon(next(iter(self._parked)))

    def _evict_soon(self, execution: Execution) -> None:
        self._parked.pop(execution, None)
        # Mail may have ended its wait already, without its task having run yet.
        self.client.loop.call_soon(self._evict, execution, execution.mail.seen)

    def _evict(self, execution: Execution, seen: int) -> None:
        if execution.is_idle and execution.mail.seen == seen and not execution.is_cancelled:
            offset = self.client.clock.wall() - self.client.loop.time()
            ends = {place: limit.when() for limit, place in execution.limits.items()}
            deadlines = {place: when + offset for place, when in ends.items() if when is not None}
            due = min([math.inf, *(wait.until for wait in execution.waits), *deadlines.values()])
            execution.halt(Evicted(due, deadlines))

    async def resume(self, execution: Execution) -> None:
        """See `ExecutionHost.resume`."""
        run, bell = execution.run, self.client.bell
        self._parked.pop(execution, None)
        limit = self._offer.concurrency.get(execution.lane.queue or "")
        resume = holding.Resume(run.seq, run.token, limit)
        if limit is None:
            self._occupy(execution)
            await execution.wait_for(execution.send(resume))
            return
        line = self._lines.setdefault(run.queue, asyncio.Lock())
        async with line:
            count = bell.count
            while not await execution.wait_for(execution.send(resume)):
                await bell.wait(count, self.client.poll_interval)
                count = bell.count
        self._occupy(execution)

    # -- outcomes --------------------------------------------------------------------------------

    def conclude(self, execution: Execution, outcome: Outcome) -> None:
        """See `ExecutionHost.conclude`."""
        del self.executions[execution.run.seq, execution.run.token]
        self._parked.pop(execution, None)
        self._vacate(execution, has_ended=True)
        if outcome is not None:
            self.ended_count += 1
            sent = execution.send(self._ending(execution, outcome))
            sent.add_done_callback(partial(self._on_stored, execution))

    def _on_stored(self, execution: Execution, sent: asyncio.Future[None]) -> None:
        """Fail a run whose ending the database cannot take, or it would stay here for good."""
        error = sent.exception()
        if isinstance(error, Exception) and not isinstance(error, FencedError | ClosedError):
            self.client.insist(self._ending(execution, replace(Failure.of(error), is_final=True)))

    def _ending(
        self, execution: Execution, outcome: bytes | Failure | Changed | Restarted | Evicted
    ) -> Operation[None]:
        run, spec = execution.run, execution.spec
        match outcome:
            case Changed() | bytes() if execution.has_missed_cleanup(outcome):
                text = (
                    "its replay did not reach the clean-up that had begun; either the code has changed, or"
                    " it was cancelled outside a step. Wait with cache.durable.sleep or signal"
                )
                return self._ending(execution, Failure.of(UsageError(text)))
            case Changed(difference):
                logger.error("durable.code_changed run=%s: %s", run.id, difference)
                return holding.Refuse(run.seq, run.token, difference)
            case Restarted(arguments, tenant):
                return holding.Restart(run.seq, run.token, arguments, spec.version, tenant)
            case Evicted(due, deadlines):
                until = None if due == math.inf else due
                return holding.EvictRun(run.seq, run.token, until, execution.mail.seen, deadlines)
            case Failure():
                pause = self._pause_after(execution, outcome)
                return holding.Fail(
                    run.seq, run.token, outcome, spec.code, pause, execution.is_cancelled
                )
            case bytes():
                return holding.Succeed(run.seq, run.token, outcome, not execution.is_cancelled)

    def _pause_after(self, execution: Execution, failure: Failure) -> float | None:
        """Log a failure, and return the seconds before the next attempt if there is one."""
        run, spec, failures = execution.run, execution.spec, execution.run.details.failures + 1
        pause = spec.pause_after(failures, self.client.rng)
        is_last = not spec.may_retry(failure) or has_exhausted_call(execution.steps.records, "")
        if execution.is_cancelled or is_last or pause is None:
            event = "cleanup_failed" if execution.is_cancelled else "run_failed"
            logger.error(
                "durable.%s run=%s task=%s\n%s%s", event, run.id, run.task, failure.trace, failure
            )
            return None
        logger.info(
            "durable.attempt_failed run=%s task=%s error=%s", run.id, run.task, failure.kind
        )
        return max(pause, failure.retry_after)
