"""Members use one agreed time, even if one member's wall clock is wrong."""

from __future__ import annotations

import pytest

from cache.clock import FrozenClock
from cache.cluster.agreed_time import DAY, TOLERANCE, AgreedClock, Readings, distance
from cache.cluster.ids import MemberId

A, B, C, D = (MemberId(f"{name}#1") for name in "abcd")
START = 1_000_000.0


class Machine(FrozenClock):
    """A machine whose wall clock can be set."""

    def __init__(self) -> None:
        super().__init__(START)

    def jump(self, seconds: float) -> None:
        """Set the wall clock."""
        self._wall += seconds


def readings(**ahead: float) -> Readings:
    """Return what the members a, b … said of their clocks."""
    found = Readings()
    for name, seconds in ahead.items():
        found.note(MemberId(f"{name}#1"), seconds)
    return found


def apart(*members: MemberId) -> dict[MemberId, str]:
    """Return a separate host for each member."""
    return {member: member for member in members}


@pytest.mark.parametrize("jump", [2 * DAY, -10 * DAY])
def test_a_wall_clock_that_jumps_does_not_change_the_time(jump: float) -> None:
    """Versions go on where they were until clocks are compared."""
    machine = Machine()
    clock = AgreedClock(machine)

    machine.jump(jump)
    machine.advance(5.0)

    assert START + 5.0 == clock.wall()
    assert jump == clock.ahead_of(clock.wall())


def test_a_clock_that_is_right_is_gone_by() -> None:
    """The agreed clock follows small corrections, such as those of NTP."""
    machine = Machine()
    clock = AgreedClock(machine)
    machine.jump(TOLERANCE)

    assert 0.0 == clock.follow(TOLERANCE)
    assert START + TOLERANCE == clock.wall()


def test_a_clock_that_is_wrong_is_not_gone_by() -> None:
    """Its member has the time of the others at once, and keeps it."""
    machine = Machine()
    machine.jump(2 * DAY)
    clock = AgreedClock(machine)

    assert 2 * DAY == clock.follow(2 * DAY)
    machine.advance(5.0)

    assert START + 5.0 == clock.wall()


def test_nobody_is_wrong_by_less_than_an_answer_took() -> None:
    """A slow link is no reason to blame a clock."""
    clock = AgreedClock(Machine())

    assert 0.0 == clock.follow(TOLERANCE + 2.0, uncertainty=2.0)


@pytest.mark.parametrize(
    ("found", "agreed", "wrong"),
    [
        (readings(a=0.0, b=0.0, c=2 * DAY), 0.0, {C: 2 * DAY}),
        (readings(a=0.0, b=2 * DAY, c=2 * DAY), 2 * DAY, {A: -2 * DAY}),
        (readings(a=-DAY, b=0.0, c=0.0), 0.0, {A: -DAY}),
        (readings(a=0.0, b=2 * DAY), 0.0, {B: 2 * DAY}),
        (readings(a=2 * DAY, b=0.0), 0.0, {A: 2 * DAY}),
        (readings(a=DAY, b=2 * DAY, c=3 * DAY), 0.0, {A: DAY, B: 2 * DAY, C: 3 * DAY}),
        (readings(a=0.4, b=0.5, c=0.6), 0.5, {}),
        (readings(a=2 * DAY), 2 * DAY, {}),
    ],
    ids=["one", "most", "the first", "one of two", "the first of two", "all", "none", "alone"],
)
def test_the_time_is_that_of_most_clocks(
    found: Readings, agreed: float, wrong: dict[str, float]
) -> None:
    """Where there is no majority it stays as it was."""
    assert agreed == found.agreed(apart(*found._ahead), 0.0)
    assert wrong == found.wrong(agreed)


@pytest.mark.parametrize(
    ("hosts", "agreed"),
    [("xyzzz", 0.0), ("xxzzz", 7.0), ("zzzzz", DAY)],
    ids=["three hosts", "two hosts", "one host"],
)
def test_the_members_of_a_host_share_one_vote(hosts: str, agreed: float) -> None:
    """Otherwise one wrong clock outvotes the other hosts as soon as enough processes read it."""
    found = readings(a=0.0, b=0.0, c=DAY, d=DAY, e=DAY)

    assert agreed == found.agreed(dict(zip(found._ahead, hosts, strict=True)), 7.0)


def test_clocks_that_were_not_compared_decide_nothing() -> None:
    """A new coordinator has heard of nobody yet, and is no majority by itself."""
    found = readings(a=2 * DAY)

    assert 7.0 == found.agreed(apart(A, B, C), 7.0)


def test_a_member_that_leaves_keeps_the_time() -> None:
    """It is not among the living any more, and nobody else may be."""
    assert 7.0 == readings(a=DAY).agreed({}, 7.0)


def test_clocks_of_members_that_are_gone_do_not_count() -> None:
    """Only those that live are asked, and told of."""
    found = readings(a=0.0, b=DAY, c=DAY)

    assert 0.0 == found.agreed(apart(A, B), 0.0)
    assert {B: DAY} == found.wrong(0.0)


def test_distances_are_told_in_words() -> None:
    """In a unit that can be grasped."""
    assert "2.0 days ahead of" == distance(2 * DAY)
    assert "90 seconds behind" == distance(-90.0)
