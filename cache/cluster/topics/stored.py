"""The storage format of a reliable topic: a hidden map that lies in one partition. Pure.

The entries are replicated, migrated and merged like those of any map. A message's key is never reused, so
replicas never conflict. Each owner also keeps one entry of *floors*, which records how far it and earlier
owners have evicted.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

import msgpack

from cache.cluster.partitions.table import map_seed, partition_of
from cache.cluster.topics.messages import Place
from cache.store.policies import HIDDEN

TOPIC_PREFIX: Final = HIDDEN + "topic:"
"""Name prefix of the hidden maps that store topics."""

_MESSAGE: Final = b"m"
_FLOORS: Final = b"f"
_PLACE: Final = struct.Struct(">QIQ")


def map_of(topic: str) -> str:
    """Return the name of the map that a topic is stored in."""
    return TOPIC_PREFIX + topic


def partition_for(topic: str, partition_count: int) -> int:
    """Return the partition of a topic."""
    return partition_of(topic.encode(), map_seed(map_of(topic)), partition_count)


def message_key(place: Place) -> bytes:
    """Return the key of a message."""
    return _MESSAGE + pack_place(place)


def place_of(key: bytes) -> Place | None:
    """Return the place of a message's key, None for other keys."""
    is_message = key[:1] == _MESSAGE and len(key) == 1 + _PLACE.size
    return unpack_place(key[1:]) if is_message else None


def pack_place(place: Place) -> bytes:
    """Encode a place as bytes that sort in the same order."""
    return _PLACE.pack(*place)


def unpack_place(packed: bytes) -> Place:
    """Decode a place."""
    timestamp, origin, number = _PLACE.unpack(packed)
    return (timestamp, origin, number)


def floors_key(origin: int) -> bytes:
    """Return the key of one owner's floors."""
    return _FLOORS + origin.to_bytes(4, "big")


def is_floors_key(key: bytes) -> bool:
    """Return whether `key` was made by `floors_key`."""
    return key[:1] == _FLOORS


def pack_floors(floors: Sequence[Place]) -> bytes:
    """Encode floors as the value of an entry."""
    packed: bytes = msgpack.packb(list(floors))
    return packed


def unpack_floors(packed: bytes) -> list[Place]:
    """Return the floors of an entry."""
    return [(timestamp, origin, number) for timestamp, origin, number in msgpack.unpackb(packed)]
