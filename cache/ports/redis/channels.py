"""Maps Redis channels to the cluster's topics, so that subscribers of either receive the messages of both.

A channel has the name of its topic. In that name, a private-use character stands for each byte that is not
valid UTF-8.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import Final, Protocol

from cache.features.redis.replies import Push, ReplyError, encode
from cache.features.redis.values import as_text
from cache.features.topics.plain import NAME_MAX, TopicCounts
from cache.ports.redis.topics import Topics
from cache.values.codec import decode_value, encode_value

MEMBER_SUBSCRIPTIONS_MAX: Final = 32_768
"""Maximum subscriptions of all clients. It bounds their memory."""

_ESCAPED_ZERO: Final = 0x10FE00
_UNESCAPE: Final = {_ESCAPED_ZERO + byte: 0xDC00 + byte for byte in range(0x80, 0x100)}
_UNNAMEABLE: Final = re.compile(r"[\udc80-\udcff\U0010fe80-\U0010feff]")
"""Invalid bytes, and the characters that stand for them. Escaping both keeps all channels distinct."""


class Subscriber(Protocol):
    """The part of a client that `Channels` uses: its subscriptions, and a way to push messages to it."""

    channels: dict[bytes, Listening]
    patterns: dict[bytes, Listening]
    protocol: int
    push: Callable[[bytes], None]


class Listening:
    """One client's subscription to a channel or pattern. It pushes each message immediately."""

    def __init__(
        self,
        client: Subscriber,
        name: bytes,
        *,
        is_pattern: bool,
        encoder: Callable[[bytes | None, str, bytes, int], bytes],
    ) -> None:
        self.name = is_pattern, to_topic(name)
        self._client = client
        self._pattern = name if is_pattern else None
        self._encode = encoder
        self.is_confirmed = False
        """Whether the subscription was confirmed to the client. No message is pushed before that."""

    def deliver(self, topic: str, value: bytes) -> None:
        """Push a message, unless Redis has no form for its value."""
        client = self._client
        if self.is_confirmed and (
            data := self._encode(self._pattern, topic, value, client.protocol)
        ):
            client.push(data)


class Channels:
    """Subscribes and publishes for the Redis clients of one member."""

    def __init__(self, topics: Topics) -> None:
        self._topics = topics
        self.steps = topics.steps
        self._subscription_count = 0
        self._encode = lru_cache(maxsize=2)(_encode_message)
        """Subscribers share the bytes of the latest message, in RESP2 and in RESP3."""

    def check_capacity(self, count: int) -> None:
        """Raise `ReplyError` unless the member can accept `count` more subscriptions."""
        if self._subscription_count + count > MEMBER_SUBSCRIPTIONS_MAX:
            raise ReplyError(
                f"ERR the clients of a member have {MEMBER_SUBSCRIPTIONS_MAX} subscriptions at most"
            )

    async def subscribe(self, client: Subscriber, channel: bytes) -> None:
        """Subscribe a client to a channel, across the whole cluster."""
        await self._begin(client, client.channels, channel, is_pattern=False)

    async def subscribe_pattern(self, client: Subscriber, pattern: bytes) -> None:
        """Subscribe a client to every channel that matches `pattern`."""
        await self._begin(client, client.patterns, pattern, is_pattern=True)

    async def _begin(
        self, client: Subscriber, held: dict[bytes, Listening], name: bytes, *, is_pattern: bool
    ) -> None:
        if name in held:
            return
        self.check_capacity(1)
        listening = held[name] = Listening(
            client, name, is_pattern=is_pattern, encoder=self._encode
        )
        self._subscription_count += 1
        try:
            await self._topics.add(listening)
        except BaseException:
            self._end(held, name)
            raise
        if held.get(name) is not listening:  # The client left during the wait.
            self._topics.remove(listening)
        listening.is_confirmed = True

    async def unsubscribe(self, client: Subscriber, channel: bytes) -> None:
        """Unsubscribe a client from a channel."""
        self._end(client.channels, channel)
        await asyncio.sleep(0)  # The store learns of it before the next command.

    async def unsubscribe_pattern(self, client: Subscriber, pattern: bytes) -> None:
        """Unsubscribe a client from a pattern."""
        self._end(client.patterns, pattern)
        await asyncio.sleep(0)

    def _end(self, held: dict[bytes, Listening], name: bytes) -> None:
        if (listening := held.pop(name, None)) is not None:
            self._subscription_count -= 1
            self._topics.remove(listening)

    def unsubscribe_all(self, client: Subscriber) -> None:
        """Remove all subscriptions of a client."""
        for held in (client.channels, client.patterns):
            for name in list(held):
                self._end(held, name)

    def publish(self, channel: bytes, payload: bytes) -> Awaitable[int]:
        """Send a message to the cluster's subscribers; return the number of matching subscriptions."""
        return self._topics.publish(to_topic(channel), encode_value(payload))

    async def counts(self) -> TopicCounts:
        """Return the numbers of subscribers in the whole cluster, by topic."""
        return await self._topics.counts()


def to_topic(name: bytes) -> str:
    """Return the topic of a channel or pattern.

    Raises:
        CommandError: `name` is empty or too long.
    """
    topic = _UNNAMEABLE.sub(_escape, name.decode(errors="surrogateescape"))
    if not 1 <= len(topic) <= NAME_MAX:
        raise ReplyError(f"ERR names of channels must have 1 to {NAME_MAX} characters")
    return topic


def to_channel(topic: str) -> bytes:
    """Return the channel of a topic."""
    return topic.translate(_UNESCAPE).encode(errors="surrogateescape")


def _escape(found: re.Match[str]) -> str:
    return "".join(chr(_ESCAPED_ZERO + byte) for byte in found[0].encode(errors="surrogateescape"))


def _encode_message(pattern: bytes | None, topic: str, value: bytes, protocol: int) -> bytes:
    """Return the bytes that a subscriber receives. They are empty if the value has no text form."""
    payload = as_text(decode_value(value))
    if payload is None:
        return b""
    head = (b"message",) if pattern is None else (b"pmessage", pattern)
    return encode(Push((*head, to_channel(topic), payload)), protocol)
