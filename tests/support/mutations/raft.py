"""Planted mutations of Raft: each takes away one safeguard that one transcript guards."""

from __future__ import annotations

from typing import Final

from tests.support.mutations.catalogue import RAFT_CAMPAIGN, Mutation
from tests.support.mutations.faults import (
    Fault,
    assign,
    condition,
    drop,
    instead,
    returns,
    skip,
)


def _of(transcript: str, name: str, target: str, fault: Fault | tuple[Fault, ...]) -> Mutation:
    test = "tests/unit/cluster/raft/test_transcripts.py::test_transcript"
    return Mutation(f"raft: {name}", target, fault, f"{test}[{transcript}]")


RAFT_MUTATIONS: Final[tuple[Mutation, ...]] = (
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
        "late-append",
        "truncate what a late message does not have",
        "RaftLog.merge",
        condition("term_at", "entry.index > self.commit"),
    ),
    _of(
        "split-vote-of-four",
        "take half of the voters for a majority",
        "_majority",
        returns("values[(len(voters) - 1) // 2]", "values"),
    ),
    _of(
        "vote-for-a-shorter-log",
        "vote for a log that is behind",
        "RaftLog.is_up_to_date",
        returns("last_term >= self.last_term"),
    ),
    _of(
        "figure-7-repair",
        "append after a position that differs",
        "Following._append",
        condition("term_at", "log.term_at(prev_index) is None"),
    ),
    _of(
        "stale-read-of-a-deposed-leader",
        "answer reads without a majority",
        "ReadRounds.take_confirmed",
        assign("agreed_round", "self.round"),
    ),
    _of(
        "read-before-the-first-commit",
        "read at the commit index of before the election",
        "Leadership.take_readable",
        condition("first_index", "False"),
    ),
    _of("joint-needs-both", "let the new majority decide alone", "halves", drop("outgoing")),
    _of(
        "restart-from-a-snapshot",
        "restart with an empty state",
        "Replica.resume",
        assign("restore_due", "self.snapshot.index < 0"),
    ),
    _of(
        "retry-takes-effect-once",
        "apply a repeated command",
        "AppliedState._command",
        condition("responses", "entry.sequence in ()"),
    ),
    _of(
        "clock-of-another-leader",
        "continue the clock of any leader",
        "Replica.time",
        returns("max(self.log.last_time, time)"),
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
        "repeated-chunk-answers",
        "answer every answer to a chunk",
        "FollowerProgress.chunk_arrived",
        condition("offset", "offset <= len(self.snapshot.data)"),
    ),
    Mutation(
        "raft: stay leader in a later term",
        "Consensus._leave_term",
        skip("end_leadership"),
        RAFT_CAMPAIGN,
        first=1,
    ),
)
