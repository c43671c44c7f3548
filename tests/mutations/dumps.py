"""Planted mutations of dumps, which the last members write and the next members load."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    always,
    condition,
    instead,
    never,
    skip,
)

RULES_TESTS: Final = "tests/unit/cluster/dumps/test_rules.py"


def _restart(name: str) -> str:
    return f"tests/integration/cluster/test_dumps.py::{name}"


DUMP_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation("dumps: members serve while others load", "may_open", never("any"), RULES_TESTS),
    Mutation(
        "dumps: one that the cluster outlived counts",
        "DeleteHistory.reach",
        always("lifetime"),
        RULES_TESTS,
    ),
    Mutation(
        "dumps: who joins during the load is a complete copy",
        "Node.start",
        skip("found"),
        _restart("test_workers_that_start_at_once_miss_nothing"),
    ),
    Mutation(
        "dumps: one that was read goes at once",
        "Dumps._keep",
        instead("append", "self._remove(path, dump.file)"),
        _restart("test_a_member_that_ends_before_it_serves_loses_nothing"),
    ),
    Mutation(
        "dumps: writes are acknowledged after theirs was written",
        "Dumps.write",
        skip("retire"),
        _restart("test_no_write_is_acknowledged_that_is_not_in_the_dump"),
    ),
    Mutation(
        "dumps: a member without data opens for all",
        "Dumps._others",
        condition("holds_data", "one.id != local"),
        _restart("test_hosts_wait_for_each_other_beside_a_member_without_data"),
    ),
)
