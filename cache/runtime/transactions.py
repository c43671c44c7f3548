"""A caller's transactions in Django, for work that has to wait for their commit.

A transaction belongs to a thread. A coroutine is in those of its own thread, which has called `asyncio.run`,
or else in those of the thread that runs the queries of its request. The one thread that asgiref shares among
all other coroutines is never asked, because no transaction there outlasts a call.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final  # Any: Django's connections
from weakref import WeakKeyDictionary, finalize, ref

from cache.runtime.commit_hooks import on_commit
from cache.runtime.threads import running_loop

PATIENCE: Final = 0.1
"""Seconds for which a coroutine waits for the thread of its request, which may be busy with a query."""


@dataclass(frozen=True, slots=True)
class Transactions:
    """The transactions of one caller."""

    connections: Sequence[Any]
    """Those that are inside `atomic`. Empty if their thread was busy, so that any may be."""
    thread: Executor | None = None
    """Their thread, unless that is the caller's."""

    def visit(self, work: Callable[[Sequence[Any]], object]) -> None:
        """Call `work` with the connections, in their thread. Only the caller's later queries wait for it."""
        if self.thread is None:
            work([one for one in self.connections if one.in_atomic_block])
            return
        with suppress(RuntimeError):  # The request has ended.
            self.thread.submit(lambda: work(open_transactions()))

    def at_commit(
        self, action: Callable[[], object], loop: asyncio.AbstractEventLoop | None
    ) -> None:
        """Call `action` when all have committed. With a `loop` it runs there, unless that has closed."""

        def committed() -> None:
            if loop is None:
                action()
                return
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(action)

        self.visit(lambda connections: after_commits(connections, committed))


def open_transactions() -> list[Any]:
    """Return this thread's connections that are inside `atomic`. It never imports Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [one for one in connections.all(initialized_only=True) if one.in_atomic_block]


async def transactions_of_caller(*, blocks: bool) -> Transactions | None:
    """Return the caller's transactions, or None if it is in none."""
    if found := open_transactions():
        return Transactions(found)
    if (loop := running_loop()) is None:
        return None
    if found := CONNECTIONS.open_around_loop():
        return Transactions(found)
    if blocks or (thread := _thread_of_request(loop)) is None:
        return None
    try:
        asked = thread.submit(open_transactions)
    except RuntimeError:  # It is this thread, or its request has ended.
        return None
    response = asyncio.wrap_future(asked)
    try:
        await asyncio.wait([response], timeout=PATIENCE)
        if not asked.done() or asked.cancelled():
            return Transactions((), thread)
    finally:
        response.cancel()
    return Transactions(found, thread) if (found := asked.result()) else None


def after_commits(
    connections: Sequence[Any],
    action: Callable[[], object],
    on_rollback: Callable[[], object] | None = None,
) -> list[ref[Any]]:
    """Call `action` when all have committed, or else `on_rollback`, in any thread.

    Returns a weak reference to each hook. Django drops a hook when its transaction or savepoint rolls back.
    """
    left = set(range(len(connections)))

    def count_commit(index: int) -> None:
        left.discard(index)
        if not left:
            action()

    def check_dropped(index: int) -> None:
        if on_rollback is not None and index in left:
            on_rollback()

    hooks = [on_commit(one, partial(count_commit, index)) for index, one in enumerate(connections)]
    for index, hook in enumerate(hooks if on_rollback else ()):
        finalize(hook, check_dropped, index).atexit = False
    if not connections:
        action()
    return [ref(hook) for hook in hooks]


def _thread_of_request(loop: asyncio.AbstractEventLoop) -> Executor | None:
    """Return where `sync_to_async` would run a query, unless that is a new or the shared thread."""
    from asgiref.sync import AsyncToSync, SyncToAsync  # noqa: PLC0415  # It comes with Django.

    thread: Executor | None = getattr(AsyncToSync.executors, "current", None)
    if thread is None and (request := SyncToAsync.thread_sensitive_context.get(None)):
        return SyncToAsync.context_to_thread_executor.get(request)
    return thread or AsyncToSync.loop_thread_executors.get(loop)


class DjangoConnections:
    """The connections of all threads. Django hides those of a thread while that runs an event loop."""

    def __init__(self) -> None:
        self._all: WeakKeyDictionary[Any, None] = WeakKeyDictionary()
        self._is_following = False

    def follow(self) -> None:
        """Learn of all connections from now on, if Django can have any. Idempotent."""
        module = sys.modules.get("django.db.backends.base.base")
        if self._is_following or (base := getattr(module, "BaseDatabaseWrapper", None)) is None:
            return
        sys.modules["django.db.backends.signals"].connection_created.connect(self._add)
        kinds = [base]
        for kind in kinds:
            kinds += kind.__subclasses__()
        # Only the collector has a list of those that have connected earlier.
        self._all.update({one: None for one in gc.get_referrers(*kinds) if type(one) in kinds})
        self._is_following = True

    def _add(self, connection: Any, **_: object) -> None:
        if running_loop() is None:  # Otherwise it belongs to one task, to which Django shows it.
            self._all[connection] = None

    def open_around_loop(self) -> list[Any]:
        """Return the connections that this thread had inside `atomic` when it started its loop."""
        self.follow()
        found = []
        for reference in self._all.keyrefs():  # `keyrefs` is atomic; other threads run.
            if (one := reference()) is not None and getattr(one, "in_atomic_block", False):
                with suppress(sys.modules["django.db"].DatabaseError):
                    one.validate_thread_sharing()
                    found.append(one)
        return found


CONNECTIONS: Final = DjangoConnections()
