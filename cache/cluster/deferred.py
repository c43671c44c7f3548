"""The locks, topics and streams of a cache that may not be open yet. The first awaited call opens it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Self

from cache.errors import ClosedError

# Any: in this module, the handles of a map or a node, and the arguments and results of their methods.

Make = Callable[[], Awaitable[Any]]
"""Opens the cache, and returns the handle."""


class DeferredLock:
    """A `DistributedLock`. `make` gets the open map."""

    def __init__(self, opened: Make, make: Callable[[Any], Any]) -> None:
        self._opened = opened
        self._make = make
        self._map: Any = None
        self._lock: Any = None

    async def _current(self) -> Any:
        if (opened := await self._opened()) is not self._map:
            self._map, self._lock = opened, self._make(opened)
        return self._lock

    @property
    def lost(self) -> Any:
        """The `token.lost` of this handle's hold; already set if there is none."""
        nothing = asyncio.Event()
        nothing.set()
        return nothing if self._lock is None else self._lock.lost

    async def locked(self) -> Any:
        """Return whether any caller holds the lock."""
        return await (await self._current()).locked()

    async def acquire(self, **options: Any) -> Any:
        """Wait for the lock, and return its fencing token."""
        return await (await self._current()).acquire(**options)

    async def renew(self) -> None:
        """Restart the lease."""
        await (await self._current()).renew()

    async def release(self) -> Any:
        """Release the lock; return False if it was lost or not held."""
        return self._lock is not None and await self._lock.release()

    @asynccontextmanager
    async def held(self, **options: Any) -> AsyncIterator[Any]:
        """Return a context manager that acts like `async with lock`, with its own `wait`."""
        async with (await self._current()).held(**options) as token:
            yield token

    async def __aenter__(self) -> Any:
        return await (await self._current()).__aenter__()

    async def __aexit__(self, *outcome: object) -> None:
        if self._lock is not None:
            await self._lock.__aexit__(*outcome)


class DeferredStream:
    """A subscription, or a map's events."""

    def __init__(self, make: Make) -> None:
        self._make = make
        self._stream: Any = None

    def __getattr__(self, name: str) -> Any:
        if name not in ("token", "position", "missed"):
            raise AttributeError(name)
        return getattr(self._entered(), name)

    def _entered(self) -> Any:
        if self._stream is None:
            raise ClosedError("enter this stream first, with `with` or `async with`")
        return self._stream

    async def __aenter__(self) -> Self:
        self._stream = self._stream or await self._make()
        await self._stream.__aenter__()
        return self

    async def __aexit__(self, *outcome: object) -> None:
        await self._entered().__aexit__(*outcome)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        return await anext(self._entered())


class DeferredTopic:
    """A topic of either kind, or a pattern."""

    def __init__(self, name: str, make: Make) -> None:
        self.name = self.pattern = name
        self._make = make

    async def publish(self, value: object) -> Any:
        """Send a value."""
        return await (await self._make()).publish(value)

    def subscribe(self, *after: Any, **options: Any) -> DeferredStream:
        """Return a subscription, to be entered."""

        async def make() -> Any:
            return (await self._make()).subscribe(*after, **options)

        return DeferredStream(make)
