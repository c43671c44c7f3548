"""Holds a submit back until the calling thread's transactions in Django have committed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cache.errors import UsageError

# Any: the functions that `SyncApp.call` takes.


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
