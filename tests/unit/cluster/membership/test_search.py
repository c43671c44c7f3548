"""When a starting node may form a cluster."""

from __future__ import annotations

import pytest

from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.messages import Looking
from cache.cluster.membership.search import (
    CALLERS_MAX,
    CONTACT_SECONDS,
    ClusterSearch,
    SearchStep,
)
from cache.errors import UnavailableError

PEER = Address("10.0.0.2:1")
TIMEOUT = 10.0
ERROR = UnavailableError("no response")


@pytest.fixture
def search() -> ClusterSearch:
    return ClusterSearch(MemberId("m"), Address("10.0.0.1:1"))


def run_round(
    search: ClusterSearch, peer: str, *, awaits_contact: bool = False, now: float = 0.0
) -> SearchStep:
    """`peer` is "refuses", "silent", or the rank of a searching peer."""
    response = ERROR if peer in ("refuses", "silent") else Looking(member=peer)
    responses = dict.fromkeys(search.begin_round([PEER]), response)
    refused = [PEER] if peer == "refuses" else []
    return search.end_round(
        responses, refused, awaits_contact=awaits_contact, now=now, overdue=now - TIMEOUT
    )


@pytest.mark.parametrize(
    ("peer", "first", "late"),
    [
        ("refuses", SearchStep.FORM_ALONE, SearchStep.FORM_ALONE),
        ("silent", SearchStep.REPEAT, SearchStep.TIME_OUT),
        ("z", SearchStep.REPEAT, SearchStep.FORM_FIRST),
        ("a", SearchStep.REPEAT, SearchStep.TIME_OUT),
        (" z", SearchStep.REPEAT, SearchStep.REPEAT),
    ],
)
def test_the_steps_of_two_rounds(
    search: ClusterSearch, peer: str, first: SearchStep, late: SearchStep
) -> None:
    assert (first, late) == (run_round(search, peer), run_round(search, peer, now=TIMEOUT))


@pytest.mark.parametrize("peer", ["refuses", "a", " z"])
def test_the_wait_for_a_contact_outlasts_the_timeout(search: ClusterSearch, peer: str) -> None:
    search.take_priority()

    assert SearchStep.AWAIT_CONTACT is run_round(search, peer, awaits_contact=True, now=TIMEOUT)


def test_a_contact_during_the_last_round_adds_a_round(search: ClusterSearch) -> None:
    search.begin_round([])
    search.note_caller(PEER, 0.0)

    assert SearchStep.REPEAT is search.end_round(
        {}, [], awaits_contact=False, now=TIMEOUT, overdue=0.0
    )
    assert [PEER] == search.begin_round([])


@pytest.mark.parametrize("peer", ["refuses", "silent"])
@pytest.mark.parametrize("first_contact", [0.0, TIMEOUT])
def test_a_caller_that_cannot_be_reached_fails_the_start(
    search: ClusterSearch, peer: str, first_contact: float
) -> None:
    search.note_caller(PEER, first_contact)
    assert SearchStep.REPEAT is run_round(search, peer, now=first_contact)

    search.note_caller(PEER, TIMEOUT + 1)

    assert SearchStep.FAIL is run_round(search, peer, now=TIMEOUT + 1)


@pytest.mark.parametrize(
    ("peer", "step"), [("refuses", SearchStep.FORM_ALONE), ("silent", SearchStep.TIME_OUT)]
)
def test_a_caller_that_has_stopped_only_delays_the_start(
    search: ClusterSearch, peer: str, step: SearchStep
) -> None:
    search.note_caller(PEER, TIMEOUT)

    steps = [run_round(search, peer, now=TIMEOUT + later) for later in (0, 1, CONTACT_SECONDS)]

    assert [SearchStep.REPEAT, SearchStep.REPEAT, step] == steps


def test_callers_are_bounded(search: ClusterSearch) -> None:
    for port in range(2 * CALLERS_MAX):
        search.note_caller(Address(f"10.0.0.2:{port}"), 0.0)

    assert CALLERS_MAX == len(search.begin_round([]))


def test_a_new_caller_replaces_one_that_has_stopped(search: ClusterSearch) -> None:
    for port in range(CALLERS_MAX):
        search.note_caller(Address(f"10.0.0.3:{port}"), 0.0)

    search.note_caller(PEER, CONTACT_SECONDS)

    targets = search.begin_round([])
    assert (CALLERS_MAX, PEER) == (len(targets), targets[-1])


def test_the_two_rounds_with_the_lowest_rank_must_be_consecutive(search: ClusterSearch) -> None:
    run_round(search, "z")
    search.begin_round([PEER])
    search.note_caller(PEER, 0.0)
    search.end_round({PEER: Looking(member="a")}, [], awaits_contact=False, now=0.0, overdue=-1.0)

    assert [SearchStep.REPEAT, SearchStep.FORM_FIRST] == [
        run_round(search, "z"),
        run_round(search, "z"),
    ]
