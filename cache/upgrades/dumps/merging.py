"""Chooses the valid dumps of a host or a cluster, and merges them one partition at a time.

A key is in the dumps of its owner and its backups, and perhaps in older ones. Its highest version wins, even
if that is a tombstone or has expired.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import chain, filterfalse, repeat
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

from xxhash import xxh3_64_intdigest

from cache.features.imports.items import Stored, StoredEntry, StoredWrite
from cache.runtime.clock import SystemClock
from cache.runtime.logs import GuardedLogger
from cache.upgrades.dumps.records import (
    NEVER,
    DumpBlock,
    DumpEvicted,
    DumpHeader,
    Evictions,
    body_of,
    header_of,
    open_dump,
    read_record,
)
from cache.upgrades.dumps.rows import HIDDEN, DumpRow, Maps, stored_in

logger = GuardedLogger(__name__)

T = TypeVar("T")

DRIFT_MAX: Final = 100 * 365 * 86_400.0
"""Seconds that a version may be ahead of the clock. One further ahead is corrupt, and would beat all."""


def read_dumps(
    paths: Iterable[Path],
    lifetime: float,
    *,
    max_idle: Callable[[str], float] = lambda _: math.inf,
    is_whole: bool = True,
) -> Iterator[Stored]:
    """Yield what the dumps hold, each thing once. Only one partition is in memory at a time.

    A dump that cannot be used, or only in part, causes one warning.

    Args:
        paths: the result of `find_dumps`.
        lifetime: the age in seconds above which a dump is not read.
        max_idle: returns the `max_idle` of a map in seconds. The age of a dump counts as idle time.
        is_whole: whether no host is missing. Otherwise only the entries of owned partitions are certain.
    """
    with ExitStack() as files:
        opened = (_open(path, lifetime, files) for path in paths)
        dumps = _consistent([dump for dump in opened if dump is not None])
        for dump in dumps:
            _index(dump)
        owned = {partition for dump in dumps for partition in dump.header.owned}
        for partition in sorted({partition for dump in dumps for partition in dump.offsets}):
            items = stored_in(_merged(dumps, partition, max_idle), SystemClock.monotonic())
            yield from items if is_whole or partition in owned else filterfalse(_is_value, items)


def last_version(paths: Iterable[Path]) -> int:
    """Return the highest version or fencing token that the writers of the dumps had issued, or 0.

    Later ones must exceed it, also if the clock was set back, or the dumps are too old to be read.
    """
    versions = (header.version for header in map(header_of, paths) if header is not None)
    return max(filter(_is_plausible, versions), default=0)


@dataclass(slots=True)
class _Dump:
    path: Path
    file: BinaryIO
    header: DumpHeader
    written_at: float
    """On this process's monotonic clock."""
    offsets: dict[int, list[int]] = field(default_factory=dict)
    """The records of each partition."""


def _is_value(item: Stored) -> bool:
    """Return whether an item would put a value into a map."""
    return isinstance(item, StoredEntry) or (isinstance(item, StoredWrite) and not item.is_applied)


def _open(path: Path, lifetime: float, files: ExitStack) -> _Dump | None:
    if (file := open_dump(path)) is None:
        logger.warning(
            "dumps.ignored path=%s: not loaded, because it is no dump of this user", path
        )
        return None
    files.enter_context(file)
    if not isinstance(header := read_record(file), DumpHeader):
        _warn_torn(path, 0)
        return None
    age = header.age()
    if age > lifetime:
        logger.warning(
            "dumps.too_old path=%s age=%.0f dump_lifetime=%.0f: not loaded, so its entries are lost."
            " If the age is wrong, check the host's clock",
            *(path, age, lifetime),
        )
        return None
    return _Dump(path, file, header, SystemClock.monotonic() - age)


def _consistent(dumps: list[_Dump]) -> list[_Dump]:
    """Return the dumps that belong with the latest one, which must have the tombstones for their keys."""
    if not dumps:
        return []
    latest = max(dumps, key=lambda dump: dump.written_at)
    settings = latest.header.cluster, latest.header.partition_count
    valid = []
    for dump in dumps:
        header = dump.header
        stalled = 0.0 if header.may_be_outlived else header.stalled_seconds
        if (header.cluster, header.partition_count) != settings:
            logger.warning(
                "dumps.ignored path=%s: not loaded, because the later dump %s has another cluster_name or"
                " partition_count",
                *(dump.path, latest.path),
            )
        elif dump.written_at - stalled < latest.written_at - latest.header.remembered:
            logger.warning(
                "dumps.outlived path=%s: not loaded, because it may have keys that were deleted later",
                dump.path,
            )
        else:
            valid.append(dump)
    return valid


def _index(dump: _Dump) -> None:
    """Note where the records of each partition are, up to the first damaged one."""
    for offset, record in body_of(dump.file):
        if record is None:
            _warn_torn(dump.path, offset)
        else:
            dump.offsets.setdefault(record.partition, []).append(offset)


def _warn_torn(path: Path, intact_bytes: int) -> None:
    logger.warning(
        "dumps.torn path=%s: its writer was killed, or it is damaged. The entries after byte %d are lost,"
        " unless another dump has them",
        *(path, intact_bytes),
    )


def _merged(dumps: list[_Dump], partition: int, max_idle: Callable[[str], float]) -> Maps:
    maps: Maps = {}
    evicted: list[Evictions] = []
    for dump in dumps:
        for offset in dump.offsets.get(partition, ()):
            dump.file.seek(offset)
            record = read_record(dump.file)
            if isinstance(record, DumpEvicted):
                evicted.append(record.evictions)
            elif isinstance(record, DumpBlock) and _is_plausible(max(record.versions, default=0)):
                _merge(maps, record, dump.written_at, max_idle)
    for evictions in evicted:
        if not evictions.map.startswith(HIDDEN) and _is_plausible(evictions.version):
            _evict(maps.get(evictions.map, {}), evictions)
    return maps


def _merge(
    maps: Maps, block: DumpBlock, written_at: float, max_idle: Callable[[str], float]
) -> None:
    age = SystemClock.monotonic() - written_at
    idle = {name for name in block.maps if not name.startswith(HIDDEN) and age >= max_idle(name)}
    names = chain.from_iterable(map(repeat, block.maps, block.counts))
    columns = block.keys, block.values, block.versions, _each(block.origins), _each(block.ttls)
    for name, key, value, version, origin, ttl in zip(names, *columns, strict=False):
        if name in idle and value is not None:
            row = DumpRow(version, origin - 1, None, 0.0)  # The same version in a later dump stays.
        else:
            row = DumpRow(version, origin, value, math.inf if ttl == NEVER else written_at + ttl)
        rows = maps.setdefault(name, {})
        if (held := rows.get(key)) is None or row.replaces(held):
            rows[key] = row


def _each(column: list[T]) -> Iterable[T]:
    return repeat(column[0]) if len(column) == 1 else column


def _evict(rows: dict[bytes, DumpRow], evictions: Evictions) -> None:
    """Repeat evictions, because the evicted value may have replaced one that another dump still has."""
    for key, row in rows.items():
        if row.version > evictions.version:
            continue
        hashed = xxh3_64_intdigest(key)
        hashes = hashed, xxh3_64_intdigest(key, seed=row.version + 1)
        if hashed % evictions.part_count == evictions.part and evictions.kept.isdisjoint(hashes):
            rows[key] = DumpRow(row.version, row.origin, None, 0.0)


def _is_plausible(version: int) -> bool:
    return (version >> 16) / 1000 <= SystemClock.wall() + DRIFT_MAX
