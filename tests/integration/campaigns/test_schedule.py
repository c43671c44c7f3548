"""Fault schedules as text, and what a seed draws."""

from __future__ import annotations

import pytest

from tests.support.simulations.campaign.maps.callers import WORKS
from tests.support.simulations.campaign.maps.schedule import KINDS, draw_maps
from tests.support.simulations.campaign.schedule import Fault, Schedule, parse


def test_a_drawn_schedule_survives_being_written_and_read() -> None:
    for schedule in map(draw_maps, range(100)):
        assert schedule == parse(str(schedule))


def test_every_kind_of_fault_and_of_work_is_drawn() -> None:
    schedules = [draw_maps(seed) for seed in range(100)]

    assert set(KINDS) == {fault.kind for one in schedules for fault in one.faults}
    assert set(WORKS) <= {name for one in schedules for name in one.config}


def test_a_schedule_without_some_faults_keeps_the_rest() -> None:
    faults = tuple(Fault(float(at), "join") for at in range(4))

    assert (faults[0], faults[3]) == Schedule(1, 3, {}, faults).without(1, 2).faults


@pytest.mark.parametrize("line", ["soon kill 1", "1.0 explode 1", "1.0 cut 0 1 for", "seed x"])
def test_a_line_that_is_not_understood_is_named(line: str) -> None:
    with pytest.raises(ValueError, match="not a line of a fault schedule"):
        parse(line)
