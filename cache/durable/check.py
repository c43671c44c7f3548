"""Replays unfinished and failed runs against the current code, to find the differences before a deploy."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from random import Random

from cache.clock import SystemClock
from cache.cluster.scope import Scope
from cache.durable.catalog import Catalog, TaskSpec
from cache.durable.config import AppConfig
from cache.durable.owner.branch import execute
from cache.durable.owner.committer import Committer
from cache.durable.owner.execution import Changed, Execution, Mode, Wait
from cache.durable.owner.gates import Gate
from cache.durable.owner.shard import Shard, Workplace
from cache.durable.owner.stored_run import StoredRun
from cache.durable.owner.threads import Threads
from cache.durable.records import RunState
from cache.durable.reports import Report
from cache.durable.store import MemoryStore
from cache.errors import CodecError


@dataclass(frozen=True, slots=True)
class Difference:
    """The first place at which the code does not match an unfinished or failed run.

    For a record that cannot be decoded, `run` and `task` are empty.
    """

    run: str
    task: str
    text: str


class _NoSeat:
    """A `Seat` for executions that only replay. It halts one that has finished."""

    execution: Execution

    def park(self, waits: Collection[Wait], latest: float) -> None:
        self.execution.halt()

    async def resume(self) -> None:
        pass

    async def admit(self, task: str) -> None:
        pass

    def queued(self) -> AbstractContextManager[None]:
        return nullcontext()


async def differences(report: Report, catalog: Catalog, config: AppConfig) -> list[Difference]:
    """Return the runs of `report` that the tasks of `catalog` cannot continue. Nothing is stored."""
    store, scope = MemoryStore(), Scope("check")
    workplace = Workplace(
        member="check",
        config=config,
        catalog=catalog,
        clock=SystemClock(),
        rng=Random(),
        scope=scope,
        committer=Committer(store),
        threads=Threads(1),
        bodies=Gate(1),
    )
    shard = Shard(0, 0, workplace)
    found = [Difference("", "", text) for text in report.unreadable]
    scope.spawn(workplace.committer.run(), name="commit")
    try:
        for status in report.runs():
            if status.state not in (RunState.DONE, RunState.CANCELLED):
                run = StoredRun(report.stored[status.id], shard)
                if text := await _difference(run, catalog.tasks.get(status.task)):
                    found.append(Difference(status.id, status.task, text))
    finally:
        await scope.close()
    return found


async def _difference(run: StoredRun, spec: TaskSpec | None) -> str:
    if spec is None:
        return "no task has this name"
    if spec.version < run.record.version:
        return f"the run has version {run.record.version}, and its task only {spec.version}"
    if not run.steps or not spec.is_async:  # Such a body does its own work, so it must not run.
        try:
            spec.signature.decode(run.arguments)
        except CodecError as error:
            return str(error)
        return ""
    seat = _NoSeat()
    execution = seat.execution = Execution(run, spec, seat, Mode.REPLAY)
    difference = ""

    async def replay() -> None:
        nonlocal difference
        if isinstance(outcome := await execute(execution), Changed):
            difference = outcome.difference

    async with asyncio.TaskGroup() as group:  # A halt cancels the task that executes.
        replaying = group.create_task(replay())
        # A branch that waits for another one, such as at a semaphore, never reaches a step.
        await asyncio.wait([replaying], timeout=execution.workplace.config.operation_timeout)
        execution.halt()
    if execution.early_failure is None:
        return difference
    place, failure = execution.early_failure
    lines = re.findall(r'^  File "(.*)", line (\d+)', failure.trace, re.MULTILINE)
    location = f" ({':'.join(lines[-1])})" if lines else ""
    return f"before step {place} the code raises {failure}{location}"
