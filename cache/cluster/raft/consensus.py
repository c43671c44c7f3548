"""The state machine of one Raft replica: takes messages, requests and time, and returns outputs. Pure.

This module compares terms, changes roles and orders the outputs. The sub-protocols are in `election`,
`leadership`, `following`, `changes` (configurations) and `log`. The machine starts from the stored state and
learns everything else from its leader. Only a leader accepts requests, so callers have to find it.

Safety depends on the order of outputs: a `Persist` precedes every output that relies on it. Only a leader's
messages to its followers leave before the write (dissertation §10.2.1). That is safe because the leader
counts its own log only after the write, and its term is already durable.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from random import Random
from typing import Final

from cache.cluster.config.raft import RaftConfig
from cache.cluster.raft.changes import Changes, VoteResult
from cache.cluster.raft.election import Campaign, Election
from cache.cluster.raft.following import Following
from cache.cluster.raft.leadership import Leadership
from cache.cluster.raft.log import RaftLog, size_of
from cache.cluster.raft.messages import (
    AnyMessage,
    Append,
    AppendReply,
    Chunk,
    ChunkReply,
    GroupId,
    Heartbeat,
    HeartbeatReply,
    LogEntry,
    PreVote,
    PreVoteReply,
    ReplicaId,
    TimeoutNow,
    Vote,
    VoteReply,
)
from cache.cluster.raft.outputs import (
    ApplyEntries,
    CancelRequest,
    ChangeMembers,
    Event,
    MakeSnapshot,
    Output,
    Persist,
    Persisted,
    Propose,
    ReadIndex,
    ReadReady,
    Reason,
    Received,
    RequestFailed,
    Role,
    RoleChanged,
    SnapshotMade,
    Transfer,
)
from cache.cluster.raft.replica import Replica
from cache.cluster.raft.status import ReplicaStatus

NOTHING: Final = Persist()


class Consensus:
    """The Raft state machine. Its shell must perform the outputs in order, or else stop it."""

    def __init__(
        self,
        group: GroupId,
        me: ReplicaId,
        config: RaftConfig,
        persisted: Persisted,
        *,
        rng: Random,
        now: float,
    ) -> None:
        self.due_at = math.inf
        """The group's time at which the applied state needs an entry; the shell keeps it current."""
        snapshot = persisted.snapshot
        self._replica = Replica(
            group, me, config, RaftLog(snapshot, persisted.entries), Changes(snapshot), snapshot
        )
        self._replica.resume(persisted.entries)
        self._log = self._replica.log
        self._election = Election(config, rng, persisted.hard_state, now)
        self._campaign = Campaign(self._replica, self._election)
        self._following = Following(self._replica)
        self._leadership: Leadership | None = None
        self._proposals: dict[int, None] = {}
        self._reads: dict[int, None] = {}
        """The requests that are neither completed nor cancelled."""
        self._results: list[RequestFailed] = []
        self._snapshot_requested_at = snapshot.index
        self._applied_bytes = 0
        """Bytes of the entries applied since a snapshot was last requested."""
        self._now = now
        self._reported_role = self._role_now()

    # -- machine contract ------------------------------------------------------------------------

    def handle(self, event: Event, now: float) -> None:
        """Apply one event."""
        self._now = now
        match event:
            case Received(message):
                self._on_message(message, now)
            case Propose() | ReadIndex() | ChangeMembers():
                self._on_request(event, now)
            case Transfer(target):
                if self._leadership is not None:
                    self._leadership.transfer(target, now)
            case SnapshotMade(index, data):
                sending = () if self._leadership is None else self._leadership.snapshots_under_way()
                self._replica.save(index, data, sending)
            case CancelRequest(request):
                self._proposals.pop(request, None)
                self._reads.pop(request, None)

    def tick(self, now: float) -> None:
        """Send heartbeats, or campaign, when it is time."""
        self._now = now
        if self._leadership is not None:
            if now >= self._leadership.heartbeat_at:
                self._heartbeat_or_step_down(self._leadership, now)
        elif self._campaign.may_campaign and now >= self._election.due_at:
            self._start_pre_vote(now)

    def next_deadline(self) -> float | None:
        """Return the instant of the next heartbeat or election; None if this replica may not start one."""
        if self._leadership is not None:
            return self._leadership.heartbeat_at
        return self._election.due_at if self._campaign.may_campaign else None

    def take_outputs(self) -> list[Output]:
        """Return the pending outputs, in the order in which the shell must perform them."""
        outputs: list[Output] = []
        self._collect(outputs)
        while self._log.stable < self._log.last_index:  # Committing a change appended another.
            self._collect(outputs)
        role = self._role_now()
        if role != self._reported_role:
            self._reported_role = role
            outputs.append(role)
        return outputs

    def _role_now(self) -> RoleChanged:
        election = self._election
        return RoleChanged(election.role, election.term, election.leader, self._campaign.has_vote)

    @property
    def role(self) -> Role:
        """The current role of this replica."""
        return self._election.role

    @property
    def term(self) -> int:
        """The latest term that this replica knows."""
        return self._election.term

    @property
    def leader(self) -> ReplicaId | None:
        """The leader of the current term; None if it is unknown."""
        return self._election.leader

    @property
    def last_index(self) -> int:
        """Index of the last entry of the log."""
        return self._log.last_index

    def status(self) -> ReplicaStatus:
        """Return a replica's state, for its operator."""
        replica, log, election = self._replica, self._log, self._election
        return ReplicaStatus(
            group=replica.group,
            replica=replica.me,
            role=election.role,
            term=election.term,
            leader=election.leader,
            members=replica.members,
            commit=log.commit,
            applied=log.applied,
            first_index=log.first_index,
            last_index=log.last_index,
            snapshot_index=replica.snapshot.index,
            lag={} if self._leadership is None else self._leadership.lag(),
        )

    # -- outputs in order ------------------------------------------------------------------------

    def _collect(self, outputs: list[Output]) -> None:
        leadership = self._leadership
        if leadership is not None:
            leadership.flush(self._now)
        hard_state = self._election.take_hard_state()
        if leadership is not None and hard_state is None:
            self._replica.drain_outbox(outputs)
        persist = self._replica.take_persist(hard_state)
        if persist != NOTHING:
            outputs.append(persist)
        if leadership is not None and leadership.wrote():
            leadership.flush(self._now)
        self._replica.drain_outbox(outputs)
        self._take_applied(outputs)
        if leadership is not None and leadership.is_removed:
            leadership.transfer(None, self._now)  # A remaining voter takes over at once.
            self._follow(None, self._now)
            self._replica.drain_outbox(outputs)
        outputs += self._results
        self._results = []

    def _take_applied(self, outputs: list[Output]) -> None:
        if self._replica.restore_due:
            outputs.append(self._replica.take_restore())
        if entries := self._log.take_committed():
            outputs.append(ApplyEntries(entries, self._requests_of(entries)))
            self._applied_bytes += sum(map(size_of, entries))
        if self._leadership is not None:
            for request in self._leadership.take_readable():
                if request in self._reads:
                    del self._reads[request]
                    outputs.append(ReadReady(request))
        applied, interval = self._log.applied, self._replica.config.snapshot_interval
        count = applied - max(self._snapshot_requested_at, self._replica.snapshot.index)
        if count >= interval or self._applied_bytes >= self._replica.snapshot_interval_bytes:
            self._snapshot_requested_at, self._applied_bytes = applied, 0
            outputs.append(MakeSnapshot(applied))

    def _requests_of(self, entries: tuple[LogEntry, ...]) -> Mapping[int, int]:
        requests: dict[int, int] = {}
        if self._leadership is not None:
            for entry in entries:
                request = self._leadership.requests.pop(entry.index, None)
                if request in self._proposals:
                    del self._proposals[request]
                    requests[entry.index] = request
        return requests

    # -- requests of this replica ----------------------------------------------------------------

    def _on_request(self, event: Propose | ReadIndex | ChangeMembers, now: float) -> None:
        leadership, request = self._leadership, event.request
        pending = self._reads if isinstance(event, ReadIndex) else self._proposals
        reason: Reason | None = None
        if leadership is None:
            reason = Reason.NOT_LEADER
        elif len(pending) >= self._replica.config.waiting_max:
            reason = Reason.OVERLOADED
        elif isinstance(event, ReadIndex):
            leadership.read(request, now, lease=event.lease)
        elif isinstance(event, ChangeMembers):
            reason = leadership.change(request, event.voters, event.learners, now)
        else:
            entry = LogEntry(
                0,
                0,
                0.0,
                event.kind,
                event.data,
                event.session,
                event.sequence,
                event.finished_through,
            )
            reason = leadership.propose(entry, now, request)
        if reason is None:
            pending[request] = None
        else:
            self._fail(request, reason)

    def _fail(self, request: int, reason: Reason) -> None:
        self._results.append(RequestFailed(request, reason, self._election.leader))

    # -- messages --------------------------------------------------------------------------------

    @property
    def _head(self) -> tuple[GroupId, ReplicaId, int]:
        return self._replica.group, self._replica.me, self._election.term

    def _on_message(self, message: AnyMessage, now: float) -> None:
        """Compare terms (§5.1), then handle the message if it belongs to the current term."""
        if message.group != self._replica.group or message.sender == self._replica.me:
            return None
        match message:
            case PreVote():
                return self._campaign.on_pre_vote(message, now)
            case PreVoteReply(granted=True):
                return self._count(message, now)
            case Vote() if self._election.ignores(message, now):
                return None
        if message.term < self._election.term:
            return self._reply_to_stale(message)
        if message.term > self._election.term:
            self._leave_term(message.term, now)
        self._on_current(message, now)
        return None

    def _reply_to_stale(self, message: AnyMessage) -> None:
        """Send the current term to a stale leader or candidate. Ignore other stale messages."""
        match message:
            case Vote():
                self._replica.send(message.sender, VoteReply(*self._head, False))
            case Append() | Heartbeat() | Chunk():
                self._replica.send(message.sender, AppendReply(*self._head, False, 0))
            case _:
                pass

    def _on_current(self, message: AnyMessage, now: float) -> None:
        match message:
            case Append() | Heartbeat() | Chunk():
                self._on_leader_message(message, now)
            case AppendReply() | HeartbeatReply() | ChunkReply():
                if self._leadership is not None:
                    self._leadership.on_reply(message, now)
            case Vote():
                self._campaign.on_vote(message, now)
            case VoteReply() | PreVoteReply():
                self._count(message, now)
            case TimeoutNow():
                if message.sender == self._election.leader and self._campaign.has_vote:
                    self._start_election(now, transfer=True)
            case PreVote():
                raise AssertionError("handled before terms are compared")

    def _on_leader_message(self, message: Append | Heartbeat | Chunk, now: float) -> None:
        if self._leadership is not None:
            return  # A term cannot have two leaders, so ignore the message.
        if self._election.leader != message.sender:
            self._follow(message.sender, now)
        self._election.note_contact(now)
        self._following.handle(message)

    # -- roles -----------------------------------------------------------------------------------

    def _leave_term(self, term: int, now: float) -> None:
        self._end_leadership(now)
        self._election.adopt_term(term, now)

    def _follow(self, leader: ReplicaId | None, now: float) -> None:
        self._end_leadership(now)
        self._election.follow(leader, now)

    def _end_leadership(self, now: float) -> None:
        """Drop the leader and fail the pending requests. Their proposals may still be committed."""
        if self._leadership is not None:
            self._election.note_majority(self._leadership.last_contact_at(now))
        self._leadership = None
        self._election.clear_leader()
        for request in self._proposals:
            self._fail(request, Reason.LOST)
        for request in self._reads:
            self._fail(request, Reason.NOT_LEADER)
        self._proposals, self._reads = {}, {}

    def _heartbeat_or_step_down(self, leadership: Leadership, now: float) -> None:
        """Send heartbeats, or step down if no majority responds (dissertation §6.2)."""
        last_contact_at = leadership.last_contact_at(now)
        self._election.note_majority(last_contact_at)
        if now - last_contact_at >= self._replica.config.election_timeout_max:
            self._follow(None, now)
        else:
            leadership.heartbeat(now)
            leadership.record_time(self.due_at, now)

    def _start_pre_vote(self, now: float) -> None:
        self._end_leadership(now)
        self._campaign.request_pre_votes(now)
        self._decide(now)

    def _start_election(self, now: float, *, transfer: bool = False) -> None:
        self._end_leadership(now)
        self._campaign.request_votes(now, transfer=transfer)
        self._decide(now)

    def _count(self, message: PreVoteReply | VoteReply, now: float) -> None:
        self._campaign.take(message)
        self._decide(now)

    def _decide(self, now: float) -> None:
        """Change role if the replies decide the current pre-vote or election."""
        role, outcome = self._election.role, self._campaign.outcome()
        if role not in (Role.PRE_CANDIDATE, Role.CANDIDATE) or outcome is VoteResult.OPEN:
            return
        if outcome is VoteResult.LOST:
            self._election.follow(None, now)
        elif role is Role.PRE_CANDIDATE:
            self._start_election(now)
        else:
            self._election.win(self._replica.me)
            self._leadership = Leadership(self._replica, self._election.term, now)
            self._leadership.heartbeat(now)
