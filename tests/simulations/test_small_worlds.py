"""The judge of small worlds, and its schedules as text. The worlds run in `./task small-worlds`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from cache.cluster.loads.caller import UNRESPONSIVE_OWNER_TIMEOUT
from cache.testing.history import Operation, Outcome
from tests.simulations.small_worlds.operations import is_explained, shape_of
from tests.simulations.small_worlds.schedules import SETTINGS, every, parse, spread


def history(*calls: tuple[str, Any, Any]) -> list[Operation]:
    """Return calls one after the other, each with its argument and its answer."""
    return [
        Operation(name, "", argument, at, at + 0.5, Outcome.OK, result)
        for at, (name, argument, result) in enumerate(calls)
    ]


def test_an_increment_that_takes_effect_twice_is_not_explained() -> None:
    assert is_explained(history(("incr", 1, 1), ("get", None, 1)))
    assert not is_explained(history(("incr", 1, 1), ("get", None, 2)))


def test_a_loaded_value_may_get_lost_and_a_written_one_may_not() -> None:
    """A load is no write."""
    assert is_explained(history(("load", 5, 5), ("get", None, 5), ("get", None, None)))
    assert not is_explained(history(("add", 5, True), ("get", None, None)))
    assert not is_explained(history(("load", 5, 5), ("incr", 1, 6), ("get", None, None)))


def test_a_repeated_load_may_return_what_was_written_since() -> None:
    """Its first try stored a value, which another caller read and replaced."""
    load = Operation("load", "", 5, 0.0, 9.0, Outcome.OK, 6)

    assert is_explained([load, *history(("get", None, 5), ("replace", 6, True))])
    assert not is_explained([load, *history(("get", None, 7), ("replace", 6, True))])


def test_a_store_that_lacks_the_last_write_is_not_explained() -> None:
    assert not is_explained(history(("set", 5, True), ("stored", None, None)))


def test_a_shape_ignores_the_instants_and_keeps_their_order() -> None:
    write, read = history(("set", 5, True), ("get", None, None))

    assert shape_of([write, read]) == shape_of([write, replace(read, started_at=1.2, client=7)])
    assert shape_of([write, read]) != shape_of([write, replace(read, started_at=write.ended_at)])


@pytest.mark.parametrize(
    "change",
    [
        {"name": "add"},
        {"argument": 6},
        {"result": 6},
        {"outcome": Outcome.UNKNOWN},
        {"ended_at": UNRESPONSIVE_OWNER_TIMEOUT},
    ],
)
def test_a_shape_has_all_that_decides_a_verdict(change: dict[str, Any]) -> None:
    """Histories of one shape share one search."""
    load = Operation("load", "", 5, 0.0, UNRESPONSIVE_OWNER_TIMEOUT / 2, Outcome.OK, 5)

    assert shape_of([load]) != shape_of([replace(load, **change)])


def test_a_schedule_is_read_as_it_is_written() -> None:
    """A failure prints it, and `--replay` takes it."""
    for schedule in spread(every(), 50):
        pair = SETTINGS[schedule.setting].pairs[-1]

        assert (schedule, pair) == parse(f"{schedule}/{'+'.join(pair)}")


@pytest.mark.parametrize(
    "text", ["maps/kill", "nowhere/kill/1.0/0.0/present/set+set", "maps/kill/1.0/0.0/present/set+?"]
)
def test_what_is_no_schedule_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="maps"):
        parse(text)


def test_a_share_has_every_setting_and_fault() -> None:
    """Covers the share that `./task test-all` runs."""
    chosen = spread(every(), 400)

    assert {s.setting for s in every()} == {s.setting for s in chosen}
    assert {s.fault for s in every()} == {s.fault for s in chosen}
