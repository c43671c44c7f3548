"""The things that an import can bring.

Keys and values are encoded as by `cache.values.codec`, and a value has no tags. A version or token is on
the scale of wall milliseconds << 16. A `ttl` is the seconds left at the time of reading, or `math.inf`.
"""

from __future__ import annotations

import msgspec

Segment = tuple[int, int]
"""The messages that one owner of a reliable topic has appended: (first version, hash of the owner)."""

Place = tuple[int, int, int]
"""A segment, and the number of a message in it. Numbers begin at 1."""


class _Stored(msgspec.Struct, frozen=True, array_like=True, tag=True):
    pass


class StoredEntry(_Stored, frozen=True, gc=False):
    """A live entry of a map."""

    map: str
    key: bytes
    value: bytes
    tags: tuple[str, ...]
    ttl: float
    version: int


class StoredWrite(_Stored, frozen=True, gc=False):
    """A write that the database of a map may lack."""

    map: str
    key: bytes
    value: bytes | None
    """None for a delete."""
    version: int
    """The version for the `MapStore`, which may have received it before."""
    is_applied: bool
    """True for a queued write of write-behind, whose entry is a `StoredEntry` if it still lives.

    False for an unfinished write of write-through, which replaces the entry once the database has it.
    """
    ttl: float
    """Time left for the entry of an unfinished write, or 0. It is infinite for a queued write or a delete."""
    tags: tuple[str, ...] = ()


class StoredLock(_Stored, frozen=True, gc=False):
    """A lock whose lease has not ended."""

    map: str
    key: bytes
    token: int
    """The holder's fencing token, or a higher number if the lease was renewed."""
    ttl: float


class StoredIndexes(_Stored, frozen=True):
    """The index definitions of a map."""

    map: str
    paths: dict[str, str]
    """The path of each index, by its name."""


class StoredTopic(_Stored, frozen=True):
    """The retained messages of a reliable topic."""

    name: str
    messages: list[tuple[Place, bytes]]
    """In reading order."""
    floors: dict[Segment, int] = {}
    """The number up to which the topic has overwritten the messages of a segment."""


Stored = StoredEntry | StoredWrite | StoredLock | StoredIndexes | StoredTopic
