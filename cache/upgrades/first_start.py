"""Moves the dumps of release 0.1 into a store that has never served."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from cache.errors import ConfigError
from cache.runtime.logs import GuardedLogger
from cache.store.addresses import SHARD_SHIFT, At, locate, parts
from cache.store.files import Files
from cache.store.settings import Statement
from cache.store.stating import AT, NoteDatabases
from cache.upgrades.dumps import (
    Stored,
    StoredWrite,
    find_dumps,
    last_version,
    read_dumps,
    running_workers,
)
from cache.upgrades.operations import Import, address_of

logger = GuardedLogger(__name__)

BATCH: Final = 500


def take_over(
    files: Files, app: str, directory: Path | None, kept: Path | None, lifetime: float | None
) -> list[Path]:
    """Import an application's dumps and return them, or remove them unread if `lifetime` is None.

    Raises:
        ConfigError: workers of the older engine are running.
    """
    refuse_older_workers(app, directory)
    if not (paths := find_dumps(app, directory, kept)):
        return []
    if lifetime is not None:
        logger.info("dumps.loaded app=%s items=%d", app, _import(files, paths, lifetime))
        return paths
    logger.warning("dumps.ignored app=%s: removed unread, because the cache has served since", app)
    for path in paths:
        path.unlink(missing_ok=True)
    return []


def refuse_older_workers(app: str, directory: Path | None) -> None:
    """Raise `ConfigError` if workers of the older engine are running."""
    if count := running_workers(app, directory):
        raise ConfigError(
            f"{count} processes of cluster://siblings/{app} keep its entries in their own memory, because"
            " they run cachegrid 0.1. Give this process the same release, or stop them first"
        )


def _import(files: Files, paths: list[Path], lifetime: float) -> int:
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
