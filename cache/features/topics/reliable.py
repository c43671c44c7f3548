"""Topics that keep their latest messages in a log, so that readers can resume."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Any, Final

from cache.errors import ConfigError
from cache.features.backend import Backend
from cache.features.streams import FETCH, Stream, pack_position, unpack_position
from cache.features.topics.plain import Topic, check_counts, check_topic
from cache.store.addresses import At
from cache.store.operation import Operation
from cache.store.records import PLACE, LogMessage, number_of
from cache.store.rows import Rows
from cache.values.codec import decode_value, encode_value

RELIABLE: Final = "\0reliable"

CAPACITY: Final = 10_000
CAPACITY_BYTES: Final = 64 << 20

BEGINNING: Final = ""
"""Position before every message that is kept."""


@dataclass(frozen=True, slots=True)
class ReliableMessage:
    """One message of a reliable topic."""

    topic: str
    value: Any  # Any: a MessagePack value
    id: str
    """The message's id, as returned by `publish`."""
    position: str
    """The position after this message. Store it anywhere, and resume with `subscribe(after=…)`."""
    missed: int
    """Number of messages missing just before this one. After a loss of the topic it is a lower bound."""


def log_of(at: At) -> str:
    """Return the name of a topic's log."""
    return f"reliable:{at[1].decode()}"


class AppendMessage(Operation[bytes], frozen=True):
    """Appends a message, and returns its place."""

    value: bytes
    capacity: int
    capacity_bytes: int

    def apply(self, rows: Rows, now: float) -> bytes:
        rows.require_room(len(self.value))
        rows.signal(self.at)
        return rows.logs.append(
            log_of(self.at), self.value, now, count_max=self.capacity, bytes_max=self.capacity_bytes
        )


class ReadLog(Operation[tuple[list[LogMessage], bytes]], frozen=True):
    """Returns the messages after a place, and the end of the log."""

    after: bytes
    limit: int
    writes = False

    def apply(self, rows: Rows, now: float) -> tuple[list[LogMessage], bytes]:
        return rows.logs.read(log_of(self.at), self.after, self.limit), rows.logs.end(
            log_of(self.at)
        )


class ReliableSubscription(Stream[ReliableMessage]):
    """Messages of a reliable topic. Use `async with`, then `async for`. A reader may be slow."""

    def __init__(self, backend: Backend, at: At, after: bytes | None) -> None:
        super().__init__(backend, [at], b"")
        self._backend = backend
        self._topic = at[1].decode()
        self._read = after
        self._missed = 0

    def __repr__(self) -> str:
        return f"<ReliableSubscription {self._topic!r}>"

    @property
    def position(self) -> str:
        """The position after the last message read, for `subscribe(after=…)`."""
        return pack_position([PLACE.unpack(self._read)]) if self._read else BEGINNING

    async def _open(self, at: At) -> bytes:
        if self._read is None:
            _, self._read = await self._backend.run(ReadLog(at, b"", 0))
        return self._read

    async def _fetch(self, at: At, after: bytes) -> list[LogMessage]:
        return (await self._backend.run(ReadLog(at, after, FETCH)))[0]

    def _take(self, at: At, message: LogMessage) -> ReliableMessage | None:
        if not message.value:  # A split has healed. The next message tells of the gap.
            self._missed = 1
            return None
        self._read = message.place
        missed = number_of(message.place) - 1 if message.missed is None else message.missed
        missed, self._missed = missed + self._missed, 0
        value = decode_value(message.value)
        return ReliableMessage(self._topic, value, message.place.hex(), self.position, missed)


class ReliableTopic:
    """A topic that keeps its latest messages. Readers get them in one order, or a count of the missed."""

    def __init__(self, backend: Backend, name: str, *, capacity: int, capacity_bytes: int) -> None:
        self.name = check_topic(name)
        check_counts(capacity=capacity, capacity_bytes=capacity_bytes)
        self._backend = backend
        self._at = backend.locate(RELIABLE, self.name.encode())
        self._capacity = int(capacity), int(capacity_bytes)

    def __repr__(self) -> str:
        return f"<ReliableTopic {self.name!r}>"

    async def publish(self, value: object) -> str:
        """Append a message, and return its id.

        Raises:
            CodecError: the value cannot be encoded, or is too large.
            OverloadedError: topics and queued writes fill the memory limit.
        """
        encoded = encode_value(value, notes=False)
        self._backend.check_size(len(encoded))
        return (await self._backend.run(AppendMessage(self._at, encoded, *self._capacity))).hex()

    def subscribe(self, after: str | None = None) -> ReliableSubscription:
        """Return a subscription, to be entered: `async with topic.subscribe() as messages`.

        Args:
            after: a `position` to resume from; `BEGINNING` for all stored messages; None for messages
                published after entering.

        Raises:
            ConfigError: `after` is not a position.
        """
        if after is None or after == BEGINNING:
            return ReliableSubscription(self._backend, self._at, None if after is None else b"")
        places = unpack_position(after, list[tuple[int, int, int]], "the `position` of a message")
        try:
            return ReliableSubscription(self._backend, self._at, PLACE.pack(*max(places)))
        except (ValueError, struct.error) as error:
            raise ConfigError(f"after={after!r:.80}: give the `position` of a message") from error


def topic_of(
    backend: Backend, name: str, *, reliable: bool, capacity: int, capacity_bytes: int
) -> Topic | ReliableTopic:
    """Return a topic of either kind; see `Cache.topic`."""
    if reliable:
        return ReliableTopic(backend, name, capacity=capacity, capacity_bytes=capacity_bytes)
    return Topic(backend, name)
