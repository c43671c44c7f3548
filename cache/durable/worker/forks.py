"""The steps that run several branches at once: `gather` awaits all of them, and `first` one."""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar

from cache.database.jobs.awaiting import Abandon
from cache.database.jobs.rows import StepKind, ending_name
from cache.database.jobs.values import Failure
from cache.durable.frames import CURRENT
from cache.durable.trials import refusal_of
from cache.durable.worker.branch import Branch
from cache.durable.worker.execution import Execution, Mode
from cache.durable.worker.stacks import location

# Any: the results of the application's functions, in this whole module.

T = TypeVar("T")


async def gather_branches(parent: Branch, coroutines: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines concurrently, each in its own branch. Raise the first error after all have ended."""
    fork = Fork(parent, coroutines, await parent.open_fork("gather", len(coroutines)))
    await fork.run(range(len(coroutines)))
    return [fork.results[number] for number in range(len(coroutines))]


async def race_branches(
    parent: Branch, waits: Sequence[Coroutine[Any, Any, Any]]
) -> tuple[int, Any]:
    """Run waits of one step each. The first to get an outcome cancels the others before it records that.

    So at most one has a recorded outcome, and a replay runs only that one.
    """
    fork = Fork(parent, waits, place := await parent.open_fork("first", len(waits)), is_race=True)
    execution, numbers = parent.execution, range(len(waits))
    ends = [_end_of(execution, f"{place}/{number}/1", waits[number]) for number in numbers]
    if min(ends) > (-math.inf if execution.mode is Mode.REPLAY else execution.client.clock.wall()):
        await fork.run(numbers)
    else:
        winner = ends.index(min(ends))
        for number in numbers if execution.mode is not Mode.REPLAY else ():
            record = execution.steps.get(f"{place}/{number}/1")
            if number != winner and record is not None and record.kind is StepKind.CALL:
                execution.send(
                    Abandon(execution.run.seq, execution.run.token, f"{place}/{number}/")
                )
        await fork.run([winner])
    ((number, result),) = fork.results.items()
    return number, result


def _end_of(execution: Execution, place: str, wait: Coroutine[Any, Any, Any]) -> float:
    """Return the instant at which a wait ends, as far as the records and the mail show that."""
    record, name = execution.steps.get(place), None
    if record is not None and record.has_ended:
        return -math.inf
    kind: Any = Any
    if getattr(wait, "__qualname__", "") == "signal":
        name, kind = map(inspect.getcoroutinelocals(wait).get, ("name", "kind"))
    elif record is not None and record.kind is StepKind.CALL:
        name = ending_name(place, record.digest)
    mail = execution.mail.named(name) if isinstance(name, str) else ()
    arrived = next((one.arrived for one in mail if not refusal_of(one.value, kind)), math.inf)
    until = None if record is None or record.kind is StepKind.CALL else record.until
    return min(arrived, math.inf if until is None else until)


class Fork:
    """The branches of the step at `place`."""

    def __init__(
        self,
        parent: Branch,
        coroutines: Sequence[Coroutine[Any, Any, Any]],
        place: str,
        *,
        is_race: bool = False,
    ) -> None:
        self.results: dict[int, Any] = {}
        self._parent, self._coroutines, self._place = parent, coroutines, place
        self._execution, self._is_race, self._origin = parent.execution, is_race, location()
        self._errors: dict[int, Exception | SystemExit] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._losers: set[int] = set()
        self._left = 0

    async def run(self, numbers: Iterable[int]) -> None:
        """Run these branches to their end, and raise the first one's error."""
        execution, parent = self._execution, self._parent
        # The branches begin only in the next turn of the event loop.
        firsts = {number: f"{self._place}/{number}/1" for number in numbers}
        execution.next_places.update(firsts.values())
        self._left, mode = len(firsts), execution.mode
        try:
            await parent.store_fork()
            execution.add_active(max(0, self._left - 1))
            with execution.guarding():
                async with asyncio.TaskGroup() as group:
                    for number in firsts:
                        self._tasks[number] = group.create_task(self._run_one(number, mode))
                        self._tasks[number].add_done_callback(self._count_end)
        except asyncio.CancelledError:
            parent.is_interrupted = True
            raise
        execution.next_places.difference_update(firsts[number] for number in self._losers)
        await parent.close_fork()
        if self._errors:
            raise self._errors[min(self._errors)]
        if not self._is_race and len(self.results) < len(firsts):
            raise asyncio.CancelledError  # Other code has cancelled a branch.

    async def _run_one(self, number: int, mode: Mode) -> None:
        execution = self._execution
        branch = self._parent.fork(f"{self._place}/{number}", self._origin)
        if self._is_race:
            branch.on_outcome = partial(self._win, number)
        CURRENT.set(branch)
        try:
            self.results[number] = await self._coroutines[number]
        except (Exception, SystemExit) as error:  # noqa: BLE001  # The parent raises it.
            self._errors[number] = error
            if execution.mode is not mode and isinstance(error, Exception):
                execution.cleanup_failure = Failure.of(error)
            if execution.mode is Mode.REPLAY and isinstance(error, Exception):
                execution.note_failure(branch.next_place, Failure.of(error))
            if self._is_race and number not in self._losers:
                self._win(number)
        finally:  # A fork records no outcome, so a replay would repeat the interrupted step.
            self._parent.is_interrupted |= branch.is_interrupted and number not in self._losers
            execution.next_places.discard(branch.next_place)

    def _win(self, number: int) -> None:
        if number in self._losers:  # It has swallowed its cancellation.
            raise asyncio.CancelledError
        for other in sorted(self._tasks.keys() - self._losers - {number}):
            self._losers.add(other)
            self._tasks[other].cancel()

    def _count_end(self, _: object) -> None:
        self._left -= 1
        if self._left:  # The parent takes the place of the last branch.
            self._execution.add_active(-1)
