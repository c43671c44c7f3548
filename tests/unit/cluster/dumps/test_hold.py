"""The state machine that decides how long a member rejects calls after a loss beside a dump."""

from __future__ import annotations

from typing import Final

import pytest
from msgspec.structs import replace

from cache.cluster.dumps.hold import CallHold
from cache.cluster.dumps.messages import UNSETTLED, Stage, StartProgress
from cache.cluster.dumps.patience import Patience
from cache.cluster.ids import MemberId

READER = MemberId("reader")
HOST_TIMEOUT, DEADLINE = 5.0, 25.0
PATIENCE: Final = Patience(HOST_TIMEOUT, DEADLINE, 600.0)
IDLE: Final = StartProgress(Stage.SERVING, False, 1.0, 0.0, settled_version=7)
PROGRESS: Final = {
    "idle": IDLE,
    "silent": None,
    "receiving": replace(IDLE, since_transfer=0.0),
    "loading": replace(IDLE, is_loading=True),
    "loaded": replace(IDLE, kept=("dump",)),
    "bringing": replace(IDLE, is_loading=True, dumps=("remote",)),
    "brought": replace(IDLE, loaded=("remote",)),
    "moving": replace(IDLE, kept=("dump",), settled_version=UNSETTLED),
    "behind": replace(IDLE, kept=("dump",), settled_version=6),
}


def holding() -> CallHold:
    hold = CallHold(PATIENCE)
    hold.begin(DEADLINE, [READER])
    hold.begin_round()
    return hold


def play(hold: CallHold, members: str, now: float = 0.0) -> bool:
    """End a round with one dump in the folder; return whether the hold continues."""
    pairs = (one.split("=") for one in members.split())
    hold.advance({MemberId(name): PROGRESS[word] for name, word in pairs}, now, dumps={"dump"})
    return hold.is_active


@pytest.mark.parametrize(
    "members",
    [
        "me=idle",
        "me=loading",
        "me=loaded other=loading",
        "me=loaded other=silent",
        "me=idle reader=moving",
        "me=idle reader=behind",
    ],
)
def test_a_hold_continues_until_its_deadline_while_entries_may_arrive(members: str) -> None:
    assert play(holding(), members, DEADLINE - 0.1)
    assert not play(holding(), members, DEADLINE)


@pytest.mark.parametrize(
    "members",
    ["me=loaded", "me=idle other=loaded", "me=idle other=moving", "me=idle reader=loaded"],
)
def test_a_hold_ends_once_the_owners_have_the_entries(members: str) -> None:
    """A member that has loaded the dump again has sent it to the owners, so no backup is awaited."""
    assert not play(holding(), members)


def test_responses_from_before_another_loss_do_not_end_a_hold() -> None:
    hold = holding()
    hold.begin(DEADLINE, [])
    assert play(hold, "me=loaded")

    hold.begin_round()

    assert not play(hold, "me=loaded")


def test_a_later_hold_does_not_wait_for_the_reader_of_an_earlier_one() -> None:
    hold = holding()
    play(hold, "me=loaded")
    hold.begin(DEADLINE, [])
    hold.begin_round()

    assert not play(hold, "me=idle reader=moving")


def test_only_a_hold_that_still_waits_reports_its_deadline() -> None:
    assert holding().advance({READER: IDLE}, DEADLINE, dumps={"dump"})
    assert not holding().advance({READER: IDLE}, DEADLINE, dumps=set())


def test_a_joiner_shares_the_deadline_and_the_reader_of_a_hold() -> None:
    hold = CallHold(PATIENCE)
    hold.follow(IDLE, 19.0)
    assert not hold.is_active

    hold.follow(
        replace(IDLE, hold_seconds=holding().seconds_left(20.0), lost_holders=(READER,)), 20.0
    )
    hold.follow(replace(IDLE, hold_seconds=DEADLINE), 21.0)
    hold.begin_round()

    assert play(hold, "me=idle reader=moving", DEADLINE - 0.1)
    assert not play(hold, "me=idle reader=moving", DEADLINE)


def test_a_dump_on_another_host_is_awaited_until_a_member_has_loaded_it() -> None:
    hold = holding()
    hold.expect(["remote"], 0.0)

    assert play(hold, "me=loaded other=idle")
    assert not play(hold, "me=loaded other=brought")


@pytest.mark.parametrize(("other", "deadline"), [("idle", HOST_TIMEOUT), ("loading", DEADLINE)])
def test_a_host_that_starts_no_member_is_awaited_more_briefly(other: str, deadline: float) -> None:
    hold = CallHold(PATIENCE)
    hold.follow(replace(IDLE, hold_seconds=DEADLINE, hold_dumps=("remote",)), 0.0)
    hold.begin_round()

    assert play(hold, f"me=loaded other={other}", deadline - 0.1)
    assert not play(hold, f"me=loaded other={other}", deadline)


@pytest.mark.parametrize("members", ["me=receiving other=loading", "me=receiving reader=moving"])
def test_a_hold_continues_while_the_entries_arrive(members: str) -> None:
    hold, last = holding(), DEADLINE + PATIENCE.extension_max

    assert play(hold, members, DEADLINE)
    assert play(hold, "me=idle other=silent", 2 * DEADLINE - 0.1)
    assert play(hold, members, last - 0.1)
    assert not play(hold, members, last)


def test_other_transfers_do_not_extend_the_wait_for_a_paused_reader() -> None:
    assert not play(holding(), "me=receiving", DEADLINE)


def test_the_wait_for_a_host_restarts_when_its_reader_is_gone() -> None:
    hold, killed_at = holding(), 2 * HOST_TIMEOUT
    hold.expect(["remote"], 0.0)
    assert play(hold, "me=loaded other=bringing", killed_at)

    assert play(hold, "me=loaded", killed_at + HOST_TIMEOUT - 0.1)
    assert not play(hold, "me=loaded", killed_at + HOST_TIMEOUT)


def test_a_load_that_precedes_the_latest_loss_does_not_end_the_wait_for_its_dump() -> None:
    hold = holding()
    hold.begin(DEADLINE, [READER])
    hold.expect(["remote"], 0.0)
    assert play(hold, "me=loaded other=brought")

    hold.begin_round()

    assert play(hold, "me=loaded")
