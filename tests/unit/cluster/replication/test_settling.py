"""A new owner drops exactly the entries that another complete replica shows to be evicted."""

from __future__ import annotations

import math

import pytest

from cache.cluster.ids import MemberId
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import EntryRecord, KeyVersion
from cache.cluster.replication.replica import PartitionReplica
from cache.cluster.replication.settling import EvictionWitness, Settling

ADA = ("users", b"ada")
WATERMARK = KeyVersion("users", b"", 5, 0)
BACKUP = MemberId("backup")


@pytest.mark.parametrize(
    ("hlc", "state", "is_evicted"),
    [
        (5, "outdated", True),
        (5, "fetched", True),
        (6, "outdated", False),
        (5, "equal", False),
        (5, "outdated written", False),
        (5, "fetched written", False),
    ],
)
def test_the_owner_drops_an_old_entry_that_a_witness_lacks(
    hlc: int, state: str, is_evicted: bool
) -> None:
    replica = PartitionReplica(tombstone_lifetime=100.0)
    replica.apply(*ADA, Entry(b"old", hlc, 1, math.inf))
    settling = Settling([BACKUP])
    outdated, written = ([ADA] if name in state else [] for name in ("outdated", "written"))
    settling.witnesses[BACKUP] = EvictionWitness([WATERMARK], outdated, written)
    if "fetched" in state:
        settling.note_fetched([EntryRecord(*ADA, b"old", hlc, 1, math.inf)])

    victims = [KeyVersion(*ADA, hlc, 1)] if is_evicted else []
    assert [WATERMARK, *victims] == settling.missed_evictions(replica)


@pytest.mark.parametrize(("offered", "expected"), [(4, []), (5, []), (6, [ADA])])
def test_a_retry_fetches_only_later_versions(offered: int, expected: list[object]) -> None:
    settling = Settling([BACKUP])
    settling.postpone([EntryRecord(*ADA, b"old", 5, 1, math.inf)], [], 0.0)

    assert expected == settling.not_fetched([ADA], [KeyVersion(*ADA, offered, 1)])
