"""The format of a dump file, and the functions that write, lock and read it.

    cachegrid dump 1       one line: the file type and the format version
    records                length of the content (4 bytes, big-endian), its xxh3_64 (8 bytes), the content

Contents are MessagePack arrays: a `Header`, `Block` and `Evicted` records of each partition, and an `End`.
A file may be truncated anywhere if its writer was killed. The complete records before that point are valid.

The suffix and the lock (`flock`) show the state of a file:

    *.dump-new     locked: about to be renamed; unlocked: its writer was killed
    *.dump         locked: being written or read; unlocked: waiting for a reader
    *.dump-read    locked: loaded by a member that still keeps it; unlocked: that member was killed, and the
                   file is waiting for another reader
"""

from __future__ import annotations

import errno
import io
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from xxhash import xxh3_64_digest

from cache.clock import Clock
from cache.cluster.dumps.footprint import Footprint
from cache.cluster.dumps.messages import GuardState, Share
from cache.cluster.dumps.rules import AgreedTime, Runs, Span
from cache.cluster.hlc import wall_of
from cache.cluster.replication.messages import Evictions, OperationRecord
from cache.descriptors import is_descriptor_limit
from cache.file_locks import HAS_FILE_LOCKS, lock_file, unlock_file
from cache.file_owners import make_folders
from cache.forks import watch

MAGIC: Final = b"cachegrid dump "
"""The first bytes of a dump, in every format version."""

TOO_OLD: Final = (
    "dumps.too_old path=%s age=%.0f dump_lifetime=%.0f: removed unread; entries that no member has are"
    " lost. Start sooner, or raise dump_lifetime. If the age is wrong, check the host's clock"
)
"""Warning of a dump that is removed for its age."""

FIRST_LINE: Final = MAGIC + b"1\n"
NEW: Final = ".dump-new"
UNLISTED: Final = "(unlisted)"
"""Stands for the dumps that a folder may have, if no file descriptor is free to list it."""

WAITING: Final = ".dump"
READ: Final = ".dump-read"
LENGTH_BYTES: Final = 4
CHECKSUM_BYTES: Final = 8


class _Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of the records in a dump."""


class Header(_Record, frozen=True, tag=1):
    """The first record. It identifies the cluster and the time of writing."""

    cluster: str
    partition_count: int
    boot: str
    """Identifies the boot and the time namespace from which `monotonic` counts; empty if unknown."""
    monotonic: float
    wall: float
    """The machine's clocks at the time of writing. Times to live count from that time."""
    remembered: float
    """Seconds before the dump for which all tombstones exist; infinite if none was ever discarded."""
    owned: list[int] = []
    """Partitions of which no other host can have later entries, because the writer's host owned them."""
    others: list[str] = []
    """Names of the dumps of the members that ran while the writer left, if there are other hosts."""
    awaited: dict[str, float] = {}
    """The `AwaitedDumps.report` of the writer. Downtime does not count against its seconds."""
    footprint: Footprint = Footprint()
    """The size of the cluster when the writer began to leave."""
    hlc: int = 0
    """The writer's latest timestamp. A store may have it although no entry does."""
    runs: Runs = Runs()
    """The runs of the cluster since `remembered` was last cut."""
    agreed: float = 0.0
    """The cluster's agreed time at the writing."""
    may_be_outlived: bool = False
    """Whether the writer had stalled for `tombstone_lifetime`, and not checked its table since."""
    has_majority: bool = False
    """Whether most hosts had confirmed `agreed`. Otherwise it may be the time of one wrong clock."""
    span: Span | None = None
    """The writer's delete history in agreed time, if `agreed` and `remembered` cannot give it."""
    stalled_seconds: float = 0.0
    """The time before the dump in which the writer was stalled, and may have missed deletes."""
    expects_late_dumps: bool = False
    """Whether a dump that the writer's cluster lacked could still arrive. It stays valid in the next run."""
    counters: GuardState = GuardState()
    """The state of the writer's `CounterGuard`."""
    was_owner: bool = False
    """Whether the writer stopped with partitions that no other member took over, even if `owned` is empty."""

    def known_span(self) -> Span | None:
        """Return the dump's delete history in agreed time, or None if no majority has confirmed any time."""
        if self.span is not None or not self.has_majority:
            return self.span
        since, cut_at = self.agreed - self.remembered, self.agreed - self.runs.seconds
        return Span(AgreedTime(since), AgreedTime(self.agreed), AgreedTime(cut_at))

    def is_of_boot(self, boot: str) -> bool:
        """Return whether `monotonic` is known to count from the given boot."""
        return bool(boot) and boot == self.boot

    def precedes(self, time: float, boot: str, clock: Clock) -> bool | None:
        """Return whether the dump was written before an agreed `time`, or None if that is unknown.

        If this machine's clock was set since the dump, `time` may be from either side of that step.
        Timestamps never move back, so `hlc` reveals a step back before the dump.
        Without a majority, only the lower bound in `span` is known.
        """
        if not self.has_majority:
            is_later = self.span is not None and self.span.until.time >= time
            return False if is_later and not self.is_of_boot(boot) else None
        step = 0.0
        if self.is_of_boot(boot):
            written = clock.wall() - self.age(boot, clock)
            # The first is 0 if the clock is unchanged, and the second if it was corrected.
            step = min(written - self.wall, written - self.agreed, key=abs)
        is_before = self.agreed < time
        others = (self.agreed + step, max(self.agreed, wall_of(self.hlc)))
        return is_before if all(is_before == (other < time) for other in others) else None

    def age(self, boot: str, clock: Clock) -> float:
        """Return the seconds since the dump was written.

        Within the same boot this uses the monotonic clock, so changes of the wall clock have no effect.
        A wall clock that was ahead counts as corrected if it is now nearer to `agreed` than to `wall`.
        """
        if self.is_of_boot(boot):
            return max(clock.monotonic() - self.monotonic, 0.0)
        now = clock.wall()
        is_corrected = now < self.wall and now - self.agreed < self.wall - now
        return max(now - (self.agreed if is_corrected else self.wall), 0.0)


class Block(_Record, frozen=True, tag=2):
    """Entries of one partition, as columns; deletes included."""

    partition: int
    maps: list[str]
    counts: list[int]
    """The number of consecutive entries that belong to each of `maps`."""
    keys: list[bytes]
    values: list[bytes | None]
    hlcs: list[int]
    origins: list[int]
    """The origin of each entry, or a single origin for all entries."""
    ttls: list[float]
    """Seconds left, -1 for an entry that does not expire; one for each entry, or a single one for all."""
    done: list[OperationRecord] = []
    """Records of the operations on this block's keys that callers may retry.

    A block without entries has the records whose keys were evicted or have expired.
    """

    def __post_init__(self) -> None:
        count = len(self.keys)
        is_even = count == sum(self.counts) == len(self.values) == len(self.hlcs)
        singles = {len(self.origins), len(self.ttls)} <= {1, count}
        has_content = count or self.done
        if not (has_content and is_even and singles and len(self.maps) == len(self.counts)):
            raise ValueError("columns of different lengths, or an empty block")


class Evicted(_Record, frozen=True, tag=4):
    """Evictions of one map in one partition."""

    partition: int
    evictions: Evictions


class End(_Record, frozen=True, tag=3):
    """The last record. It shows that the dump is complete."""

    whole: list[int]
    """Partitions that need no other dump: all of them if there is no other host, otherwise none."""
    shares: list[Share] = []
    """Partitions that the writer held or handed over, if there are other hosts."""


Record = Header | Block | Evicted | End

_FLAGS: Final = (
    getattr(os, "O_CLOEXEC", 0) | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
)
_READ_FLAGS: Final = _FLAGS | getattr(os, "O_NONBLOCK", 0)
"""Without O_NONBLOCK, a FIFO with the name of a dump would block the event loop."""
_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(Record)


class _DumpFile(io.BufferedRandom):
    """An open dump whose lock stays with this process, although a forked child inherits open files."""

    def __init__(self, raw: io.RawIOBase) -> None:
        self._pid = os.getpid()
        super().__init__(raw)
        watch(self, _DumpFile.close)

    def close(self) -> None:
        """Close the file. Only the process that opened it flushes and unlocks it. Idempotent."""
        if os.getpid() != self._pid:
            self.raw.close()  # A thread of the parent may have held the buffer's lock at the fork.
        elif not self.closed:
            try:
                self.flush()
                if HAS_FILE_LOCKS:
                    with suppress(OSError):
                        unlock_file(self.fileno())  # A child may still have the descriptor.
            finally:
                super().close()


def create(folder: Path, name: str) -> BinaryIO:
    """Create a dump file, locked against readers until it is closed.

    Raises:
        OSError: the file cannot be created.
    """
    make_folders(folder)
    draft = folder / f"{name}{NEW}"
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | _FLAGS
    try:
        file = _DumpFile(os.fdopen(os.open(draft, flags, 0o600), "r+b", 0))
    except (SystemExit, KeyboardInterrupt):  # A signal handler raised it; the member tries again.
        draft.unlink(missing_ok=True)
        raise
    try:
        lock(file)
        file.write(FIRST_LINE)
        file.flush()  # An empty dump of a killed writer would never be removed.
        draft.rename(folder / f"{name}{WAITING}")
    except BaseException:
        with suppress(OSError):
            file.close()
        draft.unlink(missing_ok=True)
        raise
    return file


def append(file: BinaryIO, record: Record) -> None:
    """Write a record and flush it to the operating system, so that it outlives this process."""
    content = _ENCODER.encode(record)
    file.write(len(content).to_bytes(LENGTH_BYTES, "big") + xxh3_64_digest(content))
    file.write(content)
    file.flush()


def open_locked(path: Path) -> BinaryIO | None:
    """Open and lock a file. Return None if another process has locked it, or if it is gone.

    Raises:
        OSError: the file cannot be read and written, or belongs to another user.
    """
    try:
        raw = _open(path, "r+")  # NFS grants an exclusive lock only with write access.
    except FileNotFoundError:
        return None
    file: BinaryIO = raw
    try:
        status = os.fstat(file.fileno())
        if not _is_ours(status):
            raise PermissionError(errno.EPERM, "another user owns it")
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file")
        file = _DumpFile(raw)
        if lock(file) and os.path.samestat(status, path.lstat()):
            return file
    except FileNotFoundError:
        pass
    except BaseException:
        file.close()
        raise
    file.close()
    return None


def _open(path: Path, mode: str = "r") -> io.FileIO:
    # Unlike `os.fdopen`, `FileIO` closes the descriptor if the path turns out to be a folder.
    return io.FileIO(path, mode, opener=lambda name, flags: os.open(name, flags | _READ_FLAGS))


def _is_ours(status: os.stat_result) -> bool:
    return sys.platform == "win32" or status.st_uid == os.geteuid()


def lock(file: BinaryIO) -> bool:
    """Lock a file until it is closed, if the system has locks. Return False if it is already locked."""
    return not HAS_FILE_LOCKS or lock_file(file)


def records(file: BinaryIO) -> Iterator[Record]:
    """Yield the records of a file up to the first damaged one. Yield nothing if it is not a dump."""
    if file.read(len(FIRST_LINE)) != FIRST_LINE:
        return
    size = os.fstat(file.fileno()).st_size
    while len(head := file.read(LENGTH_BYTES + CHECKSUM_BYTES)) == LENGTH_BYTES + CHECKSUM_BYTES:
        length = int.from_bytes(head[:LENGTH_BYTES], "big")
        if length > size - file.tell():
            return
        content = file.read(length)
        if xxh3_64_digest(content) != head[LENGTH_BYTES:]:
            return
        try:
            yield _DECODER.decode(content)
        except msgspec.MsgspecError:
            return


def age_of(file: BinaryIO, header: object, boot: str, clock: Clock) -> float:
    """Return the seconds since a file was written; `header` is its first record."""
    if isinstance(header, Header):
        return header.age(boot, clock)
    return clock.wall() - os.fstat(file.fileno()).st_mtime


def begins_with(file: BinaryIO, beginning: bytes) -> bool:
    """Return whether an open file is readable and starts with `beginning`. This moves its position."""
    try:
        file.seek(0)
        return file.read(len(beginning)) == beginning
    except OSError:
        return False


def is_dump(path: Path) -> bool:
    """Return whether a file is a dump of any format version. Also return True if no descriptor is free."""
    try:
        with _open(path) as file:
            return begins_with(file, MAGIC)
    except OSError as error:
        return is_descriptor_limit(error)


def dumps_in(folder: Path) -> list[Path]:
    """Return the dumps in a folder, whether locked or not. See `UNLISTED` for a lack of file descriptors."""
    try:
        return [one for one in folder.iterdir() if one.suffix in (WAITING, READ) and is_dump(one)]
    except OSError as error:  # The folder may not exist.
        return [folder / UNLISTED] if is_descriptor_limit(error) else []


def headers_in(folder: Path) -> Iterator[Header]:
    """Yield the readable headers of the dumps in a folder, whether locked or not."""
    for path in dumps_in(folder):
        with suppress(OSError), io.BufferedReader(_open(path)) as file:
            if isinstance(header := next(records(file), None), Header):
                yield header
