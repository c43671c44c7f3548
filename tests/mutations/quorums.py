"""Planted mutations of write quorums, wrong clocks and the removal of failed backups."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    always,
    drop,
    skip,
)

QUORUMS: Final = "tests/integration/cluster/test_quorum.py"
SENT: Final = "tests/unit/cluster/replication/test_sending.py"
AGREED_TESTS: Final = "tests/unit/cluster/test_agreed_time.py"

QUORUM_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "write quorums: a copy that was left out answers for a silent owner",
        "MapOwner._read",
        drop("backups_may_lag"),
        f"{QUORUMS}::test_a_copy_that_a_quorum_left_out_does_not_answer_for_a_silent_owner[simulated]",
    ),
    Mutation(
        "write quorums: whoever takes over serves at once",
        "ReplicationService._begin_epoch",
        skip("unsettle"),
        f"{QUORUMS}::test_what_a_quorum_acknowledged_is_on_a_copy_that_was_struck_since[simulated]",
    ),
    Mutation(
        "strikes: a copy is struck for having too much to do",
        "Sender._missed",
        always("OverloadedError"),
        f"{SENT}::test_a_holder_is_struck_for_its_own_failures_only",
    ),
    Mutation(
        "clocks: one that is wrong is gone by",
        "AgreedClock.follow",
        drop("wrong_by", at=(2, 2)),
        f"{AGREED_TESTS}::test_a_clock_that_is_wrong_is_not_gone_by",
    ),
)
