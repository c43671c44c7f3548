"""`StateBudget`: the bytes that the state of a group may use, and what was changed. Pure."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Final

import msgspec

from cache.cluster.consistent.state.commands import COST, STATE_BYTES_MAX, StructureKind

_ENCODER: Final = msgspec.msgpack.Encoder()


PIECE: Final = 500
"""Items encoded at once. Fewer objects live at a time than make Python look at all objects there are."""


def encode_array(items: Iterable[object], count: int) -> msgspec.Raw:
    """Return the encoding of a list of `count` items that is never there as a whole.

    A thread that encodes a large state so lets others run in between.
    """
    iterator, pieces = iter(items), [_array_head(count)]
    while piece := list(itertools.islice(iterator, PIECE)):
        pieces.append(_ENCODER.encode(piece)[len(_array_head(len(piece))) :])
    return msgspec.Raw(b"".join(pieces))


def _array_head(count: int) -> bytes:
    """Return what MessagePack puts before the items of a list."""
    if count < 1 << 4:
        return bytes((0x90 | count,))
    if count < 1 << 16:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")


def topic_of(kind: StructureKind, name: bytes, key: bytes = b"") -> bytes:
    """Return what names an object, or a key of a map, in held queries."""
    return _ENCODER.encode((int(kind), name, key))


class StateBudget:
    """Counts what is used, and remembers what was changed until somebody asks."""

    def __init__(self, limit: int = STATE_BYTES_MAX) -> None:
        self.used = 0
        self.limit = limit
        self._changed: dict[bytes, None] = {}

    def has(self, size: int) -> bool:
        """Return whether something of `size` bytes fits."""
        return self.used + COST + size <= self.limit

    def take(self, size: int) -> None:
        """Something of `size` bytes was added."""
        self.used += COST + size

    def give(self, size: int) -> None:
        """Something of `size` bytes was removed."""
        self.used -= COST + size

    def changed(self, kind: StructureKind, name: bytes, key: bytes = b"") -> None:
        """Queries about it have to be asked again."""
        self._changed[topic_of(kind, name, key)] = None

    def take_changed(self) -> list[bytes]:
        """Return what was changed since the last call."""
        changed, self._changed = list(self._changed), {}
        return changed
