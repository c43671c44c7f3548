"""A difference rebuilds its table, and its size does not follow that of the cluster."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.scale import tables
from cache.cluster.placement.differences import TableDifference, applied, difference
from cache.cluster.placement.table import Assignment, MemberEntry, Table, TableVoter

NAMES = st.sampled_from("abcdef")
VOTERS = st.lists(st.builds(TableVoter, st.tuples(NAMES), NAMES), max_size=6).map(tuple)
ENTRIES = st.lists(st.builds(MemberEntry, NAMES, st.just("s"), st.just("h:1")), max_size=6)
ASSIGNMENTS = st.builds(Assignment, st.integers(1, 3), st.tuples(NAMES))
TABLES = st.builds(
    Table,
    id=st.integers(1, 3),
    member_entries=ENTRIES.map(tuple),
    assignments=st.tuples(*[ASSIGNMENTS] * 5),
    voters=VOTERS,
    previous=st.lists(VOTERS, max_size=2).map(tuple),
)


@given(st.just(Table()) | TABLES, TABLES)
def test_a_difference_that_has_travelled_rebuilds_its_table(base, table):
    sent = msgspec.msgpack.encode(difference(base, table))
    assert applied(base, msgspec.msgpack.decode(sent, type=TableDifference)) == table


def test_a_join_or_a_crash_costs_each_of_500_members_a_few_kilobytes():
    figures = dict(tables(500))
    for event in ("a join", "a crash"):
        megabytes = float(figures[f"{event}: the differences for all members"].removesuffix(" MB"))
        assert megabytes * 1e6 / 500 < 5000
