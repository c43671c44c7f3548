"""Leader election of one replica. `Election` holds term, vote and timer; `Campaign` sends the messages. Pure.

* *Pre-vote*: a replica first checks whether it could win, so that an isolated replica does not raise the term
  of the others (dissertation §9.6).
* *Quiet period*: a replica grants no vote within `election_timeout_min` of its last contact with a leader
  (§4.2.3). That keeps removed replicas out, and the leader's lease depends on it. A replica is also quiet
  after a restart, because it may have had contact just before.
* Term and vote are one record, which is durable before any message that depends on them.

Source: Ongaro & Ousterhout 2014, §5.2, §5.4.1; Ongaro's dissertation, 2014, §3.10, §4.2.2, §4.2.3, §9.6.
"""

from __future__ import annotations

from random import Random

from cache.cluster.config.raft import RaftConfig
from cache.cluster.raft.changes import VoteResult, count, is_voter
from cache.cluster.raft.log import RaftLog
from cache.cluster.raft.messages import PreVote, PreVoteReply, ReplicaId, Vote, VoteReply
from cache.cluster.raft.outputs import HardState, Role
from cache.cluster.raft.replica import Replica


class Election:
    """The term, vote, role, leader and election timer of one replica."""

    def __init__(self, config: RaftConfig, rng: Random, saved: HardState, now: float) -> None:
        self.term = saved.term
        self.vote = ReplicaId(saved.vote)
        self.role = Role.FOLLOWER
        self.leader: ReplicaId | None = None
        self.votes: dict[ReplicaId, bool] = {}
        """The replies in the current election."""
        self.last_contact_at = now
        """Time of the last contact with a leader. It is unknown at the start, so it is assumed to be now."""
        self._config = config
        self._rng = rng
        self._saved = saved
        self.due_at = 0.0
        self.restart_timer(now)

    def take_hard_state(self) -> HardState | None:
        """Return term and vote if they changed since the last call and must be stored."""
        state = HardState(self.term, self.vote)
        if state == self._saved:
            return None
        self._saved = state
        return state

    # -- time ------------------------------------------------------------------------------------

    def restart_timer(self, now: float) -> None:
        """Schedule the next election after a random timeout."""
        config = self._config
        self.due_at = now + self._rng.uniform(
            config.election_timeout_min, config.election_timeout_max
        )

    def is_quiet(self, now: float) -> bool:
        """Return whether a leader's lease may still depend on this replica."""
        return now < self.last_contact_at + self._config.election_timeout_min

    # -- roles -----------------------------------------------------------------------------------

    def adopt_term(self, term: int, now: float) -> None:
        """Enter a later term as a follower that has not voted (§5.1)."""
        assert term > self.term, "terms only rise"
        self.term = term
        self.vote = ReplicaId("")
        self.follow(None, now)

    def follow(self, leader: ReplicaId | None, now: float) -> None:
        """Become a follower. The vote stays, because it belongs to the term."""
        if self.role is not Role.FOLLOWER or leader is None:
            self.restart_timer(now)
        self.role, self.leader, self.votes = Role.FOLLOWER, leader, {}

    def note_contact(self, now: float) -> None:
        """Record contact with the leader of this term."""
        self.last_contact_at = now
        self.restart_timer(now)

    def note_majority(self, last_contact_at: float) -> None:
        """Record when this leader last had replies from a majority. That counts as contact with a leader."""
        self.last_contact_at = last_contact_at

    def clear_leader(self) -> None:
        """Record that the leader is unknown."""
        self.leader = None

    def record_vote(self, voter: ReplicaId, *, granted: bool) -> None:
        """Record a reply in the current election."""
        self.votes[voter] = granted

    def begin_pre_vote(self, me: ReplicaId, now: float) -> None:
        """Become a pre-candidate. Term and vote are unchanged."""
        self.role, self.leader = Role.PRE_CANDIDATE, None
        self.votes = {me: True}
        self.restart_timer(now)

    def begin_vote(self, me: ReplicaId, now: float) -> None:
        """Enter the next term as a candidate that votes for itself."""
        self.term += 1
        self.vote = me
        self.role, self.leader = Role.CANDIDATE, None
        self.votes = {me: True}
        self.restart_timer(now)

    def win(self, me: ReplicaId) -> None:
        """Become the leader of the current term."""
        assert self.role is Role.CANDIDATE, "only a candidate wins"
        self.role, self.leader = Role.LEADER, me

    # -- voting ----------------------------------------------------------------------------------

    def ignores(self, request: Vote, now: float) -> bool:
        """Return whether to ignore `request` and its term because of the quiet period (§4.2.3)."""
        return not request.transfer and self.is_quiet(now)

    def would_grant(self, request: PreVote, log: RaftLog, now: float) -> bool:
        """Return whether this replica would vote for the sender in the requested term."""
        return (
            request.term > self.term
            and not self.is_quiet(now)
            and log.is_up_to_date(request.last_index, request.last_term)
        )

    def grant(self, request: Vote, log: RaftLog, now: float) -> bool:
        """Vote for the sender if it is eligible; return whether it has the vote. Repeating is harmless."""
        assert request.term == self.term, "terms were compared before"
        free = self.vote in ("", request.sender)
        if not free or not log.is_up_to_date(request.last_index, request.last_term):
            return False
        self.vote = request.sender
        self.restart_timer(now)
        return True


class Campaign:
    """Sends and handles the election messages of one replica."""

    def __init__(self, replica: Replica, election: Election) -> None:
        self._replica = replica
        self._election = election

    @property
    def has_vote(self) -> bool:
        """Whether this replica has a vote. Learners and removed replicas have none."""
        return is_voter(self._replica.members, self._replica.me)

    @property
    def may_campaign(self) -> bool:
        """Whether this replica may start an election.

        A voter may. A removed voter may, too, until it knows that its removal is committed, because the other
        replicas may be unable to elect anybody else (dissertation §4.2.2):

        1. Some of them have not received the log entry that removes this replica, so they need its vote.
        2. It cannot vote for them, because its log is longer than theirs.
        3. So it has to win the election itself and send them the entry. Its own vote does not count.
        """
        replica = self._replica
        possible = replica.changes.since(replica.log.commit)
        return any(is_voter(members, replica.me) for members in possible)

    # -- as a candidate --------------------------------------------------------------------------

    def request_pre_votes(self, now: float) -> None:
        """Request pre-votes, which show whether this replica would win. Term and vote are unchanged."""
        replica, log = self._replica, self._replica.log
        self._election.begin_pre_vote(replica.me, now)
        for voter in self._others():
            term = self._election.term + 1
            request = PreVote(replica.group, replica.me, term, log.last_index, log.last_term)
            replica.send(voter, request)

    def request_votes(self, now: float, *, transfer: bool) -> None:
        """Start an election: enter the next term and request the votes of the others.

        With `transfer`, the leader is transferring leadership to this replica. Voters then reply despite
        recent contact with a leader.
        """
        replica, log = self._replica, self._replica.log
        self._election.begin_vote(replica.me, now)
        for voter in self._others():
            term = self._election.term
            request = Vote(replica.group, replica.me, term, log.last_index, log.last_term, transfer)
            replica.send(voter, request)

    def _others(self) -> list[ReplicaId]:
        members = self._replica.members
        voters = dict.fromkeys((*members.voters, *members.outgoing))
        return [ReplicaId(voter) for voter in voters if voter != self._replica.me]

    def take(self, message: PreVoteReply | VoteReply) -> None:
        """Count a reply. Replies to earlier elections are ignored."""
        election = self._election
        match message:
            case PreVoteReply(granted=True):
                belongs = election.role is Role.PRE_CANDIDATE and message.term == election.term + 1
            case PreVoteReply():
                belongs = election.role is Role.PRE_CANDIDATE and message.term == election.term
            case VoteReply():
                belongs = election.role is Role.CANDIDATE and message.term == election.term
        if belongs:
            election.record_vote(message.sender, granted=message.granted)

    def outcome(self) -> VoteResult:
        """Return whether the replies so far win the election, lose it or leave it open."""
        return count(self._replica.members, self._election.votes)

    # -- as a voter ------------------------------------------------------------------------------

    def on_pre_vote(self, message: PreVote, now: float) -> None:
        """Reply whether this replica would vote for the sender. A rejection carries this replica's term."""
        replica = self._replica
        granted = self._election.would_grant(message, replica.log, now)
        term = message.term if granted else self._election.term
        replica.send(message.sender, PreVoteReply(replica.group, replica.me, term, granted))

    def on_vote(self, message: Vote, now: float) -> None:
        """Grant or reject a request for a vote. The reply is sent only after the vote is stored."""
        replica = self._replica
        granted = self._election.grant(message, replica.log, now)
        reply = VoteReply(replica.group, replica.me, self._election.term, granted)
        replica.send(message.sender, reply)
