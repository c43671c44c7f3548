"""The context of the application's code: a run, a turn of an entity, or neither."""

from __future__ import annotations

import asyncio
import functools
import inspect
import secrets
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, TypeVar, cast

from cache.database.jobs.requests import Submit
from cache.database.jobs.rows import Reported
from cache.errors import UsageError
from cache.runtime.coroutines import AsyncCallable
from cache.runtime.threads import running_loop

# Any: the results of the application's functions, in this whole module.

C = TypeVar("C", bound=Coroutine[Any, Any, Any])
F = TypeVar("F", bound=Callable[..., Any])


class Reporter(Protocol):
    """The execution of a run."""

    def report(self, progress: Reported) -> None:
        """Let the run show this progress. Any thread may call this."""
        ...

    def leave_thread(self, task: str, ended: asyncio.Future[Any]) -> None:
        """Note a thread of a blocking task that runs on after its cancellation."""
        ...

    async def emit(self, identity: int, value: bytes) -> None:
        """Add a value to the run's output, unless that has one with this identity."""
        ...

    def halt(self) -> None:
        """End the execution without an outcome, so that a worker repeats it."""
        ...


@dataclass(slots=True)
class Frame:
    """A call that the library has started. In a plain frame, such as a singleton's, calls are not steps."""

    call_id: str
    token: int
    version: int
    reporter: Reporter | None = None
    calls: dict[Coroutine[Any, Any, Any], str] = field(default_factory=dict)
    """The coroutines of tasks that this code has made, each with its text. They may not have begun."""
    emitted: int = 0
    """The identity of its latest `emit`, which depends on all earlier ones."""

    async def require_awaited(self, name: str) -> None:
        """Raise `UsageError` if the code of the task `name` has made a call without awaiting it."""
        if self.calls and self._forget_begun():
            await asyncio.sleep(0)  # A call in `create_task` begins now.
        if self.calls and self._forget_begun():
            text = next(iter(self.calls.values()))
            for call in self.calls:
                call.close()
            task = text.partition(".")[0]
            blocking = (
                f"{task}.delay(…)" if text in (task, f"{task}.submit") else f"jobs.call({text}, …)"
            )
            other = f", or in code without async `{blocking}`" * isinstance(self, Stepless)
            raise UsageError(
                f"{name} has called {text}(…) without awaiting it, so nothing happened; write `await"
                f" {text}(…)`{other}"
            )

    def _forget_begun(self) -> int:
        for call in [one for one in self.calls if inspect.getcoroutinestate(one) != "CORO_CREATED"]:
            del self.calls[call]
        return len(self.calls)


@dataclass(slots=True)
class Stepless(Frame):
    """A call of a blocking task, or of a task with `on=`. It keeps its slot and makes no steps."""


@dataclass(slots=True)
class Turn(Frame):
    """A call of an entity's method."""

    entity: str = ""
    submits: list[Submit] = field(default_factory=list)
    """Runs to be recorded together with the entity's new state."""
    has_ended: bool = False


CURRENT: Final[ContextVar[Frame | None]] = ContextVar("cache.durable", default=None)

_PLAIN_CALLER: Final[ContextVar[Frame | None]] = ContextVar("cache.durable.plain", default=None)
"""The frame that is calling a task as a plain function. Outside a run, each such call has its own."""


def must_await(call: C, text: str) -> C:
    """Return a coroutine. The current attempt fails if it ends without having awaited that."""
    if (frame := CURRENT.get()) is not None:
        if (count := len(frame.calls)) >= 64 and not count & (count - 1):
            frame._forget_begun()
        frame.calls[call] = text
    return call


class _Awaited:
    """An async method of a task or a run, whose calls inside a run go through `must_await`."""

    def __init__(self, method: Any, *, needs_loop: bool = False) -> None:
        self._method, self._needs_loop = method, needs_loop

    def __get__(self, task: Any, owner: type) -> Any:
        bound = self._method.__get__(task, owner)
        if task is None or CURRENT.get() is None:
            may_block = self._needs_loop and task is not None and running_loop() is None
            return (
                _AwaitedOnLoop(bound) if may_block else bound
            )  # Frameworks must see an async function.
        return functools.partial(
            _call_awaited, bound, f"{getattr(task, 'name', 'run')}.{bound.__name__}"
        )


class _AwaitedOnLoop(AsyncCallable):
    """An async method of a task that refuses a caller who cannot await it."""

    def __init__(self, bound: Any) -> None:
        functools.update_wrapper(self, bound, updated=())
        self.__self__, self._bound = bound.__self__, bound

    def __call__(self, /, *args: object, **kwargs: object) -> Any:
        if running_loop() is None:
            task = self.__self__.name
            raise UsageError(
                f"{task}.{self.__name__}(…) must be awaited, and this code runs on no event loop; write"
                f" `{task}.delay(…)`"
            )
        return self._bound(*args, **kwargs)


def _call_awaited(method: Any, text: str, /, *args: object, **kwargs: object) -> Any:
    return must_await(method(*args, **kwargs), text)


def awaited(method: F) -> F:
    """Mark an async method whose call must not be forgotten."""
    return cast(F, _Awaited(method))


def awaited_on_loop(method: F) -> F:
    """Mark an `awaited` method that blocking code might call, and never learn that nothing has happened."""
    return cast(F, _Awaited(method, needs_loop=True))


def awaited_step(function: F) -> F:
    """Mark an async function whose call must not be forgotten."""
    call = functools.partial(_call_awaited, function, function.__name__)
    return cast(F, functools.wraps(function)(call))


@contextmanager
def plain_call(version: int) -> Iterator[None]:
    """Hide the caller's id from a task that is not a step, because all such calls would share it."""
    before = _PLAIN_CALLER.get()
    _PLAIN_CALLER.set(CURRENT.get() or Frame(secrets.token_hex(12), 0, version))
    try:
        yield
    finally:
        # Not `reset`, which raises if the garbage collector closes a coroutine in another context.
        _PLAIN_CALLER.set(before)


def current_frame() -> Frame | None:
    """Return the frame of the current run or turn, or else that of a direct call of a task."""
    return CURRENT.get() or _PLAIN_CALLER.get()


def own_call_id() -> str | None:
    """Return the id of the current run or step, or None if this call is neither."""
    frame = CURRENT.get()
    return None if frame is None or frame is _PLAIN_CALLER.get() else frame.call_id


def turn_error(turn: Turn, name: str) -> UsageError:
    """Return the error for a call that a plain method of an entity must not make."""
    return UsageError(
        f"a plain method of {turn.entity} cannot await {name}, because it holds the entity's lock;"
        " mark the method with @task, or submit a task from it"
    )


def check_may_await_run() -> None:
    """Raise in a task that makes no steps, because such tasks could hold all slots while they wait."""
    if isinstance(CURRENT.get(), Stepless):
        raise UsageError(
            "a blocking task cannot wait for a run, which may need its thread or its slot, and neither can"
            " one with on=; call the other task as a function, or wait in a task with async def"
        )
