"""Planted mutations of Raft groups on nodes: creation, sessions, queries and disks."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    condition,
    drop,
    instead,
)

FOUNDING_TESTS: Final = "tests/unit/cluster/raft/test_founding.py"


def _nodes(name: str) -> str:
    return f"tests/integration/consensus/test_consensus.py::{name}[simulated]"


HOST_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "founding: a member accepts a second group",
        "Witness.accept",
        drop("known"),
        f"{FOUNDING_TESTS}::test_a_member_that_heard_of_a_group_accepts_no_other",
    ),
    Mutation(
        "calls: a leader answers questions without asking a majority",
        "HostedGroup.query",
        instead("read", "replica.status()"),
        _nodes("test_a_deposed_leader_answers_no_question"),
    ),
    Mutation(
        "sessions: nobody is told that one may be over",
        "SessionKeeper._keep_alive",
        condition("check_session", "self._clock.monotonic() < self._ends_at(session)"),
        _nodes("test_a_member_that_is_cut_off_knows_when_its_session_may_be_over"),
    ),
    Mutation(
        "disks: a member with a damaged log does not start",
        "RaftHost.load",
        instead("discard", "raise"),
        "tests/integration/consensus/test_consensus.py::test_a_damaged_log_is_forgotten_and_fetched_anew",
    ),
)
