"""`SharedLog`: the files of one ordered log that all processes of a host append to and read.

There is no lock and no leader. The system serialises the writes, so the file defines one order for all.
A process that is paused or killed at any moment blocks no other.

    <name>.<number>                  mark, then frames (`frames.py`): head, initial state, records
    <name>.<number>.<boot>.witness   checksums of the mark and of the applied records (`log_witness.py`)
    <name>.<number>.flushed          receipts: a frame for each flush, with the index that reached the disk

**Rotation.** The reader recognises the first end record of a file and ignores everything after it. Each such
reader has the initial state of the next file, and creates that file. The first process to link the name wins,
and the others read its file. Readers always open the highest number, so they ignore a file that a paused
process creates much later.

**Damage.** `read` checks each record against the witness, which also shows that a removed file existed.
A process that finds damage seals the witness, and the others notice that at their next `read`.

**Flushing.** `flushing` returns work for a thread. Older files are removed only after the current one is on
disk. A receipt follows the flush, so no power cut can lose what it names. Receipts are appended, so a late
one undoes nothing.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from xxhash import xxh3_64, xxh3_64_digest

from cache.cluster.consistent.frames import FRAME_BYTES_MAX, HEAD_BYTES, MARK_BYTES, Frames, frame
from cache.cluster.consistent.log_witness import LogWitness
from cache.folders import sync_data, sync_folder

READ_BYTES: Final = 64 * 1024
"""Bytes that one `read` consumes. A process applies them without yielding to its event loop."""

NOT_LOCAL: Final = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "fuse.sshfs"}
)
"""File systems on which two hosts, or two clients, can append to the same place of a file."""

DRAFT: Final = ".new"
WITNESS: Final = ".witness"
RECEIPTS: Final = ".flushed"
RECEIPT_MARK: Final = b"flushed\n"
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


class CompletableRecordError(OSError):
    """A torn record lacks only bytes with which the next frame begins, so readers may still apply it."""


class SharedLog:
    """Reads and writes the log files for one process."""

    def __init__(self, folder: Path, name: str, boot: str) -> None:
        self._folder = folder
        self._name = name
        self._boot = boot
        suffixes = "|".join(map(re.escape, (f".{boot}{WITNESS}", RECEIPTS)))
        self._names = re.compile(rf"{re.escape(name)}\.(\d+)({suffixes})?")
        self._file: int | None = None
        self._witness: LogWitness | None = None
        self._has_gap = False
        """Whether a record of the open file was missed, so that later ones have no known slot."""
        self.is_sealed = False
        """Whether the last `read` found the seal. No response may depend on its records then."""
        self._frames = Frames(b"")
        self._unconfirmed: list[bytes | None] = []
        """Records of a `read` that failed at the witness. The next one returns them."""
        self._mark = b""
        self._synced = 0
        """Number of the latest file whose directory entry this process has flushed."""
        self.number = 0
        """Number of the open file."""
        self.position = 0
        """Bytes read from the open file."""
        self.unreadable_bytes = 0
        """Bytes read after the initial state that belong to no complete record."""
        self._records_read = xxh3_64()
        """Digest of the bytes read after the initial state."""

    # -- files -----------------------------------------------------------------------------------

    def latest(self) -> int:
        """Return the number of the latest file; 0 if there is none."""
        return max(self.numbers(), default=0)

    def numbers(self) -> list[int]:
        """Return the sorted numbers of all files, including removed ones that left a witness or receipts."""
        try:
            names = os.listdir(self._folder)  # noqa: PTH208  only the names are needed
        except FileNotFoundError:
            return []
        found = map(self._names.fullmatch, names)
        return sorted({int(one[1]) for one in found if one})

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
                writing.write(frame(mark, xxh3_64_digest(state)))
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
        self.unreadable_bytes, self._unconfirmed = 0, []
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
        return bytes(state) if end == frame(self._mark, xxh3_64_digest(state)) else None

    def mark(self, number: int) -> bytes:
        """Return the mark of a file that may be damaged, with zeros for missing bytes."""
        with suppress(FileNotFoundError), self.path(number).open("rb") as file:
            return file.read(MARK_BYTES).ljust(MARK_BYTES, b"\0")
        return bytes(MARK_BYTES)

    def open_witness(self) -> bool:
        """Open the witness of the open file; return False if it belongs to a file with another mark."""
        self._witness = LogWitness(self._witness_path(self.number))
        self._has_gap = self.is_sealed = False
        return self._witness.confirm([self._mark]) == 1

    def skip(self, beginning: Beginning) -> None:
        """Move the read position past the initial state."""
        self.position += beginning.state_bytes + HEAD_BYTES + DIGEST_BYTES

    def close(self) -> None:
        """Close the file; idempotent."""
        file, self._file = self._file, None
        if file is not None:
            os.close(file)
        witness, self._witness = self._witness, None
        if witness is not None:
            witness.close()

    # -- records ---------------------------------------------------------------------------------

    def append(self, record: bytes) -> None:
        """Append a record with one write.

        Raises:
            CompletableRecordError: the record was not written completely, but the next append completes it.
            OSError: the record was not written completely, and readers skip it.
        """
        assert self._file is not None
        assert len(record) <= FRAME_BYTES_MAX, "records are kept below the limit by their writer"
        data = frame(self._mark, record)
        if missing := data[os.write(self._file, data) :]:
            error = CompletableRecordError if self._mark.startswith(missing) else OSError
            raise error(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def read(self) -> tuple[list[bytes | None], bool]:
        """Return the next records, with None for damaged or missing ones, and whether they are the last."""
        assert self._file is not None
        assert self._witness is not None
        data = os.pread(self._file, READ_BYTES, self.position)
        self.position += len(data)
        self._records_read.update(data)
        records, is_all = self._frames.cut(data), len(data) < READ_BYTES
        if data:
            self.unreadable_bytes += len(data) - sum(
                HEAD_BYTES + len(one) for one in records if one
            )
        records, self._unconfirmed = self._unconfirmed + records, []
        before = self._witness.position, self._witness.has_more, self._has_gap
        try:
            return self._confirm(records.copy(), is_all=is_all)
        except OSError:
            self._witness.position, self._witness.has_more, self._has_gap = before
            self._unconfirmed = records
            raise

    def _confirm(
        self, records: list[bytes | None], *, is_all: bool
    ) -> tuple[list[bytes | None], bool]:
        assert self._witness is not None
        if self._has_gap:
            return records, is_all
        # Only a slot that was filled before this read proves that its record is missing.
        if self._witness.has_more and is_all and not records:
            records = [None]
        intact = records[: records.index(None)] if None in records else records
        count = self._witness.confirm([one for one in intact if one is not None])
        if count < len(records):
            records[count], self._has_gap = None, True
        if not self.is_sealed and self._witness.is_sealed():
            self.is_sealed = True
            return records, False  # Slots may have been filled until the seal.
        return records, is_all and not self._witness.has_more

    # -- damage ----------------------------------------------------------------------------------

    def seal(self, number: int) -> None:
        """Request a replacement of the file `number` from the processes that have the state in memory."""
        if self._witness is not None and number == self.number:
            self._witness.seal()
        else:
            with closing(LogWitness(self._witness_path(number))) as witness:
                witness.seal()

    def is_witnessed(self, number: int) -> bool:
        """Return whether the file `number` was used since the last reboot."""
        return self._witness_path(number).exists()

    def flushed(self, number: int) -> int:
        """Return the highest index that has a readable receipt for the file `number`; 0 if there is none."""
        try:
            receipts = Frames(RECEIPT_MARK).cut(self._receipts_path(number).read_bytes())
        except FileNotFoundError:
            return 0
        return max((int.from_bytes(one, "big") for one in receipts if one), default=0)

    def _receipts_path(self, number: int) -> Path:
        return self._folder / f"{self._name}.{number}{RECEIPTS}"

    def has_shrunk(self) -> bool:
        """Return whether the file was truncated, so that appends would land before the read position."""
        assert self._file is not None
        return os.fstat(self._file).st_size < self.position

    def _witness_path(self, number: int) -> Path:
        return self._folder / f"{self._name}.{number}.{self._boot}{WITNESS}"

    def checking(self) -> Callable[[], bool]:
        """Return a function that checks whether the file still contains what this process read.

        The function reads the whole file, so run it in a thread.
        """
        number, end, wanted = self.number, self.position, self._records_read.digest()

        def is_whole() -> bool:
            reader = SharedLog(self._folder, self._name, self._boot)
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

    def has_name(self) -> bool:
        """Return whether other processes can still open the file and the witness that are open here."""
        try:
            return all(
                os.path.samestat(os.fstat(file), path.stat()) for file, path in self._open_files()
            )
        except FileNotFoundError:
            return False

    def _open_files(self) -> Iterator[tuple[int, Path]]:
        assert self._file is not None
        yield self._file, self.path(self.number)
        if self._witness is not None:
            yield self._witness.file, self._witness_path(self.number)

    def free_bytes(self) -> int:
        """Return the bytes that are free on the disk."""
        free = os.statvfs(self._folder)
        return free.f_bavail * free.f_frsize

    def flushing(self, index: int = 0) -> Callable[[], None]:
        """Return a function that flushes all appended records to disk. It blocks, so run it in a thread.

        Args:
            index: the last index read from the open file, for the receipt; 0 writes none.
        """
        assert self._file is not None
        file, number = os.dup(self._file), self.number

        def flush() -> None:
            try:
                sync_data(file)
                if self._synced < number:
                    sync_folder(self._folder)
                    sync_folder(self._folder.parent)
                    self._synced = number
                    self._remove_before(number)
                with suppress(OSError):  # The log is flushed, even if the receipt does not fit.
                    if index and os.path.samestat(os.fstat(file), self.path(number).stat()):
                        self._write_receipt(number, index)
            finally:
                os.close(file)

        return flush

    def _write_receipt(self, number: int, index: int) -> None:
        file = os.open(self._receipts_path(number), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            is_new = not os.fstat(file).st_size
            os.write(file, frame(RECEIPT_MARK, index.to_bytes(8, "big")))
            sync_data(file)
        finally:
            os.close(file)
        if is_new:
            sync_folder(self._folder)

    def _remove_before(self, number: int) -> None:
        for path in self._folder.glob(f"{self._name}.*"):
            found = self._names.match(path.name)  # A prefix, so witnesses of all boots match too.
            if (
                found
                and int(found[1]) < number
                and path.suffix in (f".{found[1]}", WITNESS, RECEIPTS)
            ):
                path.unlink(missing_ok=True)
        for draft in self._folder.glob(f"{self._name}.*{DRAFT}"):
            draft.unlink(missing_ok=True)


def file_system(mounts: str, device: int) -> str:
    """Return the type of a device's file system, from the text of `mountinfo`; empty if it is not there."""
    wanted = f"{os.major(device)}:{os.minor(device)}"
    for line in mounts.splitlines():
        fields, _, rest = line.partition(" - ")
        if fields.split(" ")[2:3] == [wanted]:
            return rest.split(" ")[0]
    return ""
