"""One lease per absent key."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from cache.cluster.loads.leases import (
    ABANDONED_SECONDS,
    Lease,
    LeaseAttempt,
    LeaseKey,
    LeaseQuery,
    Leases,
)
from cache.cluster.loads.messages import LOAD_LOST, LOAD_PRESENT
from cache.load_attempts import LEASE_SECONDS

KEY: LeaseKey = (3, "users", b"sann")
OTHER: LeaseKey = (3, "users", b"sbob")
TERM, NEXT_TERM = object(), object()


def lease(token: bytes = b"one", *, tags: tuple[str, ...] = ()) -> Lease:
    return Lease(TERM, None, LeaseAttempt(token, "m#1", renewed_at=0.0), tags=frozenset(tags))


def everybody(holder: str) -> bool:
    return True


@pytest.fixture
def leases() -> Leases:
    granted = Leases()
    granted.grant(KEY, lease())
    return granted


def test_a_lease_belongs_to_its_token_and_its_term(leases: Leases) -> None:
    """Another attempt does not hold it, nor does anybody under another ownership."""
    assert leases.held(KEY, b"one", TERM) is not None
    assert leases.held(KEY, b"two", TERM) is None
    assert leases.held(KEY, b"one", NEXT_TERM) is None
    assert leases.held(OTHER, b"one", TERM) is None


@pytest.mark.parametrize("is_querying", [False, True])
def test_only_a_running_query_keeps_a_released_lease(leases: Leases, *, is_querying: bool) -> None:
    """It needs no renewal. The waiters are notified in either case."""
    told: list[tuple[int, bytes]] = []
    held = leases.granted[KEY]
    held.query = LeaseQuery(None) if is_querying else None
    held.waiters[lambda turn, value: told.append((turn, value))] = None

    leases.release(KEY, LOAD_PRESENT, b"value")

    assert [(LOAD_PRESENT, b"value")] == told
    assert leases.held(KEY, b"one", TERM) is None
    assert is_querying == (leases.current(KEY, TERM, ABANDONED_SECONDS, everybody) is held)


def test_a_released_query_keeps_its_tags_and_the_invalidated_ones() -> None:
    leases, held = Leases(), lease(tags=("mine",))
    query = held.query = LeaseQuery(None)
    leases.grant(KEY, held)
    leases.invalidate(KEY[0], KEY[1], ["other"])

    leases.release(KEY)

    assert {"other"} == query.invalidated
    leases.invalidate(KEY[0], KEY[1], ["mine"])
    assert KEY not in leases.granted


@pytest.mark.parametrize("invalidated", ["mine", "other"])
def test_an_attempt_takes_over_a_query_unless_its_tag_was_invalidated(invalidated: str) -> None:
    """The query may have read the row before that invalidation."""
    leases, querying = Leases(), Lease(TERM, None, query=LeaseQuery(None))
    leases.grant(KEY, querying)
    leases.invalidate(KEY[0], KEY[1], [invalidated])

    leases.take_over(KEY, lease(tags=("mine",)))

    assert leases.held(KEY, b"one", TERM) is not None
    assert {"mine"} == leases.granted[KEY].tags
    assert (invalidated == "other") == (leases.granted[KEY] is querying)
    assert leases.current(KEY, TERM, LEASE_SECONDS, everybody) is None


def test_an_invalidation_before_a_take_over_concerns_only_that_query() -> None:
    """Attempts and queries can pass a lease back and forth without end, so nothing may accumulate."""
    leases, held = Leases(), Lease(TERM, None)
    leases.grant(KEY, held)
    for tag in ("a", "b"):
        query = held.query = LeaseQuery(None)
        leases.invalidate(KEY[0], KEY[1], [tag])
        leases.take_over(KEY, lease(tags=(f"not {tag}",)))

        assert held.attempt is not None
        assert ({tag}, set()) == (query.invalidated, held.attempt.invalidated)
        assert {f"not {tag}"} == held.tags

        leases.release(KEY)


def test_a_lease_that_is_not_renewed_ends(leases: Leases) -> None:
    """The lease expires exactly on time, and its waiters are notified to retry."""
    told: list[tuple[int, bytes]] = []
    current = leases.current(KEY, TERM, LEASE_SECONDS - 0.1, everybody)
    assert current is not None
    current.waiters[lambda turn, value: told.append((turn, value))] = None

    assert leases.current(KEY, TERM, LEASE_SECONDS, everybody) is None

    assert [(LOAD_LOST, b"")] == told
    assert len(leases.granted) == 0


@pytest.mark.parametrize(
    ("may_store", "seconds"), [(False, LEASE_SECONDS), (True, ABANDONED_SECONDS)]
)
def test_a_sweep_ends_a_lease_that_nobody_requests(
    leases: Leases, may_store: bool, seconds: float
) -> None:
    """A holder that may still store its value gets more time, because it may block its loop."""
    leases.sweep(seconds - 0.1, lambda key, lease: may_store)
    assert [KEY] == list(leases.granted)

    leases.sweep(seconds, lambda key, lease: may_store)

    assert not leases.granted


def test_a_renewed_lease_goes_on(leases: Leases) -> None:
    """From the renewal."""
    held = leases.granted[KEY]
    assert held.attempt is not None
    held.attempt.renewed_at = 5.0

    assert leases.current(KEY, TERM, LEASE_SECONDS + 4.9, everybody) is held
    assert leases.current(KEY, TERM, LEASE_SECONDS + 5.0, everybody) is None


def test_a_lease_ends_with_its_holder(leases: Leases) -> None:
    """And with the ownership in which it was given."""
    leases.grant(OTHER, lease())

    assert leases.current(KEY, TERM, 0.0, lambda holder: holder != "m#1") is None
    assert leases.current(OTHER, NEXT_TERM, 0.0, everybody) is None
    assert len(leases.granted) == 0


def test_what_was_loaded_reaches_those_who_wait(leases: Leases) -> None:
    """Each of them once."""
    told: list[tuple[int, bytes]] = []
    held = leases.granted[KEY]
    for _ in range(3):
        held.waiters[lambda turn, value: told.append((turn, value))] = None

    leases.finish(KEY, LOAD_PRESENT, b"value")

    assert [(LOAD_PRESENT, b"value")] * 3 == told


def test_a_write_outdates_one_lease_and_a_clear_those_of_its_map(leases: Leases) -> None:
    """In that partition."""
    elsewhere, another = (4, "users", b"sann"), (3, "items", b"sann")
    for key in (OTHER, elsewhere, another):
        leases.grant(key, lease())

    leases.outdate(KEY)
    leases.outdate(KEY)
    assert len(leases.granted) == 3
    leases.outdate_map(3, "users", (b"",))

    assert leases.held(elsewhere, b"one", TERM) is not None
    assert leases.held(another, b"one", TERM) is not None
    assert len(leases.granted) == 2


def test_a_removal_visits_only_the_leases_of_its_partition_and_map(leases: Leases) -> None:
    """It runs for every partition, so a scan of thousands of leases would stall the member."""

    class Unscanned(dict[LeaseKey, Lease]):
        __iter__ = items = values = Mock(side_effect=AssertionError)

    leases.grant(OTHER, lease(tags=("red",)))
    leases.granted = Unscanned(leases.granted)

    leases.invalidate(3, "users", ["red"])
    assert (True, False) == (KEY in leases.granted, OTHER in leases.granted)
    leases.outdate_map(3, "users", (b"",))
    assert not leases.granted
    assert not leases._by_map


def test_an_invalidation_ends_loads_known_to_bear_the_tag() -> None:
    """Others go on, and remember it: their loader may add the tag yet."""
    leases = Leases()
    leases.grant(KEY, lease(tags=("red", "blue")))
    leases.grant(OTHER, lease(tags=("green",)))

    leases.invalidate(3, "users", ["red", "yellow"])
    leases.invalidate(4, "users", ["green"])
    leases.invalidate(3, "items", ["green"])

    assert leases.held(KEY, b"one", TERM) is None
    held = leases.held(OTHER, b"one", TERM)
    assert held is not None
    assert {"red", "yellow"} == held[1].invalidated


def test_an_interrupted_token_outlasts_the_next_interruption(leases: Leases) -> None:
    leases.interrupt_all(0.0)
    leases.grant(OTHER, lease(b"two"))
    leases.interrupt_all(1.0)
    assert ({}, [b"one", b"two"]) == (leases.granted, list(leases.interrupted))

    leases.sweep(ABANDONED_SECONDS, lambda key, lease: True)

    assert [b"two"] == list(leases.interrupted)
