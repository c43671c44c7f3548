"""Failures of replicas that reach an owner in separate tables."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from cache.cluster.ids import Address, MemberId
from cache.cluster.maps.messages import Modification, Modify
from cache.cluster.placement.table import Row, Table, TableVersion
from cache.cluster.stores.lost_records import LostRecords
from cache.errors import ResultLostError

RETRY = Modify("sums", 0, b"key", 1, Modification.INCREMENT, b"", -1.0, 1, may_have_run=True)


def table_of(members: str) -> Table:
    """Return a table with one partition. Each letter names a replica. Those after + are joining."""
    replicas, _, joining = (tuple(map(MemberId, part)) for part in members.partition("+"))
    addresses = {one: Address(f"{one}:7000") for one in replicas + joining}
    return Table(TableVersion(1, replicas[0]), (), (Row(1, replicas, joining),), addresses)


@pytest.mark.parametrize(
    ("history", "may_be_lost"),
    [
        ("abc bc", False),
        ("abc c", True),
        ("abc ac c", True),
        ("abc bc c", True),
        ("ab a a+b b", True),
        ("ab a a+b ab b", False),
        ("abc ac a", False),
        ("abc ac acd cd", False),
    ],
)
def test_a_record_may_be_lost_if_the_owner_and_a_backup_fail_before_a_repair(
    history: str, *, may_be_lost: bool
) -> None:
    hooks: list[Callable[[Table, Table], None]] = []
    # Any: each object has only the attributes that are read.
    ownership: Any = SimpleNamespace(unheard=())
    replication: Any = SimpleNamespace(
        partitions=SimpleNamespace(has_left=lambda _: False),
        clock=SimpleNamespace(monotonic=lambda: 0.0),
        config=SimpleNamespace(write_quorum=None),
        on_table=hooks.append,
    )
    records = LostRecords(replication, {"sums"})
    for old, new in pairwise(map(table_of, history.split())):
        replication.partitions.table = new
        hooks[0](old, new)

    with pytest.raises(ResultLostError) if may_be_lost else nullcontext():
        records.check(RETRY, ownership)
