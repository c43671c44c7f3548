"""Pins defer an eviction until the last pending write of its key has ended."""

from __future__ import annotations

import math

import pytest

from cache.cluster.replication.entries import Entry, weight
from cache.cluster.replication.messages import KeyVersion
from cache.cluster.replication.pins import Pins

KEY = ("users", b"ada")
ENTRY = Entry(b"value", 7, 1, math.inf)


@pytest.fixture
def pins() -> Pins:
    """Return pins with one deferred eviction."""
    pins = Pins(on_due=lambda: None)
    pins.add([KEY])
    pins.defer(*KEY, ENTRY)
    return pins


def test_an_eviction_waits_for_every_write_of_its_key(pins: Pins) -> None:
    pins.add([KEY])

    pins.remove([KEY])
    assert [] == pins.take_due()
    pins.remove([KEY])
    assert [KeyVersion(*KEY, 7, 1)] == pins.take_due()


def test_a_due_eviction_waits_again_if_a_retry_resends_its_key(pins: Pins) -> None:
    pins.remove([KEY])
    pins.add([KEY])

    assert [] == pins.take_due()
    pins.remove([KEY])
    assert 1 == len(pins.take_due())


def test_a_cancelled_eviction_counts_toward_the_limits_again(pins: Pins) -> None:
    assert 1 == pins.deferred_load("users", is_count=True)
    assert weight(b"ada", ENTRY) == pins.deferred_load(None, is_count=False)

    pins.cancel(*KEY)
    pins.remove([KEY])

    assert 0 == pins.deferred_load("users", is_count=True)
    assert 0 == pins.deferred_load(None, is_count=False)
    assert [] == pins.take_due()
