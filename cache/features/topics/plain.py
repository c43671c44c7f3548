"""Topics whose messages reach the current subscribers at most once.

Each subscribed name or pattern has a log. A message goes into the logs that match it, and each subscriber
keeps its own place there. The log ends with its last subscriber.
"""

from __future__ import annotations

import functools
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from msgspec import Struct
from msgspec.msgpack import Decoder, encode

from cache.errors import ConfigError
from cache.features.backend import Backend
from cache.features.drivers import is_blocking
from cache.features.streams import Stream
from cache.store.addresses import TOPICS, At, locate
from cache.store.operation import Operation
from cache.store.records import LogMessage
from cache.store.rows import Rows
from cache.values.codec import decode_value, encode_value
from cache.values.globs import check_ranges, expression
from cache.values.keys import plain_text

NAME_MAX: Final = 256
QUEUE_MAX: Final = 1024
QUEUE_BYTES_MAX: Final = 16 << 20

LISTENERS: Final = "listeners"
TOPIC, PATTERN = b"t", b"p"
"""A log's key is one of these and its name. A listener's key adds the subscription's id."""


@dataclass(frozen=True, slots=True)
class TopicMessage:
    """One published value."""

    topic: str
    value: Any  # Any: a MessagePack value
    publisher: str
    """The process or member through which the message was published."""
    missed: int
    """Number of messages dropped just before this one, because the subscriber's queue was full."""


@dataclass(frozen=True, slots=True)
class TopicCounts:
    """The numbers of subscribers."""

    topics: Mapping[str, int]
    """Subscribers per topic, excluding pattern subscribers."""
    patterns: Mapping[str, int]
    """Subscribers per pattern."""


class Listener(Struct, frozen=True, array_like=True):
    """The record of a subscription."""

    name: str
    holder: int
    queue_max: int
    queue_bytes_max: int


_listener = Decoder(Listener).decode
_message = Decoder(tuple[str, str, bytes]).decode


def _listeners(rows: Rows, prefix: bytes, now: float) -> dict[bytes, list[Listener]]:
    """Return the live listeners of the logs whose keys have `prefix`. A list may be empty."""
    found: dict[bytes, list[Listener]] = {}
    present: dict[int, bool] = {}
    for key, record in rows.records.items(LISTENERS, now, prefix):
        listener, of_log = _listener(record), found.setdefault(key[:-8], [])
        if listener.holder not in present:
            present[listener.holder] = rows.is_present(listener.holder)
        if present[listener.holder]:
            of_log.append(listener)
    return found


def _tidy(rows: Rows, prefix: bytes, now: float) -> None:
    """Remove dead listeners, and the logs that have no other."""
    is_present = functools.cache(rows.is_present)
    for key, record in rows.records.items(LISTENERS, now, prefix):
        if not is_present(_listener(record).holder):
            _remove(rows, key)


def _remove(rows: Rows, key: bytes) -> None:
    rows.signal(locate(TOPICS, b""))
    rows.records.remove(LISTENERS, key)
    if not rows.records.has(LISTENERS, key[:-8]):
        rows.logs.drop(_log_of(key[:-8]))


def _log_of(key: bytes) -> str:
    return f"topic:{key.hex()}"


@functools.lru_cache(1024)
def _matcher(pattern: str) -> re.Pattern[str]:
    return re.compile(expression(pattern), re.DOTALL)


class Publish(Operation[int], frozen=True):
    """Appends a message for its subscribers, and returns their number."""

    topic: str
    message: bytes

    def apply(self, rows: Rows, now: float) -> int:
        count = 0
        for key, listeners in (
            _listeners(rows, self.at[1], now) | _listeners(rows, PATTERN, now)
        ).items():
            if not listeners:
                _tidy(rows, key, now)
            elif key == self.at[1] or _matcher(listeners[0].name).fullmatch(self.topic):
                rows.require_room(len(self.message))
                count_max = max(one.queue_max for one in listeners)
                bytes_max = max(one.queue_bytes_max for one in listeners)
                rows.logs.append(
                    _log_of(key), self.message, now, count_max=count_max, bytes_max=bytes_max
                )
                rows.signal(locate(TOPICS, key))
                count += len(listeners)
        return count


class Subscribe(Operation[bytes], frozen=True):
    """Adds a listener, and returns the end of its log."""

    id: bytes
    name: str
    queue_max: int
    queue_bytes_max: int

    def apply(self, rows: Rows, now: float) -> bytes:
        key = self.at[1]
        # Now and then, because nobody may publish to a dead process's topics again.
        if self.id[0] == 0:
            _tidy(rows, b"", now)
        listener = Listener(self.name, rows.caller, self.queue_max, self.queue_bytes_max)
        rows.records.put(LISTENERS, key + self.id, encode(listener))
        rows.signal(locate(TOPICS, b""))
        return rows.logs.end(_log_of(key)) or rows.logs.append(_log_of(key), b"", now)


class Unsubscribe(Operation[None], frozen=True):
    """Removes a listener."""

    id: bytes
    frees = True

    def apply(self, rows: Rows, now: float) -> None:
        _remove(rows, self.at[1] + self.id)


class Receive(Operation[list[LogMessage] | None], frozen=True):
    """Returns a listener's next message, or None if the listener is unknown."""

    id: bytes
    after: bytes
    writes = False

    def apply(self, rows: Rows, now: float) -> list[LogMessage] | None:
        if (record := rows.records.get(LISTENERS, self.at[1] + self.id, now)) is None:
            return None
        listener = _listener(record)
        return rows.logs.read(
            _log_of(self.at[1]),
            self.after,
            min(listener.queue_max, 64),
            count_max=listener.queue_max,
            bytes_max=listener.queue_bytes_max,
        )


class CountListeners(Operation[TopicCounts], frozen=True):
    """Returns the numbers of subscribers. Each change signals the address with the empty key."""

    of_others: bool = False
    writes = False

    def apply(self, rows: Rows, now: float) -> TopicCounts:
        topics, patterns = (
            Counter(
                one.name
                for listeners in _listeners(rows, kind, now).values()
                for one in listeners
                if not (self.of_others and one.holder == rows.caller)
            )
            for kind in (TOPIC, PATTERN)
        )
        return TopicCounts(dict(topics), dict(patterns))


def check_topic(name: str, what: str = "topic") -> str:
    """Return `name` as exactly `str`, or raise `ConfigError` if it cannot be a topic."""
    if not isinstance(name, str) or not 1 <= len(name) <= NAME_MAX:
        raise ConfigError(f"{what} {name!r}: must be 1 to {NAME_MAX} characters")
    try:
        name.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(f"{what} {name!r}: not valid text: {error}") from error
    return plain_text(name)


def check_counts(**limits: int) -> None:
    """Raise `ConfigError` unless each limit is a whole number of at least 1."""
    for option, limit in limits.items():
        if not isinstance(limit, int) or limit < 1:
            raise ConfigError(f"{option}={limit!r}: must be a whole number, 1 or more")


class Subscription(Stream[TopicMessage]):
    """Messages of a topic, or of all topics that match a pattern. Use `async with`, then `async for`."""

    def __init__(
        self, backend: Backend, at: At, name: str, queue_max: int, queue_bytes_max: int
    ) -> None:
        check_counts(queue_max=queue_max, queue_bytes_max=queue_bytes_max)
        super().__init__(backend, [at], backend.random.randbytes(8))
        self._backend = backend
        self._subscribe = Subscribe(at, self._id, name, int(queue_max), int(queue_bytes_max))
        self.missed = 0
        """Total number of messages dropped because the queue was full."""
        self._reported = 0

    def __repr__(self) -> str:
        return f"<Subscription {self._subscribe.name!r}>"

    async def _open(self, at: At) -> bytes:
        await self._backend.ready()
        self._backend.subscriptions[self._id] = at[1][:1], self._subscribe.name
        return await self._backend.run(self._subscribe)

    def _leave(self, at: At) -> None:
        self._backend.subscriptions.pop(self._id, None)
        self._backend.send(Unsubscribe(at, self._id))

    async def _fetch(self, at: At, after: bytes) -> list[LogMessage]:
        messages = await self._backend.run(Receive(at, self._id, after))
        if messages is None and self._state == "open":  # The store has begun anew.
            return [LogMessage(await self._open(at), b"", None)]
        return messages or []

    def _take(self, at: At, message: LogMessage) -> TopicMessage | None:
        self.missed += 1 if message.missed is None else message.missed
        if not message.value:  # The first message of a log only names it.
            return None
        topic, publisher, value = _message(message.value)
        missed, self._reported = self.missed - self._reported, self.missed
        return TopicMessage(topic, decode_value(value), publisher, missed)


class Topic:
    """A topic whose messages reach the current subscribers at most once, in one order for all of them."""

    def __init__(self, backend: Backend, name: str) -> None:
        self.name = check_topic(name)
        self._backend = backend
        self._at = backend.locate(TOPICS, TOPIC + encode(self.name))

    def __repr__(self) -> str:
        return f"<Topic {self.name!r}>"

    async def publish(self, value: object) -> int:
        """Send a value, and return the number of its subscribers, including those of patterns.

        Raises:
            CodecError: the value cannot be encoded, or is too large.
        """
        encoded = encode_value(value, notes=False)
        self._backend.check_size(len(encoded))
        await self._backend.ready()
        message = encode((self.name, self._backend.name, encoded))
        count = await self._backend.run(Publish(self._at, self.name, message))
        await is_blocking()  # A loop of publishes must let the subscribers on its event loop read.
        return count

    def subscribe(
        self, *, queue_max: int = QUEUE_MAX, queue_bytes_max: int = QUEUE_BYTES_MAX
    ) -> Subscription:
        """Return a subscription, to be entered: `async with topic.subscribe() as messages`.

        A full queue drops its *oldest* messages, and the next message reports how many (`missed`).

        Args:
            queue_max: maximum number of unread messages.
            queue_bytes_max: maximum total size of their values.

        Raises:
            ConfigError: a limit is below 1.
        """
        return Subscription(self._backend, self._at, self.name, queue_max, queue_bytes_max)


class TopicPattern:
    """All present and future topics whose names match a pattern. It never matches a reliable topic."""

    def __init__(self, backend: Backend, pattern: str) -> None:
        self.pattern = check_topic(pattern, "pattern")
        check_ranges(self.pattern)
        self._backend = backend

    def __repr__(self) -> str:
        return f"<TopicPattern {self.pattern!r}>"

    def subscribe(
        self, *, queue_max: int = QUEUE_MAX, queue_bytes_max: int = QUEUE_BYTES_MAX
    ) -> Subscription:
        """Return a subscription, see `Topic.subscribe`."""
        at = self._backend.locate(TOPICS, PATTERN + encode(self.pattern))
        return Subscription(self._backend, at, self.pattern, queue_max, queue_bytes_max)
