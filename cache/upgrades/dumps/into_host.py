"""Writes the dumps of one host into its store, which has never served."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from cache.features.imports.items import Stored, StoredWrite
from cache.features.imports.operations import Import, address_of
from cache.store.addresses import SHARD_SHIFT, At, locate, parts
from cache.store.files import Files
from cache.store.settings import Statement
from cache.store.stating import AT, NoteDatabases
from cache.upgrades.dumps.merging import last_version, read_dumps

BATCH: Final = 500


def import_dumps(files: Files, paths: list[Path], lifetime: float) -> int:
    """Store all that the dumps hold, and return the number of items."""
    version, count = last_version(paths), 0
    for part in parts(""):
        files.run(Import(part, [], version))
    backed: dict[str, bool] = {}
    batches: dict[int, list[tuple[At, Stored]]] = {}
    for item in read_dumps(
        paths, lifetime, max_idle=lambda name: files.settings.rules(name).max_idle
    ):
        at, count = address_of(item, locate), count + 1
        if isinstance(item, StoredWrite):
            backed[item.map] = True
        batch = batches.setdefault(at[2] >> SHARD_SHIFT, [])
        batch.append((at, item))
        if len(batch) == BATCH:
            files.run(Import(at, batches.pop(at[2] >> SHARD_SHIFT)))
    for batch in batches.values():
        files.run(Import(batch[0][0], batch))
    files.run(NoteDatabases(AT, [Statement(1.0, backed=backed)]))  # Any process is newer.
    return count
