"""The paused siblings that a leaving worker marks as replaced."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any, Final

from cache.cluster.dumps.siblings import PausedSiblings
from cache.cluster.ids import Address, MemberId
from cache.cluster.partitions.table import Table, TableVersion

PAUSED: Final = Address("127.0.0.1:7001")


def is_marked(version: int, *, last_loss: float = 0, is_listed: bool = False) -> bool:
    """Return whether a worker with the table 5 marks an absent sibling that has used the table `version`."""
    marked: dict[Address, int] = {}
    addresses = {MemberId("paused"): PAUSED} if is_listed else {}
    # Any: each service has only the attributes that are read.
    finder: Any = SimpleNamespace(
        is_only_host=True, running=lambda: {PAUSED: version}, mark_replaced=marked.update
    )
    membership: Any = SimpleNamespace(members=list, local=lambda: SimpleNamespace(holds_data=False))
    table = Table(TableVersion(5, MemberId("me")), (), (), addresses)
    partitions: Any = SimpleNamespace(table=table)

    PausedSiblings(finder, membership, partitions).mark_replaced(last_loss)

    return marked == {PAUSED: version}


def test_a_sibling_with_an_equal_or_later_table_is_not_replaced() -> None:
    assert [True, False, False] == [is_marked(version) for version in (4, 5, 6)]


def test_a_sibling_that_may_have_a_lost_partition_is_not_replaced() -> None:
    assert [True, False, False] == [is_marked(3, last_loss=loss) for loss in (3, 4, math.inf)]


def test_a_sibling_that_the_table_still_lists_is_not_replaced() -> None:
    assert not is_marked(4, is_listed=True)


def test_a_sibling_without_a_table_has_no_entries() -> None:
    assert is_marked(0, last_loss=math.inf)
