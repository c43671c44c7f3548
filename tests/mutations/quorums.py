"""Planted mutations of write quorums, wrong clocks and the removal of failed backups."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    after,
    always,
    assign,
    drop,
    never,
    returns,
)

QUORUMS: Final = "tests/integration/cluster/test_quorum.py"
OWNERSHIP_TESTS: Final = "tests/unit/cluster/replication/test_ownership.py"
SENT: Final = "tests/unit/cluster/replication/test_sending.py"
AGREED_TESTS: Final = "tests/unit/cluster/test_agreed_time.py"
CLOCKS: Final = "tests/integration/cluster/test_clocks.py"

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
        "write quorums: whoever takes over asks no copy that was struck",
        "Repair._settle",
        assign("unasked fromkeys", "dict.fromkeys(ownership.row.replicas[1:])"),
        QUORUMS,
    ),
    Mutation(
        "write quorums: a copy that cannot be asked holds a partition up for ever",
        "Repair._ask",
        never("monotonic"),
        QUORUMS,
    ),
    Mutation(
        "write quorums: whoever takes over fills new copies before it serves",
        "Repair._learn",
        after("found compare", "for one in found:\n    await self._synchronize(one, address)"),
        QUORUMS,
    ),
    Mutation(
        "write quorums: a copy that is being made counts",
        "PendingWrite.confirm",
        drop("ownership"),
        OWNERSHIP_TESTS,
    ),
    Mutation(
        "write quorums: a write that nobody is left to confirm waits for ever",
        "PendingWrite.settle",
        never("waiting", at=(2, 2)),
        OWNERSHIP_TESTS,
    ),
    Mutation(
        "strikes: a copy is struck for refusing what is malformed",
        "Sender._missed",
        drop("isinstance"),
        SENT,
    ),
    Mutation(
        "strikes: a copy is struck for having too much to do",
        "Sender._missed",
        always("OverloadedError"),
        SENT,
    ),
    Mutation(
        "clocks: versions follow the wall clock of the machine",
        "AgreedClock.wall",
        returns("self._own.wall()"),
        AGREED_TESTS,
    ),
    Mutation(
        "clocks: one that is wrong is gone by",
        "AgreedClock.follow",
        drop("wrong_by", at=(2, 2)),
        AGREED_TESTS,
    ),
    Mutation(
        "clocks: the coordinator's is always right",
        "Readings.agreed",
        never("agreeing"),
        AGREED_TESTS,
    ),
    Mutation(
        "clocks: whoever is left alone goes by its own",
        "Timekeeping._keep_time",
        always("has_had_company"),
        CLOCKS,
    ),
)
