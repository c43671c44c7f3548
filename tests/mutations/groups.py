"""Mutations of groups on nodes that random faults to whole clusters have to notice."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    assign,
    condition,
    drop,
    instead,
    returns,
    skip,
    swap,
)

CONSISTENT_LOAD: Final = "consistent campaign"

GIVING_UP: Final = "tests/integration/consensus/test_giving_up.py"
FOUNDING_TESTS: Final = "tests/unit/cluster/raft/test_founding.py"
MANY: Final = "tests/integration/consensus/test_many_groups.py"

GROUP_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "groups: a leader answers without asking a majority",
        "GroupReplica.query",
        instead("read", "replica.status()"),
        CONSISTENT_LOAD,
        first=4,
    ),
    Mutation(
        "groups: a lease never ends",
        "ReadRounds.has_lease",
        returns("True", "lease_duration"),
        "tests/unit/cluster/raft",
    ),
    Mutation(
        "groups: what may be applied is said not to be",
        "GroupCaller._call",
        assign("maybe_applied CallGroup", "False"),
        CONSISTENT_LOAD,
        first=20,
    ),
    Mutation(
        "groups: a command that is sent again is a new one",
        "GroupCaller._command",
        returns(
            "CallGroup(self.name, session.group, Kind.COMMAND, data, session.number, "
            "session.begin(), 0, remaining)"
        ),
        CONSISTENT_LOAD,
        first=3,
    ),
    Mutation(
        "groups: snapshots forget what sessions were answered",
        "AppliedState.restore",
        swap(
            "_Session(lifetime, ends_at, answered, dict(answers))",
            "_Session(lifetime, ends_at, 0, {})",
        ),
        CONSISTENT_LOAD,
        first=7,
    ),
    Mutation(
        "groups: a disk keeps no vote and no term",
        "StoredLogs._persist",
        condition("hard_state", "(hard := persist.hard_state) is not None and beside"),
        CONSISTENT_LOAD,
        first=4,
    ),
    Mutation(
        "groups: a new log takes part under the name of the one that is no more",
        "RaftHost._on_notice",
        instead(
            "group target",
            "named = replica_member(notice.target) == self.directory.my_name\n"
            "group = next((one for one in self._all() if named), None)",
        ),
        GIVING_UP,
    ),
    Mutation(
        "groups: a holder hears late that its session is over",
        "Session.confirm",
        swap("sent_at", "sent_at + 1.0"),
        "tests/unit/cluster/consistent/test_session.py",
    ),
    Mutation(
        "groups: sessions live for ever",
        "AppliedState._end_sessions",
        instead("over sessions", "over: list[int] = []"),
        CONSISTENT_LOAD,
        first=1,
    ),
    Mutation(
        "groups: the members of a log that is lost are not told",
        "RaftHost._on_gone",
        condition("members", "replica in everyone(status.members) and group.leads"),
        "tests/integration/faults/test_groups_campaign.py::test_a_group_that_really_lost_its_majority_says_so",
    ),
    Mutation(
        "groups: a log begins anew with every start",
        "RaftHost.load",
        instead("resume", "await self._logs.forget(group.name)"),
        CONSISTENT_LOAD,
    ),
    Mutation(
        "groups: all names are in the first one",
        "group_of",
        returns("groups[0 * xxh3_64_intdigest(name.encode())]"),
        f"{MANY}::test_names_spread_over_four_groups[simulated]",
    ),
    Mutation(
        "groups: nobody reports another group of the same name",
        "GroupReplica.know",
        skip("note_foreign"),
        f"{MANY}::test_two_groups_that_meet_stay_apart_and_are_reported[simulated]",
    ),
    Mutation(
        "groups: a call goes to the former leader though this member leads",
        "GroupReplica.hear_replica",
        swap("status.term > self.leader_term", "status.term < 0"),
        "tests/unit/cluster/raft/test_hosted.py",
    ),
    Mutation(
        "groups: a replica is not told that it has no vote any more",
        "Consensus._role_now",
        swap("self._campaign.votes", "True"),
        "tests/unit/cluster/raft/test_consensus.py",
    ),
    Mutation(
        "giving up: a majority that is only out of reach is given up",
        "GivingUp._require_lost",
        condition("is_lost", "group.leads"),
        f"{GIVING_UP}::test_a_group_that_may_live_is_not_given_up[simulated]",
    ),
    Mutation(
        "giving up: a group that was given up is heard of again",
        "Witness.learn",
        drop("given_up"),
        FOUNDING_TESTS,
    ),
    Mutation(
        "giving up: sessions of the former group count",
        "GroupCaller._note_group",
        swap("hook(EVERY_SESSION)", "str(hook)"),
        f"{GIVING_UP}::test_who_held_a_lock_of_a_group_that_was_given_up_is_told[simulated]",
    ),
)
