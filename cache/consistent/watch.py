"""`ChangeWatch`: the changes of one consistent object, as an iterator that survives a timeout of its reader.

An async generator would end when `asyncio.wait_for` cancels one step of it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Generic, TypeVar

from cache.consistent.access import A, GroupAccess
from cache.consistent.state.commands import GroupQuery
from cache.errors import CacheError, ClosedError

Q = TypeVar("Q", bound=GroupQuery)
T = TypeVar("T")


class ChangeWatch(AsyncIterator[T], Generic[Q, A, T]):
    """Long-polls repeatedly and yields the items of the responses.

    A query outlives a cancelled reader, and the next read continues it. So a reader whose timeout is shorter
    than a round trip still makes progress. After an error the next read repeats the query.

    Args:
        query: the first query.
        kind: the type of the responses.
        advance: takes a query and its response; returns the items and the next query.
    """

    def __init__(
        self,
        access: GroupAccess,
        query: Q,
        kind: type[A],
        advance: Callable[[Q, A], tuple[Iterable[T], Q]],
    ) -> None:
        self._access = access
        self._query = query
        self._kind = kind
        self._advance = advance
        self._items: deque[T] = deque()
        self._outcome: A | CacheError | None = None
        self._is_closed = False
        self._polling: asyncio.Task[None] | None = None

    async def __anext__(self) -> T:
        if isinstance(self._outcome, CacheError):
            self._outcome = None  # No reader waited for this error, and it may be outdated.
        while not self._items:
            if self._is_closed:
                raise StopAsyncIteration
            outcome, self._outcome = self._outcome, None
            if isinstance(outcome, CacheError):
                raise outcome
            if outcome is None:
                await self._wait()
            else:
                items, self._query = self._advance(self._query, outcome)
                self._items.extend(items)
        return self._items.popleft()

    async def aclose(self) -> None:
        """End the iteration and its query. The query of an abandoned watch ends by itself."""
        self._is_closed = True
        self._items.clear()
        if self._polling is not None:
            self._polling.cancel()

    async def _wait(self) -> None:
        polling = self._polling
        if polling is None or polling.done():
            try:
                polling = self._polling = self._access.context.scope.spawn(
                    self._poll(), name="watch"
                )
            except RuntimeError:
                raise ClosedError(f"{self._access.label}: this node is closed") from None
        await asyncio.wait((polling,))
        if not polling.cancelled():
            polling.result()

    async def _poll(self) -> None:
        try:
            self._outcome = await self._access.poll(self._query, self._kind)
        except CacheError as error:
            self._outcome = error
