"""The functions that the body of a run can use.

`call_id`, `token` and `version` also work in turns and singletons. Elsewhere each raises `UsageError`.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Coroutine
from datetime import UTC, datetime
from typing import Any, Final, NoReturn, TypeVar, overload

from cache.codec import decode_value, encode_value
from cache.durable.caller import turn_error
from cache.durable.config import Duration, seconds
from cache.durable.entities import TASK_MARK
from cache.durable.errors import TooLargeError, UsageError
from cache.durable.frames import CURRENT, Frame, Turn, own_call_id
from cache.durable.owner.branch import Branch, Step, decode_result
from cache.durable.owner.execution import Restarted
from cache.durable.records import StepKind, Why
from cache.durable.tasks import check_name
from cache.durable.values import Failure
from cache.errors import CodecError
from cache.value_types import ValueType

# Any: values of the application, in this whole module.

T = TypeVar("T")
D = TypeVar("D")


class _Missing(enum.Enum):
    MISSING = enum.auto()


_MISSING: Final = _Missing.MISSING
_NOTHING: Final = b""
"""The recorded result of a sleep, and of a wait that no signal ended."""


def call_id() -> str:
    """Return the id of the current run or step, such as "order-17/3". Every attempt has the same id.

    Pass it to other systems as an idempotency key.
    """
    caller = _frame("call_id")
    if (own := own_call_id()) is None:
        raise UsageError(
            f"call_id() has no id for a task that {caller.call_id} calls directly, because that call is"
            " not a step; submit the task, or await it in an async task"
        )
    return own


def token() -> int:
    """Return the fencing token of the current run, turn or singleton. A later owner has a higher one.

    Store it beside the data in your database, and reject writes with a lower token. It fits into 63 bits.
    """
    return _frame("token").token


def version() -> int:
    """Return the `version` that the run's task had when the run was submitted."""
    return _frame("version").version


async def now() -> datetime:
    """Return the current time in UTC. It is recorded, so a replay gets the same time."""

    async def work(step: Step) -> bytes:
        return encode_value(datetime.fromtimestamp(step.started, UTC))

    recorded = decode_value(
        await _require_branch("now", "datetime.now").step(StepKind.CALL, "now", 0, work)
    )
    assert isinstance(recorded, datetime)
    return recorded


async def sleep(duration: Duration) -> None:
    """Sleep without holding a slot. The end is recorded, so a restart does not move it."""
    branch, length = _require_branch("sleep", "asyncio.sleep"), seconds("duration", duration)

    async def work(step: Step) -> bytes:
        latest = await branch.timeout_deadline()
        await branch.execution.pause(Why.SLEEP, step.deadline(length), latest)
        return _NOTHING

    await branch.step(StepKind.SLEEP, "sleep", 0, work)


@overload
async def signal(name: str, kind: type[T], *, timeout: Duration | None = None) -> T: ...
@overload
async def signal(name: str, kind: type[T], *, timeout: Duration, default: D) -> T | D: ...
@overload
async def signal(name: str, *, timeout: Duration | None = None, default: object = ...) -> Any: ...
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
    branch, value_type = _require_branch("signal", "an argument"), ValueType(kind)
    length = math.inf if timeout is None else seconds("timeout", timeout)
    label = f"signal {check_name('name', name)}"

    def late() -> TimeoutError:
        return TimeoutError(f"no signal {name} arrived within {length:g} s")

    async def work(step: Step) -> bytes | Failure:
        latest = await branch.timeout_deadline()
        try:
            value = await branch.execution.receive(name, step.deadline(length), latest)
        except TooLargeError as error:
            return Failure.of(error)
        if value is None:
            return Failure.of(late()) if default is _MISSING else _NOTHING
        try:
            value_type.decode(value)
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


async def gather(*coroutines: Coroutine[Any, Any, T]) -> list[T]:
    """Run coroutines concurrently, and return their results in order. Each may make steps.

    All of them run to their end, even if one fails. The exception of the first failed one is raised then.
    """
    try:
        if not all(isinstance(one, Coroutine) for one in coroutines):
            raise UsageError(
                "gather takes coroutines: write gather(*(pack(item) for item in items))"
            )
        return await _require_branch("gather", "asyncio.gather").gather(coroutines)
    finally:
        for coroutine in coroutines:  # Those that never began would warn.
            if isinstance(coroutine, Coroutine):
                coroutine.close()


async def restart(*args: object, **kwargs: object) -> NoReturn:
    """End this pass, and begin the run again with new arguments and no recorded steps.

    The run keeps its id and its unread signals, and takes the current `version`. Use this in a run that would
    exceed `steps_max`: `return await restart(state)`. A method of an entity keeps its `self`.
    """
    branch = _require_branch("restart", "a loop")
    if not branch.is_root:
        raise UsageError(
            "restart ends a whole run; call it in the submitted task, not in a step or branch"
        )
    execution = branch.execution
    execution.check()
    limit = execution.workplace.config.payload_bytes_max
    signature = execution.spec.signature
    if hasattr(execution.spec.function, TASK_MARK):  # The first stored argument is the entity's id.
        (entity_id, *_), _ = signature.decode(execution.run.arguments)
        args = (entity_id, *args)
    branch.stop(Restarted(signature.encode(args, kwargs, limit)))


def _frame(name: str) -> Frame:
    if (frame := CURRENT.get()) is None:
        raise UsageError(f"{name}() works only inside a run; submit the task instead of calling it")
    return frame


def _require_branch(name: str, otherwise: str) -> Branch:
    frame = CURRENT.get()
    if isinstance(frame, Turn):
        raise turn_error(frame, name)
    if not isinstance(frame, Branch):
        raise UsageError(
            f"{name} is a step, and works only in an async task without on= that was submitted; submit the"
            f" task instead of calling it, or use {otherwise}"
        )
    return frame
