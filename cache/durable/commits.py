"""Holds a submit back until the calling thread's transactions in Django have committed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from cache.database.client import DatabaseClient
from cache.database.jobs.intents import Extend, Intend, Settle
from cache.database.jobs.operation import Operation
from cache.database.jobs.requests import Submit
from cache.durable.runs import Run
from cache.durable.sync_runs import SyncRun
from cache.errors import CacheError, UsageError
from cache.runtime.transactions import after_commits

# Any: the functions that `SyncApp.call` takes, and the results of operations.


class Deferred:
    """A submit that waits for a commit. Until then, its handle raises instead of waiting for itself.

    Args:
        run: its handle.
        submit: the operation that follows the commit.
        store: applies an operation, and blocks meanwhile.
        call: see `SyncApp.call`.
    """

    def __init__(
        self,
        run: Run[Any],
        submit: Submit,
        store: Callable[[Operation[Any]], Any],
        call: Callable[..., Any],
    ) -> None:
        self._run, self._submit, self._store, self._call = run, submit, store, call
        self._has_committed = False

    def handle(self) -> SyncRun[Any]:
        """Return the handle of the run. With `unique`, only the commit decides which run that is."""
        check = self.require_committed if self._submit.extras.unique else None
        return SyncRun(self._run, self.call, check)

    def await_commit(self, client: DatabaseClient, transactions: Sequence[Any]) -> None:
        """Store an intent now, and the run when these transactions of this thread have committed."""
        intent, keep = f"in-doubt-{client.new_id()}", client.config.session_ttl
        keeper = _Extender(client, intent)
        try:
            self._store(Intend(intent, self._submit, keep))
        except BaseException:
            keeper.end(withdraws=True)
            raise
        keeper.start()
        after_commits(
            transactions, lambda: self._settle(intent, keeper), lambda: keeper.end(withdraws=True)
        )

    def _settle(self, intent: str, keeper: _Extender) -> None:
        if self._has_committed:
            return
        self._has_committed = True
        keeper.end(withdraws=False)
        try:
            self._run.id = self._store(Settle(intent, self._submit)) or self._run.id
        except CacheError as error:
            error.add_note(
                f"The transaction that submits run {self._run.id} has committed. If the run was not stored,"
                f" it will show as the failed run {intent}, which can be retried."
            )
            raise

    def call(self, /, *args: Any, **kwargs: Any) -> Any:
        """Act like `SyncApp.call`, once the transaction has committed."""
        self.require_committed()
        return self._call(*args, **kwargs)

    def require_committed(self) -> None:
        """Raise `UsageError` unless the run is stored."""
        if not self._has_committed:
            raise UsageError(
                f"run {self._run.id} does not exist, because the transaction that submits it is still open"
                " or was rolled back; use it after the atomic block (in a TestCase, after"
                " captureOnCommitCallbacks(execute=True)), or submit task.options(on_commit=False)"
            )


class _Extender:
    """Extends an intent while its transaction is open. Any thread may call its methods."""

    def __init__(self, client: DatabaseClient, intent: str) -> None:
        self._client, self._intent = client, intent
        self._timer: asyncio.TimerHandle | None = None
        self._has_ended = False

    def start(self) -> None:
        self._on_loop(self._schedule)

    def end(self, *, withdraws: bool) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._on_loop(lambda: self._stop(withdraws=withdraws))

    def _on_loop(self, action: Callable[[], None]) -> None:
        if not self._client.has_stopped:
            with suppress(RuntimeError):  # The loop has just closed.
                self._client.loop.call_soon_threadsafe(action)

    def _schedule(self) -> None:
        self._timer = self._client.loop.call_later(
            self._client.config.session_ttl / 4, self._extend
        )

    def _extend(self) -> None:
        if not self._client.is_closed:
            self._client.insist(Extend(self._intent, self._client.config.session_ttl))
            self._schedule()

    def _stop(self, *, withdraws: bool) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if withdraws:
            self._client.owe(Settle(self._intent, None))
