"""Response times of other members."""

from __future__ import annotations

from cache.cluster.ids import Address
from cache.cluster.replication.transit import RoundTrips, is_expiring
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
