"""Subscriptions to at-most-once topics, and their messages."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Self

from cache.cluster.feed import BYTES_MAX, COUNT_MAX, Feed
from cache.cluster.ids import MemberId
from cache.cluster.topics.interest import Name
from cache.codec import decode_value
from cache.errors import CacheError, ClosedError
from cache.features.topics.plain import TopicMessage


class Subscription:
    """Messages of a topic, or of all topics that match a pattern. Use `async with`, then `async for`."""

    def __init__(
        self,
        name: Name,
        *,
        add: Callable[[Subscription], Awaitable[None]],
        remove: Callable[[Subscription], None],
        queue_max: int = COUNT_MAX,
        queue_bytes_max: int = BYTES_MAX,
    ) -> None:
        self.name = name
        self._add = add
        self._remove = remove
        self._feed: Feed[tuple[str, bytes, MemberId]] = Feed(queue_max, queue_bytes_max)
        self._entered = False

    def __repr__(self) -> str:
        return f"<Subscription {self.name[1]!r}>"

    @property
    def missed(self) -> int:
        """Total number of messages dropped because the queue was full."""
        return self._feed.missed

    async def __aenter__(self) -> Self:
        if self._entered:
            raise ClosedError(f"{self!r} was entered before; make a new one")
        self._entered = True
        try:
            await self._add(self)
        except BaseException:
            self._leave()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._leave()

    def _leave(self) -> None:
        self._remove(self)
        self._feed.close()

    def __aiter__(self) -> AsyncIterator[TopicMessage]:
        return self

    async def __anext__(self) -> TopicMessage:
        if not self._entered:
            raise ClosedError(f"{self!r}: enter it first, `async with topic.subscribe() as …`")
        (topic, value, publisher), missed = await self._feed.next()
        return TopicMessage(topic, decode_value(value), publisher, missed)

    def deliver(self, topic: str, value: bytes, publisher: MemberId) -> None:
        """Queue a message."""
        self._feed.push((topic, value, publisher), len(value))

    def end(self, error: CacheError) -> None:
        """Close the subscription. The reader gets the queued messages, and then `error`."""
        self._feed.close(error)
