"""Interprets the merged rows of a partition. Locks, queues, indexes and topics are rows of hidden maps."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from typing import Final

import msgspec

from cache.errors import CodecError
from cache.features.imports.items import (
    Place,
    Segment,
    Stored,
    StoredEntry,
    StoredIndexes,
    StoredLock,
    StoredTopic,
    StoredWrite,
)
from cache.runtime.logs import GuardedLogger
from cache.values.codec import decode_key, decode_value, tags_of, untagged

logger = GuardedLogger(__name__)

HIDDEN: Final = "\0"
QUEUE: Final = "\0queue:"
INTENTS: Final = "\0intents:"
LOCKS: Final = "\0lock:"
TOPIC: Final = "\0topic:"
INDEXES: Final = "\0indexes"

QUEUED_DELETE: Final = b"\0"
"""A queued write is this byte alone, or another byte and then the value."""

INTENT_LIFETIME: Final = 120.0
"""The time to live that each intent began with."""

MESSAGE: Final = b"m"
"""The start of a message's key. Its place follows. The other rows of a topic hold floors."""

PLACE: Final = struct.Struct(">QIQ")

LOADED: Final = 1 << 62
"""The lowest origin of a loaded value: 1 | 42 bits of wall milliseconds | 20 bits of a hash."""


class DumpRow(msgspec.Struct, frozen=True, gc=False):
    """One version of a key."""

    version: int
    origin: int
    """Breaks ties. A value that was loaded from a database keeps the `version` of the row before it."""
    value: bytes | None
    """None for a tombstone."""
    expires_at: float

    def replaces(self, held: DumpRow) -> bool:
        """Return whether this row wins. With the same version, it can only end the value sooner."""
        if self.version != held.version or self.origin != held.origin:
            return (self.version, self.origin) > (held.version, held.origin)
        return held.value is not None and (self.value is None or self.expires_at < held.expires_at)


Maps = dict[str, dict[bytes, DumpRow]]


class _Intent(msgspec.Struct, frozen=True, array_like=True):
    value: bytes | None
    ttl: float
    """Counts from the creation of the intent."""


def stored_in(maps: Maps, now: float) -> Iterator[Stored]:
    """Yield what the rows of a partition hold at the instant `now`."""
    for name, rows in maps.items():
        live = {
            key: row.value
            for key, row in rows.items()
            if row.value is not None and row.expires_at > now
        }
        if name.startswith(TOPIC):
            yield from _topic(name.removeprefix(TOPIC), live)
            continue
        for key, value in live.items():
            try:
                stored = _stored(maps, name, key, value, now)
            except (CodecError, msgspec.DecodeError) as error:
                _warn_damaged(name, error)
            else:
                if stored is not None:
                    yield stored


def _stored(maps: Maps, name: str, key: bytes, value: bytes, now: float) -> Stored | None:
    row = maps[name][key]
    ttl = row.expires_at - now
    if not name.startswith(HIDDEN):
        loaded_ms = (row.origin - LOADED) >> 20 if row.origin >= LOADED else 0
        version = max(row.version, loaded_ms << 16)
        return StoredEntry(name, key, untagged(value), tuple(tags_of(value)), ttl, version)
    if name.startswith(QUEUE):
        written = None if value[:1] == QUEUED_DELETE else value[1:]
        return _write(name.removeprefix(QUEUE), key, written, row, math.inf, is_applied=True)
    if name.startswith(INTENTS):
        return _unfinished(maps, name.removeprefix(INTENTS), key, value, now)
    if name.startswith(LOCKS):
        return StoredLock(name.removeprefix(LOCKS), key, row.version, ttl)
    if name == INDEXES:
        paths = msgspec.convert(decode_value(value), dict[str, str])
        return StoredIndexes(str(decode_key(key)), paths)
    return None


def _unfinished(maps: Maps, name: str, key: bytes, value: bytes, now: float) -> StoredWrite | None:
    """Return the write of an intent, unless the map or its queue has that write or a later one."""
    row = maps[INTENTS + name][key]
    for held in (maps.get(name, {}).get(key), maps.get(QUEUE + name, {}).get(key)):
        if held is not None and (held.version, held.origin) >= (row.version, row.origin):
            return None
    intent = msgspec.msgpack.decode(value, type=_Intent)
    ttl = max(row.expires_at - INTENT_LIFETIME + intent.ttl - now, 0.0)
    return _write(name, key, intent.value, row, ttl, is_applied=False)


def _write(
    name: str, key: bytes, value: bytes | None, row: DumpRow, ttl: float, *, is_applied: bool
) -> StoredWrite:
    if value is None:
        return StoredWrite(name, key, None, row.version, is_applied, math.inf)
    tags = tuple(tags_of(value))
    return StoredWrite(name, key, untagged(value), row.version, is_applied, ttl, tags)


def _topic(name: str, live: dict[bytes, bytes]) -> Iterator[StoredTopic]:
    messages: list[tuple[Place, bytes]] = []
    floors: dict[Segment, int] = {}
    for key, value in live.items():
        try:
            if key.startswith(MESSAGE):
                messages.append((PLACE.unpack(key[1:]), value))
                continue
            for version, origin, number in msgspec.msgpack.decode(value, type=list[Place]):
                floors[version, origin] = max(number, floors.get((version, origin), 0))
        except (struct.error, msgspec.DecodeError) as error:
            _warn_damaged(TOPIC + name, error)
    if messages or floors:
        yield StoredTopic(name, sorted(messages), floors)


def _warn_damaged(name: str, error: Exception) -> None:
    logger.warning(
        "dumps.damaged_row map=%r error=%s: it is not loaded",
        *(name.removeprefix(HIDDEN), type(error).__name__),
    )
