"""No two sides of any split both grant locks, and no side goes on from a table that may be outdated."""

import itertools

import pytest

from cache.cluster.placement.messages import Report
from cache.cluster.placement.quorum import Refusal, Survey, judge
from cache.cluster.placement.table import NONCE_BITS, Seat, Table


def _seat(name, life=0):
    return Seat(f"{name}#{life}", name, f"{name}:1", is_kept=True)


def _table(names, version=5, **fields):
    fields = {"branch": 1 << NONCE_BITS, "ancestors": {1 << NONCE_BITS: version - 1}, **fields}
    return Table(version << NONCE_BITS, "a#0", tuple(map(_seat, names)), **fields)


def _report(name, table, life=0, *, is_effective=True, **fields):
    return Report(_seat(name, life), (9, "a#0"), table.id, table, 0.0, is_effective, **fields)


def _judge(*reports, waited=10.0, refusing=""):
    by_id = {one.seat.id: one for one in reports}
    return judge(Survey(reports=by_id, waited=waited, refusing={f"{name}:1" for name in refusing}))


def _locks(verdict):
    return not isinstance(verdict, Refusal) and verdict.base is not None and not verdict.rivals


@pytest.mark.parametrize("names", ["ab", "abc", "abcd", "abcde"])
def test_at_most_one_side_grants_locks_whoever_has_seen_which_death(names):
    """A member is on the left, on the right, or dead and seen by the left, the right, both or none."""
    table = _table(names)
    for fates in itertools.product(["left", "right", "l", "r", "lr", ""], repeat=len(names)):
        granting = 0
        for side in ("left", "right"):
            seen = [n for n, fate in zip(names, fates, strict=True) if fate in (side[0], "lr")]
            witnessed = tuple(f"{name}#0" for name in seen)
            own = [name for name, fate in zip(names, fates, strict=True) if fate == side]
            reports = [_report(name, table, witnessed=witnessed) for name in own]
            granting += bool(own) and _locks(_judge(*reports, refusing=seen))
        assert granting <= 1, fates


def test_a_table_that_may_not_have_taken_effect_needs_the_quorum_of_the_one_before():
    table = _table("abc", doubts=(_table("abcde").voters,))
    assert isinstance(_judge(*(_report(n, table, is_effective=False) for n in "ab")), Refusal)
    assert _locks(_judge(_report("a", table), _report("b", table, is_effective=False)))


def test_members_that_have_restarted_need_everybody():
    table = _table("abc")
    assert "waiting for c:1" in _judge(_report("a", table, 1), _report("b", table, 1)).reason
    assert _judge(*(_report(name, table, 1) for name in "abc")).base is table
    assert _judge(_report("a", table, 1), _report("b", table, 1), waited=31.0).base is None


def test_half_waits_out_a_short_silence():
    assert _judge(_report("a", _table("ab")), waited=0.0) == Refusal(None)


def test_a_table_of_an_overtaken_round_is_no_side_of_a_split():
    overtaken, taken = _table("abc", 6, ancestors={1 << NONCE_BITS: 4}), _table("ab", 5)
    verdict = _judge(
        _report("a", taken), _report("b", taken), _report("c", overtaken, is_effective=False)
    )
    assert (verdict.base, verdict.forks) == (taken, ())
