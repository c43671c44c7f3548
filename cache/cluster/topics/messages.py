"""The messages of topics and reliable topics. Pure."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from cache.cluster.wire.messages import (
    Operation,
    SecondsRemaining,
    WireMessage,
    require_equal_lengths,
)

CURSOR_MAX: Final = 256
"""Segments of one reliable topic, and of one cursor."""

TOPIC_COLUMNS_MAX: Final = 65_536
"""Maximum messages or names per request. All subscriptions of a member must fit into one request."""


class AnnounceInterest(WireMessage, frozen=True, tag=100):
    """Announces the sender's subscriptions. The response is `InterestAnnounced`."""

    is_first: bool
    """True for the full list of subscriptions, and False for changes only."""
    patterns: Annotated[list[bool], msgspec.Meta(max_length=TOPIC_COLUMNS_MAX)]
    """Per name whether it is a pattern of topics."""
    names: list[str]
    counts: list[Annotated[int, msgspec.Meta(ge=0)]]
    wants_list: bool = False
    """Whether the sender lacks the receiver's full list. It discards that list when it declares a death."""

    def __post_init__(self) -> None:
        require_equal_lengths(self.patterns, self.names, self.counts)


class InterestAnnounced(WireMessage, frozen=True, tag=101):
    """Reply: whether the announcement was accepted. If not, the sender must send the full list."""

    accepted: bool


class Deliver(WireMessage, frozen=True, tag=102):
    """Messages for the receiver's subscribers, in the order they were published. The response is `Done`."""

    stream: int
    """Increases whenever the sender restarts its sequence numbers."""
    sequence: int
    """Sequence number of the first message. The others follow consecutively."""
    topics: Annotated[list[str], msgspec.Meta(max_length=TOPIC_COLUMNS_MAX)]
    values: list[bytes]

    def __post_init__(self) -> None:
        require_equal_lengths(self.topics, self.values)


class AppendMessage(WireMessage, frozen=True, tag=103):
    """Append a message to a reliable topic. The response is `Appended` once every replica has it."""

    topic: str
    partition: int
    operation: Operation
    value: bytes
    capacity: Annotated[int, msgspec.Meta(ge=1)]
    """Messages that the topic keeps from now on."""
    capacity_bytes: Annotated[int, msgspec.Meta(ge=1)]
    """Bytes of values that the topic keeps. The latest message stays regardless of its size."""
    finished_below: Operation = 0


Place = tuple[int, int, int]
"""Position of a message or a reader in a reliable topic: the segment's timestamp and origin, and the number
within the segment. See topics/ring.py.
"""


class Appended(WireMessage, frozen=True, tag=104):
    """Reply with the position of the appended message."""

    place: Place


class ReadTopic(WireMessage, frozen=True, tag=105):
    """Long-polls a reliable topic after `cursor`. The response is `TopicSlice` within `wait` s."""

    topic: str
    partition: int
    cursor: Annotated[list[Place], msgspec.Meta(max_length=CURSOR_MAX)] | None
    """Read position in each segment. None requests the cursor of the topic's current end."""
    limit: int
    wait: SecondsRemaining


class TopicSlice(WireMessage, frozen=True, tag=106):
    """Messages in order, each with the number of discarded messages before it."""

    places: list[Place]
    values: list[bytes]
    missed: list[int]
    cursor: list[Place]
    """Read position after the last message."""
    missed_after: int
    """Number of discarded messages between the last message and `cursor`."""

    def __post_init__(self) -> None:
        require_equal_lengths(self.places, self.values, self.missed)
