"""The state machine that decides when a starting member may serve."""

from __future__ import annotations

import math
from itertools import combinations_with_replacement
from typing import Final

import pytest
from msgspec.structs import replace

from cache.cluster.dumps.messages import UNSETTLED, GuardState, Share, Stage, StartProgress
from cache.cluster.dumps.patience import Patience
from cache.cluster.dumps.start import Phase, Start
from cache.cluster.ids import Address, MemberId

ME, OTHER, THIRD = map(MemberId, ("me", "other", "third"))
PAUSED = Address("127.0.0.1:7000")
VERSION, ABSENT, BUSY = 7, 5.0, 25.0
PATIENCE: Final = Patience(ABSENT, BUSY, 600.0)
EMPTY: Final = StartProgress(Stage.STARTING, False, math.inf, 0.0, settled_version=VERSION)


def loaded(name: str, *shares: Share) -> StartProgress:
    return replace(EMPTY, expects_dumps=True, dumps=(name,), shares=shares)


OUTDATED: Final = GuardState(folders=("mine", "theirs"), is_outdated=True, searched=("mine",))
MEMBERS: Final = {
    "empty": EMPTY,
    "note": loaded("n"),
    "half": loaded("a", Share([0])),
    "rest": loaded("b", Share([1])),
    "all": loaded("c", Share([0, 1])),
    "backup": loaded("d", Share([0, 1], dumps=["a"])),
    "handed": loaded("e", Share([0]), Share([1], heir=OTHER)),
    "outdated": replace(loaded("f", Share([0, 1])), counters=OUTDATED),
    "searched": replace(EMPTY, counters=GuardState(searched=("theirs",))),
    "moving": replace(EMPTY, settled_version=UNSETTLED),
    "ahead": replace(EMPTY, settled_version=VERSION + 1),
    "loading": replace(EMPTY, is_loading=True),
    "serving": replace(EMPTY, stage=Stage.SERVING),
    "migrating": replace(EMPTY, stage=Stage.MIGRATING),
    "dumping": replace(EMPTY, stage=Stage.DUMPING),
}


def begin(*known: MemberId) -> Start:
    return Start(
        ME,
        known=known,
        partition_count=2,
        absent_deadline=ABSENT,
        busy_deadline=BUSY,
        patience=PATIENCE,
    )


def play(start: Start, members: str, now: float = 0.0, *, has_unfound_dump: bool = False) -> Phase:
    """Run one round. The first word describes the starting member, and the others respond or are silent."""
    mine, *words = members.split()
    others = dict(zip((OTHER, THIRD), words, strict=False))
    for member, word in others.items():
        if word != "silent":
            start.receive(member, MEMBERS[word], version=VERSION)
    return start.advance(MEMBERS[mine], now, others=others, has_unfound_dump=has_unfound_dump)


ROUNDS: Final = {
    Phase.LOADING: "loading, empty loading, empty serving loading, empty silent, all silent,"
    " empty migrating silent",
    Phase.AWAITING_HOST: "note, half empty, empty half, backup rest, handed, handed dumping, empty dumping,"
    " empty migrating dumping, outdated empty",
    Phase.MERGING: "all moving, all ahead",
    Phase.COMPLETE: "empty, empty moving, all, half rest, note all, backup half, handed empty, half serving,"
    " note migrating, empty serving silent, all moving serving, outdated searched",
}


@pytest.mark.parametrize(
    ("members", "phase"), [(one, phase) for phase in ROUNDS for one in ROUNDS[phase].split(", ")]
)
def test_a_round_ends_in_the_first_phase_that_applies(members: str, phase: Phase) -> None:
    assert phase is play(begin(OTHER, THIRD), members)


@pytest.mark.parametrize(
    ("members", "phase"),
    [
        ("empty empty", Phase.AWAITING_HOST),
        ("empty serving", Phase.COMPLETE),
        ("empty all", Phase.COMPLETE),
    ],
)
def test_an_absent_peer_is_awaited_only_while_nobody_has_entries(
    members: str, phase: Phase
) -> None:
    start = begin(OTHER)
    start.absent_peers = [PAUSED]

    assert phase is play(start, members)


@pytest.mark.parametrize("mine", ["empty", "note", "half", "all", "backup", "loading"])
def test_every_round_of_three_members_is_safe_and_ends(mine: str) -> None:
    """The order of the responses has no effect, and only work that may be under way extends the wait."""
    for first, second in combinations_with_replacement([*MEMBERS, "silent"], 2):
        words, members = {mine, first, second}, f"{mine} {first} {second}"
        early, late, last = (play(begin(OTHER, THIRD), members, now) for now in (0, ABSENT, BUSY))

        assert "handed" in words or early is play(begin(OTHER, THIRD), f"{mine} {second} {first}")
        may_load = "loading" in words or ("silent" in words and "serving" not in words)
        assert may_load == (early is Phase.LOADING)
        assert late is (Phase.INCOMPLETE if early.name.startswith("AWAITING") else early)
        assert last is (early if early is Phase.COMPLETE else Phase.INCOMPLETE)
        if early is Phase.COMPLETE and "serving" not in words:
            assert "silent" not in words
            assert "dumping" not in words or words & {"all", "half", "handed"}


def test_a_dump_is_awaited_after_its_writer_has_gone() -> None:
    start = begin(OTHER)
    play(start, "empty dumping")

    assert Phase.AWAITING_HOST is play(start, "empty migrating")
    assert Phase.AWAITING_HOST is play(start, "empty")
    assert Phase.COMPLETE is play(start, "empty all")


@pytest.mark.parametrize(
    ("last_loss", "phase"),
    [(45, Phase.COMPLETE), (46, Phase.AWAITING_HOST), (math.inf, Phase.AWAITING_HOST)],
)
def test_a_dump_is_awaited_if_its_writer_left_after_the_other_leavers_responded(
    last_loss: float, phase: Phase
) -> None:
    """The writer has never responded. A loss before the leave has nothing to do with a dump."""
    start = begin(OTHER, THIRD)
    start.receive(OTHER, replace(MEMBERS["migrating"], version_at_leave=45), version=VERSION)

    assert phase is start.advance(
        EMPTY, 0.0, others=[OTHER], has_unfound_dump=False, last_loss=last_loss
    )


@pytest.mark.parametrize("loaded", ["empty", "all"])
def test_a_process_that_has_locked_the_dumps_is_awaited(loaded: str) -> None:
    assert Phase.AWAITING_MEMBER is play(begin(), loaded, has_unfound_dump=True)


def test_a_member_that_may_serve_another_cluster_is_awaited() -> None:
    """Its table differs."""
    start = begin(OTHER)
    play(start, "note empty")

    start.receive(OTHER, MEMBERS["serving"], version=VERSION + 1)
    phase = start.advance(EMPTY, 0.0, others=[OTHER], has_unfound_dump=False)

    assert not start.is_ordinary_join
    assert phase is not Phase.COMPLETE


@pytest.mark.parametrize("leaver", ["migrating", "dumping"])
def test_a_successor_that_serves_first_does_not_delay_the_others(leaver: str) -> None:
    """Its table stays unsettled for the whole migration, while this member already owns partitions."""
    start = begin(OTHER)

    start.receive(OTHER, MEMBERS[leaver], version=VERSION)
    start.receive(THIRD, replace(MEMBERS["serving"], settled_version=UNSETTLED), version=VERSION)
    phase = start.advance(EMPTY, 0.0, others=[OTHER, THIRD], has_unfound_dump=False)

    assert (Phase.COMPLETE if leaver == "migrating" else Phase.LOADING) is phase


def play_with_transfer(start: Start, other: str, now: float) -> Phase:
    """Run a round in which this member has all partitions, and has just received entries."""
    start.receive(OTHER, MEMBERS[other], version=VERSION)
    mine = replace(MEMBERS["all"], since_transfer=0.0)
    return start.advance(mine, now, others=[OTHER], has_unfound_dump=False)


@pytest.mark.parametrize(
    ("other", "phase"), [("loading", Phase.LOADING), ("moving", Phase.MERGING)]
)
def test_the_timeout_counts_from_the_last_transfer(other: str, phase: Phase) -> None:
    start = begin(OTHER)

    assert phase is play_with_transfer(start, other, BUSY)
    assert phase is play(start, f"all {other}", 2 * BUSY - 0.1)
    assert Phase.INCOMPLETE is play(start, f"all {other}", 2 * BUSY)


def test_endless_transfers_do_not_prevent_a_start() -> None:
    start, last = begin(OTHER), BUSY + PATIENCE.extension_max

    assert Phase.LOADING is play_with_transfer(start, "loading", last - 0.1)
    assert Phase.INCOMPLETE is play_with_transfer(start, "loading", last)


def test_transfers_do_not_extend_the_join_of_a_cluster_that_serves() -> None:
    start = begin(OTHER, THIRD)
    start.receive(THIRD, MEMBERS["serving"], version=VERSION)

    assert Phase.INCOMPLETE is play_with_transfer(start, "loading", BUSY)


def test_the_wait_for_a_host_restarts_when_its_reader_is_gone() -> None:
    start = begin(OTHER, THIRD)
    assert Phase.LOADING is play(start, "half rest loading", BUSY - 1)

    assert Phase.AWAITING_HOST is play(start, "half", BUSY)
    assert Phase.AWAITING_HOST is play(start, "half", BUSY + ABSENT - 0.1)
    assert Phase.INCOMPLETE is play(start, "half", BUSY + ABSENT)


def test_a_host_without_a_dump_waits_when_the_only_reader_is_gone() -> None:
    start = begin(OTHER)
    assert Phase.AWAITING_HOST is play(start, "empty half")

    assert Phase.AWAITING_HOST is play(start, "empty", 1.0)
    assert Phase.INCOMPLETE is play(start, "empty", 1.0 + ABSENT)


@pytest.mark.parametrize(
    ("first_round", "phase"),
    [
        ("loading empty", Phase.LOADING),
        ("loading silent", Phase.LOADING),
        ("loading", Phase.COMPLETE),
    ],
)
def test_a_known_member_is_another_side_only_while_others_may_be_starting(
    first_round: str, phase: Phase
) -> None:
    start = begin(OTHER, THIRD)
    play(start, first_round)
    merging = replace(MEMBERS["serving"], may_await_merge=True, settled_version=UNSETTLED)

    start.receive(THIRD, merging, version=VERSION)

    assert phase is start.advance(EMPTY, 0.0, others=[THIRD], has_unfound_dump=False)


@pytest.mark.parametrize(
    ("members", "lacks"),
    [
        ("note", True),
        ("half empty", True),
        ("handed", True),
        ("note migrating dumping", True),
        ("half rest", False),
        ("backup", False),
        ("handed empty", False),
        ("note migrating", False),
    ],
)
def test_a_start_lacks_the_partitions_of_which_no_member_has_a_replica(
    members: str, *, lacks: bool
) -> None:
    start = begin(OTHER)

    play(start, members)

    assert lacks == bool(start.missing_partitions)
