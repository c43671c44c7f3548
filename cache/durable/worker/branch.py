"""`Branch`: numbers the steps of a run, compares them with the records, and runs the new ones."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, Final, NoReturn, TypeVar

from msgspec.structs import replace
from xxhash import xxh3_128_hexdigest

from cache.database.jobs.kills import Culprit
from cache.database.jobs.rows import CLEANUP_OFFSET, StepKind, StepRecord, Why
from cache.database.jobs.transitions import has_exhausted_call, reopened, steps_to_repeat
from cache.database.jobs.values import (
    Failure,
    digest_of,
    message_of,
    outage_behind,
    without_shapes,
)
from cache.durable.catalog import TaskSpec
from cache.durable.context import span_of
from cache.durable.frames import CURRENT, Frame, Stepless, Turn, turn_error
from cache.durable.worker.calls import attempt_task
from cache.durable.worker.execution import Changed, Execution, Mode, Outcome, Restarted, Wait
from cache.durable.worker.stacks import location
from cache.durable.worker.step import Step
from cache.durable.worker.submits import SUBMIT, Submits, is_submit
from cache.errors import CodecError, CorruptStorageError, Fatal, TooLargeError, UsageError
from cache.values.codec import decode_value

# Any: the results of the application's functions, in this whole module.

T = TypeVar("T")

DEPTH_MAX: Final = 64
"""Number of levels to which steps may nest. Each level takes several frames of Python's stack."""

REJECTIONS_MAX: Final = 10
"""Number of rejected steps at which a branch counts as a loop. Nested handlers request fewer."""

Work = Callable[[Step], Awaitable[bytes | Failure | None]]
"""Does the work of a step and returns its outcome, or None if `Step.perform` has recorded that."""

Decode = Callable[[bytes], Any]
"""Decodes the result of a step. `Branch.step` calls it, because in `App.check` the last recorded step
never returns to its caller, and its result must be checked too.
"""


async def execute(execution: Execution) -> Outcome:
    """Run the body of an execution in the current task."""
    run = execution.run
    if not run.details.generation and run.details.digest != digest_of(
        run.task, execution.arguments
    ):
        damage = CorruptStorageError(
            f"the stored arguments of run {run.id} are damaged; submit it again"
        )
        return replace(Failure.of(damage), is_final=True)
    try:
        args, kwargs = execution.spec.signature.decode(execution.arguments)
    except CodecError as error:
        # A failure would end the clean-up of a cancelled run, which other code can still make.
        outage = outage_behind(error) if execution.mode is Mode.FORWARD else None
        return outage or Changed(str(error))
    root = Branch(execution, "", 0)
    try:
        with span_of(run):
            return await root.invoke(execution.spec, args, kwargs)
    except Exception as error:  # noqa: BLE001  # The root of the application's code.
        execution.note_failure(root.next_place, failure := Failure.of(error))
        return failure


class Branch(Frame):
    """Numbers the steps that one asyncio task makes in one body.

    Args:
        place: the place of the enclosing step, or of a `gather`'s branch; empty for the run's own body.
        origin: the file and line of the `gather` that started this branch's task.
        limits: the timeouts of the enclosing bodies, each with the mode in which it began.
    """

    __slots__ = (
        "_cancellations",
        "_count",
        "_depth",
        "_enclosing",
        "_is_fork_new",
        "_latest",
        "_limits",
        "_mark",
        "_origin",
        "_prefix",
        "_rejections",
        "_submits",
        "_task",
        "execution",
        "is_interrupted",
        "on_outcome",
    )

    def __init__(
        self,
        execution: Execution,
        place: str,
        depth: int,
        origin: str = "",
        *,
        enclosing: Step | None = None,
        limits: tuple[tuple[asyncio.Timeout, Mode], ...] = (),
    ) -> None:
        self.execution = execution
        super().__init__(self.id_of(place), execution.run.token, execution.lane.version, execution)
        self._prefix, self._depth, self._origin = place and f"{place}/", depth, origin
        self._enclosing, self._limits = enclosing, limits
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self._count = self._rejections = 0
        self._latest = ""
        """The place of the latest step."""
        self._submits: Submits | None = None
        self._is_fork_new = False
        self.on_outcome: Callable[[], None] | None = None
        """Called when a step has its outcome, before that is recorded."""
        self._cancellations = task.cancelling()
        """Number of the task's cancellations before this branch began. A clean-up step begins after one."""
        self.is_interrupted = False
        """Whether a cancellation has left a step without an outcome."""
        self._mark = execution.host.turns.mark()
        """The turn of the event loop in which this branch began, or its last step ended."""
        execution.next_places.add(self.next_place)

    @property
    def _has_waited(self) -> bool:
        """Whether this branch has yielded since its start or its last `step`. A `gather` yields too.

        A replay can be cancelled in such a wait, so the next step needs a record before it begins.
        Otherwise the clean-up would not undo that step, or would repeat it with another id.
        """
        return self._mark != self.execution.host.turns.count

    @property
    def _is_check_complete(self) -> bool:
        """Whether `App.check` has compared all recorded steps of this body.

        The body must stop then, because its remaining code may have effects. A branch of a `gather`
        continues, because its parent may have further steps.
        """
        execution = self.execution
        return (
            execution.mode is Mode.REPLAY
            and not execution.is_cancelled
            and (self.is_root or self._enclosing is not None)
            and self.next_place not in execution.steps
        )

    @property
    def is_root(self) -> bool:
        """Whether this is the run's own body."""
        return not self._depth

    @property
    def next_place(self) -> str:
        """The place of the step that this branch makes next."""
        return f"{self._prefix}{self._next_number}"

    @property
    def _previous_place(self) -> str:
        return f"{self._prefix}{self._count - 1}"

    @property
    def _next_number(self) -> int:
        # The cancellation reaches the task of a `gather`'s branch one turn after its run.
        if self.execution.mode is Mode.CLEANUP and self._task.cancelling() > self._cancellations:
            return max(self._count, CLEANUP_OFFSET) + 1
        return self._count + 1

    def _current_submits(self) -> Submits | None:
        """Return the submits among which the next step lies, unless it has a fixed place."""
        execution, number = self.execution, self._next_number
        if not self.is_root and self._enclosing is None:
            return None  # Another branch of its fork may have made the same submit.
        if self._submits is None or number > self._submits.end:
            self._submits = None
            if is_submit(execution.steps.get(self.next_place)):
                self._submits = Submits(execution.steps, self._prefix, number, execution.host.code)
        return self._submits if self._submits is not None and self._submits.is_loose else None

    def _after_submits(self) -> str:
        """Return the place of the next step if that is no submit. It passes those that are left out now."""
        submits = self._current_submits()
        return (
            self.next_place
            if submits is None or not submits.may_skip
            else f"{self._prefix}{submits.end}"
        )

    def delegates(self, spec: TaskSpec) -> bool:
        """Return whether the next step, a call of `spec`, is a run of its own.

        A step that older code has begun ends in the same way, or its work would be repeated.
        """
        steps, place = self.execution.steps, self._after_submits()
        if (record := steps.get(place)) is not None and record.run:
            return True
        return spec.is_limited and not steps.has_below(place)

    def as_recorded(self, given: T, without: Callable[[T], T], digest: Callable[[T], int]) -> T:
        """Return the arguments of the next step, `without` their shapes if its record was made so.

        The runs and the mail of a step that has begun are also named after those bytes.
        """
        record = self.execution.steps.get(self._after_submits())
        if record is None or record.digest == digest(given):
            return given
        return bare if record.digest == digest(bare := without(given)) else given

    def id_of(self, place: str) -> str:
        """Return the `call_id` of the step at `place`, or of the run if that is empty."""
        run = self.execution.run
        own, generation = run.details.call_id or run.first_id, run.details.generation
        own = f"{own}~{generation}" if generation else own
        return f"{own}/{place}" if place else own

    def operation(self) -> str:
        """Return the id of the latest step's request. It differs for a later run that gets the same key."""
        name = f"{self.id_of(self._latest)} {self.execution.run.submitted!r}"
        return xxh3_128_hexdigest(name.encode())[:24]

    async def invoke(
        self, spec: TaskSpec, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> bytes:
        """Run one attempt of a task as the body of this branch; return its encoded result."""
        execution = self.execution
        frame: Frame = self
        # A task that has recorded steps had no `on=`, or was async, in older code.
        if self.is_root and spec.on is not None and not execution.steps:
            frame = Stepless(self.call_id, self.token, self.version, execution)
        if execution.mode is Mode.REPLAY and not spec.is_async:
            await self._hold()  # This function would do its whole work.
        codec = spec.signature.result  # It may raise, which must come before the body's effects.
        track, earlier = partial(self._track, spec), set(execution.threads)
        try:
            result = await attempt_task(spec, args, kwargs, frame, execution.host.threads, track)
        except TimeoutError as error:
            if spec.timeout is not None and self._limits[-1][0].expired():
                await self._outwait(spec, execution.threads - earlier, error)
            raise
        return codec.encode(
            result, f"the result of {spec.name}", execution.config.payload_bytes_max
        )

    async def _outwait(
        self, spec: TaskSpec, threads: set[asyncio.Future[Any]], error: TimeoutError
    ) -> None:
        """Let no retry, and no run of a limited queue, begin beside a thread that has timed out."""
        execution = self.execution
        is_retried = bool(threads) and self._culprit(spec).pause is not None
        if not (is_retried or (threads and execution.is_limited)):
            return
        if not await execution.outwait(threads) and is_retried:
            raise Fatal(
                f"{error}, and is not retried, because its thread still runs; give its calls timeouts of"
                " their own, or execute it in `cache worker`, which can end it"
            ) from error

    @contextmanager
    def _track(self, spec: TaskSpec, limit: asyncio.Timeout) -> Iterator[None]:
        """Let the steps know the timeout of this branch's body."""
        self._limits += ((limit, self.execution.mode),)
        client, monitor = self.execution.client, self.execution.host.monitor
        self.execution.limits[limit] = self._prefix
        deadline = self.execution.run.details.deadlines.pop(self._prefix, None)
        if deadline is not None and self.execution.mode is Mode.FORWARD:
            limit.reschedule(client.loop.time() + max(0.0, deadline - client.clock.wall()))
        try:
            if monitor is None:
                yield
            else:
                with monitor.watch(spec, limit, self._culprit(spec), self.execution.overrun):
                    yield
        finally:
            del self.execution.limits[limit]

    def _culprit(self, spec: TaskSpec) -> Culprit:
        """Describe the attempt that this branch is the body of, for a supervisor that has to end it."""
        execution, step = self.execution, self._enclosing
        run, failures = execution.run, (step.record if step else execution.run.details).failures
        is_retried = spec.may_retry(Failure.of(spec.timeout_error()))
        is_last = (step is None and execution.is_cancelled) or not is_retried
        pause = None if is_last else spec.pause_after(failures + 1, execution.client.rng)
        own = (step.place, step.record, step.started) if step else ("", None, 0.0)
        return Culprit(run.seq, run.token, execution.is_cancelled, pause, spec.code, *own)

    async def step(
        self, kind: StepKind, name: str, digest: int, work: Work, decode: Decode = bytes
    ) -> Any:
        """Return the recorded result of the next step, or raise its error. Run it first if it has neither."""
        return await self._finish(*await self._next(kind, name, [digest]), work, decode)

    async def submit_step(self, task: str, digests: Sequence[int], work: Work) -> Any:
        """Act like `step` for a submit. Its record may have any of these digests, and gets the first."""
        place, record = await self._next(StepKind.CALL, SUBMIT + task, digests)
        return await self._finish(place, record, work, decode_value)

    async def _finish(self, place: str, record: StepRecord, work: Work, decode: Decode) -> Any:
        execution = self.execution
        if not record.has_ended:
            is_call = execution.is_cleanup and record.kind in (StepKind.CALL, StepKind.TURN)
            try:
                with execution.cleanup_call() if is_call else nullcontext():
                    record = await self._make(place, record, work)
            except asyncio.CancelledError:
                self.is_interrupted = True
                raise
        self._mark = execution.host.turns.mark()
        result = None if record.result is None else decode(record.result)
        if self._is_check_complete:
            await self._hold()
        if record.failure is not None:  # The first pass raises the same exception as a replay.
            raise record.failure.rebuild()
        return result

    async def _make(self, place: str, record: StepRecord, work: Work) -> StepRecord:
        execution = self.execution
        # Without a record, a further submit of the next attempt would take this step's place and id.
        follows_submit = is_submit(execution.steps.get(self._previous_place)) and not is_submit(
            record
        )
        has_waited = (self._has_waited or follows_submit) and execution.mode is Mode.FORWARD
        if execution.mode is Mode.REPLAY and not (
            execution.steps.has_below(place) and not record.run
        ):
            await self._hold()  # A step that has recorded steps of its own is replayed.
        if execution.is_cleanup and record.kind in (StepKind.CALL, StepKind.TURN):
            await execution.join_threads()
        await execution.settle()
        await execution.resume()
        await self._keep_previous_failure()
        step, execution.step = Step(execution, place, record), record.name
        execution.host.note_soon()
        if has_waited or execution.mode is Mode.CLEANUP:
            # See `_has_waited`. The replay of a clean-up also needs this record: it must find the
            # cancellation, and must detect it if it cleans up in another way.
            await step.commit()
        try:
            outcome = await work(step)
        except TooLargeError as error:
            outcome = Failure.of(error)
        if execution.mode is Mode.REPLAY:
            await self._hold()  # Otherwise the body could end without its clean-up.
        if self.on_outcome is not None:
            self.on_outcome()
        if outcome is not None:
            await step.end(outcome)
        execution.step = ""
        await execution.resume()  # A timeout may have ended the step while it was parked.
        return step.record

    async def _keep_previous_failure(self) -> None:
        """Record that a new step follows a failure, which no later attempt may then repeat.

        The new step may undo earlier ones, and a timeout or a crash may leave it without a record.
        """
        execution, place = self.execution, self._previous_place
        if (previous := execution.steps.get(place)) is None or previous.is_followed:
            return
        inner = execution.steps.below(place) if previous.kind is StepKind.GATHER else {}
        if any(one.failure is not None for one in (previous, *inner.values())):
            previous.is_followed = True
            execution.save(place, previous)
            await execution.commit()

    async def _next(
        self, kind: StepKind, name: str, digests: Sequence[int]
    ) -> tuple[str, StepRecord]:
        """Return the place and the record of the next step, after checking that it may be made.

        A rejection does not yield, so a loop that catches it would block the event loop endlessly. Such a
        loop fails its run. It is slowed down if it also catches `CancelledError`.
        """
        execution = self.execution
        if asyncio.current_task() is not self._task:
            misuse = UsageError(
                f"{name} is a step of run {execution.run.id}, but runs in another asyncio task, where a"
                " replay cannot find it; use cache.durable.gather instead of asyncio's gather, tasks or"
                " wait_for, and make steps outside to_thread"
            )
            # `asyncio.wait` would hide the error, and the body would continue without this step.
            if execution.is_under_way and execution.mode is Mode.FORWARD:
                self._task.get_loop().call_soon_threadsafe(execution.halt, Failure.of(misuse))
            raise misuse
        try:
            return self._advance(kind, name, digests)
        except (TooLargeError, UsageError, asyncio.CancelledError) as error:
            self._rejections += 1
            if self._rejections >= REJECTIONS_MAX:
                if isinstance(error, Exception):
                    execution.halt(Failure.of(error))
                await asyncio.sleep(1)
            raise

    def _advance(self, kind: StepKind, name: str, digests: Sequence[int]) -> tuple[str, StepRecord]:
        execution = self.execution
        execution.check()
        self._check_not_interrupted(name)
        execution.next_places.discard(self.next_place)
        execution.cleanups_ahead.discard(self.next_place)
        place = self._latest = self._take_place(kind, name, digests)
        execution.next_places.add(self.next_place)
        if (record := execution.steps.get(place)) is None:
            self._check_count_and_depth(digests[0] if kind is StepKind.GATHER else 0)
            if self._enclosing is not None and self._enclosing.place not in execution.steps:
                self._enclosing.save()  # Otherwise other code could take over its inner steps.
            return place, StepRecord(kind, name, digests[0], code=execution.host.code)
        if (record.kind, record.name) != (kind, name):
            self._differ(record, f"step {place} was {record.name}, not {name}")
        if record.digest not in digests and not record.is_accepted:
            self._differ(record, f"step {place} was {name} with other arguments")
        execution.note_replay()
        return place, record

    def _take_place(self, kind: StepKind, name: str, digests: Sequence[int]) -> str:
        submits, number = self._current_submits(), self._next_number
        if kind is StepKind.CALL and name.startswith(SUBMIT):
            self._count = number
            number = number if submits is None else submits.take(name, digests)
        else:
            number = submits.end if submits is not None and submits.may_skip else number
            self._count, self._submits = number, None
        return f"{self._prefix}{number}"

    def _differ(self, record: StepRecord, text: str) -> NoReturn:
        """Hold the run for other code. If this very code has made the record, no deploy would help."""
        execution, text = self.execution, f"{text} ({location() or self._origin})"
        if record.code != execution.host.code or execution.mode is not Mode.FORWARD:
            self.stop(Changed(text))
        remedy = (
            "a task must make the same steps each time, so read data, time and chance in a step"
        )
        self.stop(Failure.of(UsageError(f"{text}, and the code has not changed; {remedy}")))

    async def open_fork(self, name: str, count: int) -> str:
        """Return the place of the next step, which has `count` branches. `store_fork` must follow."""
        place, record = await self._next(StepKind.GATHER, name, [count])
        self._is_fork_new = not record.has_ended
        if self._is_fork_new:
            record.result = b""
            self.execution.save(place, record)
        return place

    async def store_fork(self) -> None:
        """Store what a replay needs before the branches begin."""
        if self._is_fork_new and self.execution.mode is not Mode.REPLAY:
            if self._has_waited or is_submit(self.execution.steps.get(self._previous_place)):
                await self.execution.commit()
            await self._keep_previous_failure()

    def fork(self, place: str, origin: str) -> Branch:
        """Return a branch of the latest step for the current task."""
        depth, origin = self._depth + 1, origin or self._origin
        branch = Branch(self.execution, place, depth, origin, limits=self._limits)
        branch.calls = self.calls
        return branch

    async def close_fork(self) -> None:
        """Continue after all branches have ended."""
        self.execution.check()
        if self._is_check_complete:
            await self._hold()

    def _check_not_interrupted(self, name: str) -> None:
        """Reject steps that depend on a timeout, because a replay would not take the same path."""
        self._check_in_time()
        if self.is_interrupted and self.execution.mode is not Mode.CLEANUP:
            if self._task.cancelling():
                raise asyncio.CancelledError
            raise UsageError(
                f"{name} follows a step that asyncio.timeout interrupted, which a replay cannot repeat;"
                " give that task a timeout= instead"
            )

    def _check_in_time(self) -> None:
        """Raise if a timeout has expired. One that began before the cancellation stops no clean-up."""
        if any(limit.expired() and mode is self.execution.mode for limit, mode in self._limits):
            raise asyncio.CancelledError

    def _check_count_and_depth(self, branches: int) -> None:
        """Reject a `gather` before its first branch, if its branches would leave no step for its results."""
        run_id, limit = self.execution.run.id, self.execution.config.steps_max
        if len(self.execution.steps) + branches + bool(branches) >= limit:
            raise TooLargeError(
                f"run {run_id} would exceed steps_max={limit:,} steps; use task.map(items), or begin again"
                " with `return await restart(…)`"
            )
        if self._depth >= DEPTH_MAX:
            raise TooLargeError(f"steps of run {run_id} nest over {DEPTH_MAX} deep; use a loop")

    async def _hold(self) -> NoReturn:
        """Wait for a cancellation, because a mere replay gives no step an outcome."""
        await self.execution.wait(Wait(Why.QUEUE), asyncio.Event().wait)
        raise AssertionError("nothing sets the event")

    def stop(self, outcome: Changed | Restarted | Failure) -> NoReturn:
        """End the execution with this outcome."""
        self.execution.halt(outcome)
        raise asyncio.CancelledError

    async def call(
        self,
        spec: TaskSpec,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        elsewhere: Callable[[bytes, Step], Awaitable[bytes | Failure]] | None = None,
    ) -> Any:
        """Call a task as a step: here, or through `elsewhere`. Only that stores its arguments."""
        limit = math.inf if elsewhere is None else self.execution.config.payload_bytes_max
        arguments = spec.signature.encode(args, kwargs, limit)
        arguments = self.as_recorded(arguments, without_shapes, digest_of)
        work = partial(elsewhere or partial(self._attempts, spec), arguments)
        decode = partial(decode_result, spec.signature.result.decode, spec.name)
        return await self.step(StepKind.CALL, spec.name, digest_of(arguments), work, decode)

    async def _attempts(self, spec: TaskSpec, arguments: bytes, step: Step) -> bytes | Failure:
        execution, record, clock = self.execution, step.record, self.execution.client.clock
        while True:
            if record.until is not None and execution.mode is not Mode.REPLAY:
                await execution.pause(Why.RETRY, record.until)
                await execution.resume()  # The last attempt may have timed out while it was parked.
                step.started = clock.wall()
            outcome = await self._attempt(spec, arguments, step)
            if isinstance(outcome, bytes):
                return outcome
            record.failures += 1
            pause = spec.pause_after(record.failures, execution.client.rng)
            if not spec.may_retry(outcome) or pause is None or execution.mode is Mode.REPLAY:
                return outcome
            inner = execution.steps.below(step.place)
            if has_exhausted_call(inner, f"{step.place}/"):
                return outcome
            record.attempts = step.attempts(outcome)
            record.until = clock.wall() + max(pause, outcome.retry_after)
            for place, kept in reopened(inner, steps_to_repeat(inner, f"{step.place}/")).items():
                execution.save(place, kept)
            await step.commit()

    async def _attempt(self, spec: TaskSpec, arguments: bytes, step: Step) -> bytes | Failure:
        """Call a step's function once. It cannot hide a cancellation or a timeout from its caller."""
        execution = self.execution
        mode, requests, body = execution.mode, self._task.cancelling(), None
        try:
            execution.check()
            # Each attempt gets a copy. A change to the caller's objects would be missing in a replay.
            args, kwargs = spec.signature.decode(arguments)
            depth, limits = self._depth + 1, self._limits
            body = Branch(execution, step.place, depth, self._origin, enclosing=step, limits=limits)
            outcome: bytes | Failure = await body.invoke(spec, args, kwargs)
        except Exception as error:  # noqa: BLE001  # The root of the application's code.
            outcome = Failure.of(error)
            if body is None and isinstance(error, CodecError):
                outcome = outage_behind(error) or outcome
            if body is not None:
                execution.note_failure(body.next_place, outcome)
        finally:
            if body is not None:
                execution.next_places.discard(body.next_place)
        # A branch is cancelled one turn of the event loop after its run, and must not be cancelled twice.
        if execution.mode is not mode and self._task.cancelling() > requests:
            if isinstance(outcome, Failure):
                execution.cleanup_failure = outcome
            raise asyncio.CancelledError
        self._check_in_time()
        return outcome


def current_branch(name: str) -> Branch | None:
    """Return the branch of the current run, if there is one. Raise inside a turn, which cannot do `name`."""
    frame = CURRENT.get()
    if isinstance(frame, Turn):
        raise turn_error(frame, name)
    return frame if isinstance(frame, Branch) else None


def require_branch(name: str, otherwise: str) -> Branch:
    """Return the branch of the current run, or raise a `UsageError` that recommends `otherwise`."""
    if (branch := current_branch(name)) is None:
        raise UsageError(
            f"{name} is a step, and works only in an async task without on= that was submitted; submit the"
            f" task instead of calling it, or use {otherwise}"
        )
    return branch


def decode_result(decode: Callable[[bytes], T], name: str, result: bytes) -> T:
    """Decode the result of the call `name`. If it is a step's and does not fit, stop the run as changed."""
    try:
        return decode(result)
    except CodecError as error:
        if isinstance(branch := CURRENT.get(), Branch):
            branch.stop(Changed(f"the recorded result of {name}: {message_of(error)}"))
        raise
