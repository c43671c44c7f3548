"""`Branch`: numbers the steps of a run, compares them with the records, and runs the new ones."""

from __future__ import annotations

import asyncio
import contextvars
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from types import FrameType
from typing import Any, Final, NoReturn, TypeVar

from xxhash import xxh3_128_hexdigest

from cache.asyncio_cleanup import time_limit
from cache.durable.catalog import TaskSpec, backoff
from cache.durable.errors import TooLargeError, UsageError
from cache.durable.frames import CURRENT, Frame, Stepless
from cache.durable.owner.execution import Changed, Execution, Mode, Outcome, Restarted, Wait
from cache.durable.owner.shard import Workplace
from cache.durable.owner.stacks import is_timing_out, time_left
from cache.durable.owner.threads import Threads
from cache.durable.records import Attempt, RunState, StepKind, StepRecord, Why
from cache.durable.values import PACKAGE, Failure, digest_of, message_of, outage_behind
from cache.errors import CodecError

# Any: the results of the application's functions, in this whole module.

T = TypeVar("T")

DEPTH_MAX: Final = 64
"""Number of levels to which steps may nest. Each level takes several frames of Python's stack."""

CLEANUP_OFFSET: Final = 1_000_000
"""A cancelled branch numbers its further steps after this one. Their ids must not depend on the place of
the cancellation, because a replay is cancelled only when it reaches a step without an outcome.
"""

ATTEMPTS_KEPT: Final = 10
"""Number of a step's latest attempts that its record shows."""

REJECTIONS_MAX: Final = 10
"""Number of rejected steps at which a branch counts as a loop. Nested handlers request fewer."""


async def execute(execution: Execution) -> Outcome:
    """Run the body of an execution in the current task."""
    try:
        args, kwargs = execution.spec.signature.decode(execution.run.arguments)
    except CodecError as error:
        # A failure would end the clean-up of a cancelled run, which the next owner can still make.
        outage = outage_behind(error) if execution.mode is Mode.FORWARD else None
        return outage or Changed(str(error))
    root = Branch(execution, "", 0)
    outcome = await execution.conclude(partial(root.invoke, execution.spec, args, kwargs))
    if isinstance(outcome, Failure):
        execution.note_failure(root.next_place, outcome)
    return outcome


class Step:
    """A step that has no outcome yet."""

    __slots__ = ("_execution", "place", "record", "started")

    def __init__(self, execution: Execution, place: str, record: StepRecord) -> None:
        self._execution = execution
        self.place = place
        self.record = record
        self.started = execution.workplace.clock.wall()

    def save(self) -> None:
        """Store the record as it is."""
        self._execution.check()
        self._execution.run.save_step(self.place, self.record)

    def deadline(self, duration: float) -> float:
        """Return the wall time `duration` seconds after the step was first reached, and record it."""
        if self.record.until is None:
            self.record.until = self.started + duration
            self.save()
        return self.record.until

    def end_attempt(self, failure: Failure | None) -> None:
        """Add the current attempt to the timeline."""
        workplace = self._execution.workplace
        error = None if failure is None else str(failure)[:200]
        attempt = Attempt(self.started, workplace.clock.wall(), workplace.member, error)
        self.record.attempts = (*self.record.attempts[1 - ATTEMPTS_KEPT :], attempt)


Work = Callable[[Step], Awaitable[bytes | Failure]]

Decode = Callable[[bytes], Any]
"""Decodes the result of a step. `Branch.step` calls it, because in `App.check` the last recorded step
never returns to its caller, and its result must be checked too.
"""

Elsewhere = Callable[[bytes, Step], Awaitable[bytes | Failure]]
"""Receives the encoded arguments of a step, and makes its call in another worker."""


class Branch(Frame):
    """Numbers the steps that one asyncio task makes in one body.

    Args:
        place: the place of the enclosing step, or of a `gather`'s branch; empty for the run's own body.
    """

    __slots__ = (
        "_cancellations",
        "_count",
        "_depth",
        "_enclosing",
        "_is_interrupted",
        "_limits",
        "_mark",
        "_origin",
        "_prefix",
        "_rejections",
        "_task",
        "_tasks",
        "execution",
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
        tasks: Iterable[asyncio.Task[Any]] = (),
    ) -> None:
        self.execution = execution
        record = execution.run.record
        super().__init__(self.id_of(place), execution.run.shard.token, record.version)
        self._prefix = place and f"{place}/"
        self._depth = depth
        self._enclosing = enclosing
        self._origin = origin
        """The file and line of the `gather` that started this branch's task."""
        self._task = asyncio.current_task()
        assert self._task is not None
        self._tasks = {self._task, *tasks}
        """The asyncio tasks of the enclosing branches, and of this one."""
        self._count = self._rejections = 0
        self._cancellations = self._task.cancelling()
        """Number of the task's cancellations before this branch began. A clean-up step begins after one."""
        self._is_interrupted = False
        """Whether a cancellation has left a step without an outcome."""
        self._limits = limits
        """The timeouts of the enclosing bodies, and of this one, each with the mode in which it began."""
        self._mark = execution.workplace.loop_turns.mark()
        """The turn of the event loop in which this branch began, or its last step ended."""
        execution.next_places.add(self.next_place)

    @property
    def _has_waited(self) -> bool:
        """Whether this branch has yielded since its start or its last `step`. A `gather` yields too.

        A replay can be cancelled in such a wait, so the next step needs a record before it begins.
        Otherwise the clean-up would not undo that step, or would repeat it with another id.
        """
        return self._mark != self.execution.workplace.loop_turns.count

    @property
    def _is_check_complete(self) -> bool:
        """Whether `App.check` has compared all recorded steps of this body.

        The body must stop then, because its remaining code may have effects. A branch of a `gather`
        continues, because its parent may have further steps. Only `App.check` replays a run that is not
        cancelled.
        """
        run = self.execution.run
        return (
            self.execution.mode is Mode.REPLAY
            and run.record.state is not RunState.CANCELLED
            and (self.is_root or self._enclosing is not None)
            and self.next_place not in run.steps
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
    def _next_number(self) -> int:
        assert self._task is not None
        # The cancellation reaches the task of a `gather`'s branch one turn after its run.
        if self.execution.mode is Mode.CLEANUP and self._task.cancelling() > self._cancellations:
            return max(self._count, CLEANUP_OFFSET) + 1
        return self._count + 1

    def delegates(self, spec: TaskSpec) -> bool:
        """Return whether the next step, a call of `spec`, is a run of its own.

        A step that older code has begun ends in the same way, or its work would be repeated.
        """
        run, place = self.execution.run, self.next_place
        if (record := run.steps.get(place)) is not None and record.run:
            return True
        return spec.on is not None and not run.steps_below(f"{place}/")

    def id_of(self, place: str) -> str:
        """Return the `call_id` of the step at `place`, or of the run if that is empty."""
        record = self.execution.run.record
        own = record.call_id or record.id
        run = f"{own}~{record.generation}" if record.generation else own
        return f"{run}/{place}" if place else run

    def operation(self) -> str:
        """Return the id of the latest step's request. It differs for a later run that gets the same key."""
        name = (
            f"{self.id_of(f'{self._prefix}{self._count}')} {self.execution.run.record.submitted!r}"
        )
        return xxh3_128_hexdigest(name.encode())[:24]

    async def timeout_deadline(self) -> float:
        """Return the wall time at which the first visible timeout around the current step expires."""
        left, may_be_hidden = await time_left(self._tasks)
        self.execution.run.record.may_hide_timeout |= may_be_hidden
        return left + self.execution.workplace.clock.wall()

    def invoke(
        self, spec: TaskSpec, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> Awaitable[bytes]:
        """Run one attempt of a task as the body of this branch, see `attempt_task`."""
        if self.execution.mode is Mode.REPLAY and not spec.is_async:
            return self._hold()  # Older code made the steps. This function would do its whole work.
        workplace, queued = self.execution.workplace, self.execution.seat.queued
        return attempt_task(spec, args, kwargs, self, workplace, track=self._track, queued=queued)

    @contextmanager
    def _track(self, limit: asyncio.Timeout, seconds: float) -> Iterator[None]:
        """Let the steps and the next owner know the timeout of this branch's body."""
        self._limits += ((limit, self.execution.mode),)
        self.execution.deadlines[limit] = self.execution.workplace.clock.wall() + seconds
        try:
            yield
        finally:
            del self.execution.deadlines[limit]

    async def step(
        self, kind: StepKind, name: str, digest: int, work: Work, decode: Decode = bytes
    ) -> Any:
        """Return the recorded result of the next step, or raise its error. Run it first if it has neither."""
        execution = self.execution
        place, record = await self._next(kind, name, digest)
        if not record.has_ended:
            has_waited = self._has_waited and execution.mode is Mode.FORWARD
            try:
                if execution.mode is Mode.REPLAY and not execution.run.steps_below(f"{place}/"):
                    await self._hold()  # A step that has recorded steps of its own is replayed.
                await execution.settle()
                await execution.resume()
                await self._keep_previous_failure()
                step = Step(execution, place, record)
                if has_waited or execution.mode is Mode.CLEANUP:
                    # See `_has_waited`. The replay of a clean-up also needs this record: it must find the
                    # cancellation, and must detect it if it cleans up in another way.
                    step.save()
                    await execution.commit()
                outcome = await work(step)
                if execution.mode is Mode.REPLAY:
                    await self._hold()  # Otherwise the body could end without its clean-up.
                self._end(step, outcome)
                await execution.commit()
                await execution.resume()  # A timeout may have ended the step while it was parked.
            except asyncio.CancelledError:
                self._is_interrupted = True
                raise
        self._mark = execution.workplace.loop_turns.mark()
        result = None if record.result is None else decode(record.result)
        if self._is_check_complete:
            await self._hold()
        if record.failure is not None:  # The first pass raises the same exception as a replay.
            raise record.failure.rebuild()
        return result

    async def _keep_previous_failure(self) -> None:
        """Record that a new step follows a failure, which no later attempt may then repeat.

        The new step may undo earlier ones, and a timeout or a crash may leave it without a record.
        """
        execution, run = self.execution, self.execution.run
        place = f"{self._prefix}{self._count - 1}"
        if (previous := run.steps.get(place)) is None or previous.is_followed:
            return
        inner = run.steps_below(f"{place}/") if previous.kind is StepKind.GATHER else {}
        if any(one.failure is not None for one in (previous, *inner.values())):
            previous.is_followed = True
            run.save_step(place, previous)
            await execution.commit()

    def _end(self, step: Step, outcome: bytes | Failure) -> None:
        run = self.execution.run
        self.execution.check()
        if isinstance(outcome, bytes):
            try:
                run.check_step_fits(len(outcome))
                step.record.result = outcome
            except TooLargeError as error:
                outcome = Failure.of(error)
        step.record.failure = outcome if isinstance(outcome, Failure) else None
        step.end_attempt(step.record.failure)
        step.save()
        if run.record.crashes:
            run.record.crashes = 0
            run.save()

    async def _next(self, kind: StepKind, name: str, digest: int) -> tuple[str, StepRecord]:
        """Return the place and the record of the next step, after checking that it may be made.

        A rejection does not yield, so a loop that catches it would block the event loop endlessly. Such a
        loop fails its run. It is slowed down if it also catches `CancelledError`.
        """
        execution, run = self.execution, self.execution.run
        if asyncio.current_task() is not self._task:
            misuse = UsageError(
                f"{name} is a step of run {run.record.id}, but runs in another asyncio task, where a replay"
                " cannot find it; use cache.durable.gather instead of asyncio's gather, tasks or wait_for,"
                " and make steps outside to_thread"
            )
            # `asyncio.wait` would hide the error, and the body would continue without this step.
            if execution.is_under_way and execution.mode is Mode.FORWARD:
                assert self._task is not None
                self._task.get_loop().call_soon_threadsafe(execution.halt, Failure.of(misuse))
            raise misuse
        try:
            return self._advance(kind, name, digest)
        except (TooLargeError, UsageError, asyncio.CancelledError) as error:
            self._rejections += 1
            if self._rejections >= REJECTIONS_MAX:
                if isinstance(error, Exception):
                    execution.halt(Failure.of(error))
                await asyncio.sleep(1)
            raise

    def _advance(self, kind: StepKind, name: str, digest: int) -> tuple[str, StepRecord]:
        execution, run = self.execution, self.execution.run
        execution.check()
        self._check_not_interrupted(name)
        place, self._count = self.next_place, self._next_number
        execution.next_places.discard(place)
        execution.next_places.add(self.next_place)
        execution.has_reached_step = True
        if (record := run.steps.get(place)) is None:
            self._check_count_and_depth()
            if self._enclosing is not None and self._enclosing.place not in run.steps:
                self._enclosing.save()  # Otherwise other code could take over its inner steps.
            return place, StepRecord(kind, name, digest)
        if (record.kind, record.name, record.digest) != (kind, name, digest):
            was = (
                f"{record.name}, not {name}"
                if record.name != name
                else f"{name} with other arguments"
            )
            self.stop(Changed(f"step {place} was {was} ({_location() or self._origin})"))
        execution.note_replay()
        return place, record

    def _check_not_interrupted(self, name: str) -> None:
        """Reject steps that depend on a timeout, because a replay would not take the same path."""
        self._check_in_time()
        if self._is_interrupted and self.execution.mode is not Mode.CLEANUP:
            assert self._task is not None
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

    def _check_count_and_depth(self) -> None:
        run, limit = self.execution.run, self.execution.workplace.config.steps_max
        if len(run.steps) >= limit:
            raise TooLargeError(
                f"run {run.record.id} has steps_max={limit:,} steps; split the work, or begin again with"
                " `return await restart(…)`"
            )
        if self._depth >= DEPTH_MAX:
            raise TooLargeError(
                f"steps of run {run.record.id} nest over {DEPTH_MAX} deep; use a loop"
            )

    async def _hold(self) -> NoReturn:
        """Wait for a cancellation, because a mere replay gives no step an outcome."""
        await self.execution.wait(Wait(Why.QUEUE, 0.0), asyncio.Event().wait())
        raise AssertionError("nothing sets the event")

    def stop(self, outcome: Changed | Restarted) -> NoReturn:
        """End the execution with this outcome."""
        self.execution.halt(outcome)
        raise asyncio.CancelledError

    async def call(
        self,
        spec: TaskSpec,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        elsewhere: Elsewhere | None = None,
    ) -> Any:
        """Call a task as a step: here, or through `elsewhere`."""
        arguments = spec.signature.encode(
            args, kwargs, self.execution.workplace.config.payload_bytes_max
        )
        work = partial(elsewhere or partial(self._attempts, spec), arguments)
        decode = partial(decode_result, spec.signature.result.decode, spec.name)
        return await self.step(StepKind.CALL, spec.name, digest_of(arguments), work, decode)

    async def _attempts(self, spec: TaskSpec, arguments: bytes, step: Step) -> bytes | Failure:
        execution, record = self.execution, step.record
        while True:
            if record.until is not None and execution.mode is not Mode.REPLAY:
                await execution.pause(Why.RETRY, record.until)
                await execution.resume()  # The last attempt may have timed out while it was parked.
                step.started = execution.workplace.clock.wall()
            outcome = await self._attempt(spec, arguments, step)
            if isinstance(outcome, bytes):
                return outcome
            record.failures += 1
            if outcome.is_final or record.failures > spec.retries or execution.mode is Mode.REPLAY:
                return outcome
            step.end_attempt(outcome)
            pause = backoff(spec.backoff, record.failures, execution.workplace.rng)
            record.until = execution.workplace.clock.wall() + max(pause, outcome.retry_after)
            step.save()
            execution.run.reopen(f"{step.place}/")
            await execution.commit()

    async def _attempt(self, spec: TaskSpec, arguments: bytes, step: Step) -> bytes | Failure:
        """Call a step's function once. It cannot hide a cancellation or a timeout from its caller."""
        assert self._task is not None
        execution = self.execution
        mode, requests = execution.mode, self._task.cancelling()
        share, body = await execution.admit(spec.name), None
        try:
            execution.check()
            # Each attempt gets a copy. A change to the caller's objects would be missing in a replay.
            args, kwargs = spec.signature.decode(arguments)
            body = Branch(
                execution,
                step.place,
                self._depth + 1,
                self._origin,
                enclosing=step,
                limits=self._limits,
                tasks=self._tasks,
            )
            outcome: bytes | Failure = await body.invoke(spec, args, kwargs)
        except Exception as error:  # noqa: BLE001  # The root of the application's code.
            outcome = Failure.of(error)
            if body is None and isinstance(error, CodecError):
                outcome = outage_behind(error) or outcome
            if body is not None:
                execution.note_failure(body.next_place, outcome)
        finally:
            if share is not None:
                share.release()
        # A branch is cancelled one turn of the event loop after its run, and must not be cancelled twice.
        if execution.mode is not mode and self._task.cancelling() > requests:
            raise asyncio.CancelledError
        self._check_in_time()
        return outcome

    async def gather(self, coroutines: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
        """Run coroutines concurrently, each in its own branch. Raise the first error after all have ended."""
        execution, origin = self.execution, _location() or self._origin
        place, record = await self._next(StepKind.GATHER, "gather", len(coroutines))
        if is_new := not record.has_ended:
            record.result = b""
            execution.run.save_step(place, record)
        errors: dict[int, Exception | SystemExit] = {}
        left = len(coroutines)
        # The branches begin only in the next turn of the event loop.
        execution.next_places.update(f"{place}/{number}/1" for number in range(left))

        async def run(number: int) -> Any:
            own = f"{place}/{number}"
            depth, limits = self._depth + 1, self._limits
            branch = Branch(execution, own, depth, origin, limits=limits, tasks=self._tasks)
            CURRENT.set(branch)
            try:
                return await coroutines[number]
            except (Exception, SystemExit) as error:  # noqa: BLE001  # The parent raises it.
                errors[number] = error
                if execution.mode is Mode.REPLAY and isinstance(error, Exception):
                    execution.note_failure(branch.next_place, Failure.of(error))
            finally:  # A gather records no outcome, so a replay would repeat the interrupted step.
                self._is_interrupted |= branch._is_interrupted

        def count_end(_: object) -> None:
            nonlocal left
            left -= 1
            if left:  # The parent takes the place of the last branch.
                execution.add_active(-1)

        try:
            if is_new and execution.mode is not Mode.REPLAY:
                if self._has_waited:
                    await execution.commit()
                await self._keep_previous_failure()
            execution.add_active(max(0, left - 1))
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(run(number)) for number in range(left)]
                for task in tasks:
                    task.add_done_callback(count_end)
        except asyncio.CancelledError:
            self._is_interrupted = True
            raise
        execution.check()
        if self._is_check_complete:
            await self._hold()
        if errors:
            raise errors[min(errors)]
        return [task.result() for task in tasks]


def decode_result(decode: Callable[[bytes], T], name: str, result: bytes) -> T:
    """Decode the result of the call `name`. If it is a step's and does not fit, stop the run as changed."""
    try:
        return decode(result)
    except CodecError as error:
        if isinstance(branch := CURRENT.get(), Branch):
            branch.stop(Changed(f"the recorded result of {name}: {message_of(error)}"))
        raise


async def attempt_task(
    spec: TaskSpec,
    args: tuple[object, ...],
    kwargs: Mapping[str, object],
    frame: Frame,
    workplace: Workplace,
    *,
    track: Callable[[asyncio.Timeout, float], AbstractContextManager[None]] | None = None,
    queued: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> bytes:
    """Call a task once in `frame`, within its timeout; return its encoded result.

    Runs, steps and placed calls all use this function. `track` encloses a call that has a timeout, and
    `queued` its wait for a thread.
    """
    codec = spec.signature.result  # It may raise, which must come before the body's effects.
    if not spec.is_async:  # Before the timeout begins, or a task could fail without running.
        with queued() if workplace.threads.is_full else nullcontext():
            await workplace.threads.reserve()
    previous = CURRENT.set(frame)
    try:
        if spec.timeout is None:
            result = await call_function(spec, args, kwargs, workplace.threads)
        else:
            async with time_limit(spec.timeout) as limit:
                with nullcontext() if track is None else track(limit, spec.timeout):
                    result = await call_function(spec, args, kwargs, workplace.threads)
    except (TimeoutError, asyncio.CancelledError) as error:
        if spec.timeout is None or not limit.expired():
            raise
        # Before Python 3.13, a failed `TaskGroup` leaves a cancellation counted, which `limit` takes for
        # a new one. The callers detect their own cancellations, as they do if a body catches one.
        tasks = frame._tasks if isinstance(frame, Branch) else ()
        is_cancelled = isinstance(error, asyncio.CancelledError)
        if is_cancelled and (sys.version_info >= (3, 13) or await is_timing_out(tasks)):
            raise
        raise spec.timeout_error() from error
    finally:
        with suppress(ValueError):  # The garbage collector closes a coroutine in another context.
            CURRENT.reset(previous)
    return codec.encode(result, f"the result of {spec.name}", workplace.config.payload_bytes_max)


async def call_function(
    spec: TaskSpec, args: tuple[object, ...], kwargs: Mapping[str, object], threads: Threads
) -> Any:
    """Call the function of a task in the current frame. An exit or a foreign cancellation is an error.

    The caller has reserved the thread of a blocking task.
    """
    task = asyncio.current_task()
    assert task is not None
    requests = task.cancelling()  # Before Python 3.13, a failed `TaskGroup` can leave one behind.
    try:
        if spec.is_async:
            return await spec.function(*args, **kwargs)
        frame, context = CURRENT.get(), contextvars.copy_context()
        assert frame is not None
        context.run(CURRENT.set, Stepless(frame.call_id, frame.token, frame.version))
        result = await threads.call(partial(spec.function, *args, **kwargs), context)
    except SystemExit as error:  # It would stop the event loop.
        raise RuntimeError(f"{spec.name} called sys.exit({error.code!r})") from error
    except asyncio.CancelledError as error:
        if task.cancelling() > requests:
            raise
        raise RuntimeError(f"{spec.name} awaited something that was cancelled") from error
    except (Exception, KeyboardInterrupt):
        raise
    except BaseException as error:
        trace = error.__traceback__
        if isinstance(error, GeneratorExit) and trace is not None and trace.tb_next is None:
            raise  # It does not come from the function: this coroutine is being closed.
        raise RuntimeError(f"{spec.name} raised {error!r}") from error
    if isinstance(result, Coroutine):
        result.close()
        raise UsageError(
            f"{spec.name} returned a coroutine; define it, and its decorators, with async def"
        )
    return result


def _location() -> str:
    """Return the file and line at which the application's code has called this package; "" if it has not."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_filename.startswith(PACKAGE):
        # These two functions start a body or a branch. None of its code lies beyond them.
        if frame.f_code.co_qualname.startswith(("Execution.conclude", "Branch.gather.<locals>")):
            return ""
        frame = frame.f_back
    return "" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"
