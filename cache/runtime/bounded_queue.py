"""A bounded queue that discards its oldest item when it is full, and notifies the next reader.

Writers never wait and never fail, so a slow reader affects only itself.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final, Generic, TypeVar

from cache.errors import CacheError, ConfigError

T = TypeVar("T")

COUNT_MAX: Final = 1024
BYTES_MAX: Final = 16 * 1024 * 1024
"""Default limits of a queue."""


class Feed(Generic[T]):
    """A bounded queue of items. If several tasks read it, one of them receives each item.

    Args:
        count_max: the maximum number of items.
        bytes_max: the maximum total size of the items. The latest item is kept whatever its size.

    Raises:
        ConfigError: a limit is below 1.
    """

    def __init__(self, count_max: int = COUNT_MAX, bytes_max: int = BYTES_MAX) -> None:
        for name, limit in (("queue_max", count_max), ("queue_bytes_max", bytes_max)):
            if not isinstance(limit, int) or limit < 1:
                raise ConfigError(f"{name}={limit!r}: must be a whole number, 1 or more")
        self.missed = 0
        """Total number of items that were discarded unread."""
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._items: deque[tuple[T, int]] = deque()
        self._bytes = 0
        self._missed_now = 0
        self._changed = asyncio.Event()
        self._closed = False
        self._error: CacheError | None = None

    def __len__(self) -> int:
        return len(self._items)

    def push(self, item: T, size_bytes: int = 0) -> None:
        """Add an item, and discard the oldest ones while a limit is exceeded."""
        if self._closed:
            return
        self._items.append((item, size_bytes))
        self._bytes += size_bytes
        while len(self._items) > 1 and (
            len(self._items) > self._count_max or self._bytes > self._bytes_max
        ):
            self._bytes -= self._items.popleft()[1]
            self._missed_now += 1
            self.missed += 1
        self._changed.set()

    async def next(self) -> tuple[T, int]:
        """Return the next item and the number of items discarded just before it.

        Raises:
            StopAsyncIteration: the reader closed the feed.
            CacheError: the feed was closed with this error, and all items have been read.
        """
        while not self._items:
            if self._error is not None:
                raise self._error
            if self._closed:
                raise StopAsyncIteration
            self._changed.clear()
            await self._changed.wait()
        item, size = self._items.popleft()
        self._bytes -= size
        missed, self._missed_now = self._missed_now, 0
        return item, missed

    def close(self, error: CacheError | None = None) -> None:
        """Close the feed. Queued items stay readable only if `error` is given. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self._error = error
        if error is None:
            self._items.clear()
            self._bytes = 0
        self._changed.set()
