"""`Journal`: the owners and records of all shards of a host, in files that every process appends to.

There is no lock, so a paused or killed process blocks no other. The rules:

1. The order of the entries in a log is the order for all processes.
2. A write counts unless an earlier claim has outdated one of its tokens. A claim thus fences the old owner.
3. A writer appends, flushes, and reads up to its own entry to see if it counts. No later entry changes that.
4. A long log ends at its first end entry. Writers repeat any later entries in the next log.
5. An ended log never changes, so any process can compact it into a base while the others write on.

All methods block.
"""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from cache.durable.grants import Claim, Grant
from cache.durable.host.entries import EncodedWrite, JournalEntry, judge
from cache.durable.host.files import (
    DRAFT,
    BaseFile,
    LogFile,
    OnDamage,
    base_parts,
    create_log,
    publish,
    raise_damage,
)
from cache.durable.store import SHARD_COUNT, Changes, Contents, apply_changes
from cache.errors import CorruptStorageError, StorageError, StorageFailedError
from cache.folders import sync_folder

LOG_BYTES: Final = 8 * 1024 * 1024
"""Size at which a log ends, unless the base is larger. Compaction then costs at most twice the appends."""

_CHANGES: Final = msgspec.msgpack.Decoder(Changes)


class Journal:
    """Appends for the member `writer`, and follows the owners. Several threads may call it."""

    def __init__(self, folder: Path, writer: str) -> None:
        self.folder = folder
        self._writer = writer
        self._end_bytes = LOG_BYTES
        self._lock = threading.Lock()
        """Guards the fields below."""
        self._grants: dict[int, Grant] = {}
        self._log: LogFile | None = None
        self._log_number = 0
        self._is_followed = False
        """Whether a later log existed before this one was opened. This one must then have an end."""
        self._entry_number = 0
        self._receipt = (0, 0)
        """Count and checksum of the entries in this log that this writer has flushed and read."""
        self._is_receipt_due = False
        self._failure: StorageError | None = None

    @property
    def has_stopped(self) -> bool:
        """Whether every further call fails, because of damage, a failed flush or `close`."""
        return self._failure is not None

    def grants(self) -> dict[int, Grant]:
        """Read the new entries, and return the owners. A write that uses them checks that they hold."""
        with self._using():
            self._read_to_end()
            return dict(self._grants)

    def commit(self, claims: list[Claim], writes: list[EncodedWrite]) -> list[int]:
        """Store one entry durably; return the shards whose outdated tokens voided its writes.

        Raises:
            OSError: the entry may count. Another call may succeed.
            StorageError: the entry may count. This object has stopped.
        """
        with self._using():
            while True:
                log = self._log
                if log is None or log.has_ended:
                    log = self._read_to_end()
                self._append(log, claims, writes)
                self._flush(log)
                if (fenced := self._read(log)) is not None:
                    self._is_receipt_due = True
                    return fenced
                if not log.has_ended:
                    raise_damage(log.path, "an entry was lost right after its write")

    def maintain(self) -> int | None:
        """Append a receipt, and end the log if it is long; return the number of a log to `compact`.

        Without the receipt, damage to this writer's last entry would look like an unfinished write.
        """
        with self._using():
            log = self._read_to_end()
            is_long = log.read_bytes >= self._end_bytes
            if is_long:  # The other writers cannot append their receipts behind the end.
                self._flush(log)
                self._receipt = log.receipt()
            if is_long or self._is_receipt_due:
                with suppress(OSError):  # The disk is full. The next call tries again.
                    self._append(log, [], [], is_end=is_long)
                    self._is_receipt_due = False
                    self._read(log)
                    if log.has_ended:
                        self._flush(log)
                        return self._log_number
            return None

    def close(self) -> None:
        """Close the open log, after a call in progress has ended. Idempotent."""
        with self._lock:
            self.close_inherited()

    def close_inherited(self) -> None:
        """Close the open log. This takes no lock, because a forked child may inherit a held one."""
        self._failure = StorageFailedError(f"the journal in {self.folder} is closed")
        log, self._log = self._log, None
        if log is not None:
            log.close()

    @contextmanager
    def _using(self) -> Iterator[None]:
        with self._lock:
            if self._failure is not None:
                raise self._failure.with_traceback(None)
            try:
                yield
            except StorageError as error:
                self._failure = error
                raise

    def _append(
        self, log: LogFile, claims: list[Claim], writes: list[EncodedWrite], *, is_end: bool = False
    ) -> None:
        self._entry_number += 1
        log.append(
            JournalEntry(self._writer, self._entry_number, *self._receipt, claims, writes, is_end)
        )

    def _flush(self, log: LogFile) -> None:
        try:
            log.flush()
        except OSError as error:
            # The system may have dropped the data, and would not report it again.
            raise StorageFailedError(
                f"{log.path} cannot be flushed ({error.strerror}); check the disk, and restart this process"
            ) from error

    def _read(self, log: LogFile) -> list[int] | None:
        """Apply the new entries; return the verdict on this writer's latest one, if it is among them."""
        verdict = None
        for entry in log.read():
            fenced = judge(entry, self._grants)
            is_latest = entry.number == self._entry_number and entry.writer == self._writer
            # Only entries with claims or writes are flushed before they are read.
            if is_latest and (entry.claims or entry.writes):
                verdict, self._receipt = fenced, log.receipt()
        return verdict

    def _read_to_end(self) -> LogFile:
        while True:
            if self._log is None or self._log.has_ended:
                self._open_next()
            assert self._log is not None
            self._read(self._log)
            if not self._log.has_ended:
                if self._is_followed:  # An append could hide the damage behind a new end.
                    raise_damage(self._log.path, "its end is missing")
                return self._log

    def _open_next(self) -> None:
        """Open the log after the current one, or after the latest base if that is further."""
        if self._log is not None:
            self._flush(self._log)  # The entries of the next log depend on all of this one.
        while True:
            base_number = _latest_base(self.folder)
            with _unless_compacted(self.folder, base_number):
                base = BaseFile(_base_path(self.folder, base_number))
                if base_number > self._log_number:
                    self._grants, self._log_number = base.grants, base_number
                log = self._open_log(self._log_number + 1)
                # A slow process may have created this log again after its compaction.
                if _latest_base(self.folder) <= self._log_number:
                    break
                log.close()
        if self._log is not None:
            self._log.close()
        self._log, self._log_number = log, self._log_number + 1
        self._receipt, self._is_receipt_due = (0, 0), False
        self._end_bytes = max(LOG_BYTES, base.size_bytes)

    def _open_log(self, number: int) -> LogFile:
        path = self.folder / f"{number}.log"
        newest = max(_numbers(self.folder, ".log"), default=0)
        self._is_followed = newest > number
        if newest < number:
            create_log(path)
        else:
            sync_folder(self.folder)  # Its creator may not have done that yet.
        return LogFile(path)


class _Replay:
    """The state after the latest base and the logs that follow it, up to the ended log `last`."""

    def __init__(
        self, folder: Path, base_number: int, last: int | None, on_damage: OnDamage = raise_damage
    ) -> None:
        older = max((one for one in _numbers(folder, ".base") if one < base_number), default=0)
        self._base = BaseFile(
            _base_path(folder, base_number), on_damage, older=_base_path(folder, older)
        )
        self.grants = self._base.grants
        self._changes: dict[int, list[msgspec.Raw]] = defaultdict(list)
        newest = max(_numbers(folder, ".log"), default=0) if last is None else last
        for number in range(base_number + 1, newest + 1):
            path = folder / f"{number}.log"
            if not path.exists():
                on_damage(path, "it is missing")
                continue
            with closing(LogFile(path, on_damage)) as log:
                for entry in log.read():
                    if not judge(entry, self.grants):
                        for shard, _, changes in entry.writes:
                            self._changes[shard].append(changes)
            if not log.has_ended and (number < newest or number == last):
                on_damage(path, "its end is missing")

    def contents(self, shards: Collection[int]) -> Iterator[tuple[int, dict[bytes, bytes]]]:
        """Yield each shard with its records. A shard can be read only once."""
        for shard in shards:
            records = self._base.records(shard)
            for changes in self._changes.pop(shard, ()):
                apply_changes(records, _CHANGES.decode(changes))
            yield shard, records

    def write_base(self, path: Path) -> None:
        """Store this state as a base."""
        publish(path, base_parts(self.grants, self.contents(range(SHARD_COUNT))))


def load(folder: Path, shards: Collection[int]) -> tuple[dict[int, Grant], Contents]:
    """Return the owners of all shards and the records of `shards`, as of one place in the journal."""
    while True:
        base_number = _latest_base(folder)
        with _unless_compacted(folder, base_number):
            replay = _Replay(folder, base_number, None)
            contents = dict(replay.contents(shards))
            if _latest_base(folder) == base_number:  # Otherwise the listing may have missed logs.
                return replay.grants, contents


def compact(folder: Path, number: int) -> None:
    """Replace the ended log `number` and the files before it by a base."""
    before = _latest_base(folder)
    if before >= number:
        return
    with _unless_compacted(folder, before):
        _Replay(folder, before, number).write_base(folder / f"{number}.base")
        # The previous base stays, because a concurrent listing may miss the new one.
        stale = [f"{one}.base" for one in _numbers(folder, ".base") if one < before]
        stale += [f"{one}.log" for one in _numbers(folder, ".log") if one <= number]
        for path in (*(folder / name for name in stale), *folder.glob(f"*{DRAFT}")):
            path.unlink(missing_ok=True)


def salvage(folder: Path) -> list[str]:
    """Rewrite the journal without its damaged parts; return what was skipped. No member may be running.

    The previous files stay in a subfolder.
    """
    skipped: dict[str, None] = {}
    number = max(_latest_base(folder), *_numbers(folder, ".log"), 0) + 1
    kept = folder / f"before-salvage-{number}"
    kept.mkdir(mode=0o700, exist_ok=True)
    for path in (*folder.glob("*.log"), *folder.glob("*.base")):
        with suppress(FileExistsError):
            os.link(path, kept / path.name)
    replay = _Replay(
        folder,
        _latest_base(folder),
        None,
        lambda path, damage: skipped.setdefault(f"{path}: {damage}"),
    )
    replay.write_base(folder / f"{number}.base")
    return list(skipped)


@contextmanager
def _unless_compacted(folder: Path, base_number: int) -> Iterator[None]:
    """Suppress the error of a missing file if a later base has replaced that file."""
    try:
        yield
    except (FileNotFoundError, CorruptStorageError) as error:
        if _latest_base(folder) != base_number:
            return
        if isinstance(error, CorruptStorageError):
            raise
        if not str(error.filename).endswith(DRAFT):  # A compaction removes the drafts of others.
            raise_damage(Path(error.filename), "it is missing")


def _numbers(folder: Path, suffix: str) -> list[int]:
    stems = (name.removesuffix(suffix) for name in os.listdir(folder))  # noqa: PTH208  # Only names.
    return [int(stem) for stem in stems if stem.isdecimal()]


def _latest_base(folder: Path) -> int:
    return max(_numbers(folder, ".base"), default=0)


def _base_path(folder: Path, number: int) -> Path | None:
    return folder / f"{number}.base" if number else None
