"""Response times of other members, and corrections of times to live."""

from __future__ import annotations

import pytest

from cache.cluster.ids import Address
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.messages import EntryRecord
from cache.cluster.replication.transit import (
    CORRECTED_TTL_MIN,
    RoundTrips,
    is_expiring,
    lifetime_of,
    shortened,
)
from cache.cluster.wire.messages import NEVER

FAR, NEAR = Address("far:1"), Address("near:1")


def test_a_member_that_stood_still_once_is_not_far_away() -> None:
    """Nor is one that is not known; two slow answers in a row tell of a slow link."""
    ways = RoundTrips()
    ways.note(NEAR, 0.0, 0.1)
    ways.note(NEAR, 10.0, 13.0)
    ways.note(FAR, 20.0, 22.0)
    ways.note(FAR, 30.0, 31.5)

    assert (0.1, 1.5, 0.0) == (ways.to(NEAR), ways.to(FAR), ways.to(None))

    ways.keep([NEAR])

    assert (0.1, 0.0) == (ways.to(NEAR), ways.to(FAR))


def test_requests_that_overlap_count_as_one() -> None:
    """One stall delays every request that is in flight."""
    ways = RoundTrips()
    ways.note(NEAR, 0.0, 0.1)

    for _ in range(3):
        ways.note(NEAR, 10.0, 13.0)

    assert 0.1 == ways.to(NEAR)


def test_only_a_live_entry_with_a_time_to_live_is_resent_after_a_delay() -> None:
    """A tombstone has a time to live, too, but one that stays too long does no harm."""
    entries = [(b"value", 60.0), (b"value", NEVER), (None, 60.0)]

    assert [True, False, False] == [is_expiring(*entry) for entry in entries]


@pytest.mark.parametrize(
    ("value", "hlc", "ttl", "expires_at"),
    [
        (b"v", 7, 3.0, 103.0),
        (None, 7, 600.0, 100.0 + CORRECTED_TTL_MIN),
        (b"v", 7, 20.0, 110.0),
        (b"v", 7, NEVER, 110.0),
        (b"v", 6, 3.0, None),
        (None, 8, 600.0, None),
    ],
    ids=["earlier", "expired", "later", "never", "older version", "newer version"],
)
def test_a_former_owner_can_only_shorten_the_life_of_its_own_version(
    value: bytes | None, hlc: int, ttl: float, expires_at: float | None
) -> None:
    lifetime = lifetime_of(EntryRecord("users", b"k", value, hlc, 1, ttl))

    entry = shortened(Entry(b"v", 7, 1, 110.0), lifetime, 100.0)

    assert expires_at == (entry and entry.expires_at)
    assert entry is None or (b"v", (7, 1)) == (entry.value, entry.version)
    assert shortened(Entry(None, 7, 1, 700.0), lifetime, 100.0) is None
