"""`Caller`: sends requests for the application's code. Inside a run, each request is a step."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from cache.durable.config import AppConfig
from cache.durable.errors import RunCancelledError, TaskFailedError, UsageError
from cache.durable.frames import CURRENT, Stepless, Turn
from cache.durable.member import Member
from cache.durable.messages import (
    CallEntity,
    Cancel,
    Fence,
    Repeatable,
    Request,
    Send,
    ShardResponse,
    Submit,
    Watch,
)
from cache.durable.owner.branch import Branch, Decode, Elsewhere, Step
from cache.durable.owner.execution import Mode, Wait
from cache.durable.records import RunRecord, RunState, StepKind, Why
from cache.durable.values import Failure, digest_of
from cache.errors import CacheError, ClosedError, WrongLoopError
from cache.retries import FOREGROUND

T = TypeVar("T")

MakeRequest = Callable[[str, bool], Request]
"""Builds a request from the id of its operation, and from whether that id must be remembered like a key."""

MakeSubmit = Callable[[bytes, str], Submit]
"""Builds a submission from its arguments and the id of its operation."""


class Caller:
    """Sends the requests of tasks and handles through `member`, which is None unless the app is running."""

    def __init__(self, config: AppConfig) -> None:
        self.config = config
        self.member: Member | None = None

    def running(self) -> Member:
        """Return the member, or raise if this code cannot use it."""
        member = self.member
        if member is None or member.has_stopped:
            raise ClosedError(
                "the app is not running in this process; use it inside `async with app:`, or through SyncApp"
            )
        if member.loop is not asyncio.get_running_loop():
            raise WrongLoopError(
                "the app runs on another event loop; use SyncApp(app), as in jobs.submit(task, …)."
                " In async code, write `await asyncio.to_thread(jobs.submit, task, …)`"
            )
        return member

    def new_id(self) -> str:
        """Return a random id for a run or an operation."""
        return f"{self.running().rng.getrandbits(96):024x}"

    async def request(
        self, kind: StepKind, name: str, digest: int, make: MakeRequest, decode: Decode = bytes
    ) -> tuple[Any, str]:  # Any: the result of `decode`
        """Make a request that takes effect once; return its result and the id of its operation."""
        branch = _current_branch(name)
        if branch is None:
            operation = self.new_id()
            response = await self.running().call_owner(make(operation, False))
            return decode(response.check().value), operation

        async def work(_: Step) -> bytes | Failure:
            response = await self._insist(branch, make(branch.operation(), True))
            return response.failure or response.value

        return await branch.step(kind, name, digest, work, decode), branch.operation()

    async def _insist(self, branch: Branch, request: Request) -> ShardResponse:
        """Repeat the request of a step until it has a response. An outage is not an outcome to record."""
        execution = branch.execution
        if isinstance(request, Submit | Send | CallEntity):
            request = replace(request, is_step=True)
        if isinstance(request, Repeatable):
            fence = Fence(branch.operation(), branch.token, execution.run.record.has_lost_worker)
            request = replace(request, fence=fence)

        async def park(seconds: float) -> None:
            await execution.pause(Why.RETRY, execution.workplace.clock.wall() + seconds)

        return await FOREGROUND.run(lambda: self.running().call_owner(request), sleep=park)

    async def delegate(
        self, branch: Branch, make: MakeSubmit, call: Callable[[Elsewhere], Awaitable[T]]
    ) -> T:
        """Make the step `call` in a run of its own, which ends if the step is cancelled or times out.

        This encloses the whole step, because the replay of a cancelled run stops before the step's work.
        """
        execution, place, mode = branch.execution, branch.next_place, branch.execution.mode
        try:
            return await call(partial(self._submit_and_wait, branch, make))
        except asyncio.CancelledError:
            execution.check()  # The replay of a halted execution still needs the run.
            step = execution.run.steps.get(place)
            # `App.check` only replays, and must cancel nothing.
            if step is not None and step.run and execution.mode is not Mode.REPLAY:
                step.is_abandoned = True
                execution.run.save_step(place, step)
                await execution.commit()  # A crash may lose the timeout, but not its effect.
                cancel = Cancel(step.run, self.new_id(), is_keyed=False)
                # A retry discards the record. The owner of a cancelled run repeats the request itself.
                with suppress(CacheError):
                    await FOREGROUND.run(
                        lambda: self.running().call_owner(cancel),
                        may_repeat=lambda: execution.mode is mode,
                    )
            raise

    async def _submit_and_wait(
        self, branch: Branch, make: MakeSubmit, arguments: bytes, step: Step
    ) -> bytes | Failure:
        """Record the step's run first, so that a replay finds it. A retry discards the record."""
        execution, request = branch.execution, make(arguments, self.new_id())
        if step.record.is_abandoned:
            await self._insist(branch, Cancel(step.record.run, self.new_id(), is_keyed=False))
            step.record.run, step.record.is_abandoned = "", False
        run_id = step.record.run = step.record.run or request.target
        step.save()
        await execution.commit()
        # The task may have another queue by now. The run stays in the one that its id names.
        queue = run_id.rpartition("::")[0] or None
        request = replace(request, target=run_id, queue=queue, call_id=branch.id_of(step.place))
        if (failure := (await self._insist(branch, request)).failure) is not None:
            return failure
        outcome = await execution.wait(Wait(Why.RUN, 0.0), self._outcome(run_id))
        if isinstance(outcome, bytes):
            return outcome
        return Failure.of(
            outcome.__cause__ if isinstance(outcome.__cause__, Exception) else outcome
        )

    async def record(self, run_id: str) -> RunRecord:
        """Return the current record of a run."""
        if (branch := _current_branch("status")) is not None:
            raise UsageError(
                f"the status of a run differs in each replay of {branch.call_id}; await its result instead"
            )
        record = (await self.running().call_owner(Watch(run_id, 0.0))).check().run
        assert record is not None
        return record

    async def result(self, run_id: str, decode: Decode) -> Any:  # Any: the result of `decode`
        """Wait for the end of a run, and return its result."""
        check_may_await_run()
        if (branch := _current_branch("result")) is None:
            outcome = await self._outcome(run_id)
            if isinstance(outcome, Exception):
                raise outcome
            return decode(outcome)

        async def work(_: Step) -> bytes | Failure:
            outcome = await branch.execution.wait(Wait(Why.RUN, 0.0), self._outcome(run_id))
            return Failure.of(outcome) if isinstance(outcome, Exception) else outcome

        return await branch.step(StepKind.CALL, "result", digest_of(run_id), work, decode)

    async def _outcome(self, run_id: str) -> bytes | Exception:
        while True:
            response = await FOREGROUND.run(lambda: self.running().watch(run_id))
            if response.failure is not None:
                return response.failure.rebuild()
            assert response.run is not None
            if response.run.state.has_ended:
                return _outcome_of(response.run)


def _outcome_of(record: RunRecord) -> bytes | Exception:
    if record.state is RunState.DONE:
        return record.result
    if record.state is RunState.CANCELLED:
        return RunCancelledError(f"run {record.id} of {record.task} was cancelled")
    assert record.failure is not None
    error = TaskFailedError(f"run {record.id} of {record.task} failed: {record.failure}")
    error.__cause__ = record.failure.rebuild()
    return error


def _current_branch(name: str) -> Branch | None:
    """Return the branch of the current run, if there is one. Raise inside a turn."""
    frame = CURRENT.get()
    if isinstance(frame, Turn):
        raise turn_error(frame, name)
    return frame if isinstance(frame, Branch) else None


def check_may_await_run() -> None:
    """Raise in a task that makes no steps, because such tasks could hold all slots while they wait."""
    if isinstance(CURRENT.get(), Stepless):
        raise UsageError(
            "a blocking task cannot wait for a run, which may need its thread or its slot, and neither can"
            " one with on=; call the other task as a function, or wait in a task with async def"
        )


def turn_error(turn: Turn, name: str) -> UsageError:
    """Return the error for a call that a plain method of an entity must not make."""
    return UsageError(
        f"a plain method of {turn.entity} cannot await {name}, because it holds the entity's lock;"
        " mark the method with @task, or submit a task from it"
    )
