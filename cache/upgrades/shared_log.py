"""Reads shared log 1, in which release 0.1 kept the consistent structures of a host.

    <group>.<number>                  a mark, the framed head, a snapshot, its framed digest, framed batches
    <group>.<number>.<boot>.witness   8 bytes, then checksums of the mark and of each batch that was applied
    <group>.<number>.flushed          frames with the indexes that have reached the disk

A frame is the mark, a length, a checksum and the bytes. A killed writer leaves a short one, which is skipped.
After a reboot, the end of the log may be missing as far as it was not flushed.
"""

from __future__ import annotations

import os
import re
import shutil
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec
from xxhash import xxh3_64_digest

from cache.cluster.config.siblings import host_label
from cache.cluster.raft.messages import EntryKind, LogEntry
from cache.cluster.raft.sessions import AppliedState
from cache.errors import ConfigError, UnavailableError
from cache.runtime.system.files import sync_file, sync_folder
from cache.runtime.system.locks import lock_file, open_folder, unlock_file

MARK_BYTES: Final = 8
RECEIPT_MARK: Final = b"flushed\n"
MOVE_TIMEOUT: Final = 5.0
MOVE_POLL_INTERVAL: Final = 0.005

_PAIR: Final = struct.Struct(">II")
_SEED: Final = 0x5EED
_HEADS: Final = msgspec.msgpack.Decoder(tuple[int, str, float, float, int, bytes])
"""Version, boot, time, lead over the clock, index, and the mark of the previous file."""
_BATCHES: Final = msgspec.msgpack.Decoder(
    tuple[int, int, float, int, int, list[tuple[EntryKind, bytes, int, int, int]]]
)
"""Writer, number, time, the indexes that the writer knew as applied and as flushed, and the entries."""


@dataclass(slots=True)
class SharedLog:
    """The place at which a log ends. All is zero if there is none."""

    number: int = 0
    index: int = 0
    time: float = 0.0
    damage: str = ""
    """The reason why acknowledged entries are missing; empty if none are."""


def read_shared_log(folder: Path, group: str, state: AppliedState) -> SharedLog:
    """Apply a group's log to an empty `state`, up to any damage.

    Raises:
        ConfigError: a process of release 0.1 is using it.
    """
    pattern = re.compile(rf"{re.escape(group)}\.(\d+)(\.flushed|\..+\.witness)?")
    found = (pattern.fullmatch(path.name) for path in folder.iterdir() if path.is_file())
    numbers = sorted({int(one[1]) for one in found if one}, reverse=True)
    if not numbers:
        return SharedLog()
    _refuse_older_workers(folder, group)
    log = SharedLog(numbers[0])
    for path in (folder / f"{group}.{number}" for number in numbers):
        if _replay(path, state, log):
            return log
        # Only a power cut explains a file without a beginning. The previous one is still there then.
        if _flushed(path) or _witness(path).exists():
            log.damage = "its beginning cannot be read"
    if any(_content(folder / f"{group}.{number}").strip(b"\0") for number in numbers):
        log.damage = "its beginning cannot be read"
    return log


def _replay(path: Path, state: AppliedState, log: SharedLog) -> bool:
    """Apply one file; return False if its beginning is unreadable."""
    data = _content(path)
    mark = data[:MARK_BYTES]
    head = next(_records(data, mark, MARK_BYTES), None) if len(mark) == MARK_BYTES else None
    if head is None or not data.startswith(_frame(mark, head), MARK_BYTES):
        return False
    start = MARK_BYTES + len(_frame(mark, head))
    end = start + int.from_bytes(head[:8], "big")
    digest = _frame(mark, xxh3_64_digest(data[start:end]))
    if not data.startswith(digest, end):
        return False
    _, boot, log.time, _, log.index, _ = _HEADS.decode(head[8:])
    state.restore(data[start:end])
    applied, flushed, has_gap = [mark], _flushed(path), False
    for record in _records(data, mark, end + len(digest)):
        if record is None:
            has_gap = True
            continue
        _, _, moment, seen, known_flushed, operations = _BATCHES.decode(record)
        flushed, has_gap = max(flushed, known_flushed), has_gap or seen > log.index
        if not has_gap:
            applied.append(record)
            log.time = max(log.time, moment)
            for operation in operations:
                log.index += 1
                state.apply(LogEntry(log.index, 0, log.time, *operation))
        if not operations:  # It ends the file.
            break
    if log.index < flushed or (has_gap and boot == host_label()) or _lacks_witnessed(path, applied):
        log.damage = f"entries after {log.index} have changed or are missing"
    log.index = max(log.index, flushed)
    return True


def _records(data: bytes, mark: bytes, start: int = 0) -> Iterator[bytes | None]:
    """Yield the bytes of each frame, or None for one that is complete but damaged."""
    at = data.find(mark, start)
    while 0 <= at <= len(data) - MARK_BYTES - _PAIR.size:
        length, checksum = _PAIR.unpack_from(data, at + MARK_BYTES)
        first = at + MARK_BYTES + _PAIR.size
        record, at = data[first : first + length], data.find(mark, at + 1)
        if len(record) == length and crc32(record, _SEED) == checksum:
            yield record
        elif at >= first + length:
            yield None


def _frame(mark: bytes, record: bytes) -> bytes:
    return mark + _PAIR.pack(len(record), crc32(record, _SEED)) + record


def _content(path: Path) -> bytes:
    with suppress(FileNotFoundError):
        return path.read_bytes()
    return b""


def _flushed(path: Path) -> int:
    receipts = _records(_content(path.with_name(f"{path.name}.flushed")), RECEIPT_MARK)
    return max((int.from_bytes(one, "big") for one in receipts if one), default=0)


def _witness(path: Path) -> Path:
    return path.with_name(f"{path.name}.{host_label()}.witness")


def _lacks_witnessed(path: Path, applied: list[bytes]) -> bool:
    slots = _content(_witness(path))[8:]
    pairs = _PAIR.iter_unpack(slots[: len(slots) - len(slots) % _PAIR.size])
    return any(
        place >= len(applied) or crc32(applied[place]) != checksum
        for place, (checksum, complement) in enumerate(pairs)
        if checksum ^ complement == 0xFFFFFFFF
    )


def _refuse_older_workers(folder: Path, group: str) -> None:
    """Refuse a holder of a lock. The store's check misses workers with another `TMPDIR` or network."""
    for path in folder.glob(f"{group}-*.session"):
        # Once the log is imported, the holder may be of this release.
        with suppress(FileNotFoundError), path.open("rb") as file:
            is_ours = re.fullmatch(rf"{group}-\d+\.session", path.name)
            if is_ours and not lock_file(file, shared=True) and not _is_imported(folder, group):
                raise ConfigError(
                    f"a process of cachegrid 0.1 uses the consistent structures in {folder}, and this"
                    " release keeps them in another format. Stop all processes of 0.1 first"
                )


def _is_imported(folder: Path, group: str) -> bool:
    return any(path.is_dir() and path.suffix[1:].isdigit() for path in folder.glob(f"{group}.*"))


def move_shared_log(earlier: Path, folder: Path) -> None:
    """Move a log out of `TMPDIR`, unless `folder` has another. The next call finishes a killed one."""
    origin = folder / "origin"  # Marks a complete copy, until its source is removed.
    has_log = any(earlier.glob("main*.[0-9]*")) and not folder.exists()
    if not (has_log or origin.is_symlink()):
        return
    with _alone(folder):
        if earlier.exists() and not folder.exists():
            for path in earlier.glob("main*.[0-9]*"):
                _refuse_older_workers(earlier, path.name.partition(".")[0])
            draft = folder.with_name(f"{folder.name}-new")
            shutil.rmtree(draft, ignore_errors=True)
            shutil.copytree(earlier, draft, copy_function=_copy)
            (draft / origin.name).symlink_to(earlier)
            sync_folder(draft)
            draft.rename(folder)
        if origin.is_symlink() and origin.readlink() == earlier:
            sync_folder(folder.parent)
            with suppress(FileNotFoundError):
                shutil.rmtree(earlier)
            origin.unlink()


def _copy(source: str, target: str) -> None:
    sync_file(Path(shutil.copy(source, target)))


@contextmanager
def _alone(folder: Path) -> Iterator[None]:
    descriptor = open_folder(folder.parent)
    try:
        deadline = time.monotonic() + MOVE_TIMEOUT
        while not lock_file(descriptor):
            if time.monotonic() > deadline:
                raise UnavailableError(f"another process is moving a log to {folder}; try again")
            time.sleep(MOVE_POLL_INTERVAL)
        yield
    finally:
        unlock_file(descriptor)  # A forked child may have the descriptor, too.
        os.close(descriptor)
