"""`Topics`: joins the channels of the Redis port to the topics of the store.

A message of a Redis client goes straight to the other clients of its port, so they get all channels in one
order and miss nothing. It also goes into the store, for all other subscribers. Theirs come from the store.
"""

from __future__ import annotations

import asyncio
import re
from typing import Final, Protocol

from msgspec.msgpack import encode

from cache.errors import CacheError, ClosedError
from cache.features.backend import Backend
from cache.features.drivers import drive
from cache.features.topics import plain
from cache.features.topics.plain import TOPIC, CountListeners, Publish, TopicCounts
from cache.runtime.scope import Scope
from cache.store.addresses import TOPICS
from cache.values.codec import encode_value
from cache.values.globs import expression

QUEUE_MAX: Final = 16_384
"""Messages of others that may wait for the port, whose process may be busy."""

RETRY_INTERVAL: Final = 0.1

STEP_BYTES: Final = 8 << 10
"""Bytes of deliveries that count as one step of `Turns`."""


class TopicReceiver(Protocol):
    """A client's subscription."""

    name: tuple[bool, str]
    """Whether it is a pattern, and its topic."""

    def deliver(self, topic: str, value: bytes) -> None:
        """Push a message."""


class Topics:
    """The subscriptions of one port. Each is also one in the store, where all processes count it."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._publisher = f"{backend.name}-redis-{backend.random.randbytes(4).hex()}"
        self._scope = Scope("resp.channels")
        self._streams: dict[TopicReceiver, tuple[plain.Subscription, asyncio.Task[None]]] = {}
        self._of_topic: dict[str, dict[TopicReceiver, None]] = {}
        self._of_patterns: dict[TopicReceiver, re.Pattern[str]] = {}

    async def add(self, subscription: TopicReceiver) -> None:
        """Start delivering to `subscription`."""
        is_pattern, name = subscription.name
        source = (plain.TopicPattern if is_pattern else plain.Topic)(self._backend, name)
        stream = await source.subscribe(queue_max=QUEUE_MAX).__aenter__()
        task = self._scope.spawn(self._forward(stream, subscription), name="forward")
        self._streams[subscription] = stream, task
        if is_pattern:
            self._of_patterns[subscription] = re.compile(expression(name), re.DOTALL)
        else:
            self._of_topic.setdefault(name, {})[subscription] = None

    async def _forward(self, stream: plain.Subscription, subscription: TopicReceiver) -> None:
        while True:
            try:
                message = await anext(stream)
                if message.publisher != self._publisher:
                    subscription.deliver(message.topic, encode_value(message.value))
            except (ClosedError, StopAsyncIteration):
                return
            except CacheError:  # One message is unreadable, or the store is busy.
                await asyncio.sleep(RETRY_INTERVAL)

    def remove(self, subscription: TopicReceiver) -> None:
        """Stop delivering to `subscription`. Idempotent."""
        if subscription not in self._streams:
            return
        stream, task = self._streams.pop(subscription)
        task.cancel()
        drive(stream.__aexit__())
        is_pattern, name = subscription.name
        if is_pattern:
            del self._of_patterns[subscription]
        else:
            del self._of_topic[name][subscription]
            if not self._of_topic[name]:
                del self._of_topic[name]

    async def publish(self, topic: str, value: bytes) -> int:
        """Send an encoded value to the topic's subscribers in all processes; return their number."""
        self._backend.check_size(len(value))
        at = self._backend.locate(TOPICS, TOPIC + encode(topic))
        count = await self._backend.run(Publish(at, topic, encode((topic, self._publisher, value))))
        matching = (one for one, pattern in self._of_patterns.items() if pattern.fullmatch(topic))
        for subscription in [*self._of_topic.get(topic, ()), *matching]:
            subscription.deliver(topic, value)
        return count

    def steps(self, subscriber_count: int, size_bytes: int) -> int:
        """Estimate the work of one message. The store looks at each subscriber and each pattern."""
        return 1 + subscriber_count * (1 + size_bytes // STEP_BYTES) + len(self._of_patterns)

    async def counts(self) -> TopicCounts:
        """Return the subscriber counts of all processes."""
        return await self._backend.run(CountListeners(self._backend.locate(TOPICS, b"")))

    async def close(self) -> None:
        """End all subscriptions."""
        for subscription in list(self._streams):
            self.remove(subscription)
        await self._scope.close()
