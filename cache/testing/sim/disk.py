"""A disk on virtual time, and a `Storage` on it. Unsynced data may be lost, and every operation can fail.

A `SimDisk` belongs to a host and outlives its processes. A `SimStorage` is one process's open store. The disk
holds a journal of checksummed commits, which stay in the system's cache until a sync completes. A process
crash loses the data not yet passed to the system. A power loss keeps a random prefix of the unsynced bytes,
so the last commit may be torn.

```python
disk = SimDisk(world.kernel, "host1")
disk.faults = DiskFaults(lie=0.1)          # one sync in ten falsely reports success
storage = SimStorage(disk, Identity("c", "n"))
...
process.kill()
disk.crash(power_loss=True)                # then open another SimStorage on it
```
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, TypeVar

import msgpack
from xxhash import xxh3_64_digest

from cache.cluster.raft.storage import records
from cache.cluster.raft.storage.base import PENDING_BYTES_MAX, Identity
from cache.cluster.raft.storage.memory import SortedRecords
from cache.cluster.raft.storage.recorded import Found, RecordedStorage, RecordReader
from cache.cluster.raft.storage.records import Change, Cut, PutRecord
from cache.errors import StorageError, StorageFullError
from cache.testing.sim.kernel import Kernel

T = TypeVar("T")

HEADER_BYTES: Final = 12
"""Length (4) and checksum (8) before each commit in the journal."""


@dataclass(slots=True)
class DiskFaults:
    """The faults of a simulated disk. Probabilities range from 0 to 1."""

    latency: tuple[float, float] = (0.0005, 0.002)
    """Minimum and maximum seconds of a sync."""
    eio: float = 0.0
    """Probability that a sync fails. Its data may or may not be durable."""
    lie: float = 0.0
    """Probability that a sync reports success but makes nothing durable."""
    flip: float = 0.0
    """Probability that a read returns one wrong bit. The stored record stays intact."""
    torn: float = 0.0
    """Probability that a power loss tears the first unsynced commit."""
    full: bool = False
    """Whether the disk has no free space."""


@dataclass(slots=True)
class SimDisk:
    """A simulated disk. `happened` counts faults by name, so that a test can assert that they occurred."""

    kernel: Kernel
    name: str
    capacity_bytes: int | None = None
    faults: DiskFaults = field(default_factory=DiskFaults)
    happened: Counter[str] = field(default_factory=Counter)
    sync_count: int = 0
    user: object = None
    """The storage that has the disk open."""
    name_kept: str | None = None
    """Name of the member whose disk it is."""
    kept: dict[str, Any] = field(default_factory=dict)  # Any: see `Environment.kept`
    """The store of the member. It outlives a process, but not a loss of power."""
    flushed: dict[str, bytes] = field(default_factory=dict)
    """The databases of jobs, as they were last flushed."""
    rng: Random = field(init=False)
    _journal: bytearray = field(default_factory=bytearray)
    _synced_bytes: int = 0
    content: SortedRecords = field(default_factory=SortedRecords)
    """The records that processes see: everything written, durable or not."""

    def __post_init__(self) -> None:
        self.rng = self.kernel.random(f"disk/{self.name}")

    # -- operations of a process -----------------------------------------------------------------

    def has_space(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` more fit on the disk. If not, count a "full" fault."""
        is_full = self.capacity_bytes is not None and (
            len(self._journal) + size_bytes > self.capacity_bytes
        )
        if self.faults.full or is_full:
            self.happened["full"] += 1
            return False
        return True

    def write(self, frame: bytes) -> None:
        """Append bytes to the system's cache."""
        self._journal += frame

    def sync(self) -> bool:
        """Make the written data durable. Return False if the device reports a failure."""
        self.sync_count += 1
        if self._happens("eio", self.faults.eio):
            return False
        if not self._happens("lie", self.faults.lie):
            self._synced_bytes = len(self._journal)
        return True

    def keep_name(self, proposed: str) -> str:
        """Return the stored member name, storing `proposed` first if there is none."""
        if self.name_kept is None:
            self.name_kept = proposed
        return self.name_kept

    def recover(self) -> None:
        """Replay the journal up to the first incomplete commit, and compact it into a new journal."""
        self.content = SortedRecords()
        data, position = bytes(self._journal), 0
        while changes := _parse(data, position):
            self.content.apply(changes[1])
            position = changes[0]
        if position < len(data):
            self.happened["torn"] += 1
        everything: list[Change] = [PutRecord(*item) for item in self.content.content.items()]
        self._journal = bytearray(_frame(everything))
        self._synced_bytes = len(self._journal)

    def reads(self, packed: bytes) -> bytes:
        """Return a record as a read sees it, possibly with a flipped bit."""
        if not self._happens("flip", self.faults.flip):
            return packed
        return _flipped(packed, self.rng.randrange(8 * len(packed)))

    # -- faults ----------------------------------------------------------------------------------

    def copy_from(self, original: SimDisk) -> None:
        """Replace the content by a snapshot of another disk."""
        self._journal, self.name_kept = bytearray(original._journal), original.name_kept
        self.flushed = dict(original.flushed)
        self.recover()

    def crash(self, *, power_loss: bool) -> None:
        """Simulate a crash of the process that uses the disk, or with `power_loss` of the machine."""
        self.user = None
        if power_loss:
            self.kept.clear()
        unsynced = len(self._journal) - self._synced_bytes
        if power_loss and unsynced:
            kept = self.rng.randrange(unsynced + 1)
            if self.rng.random() < self.faults.torn:
                kept = self.rng.randrange(1, self._commit_bytes(self._synced_bytes))
            if kept < unsynced:
                self.happened["lost"] += 1
            del self._journal[self._synced_bytes + kept :]

    def _commit_bytes(self, position: int) -> int:
        """Return the length of the commit that begins at `position`."""
        return HEADER_BYTES + int.from_bytes(self._journal[position : position + 4], "big")

    def rot(self, position: bytes) -> None:
        """Permanently corrupt one record.

        Raises:
            KeyError: there is no such record.
        """
        packed = self.content.content[position]
        damaged = _flipped(packed, self.rng.randrange(8 * len(packed)))
        self.happened["rot"] += 1
        change = PutRecord(position, damaged)
        self.content.apply([change])
        self._journal += _frame([change])
        self._synced_bytes = len(self._journal)

    def _happens(self, fault: str, part: float) -> bool:
        # Drawn even for probability 0, so that changing one fault does not shift the others.
        happens = self.rng.random() < part
        self.happened[fault] += happens
        return happens


def _flipped(data: bytes, bit: int) -> bytes:
    flipped = bytearray(data)
    flipped[bit // 8] ^= 1 << bit % 8
    return bytes(flipped)


def _frame(changes: Sequence[Change]) -> bytes:
    rows = [
        (0, c.position, c.packed) if isinstance(c, PutRecord) else (1, c.first, c.end)
        for c in changes
    ]
    payload: bytes = msgpack.packb(rows)
    return len(payload).to_bytes(4, "big") + xxh3_64_digest(payload) + payload


def _parse(data: bytes, position: int) -> tuple[int, list[Change]] | None:
    """Return the end and the changes of the commit at `position`, or None if it is incomplete."""
    start = position + HEADER_BYTES
    end = start + int.from_bytes(data[position : position + 4], "big")
    payload = data[start:end]
    if start > len(data) or end > len(data):
        return None
    if xxh3_64_digest(payload) != data[position + 4 : start]:
        return None
    rows = msgpack.unpackb(payload)
    return end, [Cut(one, two) if is_cut else PutRecord(one, two) for is_cut, one, two in rows]


class _DiskReader:
    """Reads records, subject to the disk's faults."""

    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk

    def find(self, position: bytes) -> bytes | None:
        """Return the record at `position`, or None."""
        packed = self._disk.content.find(position)
        return None if packed is None else self._disk.reads(packed)

    def find_from(self, first: bytes, end: bytes, limit: int) -> Found:
        """Return the records of a range."""
        found = self._disk.content.find_from(first, end, limit)
        return [(position, self._disk.reads(packed)) for position, packed in found]


class SimStorage(RecordedStorage):
    """A `Storage` on a simulated disk. As in `SqliteStorage`, all commits that wait are synced at once."""

    def __init__(
        self, disk: SimDisk, identity: Identity, *, pending_bytes_max: int = PENDING_BYTES_MAX
    ) -> None:
        super().__init__(identity, pending_bytes_max=pending_bytes_max)
        self.disk = disk
        self._waiting: deque[tuple[bytes, asyncio.Future[None]]] = deque()
        self._syncing: list[asyncio.Future[None]] = []
        self._idle: asyncio.Future[None] | None = None

    async def _start(self) -> None:
        if self.disk.user is not None:
            raise StorageError(f"disk {self.disk.name} is open in {self.disk.user!r}")
        self.disk.user = self
        self.disk.recover()
        reader = _DiskReader(self.disk)
        if self.disk.content.content:
            packed = reader.find(records.IDENTITY_POSITION)
            records.check_identity(packed, self.identity, f"disk {self.disk.name}")
        else:
            await self._submit([records.pack_identity(self.identity)])

    async def _end(self) -> None:
        while self._syncing or self._waiting:
            self._idle = asyncio.get_running_loop().create_future()
            await self._idle
        if self.disk.user is self:
            self.disk.user = None

    def _submit(self, changes: Sequence[Change]) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.disk.content.apply(changes)
        self._waiting.append((_frame(changes), future))
        if not self._syncing:
            self._write()
        return future

    async def _read(self, job: Callable[[RecordReader], T]) -> T:
        return job(_DiskReader(self.disk))

    def _write(self) -> None:
        """Write all queued commits and start a sync."""
        works = list(self._waiting)
        if not self.disk.has_space(sum(len(frame) for frame, _ in works)):
            self._fail(StorageFullError(f"disk {self.disk.name} is full"))
            return
        self._waiting.clear()
        for frame, _ in works:
            self.disk.write(frame)
        self._syncing = [future for _, future in works]
        seconds = self.disk.rng.uniform(*self.disk.faults.latency)
        asyncio.get_running_loop().call_later(seconds, self._synced)

    def _synced(self) -> None:
        if not self.disk.sync():
            self._fail(StorageError(f"disk {self.disk.name}: input/output error"))
            return
        done, self._syncing = self._syncing, []
        for future in done:
            _resolve(future, None)
        if self._waiting:
            self._write()
        else:
            _resolve(self._idle, None)

    def _fail(self, error: Exception) -> None:
        """Stop the storage and fail every pending commit."""
        futures = [*self._syncing, *(future for _, future in self._waiting)]
        self._syncing = []
        self._waiting.clear()
        self._stop(error)
        for future in futures:
            _resolve(future, error)
        _resolve(self._idle, None)


def _resolve(
    future: asyncio.Future[Any] | None,  # Any: its result
    error: Exception | None,
) -> None:
    if future is None or future.done():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
        future.exception()  # Mark it as retrieved: the storage reports its failure itself.
