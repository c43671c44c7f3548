"""Planted mutations of Raft groups on nodes: creation, voters, sessions, queries and leaving."""

from __future__ import annotations

from typing import Final

from tests.mutations.catalogue import Mutation
from tests.mutations.faults import (
    after,
    assign,
    condition,
    drop,
    instead,
    returns,
    skip,
    swap,
)

HARNESS: Final = "tests/unit/testing/test_consensus.py"

FOUNDING_TESTS: Final = "tests/unit/cluster/raft/test_founding.py"
VOTERS_TESTS: Final = "tests/unit/cluster/raft/test_voters.py"
TORN: Final = (
    "tests/integration/consensus/test_founding.py::"
    "test_cuts_during_the_founding_never_make_two_groups[5]"
)


def _nodes(name: str) -> str:
    return f"tests/integration/consensus/test_consensus.py::{name}[simulated]"


HOST_MUTATIONS: Final[tuple[Mutation, ...]] = (
    Mutation(
        "founding: a member accepts a second group", "Witness.accept", drop("known"), FOUNDING_TESTS
    ),
    Mutation(
        "founding: a member accepts a founder that it was not reserved for last",
        "Witness.accept",
        drop("reserved"),
        FOUNDING_TESTS,
    ),
    Mutation(
        "founding: a member is reserved for two founders",
        "Witness.reserve",
        drop("is_reserved_for_another"),
        FOUNDING_TESTS,
    ),
    Mutation(
        "founding: who does not answer knows no group",
        "decide",
        condition("silent", "silent and (not present)"),
        FOUNDING_TESTS,
    ),
    Mutation(
        "founding: a voter that may have accepted counts as one that never will",
        "Birth.answered",
        condition("voters", "reply is not Reply.ACCEPTED and voter in self.voters"),
        FOUNDING_TESTS,
    ),
    Mutation(
        "founding: a founder that stood still goes on",
        "Founder._reserve",
        drop("is_late"),
        "tests/unit/cluster/raft/test_founder.py",
    ),
    Mutation(
        "founding: a leader tells nobody of its group",
        "Keeper.step",
        assign("all_know", "True"),
        _nodes("test_whoever_comes_later_is_told_of_the_group"),
    ),
    Mutation(
        "founding: a group that nobody uses is founded",
        "RaftHost._without_replica",
        drop("is_wanted"),
        _nodes("test_a_group_is_founded_when_it_is_first_used"),
    ),
    Mutation(
        "founding: a node founds before it has joined",
        "Node.start",
        (after("patience leave_timeout", "services.consensus.start()"), skip("consensus start")),
        _nodes("test_a_lone_founder_gets_two_more_voters"),
    ),
    Mutation(
        "founding: a voter whose offer was lost never begins",
        "RaftHost._begin_as",
        swap("Reply.ACCEPTED", "Reply.NEVER"),
        TORN,
    ),
    Mutation(
        "founding: a replica that was removed before its group was born stays for ever",
        "RaftHost._step",
        after("give_up_if_hopeless", "return soon"),
        TORN,
    ),
    Mutation(
        "voters: a leader without a majority changes them",
        "voters:choose",
        condition("voters", "voters and (not living)"),
        VOTERS_TESTS,
    ),
    Mutation(
        "voters: the dead outvote those that stay",
        "voters:choose",
        assign("kept", "[*live, *away]"),
        VOTERS_TESTS,
    ),
    Mutation("voters: zones do not matter", "_crowding", assign("zone", "0"), VOTERS_TESTS),
    Mutation(
        "voters: whoever is missing is replaced at once",
        "Keeper._fate",
        condition("replace_after", "now >= since"),
        _nodes("test_a_dead_voter_is_replaced_after_a_while"),
    ),
    Mutation(
        "voters: nobody says that a log is no more",
        "RaftHost._tell_gone",
        instead("notify", "str(ReplicaGone(notice.uuid, '', notice.target, is_foreign))"),
        _nodes("test_without_a_majority_calls_say_so_in_time"),
    ),
    Mutation(
        "calls: a repeated command gets another number",
        "GroupCaller._command",
        returns(
            "CallGroup(self.name, session.group, Kind.COMMAND, data, session.number, "
            "session.begin(), 0, remaining)"
        ),
        _nodes("test_commands_go_on_when_the_leader_dies_and_count_once"),
    ),
    Mutation(
        "calls: commands under way are said to be over",
        "GroupCaller._command",
        swap("session.answered", "session.sequence"),
        _nodes("test_commands_go_on_when_the_leader_dies_and_count_once"),
    ),
    Mutation(
        "calls: a leader answers questions without asking a majority",
        "GroupReplica.query",
        instead("read", "replica.status()"),
        _nodes("test_a_deposed_leader_answers_no_question"),
    ),
    Mutation(
        "calls: a held question is not asked again",
        "GroupReplica._applied",
        swap("self._held.pop(topic, {})", "{}"),
        _nodes("test_a_held_question_is_answered_when_the_object_changes"),
    ),
    Mutation(
        "sessions: nobody is told that one may be over",
        "SessionKeeper._keep_alive",
        condition("living", "self._clock.monotonic() < self._ends_at(session)"),
        _nodes("test_a_member_that_is_cut_off_knows_when_its_session_may_be_over"),
    ),
    Mutation(
        "sessions: no sign of life is given",
        "SessionKeeper._keep",
        swap("self._keep_alive(session)", "asyncio.sleep(0)"),
        _nodes("test_a_session_is_kept_while_something_depends_on_it"),
    ),
    Mutation(
        "sessions: a member that leaves keeps its own",
        "GroupCaller.close",
        condition("is_kept", "not session.is_kept and timeout > 0"),
        _nodes("test_a_member_that_leaves_gives_its_session_back"),
    ),
    Mutation(
        "disks: a member with a damaged log does not start",
        "RaftHost.load",
        instead("forget", "raise"),
        "tests/integration/consensus/test_consensus.py::test_a_damaged_log_is_forgotten_and_fetched_anew",
    ),
    Mutation(
        "leaving: a drain does not wait for the vote to be handed on",
        "Leaving._is_needed",
        drop("voting"),
        _nodes("test_a_leader_that_drains_is_replaced_first"),
    ),
    Mutation(
        "calls: a call waits for its next try when a leader is there",
        "GroupCaller._pause",
        swap("self._group.await_leader", "asyncio.sleep"),
        _nodes("test_calls_go_on_as_soon_as_there_is_a_leader"),
    ),
    Mutation(
        "calls: a request that timed out takes its room for ever",
        "RaftGroup._await",
        skip("post request"),
        "tests/unit/cluster/raft/test_service.py",
    ),
    Mutation(
        "calls: callers that doubt the same leader wake each other",
        "GroupReplica.hear",
        assign("is_news", "True"),
        "tests/unit/cluster/raft/test_hosted.py",
    ),
    Mutation(
        "messages: a member that came back is sought where it was",
        "MemberDirectory._members_changed",
        skip("by_name"),
        _nodes("test_a_rolling_restart_in_memory_loses_nothing"),
    ),
    Mutation(
        "disks: a replica accepts its group before that is durable",
        "RaftHost._begin",
        instead("create", "str((uuid, log_id))"),
        _nodes("test_members_with_disks_lose_nothing_when_all_are_killed"),
    ),
    Mutation(
        "info: the lag of a replica is what it has",
        "Leadership.lag",
        drop("last"),
        "tests/integration/consensus/test_harness.py::"
        "test_a_follower_that_was_down_catches_up_in_order[simulated]",
    ),
    Mutation(
        "info: digests leave the state out",
        "RaftGroup.digest",
        returns("(self._state.index, id(self))"),
        "tests/integration/consensus/test_harness.py::"
        "test_a_hundred_records_are_the_same_on_five_members[simulated]",
    ),
    Mutation(
        "test cluster: a member that does not answer agrees", "_agreed", drop("values"), HARNESS
    ),
    Mutation(
        "test cluster: of two that say they lead the earlier one does",
        "_leader",
        swap("max", "min"),
        HARNESS,
    ),
    Mutation(
        "test cluster: consensus does not look at terms",
        "_agreed",
        swap("info.term", "infos[leader].term"),
        HARNESS,
    ),
    Mutation(
        "test cluster: half of the voters are a quorum",
        "is_quorum",
        returns("2 * alive >= size"),
        "tests/integration/consensus/test_harness.py::test_a_quorum_is_more_than_half",
    ),
    Mutation(
        "test cluster: a voter that stopped is in a quorum",
        "GroupView.has_quorum",
        drop("role"),
        HARNESS,
    ),
    Mutation(
        "test cluster: replicas that differ are waited for",
        "GroupView.wait_for_equal_states",
        swap("len(digests) == 1", "digests"),
        HARNESS,
    ),
)
