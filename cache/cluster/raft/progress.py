"""The leader's record of each follower's log, which decides what to send next. Pure.

    PROBE      the last matching index is unknown: one message at a time, until one is accepted
    REPLICATE  the logs match up to `match`: messages are pipelined and tracked in `inflight`
    SNAPSHOT   the needed entries were compacted: the leader sends a snapshot in chunks

If a follower replies to heartbeats but accepts nothing for a while, the leader assumes a loss and probes.

Source: Ongaro's dissertation, 2014, §10.2.1 (pipelining); the three states are those of etcd's raft.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from cache.cluster.raft.log import RaftLog
from cache.cluster.raft.messages import AppendReply, Snapshot


class SendMode(Enum):
    """The mode in which the leader sends to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class FollowerProgress:
    """The replication progress of one follower."""

    next: int
    """Index of the entry to send next."""
    last_contact_at: float
    """Time of the follower's last reply in this term. The leader needs recent replies from a majority."""
    acked_at: float
    """Time at which the follower last accepted data, or sending resumed."""
    match: int = 0
    """The follower's log is durable and matches the leader's up to this index."""
    round: int = 0
    """The latest heartbeat round that the follower replied to."""
    round_at: float = 0.0
    """Time of that reply."""
    commit_sent: int = 0
    state: SendMode = SendMode.PROBE
    waiting: bool = False
    """Whether a probe or a chunk is in flight."""
    inflight: deque[int] = field(default_factory=deque)
    """Index of the last entry of each message in flight."""
    snapshot: Snapshot | None = None
    """The snapshot being sent. A newer one does not interrupt a transfer that makes progress."""
    offset: int = 0
    """Bytes of the snapshot that the follower has confirmed."""

    def probe(self) -> None:
        """Start probing again after the last matching index."""
        self.state, self.waiting, self.snapshot = SendMode.PROBE, False, None
        self.next = self.match + 1
        self.inflight.clear()

    def needs_latest_snapshot(self, log: RaftLog) -> bool:
        """Return whether `log` has dropped the entries that the follower needs next.

        Those follow its own log, or the snapshot being sent. A partly confirmed snapshot is not replaced.
        """
        if self.snapshot is None:
            return self.next <= log.base_index
        return not self.offset and self.snapshot.index < log.base_index

    def send_snapshot(self, snapshot: Snapshot, now: float) -> None:
        """Begin to send a snapshot."""
        self.state, self.waiting = SendMode.SNAPSHOT, False
        self.snapshot, self.offset, self.acked_at = snapshot, 0, now
        self.inflight.clear()

    def sent(self, last: int, now: float) -> None:
        """Record that the entries up to `last` are in flight."""
        if not self.inflight:
            self.acked_at = now
        self.inflight.append(last)
        self.next = last + 1

    def accept(self, index: int, log: RaftLog, now: float) -> None:
        """Record that the follower's log matches up to `index`."""
        self.match = max(self.match, index)
        self.next = max(self.next, self.match + 1)
        self.acked_at = now
        while self.inflight and self.inflight[0] <= self.match:
            self.inflight.popleft()
        if self.state is SendMode.PROBE or self._is_past_snapshot(log):
            self.probe()
            self.state = SendMode.REPLICATE

    def _is_past_snapshot(self, log: RaftLog) -> bool:
        """Return whether the snapshot being sent is no longer needed. A newer one may have to follow."""
        if self.snapshot is None:
            return False
        return self.match >= min(self.snapshot.index, log.base_index)

    def on_rejection(self, reply: AppendReply, log: RaftLog) -> None:
        """Lower `next` after a rejected `Append`. Stale rejections are ignored."""
        if reply.index <= self.match or self.state is SendMode.SNAPSHOT:
            return
        if self.state is SendMode.REPLICATE:
            self.probe()
        elif reply.index == self.next - 1:
            common, _ = log.find_conflict(reply.hint_index, reply.hint_term)
            self.next = max(self.match + 1, min(reply.index, common + 1))
            self.waiting = False

    def chunk_arrived(self, index: int, offset: int, now: float) -> None:
        """Continue the snapshot at `offset`.

        Each offset counts once, because network duplicates would multiply if every reply triggered a chunk.
        """
        if self.snapshot is None or self.snapshot.index != index:
            return
        if self.offset < offset <= len(self.snapshot.data):
            self.offset = offset
            self.acked_at = now
            self.waiting = False

    def on_heartbeat_reply(self, round_: int, now: float, timeout: float) -> None:
        """Record a heartbeat reply, and schedule a resend of data that seems lost."""
        if round_ > self.round:
            self.round, self.round_at = round_, now
        late = now - self.acked_at >= timeout
        if self.state is SendMode.PROBE:
            self.waiting = False
        elif self.state is SendMode.SNAPSHOT and late:
            self.waiting = False
            self.offset = 0  # The follower replies with its actual offset.
            self.acked_at = now
        elif self.state is SendMode.REPLICATE and self.inflight and late:
            self.probe()
