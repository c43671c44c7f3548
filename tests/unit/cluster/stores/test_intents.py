"""Intents of writes to a store carry an owner's decision to the next owner."""

from __future__ import annotations

import math

import pytest

from cache.cluster.replication.entries import Entry, entry_of, to_record
from cache.cluster.replication.messages import OperationRecord
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.stores.intents import (
    INTENT_LIFETIME,
    decided,
    finished,
    intended,
    intents_of,
)
from cache.errors import RemoteProtocolError

OPERATION = OperationRecord(7, "users", b"ada", b"\x00result")


@pytest.mark.parametrize("value", [b"value", None])
@pytest.mark.parametrize("lifetime", [5.0, 600.0, math.inf])
def test_an_entry_ends_when_it_was_to_end_whoever_finishes_its_write(
    value: bytes | None, lifetime: float
) -> None:
    """The next owner has another clock, and looks later: neither makes a life longer."""
    entry = Entry(value, 9, 3, 100.0 + lifetime)
    name, key, intent = intended("users", b"ada", entry, [OPERATION], now=100.0)

    sent = to_record(name, key, intent, now=102.0)
    received = entry_of(
        sent.value, sent.hlc, sent.origin, sent.ttl, now=7002.0, tombstone_lifetime=600.0
    )

    assert (Entry(value, 9, 3, 7000.0 + lifetime), [OPERATION]) == decided(received)


def test_a_write_that_is_finished_leaves_no_intent_on_copies_that_missed_it() -> None:
    """It has a later version, and lasts as long as an intent would."""
    replica = PartitionReplica(tombstone_lifetime=600.0)
    begun = intended("users", b"ada", Entry(b"value", 9, 3, math.inf), [], now=100.0)
    replica.apply(*finished("users", b"ada", (9, 3), now=101.0))

    replica.apply(*begun)

    assert [] == replica.keys(intents_of("users"), now=102.0)
    assert 101.0 + INTENT_LIFETIME == replica.entries(intents_of("users"))[b"ada"].expires_at


def test_bytes_that_are_no_intent_are_refused() -> None:
    """Another member may have sent them."""
    with pytest.raises(RemoteProtocolError, match="intent"):
        decided(Entry(b"?", 9, 3, 100.0))
