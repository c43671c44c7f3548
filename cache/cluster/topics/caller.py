"""The caller's side of reliable topics, whose messages are replicated so that readers can resume."""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import AsyncIterator
from typing import Final, Self

import msgpack

from cache.cluster.routing.router import Router
from cache.cluster.topics.messages import (
    CURSOR_MAX,
    Appended,
    AppendMessage,
    Place,
    ReadTopic,
    TopicSlice,
)
from cache.cluster.topics.owner import SLICE_COUNT
from cache.cluster.topics.ring import Segment
from cache.cluster.topics.stored import pack_place, partition_for
from cache.cluster.topics.topic import check_topic
from cache.codec import check_value, decode_value, encode_value
from cache.errors import ClosedError, ConfigError, IndeterminateError, RejectedError
from cache.features.topics.reliable import ReliableMessage

CAPACITY: Final = 10_000
CAPACITY_BYTES: Final = 64 * 1024 * 1024

WAIT: Final = 10.0
"""Seconds that the owner may delay its response to a poll."""

RETRY_INTERVAL: Final = 0.2
"""Seconds before a reader retries when no member serves the topic."""

BEGINNING: Final = ""
"""Position before every message that is kept."""


class ReliableTopic:
    """A topic that keeps its latest messages on several members; get one from `Node.topic`.

    Guarantees:
        Consistency: every subscriber receives every acknowledged message, or a count of those it missed. A
            subscription never receives a message twice. Except after a split, all subscribers see one order,
            which preserves the order of a publisher that awaits each `publish`. Retries within one call
            publish once. A call that raised `IndeterminateError` may have published, and calling again
            publishes another message.
        An ack means: the message is in memory on every replica that the table lists (or on `write_quorum`).
            Only then do subscribers receive it.
        Under partition: each side with `member_quorum` members accepts messages, in its own segments. After
            the split, a subscriber receives the other side's messages after those of its own side, so
            subscribers see different orders. A message in flight when the split began may be accepted by
            both sides, and then arrives twice. Messages of a publisher that reached first one side and then
            the other may arrive out of order; those accepted by one owner stay in order. A full topic evicts
            the older messages first, and reports them as missed.
        Under pause: when a replaced owner resumes, its backups reject its old epoch.
        Clocks: none for safety; after a split clocks decide which side's messages count as older.
        Loss is reported by: `ReliableMessage.missed`. It counts evicted and lost messages, as far as a
            replica knows of them, and may include some whose publish never succeeded. Loss is not counted if
            every replica of the partition died (counter `partitions.lost`). A topic retains only the messages
            of its last 255 owners that appended any. `missed` is a lower bound for earlier messages.
        Tested by: test_reliable_topics.py, tests/unit/cluster/topics/test_ring.py.
    """

    def __init__(
        self,
        name: str,
        router: Router,
        *,
        capacity: int = CAPACITY,
        capacity_bytes: int = CAPACITY_BYTES,
    ) -> None:
        name = check_topic(name)
        for option, limit in (("capacity", capacity), ("capacity_bytes", capacity_bytes)):
            if not isinstance(limit, int) or limit < 1:
                raise ConfigError(f"{option}={limit!r}: must be a whole number, 1 or more")
        self._name = name
        self._router = router
        self._capacity = int(capacity)
        self._capacity_bytes = int(capacity_bytes)
        self._partition = partition_for(name, router.config.partition_count)

    @property
    def name(self) -> str:
        """The name that identifies the topic on every member."""
        return self._name

    @property
    def partition(self) -> int:
        """The partition that holds the topic."""
        return self._partition

    def __repr__(self) -> str:
        return f"<ReliableTopic {self._name!r}>"

    async def publish(self, value: object) -> str:
        """Append a message; return its id once the replicas have confirmed it.

        Raises:
            RejectedError: not published.
            IndeterminateError: may have been published, or may yet be.
            CodecError: the value cannot be encoded, or is over `limits.value_bytes_max`.
        """
        encoded = encode_value(value)
        check_value(encoded, self._router.config.limits.value_bytes_max)
        if self._router.pacer.must_wait():
            await self._router.pacer.wait()
        operations = self._router.operations
        operation = operations.begin()
        try:
            request = AppendMessage(
                topic=self._name,
                partition=self._partition,
                operation=operation,
                value=encoded,
                capacity=self._capacity,
                capacity_bytes=self._capacity_bytes,
                finished_below=operations.lowest(),
            )
            reply = await self._router.call_owner(self._partition, request)
        finally:
            operations.end(operation)
        assert isinstance(reply, Appended)
        return pack_place(reply.place).hex()

    def subscribe(self, after: str | None = None) -> ReliableSubscription:
        """Return a subscription, to be entered: `async with topic.subscribe() as messages`.

        Args:
            after: a `position` to resume from; `BEGINNING` for all stored messages; None for messages
                published after entering.

        Raises:
            ConfigError: `after` is not a position.
        """
        cursor = None if after is None else parse_position(after)
        return ReliableSubscription(self._name, self._partition, self._router, cursor)


class ReliableSubscription:
    """Messages of a reliable topic. Use `async with`, then `async for`.

    The subscription buffers only the owner's latest response, so a reader may be slow. Messages evicted
    before it fetches them are reported as missed. While no member serves the topic, reading waits.
    If several tasks read one subscription, one of them receives each message.
    """

    def __init__(
        self, topic: str, partition: int, router: Router, cursor: dict[Segment, int] | None
    ) -> None:
        self._topic = topic
        self._partition = partition
        self._router = router
        self._cursor = cursor
        self._read: dict[Segment, int] = dict(cursor or {})
        """How far the application has read."""
        self._queue: deque[tuple[Place, bytes, int]] = deque()
        self._missed = 0
        self._filling = asyncio.Lock()
        """Guards the cursor during a poll, because two polls from one cursor return the same messages."""
        self._state = "new"

    def __repr__(self) -> str:
        return f"<ReliableSubscription {self._topic!r}>"

    @property
    def position(self) -> str:
        """The position after the last message read, for `subscribe(after=…)`."""
        return format_position(self._read)

    async def __aenter__(self) -> Self:
        if self._state != "new":
            raise ClosedError(f"{self!r} was entered before; make a new one")
        self._state = "open"
        if self._cursor is None:
            found = await self._request(None, wait=0.0)
            self._cursor = {
                (timestamp, origin): number for timestamp, origin, number in found.cursor
            }
            self._read = dict(self._cursor)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._state = "closed"

    def __aiter__(self) -> AsyncIterator[ReliableMessage]:
        return self

    async def __anext__(self) -> ReliableMessage:
        while True:
            if self._state == "closed":
                raise StopAsyncIteration
            if self._state == "new":
                raise ClosedError(f"{self!r}: enter it first, `async with topic.subscribe() as …`")
            if self._queue:
                return self._next()
            async with self._filling:
                if self._state == "open" and not self._queue:
                    await self._fill()

    def _next(self) -> ReliableMessage:
        place, value, missed = self._queue.popleft()
        # The position must pass the missed messages of earlier segments.
        if missed and self._cursor:
            self._read.update(pair for pair in self._cursor.items() if pair[0] < place[:2])
        self._read[place[:2]] = place[2]
        return ReliableMessage(
            topic=self._topic,
            value=decode_value(value),
            id=pack_place(place).hex(),
            position=self.position,
            missed=missed,
        )

    async def _fill(self) -> None:
        assert self._cursor is not None, "entered"
        found = await self._request(self._cursor, wait=WAIT)
        for place, value, missed in zip(found.places, found.values, found.missed, strict=True):
            self._queue.append((place, value, missed + self._missed))
            self._missed = 0
        self._missed += found.missed_after
        self._cursor = {(timestamp, origin): number for timestamp, origin, number in found.cursor}

    async def _request(self, cursor: dict[Segment, int] | None, wait: float) -> TopicSlice:
        places = None if cursor is None else [(*name, n) for name, n in cursor.items()]
        request = ReadTopic(self._topic, self._partition, places, SLICE_COUNT, wait)
        while True:
            try:
                reply = await self._router.poll(self._partition, request, wait)
            except (RejectedError, IndeterminateError):
                if cursor is None:
                    raise
                await asyncio.sleep(RETRY_INTERVAL)
            else:
                assert isinstance(reply, TopicSlice)
                return reply


def format_position(cursor: dict[Segment, int]) -> str:
    """Return a cursor as text."""
    latest = sorted(cursor.items())[-CURSOR_MAX:]
    packed: bytes = msgpack.packb([[*name, number] for name, number in latest])
    return urlsafe_b64encode(packed).decode().rstrip("=") if cursor else BEGINNING


def parse_position(text: str) -> dict[Segment, int]:
    """Parse a position into a cursor.

    Raises:
        ConfigError: `text` is not a position.
    """
    if text == BEGINNING:
        return {}
    try:
        packed = urlsafe_b64decode(text + "=" * (-len(text) % 4))
        places = [(int(a), int(b), int(c)) for a, b, c in msgpack.unpackb(packed)]
    except (ValueError, TypeError, AttributeError, msgpack.exceptions.UnpackException) as error:
        raise ConfigError(f"after={text!r}: give the `position` of a message") from error
    if len(places) > CURSOR_MAX or not all(0 <= part < 2**63 for p in places for part in p):
        raise ConfigError(f"after={text!r}: give the `position` of a message")
    return {(timestamp, origin): number for timestamp, origin, number in places}
