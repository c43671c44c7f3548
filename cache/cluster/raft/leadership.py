"""The leader side of Raft: replicates and commits entries, confirms reads and changes configurations. Pure.

Each term of leadership has its own `Leadership`, so no state survives into the next. `flush` creates the
messages once per iteration of the event loop, so concurrent proposals are sent and written in one batch.

Source: Ongaro & Ousterhout 2014, §5.3, §5.4.2, §6, §8; dissertation §3.10, §4, §6.4, §10.2.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container

import msgspec

from cache.cluster.raft.changes import agreed, everyone, is_voter, joint, quorum, settled
from cache.cluster.raft.messages import (
    Append,
    AppendReply,
    Chunk,
    ChunkReply,
    Configuration,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    LogEntry,
    ReplicaId,
    TimeoutNow,
    encode,
)
from cache.cluster.raft.outputs import Reason
from cache.cluster.raft.progress import FollowerProgress, SendMode
from cache.cluster.raft.replica import Replica


class Leadership:
    """The leader of one term."""

    def __init__(self, replica: Replica, term: int, now: float) -> None:
        self.term = term
        self.reads = ReadRounds(replica.config.lease_duration)
        self.transfer_to: ReplicaId | None = None
        self.heartbeat_at = now
        self.requests: dict[int, int] = {}
        """The requests that wait for their entries to be applied, by index."""
        self._replica = replica
        self._log = replica.log
        self._head = replica.group, replica.me, term
        self._now = now
        self._began_at = now
        self._clock_base = replica.time
        self._durable = 0
        self._transfer_ends_at = 0.0
        self._removal_ends_at: float | None = None
        """Until then, removed replicas still get messages, so they learn that the change committed."""
        self._change_request: int | None = None
        self._made: dict[int, Append] = {}
        """Messages of the current flush, by the index of their first entry."""
        self._followers: dict[str, FollowerProgress] = {}
        self._add_followers(replica.log.last_index + 1, now)
        self.first_index = self.append(LogEntry(0, 0, kind=EntryKind.NOOP), now)
        """Index of this term's first entry. Committing it commits all earlier entries (§8)."""

    # -- proposals -------------------------------------------------------------------------------

    def append(self, entry: LogEntry, now: float, request: int | None = None) -> int:
        """Append `entry` with the next index, this term and the group's time; return its index."""
        place = self._log.last_index + 1
        time = self._time_at(now)
        self._replica.append(msgspec.structs.replace(entry, index=place, term=self.term, time=time))
        if request is not None:
            self.requests[place] = request
        return place

    def _time_at(self, now: float) -> float:
        return self._clock_base + max(0.0, now - self._began_at)

    def record_time(self, due_at: float, now: float) -> None:
        """Append an empty entry if the group's time has passed `due_at` but the log's time has not."""
        if self._log.last_time < due_at <= self._time_at(now):
            self.propose(LogEntry(0, 0, kind=EntryKind.NOOP), now)

    def propose(self, entry: LogEntry, now: float, request: int | None = None) -> Reason | None:
        """Append a proposal, or return the reason for rejecting it."""
        if self.transfer_to is not None:
            return Reason.TRANSFERRING
        size, limit = len(entry.data), self._replica.config.uncommitted_bytes_max
        if self._log.uncommitted_bytes + size > max(limit, size):  # A lone entry may be larger.
            return Reason.OVERLOADED
        self.append(entry, now, request)
        return None

    # -- members ---------------------------------------------------------------------------------

    def change(
        self, request: int, voters: tuple[str, ...], learners: tuple[str, ...], now: float
    ) -> Reason | None:
        """Begin a configuration change, or return the reason for rejecting it."""
        members, log = self._replica.members, self._log
        under_way = members.outgoing or self._replica.changes.index > log.commit
        if under_way or log.commit < self.first_index:
            return Reason.CHANGING
        named = (*voters, *learners)
        added = [voter for voter in voters if voter not in members.voters]
        if not voters or len(set(named)) < len(named) or not all(map(self._is_ready, added)):
            return Reason.BAD_MEMBERS
        if self.transfer_to is not None:
            return Reason.TRANSFERRING
        step = joint(members, voters, learners)
        self._change_request = request
        self._append_members(step, now, last=not step.outgoing)
        return None

    def _is_ready(self, replica: str) -> bool:
        """Return whether a learner has caught up. A lagging voter would delay commits."""
        progress = self._followers.get(replica)
        lag_max = self._replica.config.promotion_lag_max
        return progress is not None and progress.match + lag_max >= self._log.last_index

    def _append_members(self, members: Configuration, now: float, *, last: bool) -> None:
        entry = LogEntry(0, 0, kind=EntryKind.MEMBERS, data=encode(members))
        self.append(entry, now, self._change_request if last else None)
        self._add_followers(self._log.last_index, now)

    def _add_followers(self, next_index: int, now: float) -> None:
        for replica in everyone(self._replica.members):
            if replica != self._replica.me:
                self._followers.setdefault(replica, FollowerProgress(next_index, now, now))

    def _members_committed(self) -> None:
        """Continue a committed configuration change, even one that an earlier leader began."""
        members = self._replica.members
        if self._replica.changes.index > self._log.commit:
            return
        if members.outgoing:
            self._append_members(settled(members), self._now, last=True)
        else:
            self._removal_ends_at = self._now + self._replica.config.election_timeout_max

    def _drop_removed_followers(self) -> None:
        ends_at, committed = self._removal_ends_at, self._replica.changes.index <= self._log.commit
        if ends_at is not None and self._now >= ends_at and committed:
            named = everyone(self._replica.members)
            self._followers = {
                one: progress for one, progress in self._followers.items() if one in named
            }
            self._removal_ends_at = None

    @property
    def is_removed(self) -> bool:
        """Whether a committed configuration removed this leader's vote, so that it must step down (§6)."""
        replica = self._replica
        committed = replica.changes.index <= self._log.commit
        return committed and not is_voter(replica.members, replica.me)

    # -- replies of followers --------------------------------------------------------------------

    def on_reply(self, message: AppendReply | HeartbeatReply | ChunkReply, now: float) -> None:
        """Handle a follower's reply."""
        progress = self._followers.get(message.sender)
        if progress is None:
            return
        progress.last_contact_at = self._now = now
        match message:
            case AppendReply(accepted=True):
                if message.index <= self._log.last_index:
                    progress.accept(message.index, self._log, now)
                    self.advance()
                    self._continue_transfer()
            case AppendReply():
                progress.on_rejection(message, self._log)
            case ChunkReply():
                progress.chunk_arrived(message.index, message.offset, now)
            case HeartbeatReply():
                timeout = self._replica.config.election_timeout_min
                progress.on_heartbeat_reply(min(message.round, self.reads.round), now, timeout)

    def wrote(self) -> bool:
        """Count the leader's own log as durable for later outputs; return whether that commits entries."""
        self._durable = self._log.stable
        return self.advance()

    def advance(self) -> bool:
        """Commit the entries that a majority holds; return whether the commit index rose.

        Only an entry of this term commits by counting; older ones commit with it (§5.4.2, Figure 8).
        """
        index = agreed(self._replica.members, self._match_of)
        if index <= self._log.commit or self._log.term_at(int(index)) != self.term:
            return False
        # A new leader continues the latest change when it commits its own first entry.
        is_changing = self._log.commit < max(self._replica.changes.index, self.first_index)
        self._log.commit_to(int(index))
        if is_changing:
            self._members_committed()
        return True

    def _match_of(self, replica: str) -> int:
        if replica == self._replica.me:
            return self._durable
        progress = self._followers.get(replica)
        return 0 if progress is None else progress.match

    def lag(self) -> dict[str, int]:
        """Return how many entries of the log each other replica is not known to hold, by replica."""
        last = self._log.last_index
        return {replica: last - progress.match for replica, progress in self._followers.items()}

    def snapshots_under_way(self) -> list[int]:
        """Return the indexes of the snapshots of which a follower has confirmed a part."""
        followers = self._followers.values()
        return [one.snapshot.index for one in followers if one.snapshot and one.offset]

    def _round_of(self, replica: str) -> int:
        if replica == self._replica.me:
            return self.reads.round
        progress = self._followers.get(replica)
        return 0 if progress is None else progress.round

    # -- reads -----------------------------------------------------------------------------------

    def read(self, request: int, now: float, *, lease: bool) -> None:
        """Queue a read. With `lease`, it needs no round of heartbeats while the lease lasts."""
        if lease and self.reads.has_lease(self._replica.members, self._round_of, now):
            self.reads.add_confirmed(request)
        else:
            self.reads.add(request)

    def take_readable(self) -> list[int]:
        """Return the reads that may be served once all committed entries are applied.

        They wait for this leader's first entry, because the writes of earlier leaders commit with it.
        """
        if self._log.commit < self.first_index:
            return []
        return self.reads.take_confirmed(self._replica.members, self._round_of)

    # -- leaving ---------------------------------------------------------------------------------

    def transfer(self, target: ReplicaId | None, now: float) -> None:
        """Stop taking proposals, bring a voter up to date, and make it campaign (§3.10)."""
        voters = [v for v in self._replica.members.voters if v != self._replica.me]
        if target is None:
            target = ReplicaId(max(voters, key=lambda v: (self._match_of(v), v), default=""))
        if target not in voters:
            return
        self.transfer_to = target
        self._transfer_ends_at = now + self._replica.config.election_timeout_max
        self._continue_transfer()

    def _continue_transfer(self) -> None:
        target = self.transfer_to
        if target is not None and self._match_of(target) == self._log.last_index:
            self.reads.break_lease()
            self._replica.send(target, TimeoutNow(*self._head))

    # -- time ------------------------------------------------------------------------------------

    def last_contact_at(self, now: float) -> float:
        """Return the latest instant since which a majority of the voters has replied."""

        def last_contact(replica: str) -> float:
            progress = self._followers.get(replica)
            return now if progress is None else progress.last_contact_at

        return agreed(self._replica.members, last_contact)

    def heartbeat(self, now: float) -> None:
        """Send heartbeats, and abort a leadership transfer that has timed out."""
        config = self._replica.config
        self._now = now
        self.heartbeat_at = now + config.heartbeat_interval
        if self.transfer_to is not None and now >= self._transfer_ends_at:
            self.transfer_to = None
        self._continue_transfer()
        self._drop_removed_followers()
        self._begin_round(self._followers)

    def _begin_round(self, asked: Container[str]) -> None:
        round_, time = self.reads.begin_round(self._now), self._time_at(self._now)
        for replica, progress in self._followers.items():
            if replica in asked:
                commit = min(progress.match, self._log.commit)
                self._replica.send(ReplicaId(replica), Heartbeat(*self._head, commit, round_, time))

    def _promptness(self, replica: str) -> tuple[float, float]:
        """Rank a voter by the latest round that it has confirmed, and then by how early."""
        progress = self._followers.get(replica)
        return (-math.inf, 0.0) if progress is None else (-progress.round, progress.round_at)

    # -- sending ---------------------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """Create the messages that are due."""
        self._now = now
        if self.reads.round_wanted:
            # A bare majority confirms reads. If one of it is silent, the next `heartbeat` asks all.
            self._begin_round(quorum(self._replica.members, self._promptness))
        self._made.clear()
        for replica, progress in self._followers.items():
            self._send_entries(ReplicaId(replica), progress)

    def _send_entries(self, to: ReplicaId, progress: FollowerProgress) -> None:
        if progress.needs_latest_snapshot(self._log):
            progress.send_snapshot(self._replica.snapshot, self._now)
        match progress.state:
            case SendMode.SNAPSHOT:
                self._send_chunk(to, progress)
            case SendMode.PROBE:
                if not progress.waiting:
                    progress.waiting = True
                    self._send(to, progress, self._append_from(progress.next))
            case SendMode.REPLICATE:
                self._pipeline(to, progress)

    def _pipeline(self, to: ReplicaId, progress: FollowerProgress) -> None:
        inflight_max = self._replica.config.inflight_max
        while progress.next <= self._log.last_index and len(progress.inflight) < inflight_max:
            message = self._append_from(progress.next)
            progress.sent(message.entries[-1].index, self._now)
            self._send(to, progress, message)
        if not progress.inflight and self._is_commit_urgent(progress):
            self._send(to, progress, self._append_from(progress.next))

    def _is_commit_urgent(self, progress: FollowerProgress) -> bool:
        """Return whether a follower needs the commit index before the next entries or heartbeat carry it.

        Only the leader responds to calls. But a follower acts on a change of members, and on the first
        command, which shows that the group has state.
        """
        is_news = progress.commit_sent < min(self._log.commit, progress.match)
        return is_news and progress.commit_sent <= max(
            self.first_index, self._replica.changes.index
        )

    def _append_from(self, start: int) -> Append:
        """Return the message from `start`. Followers at that index share it, so it is encoded once."""
        made = self._made.get(start)
        if made is None:
            prev_term = self._log.term_at(start - 1)
            assert prev_term is not None, "the entry before is known, or a snapshot is sent"
            entries = self._log.slice(start, self._replica.config.append_bytes_max)
            made = Append(*self._head, start - 1, prev_term, self._log.commit, entries)
            self._made[start] = made
        return made

    def _send(self, to: ReplicaId, progress: FollowerProgress, message: Append) -> None:
        known = message.prev_index + len(message.entries)
        progress.commit_sent = max(progress.commit_sent, min(message.commit, known))
        self._replica.send(to, message)

    def _send_chunk(self, to: ReplicaId, progress: FollowerProgress) -> None:
        snapshot = progress.snapshot
        if progress.waiting or snapshot is None:
            return
        progress.waiting = True
        end = progress.offset + self._replica.config.snapshot_chunk_bytes
        part, size = snapshot.data[progress.offset : end], len(snapshot.data)
        bare = msgspec.structs.replace(snapshot, data=b"")
        self._replica.send(to, Chunk(*self._head, bare, size, progress.offset, part))


class ReadRounds:
    """Confirms a leader's reads, by a round of heartbeats or by its lease.

    A read must see every write that was acknowledged before it. The leader confirms that it still led *after*
    the read arrived, and responds from a state with all committed entries.

    * *Round*: a majority replied to a heartbeat that was sent after the read arrived. This needs no clock.
    * *Lease*: a majority replied to a heartbeat sent less than `lease_duration` ago, so it cannot elect
      another leader yet. This is correct while no clock is off by more than `clock_drift_max`. Sending
      `TimeoutNow` ends the lease for the whole term, because that election skips the quiet period and the
      message may arrive after the transfer was aborted.

    Source: Ongaro's dissertation, 2014, §6.4, §6.4.1, §3.10.
    """

    def __init__(self, lease_duration: float) -> None:
        self.round = 0
        """The latest round that began."""
        self.lease_broken = False
        self._lease_duration = lease_duration
        self._began_at: dict[int, float] = {}
        self._new: list[int] = []
        self._waiting: deque[tuple[int, int]] = deque()

    @property
    def round_wanted(self) -> bool:
        """Whether any read is waiting for a round to begin."""
        return bool(self._new)

    def add(self, read: int) -> None:
        """Queue a read for the next round, because the current round began before the read."""
        self._new.append(read)

    def add_confirmed(self, read: int) -> None:
        """Queue a read that needs no round."""
        self._waiting.appendleft((0, read))

    def begin_round(self, now: float) -> int:
        """Begin a round of heartbeats, at `now`, for all reads that came before."""
        self.round += 1
        self._began_at = {
            round_: at for round_, at in self._began_at.items() if now - at < self._lease_duration
        }
        self._began_at[self.round] = now
        self._waiting.extend((self.round, read) for read in self._new)
        self._new.clear()
        return self.round

    def take_confirmed(self, members: Configuration, round_of: Callable[[str], int]) -> list[int]:
        """Return the reads whose round a majority has confirmed."""
        confirmed: list[int] = []
        agreed_round = agreed(members, round_of) if self._waiting else 0
        while self._waiting and self._waiting[0][0] <= agreed_round:
            confirmed.append(self._waiting.popleft()[1])
        return confirmed

    def break_lease(self) -> None:
        """Stop serving lease reads in this term."""
        self.lease_broken = True

    def has_lease(self, members: Configuration, round_of: Callable[[str], int], now: float) -> bool:
        """Return whether the lease is valid, so that no other leader can exist yet."""
        if self.lease_broken:
            return False
        began_at = self._began_at.get(int(max(0, agreed(members, round_of))))
        return began_at is not None and now < began_at + self._lease_duration
