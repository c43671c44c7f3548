"""A table of the format `table-1` keeps its rows, and goes on only with all who may have served."""

import msgspec
import pytest

from cache.cluster.placement.messages import MemberReport
from cache.cluster.placement.quorum import Refusal, judge
from cache.cluster.placement.survey import Survey
from cache.cluster.placement.table import NONCE_BITS, Assignment, MemberEntry
from cache.upgrades.tables import read_table

FIRST, LAST = 1 << NONCE_BITS, 5 << NONCE_BITS


def _seat(name, absent_at=None):
    place = [f"{name}#0", name, f"{name}:1", 1, "host", None, 64, 2]
    return [*place, True, True, False, True, 1, absent_at, False, [["orders", True]], ["orders"]]


def _read(folder, *, effective=LAST, doubts=()):
    seats = [_seat("a"), _seat("b"), _seat("c"), _seat("d", 7.0)]
    rows = [
        [LAST, ["a#0", "b#0"], ["c#0"], FIRST, [], 0],
        [LAST, ["b#0"], [], FIRST, [["c#0", 2, False]], 0],
    ]
    table = [LAST, "a#0", seats, rows, LAST, {FIRST: 4}, doubts, []]
    (folder / "table-1").write_bytes(msgspec.msgpack.encode(("a", table)))
    return read_table(folder, effective=effective)


def _judge(table, names):
    seats = [MemberEntry(f"{name}#1", name, f"{name}:1") for name in names]
    return judge(
        Survey(reports={one.id: MemberReport(one, (9, ""), table.id, table, 0.0) for one in seats})
    )


def test_members_and_rows_stay_and_an_unhealed_partition_begins_empty(tmp_path):
    store, table = _read(tmp_path)

    assert (store, table.id, table.cluster) == ("a", LAST, FIRST)
    assert table.assignments == (Assignment(LAST, ("a#0", "b#0"), ("c#0",), FIRST), Assignment())
    assert table.member_entries[3] == MemberEntry(
        *("d#0", "d", "d:1", 1, "host", None, 64, 2, True, False, 1, 7.0),
        stores=(("orders", True),),
        backed=("orders",),
        strays=(("resp:", 0),),
    )


@pytest.mark.parametrize(("effective", "needed"), [(LAST, "abc"), (FIRST, "abcd")])
def test_the_first_round_needs_every_member_that_may_have_gone_on_alone(
    tmp_path, effective, needed
):
    _, table = _read(tmp_path, effective=effective, doubts=[[_seat(name) for name in "abcd"]])

    assert isinstance(_judge(table, needed[:-1]), Refusal)
    assert _judge(table, needed).base is table
