"""The context of the application's code: a run, a turn of an entity, or neither."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from cache.durable.messages import Submit


@dataclass(slots=True)
class Frame:
    """A call that the library has started. In a plain frame, such as a singleton's, calls are not steps."""

    call_id: str
    token: int
    version: int


@dataclass(slots=True)
class Stepless(Frame):
    """A call of a blocking task, or of a task with `on=`. It keeps its slot and makes no steps."""


@dataclass(slots=True)
class Turn(Frame):
    """A call of an entity's method."""

    entity: str
    submits: list[Submit] = field(default_factory=list)
    """Runs to be recorded together with the entity's new state."""
    has_ended: bool = False


CURRENT: Final[ContextVar[Frame | None]] = ContextVar("cache.durable", default=None)

_PLAIN_CALLER: Final[ContextVar[Frame | None]] = ContextVar("cache.durable.plain", default=None)
"""The frame that is calling a task as a plain function."""


@contextmanager
def plain_call() -> Iterator[None]:
    """Hide the caller's id from a task that is not a step, because all such calls would share it."""
    before = _PLAIN_CALLER.get()
    _PLAIN_CALLER.set(CURRENT.get())
    try:
        yield
    finally:
        # Not `reset`, which raises if the garbage collector closes a coroutine in another context.
        _PLAIN_CALLER.set(before)


def own_call_id() -> str | None:
    """Return the id of the current call, or None if it has none."""
    frame = CURRENT.get()
    return None if frame is None or frame is _PLAIN_CALLER.get() else frame.call_id
