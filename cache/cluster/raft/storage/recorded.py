"""The base class of all stores: implements `Storage` on top of records.

A subclass defines how it opens and closes, makes changes durable (`_submit`) and reads records (`_read`).
The states of the groups are kept in memory. `commit` updates them at once, so the next commit builds on them.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final, Protocol, TypeVar

from cache.cluster.raft.storage import records
from cache.cluster.raft.storage.base import (
    PENDING_BYTES_MAX,
    READ_BYTES_MAX,
    GroupState,
    Identity,
    StorageState,
    StoredLogEntry,
    Write,
)
from cache.cluster.raft.storage.records import Change, PutRecord
from cache.errors import ClosedError, CorruptStorageError, OverloadedError, WrongLoopError

T = TypeVar("T")

PAGE: Final = 256
"""Records that are read at a time."""

Found = list[tuple[bytes, bytes]]


class RecordReader(Protocol):
    """Looks up records by position."""

    def find(self, position: bytes) -> bytes | None:
        """Return the record at `position`, or None."""
        ...

    def find_from(self, first: bytes, end: bytes, limit: int) -> Found:
        """Return up to `limit` positions and records, in order, from `first` up to but excluding `end`."""
        ...


class RecordedStorage(ABC):
    """A `Storage` made of records."""

    def __init__(self, identity: Identity, *, pending_bytes_max: int = PENDING_BYTES_MAX) -> None:
        self.identity = identity
        self._pending_bytes_max = pending_bytes_max
        self._pending_bytes = 0
        self._state = StorageState.NEW
        self._failure: Exception | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._groups: dict[str, GroupState | CorruptStorageError] = {}
        self._incoming: dict[str, tuple[int, int, int] | None] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.identity.node}: {self._state.value}>"

    # -- for subclasses --------------------------------------------------------------------------

    @abstractmethod
    async def _start(self) -> None:
        """Open the records, or create the store. Reject a store with another identity."""

    @abstractmethod
    async def _end(self) -> None:
        """Make the submitted changes durable and release all resources; idempotent."""

    @abstractmethod
    def _submit(self, changes: Sequence[Change]) -> asyncio.Future[None]:
        """Store all changes or none, in the order of the calls; the future is done when they are durable."""

    @abstractmethod
    def _read(self, job: Callable[[RecordReader], T]) -> Awaitable[T]:
        """Run `job` where it sees the changes submitted before, and none submitted later."""

    # -- lifecycle -------------------------------------------------------------------------------

    @property
    def state(self) -> StorageState:
        """The lifecycle state of the store."""
        return self._state

    @property
    def failure(self) -> Exception | None:
        """The error that stopped the store, or None."""
        return self._failure

    async def open(self) -> None:
        """See `MemberStorage.open`."""
        if self._state is StorageState.OPEN:
            return
        if self._state is StorageState.STOPPED:
            await self._end()
        self._loop = asyncio.get_running_loop()
        self._failure, self._pending_bytes = None, 0
        self._groups, self._incoming = {}, {}
        try:
            await self._start()
            found = await self._read(lambda reader: list(_pages(reader, *records.GROUPS)))
        except BaseException:
            await self._end()
            raise
        for position, packed in found:
            name = records.group_name(position)
            try:
                self._groups[name] = records.unpack_group(position, packed)
            except CorruptStorageError as error:
                self._groups[name] = error
        self._state = StorageState.OPEN

    async def close(self) -> None:
        """See `MemberStorage.close`."""
        if self._state in (StorageState.OPEN, StorageState.STOPPED):
            self._state = StorageState.CLOSED
            await self._end()

    def _stop(self, error: Exception) -> None:
        """Stop the store, so that all later calls raise `error`."""
        if self._state is StorageState.OPEN:
            self._state = StorageState.STOPPED
            self._failure = error

    def _check(self) -> None:
        if self._state is StorageState.STOPPED and self._failure is not None:
            raise type(self._failure)(f"{self!r} has stopped: {self._failure}")
        if self._state is not StorageState.OPEN:
            raise ClosedError(f"{self!r} is not open; `await storage.open()` first")
        if asyncio.get_running_loop() is not self._loop:
            raise WrongLoopError(f"{self!r} belongs to another event loop")

    # -- groups and writes -----------------------------------------------------------------------

    def groups(self) -> list[str]:
        """See `MemberStorage.groups`."""
        self._check()
        return sorted(self._groups)

    def group(self, name: str) -> GroupState:
        """See `MemberStorage.group`."""
        self._check()
        state = self._groups.get(name, GroupState())
        if isinstance(state, CorruptStorageError):
            raise CorruptStorageError(f"{state}; Forget({name!r}) resets the group", state.record)
        return state

    def commit(self, *writes: Write) -> asyncio.Future[None]:
        """See `MemberStorage.commit`."""
        self._check()
        made = records.plan(writes, self.group, self._incoming.get)
        size_bytes = sum(len(c.packed) for c in made.changes if isinstance(c, PutRecord))
        if self._pending_bytes and self._pending_bytes + size_bytes > self._pending_bytes_max:
            raise OverloadedError(
                f"{self!r}: {self._pending_bytes} bytes are not durable yet, {size_bytes} more exceed "
                f"pending_bytes_max={self._pending_bytes_max}; wait for earlier commits"
            )
        self._incoming |= made.incoming
        for name, state in made.groups.items():
            if state is None:
                self._groups.pop(name, None)
            else:
                self._groups[name] = state
        self._pending_bytes += size_bytes
        future = self._submit(made.changes)
        future.add_done_callback(lambda _: self._settled(size_bytes))
        return future

    def _settled(self, size_bytes: int) -> None:
        self._pending_bytes -= size_bytes

    # -- reads -----------------------------------------------------------------------------------

    async def entries(
        self, group: str, first: int, last: int, *, size_bytes_max: int = READ_BYTES_MAX
    ) -> list[StoredLogEntry]:
        """See `MemberStorage.entries`."""
        state = self.group(group)
        if not state.base_index < first <= last <= state.last_index:
            raise ValueError(
                f"group {group!r}: entries {first} to {last} are not in the log, which has "
                f"{state.base_index + 1} to {state.last_index}"
            )

        def job(reader: RecordReader) -> list[StoredLogEntry]:
            return _entries(reader, group, first, last, size_bytes_max)

        return await self._read(job)

    async def chunk(self, group: str, number: int) -> bytes:
        """See `MemberStorage.chunk`."""
        snapshot = self.group(group).snapshot
        if snapshot is None or not 0 <= number < snapshot.chunk_count:
            raise ValueError(f"group {group!r}: no chunk {number}; the snapshot is {snapshot}")
        position = records.chunk_position(group, snapshot.index, snapshot.term, number)
        return await self._read(lambda reader: records.unpack(position, reader.find(position)))

    async def get(self, namespace: str, key: bytes) -> bytes | None:
        """See `Storage.get`."""
        self._check()
        position = records.key_position(namespace, key)
        packed = await self._read(lambda reader: reader.find(position))
        return None if packed is None else records.unpack(position, packed)

    async def verify(self) -> list[str]:
        """See `MemberStorage.verify`."""
        self._check()
        return await self._read(_verify)


def _pages(reader: RecordReader, first: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield all records of a range, reading a page at a time."""
    while page := reader.find_from(first, end, PAGE):
        yield from page
        first = page[-1][0] + b"\0"


def _entries(
    reader: RecordReader, group: str, first: int, last: int, size_bytes_max: int
) -> list[StoredLogEntry]:
    end = records.entry_position(group, last + 1)
    entries: list[StoredLogEntry] = []
    size_bytes = 0
    for position, packed in _pages(reader, records.entry_position(group, first), end):
        index = first + len(entries)
        if position != records.entry_position(group, index):
            break  # The entry is missing, which raises below.
        entry = records.unpack_entry(group, index, packed)
        size_bytes += len(entry.data)
        if entries and size_bytes > size_bytes_max:
            return entries
        entries.append(entry)
    if len(entries) != last - first + 1:
        records.unpack_entry(group, first + len(entries), None)
    return entries


def _verify(reader: RecordReader) -> list[str]:
    problems: dict[str, None] = {}
    present: dict[bytes, None] = {}
    for position, packed in _pages(reader, b"", b"\xff"):
        present[position] = None
        try:
            records.unpack(position, packed)
        except CorruptStorageError as error:
            problems[error.record] = None
    for position in [position for position in present if position[:1] == records.GROUPS[0]]:
        try:
            state = records.unpack_group(position, reader.find(position) or b"")
        except CorruptStorageError:
            continue  # Already reported above. The group's expected records are unknown.
        for expected in records.expected_positions(records.group_name(position), state):
            if expected not in present:
                problems[records.describe(expected)] = None
    return list(problems)
