"""`PendingRemovals`: one function's invalidations inside Django's open transactions.

Until the commit, others can store a value from the old rows. So the commit repeats each removal, and until
then the transaction itself reads none of those keys.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any  # Django's connections and hooks
from weakref import WeakValueDictionary

from cache.decorator.plan import Plan
from cache.decorator.tasks import Work
from cache.features.loads.uncommitted import hook
from cache.features.requests import Requests
from cache.runtime.commit_hooks import on_commit
from cache.runtime.transactions import CONNECTIONS, Transactions, transactions_of_caller
from cache.values.keys import Key


class PendingRemovals:
    """Only Django's commit hooks keep its records alive. A rollback drops the hooks, and so the records."""

    def __init__(self, plan: Plan, requests: Requests, *, blocks: bool) -> None:
        self._plan, self._requests, self._blocks = plan, requests, blocks
        self._hooks: WeakValueDictionary[tuple[int, Key | None], Any] = WeakValueDictionary()
        """The first hook of a connection that removes a key's value. The key None stands for all."""
        if not blocks:
            CONNECTIONS.follow()  # A server may call `gc.freeze` before the first call.

    def __bool__(self) -> bool:
        return bool(self._hooks)

    async def _transactions(self) -> Transactions | None:
        if "django.db" in sys.modules and self._plan.settings.on_commit:
            return await transactions_of_caller(blocks=self._blocks)
        return None

    async def repeat_at_commit(
        self, key: Key | None, remove: Work, known: Transactions | None = None
    ) -> bool:
        """Have the caller's transactions repeat a removal, and return whether it may be in any."""
        if (transactions := known or await self._transactions()) is None:
            return False
        repeat = hook(self._plan.view.handle, self._requests, remove)

        def register(connections: Sequence[Any]) -> None:
            for connection in connections:
                self._hooks.setdefault((id(connection), key), on_commit(connection, repeat))
            if not connections and transactions.thread is not None:
                repeat()  # The thread was only busy.

        self._hooks[id(register), key] = register  # It stands in until their thread has run it.
        transactions.visit(register)
        return True

    async def has_changed(self, key: Key) -> bool:
        """Return whether the caller's transactions may have invalidated or refreshed `key`."""
        if not self._hooks or (transactions := await self._transactions()) is None:
            return False
        places = [(id(one), name) for one in transactions.connections for name in (key, None)]
        return not places or any(place in self._hooks for place in places)
