"""The memory budget: each replica's share of a member's limit as partition tables change."""

from __future__ import annotations

import math
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cache.cluster.ids import MemberId
from cache.cluster.placement.table import Row, Table, TableVersion, empty_table
from cache.cluster.replication.budget import MemoryBudget
from cache.cluster.replication.entries import Entry
from cache.cluster.replication.replica import PartitionReplica
from cache.store.policies import MapPolicy, Policies

MEMBERS = [MemberId(f"n{number}#1") for number in range(3)]
PARTITIONS = 4
LIMIT = 1000

ROWS = st.builds(
    Row,
    st.integers(0, 2),
    st.lists(st.sampled_from(MEMBERS[:2]), unique=True).map(tuple),
    st.sampled_from([(), (MEMBERS[2],)]),
)


@pytest.mark.slow
@given(st.lists(st.dictionaries(st.integers(0, PARTITIONS - 1), ROWS), max_size=6))
def test_the_share_is_that_of_the_member_with_the_most_copies(
    changes: list[dict[int, Row]],
) -> None:
    """Only rows that changed are counted again; that gives what counting all of them would."""
    room, table = MemoryBudget(LIMIT), empty_table(PARTITIONS)

    for version, changed in enumerate(changes, 1):
        rows = tuple(changed.get(partition, row) for partition, row in enumerate(table.rows))
        before, table = table, Table(TableVersion(version, MEMBERS[0]), (), rows, {})
        room.follow(before, table)

        held = Counter(holder for row in table.rows for holder in row.holders)
        most = max(held.values(), default=1)
        assert (most, LIMIT / most) == (room.replicas_per_member, room.share)


def test_no_table_lowers_a_share_below_its_floor() -> None:
    rows = tuple(Row(1, (one,), ()) for one in MEMBERS[:2] * 2)
    even = Table(TableVersion(1, MEMBERS[0]), (), rows, {})
    uneven = Table(TableVersion(2, MEMBERS[0]), (), rows[:1] * 4, {})
    budget = MemoryBudget(LIMIT)
    budget.follow(empty_table(PARTITIONS), even)

    budget.set_share_floor()
    budget.follow(even, uneven)
    assert LIMIT / 2 == budget.share

    budget.remove_share_floor()
    assert LIMIT / 4 == budget.share


def test_without_a_limit_a_share_has_no_end() -> None:
    """Nothing is given up."""
    room = MemoryBudget(None)
    table = Table(TableVersion(1, MEMBERS[0]), (), (Row(1, (MEMBERS[0],), ()),), {})

    room.follow(empty_table(1), table)

    assert math.inf == room.share


@pytest.mark.parametrize(
    ("is_moving", "others", "kept"), [(False, 0, 9), (True, 0, 17), (False, 1, 1), (True, 1, 1)]
)
def test_a_small_pool_may_use_its_margin_while_its_owner_has_room(
    is_moving: bool, others: int, kept: int
) -> None:
    """Each share is one entry. Partition 0 has a pool of its own, and the rest have `others` entries."""
    owner, usual, rare = MEMBERS
    rows = (Row(1, (owner, rare), (usual,) * is_moving), *[Row(1, (owner, usual), ())] * 99)
    budget = MemoryBudget(None, Policies({"m": MapPolicy(max_entries=100)}))
    budget.follow(empty_table(100), Table(TableVersion(1, owner), (), rows, {}))
    replicas = [PartitionReplica(tombstone_lifetime=60.0, usage=budget.usage) for _ in rows]
    placed = [(number, replicas[number], row.holders) for number, row in enumerate(rows)]
    for replica in replicas[1:] * others:
        replica.apply("m", b"key", Entry(b"value", 1, 1, math.inf))

    for number in range(40):
        key = b"%d" % number
        replicas[0].apply("m", key, Entry(b"value", 2 + number, 1, math.inf))
        budget.evict(0, replicas[0], lambda: placed, names=["m"], written=[("m", key)])

    assert kept == replicas[0].entry_count
