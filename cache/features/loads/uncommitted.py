"""Values that are made inside Django's open transactions, and that a rollback would make wrong.

A load reserves its key before it makes the value, and the commit stores that if the reservation still holds.
Every write or invalidation of the key ends the reservation, so it also shows whether the transaction may use
the value again.

Only Django's commit hooks keep the records alive. A rollback drops the hooks, and so the records.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import wait
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary, ref

from cache.errors import CodecError
from cache.features.backend import Backend
from cache.features.drivers import Tasks, drive, driving_loop
from cache.features.entries.operations import Get
from cache.features.handle import Handle
from cache.features.loads.operations import ReserveLoad, StoreReserved
from cache.features.loads.results import Result
from cache.features.requests import Requests
from cache.features.views import View
from cache.runtime.logs import GuardedLogger
from cache.runtime.threads import running_loop
from cache.runtime.transactions import (
    Transactions,
    after_commits,
    open_transactions,
    transactions_of_caller,
)
from cache.store.addresses import At
from cache.values.keys import Key

if TYPE_CHECKING:
    from cache.features.loads.loader import Load

# Any: in this module, Django's connections and hooks.

logger = GuardedLogger(__name__)

Work = Callable[[], Coroutine[Any, Any, object]]

_kept: Final[WeakValueDictionary[object, UncommittedLoad]] = WeakValueDictionary()
"""The latest load of each `_place`."""


async def result(load: Load, at: At, transactions: Transactions, min_ttl: float) -> Result:
    """Return the transaction's earlier result for a key, or make one that only its commit stores.

    With an infinite `min_ttl` it is always new, and replaces the key's value at the commit.
    """
    if min_ttl < math.inf and (earlier := await _earlier(load, at, transactions, min_ttl)):
        return earlier
    kept = UncommittedLoad(load.handle, load.backend, at)
    if load.database is None:  # Otherwise the value could hide a row.
        kept.right = await load.requests.ask(kept.reserve(load.tags))
    if kept.right:
        # The hook comes first, because a task may outlast its transaction.
        store = hook(load.handle, load.requests, kept.store)
        transactions.visit(lambda connections: kept.await_commit(connections, store))
    made = await load.row_or_made(at)
    if made.fault is not None and min_ttl == math.inf:
        raise made.fault
    if made.stores and made.raw is not None:
        kept.keep(made)
        if kept.is_committed:
            await _logging_errors(load.handle, load.requests, kept.store)
    return made


def kept_here(view: View, key: Key) -> UncommittedLoad | None:
    """Return the load of a key that waits for this thread's commit."""
    if not _kept or not (connections := open_transactions()):
        return None
    return _kept.get(_place(connections, view.handle.backend, view.at(key)))


async def publish(view: View, key: Key) -> None:
    """Store a value that waits for the caller's commit now, because a write is about to build on it."""
    if _kept and (transactions := await transactions_of_caller(blocks=driving_loop() is None)):
        kept = _kept.get(_place(transactions.connections, view.handle.backend, view.at(key)))
        made = None if kept is None else await view.requests.ask(kept.usable())
        if kept is not None and made is not None:
            await view.requests.ask(kept.store(), is_write=True)


class UncommittedLoad:
    """A load inside a transaction, and its result."""

    right = 0
    """The right to store the result, or 0 if the backend grants none."""
    result: Result | None = None
    is_committed = False
    _hooks: Sequence[ref[Any]] = ()
    _place: object = None
    _made_at = 0.0

    def __init__(self, handle: Handle, backend: Backend, at: At) -> None:
        self._handle, self._backend, self._at = handle, backend, at

    async def reserve(self, tags: tuple[str, ...]) -> int:
        """Return the key's present right to store."""
        right = self._backend.random.getrandbits(63) | 1
        return await self._backend.run(ReserveLoad(self._at, right, tags))

    def await_commit(self, connections: Sequence[Any], store: Callable[[], None]) -> None:
        """Have the commit of all `connections` call `store`, if the result is there by then."""

        def committed() -> None:
            self.is_committed = True
            if self.result is not None:
                store()

        self._place = _place(connections, self._backend, self._at)
        _kept[self._place] = self
        self._hooks = after_commits(connections, committed)

    def keep(self, made: Result) -> None:
        """Take a result, whose time to live begins now."""
        self._made_at, self.result = self._backend.now(), made

    async def usable(self, min_ttl: float = 0.0) -> Result | None:
        """Return the result, unless it was rolled back or invalidated, or has only `min_ttl` left."""
        made = self.result
        if made is None or not all(one() for one in self._hooks):
            return None
        if (ttl := self.ttl_left()) is not None and ttl <= min_ttl:
            return None
        return made if await self.reserve(made.tags) == self.right else None

    async def store(self) -> None:
        """Store the result now, unless the key was written or loaded again since."""
        made = self.result
        if made is None or _kept.get(self._place) is not self:
            return
        _kept.pop(self._place, None)
        if (ttl := self.ttl_left()) is None or ttl > 0:
            end = StoreReserved(self._at, self.right, 0, made.raw, ttl, made.tags, stores=True)
            if await self._backend.run(end):
                made.is_committed = True
                self._handle.sets += 1

    def ttl_left(self) -> float | None:
        """Return the seconds that the result has left, or None for those of the map's policy."""
        ttl = None if self.result is None else self.result.ttl
        return None if ttl is None else ttl - (self._backend.now() - self._made_at)


def _place(connections: Sequence[Any], backend: Backend, at: At) -> object:
    return frozenset(map(id, connections)), backend, at


async def _earlier(load: Load, at: At, transactions: Transactions, min_ttl: float) -> Result | None:
    """Return a result of these transactions, or a stored value, that has `min_ttl` seconds left."""
    raw, connections = None, transactions.connections
    if connections and (kept := _kept.get(_place(connections, load.backend, at))):
        made = await load.requests.ask(kept.usable(max(min_ttl, load.grace)))
        raw = None if made is None else made.raw
    if raw is None and min_ttl > 0 and load.backend is load.handle.backend:
        # Without a `min_ttl`, the caller has just missed, or has invalidated the key.
        entry, now = await load.requests.ask(load.backend.run(Get(at)))
        raw = entry.value if entry is not None and entry.expiry - now >= min_ttl else None
    try:
        return None if raw is None else Result(load.read(raw), raw)
    except CodecError:
        return None


def hook(handle: Handle, requests: Requests, work: Work) -> Callable[[], None]:
    """Return a commit hook that does `work` on a map. Its errors must not make the commit look failed."""
    loop = None if handle.runs_in_any_thread else driving_loop()
    thread = threading.get_ident()

    def run() -> None:
        steps = _logging_errors(handle, requests, work)
        if loop is None:
            drive(steps)
        elif loop is running_loop():
            Tasks().spawn(steps, "cache.commit")
        elif loop.is_running():
            wait([asyncio.run_coroutine_threadsafe(steps, loop)], handle.backend.timeout)
        elif thread == threading.get_ident() and not loop.is_closed():
            loop.run_until_complete(steps)
        else:  # The member has ended with its loop, but other members may still have the key.
            with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                runner.run(steps)

    return run


async def _logging_errors(handle: Handle, requests: Requests, work: Work) -> None:
    try:
        await requests.wait(work())
    except Exception as error:  # noqa: BLE001  # See `hook`.
        logger.warning("cache.commit_hook_failed cache=%s error=%s", handle.name, error)
