"""A guard of two partitions waits for the folder of `GONE`, or for replicas from its dump."""

from __future__ import annotations

import pytest

from cache.cluster.dumps.counters import CounterGuard
from cache.cluster.dumps.messages import GuardState, Share, Stage, StartProgress
from cache.cluster.ids import MemberId
from cache.cluster.replication.entries import Guarded

ME, GONE, READER = map(MemberId, ("me", "gone", "reader"))


def begun() -> CounterGuard:
    guard = CounterGuard(Guarded())
    guard.note_folder(GONE, "theirs", bool)
    guard.expect([GONE], keeps_earlier=False)
    guard.begin([0, 1], [ME])
    return guard


@pytest.mark.parametrize(
    ("reader", "is_loading", "may_arrive", "expected"),
    [
        (GuardState(), False, True, {0, 1}),
        (GuardState(), True, False, set()),
        (GuardState(loaded=(0,)), False, True, {1}),
        (GuardState(loaded=(0,)), True, True, {0, 1}),
        (GuardState(loaded=(0,), spans_runs=True), False, True, {0, 1}),
        (GuardState(loaded=(0,), is_outdated=True), False, True, {0, 1}),
        (GuardState(searched=("new", "theirs")), False, True, set()),
        (GuardState(searched=("new",)), False, True, {0, 1}),
        (GuardState(searched=("theirs",), folders=("third",)), False, True, {0, 1}),
    ],
)
def test_a_guard_ends_for_a_replica_for_all_folders_or_in_time(
    reader: GuardState, expected: set[int], *, is_loading: bool, may_arrive: bool
) -> None:
    guard = begun()

    guard.merge(reader, is_starting=False)
    report = StartProgress(Stage.SERVING, is_loading, 0, 0, counters=reader)
    guard.advance({READER: report}, may_arrive=may_arrive)

    assert expected == guard.guarded.partitions


def test_a_loaded_replica_counts_unless_it_was_handed_over_or_is_lost() -> None:
    guard = begun()

    guard.note_loaded([Share([0, 1]), Share([2], heir=GONE)], written_at=5.0, now=6.0)
    guard.note_lost([1])

    assert (0,) == guard.state("mine", has_unread_dump=False).loaded


@pytest.mark.parametrize(("times", "expected"), [([9.0, 11.0], True), ([10.0, 11.0], False)])
def test_one_outdated_dump_makes_all_loaded_replicas_doubtful(
    times: list[float], *, expected: bool
) -> None:
    guard = begun()
    guard.note_dump(GuardState(outdated_before=10.0), 11.0)

    for partition, written_at in enumerate(times):
        guard.note_loaded([Share([partition])], written_at, now=12.0)

    assert expected == guard.state("mine", has_unread_dump=False).is_outdated


@pytest.mark.parametrize(("served_at", "expected"), [(4.0, 0), (6.0, 77), (8.0, 0)])
def test_entries_are_outdated_if_a_member_has_served_before_they_were_loaded(
    served_at: float, expected: int
) -> None:
    guard = begun()
    guard.note_dump(GuardState(last_hlc=77), written_at=5.0)
    guard.note_loaded([], written_at=5.0, now=7.0)

    guard.merge(GuardState(outdated_before=served_at), is_starting=False)

    assert expected == guard.guarded.outdated_hlc


@pytest.mark.parametrize("timestamps", [(77, 66), (66, 77)])
def test_the_latest_entry_counts_if_two_dumps_have_the_same_time(
    timestamps: tuple[int, int],
) -> None:
    guard = begun()

    for until in timestamps:
        guard.note_dump(GuardState(last_hlc=until), written_at=5.0)
    guard.merge(GuardState(outdated_before=6.0), is_starting=False)

    assert 77 == guard.guarded.outdated_hlc


def test_one_replica_ends_a_guard_that_began_after_a_guard_of_two_runs_had_ended() -> None:
    guard = begun()
    guard.note_dump(GuardState(guarded=(0,)), written_at=5.0)
    guard.advance({}, may_arrive=False)
    guard.begin([0, 1], [ME])

    report = StartProgress(Stage.SERVING, False, 0, 0, counters=GuardState(loaded=(0,)))
    guard.advance({READER: report}, may_arrive=True)

    assert {1} == guard.guarded.partitions


def test_former_ids_outlast_a_long_run_only_while_the_guard_waits() -> None:
    guarding, idle = begun(), CounterGuard(Guarded())
    for guard in guarding, idle:
        guard.note_dump(GuardState(folder="second", searched=("first",)), 1.0)

    assert ("first", "second") == guarding.inherited_ids(is_long_run=True)
    assert ("first", "second") == idle.inherited_ids(is_long_run=False)
    assert () == idle.inherited_ids(is_long_run=True)
