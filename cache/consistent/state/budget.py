"""`StateBudget`: tracks the size of a group's state and the objects that changed. Pure."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Final

import msgspec

from cache.consistent.state.commands import COST, STATE_BYTES_MAX, StructureKind

_ENCODER: Final = msgspec.msgpack.Encoder()


PIECE: Final = 500
"""Items encoded at once: few enough not to trigger a full garbage collection."""


def encode_array(items: Iterable[object], count: int) -> msgspec.Raw:
    """Encode `count` items as a list, without building the list.

    Working in pieces lets other threads run while a large state is encoded.
    """
    iterator, pieces = iter(items), [_array_head(count)]
    while piece := list(itertools.islice(iterator, PIECE)):
        pieces.append(_ENCODER.encode(piece)[len(_array_head(len(piece))) :])
    return msgspec.Raw(b"".join(pieces))


def _array_head(count: int) -> bytes:
    """Return the MessagePack header of a list. A `msgpack.Packer` allocates 256 KiB, and cannot be shared."""
    if count < 1 << 4:
        return bytes((0x90 | count,))
    if count < 1 << 16:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")


def topic_of(kind: StructureKind, name: bytes, key: bytes = b"") -> bytes:
    """Return the topic under which long polls wait for an object, or for one key of a map."""
    return _ENCODER.encode((int(kind), name, key))


class StateBudget:
    """Counts the bytes of a group's state, and collects the topics of changed objects."""

    def __init__(self, limit: int = STATE_BYTES_MAX) -> None:
        self.used = 0
        self.limit = limit
        self._changed: dict[bytes, None] = {}

    def has(self, size: int) -> bool:
        """Return whether an item of `size` bytes fits."""
        return self.used + COST + size <= self.limit

    def take(self, size: int) -> None:
        """Count an added item of `size` bytes."""
        self.used += COST + size

    def give(self, size: int) -> None:
        """Subtract a removed item of `size` bytes."""
        self.used -= COST + size

    def changed(self, kind: StructureKind, name: bytes, key: bytes = b"") -> None:
        """Mark an object as changed, so that its long polls are evaluated again."""
        self._changed[topic_of(kind, name, key)] = None

    def take_changed(self) -> list[bytes]:
        """Return the topics that changed since the last call."""
        changed, self._changed = list(self._changed), {}
        return changed
