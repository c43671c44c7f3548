"""The state that all sub-protocols of one replica share: id, log, configuration and outbox. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from cache.cluster.config.raft import RaftConfig
from cache.cluster.raft.changes import Changes
from cache.cluster.raft.log import RaftLog, size_of
from cache.cluster.raft.messages import (
    AnyMessage,
    Configuration,
    GroupId,
    LogEntry,
    ReplicaId,
    Snapshot,
)
from cache.cluster.raft.outputs import HardState, Output, Persist, RestoreSnapshot, SendMessage


@dataclass(slots=True)
class Replica:
    """The role-independent state of a replica. Its methods keep log and configuration in step."""

    group: GroupId
    me: ReplicaId
    config: RaftConfig
    log: RaftLog
    changes: Changes
    snapshot: Snapshot
    """The latest snapshot, with its data."""
    outbox: list[SendMessage] = field(default_factory=list)
    snapshot_unsaved: bool = False
    restore_due: bool = False
    """Whether the shell has yet to replace the applied state with `snapshot`."""
    heartbeat_time: tuple[int, float] = (0, 0.0)
    """The term and the group's time of the latest heartbeat received."""

    @property
    def members(self) -> Configuration:
        """The current configuration."""
        return self.changes.current

    @property
    def time(self) -> float:
        """The latest known time of the group. Heartbeats advance it while the log is idle.

        Only the leader of the last entry counts. Another leader's clock may be ahead of this log, and would
        expire a session before its holder expects that.
        """
        term, time = self.heartbeat_time
        return max(self.log.last_time, time if term == self.log.last_term else 0.0)

    @property
    def snapshot_interval_bytes(self) -> int:
        """Bytes of entries that are applied between two snapshots, and kept below one."""
        return max(self.config.snapshot_interval_bytes, len(self.snapshot.data))

    def resume(self, entries: tuple[LogEntry, ...]) -> None:
        """Read the configurations in the stored `entries`, and have the stored snapshot restored."""
        for entry in entries:
            if entry.index > self.snapshot.index:
                self.changes.take(entry)
        self.restore_due = self.snapshot.index > 0

    def send(self, to: ReplicaId, message: AnyMessage) -> None:
        """Put a message into the outbox."""
        self.outbox.append(SendMessage(to, message))

    def drain_outbox(self, outputs: list[Output]) -> None:
        """Move the messages of the outbox to `outputs`."""
        outputs += self.outbox
        self.outbox.clear()

    def take_persist(self, hard_state: HardState | None) -> Persist:
        """Return everything that has to be stored since the last call."""
        below, above, entries = self.log.take_unstable()
        snapshot = self.snapshot if self.snapshot_unsaved else None
        self.snapshot_unsaved = False
        return Persist(
            hard_state=hard_state,
            snapshot=snapshot,
            delete_below=below,
            delete_above=above,
            entries=entries,
        )

    def take_restore(self) -> RestoreSnapshot:
        """Return the output that `restore_due` calls for, and clear that flag."""
        self.restore_due = False
        return RestoreSnapshot(self.snapshot)

    def append(self, entry: LogEntry) -> None:
        """Append a leader's own entry."""
        self.log.append(entry)
        self.changes.take(entry)

    def merge(self, entries: tuple[LogEntry, ...]) -> None:
        """Merge a leader's entries into the log."""
        changed = self.log.merge(entries)
        if changed is None:
            return
        self.changes.truncate(changed - 1)
        for entry in entries:
            if entry.index >= changed:
                self.changes.take(entry)

    def save(self, index: int, data: bytes, sending: Iterable[int]) -> None:
        """Adopt a snapshot of the applied state at `index`, and compact the log.

        `sending` has the indexes of the snapshots that followers are receiving. The log keeps up to
        `snapshot_interval_bytes` of the entries after them, because a slow follower would otherwise need one
        snapshot after another.
        """
        term = self.log.term_at(index)
        if index <= self.snapshot.index or term is None:
            return  # A leader's snapshot arrived while this one was being made.
        time = self.log.entry_at(index).time
        self.snapshot = Snapshot(index, term, time, self.changes.at(index), data)
        self.snapshot_unsaved = True
        self.changes.compact(index)
        lowest = max(self.log.base_index, min((index - self.config.snapshot_trailing, *sending)))
        through, kept_bytes = index, 0
        while through > lowest and kept_bytes < self.snapshot_interval_bytes:
            kept_bytes += size_of(self.log.entry_at(through))
            through -= 1
        self.log.compact(through)

    def install(self, snapshot: Snapshot) -> None:
        """Install a leader's snapshot.

        If the log contains the snapshot's last entry, keep the log (§7, rule 6), because its later entries
        may already count towards a majority.
        """
        if self.log.term_at(snapshot.index) == snapshot.term:
            self.log.commit_to(snapshot.index)
            return
        self.log.restore(snapshot)
        self.changes.restore(snapshot)
        self.snapshot = snapshot
        self.snapshot_unsaved = self.restore_due = True
