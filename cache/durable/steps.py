"""The functions that the body of a run can use.

`call_id`, `token` and `version` also work in turns, singletons and direct calls of a task.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Coroutine, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from numbers import Real
from typing import Any, Final, NoReturn, TypeVar, overload

from cache.database.config import Duration, check_name, instant, seconds
from cache.database.jobs.requests import ON_TRIAL
from cache.database.jobs.rows import Reported, StepKind, Why
from cache.database.jobs.values import PACKAGE, ArgumentCodec, Failure, digest_of, message_of
from cache.durable.entities import TASK_MARK
from cache.durable.frames import (
    CURRENT,
    Frame,
    Turn,
    awaited_step,
    current_frame,
    own_call_id,
    turn_error,
)
from cache.durable.trials import name_of_type, refusal_of
from cache.durable.worker.branch import decode_result, require_branch
from cache.durable.worker.execution import Restarted, Wait
from cache.durable.worker.forks import gather_branches, race_branches
from cache.durable.worker.step import Step
from cache.errors import CodecError, UsageError, require
from cache.values.codec import decode_value, encode_value
from cache.values.value_types import ValueType

# Any: values of the application, in this whole module.

T = TypeVar("T")
D = TypeVar("D")


class _Missing(enum.Enum):
    MISSING = enum.auto()


_MISSING: Final = _Missing.MISSING
_NOTHING: Final = b""
"""The recorded result of a sleep, and of a wait that no signal ended."""

_WAITS: Final = ("signal", "sleep", "Run.result", "BaseTask._call", "BaseTask.step", "BaseTask.map")


def call_id() -> str:
    """Return the id of the current run or step, such as "order-17/3". Every attempt has the same id.

    Pass it to other systems as an idempotency key. A direct call, as in a test, has a random one.
    """
    caller = _frame("call_id")
    if CURRENT.get() is not None and own_call_id() is None:
        raise UsageError(
            f"call_id() has no id for a task that {caller.call_id} calls directly, because that call is"
            " not a step; submit the task, or await it in an async task"
        )
    return caller.call_id


def token() -> int:
    """Return the fencing token of the current run, turn or singleton. A later owner has a higher one.

    Store it beside the data in your database, and reject writes with a lower token. It fits into 63 bits.
    It is 0 in a direct call.
    """
    return _frame("token").token


def version() -> int:
    """Return the `version` that the run's task had when the run was submitted."""
    return _frame("version").version


@awaited_step
async def now() -> datetime:
    """Return the current time in UTC. It is recorded, so a replay gets the same time."""

    async def work(step: Step) -> bytes:
        return encode_value(datetime.fromtimestamp(step.started, UTC))

    recorded = decode_value(
        await require_branch("now", "datetime.now").step(StepKind.CALL, "now", 0, work)
    )
    assert isinstance(recorded, datetime)
    return recorded


def progress(done: float, total: float | None = None, text: str = "") -> None:
    """Report how far the current run is, for `RunStatus.progress`. It is no step, and never blocks.

    The latest report is stored four times a second. Outside a run, nothing happens.
    """
    given: dict[str, object] = {"done": done, "total": total or 0}
    for name, value in given.items():
        require(
            isinstance(value, Real | Decimal) and math.isfinite(value),
            name,
            value,
            "must be a number",
        )
    if (frame := CURRENT.get()) is not None and frame.reporter is not None:
        whole = None if total is None else float(total)
        frame.reporter.report(Reported(float(done), whole, message_of(Exception(text))))


@awaited_step
async def emit(value: object) -> None:
    """Add a value to the output of the current run, for `Run.stream`. Outside a run, nothing happens.

    A repeated attempt adds nothing for as long as it emits the same values as an earlier one. It is no step,
    so a task with `on=` can emit too, and a blocking one writes `jobs.call(emit, value)`.

    Raises:
        CodecError: the value is no plain data, dataclass or model; `TooLargeError` above `run_bytes_max`.
    """
    if isinstance(frame := CURRENT.get(), Turn):
        raise turn_error(frame, "emit")
    if frame is not None and frame.reporter is not None:
        encoded = ArgumentCodec.of_value(value).encode(value, "the emitted value", math.inf)
        frame.emitted = digest_of(frame.call_id, frame.emitted, encoded)
        await frame.reporter.emit(frame.emitted, encoded)


@awaited_step
async def sleep(duration: Duration | datetime) -> None:
    """Sleep without holding a slot: for a time, or until a `datetime` with a time zone.

    The end is recorded, so a restart does not move it.
    """
    branch = require_branch("sleep", "asyncio.sleep")
    end = instant("duration", duration) if isinstance(duration, datetime) else None
    length = 0.0 if isinstance(duration, datetime) else seconds("duration", duration)

    async def work(step: Step) -> bytes:
        await branch.execution.pause(
            Why.SLEEP, step.deadline(length if end is None else end - step.started)
        )
        return _NOTHING

    await branch.step(StepKind.SLEEP, "sleep", 0, work)


@overload
async def signal(name: str, kind: type[T], *, timeout: Duration | None = None) -> T: ...
@overload
async def signal(name: str, kind: type[T], *, timeout: Duration, default: D) -> T | D: ...
@overload
async def signal(name: str, *, timeout: Duration | None = None, default: object = ...) -> Any: ...
@awaited_step
async def signal(
    name: str, kind: Any = Any, *, timeout: Duration | None = None, default: object = _MISSING
) -> Any:
    """Return the value of the next signal that `Run.send` has sent under `name`, before or after this call.

    Args:
        name: the name of the signal.
        kind: the type of the value.
        timeout: the longest wait. Its end is recorded, like that of `sleep`. A later signal stays unread.
        default: the result if no signal arrives in time.

    Raises:
        TimeoutError: no signal arrived in time, and there is no `default`.
        CodecError: the value does not fit `kind`. The signal counts as received.
        TooLargeError: the steps would exceed `run_bytes_max`. The signal stays unread, also after `restart`.
    """
    branch, value_type = require_branch("signal", "an argument"), ValueType(kind)
    length = math.inf if timeout is None else seconds("timeout", timeout)
    label = f"signal {check_name('name', name)}"

    def late() -> TimeoutError:
        return TimeoutError(f"no signal {name} arrived within {length:g} s")

    async def work(step: Step) -> bytes | Failure:
        step.record.expects = name_of_type(kind)
        execution, until = branch.execution, step.deadline(length)
        while True:
            # A replay may find a late signal. An arrival in the future means that the clock was set back.
            if (
                not await execution.wait_for_mail(Wait(Why.SIGNAL, until, name), name)
                or until < execution.mail.oldest(name).arrived <= step.started
            ):
                return Failure.of(late()) if default is _MISSING else _NOTHING
            execution.check()
            if (refusal := refusal_of(execution.mail.oldest(name).value, kind)) is None:
                break
            await step.refuse(name, Failure.of(refusal))
        step.check_fits(len(execution.mail.oldest(name).value))
        value = step.receive(name).removeprefix(ON_TRIAL)
        try:  # A value that only another version of the class can give back holds the run instead.
            value_type.rebuild(decode_value(value))
        except CodecError as error:
            return Failure.of(CodecError(f"{label}: {error}"))
        return value

    def decode(value: bytes) -> object:
        return decode_result(value_type.decode, label, value) if value else default

    # The code that recorded a timeout may have had a default while this code has none, or the reverse.
    try:
        if (value := await branch.step(StepKind.SIGNAL, label, 0, work, decode)) is not _MISSING:
            return value
    except TimeoutError:
        if default is _MISSING:
            raise
        return default
    raise late()


@awaited_step
async def gather(*coroutines: Coroutine[Any, Any, T]) -> list[T]:
    """Run coroutines concurrently, and return their results in order. Each may make steps.

    All of them run to their end, even if one fails. The exception of the first failed one is raised then.
    """
    try:
        if not all(isinstance(one, Coroutine) for one in coroutines):
            raise UsageError(
                "gather takes coroutines: write gather(*(pack(item) for item in items))"
            )
        return await gather_branches(require_branch("gather", "asyncio.gather"), coroutines)
    finally:
        _close(coroutines)


@awaited_step
async def first(*waits: Coroutine[Any, Any, Any]) -> tuple[int, Any]:
    """Return the position and the result of the wait that ends first, or raise its exception.

    A wait is a `signal`, a `sleep`, a run's `result`, or a call of a task. The others are cancelled, so their
    signals stay unread: `which, value = await first(signal("approved"), signal("rejected"), sleep("2d"))`.
    """
    try:
        if not waits or not all(map(_is_wait, waits)):
            raise UsageError(
                "first takes signal(…), sleep(…), run.result() and calls of tasks, without await; declare"
                " any other coroutine as a task"
            )
        return await race_branches(require_branch("first", "asyncio.wait"), waits)
    finally:
        _close(waits)


def _is_wait(given: object) -> bool:
    """Return whether this is a coroutine that makes one step, and has no effect after its cancellation."""
    code = getattr(given, "cr_code", None)
    return code is not None and code.co_filename.startswith(PACKAGE) and code.co_qualname in _WAITS


def _close(coroutines: Sequence[object]) -> None:
    for coroutine in coroutines:  # Those that never began would warn.
        if isinstance(coroutine, Coroutine):
            coroutine.close()


@awaited_step
async def restart(*args: object, **kwargs: object) -> NoReturn:
    """End this pass, and begin the run again with new arguments and no recorded steps.

    The run keeps its id and its unread signals, and takes the current `version`. Use this in a run that would
    exceed `steps_max`: `return await restart(state)`. A method of an entity keeps its `self`.
    """
    branch = require_branch("restart", "a loop")
    if not branch.is_root:
        raise UsageError(
            "restart ends a whole run; call it in the submitted task, not in a step or branch"
        )
    execution = branch.execution
    execution.check()
    limit = execution.config.payload_bytes_max
    signature = execution.spec.signature
    if hasattr(execution.spec.function, TASK_MARK):  # The first stored argument is the entity's id.
        (entity_id, *_), _ = signature.decode(execution.arguments)
        args = (entity_id, *args)
    arguments = signature.encode(args, kwargs, limit)
    branch.stop(Restarted(arguments, execution.spec.tenant(arguments)))


def _frame(name: str) -> Frame:
    if (frame := current_frame()) is None:
        raise UsageError(f"{name}() works only inside a task")
    return frame
