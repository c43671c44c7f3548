"""Planted mutations of write quorums, wrong clocks and the removal of failed backups."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    always,
    assign,
    drop,
)

QUORUMS: Final = "tests/integration/cluster/test_quorum.py"
SENT: Final = "tests/unit/cluster/replication/test_sending.py"
AGREED_TESTS: Final = "tests/unit/cluster/test_agreed_time.py"

QUORUM_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "write quorums: a copy that was left out answers for a silent owner",
        "MapOwner._read",
        drop("backups_read"),
        QUORUMS,
    ),
    Mutation(
        "write quorums: whoever takes over serves at once",
        "ReplicationService._take_over",
        assign("settled", "True"),
        QUORUMS,
    ),
    Mutation(
        "strikes: a copy is struck for having too much to do",
        "Sender._missed",
        always("OverloadedError"),
        SENT,
    ),
    Mutation(
        "clocks: one that is wrong is gone by",
        "AgreedClock.follow",
        drop("wrong_by", at=(2, 2)),
        AGREED_TESTS,
    ),
)
