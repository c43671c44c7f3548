"""The interface of durable storage: replicated logs, and key-value pairs for everything else.

A store holds *groups* and *namespaces*. A group has a hard state (term and vote, always together), a log with
consecutive indexes, and at most one finished snapshot. A namespace has keys with values. The store does not
interpret any of these bytes.

Only `commit(*writes)` changes a store. A commit is atomic, even across a crash, and durable before its future
is done. Commits become durable in call order. A failed device or a full disk stops the store: pending commits
and all later calls raise the same error until it is reopened.

The implementations are `memory`, `sqlite`, and for tests `cache.testing.sim.disk`. Each stores the
checksummed records that `records` defines.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from enum import Enum
from typing import Final, Protocol

import msgspec

FORMAT: Final = 1
"""Version of the record layout. A store with a later version is rejected."""

PENDING_BYTES_MAX: Final = 64 * 1024 * 1024
"""Default limit of committed bytes that are not durable yet."""

READ_BYTES_MAX: Final = 8 * 1024 * 1024
"""Default limit of the bytes that one call of `entries` returns."""


class Identity(msgspec.Struct, frozen=True):
    """The cluster and node that a store belongs to."""

    cluster: str
    node: str


class StoredHardState(msgspec.Struct, frozen=True):
    """The term and vote, which a replica must store before it replies."""

    term: int = 0
    vote: str = ""
    """The candidate that got the vote in `term`; empty if there is none."""


class StoredLogEntry(msgspec.Struct, frozen=True):
    """One entry of a log."""

    index: int
    """Position in the log, starting at 1."""
    term: int
    data: bytes


class StoredSnapshot(msgspec.Struct, frozen=True):
    """A finished snapshot: the state after the entry of that index and term."""

    index: int
    term: int
    chunk_count: int
    data: bytes = b""
    """Small metadata, such as the voters at `index`."""


class GroupState(msgspec.Struct, frozen=True):
    """The stored state of a group, without its entries and chunks."""

    hard_state: StoredHardState = StoredHardState()
    base_index: int = 0
    """The index before the first entry: 0, or that of the last compaction."""
    base_term: int = 0
    last_index: int = 0
    """Index of the last entry; `base_index` when the log is empty."""
    last_term: int = 0
    snapshot: StoredSnapshot | None = None


class SetHardState(msgspec.Struct, frozen=True):
    """Store term and vote."""

    group: str
    state: StoredHardState


class AppendToLog(msgspec.Struct, frozen=True):
    """Append entries. The first must directly follow the log's last entry."""

    group: str
    entries: Sequence[StoredLogEntry]


class Truncate(msgspec.Struct, frozen=True):
    """Remove the entries from `first_index` on; `last_term` is the term of the entry before it."""

    group: str
    first_index: int
    last_term: int


class Compact(msgspec.Struct, frozen=True):
    """Remove the entries up to `index`, which has `term`. An index past the end restarts the log there."""

    group: str
    index: int
    term: int


class SnapshotChunk(msgspec.Struct, frozen=True):
    """Store a part of an unfinished snapshot. Numbers count from 0, and chunk 0 restarts the snapshot."""

    group: str
    index: int
    term: int
    number: int
    data: bytes


class FinishSnapshot(msgspec.Struct, frozen=True):
    """Replace the group's snapshot with one whose chunks are all stored. The log is unchanged."""

    group: str
    snapshot: StoredSnapshot


class RemoveGroup(msgspec.Struct, frozen=True):
    """Remove all records of a group, for example before its replica is fetched again."""

    group: str


class PutValue(msgspec.Struct, frozen=True):
    """Store a value."""

    namespace: str
    key: bytes
    value: bytes


class Delete(msgspec.Struct, frozen=True):
    """Remove a value; nothing happens if there is none."""

    namespace: str
    key: bytes


Write = (
    SetHardState
    | AppendToLog
    | Truncate
    | Compact
    | SnapshotChunk
    | FinishSnapshot
    | RemoveGroup
    | PutValue
    | Delete
)


class StorageState(Enum):
    """The lifecycle state of a store."""

    NEW = "new"
    OPEN = "open"
    STOPPED = "stopped"
    """The store failed and must be reopened; `failure` has the error."""
    CLOSED = "closed"


class MemberStorage(Protocol):
    """A durable store, bound to the event loop that opened it.

    Raises, in addition to the errors of each method:
        ClosedError: the store is not open.
        StorageError: the store has stopped with this error.
    """

    @property
    def state(self) -> StorageState:
        """The lifecycle state of the store."""
        ...

    @property
    def failure(self) -> Exception | None:
        """The error that stopped the store, or None."""
        ...

    async def open(self) -> None:
        """Open the store. After a crash it contains every acknowledged commit.

        Raises:
            StorageMismatchError: the store belongs to another cluster or node, or has a newer format.
            StorageError: the store is already open elsewhere.
            CorruptStorageError: the store cannot be read at all.
        """
        ...

    async def close(self) -> None:
        """Finish the pending commits and close the store; idempotent."""
        ...

    def groups(self) -> list[str]:
        """Return the sorted names of all groups, including damaged ones."""
        ...

    def group(self, name: str) -> GroupState:
        """Return a group's state after all commits so far; the initial state for an unknown group.

        Raises:
            CorruptStorageError: the group's record is damaged. `RemoveGroup` makes the group usable again.
        """
        ...

    def commit(self, *writes: Write) -> asyncio.Future[None]:
        """Store `writes` atomically; return a future that is done when they are durable.

        Cancelling the future does not undo them. If the call itself raises, nothing is stored.

        Raises:
            ValueError: a write does not fit the stored state (a gap in the log, a missing chunk).
            CorruptStorageError: a write concerns a damaged group.
            OverloadedError: too many bytes are pending.
            StorageFullError: from the future; the disk is full.
            StorageError: from the future; the device failed.
        """
        ...

    async def entries(
        self, group: str, first: int, last: int, *, size_bytes_max: int = READ_BYTES_MAX
    ) -> list[StoredLogEntry]:
        """Return the entries `first` to `last`, inclusive, up to `size_bytes_max` but at least one.

        Raises:
            ValueError: the range is outside the log.
            CorruptStorageError: an entry is damaged or missing.
        """
        ...

    async def chunk(self, group: str, number: int) -> bytes:
        """Return a chunk of the finished snapshot.

        Raises:
            ValueError: there is no such chunk.
            CorruptStorageError: the chunk is damaged or missing.
        """
        ...

    async def get(self, namespace: str, key: bytes) -> bytes | None:
        """Return the value of `key`, or None.

        Raises:
            CorruptStorageError: the record is damaged.
        """
        ...

    async def verify(self) -> list[str]:
        """Read everything; return the names of the records that are damaged or missing."""
        ...
