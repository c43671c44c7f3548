"""The place in which the application's code is running: a run, a turn of an entity, or neither."""

from __future__ import annotations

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
class Blocking(Frame):
    """A call of a task without `async`, in its thread."""


@dataclass(slots=True)
class Turn(Frame):
    """A call of an entity's method."""

    entity: str
    submits: list[Submit] = field(default_factory=list)
    """Runs to be recorded together with the entity's new state."""
    has_ended: bool = False


CURRENT: Final[ContextVar[Frame | None]] = ContextVar("cache.durable", default=None)
