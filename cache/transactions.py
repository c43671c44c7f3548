"""The calling thread's transactions in Django, for work that has to wait for their commit."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any  # Django's connections


def open_transactions() -> list[Any]:
    """Return this thread's connections that are inside `atomic`. It never imports Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [one for one in connections.all(initialized_only=True) if one.in_atomic_block]


def after_commits(connections: Sequence[Any], action: Callable[[], object]) -> None:
    """Call `action` when all have committed. Django drops the hook of one that rolls back."""
    left = len(connections)

    def count_commit() -> None:
        nonlocal left
        left -= 1
        if not left:
            action()

    for connection in connections:
        connection.on_commit(count_commit)
    if not connections:
        action()
