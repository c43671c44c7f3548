"""Batches the topic messages for one member, with a few requests in flight at once. Pure.

An outbox is bounded. If its member does not respond, it fills up and rejects further messages, because
publishing never waits.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from cache.cluster.topics.messages import TOPIC_COLUMNS_MAX, Deliver

COUNT_MAX: Final = 16_384
BYTES_MAX: Final = 16 * 1024 * 1024
"""Capacity of one outbox."""

BATCH_BYTES: Final = 256 * 1024
"""Bytes of values above which a request takes no further message."""

REQUESTS_MAX: Final = 4
"""Maximum number of requests in flight."""


class Outbox:
    """The unsent messages for one member.

    Args:
        stream: a number higher than that of any earlier outbox for the same member.
    """

    def __init__(self, stream: int) -> None:
        self.in_flight = 0
        self.is_due = False
        """Whether a call of `take` is scheduled."""
        self._stream = stream
        self._sequence = 0
        self._messages: deque[tuple[str, bytes]] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def may_send(self) -> bool:
        """Whether messages are queued and another request may be sent."""
        return bool(self._messages) and self.in_flight < REQUESTS_MAX

    def add(self, topic: str, value: bytes) -> bool:
        """Queue a message; return False if the outbox is full."""
        is_full = self._bytes + len(value) > BYTES_MAX or len(self._messages) >= COUNT_MAX
        if is_full and self._messages:
            return False
        self._messages.append((topic, value))
        self._bytes += len(value)
        return True

    def take(self) -> Deliver:
        """Return the next request. Call `complete` once when it completes."""
        topics: list[str] = []
        values: list[bytes] = []
        size = 0
        while self._messages and size < BATCH_BYTES and len(topics) < TOPIC_COLUMNS_MAX:
            topic, value = self._messages[0]
            if values and size + len(value) > BATCH_BYTES:
                break
            self._messages.popleft()
            topics.append(topic)
            values.append(value)
            size += len(value)
        self._bytes -= size
        first = self._sequence
        self._sequence += len(topics)
        self.in_flight += 1
        return Deliver(self._stream, first, topics, values)

    def complete(self) -> None:
        """Record that a request has succeeded or failed."""
        self.in_flight -= 1


class Inbox:
    """Tracks the sequence of one member's messages, to detect late and lost ones."""

    def __init__(self) -> None:
        self._stream = -1
        self._next = 0

    def receive(self, message: Deliver) -> tuple[int, int]:
        """Return how many leading messages are late, and how many were lost before this request.

        A request overtakes another if a connection breaks and its successor is read first. The late messages
        are not delivered, because they would be out of order.
        """
        if message.stream < self._stream:
            return len(message.topics), 0
        if message.stream > self._stream:
            self._stream, self._next = message.stream, message.sequence
        lost = max(0, message.sequence - self._next)
        old = min(max(0, self._next - message.sequence), len(message.topics))
        self._next = max(self._next, message.sequence + len(message.topics))
        return old, lost
