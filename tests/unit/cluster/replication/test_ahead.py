"""The members that the owner of a new epoch compares. Each letter is a member, and the owner is `a`."""

from __future__ import annotations

import pytest

from cache.cluster.ids import Address, MemberId
from cache.cluster.placement.table import Row, Table, TableVersion, epoch_of
from cache.cluster.replication.ahead import may_be_incomplete, members_ahead
from cache.cluster.replication.ownership import Ownership
from cache.cluster.replication.replica import PartitionReplica


def table(version: int, holders: str, *, members: str = "abcfj", lost: int = 0) -> Table:
    """Return a table of one partition. `holders` has its replicas and, after a plus, its joining members."""
    replicas, _, joining = holders.partition("+")
    table_id = TableVersion(version, MemberId("c"))
    row = Row(
        epoch_of(table_id), tuple(map(MemberId, replicas)), tuple(map(MemberId, joining)), lost
    )
    return Table(table_id, (), (row,), {MemberId(one): Address(f"{one}:1") for one in members})


def owning(new: Table) -> Ownership:
    return Ownership(0, new.rows[0], PartitionReplica(tombstone_lifetime=60.0))


def ahead(ownership: Ownership, old: Table, new: Table, *, has_lower_quorum: bool = False) -> str:
    """Return the members ahead, where `f` was recently dropped from the partition."""
    former = [MemberId("f")]
    return "".join(
        members_ahead(ownership, old, new, former=former, has_lower_quorum=has_lower_quorum)
    )


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        pytest.param(table(1, "ba"), table(2, "ab+j"), "b", id="handover"),
        pytest.param(table(1, "ba+j"), table(2, "ab+j"), "bj", id="known joining member"),
        pytest.param(table(1, "bac"), table(2, "ac+j", members="acfj"), "cf", id="death"),
        pytest.param(table(1, "ba"), table(3, "ab+j"), "bjf", id="missed table"),
        pytest.param(table(1, "ab"), table(2, "ab+j"), "b", id="rejected epoch"),
        pytest.param(table(1, "ab"), table(9, "a+bj"), "b", id="merge"),
        pytest.param(table(1, "ab+j"), table(9, "a+bjc"), "b", id="second merge"),
    ],
)
def test_the_members_ahead_follow_from_the_tables(old: Table, new: Table, expected: str) -> None:
    assert expected == ahead(owning(new), old, new)


def test_a_lower_quorum_adds_every_joining_member() -> None:
    old, new = table(1, "ba"), table(2, "ab+j")

    assert "bj" == ahead(owning(new), old, new, has_lower_quorum=True)


def test_an_epoch_that_interrupts_a_comparison_keeps_the_former_holders() -> None:
    old, new = table(1, "ab"), table(2, "ab")
    ownership = owning(old)
    ownership.unsettle([MemberId("f")])

    assert "bf" == ahead(ownership, old, new)


def test_an_incomplete_owner_compares_every_member() -> None:
    old, new = table(1, "b+a"), table(2, "a", members="acj", lost=2)
    ownership = owning(new)

    ownership.is_incomplete = may_be_incomplete(0, old, new)

    assert "cj" == ahead(ownership, old, new)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        pytest.param(table(1, "ab"), table(3, "a", lost=3), True, id="missed merge"),
        pytest.param(table(1, "b"), table(2, "a", lost=2), False, id="never joined"),
        pytest.param(table(1, "b+a"), table(2, "a"), False, id="filled"),
        pytest.param(table(1, "b+a"), table(2, "a", members="a", lost=2), False, id="alone"),
    ],
)
def test_only_a_lost_partition_can_have_an_incomplete_owner(
    old: Table, new: Table, expected: bool
) -> None:
    assert expected == may_be_incomplete(0, old, new)
