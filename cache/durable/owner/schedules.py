"""The cron schedules and singletons of a shard. Each belongs to the shard of its task's name."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from cache.durable.catalog import BACKOFF_MAX, Schedule, TaskSpec, Tick, backoff
from cache.durable.frames import CURRENT, Frame
from cache.durable.messages import Submit
from cache.durable.owner.branch import call_function
from cache.durable.owner.runs import Runs
from cache.durable.owner.shard import Shard
from cache.durable.records import (
    SCHEDULE,
    SINGLETON,
    ScheduleRecord,
    ShardRecords,
    SingletonRecord,
    key_of,
)
from cache.durable.values import Failure
from cache.errors import CacheError
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

CLOCK_INTERVAL: Final = 60.0
"""Seconds after which a schedule reads the wall clock again, because that may have been set."""

TICKS_PER_TURN: Final = 200
"""Missed ticks that are counted in one turn of the event loop."""

MISSED_MAX: Final = 100_000
"""Missed ticks at which the count stops. After a clock was decades behind, it could take hours."""


class Schedules:
    """Submits the ticks of schedules, and keeps singletons running."""

    def __init__(self, shard: Shard, runs: Runs) -> None:
        self._shard = shard
        self._workplace = shard.workplace
        self._runs = runs
        self._tasks: list[asyncio.Task[None]] = []
        self._has_stopped = False

    def start_schedule(
        self, spec: TaskSpec, schedule: Schedule, stored: ScheduleRecord | None
    ) -> None:
        """Continue a schedule. A new or changed one begins now, without missed ticks."""
        if stored is None or (stored.when, stored.zone) != (schedule.when, schedule.zone.key):
            now, run = self._workplace.clock.wall(), "" if stored is None else stored.run
            stored = ScheduleRecord(schedule.when, schedule.zone.key, now, run)
            self._shard.put(key_of(SCHEDULE, spec.name), stored)
        elif not stored.is_declared:
            self._shard.put(key_of(SCHEDULE, spec.name), replace(stored, is_declared=True))
        self._spawn(self._tick(spec, schedule, stored), spec.name)

    def mark_removed(self, stored: ShardRecords) -> None:
        """Record which of the stored schedules and singletons this worker's code lacks."""
        catalog = self._workplace.catalog
        for name, record in stored.schedules.items():
            if record.is_declared and name not in catalog.schedules:
                self._shard.put(key_of(SCHEDULE, name), replace(record, is_declared=False))
        for name in stored.singletons:
            if name not in catalog.singletons:
                self._shard.put(key_of(SINGLETON, name), None)

    def start_singleton(self, spec: TaskSpec) -> None:
        """Run a singleton. Its shard stays here until this member leaves."""
        self._shard.add_busy(1)
        self._spawn(self._keep_running(spec), spec.name).add_done_callback(
            lambda _: self._shard.add_busy(-1)
        )

    def stop(self) -> None:
        """Cancel all schedules and singletons."""
        tasks, self._tasks, self._has_stopped = self._tasks, [], True
        for task in tasks:
            task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        self._tasks.append(self._shard.spawn(work, name))
        return self._tasks[-1]

    async def _tick(self, spec: TaskSpec, schedule: Schedule, record: ScheduleRecord) -> None:
        clock, limit = self._workplace.clock, self._workplace.config.payload_bytes_max
        while (due := next(ticks := schedule.after(record.last), None)) is not None:
            while (left := due.timestamp() - clock.wall()) > 0:  # noqa: ASYNC110  # No event marks it.
                await asyncio.sleep(min(left, CLOCK_INTERVAL))
            await self._runs.wait_for_end(record.run)
            missed, now = 0, clock.wall()
            while (later := next(ticks, None)) is not None and later.timestamp() <= now:
                due, missed = later, missed + 1
                if missed == MISSED_MAX:
                    due = schedule.latest(due, now)
                    break
                if missed % TICKS_PER_TURN == 0:
                    await asyncio.sleep(0)
            if self._shard.is_lost:
                return
            # The run and the progress of the schedule are in one write.
            run = f"{spec.name}::{due.isoformat()}"
            arguments = spec.signature.encode((Tick(due, missed),), {}, limit)
            submit = Submit(run, spec.name, spec.version, arguments, None, is_keyed=True, delay=0.0)
            if not self._runs.has(run):
                self._runs.add(submit)
            record = ScheduleRecord(record.when, record.zone, due.timestamp(), run, missed)
            self._shard.put(key_of(SCHEDULE, spec.name), record)

    async def _keep_running(self, spec: TaskSpec) -> None:
        workplace = self._workplace
        CURRENT.set(Frame(spec.name, self._shard.token, spec.version))
        error, failures = None, 0
        while not self._has_stopped:  # The function may have swallowed the cancellation.
            record = SingletonRecord(workplace.member, workplace.clock.wall(), error)
            self._shard.put(key_of(SINGLETON, spec.name), record)
            with suppress(CacheError):
                await self._shard.commit()
            if self._shard.is_lost:
                return
            started_at = workplace.clock.monotonic()
            # The call has its own task, so that its code cannot cancel this loop.
            async with asyncio.TaskGroup() as group:
                call = group.create_task(self._call(spec))
            error = str(Failure.of(spec.cancelled_error())) if call.cancelled() else call.result()
            has_lasted = workplace.clock.monotonic() - started_at > BACKOFF_MAX
            failures = 1 if error is None or has_lasted else failures + 1
            if not self._has_stopped:
                await asyncio.sleep(backoff(spec.backoff, failures, workplace.rng))

    async def _call(self, spec: TaskSpec) -> str | None:
        """Call a singleton once; return the text of its error, if it raises one."""
        try:
            await call_function(spec, (), {}, self._workplace.threads)
        except Exception as error:
            # `logging` reads attributes of the exception, which may raise.
            with suppress(Exception):
                logger.exception("durable.singleton_failed name=%s", spec.name)
            return str(Failure.of(error))
        return None
