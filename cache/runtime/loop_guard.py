"""Confines a node to one event loop, thread and process, because a node uses no locks."""

from __future__ import annotations

import asyncio
from threading import get_ident

from cache.errors import ForkedProcessError, WrongLoopError
from cache.runtime.deadlocks import note_loop
from cache.runtime.threads import running_loop


class LoopGuard:
    """Checks calls against the event loop that ran at its creation. Without one, it allows any thread."""

    __slots__ = ("_is_closed", "_loop", "_name", "_thread")

    def __init__(self, name: str) -> None:
        self._name = name
        self._loop = running_loop()
        self._is_closed = _never if self._loop is None else self._loop.is_closed
        self._thread: int | None = get_ident()
        """The node's thread, or None in a forked child."""
        note_loop()

    def forked(self) -> None:
        """Record that this process is a forked child of the node's process."""
        self._thread = None

    def is_here(self) -> bool:
        """Return whether the caller runs in the node's thread and process."""
        return get_ident() == self._thread

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The node's event loop; None if none ran at this guard's creation."""
        return self._loop

    def check(self) -> None:
        """Reject a call from outside the node's thread or process.

        Another loop in the same thread is allowed while the first is open, because the two never run at the
        same time. Simulated processes rely on this.

        Raises:
            ForkedProcessError: in a child process.
            WrongLoopError: in another thread, or when the loop was closed.
        """
        if get_ident() == self._thread and not self._is_closed():
            return
        if self._thread is None:
            raise ForkedProcessError(
                f"node {self._name} is forked: it lives in the parent of this process; start a node "
                "of its own here, or use `cache.open`, which does so by itself"
            )
        if self._loop is None:
            return
        if get_ident() != self._thread:
            raise WrongLoopError(
                f"node {self._name} lives on another event loop, in another thread; use "
                "`cache.SyncCache` from threads, or one node for each loop"
            )
        raise WrongLoopError(
            f"the event loop of node {self._name} was closed before the node was; close it "
            "first (`async with`), and start a new one on this loop"
        )


def _never() -> bool:
    return False
