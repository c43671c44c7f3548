"""Moves the dumps of release 0.1 into a store that has never served."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from cache.errors import ConfigError
from cache.features.locks import Claim, LockState, write_lock
from cache.features.queries.handle import AddIndex
from cache.features.stores.operations import Pending, write_pending
from cache.features.topics.reliable import RELIABLE, log_of
from cache.logs import GuardedLogger
from cache.store.addresses import SHARD_SHIFT, At, locate, parts
from cache.store.files import Files
from cache.store.operation import Operation
from cache.store.records import PLACE
from cache.store.rows import Rows
from cache.store.settings import Statement
from cache.store.stating import AT, NoteDatabases
from cache.upgrades.dumps import (
    Stored,
    StoredEntry,
    StoredIndexes,
    StoredLock,
    StoredTopic,
    StoredWrite,
    find_dumps,
    last_version,
    read_dumps,
    running_workers,
)

logger = GuardedLogger(__name__)

BATCH: Final = 500


class Import(Operation[None], frozen=True):
    """Stores items of one shard. Later versions are above `version`, which a database may have seen."""

    items: list[tuple[At, Stored]]
    version: int = 0

    def apply(self, rows: Rows, now: float) -> None:
        rows.follow_version(self.version)
        for at, item in self.items:
            match item:
                case StoredEntry():
                    if rows.settings.fits(at[0], len(item.value)):
                        rows.put(at, item.value, now + item.ttl, item.tags, now)
                case StoredWrite():
                    state = "queued" if item.is_applied else "intent"
                    write = Pending(state, item.version, item.value, now + item.ttl, item.tags, now)  # type: ignore[arg-type]
                    write_pending(rows, at, write)
                case StoredLock():
                    rows.follow_version(item.token)
                    write_lock(rows, at, LockState(Claim(0, 0, now + item.ttl, item.token)))
                case StoredIndexes():
                    for name, path in item.paths.items():
                        AddIndex(at, path, name).apply(rows, now)
                case StoredTopic():
                    for place, value in item.messages:
                        rows.logs.append(log_of(at), value, now, place=PLACE.pack(*place))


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
        at, count = _address_of(item), count + 1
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


def _address_of(item: Stored) -> At:
    if isinstance(item, StoredTopic):
        return locate(RELIABLE, item.name.encode())
    return locate(item.map, b"" if isinstance(item, StoredIndexes) else item.key)
