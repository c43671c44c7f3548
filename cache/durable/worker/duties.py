"""Submits the ticks of schedules, and keeps singletons running."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import Context
from typing import Final
from zoneinfo import ZoneInfo

from cache.database.client import DatabaseClient
from cache.database.config import BACKOFF_MAX
from cache.database.jobs.cron import Schedule, Tick
from cache.database.jobs.duties import BeginSingleton, EndSingleton, SubmitTick
from cache.database.jobs.errors import FencedError
from cache.database.jobs.rows import ScheduleRecord
from cache.database.jobs.values import Failure
from cache.durable.catalog import Catalog, TaskSpec, backoff
from cache.durable.frames import CURRENT, Frame
from cache.durable.worker.calls import call_function
from cache.durable.worker.threads import Threads
from cache.errors import ClosedError
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

TICKS_PER_TURN: Final = 200
"""Missed ticks that are counted in one turn of the event loop."""

MISSED_MAX: Final = 100_000
"""Missed ticks at which the count stops. After a clock was decades behind, it could take hours."""


async def tick_of(record: ScheduleRecord, spec: TaskSpec, now: float) -> SubmitTick:
    """Return the operation that submits the latest tick of a schedule that is due."""
    schedule = Schedule(record.when, ZoneInfo(record.zone))
    due, missed = next(ticks := schedule.after(record.last)), 0
    while (later := next(ticks, None)) is not None and later.timestamp() <= now:
        due, missed = later, missed + 1
        if missed == MISSED_MAX:
            due = schedule.latest(due, now)
            break
        if missed % TICKS_PER_TURN == 0:
            await asyncio.sleep(0)
    arguments = record.arguments or spec.signature.encode((Tick(due, missed),), {}, 1024)
    queue = "" if spec.queue is None else f"{spec.queue}::"
    submit = spec.submit(f"{queue}{record.name}::{due.isoformat()}", arguments, is_keyed=True)
    return SubmitTick(record, due.timestamp(), missed, submit)


class Singletons:
    """The singletons that one worker has claimed."""

    def __init__(self, client: DatabaseClient, catalog: Catalog, threads: Threads) -> None:
        self.running: dict[str, asyncio.Task[None]] = {}
        self.tasks: dict[asyncio.Task[None], str] = {}
        """Also has those that were stopped, and have yet to end."""
        self._scope = Scope("cache.durable.singleton")
        self._client, self._catalog, self._threads = client, catalog, threads

    def start(self, name: str, token: int) -> None:
        """Call a singleton until `stop`."""
        work = self._keep_running(self._catalog.singletons[name], token, self._client.name)
        task = Context().run(self._scope.spawn, work, name=name)
        self.running[name], self.tasks[task] = task, name
        task.add_done_callback(self.tasks.pop)

    def stop(self) -> None:
        """Cancel all singletons. Another worker gets each one when its call has ended."""
        running, self.running = self.running, {}
        for task in running.values():
            task.cancel()

    async def _keep_running(self, spec: TaskSpec, token: int, worker: str) -> None:
        client, own = self._client, asyncio.current_task()
        error, failures = None, 0
        try:
            with suppress(FencedError, ClosedError):
                while (
                    self.running.get(spec.name) is own
                ):  # The call may have swallowed the cancellation.
                    await client.insist(BeginSingleton(spec.name, worker, error))
                    started_at = client.clock.monotonic()
                    # The call has its own task, so that its code cannot cancel this loop.
                    async with asyncio.TaskGroup() as group:
                        call = group.create_task(self._call(spec, token))
                    error = (
                        str(Failure.of(spec.cancelled_error()))
                        if call.cancelled()
                        else call.result()
                    )
                    has_lasted = client.clock.monotonic() - started_at > BACKOFF_MAX
                    failures = 1 if error is None or has_lasted else failures + 1
                    await asyncio.sleep(backoff(spec.backoff, failures, client.rng))
        finally:
            client.insist(EndSingleton(spec.name, worker))

    async def _call(self, spec: TaskSpec, token: int) -> str | None:
        """Call a singleton once; return the text of its error, if it raises one."""
        CURRENT.set(Frame(spec.name, token, spec.version))
        try:
            await call_function(spec, (), {}, self._threads)
        except Exception as error:
            # `logging` reads attributes of the exception, which may raise.
            with suppress(Exception):
                logger.exception("durable.singleton_failed name=%s", spec.name)
            return str(Failure.of(error))
        return None
