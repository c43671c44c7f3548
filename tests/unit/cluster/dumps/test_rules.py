"""Rules that decide which dumps are valid."""

from __future__ import annotations

import math

import pytest

from cache.cluster.dumps.rules import (
    AgreedTime,
    DeleteHistory,
    Runs,
    Span,
    Stop,
    clock_error,
    history_at_start,
)

HOUR = 3600.0
LIFETIME = 600.0


def reach_at_start(found: list[tuple[float, float]]) -> float:
    return history_at_start(0.0, [Stop(*one) for one in found]).before


def test_a_cluster_that_began_with_nothing_forgot_nothing_until_deletes_expire() -> None:
    """Then it remembers those of the last `tombstone_lifetime`."""
    history = DeleteHistory(began_at=100.0, before=reach_at_start([]))

    assert math.inf == history.reach(100.0 + LIFETIME - 1, LIFETIME)
    assert LIFETIME == history.reach(100.0 + LIFETIME, LIFETIME)


def test_members_that_know_nothing_of_the_start_count_on_the_lifetime_of_deletes() -> None:
    """This is the state of a long-running cluster."""
    assert LIFETIME == DeleteHistory().reach(5.0, LIFETIME)


def test_after_a_long_stop_the_dumps_of_all_hosts_count() -> None:
    """The second host starts a minute after the first one, five hours after both stopped."""
    history = DeleteHistory(began_at=0.0, before=reach_at_start([(5 * HOUR, LIFETIME)]))

    assert 5 * HOUR + 60 + 2 <= history.reach(60.0, LIFETIME)


def test_a_dump_does_not_count_if_the_cluster_went_on_for_long() -> None:
    """A host was cut off and stopped five hours before the others: they deleted keys since."""
    latest, earlier = (10.0, LIFETIME), (5 * HOUR, LIFETIME)

    assert earlier[0] > reach_at_start([earlier, latest]) == 10.0 + LIFETIME


def test_what_a_short_run_leaves_behind_does_not_outdate_what_it_loaded() -> None:
    """A member loads a dump of yesterday and is stopped within seconds; both dumps count."""
    before = reach_at_start([(20 * HOUR, LIFETIME)])
    remembered = DeleteHistory(began_at=0.0, before=before).reach(5.0, LIFETIME)

    assert 20 * HOUR + 5 + 1 <= reach_at_start([(1.0, remembered), (20 * HOUR + 6, LIFETIME)])


def test_the_history_is_cut_when_short_runs_add_up_to_the_lifetime() -> None:
    """It still covers all of those runs, and the downtime between them."""
    earlier = Runs(seconds=2 * HOUR, lived=LIFETIME - 10, cut_timestamp=20, history_timestamp=10)
    history = DeleteHistory(began_at=0.0, before=9 * HOUR, downtime=HOUR, runs=earlier)

    longer = earlier._replace(seconds=3 * HOUR + 9, lived=LIFETIME - 1)
    assert (9 * HOUR + 9, longer) == history.to_pass_on(9.0, LIFETIME, 30)
    cut = Runs(cut_timestamp=30, history_timestamp=20)
    assert (3 * HOUR + 10, cut) == history.to_pass_on(10.0, LIFETIME, 30)


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([], None),
        ([1.0], 0.0),
        ([5.0], None),
        ([50.0, 50.0], 50.0),
        ([HOUR], None),
        ([HOUR, 5.0], 5.0),
        ([HOUR, HOUR], HOUR),
        ([-HOUR, -HOUR], -HOUR),
        ([HOUR, -HOUR], None),
        ([0.0, HOUR, HOUR], None),
    ],
)
def test_only_most_of_several_hosts_confirm_or_correct_a_clock(
    others: list[float], expected: float | None
) -> None:
    assert expected == clock_error(others)


def span_of(since: float, until: float, cut_at: float) -> Span:
    return Span(AgreedTime(since), AgreedTime(until), AgreedTime(cut_at))


def test_the_latest_stop_is_chosen_by_its_agreed_time_if_all_have_one() -> None:
    """A fast clock has made the latest dump seem old."""
    latest = Stop(2 * HOUR, span=span_of(900.0, 1000.0, 900.0))
    earlier = Stop(HOUR, span=span_of(0.0, 100.0, 0.0))

    assert latest.span == history_at_start(0.0, [earlier, latest]).span
    assert history_at_start(0.0, [earlier._replace(span=None), latest]).span is None


def test_a_lower_bound_does_not_show_that_a_stop_was_earlier() -> None:
    bounded = span_of(0.0, 100.0, 0.0)._replace(until=AgreedTime(100.0, is_exact=False))
    stops = [Stop(HOUR, span=bounded), Stop(2 * HOUR, span=span_of(900.0, 1000.0, 900.0))]

    assert bounded == history_at_start(0.0, stops).span


SPAN = span_of(0.0, 500.0, 100.0)
ESTIMATE = AgreedTime(510.0, is_exact=False)
LATE = AgreedTime(510.0 + LIFETIME, is_exact=False)
ALMOST_CUT = Runs(lived=LIFETIME - 10)


@pytest.mark.parametrize(
    ("now", "agreed", "expected"),
    [
        (9.0, 900.0, span_of(0.0, 900.0, 100.0)),
        (10.0, 900.0, span_of(100.0, 900.0, 900.0)),
        (10.0, None, Span(AgreedTime(100.0), ESTIMATE, ESTIMATE)),
        (LIFETIME, 900.0, None),
        (9.0, 499.0, None),
        (LIFETIME + 10, None, Span(ESTIMATE, LATE, LATE, is_needed=False)),
    ],
)
def test_a_span_is_cut_with_the_history_and_has_lower_bounds_without_a_majority(
    now: float, agreed: float | None, expected: Span | None
) -> None:
    history = DeleteHistory(0.0, runs=ALMOST_CUT, span=SPAN)

    assert expected == history.span_at(now, LIFETIME, agreed)


def test_a_cut_at_an_unknown_time_leaves_a_lower_bound_after_the_next_cut() -> None:
    bound = AgreedTime(700.0, is_exact=False)
    history = DeleteHistory(0.0, runs=ALMOST_CUT, span=SPAN._replace(cut_at=bound))

    assert Span(bound, AgreedTime(2000.0), AgreedTime(2000.0)) == history.span_at(
        10.0, LIFETIME, 2000.0
    )


@pytest.mark.parametrize(
    ("now", "agreed", "is_needed", "is_age_exact", "expected"),
    [
        (1.0, 0.0, True, True, SPAN.since),
        (1.0, 0.0, False, False, SPAN.since),
        (1.0, 0.0, False, True, None),
        (LIFETIME + 50, HOUR, True, True, None),
        (LIFETIME + 50, HOUR, True, False, AgreedTime(550.0, is_exact=False)),
        (LIFETIME + 50, LIFETIME + 7, True, False, AgreedTime(7.0, is_exact=False)),
    ],
)
def test_agreed_times_judge_a_dump_only_if_a_duration_is_uncertain(
    now: float, agreed: float, expected: AgreedTime | None, *, is_needed: bool, is_age_exact: bool
) -> None:
    history = DeleteHistory(0.0, span=SPAN._replace(is_needed=is_needed))

    assert expected == history.since(now, LIFETIME, agreed, is_age_exact=is_age_exact)
