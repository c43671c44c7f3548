"""The calling thread's transactions in Django, for work that has to wait for their commit."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any  # Django's connections
from weakref import ref


def open_transactions() -> list[Any]:
    """Return this thread's connections that are inside `atomic`. It never imports Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [one for one in connections.all(initialized_only=True) if one.in_atomic_block]


def after_commits(connections: Sequence[Any], action: Callable[[], object]) -> list[ref[Any]]:
    """Call `action` when all have committed.

    Returns a weak reference to each hook. Django drops a hook when its transaction or savepoint rolls back.
    """
    left = len(connections)

    def count_commit() -> None:
        nonlocal left
        left -= 1
        if not left:
            action()

    hooks = [partial(count_commit) for _ in connections]
    for connection, hook in zip(connections, hooks, strict=True):
        connection.on_commit(hook)
    if not connections:
        action()
    return [ref(hook) for hook in hooks]
