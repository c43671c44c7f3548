"""A new owner compares a dropped holder only while that holder is a member and was dropped recently."""

from __future__ import annotations

from dataclasses import replace

from cache.cluster.ids import Address, MemberId
from cache.cluster.placement.table import Row, empty_table
from cache.cluster.replication.former_holders import FORMER_SECONDS, FormerHolders
from cache.cluster.replication.settling import Settling

OWNER, BACKUP, FORMER = MemberId("owner"), MemberId("backup"), MemberId("former")


def test_a_dropped_holder_is_forgotten_in_time() -> None:
    """It would otherwise delay every later promotion during which it does not respond."""
    addresses = dict.fromkeys((OWNER, BACKUP, FORMER), Address("127.0.0.1:1"))
    old = replace(empty_table(1), rows=(Row(1, (OWNER, FORMER), ()),), addresses=addresses)
    new = replace(old, rows=(Row(1, (OWNER, BACKUP), ()),))
    former = FormerHolders()

    former.follow(old, new, 0.0)

    assert [FORMER] == former.of(0, new, FORMER_SECONDS / 2)
    assert [] == former.of(0, new, FORMER_SECONDS)


def test_a_former_holder_is_awaited_until_it_is_no_member() -> None:
    settling = Settling([BACKUP, FORMER])

    assert [] == settling.gone([OWNER, BACKUP, FORMER])
    assert [FORMER] == settling.gone([OWNER, BACKUP])
