"""Holds a submit back until the calling thread's transactions in Django have committed."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

from cache.durable.errors import UsageError

# Any: Django's connections, and the functions that `SyncApp.call` takes.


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


class Deferred:
    """A submit that waits for a commit. Until then, its handle raises instead of waiting for itself."""

    def __init__(self, run_id: str, store: Callable[[], None], call: Callable[..., Any]) -> None:
        self._run_id, self._call = run_id, call
        self._store: Callable[[], None] | None = store

    def commit(self) -> None:
        """Store the run."""
        store, self._store = self._store, None
        if store is not None:
            store()

    def call(self, *args: Any) -> Any:
        """Act like `SyncApp.call`, once the transaction has committed."""
        if self._store is not None:
            raise UsageError(
                f"run {self._run_id} does not exist, because the transaction that submits it is still open"
                " or was rolled back; use it after the atomic block (in a TestCase, after"
                " captureOnCommitCallbacks(execute=True)), or submit task.options(on_commit=False)"
            )
        return self._call(*args)
