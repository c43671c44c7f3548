"""Planted mutations of stored Raft logs."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    instead,
)

STORED_TESTS: Final = "tests/unit/cluster/raft/test_stored.py"


NODE_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "stored log: acknowledged before it is durable",
        "StoredLogs._commit",
        instead("await future", "await asyncio.sleep(0.0001)"),
        f"{STORED_TESTS}::test_a_loss_of_power_keeps_what_was_acknowledged_and_whole_writes_only",
    ),
)
