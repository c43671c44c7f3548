"""Writes the dumps of several hosts into a running cluster, as a client."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from cache.features.backend import Backend
from cache.features.imports.items import Stored, StoredEntry, StoredTopic
from cache.features.imports.operations import Import, address_of
from cache.store.addresses import SHARD_SHIFT, At, locate_in_cluster, partition_of, spans_of
from cache.upgrades.dumps.merging import last_version, read_dumps

BATCH_BYTES: Final = 2 << 20
ITEM_BYTES: Final = 256
"""The size of an item in a batch, besides its value."""

WRITE_ATTEMPTS: Final = 3
"""Attempts at a batch, so that one slow moment does not make a long import begin again."""


async def import_dumps(
    backend: Backend,
    partition_count: int,
    paths: Sequence[Path],
    lifetime: float,
    *,
    is_whole: bool,
) -> int:
    """Store all that the dumps hold, and return the number of items. `read_dumps` has the arguments."""
    version, count = last_version(paths), 0
    spots = (low for one in range(partition_count) for low, _ in spans_of(one, partition_count))
    await _write(backend, [Import(("import", b"", spot), [], version) for spot in spots])
    items = read_dumps(paths, lifetime, is_whole=is_whole)
    while batch := await asyncio.to_thread(_next_batch, items):
        await _write(backend, _imports(batch, partition_count))
        count += len(batch)
    return count


def _imports(batch: Iterable[Stored], partition_count: int) -> list[Import]:
    """Group the entries of a partition. Any other row gets the slot of its operation."""
    groups: dict[object, list[tuple[At, Stored]]] = {}
    for item in batch:
        at = address_of(item, locate_in_cluster)
        part = partition_of(at[2], partition_count), at[2] >> SHARD_SHIFT
        groups.setdefault(part if isinstance(item, StoredEntry) else at, []).append((at, item))
    return [Import(one[0][0], one) for one in groups.values()]


async def _write(backend: Backend, operations: Sequence[Import]) -> None:
    for _ in range(WRITE_ATTEMPTS):
        outcomes = zip(operations, await backend.run_all(operations), strict=True)
        if not (failed := [(one, error) for one, error in outcomes if error is not None]):
            return
        operations = [one for one, _ in failed]
    raise failed[0][1]


def _next_batch(items: Iterator[Stored]) -> list[Stored]:
    batch, size = list[Stored](), 0
    while size < BATCH_BYTES and (item := next(items, None)) is not None:
        batch.append(item)
        size += ITEM_BYTES + len(getattr(item, "value", None) or b"")
        if isinstance(item, StoredTopic):
            size += sum(len(value) for _, value in item.messages)
    return batch
