"""Intents: writes that were decided, and that a store may have before memory has them. Pure.

The owner of a key brings the intent to the copies, calls the store, and commits. When it dies in between, the
next owner finds the intent and finishes the write as it was decided, so that the operation has its effect
once, and a retry gets its result.

Intents of a map are entries of a hidden one, so they follow their partition. An intent has the version of the
write. It ends by itself when nobody can finish it, long after all retries.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.config.maps import HIDDEN
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.ownership import Change
from cache.cluster.wire.encoding import exact_decoder
from cache.cluster.wire.messages import OperationRecord

INTENT_LIFETIME: Final = 2 * OPERATION_TIMEOUT_MAX
"""Seconds after which an intent ends. How much of them has passed tells the age of the write."""


class _Intent(msgspec.Struct, array_like=True, frozen=True):
    value: bytes | None
    """Encoded value to store, None to delete the key."""
    lifetime: float
    """Seconds that the entry had to live when it was decided."""
    operations: list[OperationRecord]


_encode = msgspec.msgpack.Encoder().encode
_decode = exact_decoder(msgspec.msgpack.Decoder(_Intent), "an intent")


def intents_of(map_name: str) -> str:
    """Return the name of the map with the intents of a map."""
    return f"{HIDDEN}intents:{map_name}"


def intended(
    map_name: str, key: bytes, entry: Entry, operations: Sequence[OperationRecord], now: float
) -> Change:
    """Return the intent to store `entry`, and to remember `operations` with it."""
    packed = _encode(_Intent(entry.value, entry.expires_at - now, list(operations)))
    intent = Entry(packed, entry.hlc, entry.origin, now + INTENT_LIFETIME)
    return intents_of(map_name), key, intent


def decided(intent: Entry) -> tuple[Entry, list[OperationRecord]]:
    """Return the entry and the operations of an intent; the entry ends when it would have.

    Raises:
        RemoteProtocolError: the bytes, which another member may have sent, are no intent.
    """
    assert intent.value is not None, "an intent that is over says nothing"
    write = _decode(intent.value)
    ends_at = intent.expires_at - INTENT_LIFETIME + write.lifetime
    return Entry(write.value, intent.hlc, intent.origin, ends_at), write.operations


def finished(map_name: str, key: bytes, stamp: int, origin: int, now: float) -> Change:
    """Return what takes an intent away, on copies that missed this as well."""
    return intents_of(map_name), key, Entry(None, stamp, origin, now + INTENT_LIFETIME)
