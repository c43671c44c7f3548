"""The follower side of Raft: handles a leader's entries, heartbeats and snapshots. Pure.

Source: Ongaro & Ousterhout 2014, §5.3 and Figure 2 (AppendEntries), §7 (InstallSnapshot).
"""

from __future__ import annotations

import msgspec

from cache.cluster.raft.messages import (
    Append,
    AppendReply,
    Chunk,
    ChunkReply,
    GroupId,
    Heartbeat,
    HeartbeatReply,
    ReplicaId,
    Snapshot,
)
from cache.cluster.raft.replica import Replica


class Following:
    """Keeps one replica's log equal to its leader's. The caller has compared the terms."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._incoming = Incoming()

    def handle(self, message: Append | Heartbeat | Chunk) -> None:
        """Handle a message from the leader, and reply."""
        match message:
            case Append():
                self._replica.send(message.sender, self._append(message))
            case Heartbeat():
                # The leader knows that entries up to here are equal, so this needs no comparison.
                self._replica.log.commit_to(min(message.commit, self._replica.log.last_index))
                self._replica.heartbeat_time = message.term, message.time
                reply = HeartbeatReply(*self._head(message.term), message.round)
                self._replica.send(message.sender, reply)
            case Chunk():
                self._replica.send(message.sender, self._take_chunk(message))

    def _head(self, term: int) -> tuple[GroupId, ReplicaId, int]:
        return self._replica.group, self._replica.me, term

    def _append(self, message: Append) -> AppendReply:
        """Merge the message's entries. The reply confirms only the prefix that is proven to match."""
        log, head = self._replica.log, self._head(message.term)
        last = message.prev_index + len(message.entries)
        if last <= log.commit:
            return AppendReply(*head, True, log.commit)  # Committed, so every leader has it.
        entries, prev_index, prev_term = message.entries, message.prev_index, message.prev_term
        if prev_index < log.commit:
            entries = entries[log.commit - prev_index :]  # Skip committed, maybe compacted entries.
        elif log.term_at(prev_index) != prev_term:
            return AppendReply(*head, False, prev_index, *log.find_conflict(prev_index, prev_term))
        self._replica.merge(entries)
        log.commit_to(min(message.commit, last))
        return AppendReply(*head, True, last)

    def _take_chunk(self, message: Chunk) -> AppendReply | ChunkReply:
        log, head = self._replica.log, self._head(message.term)
        if message.snapshot.index <= log.commit:
            return AppendReply(*head, True, log.commit)  # The log already covers the snapshot.
        held, snapshot = self._incoming.take(message)
        if snapshot is None:
            return ChunkReply(*head, message.snapshot.index, held)
        self._replica.install(snapshot)
        return AppendReply(*head, True, snapshot.index)


class Incoming:
    """Assembles a snapshot from its chunks.

    The follower reports how many bytes it has, and the leader continues from there. That handles lost,
    repeated and late chunks, and a leader that restarts the transfer.
    """

    def __init__(self) -> None:
        self._of: tuple[int, int, int, str] | None = None
        self._parts = bytearray()

    def take(self, chunk: Chunk) -> tuple[int, Snapshot | None]:
        """Add a chunk; return the number of bytes received, and the snapshot once it is complete.

        Chunks of two leaders are never mixed, because different releases may encode one state differently.
        """
        identity = (chunk.term, chunk.snapshot.index, chunk.snapshot.term, chunk.sender)
        if self._of is None or identity > self._of:
            self._of, self._parts = identity, bytearray()
        elif identity != self._of:
            return 0, None  # A newer snapshot is already being received.
        if chunk.offset == len(self._parts):
            self._parts += chunk.data
        held = len(self._parts)
        if held < chunk.size:
            return held, None
        data = bytes(self._parts)
        self.drop()
        return held, msgspec.structs.replace(chunk.snapshot, data=data)

    def drop(self) -> None:
        """Discard the partly received snapshot."""
        self._of, self._parts = None, bytearray()
