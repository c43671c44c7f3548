"""`SharedLog`: the files of one ordered log that all processes of a host append to and read.

There is no lock and no leader. The system serialises the writes, so the file defines one order for all.
A process that is paused or killed at any moment blocks no other.

    <name>.<number>   mark, then frames (`frames.py`): head, initial state, records

**Rotation.** The reader recognises the first end record of a file and ignores everything after it. Each such
reader has the initial state of the next file, and creates that file. The first process to link the name wins,
and the others read its file. Readers always open the highest number, so they ignore a file that a paused
process creates much later.

**Damage.** A process that cannot read a file creates `<name>.<number>.damaged`. It cannot append the report,
because readers would not find it if the mark is damaged. Processes with the state in memory poll for reports.

**Flushing.** `flushing` returns work for a thread. Older files are removed only after the current one is on
disk.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from xxhash import xxh3_64, xxh3_64_digest

from cache.cluster.consistent.frames import FRAME_BYTES_MAX, HEAD_BYTES, MARK_BYTES, Frames, frame

READ_BYTES: Final = 64 * 1024
"""Bytes that one `read` consumes. A process applies that much in one iteration of its event loop."""

NOT_LOCAL: Final = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "fuse.sshfs"}
)
"""File systems on which two hosts, or two clients, can append to the same place of a file."""

DRAFT: Final = ".new"
REPORT: Final = ".damaged"
DIGEST_BYTES: Final = 8

MOUNTS: Final = Path("/proc/self/mountinfo")


@dataclass(frozen=True, slots=True)
class Beginning:
    """The header of a log file."""

    number: int
    mark: bytes
    head: bytes
    """The first record, as passed to `SharedLog.make`."""
    state_bytes: int


class SharedLog:
    """Reads and writes the log files for one process."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder = folder
        self._name = name
        self._names = re.compile(re.escape(name) + r"\.(\d+)")
        self._file: int | None = None
        self._frames = Frames(b"")
        self._mark = b""
        self._synced = 0
        """Number of the latest file whose name is on the disk, as far as this process knows."""
        self.number = 0
        """Number of the open file."""
        self.position = 0
        """Bytes read from the open file."""
        self._records_read = xxh3_64()
        """Digest of the bytes read after the initial state."""

    # -- files -----------------------------------------------------------------------------------

    def latest(self) -> int:
        """Return the number of the latest file; 0 if there is none."""
        return max(self.numbers(), default=0)

    def numbers(self) -> list[int]:
        """Return the numbers of all files, in order."""
        try:
            names = os.listdir(self._folder)  # noqa: PTH208  only the names are needed
        except FileNotFoundError:
            return []
        found = map(self._names.fullmatch, names)
        return sorted(int(one[1]) for one in found if one)

    def path(self, number: int) -> Path:
        """Return the path of a file."""
        return self._folder / f"{self._name}.{number}"

    def make(self, number: int, head: bytes, state: bytes) -> None:
        """Create the file `number`, unless it exists.

        Raises:
            OSError: the disk is full, or the folder is missing.
        """
        draft = self._folder / f"{self._name}.{secrets.token_hex(6)}{DRAFT}"
        mark = secrets.token_bytes(MARK_BYTES)
        size = len(state).to_bytes(8, "big")
        try:
            file = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            with os.fdopen(file, "wb") as writing:
                writing.write(mark + frame(mark, size + head))
                writing.write(state)
                writing.write(frame(mark, _digest(state)))
            # A process with a later file may have removed the draft. This file is then not needed.
            with suppress(FileExistsError, FileNotFoundError):
                os.link(draft, self.path(number))
        finally:
            draft.unlink(missing_ok=True)

    def open(self, number: int) -> Beginning | None:
        """Open a file and read its head; return None if the file is missing or the head is unreadable."""
        try:
            file = os.open(self.path(number), os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        if os.fstat(file).st_uid != os.geteuid():
            os.close(file)
            raise PermissionError(errno.EPERM, "another user made it", str(self.path(number)))
        data = os.pread(file, READ_BYTES, 0)
        mark, rest = data[:MARK_BYTES], data[MARK_BYTES:]
        found = Frames(mark).cut(rest) if len(mark) == MARK_BYTES else []
        head = found[0] if found else None
        # If the head is damaged, the first record found may be a later one.
        if head is None or not rest.startswith(frame(mark, head)):
            os.close(file)
            return None
        self.close()
        self._file, self._mark, self.number = file, mark, number
        self._frames, self._records_read = Frames(mark), xxh3_64()
        self.position = MARK_BYTES + HEAD_BYTES + len(head)
        return Beginning(number, mark, head[8:], int.from_bytes(head[:8], "big"))

    def state(self, beginning: Beginning) -> bytes | None:
        """Return the initial state of the open file; None if that state is damaged."""
        assert self._file is not None
        state = bytearray()
        while len(state) < beginning.state_bytes:
            data = os.pread(
                self._file, beginning.state_bytes - len(state), self.position + len(state)
            )
            if not data:
                return None
            state += data
        end = os.pread(self._file, HEAD_BYTES + DIGEST_BYTES, self.position + len(state))
        return bytes(state) if end == frame(self._mark, _digest(state)) else None

    def mark(self, number: int) -> bytes:
        """Return the mark of a file that may be damaged; zeros or nothing if it did not reach the disk.

        Raises:
            OSError: the file is gone, or cannot be read.
        """
        with self.path(number).open("rb") as file:
            return file.read(MARK_BYTES)

    def skip(self, beginning: Beginning) -> None:
        """Move the read position past the initial state."""
        self.position += beginning.state_bytes + HEAD_BYTES + DIGEST_BYTES

    def close(self) -> None:
        """Close the file; idempotent."""
        file, self._file = self._file, None
        if file is not None:
            os.close(file)

    # -- records ---------------------------------------------------------------------------------

    def append(self, record: bytes) -> None:
        """Append a record with one write.

        Raises:
            OSError: the record was not written completely, so readers skip it.
        """
        assert self._file is not None
        assert len(record) <= FRAME_BYTES_MAX, "records are kept below the limit by their writer"
        data = frame(self._mark, record)
        if os.write(self._file, data) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def read(self) -> tuple[list[bytes | None], bool]:
        """Return the next records, with None for damaged ones, and whether the file's end was reached."""
        assert self._file is not None
        data = os.pread(self._file, READ_BYTES, self.position)
        self.position += len(data)
        self._records_read.update(data)
        return self._frames.cut(data), len(data) < READ_BYTES

    @property
    def has_damaged_end(self) -> bool:
        """Whether the last record is damaged. Valid after all records were read."""
        return self._frames.has_damaged_end

    # -- damage ----------------------------------------------------------------------------------

    def report_damage(self, number: int) -> None:
        """Request a replacement of the file `number` from the processes that have the state in memory."""
        self._report(number).touch(0o600)

    def is_reported(self) -> bool:
        """Return whether another process cannot read the file that is open."""
        return self._report(self.number).exists()

    def has_shrunk(self) -> bool:
        """Return whether the file was truncated, so that appends would land before the read position."""
        assert self._file is not None
        return os.fstat(self._file).st_size < self.position

    def _report(self, number: int) -> Path:
        return self._folder / f"{self._name}.{number}{REPORT}"

    def checking(self) -> Callable[[], bool]:
        """Return a function that checks whether the file still contains what this process read.

        The function reads the whole file, so run it in a thread.
        """
        number, end, wanted = self.number, self.position, self._records_read.digest()

        def is_whole() -> bool:
            reader = SharedLog(self._folder, self._name)
            try:
                beginning = reader.open(number)
                if beginning is None or reader.state(beginning) is None:
                    return False
                reader.skip(beginning)
                return reader._digest_until(end) == wanted
            finally:
                reader.close()

        return is_whole

    def _digest_until(self, end: int) -> bytes:
        assert self._file is not None
        digest = xxh3_64()
        while data := os.pread(self._file, min(READ_BYTES, end - self.position), self.position):
            digest.update(data)
            self.position += len(data)
        return digest.digest()

    # -- maintenance -----------------------------------------------------------------------------

    def touch(self) -> None:
        """Update the file's timestamps, so that cleaners of temporary files keep it."""
        assert self._file is not None
        os.utime(self._file)

    def has_name(self) -> bool:
        """Return whether other processes can still open the file that is open here."""
        assert self._file is not None
        try:
            return os.path.samestat(os.fstat(self._file), self.path(self.number).stat())
        except FileNotFoundError:
            return False

    def room(self) -> int:
        """Return the bytes that are free on the disk."""
        free = os.statvfs(self._folder)
        return free.f_bavail * free.f_frsize

    def flushing(self) -> Callable[[], None]:
        """Return a function that flushes all appended records to disk. It blocks, so run it in a thread."""
        assert self._file is not None
        file, number = os.dup(self._file), self.number

        def flush() -> None:
            try:
                _sync_data(file)
            finally:
                os.close(file)
            if self._synced < number:
                _sync_folder(self._folder)
                _sync_folder(self._folder.parent)
                self._synced = number
                self._remove_before(number)

        return flush

    def _remove_before(self, number: int) -> None:
        for older in self.numbers():
            if older < number:
                self.path(older).unlink(missing_ok=True)
        for draft in self._folder.glob(f"{self._name}.*{DRAFT}"):
            draft.unlink(missing_ok=True)
        for report in self._folder.glob(f"{self._name}.*{REPORT}"):
            if report != self._report(number):
                report.unlink(missing_ok=True)


def _digest(state: bytes | bytearray) -> bytes:
    return xxh3_64_digest(state)


def _sync_data(file: int) -> None:
    # macOS has no `fdatasync`.
    getattr(os, "fdatasync", os.fsync)(file)


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def file_system(mounts: str, device: int) -> str:
    """Return the type of a device's file system, from the text of `mountinfo`; empty if it is not there."""
    wanted = f"{os.major(device)}:{os.minor(device)}"
    for line in mounts.splitlines():
        fields, _, rest = line.partition(" - ")
        if fields.split(" ")[2:3] == [wanted]:
            return rest.split(" ")[0]
    return ""
