"""`SharedState`: the state that every process of a host computes from the records of the shared log. Pure.

**Records.** A batch holds entries of one process. It stands in one frame, so that all of them count or none
does. A batch without entries ends its file.

**What is missing is noticed.** Each batch says how many entries its writer had applied. A reader that applied
fewer misses some, because readers skip what they cannot read. Within one life of the machine that is damage:
the system keeps what was written, whoever dies. After a restart of the machine the end of the file may be
missing, and nothing behind a gap counts. It is damage all the same if a batch says that the missing entries
were on the disk.
"""

from __future__ import annotations

from typing import Final

import msgspec

from cache.cluster.consistent.machine import ConsistentMachine
from cache.cluster.raft.messages import Kind, LogEntry
from cache.cluster.raft.sessions import Applied, AppliedState

VERSION: Final = 1
"""Of the format of heads and batches."""

LEAP: Final = 1 << 24
"""Indexes left out after a restart of the machine: more than entries that a power cut can take away."""


class Head(msgspec.Struct, frozen=True, array_like=True):
    """Describes where a file begins."""

    version: int
    boot: str
    """The life of the machine in which it was made."""
    time: float
    """The log's time."""
    ahead: float
    """Seconds that the log's time is ahead of the machine's monotonic clock."""
    index: int
    """Entries are numbered from the next number on."""
    before: bytes
    """Mark of the file whose end it begins with; empty: none."""


class Operation(msgspec.Struct, frozen=True, array_like=True):
    """One entry of a batch; see `cache.cluster.raft.messages.Entry`."""

    kind: int
    data: bytes = b""
    session: int = 0
    sequence: int = 0
    answered: int = 0


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """Entries that one process appended together."""

    writer: int
    number: int
    """Which of that writer's batches it is."""
    time: float
    seen: int
    """Index of the last entry that the writer had applied."""
    flushed: int
    """All entries up to this index are on the disk, as the writer knows."""
    operations: tuple[Operation, ...] = ()


class DamagedError(Exception):
    """Entries are missing that were certainly written."""


class SharedState:
    """A replicated machine behind a table of sessions, as far as the log was read."""

    def __init__(self, machine: ConsistentMachine) -> None:
        self.machine = machine
        self._applied = AppliedState(machine)
        self.index = 0
        self.time = 0.0
        self.flushed = 0
        """All entries up to this index are on the disk, as far as any process said."""
        self.gap: int | None = None
        """Index after which entries are missing; nothing behind it is applied."""

    def restore(self, state: bytes) -> None:
        """Replace everything by what `snapshot` returned."""
        self._applied.restore(state)

    def begin(self, head: Head) -> None:
        """Go on from the beginning of a file, whose state this is."""
        self.index, self.time, self.gap = head.index, head.time, None

    def apply(self, batch: Batch, *, may_be_cut: bool) -> list[Applied]:
        """Apply a batch; return what became of its entries, or nothing if it does not count.

        Args:
            batch: comes next in the log.
            may_be_cut: whether the machine was restarted since it was written.

        Raises:
            DamagedError: entries before it are missing that were on the disk, or cannot have been lost.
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
        """Apply nothing behind a record that cannot be read.

        Raises:
            DamagedError: the machine was not restarted since it was written, so no lost power explains it.
        """
        if not may_be_cut:
            raise DamagedError(f"the record after entry {self.index} has changed")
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
                one.answered,
            )
        )

    def snapshot(self) -> bytes:
        """Return the state for another file to begin with."""
        return self._applied.snapshot()

    @property
    def session_count(self) -> int:
        """Sessions that are open."""
        return self._applied.session_count

    @property
    def due_at(self) -> float:
        """The log's time before which no session or lease expires; it takes an entry to expire one."""
        return self._applied.due_at
