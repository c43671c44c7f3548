"""The paused siblings that a dump records as replaced."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from cache.cluster.dumps.siblings import PausedSiblings
from cache.cluster.ids import Address, MemberId
from cache.cluster.partitions.table import Table, TableVersion

PAUSED = Address("127.0.0.1:7001")


@pytest.mark.parametrize(("version", "expected"), [(4, {PAUSED: 4}), (5, {}), (6, {})])
def test_only_a_later_table_replaces_a_sibling(version: int, expected: dict[str, int]) -> None:
    """A sibling with an equal or later table may have served without this member."""
    # Any: each service has only the attributes that are read.
    finder: Any = SimpleNamespace(is_only_host=True, running=lambda: {PAUSED: version})
    membership: Any = SimpleNamespace(members=list, local=lambda: SimpleNamespace(holds_data=False))
    partitions: Any = SimpleNamespace(table=Table(TableVersion(5, MemberId("me")), (), (), {}))

    assert expected == PausedSiblings(finder, membership, partitions).replaced()
