"""An in-memory store with the same checks as a durable one.

Tests restart a replica by passing the store's `content` to the next store, like a disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import TypeVar

from sortedcontainers import SortedDict

from cache.cluster.raft.storage import records
from cache.cluster.raft.storage.base import PENDING_BYTES_MAX, Identity
from cache.cluster.raft.storage.recorded import Found, RecordedStorage, RecordReader
from cache.cluster.raft.storage.records import Change, Cut

T = TypeVar("T")


class SortedRecords:
    """Records in memory, by position; a `RecordReader`."""

    def __init__(self) -> None:
        self.content: SortedDict[bytes, bytes] = SortedDict()

    def apply(self, changes: Iterable[Change]) -> None:
        """Apply `changes` in order."""
        for change in changes:
            if isinstance(change, Cut):
                for position in list(self._between(change.first, change.end)):
                    del self.content[position]
            else:
                self.content[change.position] = change.packed

    def _between(self, first: bytes, end: bytes) -> Iterable[bytes]:
        return self.content.irange(first, end, (True, False))

    def find(self, position: bytes) -> bytes | None:
        """Return the record at `position`, or None."""
        return self.content.get(position)

    def find_from(self, first: bytes, end: bytes, limit: int) -> Found:
        """Return the records of a range."""
        return [(p, self.content[p]) for p in islice(self._between(first, end), limit)]


class MemoryStorage(RecordedStorage):
    """A `Storage` that lasts as long as its `content`.

    An ack means: the commit is in the memory of this process. Use it for tests, and for groups with enough
    members.
    """

    def __init__(
        self,
        identity: Identity,
        content: SortedRecords | None = None,
        *,
        pending_bytes_max: int = PENDING_BYTES_MAX,
    ) -> None:
        """Create a store; pass the `content` of an earlier store to continue from it."""
        super().__init__(identity, pending_bytes_max=pending_bytes_max)
        self.content = SortedRecords() if content is None else content

    async def _start(self) -> None:
        packed = self.content.find(records.IDENTITY_POSITION)
        if packed is None:
            self.content.apply([records.pack_identity(self.identity)])
        else:
            records.check_identity(packed, self.identity, "this memory")

    async def _end(self) -> None:
        """Do nothing, because no commit is ever pending."""

    def _submit(self, changes: Sequence[Change]) -> asyncio.Future[None]:
        self.content.apply(changes)
        future = asyncio.get_running_loop().create_future()
        future.set_result(None)
        return future

    async def _read(self, job: Callable[[RecordReader], T]) -> T:
        return job(self.content)
