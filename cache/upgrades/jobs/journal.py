"""Reads and ends the journal in which release 0.1 kept the shards of a host. All functions block.

    <n>.log    a random mark, then frames: the format, and the entries of all processes up to the first end
    <n>.base   the records after `<n>.log`: a section for each shard, an index, its length and its checksum
    frame      the mark, the length, the checksum, the bytes

A frame that cannot be read is skipped, because a kill leaves such frames unacknowledged. A later entry
reveals the loss of a flushed one, because it has the checksum of the entries that its writer had read.
"""

from __future__ import annotations

import os
import secrets
import struct
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec

from cache.runtime.system.files import open_file, sync_data, sync_folder
from cache.upgrades.jobs.records import OnDamage

FORMAT: Final = b"cachegrid journal 1"
STOP: Final = b"cachegrid journal 2"
"""The format of an empty log, at which release 0.1 stops and asks for a newer version."""

MARK_BYTES: Final = 8
_PAIR: Final = struct.Struct(">II")
_SEED: Final = 0x5EED
_FIRST_BYTES: Final = 2 * MARK_BYTES + _PAIR.size + len(FORMAT)

Grant = tuple[int, str]
"""The token and the owner of a shard."""


class JournalEntry(msgspec.Struct, array_like=True, gc=False):
    """One append to a log."""

    writer: str = ""
    number: int = 0
    flushed_count: int = 0
    flushed_checksum: int = 0
    claims: list[tuple[int, int, Grant]] = []
    """A shard, the token that the writer last saw for it, and its next grant."""
    writes: list[tuple[int, int, dict[bytes, bytes | None]]] = []
    """A shard, the writer's token, and new values. None deletes a key."""
    is_end: bool = False


class Journal:
    """The records and the tokens of all shards, after the latest base and the logs that follow it."""

    def __init__(self, folder: Path, on_damage: OnDamage) -> None:
        self.tokens: dict[int, int] = {}
        self.shards: dict[int, dict[bytes, bytes]] = defaultdict(dict)
        self._on_damage = on_damage
        bases = numbers(folder, ".base")
        self._read_bases([folder / f"{number}.base" for number in reversed(bases)])
        last = max(numbers(folder, ".log"), default=0)
        last -= is_stop(folder / f"{last}.log")
        for number in range(max(bases, default=0) + 1, last + 1):
            if not (path := folder / f"{number}.log").exists():
                on_damage(str(path), "it is missing")
            elif not self._read_log(path) and number < last:
                on_damage(str(path), "its end is missing")

    def _read_bases(self, paths: list[Path]) -> None:
        """Read the first base. The next one stands in for its damaged parts."""
        missing: set[int] | None = None
        for path in paths:
            data = memoryview(path.read_bytes())
            length, checksum = _PAIR.unpack(bytes(data[-_PAIR.size :]).ljust(_PAIR.size))
            encoded = data[-_PAIR.size - length : -_PAIR.size]
            if not encoded or crc32(encoded) != checksum:
                self._on_damage(str(path), "its index cannot be read")
                continue
            grants, index = msgspec.msgpack.decode(encoded)
            self.tokens = self.tokens or {shard: token for shard, (token, _) in grants.items()}
            wanted, missing = index.keys() if missing is None else missing & index.keys(), set()
            for shard in sorted(wanted):
                at, length, checksum = index[shard]
                if crc32(section := data[at : at + length]) == checksum:
                    self.shards[shard] = msgspec.msgpack.decode(section)
                else:
                    self._on_damage(str(path), f"shard {shard} cannot be read")
                    missing.add(shard)
            if not missing:
                return

    def _read_log(self, path: Path) -> bool:
        """Apply the entries of a log; return whether it has an end."""
        data, checksums = path.read_bytes(), [0]
        if data[:_FIRST_BYTES] != _beginning(data[:MARK_BYTES], FORMAT):
            self._on_damage(str(path), "its beginning cannot be read")
        for record in _records(data):
            entry = msgspec.msgpack.decode(record, type=JournalEntry)
            if checksums[entry.flushed_count : entry.flushed_count + 1] != [entry.flushed_checksum]:
                self._on_damage(str(path), "a flushed entry cannot be read")
            checksums.append(crc32(record, checksums[-1]))
            self._apply(entry)
            if entry.is_end:
                return True
        return False

    def _apply(self, entry: JournalEntry) -> None:
        """Apply an entry. The first claim that saw a token wins, and an outdated token voids all writes."""
        for shard, seen, (token, _) in entry.claims:
            if seen >= self.tokens.get(shard, 0):
                self.tokens[shard] = token
        if all(token >= self.tokens.get(shard, 0) for shard, token, _ in entry.writes):
            for shard, _, changes in entry.writes:
                for key, value in changes.items():
                    if value is None:
                        self.shards[shard].pop(key, None)
                    else:
                        self.shards[shard][key] = value


def numbers(folder: Path, suffix: str) -> list[int]:
    """Return the numbers of the logs or of the bases, in order."""
    return sorted(int(path.stem) for path in folder.glob(f"*{suffix}") if path.stem.isdecimal())


def is_stop(path: Path) -> bool:
    """Return whether a file is a log with the format `STOP`."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        data = file.read(_FIRST_BYTES + 1)
        return data == _beginning(data[:MARK_BYTES], STOP)
    return False


def end(folder: Path) -> tuple[Path, str]:
    """End the last log, and let a stop follow it; return the stop and its mark.

    No write of release 0.1 counts afterwards: a process that appends behind the end repeats its entry in
    the next log, and so finds the stop.
    """
    while True:
        last = max(numbers(folder, ".log") + numbers(folder, ".base"), default=0)
        if is_stop(path := folder / f"{last}.log"):
            return path, path.read_bytes()[:MARK_BYTES].hex()
        with (
            suppress(FileNotFoundError),
            os.fdopen(open_file(path, os.O_RDWR | os.O_APPEND), "r+b", 0) as log,
        ):
            log.write(
                _frame(log.read(MARK_BYTES), msgspec.msgpack.encode(JournalEntry(is_end=True)))
            )
            sync_data(log.fileno())
        put_stop(folder / f"{last + 1}.log", may_replace=False)


def put_stop(path: Path, *, may_replace: bool) -> None:
    """Create a log with the format `STOP`, atomically and durably."""
    draft = path.with_name(f"{secrets.token_hex(8)}.new")
    try:
        with os.fdopen(open_file(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
            file.write(_beginning(secrets.token_bytes(MARK_BYTES), STOP))
            file.flush()
            sync_data(file.fileno())
        with suppress(FileExistsError):
            (os.replace if may_replace else os.link)(draft, path)
    finally:
        draft.unlink(missing_ok=True)
    sync_folder(path.parent)


def _beginning(mark: bytes, name: bytes) -> bytes:
    return mark + _frame(mark, name)


def _frame(mark: bytes, record: bytes) -> bytes:
    return mark + _PAIR.pack(len(record), crc32(record, _SEED)) + record


def _records(data: bytes) -> Iterator[bytes]:
    """Yield the intact frames behind the format. The mark is the one on which two of its copies agree."""
    first, second, third = (data[at : at + MARK_BYTES] for at in (0, MARK_BYTES, _FIRST_BYTES))
    mark, at = second if any(second) and second == third else first, _FIRST_BYTES - 1
    while 0 <= (at := data.find(mark, at + 1)) <= len(data) - MARK_BYTES - _PAIR.size:
        length, checksum = _PAIR.unpack_from(data, at + MARK_BYTES)
        start = at + MARK_BYTES + _PAIR.size
        if crc32(record := data[start : start + length], _SEED) == checksum:
            yield record
