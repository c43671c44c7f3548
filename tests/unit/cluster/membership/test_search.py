"""When a starting node may form a cluster."""

from __future__ import annotations

import pytest

from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.messages import Looking
from cache.cluster.membership.search import CALLERS_MAX, CONTACT_SECONDS, Search, Step
from cache.errors import UnavailableError

PEER = Address("10.0.0.2:1")
ERROR = UnavailableError("no response")


@pytest.fixture
def search() -> Search:
    return Search(MemberId("m"), Address("10.0.0.1:1"))


def run_round(
    search: Search, peer: str, *, awaits_contact: bool = False, is_late: bool = False
) -> Step:
    """`peer` is "refuses", "silent", or the rank of a searching peer."""
    response = ERROR if peer in ("refuses", "silent") else Looking(member=peer)
    responses = dict.fromkeys(search.begin_round([PEER]), response)
    refused = [PEER] if peer == "refuses" else []
    return search.end_round(responses, refused, awaits_contact=awaits_contact, is_late=is_late)


@pytest.mark.parametrize(
    ("peer", "first", "late"),
    [
        ("refuses", Step.FORM_ALONE, Step.FORM_ALONE),
        ("silent", Step.REPEAT, Step.GIVE_UP),
        ("z", Step.REPEAT, Step.FORM_FIRST),
        ("a", Step.REPEAT, Step.GIVE_UP),
        (" z", Step.REPEAT, Step.REPEAT),
    ],
)
def test_the_steps_of_two_rounds(search: Search, peer: str, first: Step, late: Step) -> None:
    assert (first, late) == (run_round(search, peer), run_round(search, peer, is_late=True))


@pytest.mark.parametrize("peer", ["refuses", "a", " z"])
def test_the_wait_for_a_contact_outlasts_the_timeout(search: Search, peer: str) -> None:
    search.take_priority()

    assert Step.AWAIT_CONTACT is run_round(search, peer, awaits_contact=True, is_late=True)


def test_a_contact_during_the_last_round_adds_a_round(search: Search) -> None:
    search.begin_round([])
    search.note_caller(PEER, 0.0)

    assert Step.REPEAT is search.end_round({}, [], awaits_contact=False, is_late=True)
    assert [PEER] == search.begin_round([])


def test_a_caller_is_unreachable_while_it_calls_after_a_failed_round(search: Search) -> None:
    search.note_caller(PEER, 0.0)
    run_round(search, "silent")
    assert [] == search.unreachable_callers(1.0)

    search.note_caller(PEER, 1.0)
    run_round(search, "silent")
    assert [PEER] == search.unreachable_callers(2.0)
    assert [] == search.unreachable_callers(1.0 + CONTACT_SECONDS)

    run_round(search, "refuses")
    assert [] == search.unreachable_callers(2.0)


def test_callers_are_bounded(search: Search) -> None:
    for port in range(2 * CALLERS_MAX):
        search.note_caller(Address(f"10.0.0.2:{port}"), 0.0)

    assert CALLERS_MAX == len(search.begin_round([]))
