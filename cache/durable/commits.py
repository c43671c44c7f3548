"""Holds a submit back until the calling thread's transactions in Django have committed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from cache.durable.runs import Run
from cache.durable.sync_runs import SyncRun
from cache.errors import CacheError, UsageError
from cache.runtime.transactions import after_commits

# Any: the functions that `SyncApp.call` takes.


class Deferred:
    """A submit that waits for a commit. Until then, its handle raises instead of waiting for itself."""

    def __init__(
        self, run: Run[Any], store: Callable[[], str | None], call: Callable[..., Any]
    ) -> None:
        self._run, self._call = run, call
        self._store: Callable[[], str | None] | None = store

    def handle(self, *, has_id: bool) -> SyncRun[Any]:
        """Return the handle of the run. With `unique`, only the commit decides which run that is."""
        return SyncRun(self._run, self.call, None if has_id else self.require_committed)

    def await_commit(self, transactions: Sequence[Any]) -> None:
        """Store the run when these transactions of this thread have committed."""
        after_commits(transactions, self._store_once)

    def _store_once(self) -> None:
        store, self._store = self._store, None
        if store is not None:
            try:
                self._run.id = store() or self._run.id
            except CacheError as error:
                error.add_note(f"The transaction that submits run {self._run.id} has committed.")
                raise

    def call(self, /, *args: Any, **kwargs: Any) -> Any:
        """Act like `SyncApp.call`, once the transaction has committed."""
        self.require_committed()
        return self._call(*args, **kwargs)

    def require_committed(self) -> None:
        """Raise `UsageError` unless the run is stored."""
        if self._store is not None:
            raise UsageError(
                f"run {self._run.id} does not exist, because the transaction that submits it is still open"
                " or was rolled back; use it after the atomic block (in a TestCase, after"
                " captureOnCommitCallbacks(execute=True)), or submit task.options(on_commit=False)"
            )
