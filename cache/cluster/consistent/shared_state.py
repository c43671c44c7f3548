"""`SharedState`: the state that every process of a host computes from the records of the shared log. Pure.

**Records.** A batch holds entries of one process in one frame, so they apply atomically. An empty batch ends
its file.

**Gaps.** Each batch carries the index that its writer had applied. A reader that is below that index has
skipped unreadable entries. Without a reboot that is damage, because the system keeps the writes of a dead
process. After a reboot the end of the file may be missing, and readers ignore everything after the gap. The
gap is still damage if a batch or a receipt (`shared_log.py`) states that the missing entries were flushed.
"""

from __future__ import annotations

from typing import Final, Protocol

import msgspec

from cache.cluster.raft.calls import QueryMachine
from cache.cluster.raft.messages import Kind, LogEntry
from cache.cluster.raft.sessions import Applied, AppliedState

VERSION: Final = 1
"""Version of the format of heads and batches."""

LEAP: Final = 1 << 24
"""Indexes skipped after a reboot: more than the entries that a power cut can lose."""


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The first record of a log file."""

    version: int
    boot: str
    """Identifies the boot of the machine during which the file was created."""
    time: float
    """The log's time."""
    ahead: float
    """Seconds that the log's time is ahead of the machine's monotonic clock."""
    index: int
    """The index before the file's first entry."""
    before: bytes
    """Mark of the file that this one continues; empty if there is none."""


class Operation(msgspec.Struct, frozen=True, array_like=True):
    """One entry of a batch; see `cache.cluster.raft.messages.LogEntry`."""

    kind: int
    data: bytes = b""
    session: int = 0
    sequence: int = 0
    finished_through: int = 0


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """Entries that one process appended together."""

    writer: int
    number: int
    """Sequence number among the writer's batches."""
    time: float
    seen: int
    """Index of the last entry that the writer had applied."""
    flushed: int
    """The index up to which the writer knows the log to be on disk."""
    operations: tuple[Operation, ...] = ()


class DamagedError(Exception):
    """Entries are missing that were certainly written."""


class SizedMachine(QueryMachine, Protocol):
    """A `QueryMachine` that knows its size, and can continue after a loss."""

    @property
    def used_bytes(self) -> int:
        """The approximate size of a snapshot."""
        ...

    def note_loss(self, index: int) -> None:
        """Record that entries before `index` were lost."""
        ...


class SharedState:
    """The state machine and its sessions, up to the last entry read."""

    def __init__(self, machine: SizedMachine) -> None:
        self.machine = machine
        self._applied = AppliedState(machine)
        self.index = 0
        self.time = 0.0
        self.flushed = 0
        """The highest index that any process has reported as flushed to disk."""
        self.gap: int | None = None
        """Index after which entries are missing. Later entries are not applied."""

    def restore(self, state: bytes) -> None:
        """Replace the state with a result of `snapshot`."""
        self._applied.restore(state)

    def begin(self, head: Head) -> None:
        """Continue at the index and time of `head`. The state must be that file's initial state."""
        self.index, self.time, self.gap = head.index, head.time, None

    def apply(self, batch: Batch, *, may_be_cut: bool) -> list[Applied]:
        """Apply a batch; return the results of its entries, or none if it follows a gap.

        Args:
            batch: the next batch of the log.
            may_be_cut: whether the machine has rebooted since the batch was written.

        Raises:
            DamagedError: earlier entries are missing, and no power cut explains that.
        """
        if self.gap is None and batch.seen > self.index:
            self.gap = self.index
        if self.gap is not None:
            if not may_be_cut or batch.flushed > self.gap:
                raise DamagedError(f"entries after {self.gap} are missing")
            return []
        self.flushed = max(self.flushed, batch.flushed)
        self.time = max(self.time, batch.time)
        return [self._apply(one) for one in batch.operations]

    def note_flushed(self, index: int) -> None:
        """Record that all entries up to `index` are on disk."""
        self.flushed = max(self.flushed, index)

    def miss(self, *, may_be_cut: bool) -> None:
        """Record an unreadable record, so that no later one is applied.

        Raises:
            DamagedError: the machine has not rebooted since the write, so no power cut explains it.
        """
        if not may_be_cut:
            raise DamagedError(f"the record after entry {self.index} has changed or is missing")
        if self.gap is None:
            self.gap = self.index

    def _apply(self, one: Operation) -> Applied:
        self.index += 1
        return self._applied.apply(
            LogEntry(
                self.index,
                0,
                self.time,
                Kind(one.kind),
                one.data,
                one.session,
                one.sequence,
                one.finished_through,
            )
        )

    def snapshot(self) -> bytes:
        """Return the initial state for the next file."""
        return self._applied.snapshot()

    @property
    def session_count(self) -> int:
        """Number of open sessions."""
        return self._applied.session_count

    @property
    def due_at(self) -> float:
        """The log's time before which no session or lease expires; it takes an entry to expire one."""
        return self._applied.due_at
