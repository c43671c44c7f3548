"""`Topic`: publishes values to the current subscribers on all members."""

from __future__ import annotations

import asyncio
from typing import Final

from cache.cluster.feed import BYTES_MAX, COUNT_MAX
from cache.cluster.topics.service import TopicService
from cache.cluster.topics.subscription import Subscription
from cache.codec import check_value, encode_value
from cache.errors import ConfigError
from cache.keys import plain_text

TOPIC_NAME_MAX: Final = 256
"""Maximum length of a topic name or pattern."""


def check_topic(name: str, what: str = "topic") -> str:
    """Return `name` as exactly `str`, or raise `ConfigError` if it cannot be a topic."""
    if not isinstance(name, str) or not 1 <= len(name) <= TOPIC_NAME_MAX:
        raise ConfigError(f"{what} {name!r}: must be 1 to {TOPIC_NAME_MAX} characters")
    try:
        name.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(f"{what} {name!r}: not valid text: {error}") from error
    return plain_text(name)


class Topic:
    """A topic whose messages are delivered at most once; get one from `Node.topic`.

    Values are those of maps: see `docs/values.md`.

    Guarantees:
        Consistency: a subscriber receives the messages of one publishing member on one topic in the order
            they were published, each at most once. Between publishers there is no order.
        An ack means: the message was queued here, for each member that is known to have subscribers.
            It may still be lost.
        Under partition: a message reaches the subscribers on the publisher's side; nothing is sent later.
        Under pause: messages for a paused member are lost once its outbox (16,384 messages, 16 MiB) is
            full, or after 2 s; other members are unaffected.
        Clocks: none.
        Loss is reported by: `TopicMessage.missed` for what a subscriber did not read in time; the counters
            `topics.outbox_full` and `topics.undelivered` at the publisher, `topics.lost` at the receiver.
        Tested by: tests/integration/structures/test_topics.py, tests/unit/cluster/topics.
    """

    def __init__(self, name: str, service: TopicService, *, value_limit: int) -> None:
        self._name = check_topic(name)
        self._service = service
        self._value_limit = value_limit

    @property
    def name(self) -> str:
        """The name that identifies the topic on every member."""
        return self._name

    def __repr__(self) -> str:
        return f"<Topic {self._name!r}>"

    async def publish(self, value: object) -> int:
        """Send a value to the subscribers without waiting. A dead member neither fails nor delays the call.

        Returns:
            The number of known subscribers that the value was sent to, including pattern subscribers. A
            member that has not announced its subscriptions yet receives the message and counts as 0.

        Raises:
            CodecError: the value cannot be encoded, or is over `limits.value_bytes_max`.
            ClosedError: the node is closed.
        """
        encoded = encode_value(value)
        check_value(encoded, self._value_limit)
        reached = self._service.publish(self._name, encoded)
        await asyncio.sleep(0)  # Yield, so that a loop of publishes does not block sending.
        return reached

    def subscribe(
        self, *, queue_max: int = COUNT_MAX, queue_bytes_max: int = BYTES_MAX
    ) -> Subscription:
        """Return a subscription, to be entered: `async with topic.subscribe() as messages`.

        Entering waits up to a second for all members to learn of the subscription. Messages that they publish
        after that are delivered. A full queue drops its *oldest* messages, and the next message read reports
        how many (`TopicMessage.missed`).

        Args:
            queue_max: maximum number of unread messages.
            queue_bytes_max: maximum total size of their values.

        Raises:
            ConfigError: a limit is below 1.
        """
        return _subscription(
            self._service, (False, self._name), queue_max=queue_max, queue_bytes_max=queue_bytes_max
        )


class TopicPattern:
    """All present and future topics whose names match a pattern; get one from `Node.topics`.

    The guarantees are those of `Topic`. A pattern never matches a reliable topic.
    """

    def __init__(self, pattern: str, service: TopicService) -> None:
        self._pattern = check_topic(pattern, "pattern")
        self._service = service

    @property
    def pattern(self) -> str:
        """The pattern."""
        return self._pattern

    def __repr__(self) -> str:
        return f"<TopicPattern {self._pattern!r}>"

    def subscribe(
        self, *, queue_max: int = COUNT_MAX, queue_bytes_max: int = BYTES_MAX
    ) -> Subscription:
        """Return a subscription, see `Topic.subscribe`."""
        name = (True, self._pattern)
        return _subscription(
            self._service, name, queue_max=queue_max, queue_bytes_max=queue_bytes_max
        )


def _subscription(
    service: TopicService, name: tuple[bool, str], *, queue_max: int, queue_bytes_max: int
) -> Subscription:
    return Subscription(
        name,
        add=service.add,
        remove=service.remove,
        queue_max=queue_max,
        queue_bytes_max=queue_bytes_max,
    )
