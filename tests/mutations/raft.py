"""Planted mutations of Raft: each takes away one safeguard that one transcript guards."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from tests.mutations.catalogue import RAFT_CAMPAIGN, Mutation
from tests.mutations.faults import (
    Fault,
    after,
    assign,
    condition,
    drop,
    instead,
    never,
    returns,
    skip,
    swap,
)


def _of(transcript: str, name: str, target: str, fault: Fault | tuple[Fault, ...]) -> Mutation:
    test = "tests/unit/cluster/raft/test_transcripts.py::test_transcript"
    return Mutation(f"raft: {name}", target, fault, f"{test}[{transcript}]")


TRANSCRIPT_MUTATIONS: Final[tuple[Mutation, ...]] = (
    _of(
        "figure-8-old-term",
        "commit an entry of an old term by counting",
        "Leadership.advance",
        condition("term_at", "index <= self._log.commit or self._log.term_at(int(index)) is None"),
    ),
    _of("double-vote", "vote for whoever asks", "Election.grant", assign("free", "True")),
    _of(
        "double-vote-after-restart",
        "forget the vote in a restart",
        "Election.__init__",
        assign("vote", "ReplicaId('')"),
    ),
    _of(
        "vote-apart-from-term",
        "write the vote only with a new term",
        "Election.take_hard_state",
        condition("saved", "state.term == self._saved.term"),
    ),
    _of(
        "vote-before-disk",
        "answer before term and vote are on disk",
        "Consensus._collect",
        condition("hard_state", "not isinstance(leadership, int)"),
    ),
    _of(
        "append-before-disk",
        "acknowledge entries that are not on disk",
        "Consensus._collect",
        condition("hard_state", "hard_state is None"),
    ),
    _of(
        "commit-ahead-of-the-disk",
        "count entries that the leader has not written",
        "Leadership._match_of",
        returns("self._log.last_index", "durable"),
    ),
    _of(
        "late-append",
        "truncate what a late message does not have",
        "Log.merge",
        condition("term_at", "entry.index > self.commit"),
    ),
    _of(
        "duelling-candidates",
        "be a candidate without one's own vote",
        "Election.begin_vote",
        assign("vote", "ReplicaId('')"),
    ),
    _of(
        "split-vote-of-four",
        "take half of the voters for a majority",
        "_majority",
        returns("values[(len(voters) - 1) // 2]", "values"),
    ),
    _of(
        "half-of-six",
        "take one fewer than a majority for one",
        "_majority",
        returns("values[max(0, len(voters) // 2 - 1)]", "values"),
    ),
    _of(
        "candidate-hears-the-leader",
        "stay a candidate beside a leader",
        "Consensus._hear_leader",
        instead("follow", "self._election.leader = message.sender"),
    ),
    _of(
        "deposed-leader",
        "stay leader in a later term",
        "Consensus._leave_term",
        skip("end_leadership"),
    ),
    _of(
        "unknown-is-not-refused",
        "report what a lost leadership leaves as not applied",
        "Consensus._end_leadership",
        swap("Reason.LOST", "Reason.NOT_LEADER"),
    ),
    _of(
        "check-quorum",
        "lead on without a majority",
        "Consensus._lead_on",
        condition("election_timeout_max", "heard_at < 0"),
    ),
    _of(
        "check-quorum-under-reads",
        "let reads put off heartbeats",
        "Leadership.flush",
        instead("begin_round", "self.heartbeat(now)"),
    ),
    _of(
        "cut-off-replica-keeps-its-term",
        "campaign without a pre-vote",
        "Consensus.tick",
        swap("self._ask_first", "self._stand"),
    ),
    _of(
        "disruptive-server",
        "help to replace a leader that lives",
        "Election.would_grant",
        drop("is_quiet"),
    ),
    _of(
        "vote-asked-while-a-leader-lives",
        "hear a vote request while a leader lives",
        "Election.ignores",
        returns("False"),
    ),
    _of(
        "vote-for-a-shorter-log",
        "vote for a log that is behind",
        "Log.is_up_to_date",
        returns("last_term >= self.last_term"),
    ),
    _of(
        "longer-is-not-later",
        "compare logs by length first",
        "Log.is_up_to_date",
        returns("(last_index, last_term) >= (self.last_index, self.last_term)"),
    ),
    _of(
        "figure-7-repair",
        "append after a position that differs",
        "Following._append",
        condition("term_at", "log.term_at(prev_index) is None"),
    ),
    _of("gap-is-refused", "never step back", "Progress.refuse", drop("1", at=(1, 3))),
    _of(
        "heartbeat-commits-what-is-equal",
        "tell all followers the whole commit index",
        "Leadership._begin_round",
        assign("commit", "self._log.commit"),
    ),
    _of(
        "commit-is-told-at-once",
        "tell of commits only by heartbeats",
        "Leadership._pipeline",
        condition(
            "commit_sent", "progress.commit_sent < 0 * min(self._log.commit, progress.match)"
        ),
    ),
    _of(
        "late-ack-of-an-old-term",
        "count acknowledgements of an old term",
        "Consensus._on_message",
        swap(
            "message.term < self._election.term",
            "message.term < self._election.term and (not isinstance(message, AppendReply))",
        ),
    ),
    _of(
        "stale-read-of-a-deposed-leader",
        "answer reads without a majority",
        "ReadRounds.take_confirmed",
        assign("answered", "self.round"),
    ),
    _of(
        "read-joins-no-earlier-round",
        "let a read join a round that began before",
        "ReadRounds.add",
        instead("append", "self._waiting.append((self.round, read))"),
    ),
    _of(
        "read-before-the-first-commit",
        "read at the commit index of before the election",
        "Leadership.read",
        assign("index", "self._log.commit"),
    ),
    _of(
        "read-at-a-follower",
        "answer a follower's read before it applied enough",
        "Consensus._take_applied",
        swap("read[0] <= self._log.applied", "read[0] > 0"),
    ),
    _of("lease-ends", "a lease without an end", "ReadRounds.has_lease", drop("now")),
    _of(
        "lease-and-drift",
        "a lease without regard to drift",
        "RaftConfig.lease_duration",
        returns("self.election_timeout_min * (1 - 0 * drift)"),
    ),
    _of(
        "lease-after-a-transfer",
        "keep the lease after asking somebody to campaign",
        "Leadership._continue_transfer",
        skip("break_lease"),
    ),
    _of(
        "restart-within-a-lease",
        "help a candidate right after a restart",
        "Election.__init__",
        assign("heard_at", "float('-inf')"),
    ),
    _of(
        "transfer",
        "keep quiet when a leader asks for its successor",
        "Election.ignores",
        drop("transfer"),
    ),
    _of(
        "transfer-waits-for-the-log",
        "ask a follower that is behind to campaign",
        "Leadership._continue_transfer",
        drop("last_index"),
    ),
    _of(
        "transfer-takes-no-proposals",
        "take proposals while leadership goes",
        "Leadership.propose",
        skip("return TRANSFERRING"),
    ),
    _of(
        "transfer-to-a-learner",
        "hand leadership to a learner",
        "Leadership.transfer",
        condition("voters", "target == ''"),
    ),
    _of(
        "learner-does-not-count",
        "count learners",
        "halves",
        swap("(members.voters,)", "(members.voters + members.learners,)"),
    ),
    _of(
        "learner-does-not-campaign",
        "let learners campaign",
        "Campaign.may_stand",
        returns("any((members.voters for members in possible))"),
    ),
    _of(
        "removed-leader-is-needed",
        "let only voters by the latest members campaign",
        "Campaign.may_stand",
        assign("possible", "[replica.members]"),
    ),
    _of(
        "removed-leader-needs-others",
        "count the vote of who is no voter",
        "count",
        assign("granted", "float(2 * sum(votes.values()) > len(members.voters))"),
    ),
    _of(
        "lost-learner",
        "lose the learners of a joint change",
        "settled",
        returns("Members(members.voters)"),
    ),
    _of("joint-needs-both", "let the new majority decide alone", "halves", drop("outgoing")),
    _of(
        "joint-change-and-a-crash",
        "leave a change to the leader that began it",
        "Leadership._members_committed",
        condition("outgoing", "members.outgoing and self._change_request[1]"),
    ),
    _of(
        "members-count-when-appended",
        "followers learn members only from snapshots",
        "Replica.merge",
        condition("index", "entry.index > self.log.last_index"),
    ),
    _of("truncated-members", "keep members that were truncated", "Replica.merge", skip("truncate")),
    _of(
        "one-change-at-a-time",
        "begin a change during another one",
        "Leadership.change",
        drop("changes"),
    ),
    _of(
        "change-by-a-new-leader",
        "let a new leader change members at once",
        "Leadership.change",
        drop("first_index"),
    ),
    _of(
        "voter-without-a-log",
        "make voters of replicas without the log",
        "Leadership._is_ready",
        returns("progress is None or progress.match + lag_max >= 0"),
    ),
    _of("removed-leader", "lead on after being removed", "Leadership.is_removed", returns("False")),
    _of(
        "removed-replica-is-told",
        "forget those that leave before they know",
        "Leadership._append_members",
        after("include", "self._followers.keep_only(members)"),
    ),
    _of(
        "snapshot-catches-up",
        "add a repeated chunk twice",
        "Incoming.take",
        condition("offset", "chunk.offset >= 0"),
    ),
    _of(
        "lost-chunk",
        "send no chunk again",
        "Progress.answered_heartbeat",
        condition("SNAPSHOT", "self.state is State.SNAPSHOT and now < 0"),
    ),
    _of("lost-probe", "send no probe again", "Progress.answered_heartbeat", never("PROBE")),
    _of(
        "lost-append",
        "send nothing pipelined again",
        "Progress.answered_heartbeat",
        swap("self.inflight", "not self.inflight"),
    ),
    _of(
        "snapshot-overtaken",
        "install a snapshot of the past",
        "Following._take_chunk",
        condition("commit", "message.snapshot.index < 0"),
    ),
    _of(
        "snapshot-keeps-what-follows",
        "throw away what follows a snapshot's position",
        "Replica.install",
        condition("term_at", "snapshot.index < 0"),
    ),
    _of(
        "snapshot-made-twice",
        "wait for entries after an outdated snapshot",
        "Progress._is_past_snapshot",
        returns("self.match >= log.base_index", "base_index"),
    ),
    _of(
        "restart-from-a-snapshot",
        "restart with an empty state",
        "Replica.resume",
        assign("restore_due", "self.snapshot.index < 0"),
    ),
    _of(
        "late-snapshot-members",
        "save a snapshot with later members",
        "Replica.save",
        assign("snapshot", "Snapshot(index, term, time, self.changes.current, data)"),
    ),
    _of(
        "retry-takes-effect-once",
        "apply a repeated command",
        "AppliedState._command",
        condition("answers", "entry.sequence in ()"),
    ),
    _of(
        "forward-with-all-fields",
        "forward without the number in the session",
        "Consensus._on_propose",
        swap("event.sequence", "event.request"),
    ),
    _of(
        "forward-repeated",
        "append a repeated message again",
        "Leadership.propose_forwarded",
        condition("key", "key in ()"),
    ),
    _of(
        "window",
        "send without a window",
        "Leadership._pipeline",
        condition("last_index", "progress.next <= self._log.last_index and inflight_max > 0"),
    ),
    _of(
        "batch",
        "one entry in a message",
        "Log.slice",
        condition("bytes_max", "chosen and size > 0"),
    ),
    _of(
        "pipeline",
        "wait for an answer to each message",
        "Leadership._send_entries",
        instead(
            "match",
            "match progress.state:\n"
            "    case State.SNAPSHOT:\n"
            "        self._send_chunk(to, progress)\n"
            "    case State.PROBE:\n"
            "        if not progress.waiting:\n"
            "            progress.waiting = True\n"
            "            self._send(to, progress, self._append_from(progress.next))\n"
            "    case State.REPLICATE if not progress.inflight:\n"
            "        self._pipeline(to, progress)",
        ),
    ),
    _of(
        "group-clock",
        "begin the group's clock anew",
        "Leadership.__init__",
        assign("clock_base", "0.0"),
    ),
    _of(
        "overloaded-leader",
        "collect proposals without end",
        "Leadership.propose",
        skip("return OVERLOADED"),
    ),
    _of(
        "no-leader",
        "hang when no leader is known",
        "Consensus._on_propose",
        returns("None", "fail NOT_LEADER"),
    ),
    _of(
        "compacted-on-the-way",
        "tell of a commit at a compacted position",
        "Leadership._pipeline",
        (
            drop("not"),
            instead(
                "send append_from",
                "self._send(to, progress, self._append_from(progress.match + 1))",
            ),
        ),
    ),
    _of(
        "commit-travels-with-entries",
        "tell of each commit in a message of its own",
        "Leadership._pipeline",
        drop("not"),
    ),
    _of(
        "repeated-chunk-answers",
        "answer every answer to a chunk",
        "Progress.chunk_arrived",
        condition("offset", "offset <= len(self.snapshot.data)"),
    ),
    _of(
        "forward-to-a-former-leader",
        "report a repeated command to a former leader as not applied",
        "Consensus._on_forward",
        assign("reason LOST", "Reason.NOT_LEADER"),
    ),
)

CAMPAIGN_SEEDS: Final[tuple[tuple[str, int], ...]] = (
    ("vote for whoever asks", 3),
    ("answer before term and vote are on disk", 74),
    ("acknowledge entries that are not on disk", 79),
    ("truncate what a late message does not have", 55),
    ("take half of the voters for a majority", 65),
    ("stay leader in a later term", 1),
    ("report what a lost leadership leaves as not applied", 1),
    ("vote for a log that is behind", 3),
    ("compare logs by length first", 320),
    ("append after a position that differs", 3),
    ("tell all followers the whole commit index", 1),
    ("answer reads without a majority", 34),
    ("read at the commit index of before the election", 5),
    ("answer a follower's read before it applied enough", 1),
    ("count learners", 48),
    ("restart with an empty state", 2),
    ("apply a repeated command", 1),
    ("append a repeated message again", 5),
)
"""Mutations that the campaign also catches, each with a seed that catches it."""

RAFT_MUTATIONS: Final = (
    *TRANSCRIPT_MUTATIONS,
    *(
        replace(mutation, name=f"{mutation.name} (campaign)", killer=RAFT_CAMPAIGN, first=seed)
        for name, seed in CAMPAIGN_SEEDS
        for mutation in TRANSCRIPT_MUTATIONS
        if mutation.name == f"raft: {name}"
    ),
)
