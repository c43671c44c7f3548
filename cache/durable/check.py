"""Replays unfinished and failed runs against the current code, to find the differences before a deploy."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from functools import partial
from typing import Final

from cache.database.client import DatabaseClient
from cache.database.jobs.holding import LoadRun
from cache.database.jobs.queries import (
    PAGE_MAX,
    FindEntities,
    FindRuns,
    ReadCall,
    ReadNames,
    ReadStates,
)
from cache.database.jobs.rows import RunRow, RunState, lane_of
from cache.durable.catalog import Catalog, EntitySpec
from cache.durable.names import mismatches
from cache.durable.runs import pages_of
from cache.durable.supervisor.monitor import Monitor
from cache.durable.worker.branch import execute
from cache.durable.worker.execution import Changed, Execution, LoopTurns, Mode, Outcome
from cache.durable.worker.threads import Threads, start_thread
from cache.errors import CodecError
from cache.values.shapes import UnknownFields

STATES_PER_READ: Final = 16
"""Entities that one query reads. Each may have `payload_bytes_max` bytes."""


@dataclass(frozen=True, slots=True)
class Difference:
    """The first place at which the code does not match an unfinished or failed run.

    For a clash of names, or entities that the code cannot read, `run` and `task` are empty.
    """

    run: str
    task: str
    text: str


class _Replayer:
    """The `Host` of an execution that only replays."""

    monitor: Monitor | None = None

    def __init__(self, client: DatabaseClient, code: int) -> None:
        self.client, self.turns, self.threads = (
            client,
            LoopTurns(),
            Threads(1, lambda: None, start_thread),
        )
        self.code = code
        self.outcome: Outcome = None

    def park(self, execution: Execution) -> None:
        raise AssertionError("a replay never parks")

    async def resume(self, execution: Execution) -> None:
        raise AssertionError("a replay never parks")

    def note_soon(self) -> None:
        pass

    def retire(self, stuck: Execution | None) -> None:
        pass

    def conclude(self, execution: Execution, outcome: Outcome) -> None:
        self.outcome = outcome


async def differences(client: DatabaseClient, catalog: Catalog) -> list[Difference]:
    """Return the stored work that the code of `catalog` cannot continue. Nothing is stored."""
    found: dict[int, Difference] = {}
    for state in (RunState.WAITING, RunState.RUNNING, RunState.CHANGED, RunState.FAILED):
        async for page in pages_of(client, FindRuns(PAGE_MAX // 10, state=state)):
            calls = await asyncio.gather(*(client.call(ReadCall(run.id)) for run in page.runs))
            for own, arguments in filter(None, calls):
                run = own.runs[0]
                if run.state is not RunState.DONE and (
                    text := await _difference(client, run, arguments, catalog)
                ):
                    found[run.seq] = Difference(run.id, run.task, text)
    names = mismatches(catalog, await client.call(ReadNames()))
    others = [Difference("", "", text) for event, text in names if event != "unknown_task"]
    for spec in catalog.entities.values():
        others += [Difference("", "", text) for text in await _unreadable(client, spec)]
    return others + [found[seq] for seq in sorted(found)]


async def _unreadable(client: DatabaseClient, spec: EntitySpec) -> list[str]:
    """Describe the entities whose state their class cannot read, with one text for each cause."""
    prefix, after = f"{spec.name}/", ""
    first: dict[str, str] = {}
    while names := await client.call(FindEntities(prefix, after, STATES_PER_READ)):
        after = names[-1]
        for name, state in sorted((await client.call(ReadStates(names))).items()):
            try:
                spec.build(name.removeprefix(prefix), state, UnknownFields())
            except CodecError as error:
                first.setdefault(str(error), name)
    return [f"this code cannot read the state of {name}: {cause}" for cause, name in first.items()]


async def _difference(
    client: DatabaseClient, run: RunRow, arguments: bytes, catalog: Catalog
) -> str:
    if (spec := catalog.tasks.get(run.task)) is None:
        return "no task has this name"
    if spec.version < (version := lane_of(run.lane).version):
        return f"the run has version {version}, and its task only {spec.version}"
    steps = (await client.call(LoadRun(run.seq))).steps if run.details.has_steps else {}
    if not steps or not spec.is_async:  # Such a body does its own work, so it must not run.
        try:
            spec.signature.decode(arguments)
        except CodecError as error:
            return str(error)
        return ""
    run.details.is_cancelled = False  # Its clean-up must not begin here.
    execution = Execution(
        replayer := _Replayer(client, catalog.code), run, arguments, spec, Mode.REPLAY
    )
    for place, record in steps.items():
        execution.steps.put(place, record)
    async with asyncio.TaskGroup() as group:  # A halt cancels the task that executes.
        replaying = group.create_task(execution.conclude(partial(execute, execution)))
        # A branch that waits for another one, such as at a semaphore, never reaches a step.
        await asyncio.wait([replaying], timeout=client.config.operation_timeout)
        execution.halt()
    if execution.early_failure is None:
        return replayer.outcome.difference if isinstance(replayer.outcome, Changed) else ""
    place, failure = execution.early_failure
    lines = re.findall(r'^  File "(.*)", line (\d+)', failure.trace, re.MULTILINE)
    location = f" ({':'.join(lines[-1])})" if lines else ""
    return f"before step {place} the code raises {failure}{location}"
