"""Finds loads of one process that wait for themselves, directly or through other loads."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Final

from cache.errors import CacheError
from cache.values.keys import Key

CURRENT: Final[ContextVar[Waits | None]] = ContextVar("cache.load", default=None)
"""The waits of the load that runs this code. Tasks that a load starts inherit it."""


class Closing:
    """Calls `close` at the end of a `with` block. `contextmanager` would fail on frozen exceptions."""

    __slots__ = ("close",)

    def __init__(self, close: Callable[[], object]) -> None:
        self.close = close

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.close()


NO_WAIT: Final = Closing(lambda: None)


class Waits:
    """The loads that one load waits for. It holds no result, because contexts may outlive the load."""

    is_abandoned = False
    """Whether the caller that began this load, or one around it, has left. Its session may be closed."""
    outer: tuple[int, ...] = ()
    """The labels of the loads inside which this one began. References would keep them all alive."""

    def __init__(self, key: Key, label: int = 0) -> None:
        self.key, self._label = key, label or id(self)
        self._awaited: dict[object, Waits] = {}
        if (starter := CURRENT.get()) is not None:
            self.is_abandoned, self.outer = starter.is_abandoned, (*starter.outer, starter._label)

    @property
    def is_waiting(self) -> bool:
        """Whether this load waits for another load."""
        return bool(self._awaited)

    def abandon(self) -> None:
        """Mark this load as abandoned, and the loads that it began, because they may use its arguments."""
        pending = [self]
        while pending:
            if not (load := pending.pop()).is_abandoned:
                load.is_abandoned = True
                awaited = load._awaited.copy().values()
                pending += [inner for inner in awaited if inner.outer[-1:] == (load._label,)]

    def running(self) -> Closing:
        """Return a block whose waits belong to this load."""
        return Closing(partial(CURRENT.reset, CURRENT.set(self)))

    def awaited(self) -> Closing:
        """Return a block in which the current load waits for this one. Raises `CacheError` for a cycle."""
        if (waiter := CURRENT.get()) is None:
            return NO_WAIT
        # The wait is recorded before the search, so that one of two threads sees both waits.
        waiter._awaited[wait := object()] = self
        block = Closing(partial(waiter._awaited.pop, wait))
        if waiter in reachable([self]):
            block.close()
            raise self.cycle()
        return block

    def cycle(self) -> CacheError:
        """Return the error for a load that needs itself."""
        return CacheError(
            f"get_or_set of {self.key!r} inside its own factory would wait for itself; "
            "a load must not need its own key, not even through other loads"
        )


def reachable(loads: Iterable[Waits]) -> set[Waits]:
    """Return `loads` and all loads that they wait for, directly or through others."""
    found = set(loads)
    pending = list(found)
    while pending:
        new = set(pending.pop()._awaited.copy().values()) - found
        found |= new
        pending += new
    return found


def current_waits() -> Waits:
    """Return the waits of the load that runs this code."""
    waits = CURRENT.get()
    assert waits is not None, "only code inside a load calls this"
    return waits


def detached_context() -> Context:
    """Return a copy of the context variables, for work that the current load does not wait for."""
    context = copy_context()
    context.run(CURRENT.set, None)
    return context
