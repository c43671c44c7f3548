"""Hooks around `os.fork`, for objects with state that a child cannot share with its parent.

A child inherits its parent's memory and sockets, but none of its threads. A lock that another thread held
stays locked permanently, and that thread's changes stay half done. So owners of locks acquire them before the
fork, and owners of sockets release them in the child.
"""

from __future__ import annotations

import functools
import os
import signal
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeVar
from weakref import ref

OwnerT = TypeVar("OwnerT")
Hook = Callable[[OwnerT], None]

IMPORT_TIMEOUT: Final = 5.0
"""Seconds for which a fork waits for `delaying_forks`, whose block may need a lock of the forking thread."""

IMPORT_POLL_INTERVAL: Final = 0.01
"""Seconds between checks whether that block has ended."""

_importing: Final[dict[object, int]] = {}
"""The thread of each open block of `delaying_forks`."""


@dataclass(frozen=True, slots=True)
class _Hooks:
    in_child: Callable[[Any], None]  # Any: the owner, as the hook takes it
    before: Callable[[Any], None] | None
    in_parent: Callable[[Any], None] | None
    signals: Collection[int]


def watch(
    owner: OwnerT,
    in_child: Hook[OwnerT],
    *,
    before: Hook[OwnerT] | None = None,
    in_parent: Hook[OwnerT] | None = None,
    signals: Collection[int] = (),
) -> None:
    """Call the hooks at each fork while `owner` is alive. A later call replaces the owner's hooks.

    Args:
        owner: the argument of the hooks. It is referenced weakly.
        in_child: called in the child before `os.fork` returns there, and in the child's children.
        before: called in the parent before the fork.
        in_parent: called in the parent after the fork.
        signals: the signals whose handlers `in_child` removes. They wait until then, because a child can get
            one at once. Python would discard it, and `tap_signal` would report it to the parent's pipe.
    """
    watched = _watched()

    def discard(gone: ref[OwnerT]) -> None:
        watched.pop(gone, None)

    watched[ref(owner, discard)] = _Hooks(in_child, before, in_parent, signals)


@contextmanager
def delaying_forks() -> Iterator[None]:
    """Make the forks of other threads wait for a block that imports modules.

    The child would inherit the lock of such a module, and its first call would wait for it without end.
    """
    _watched()
    block = object()
    try:
        _importing[block] = threading.get_ident()
        yield
    finally:
        _importing.pop(block, None)


def _wait_for_imports() -> None:
    deadline = time.monotonic() + IMPORT_TIMEOUT
    while {*_importing.values()} - {threading.get_ident()} and time.monotonic() < deadline:
        time.sleep(IMPORT_POLL_INTERVAL)


@functools.cache
def _watched() -> dict[ref[Any], _Hooks]:  # Any: owners of all types
    # The process has one registry, created on first use, because the interpreter's fork hooks cannot be
    # unregistered. One hook per owner would leak.
    watched: dict[ref[Any], _Hooks] = {}
    # All three hooks run for the same owners. Each thread has its own list, because several may fork at once.
    forking: dict[int, list[tuple[Any, _Hooks]]] = {}
    blocked: dict[int, set[int]] = {}

    def before() -> None:
        _wait_for_imports()
        # Other threads and the garbage collector change the registry. Listing its keys is atomic. Listing its
        # items is not, because each new tuple can start a collection in Python 3.11.
        owners = forking[threading.get_ident()] = [
            (owner, watched[reference])
            for reference in list(watched)
            if (owner := reference()) is not None
        ]
        for owner, hooks in owners:
            if hooks.before is not None:
                hooks.before(owner)
        signals = {number for _, hooks in owners for number in hooks.signals}
        blocked[threading.get_ident()] = signals - signal.pthread_sigmask(signal.SIG_BLOCK, [])
        signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked.pop(threading.get_ident(), ()))

    def in_parent() -> None:
        for owner, hooks in forking.pop(threading.get_ident(), ()):
            if hooks.in_parent is not None:
                hooks.in_parent(owner)

    def in_child() -> None:
        _importing.clear()
        for owner, hooks in forking.get(threading.get_ident(), ()):
            hooks.in_child(owner)
        forking.clear()

    if hasattr(os, "register_at_fork"):  # Windows has no fork.
        os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)
        # This hook is separate, so that it also runs if another one raises.
        os.register_at_fork(after_in_parent=unblock, after_in_child=unblock)
    return watched
