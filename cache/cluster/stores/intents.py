"""Intents: records of decided writes that may reach a store before they reach memory. Pure.

The owner replicates the intent, calls the store, and commits. If it dies in between, the next owner finds the
intent and finishes the same write. So the operation takes effect once, and a retry gets its result.

Intents are entries of a hidden map, so they migrate with their partition. An intent has the version of its
write. If no owner can finish it, it expires long after the last retry.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import OperationRecord
from cache.cluster.replication.ownership import Change
from cache.cluster.wire.messages import exact_decoder
from cache.store.policies import INTENTS

INTENT_LIFETIME: Final = 2 * OPERATION_TIMEOUT_MAX
"""Time to live of an intent, in seconds. The elapsed part is the age of the write."""

FINISHED: Final = 1
RESTORED: Final = 2
"""Added to an intent's origin: for its tombstone, and for an intent that undoes that tombstone."""


class _Intent(msgspec.Struct, array_like=True, frozen=True):
    value: bytes | None
    """Encoded value to store, None to delete the key."""
    lifetime: float
    """The entry's time to live, in seconds, when the write was decided."""
    operations: list[OperationRecord]


_encode = msgspec.msgpack.Encoder().encode
_decode = exact_decoder(msgspec.msgpack.Decoder(_Intent), "an intent")


def intents_of(map_name: str) -> str:
    """Return the name of the map with the intents of a map."""
    return INTENTS + map_name


def intended(
    map_name: str, key: bytes, entry: Entry, operations: Sequence[OperationRecord], now: float
) -> Change:
    """Return the intent to store `entry`, and to remember `operations` with it."""
    packed = _encode(_Intent(entry.value, entry.expires_at - now, list(operations)))
    intent = Entry(packed, entry.hlc, entry.origin, now + INTENT_LIFETIME)
    return intents_of(map_name), key, intent


def decided(intent: Entry) -> tuple[Entry, list[OperationRecord]]:
    """Return the entry and the operations of an intent. The entry keeps its original expiry.

    Raises:
        RemoteProtocolError: the bytes, which another member may have sent, are not an intent.
    """
    assert intent.value is not None, "a finished intent has no content"
    write = _decode(intent.value)
    ends_at = decided_at(intent) + write.lifetime
    return Entry(write.value, intent.hlc, intent.origin, ends_at), write.operations


def decided_at(intent: Entry) -> float:
    """Return the instant at which the write of a live intent was decided."""
    return intent.expires_at - INTENT_LIFETIME


def finished(map_name: str, key: bytes, version: tuple[int, int], now: float) -> Change:
    """Return the tombstone of the intent with `version`. It also reaches replicas that catch up later.

    The tombstone has the next version, so that a merge keeps the intent of another owner's later write.
    """
    hlc, origin = version
    return intents_of(map_name), key, Entry(None, hlc, origin + FINISHED, now + INTENT_LIFETIME)
