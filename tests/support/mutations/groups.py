"""Planted mutations of Raft groups under faults to whole clusters."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import (
    condition,
    instead,
    returns,
)

CONSISTENT_LOAD: Final = "consistent campaign"

GIVING_UP: Final = "tests/integration/consensus/test_giving_up.py"

GROUP_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "groups: a lease never ends",
        "ReadRounds.has_lease",
        returns("True", "lease_duration"),
        "tests/unit/cluster/raft/test_transcripts.py::test_transcript[lease-and-drift]",
    ),
    Mutation(
        "groups: a command that is sent again is a new one",
        "GroupCaller._commit",
        instead("numbers finished_through", "numbers = session.number, session.begin(), 0"),
        CONSISTENT_LOAD,
        first=3,
    ),
    Mutation(
        "groups: a new log takes part under the name of the one that is no more",
        "RaftHost._on_envelope",
        instead(
            "group target",
            "named = replica_member(envelope.target) == self.directory.my_name\n"
            "group = next((one for one in self.groups.values() if named), None)",
        ),
        f"{GIVING_UP}::test_a_lost_group_is_given_up_and_an_empty_one_founded[simulated]",
    ),
    Mutation(
        "groups: a replica is not told that it has no vote any more",
        "Consensus._role_now",
        returns("RoleChanged(election.role, election.term, election.leader, True)"),
        "tests/unit/cluster/raft/test_consensus.py::test_a_replica_that_loses_its_vote_is_told",
    ),
    Mutation(
        "giving up: a majority that is only out of reach is given up",
        "GivingUp._lost_in_memory",
        condition("assume_dead", "True"),
        f"{GIVING_UP}::test_a_group_that_may_live_is_not_given_up[simulated]",
    ),
)
