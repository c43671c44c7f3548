"""Finds loads that wait for themselves, directly or through other loads.

In one process, the loads form a graph, and each new wait searches it for a cycle. Between processes, marks
follow the waits backwards:

1. A load that waits for another process's lease has a mark of its own.
2. A lease's holder sends the marks of all loads that it waits for with each renewal.
3. The lease's waiters receive those marks, and pass them on in the same way.
4. A load that receives its own mark waits for itself.

Source: edge chasing, in "Distributed Deadlock Detection" (Chandy, Misra, Haas, 1983).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import Context, ContextVar, copy_context
from functools import partial
from hashlib import blake2b
from typing import Final

from cache.errors import CacheError
from cache.values.keys import Key

MARK_BYTES: Final = 8
MARKS_MAX: Final = 1024
"""Maximum marks in a renewal. Others follow as the waits of the first ones end."""

CURRENT: Final[ContextVar[Waits | None]] = ContextVar("cache.load", default=None)
"""The waits of the load that runs this code. Tasks that a load starts inherit it."""


class Block:
    """Calls `close` at the end of a `with` block. `contextmanager` would fail on frozen exceptions."""

    __slots__ = ("close",)

    def __init__(self, close: Callable[[], object]) -> None:
        self.close = close

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.close()


NO_WAIT: Final = Block(lambda: None)


class Waits:
    """The loads that one load waits for. It holds no result, because contexts may outlive the load."""

    __slots__ = ("_awaited", "_marks", "_starter", "_token", "is_abandoned", "key", "path")

    def __init__(self, key: Key, label: object = None) -> None:
        self.key = key
        starter = CURRENT.get()
        self.is_abandoned: bool = starter is not None and starter.is_abandoned
        """Whether the caller that began this load, or one around it, has left. Its session may be closed."""
        self.path: tuple[object, ...] = (*(starter.path if starter else ()), label)
        """The labels of the loads inside which this one began, and its own."""
        self._token = object()  # A reference to the load itself would keep all its starters alive.
        self._starter: object = None if starter is None else starter._token
        self._awaited: dict[object, Waits] = {}
        self._marks: list[bytes] = []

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
                pending += [inner for inner in awaited if inner._starter is load._token]

    def running(self) -> Block:
        """Return a block whose waits belong to this load."""
        return Block(partial(CURRENT.reset, CURRENT.set(self)))

    def awaited(self) -> Block:
        """Return a block in which the current load waits for this one. Raises `CacheError` for a cycle."""
        if (waiter := CURRENT.get()) is None:
            return NO_WAIT
        # The wait is recorded before the search, so that one of two threads sees both waits.
        waiter._awaited[wait := object()] = self
        block = Block(partial(waiter._awaited.pop, wait))
        if waiter in reachable([self]):
            block.close()
            raise self.cycle()
        return block

    def marks(self) -> bytes:
        """Return the marks to send with a renewal of this load's lease."""
        marks = {mark for load in reachable([self]) for mark in load._marks}
        return b"".join(sorted(marks)[:MARKS_MAX])

    def wait_for_lease(self, token: bytes, marks: bytes) -> None:
        """Record that the attempt `token` waits for a lease with `marks`. Raises `CacheError` for a cycle."""
        own = blake2b(token, digest_size=MARK_BYTES).digest()
        others = [marks[start : start + MARK_BYTES] for start in range(0, len(marks), MARK_BYTES)]
        if own in others:
            raise self.cycle()
        self._marks = [own, *others]

    def got_lease(self) -> None:
        """Record that this load no longer waits for another process."""
        self._marks = []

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
