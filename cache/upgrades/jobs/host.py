"""Moves the journal of release 0.1 into the database of its host, and keeps that release out afterwards."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.database.base import Database
from cache.database.jobs.moving import Move
from cache.database.jobs.rows import MoveState
from cache.database.moving import MoveSide
from cache.errors import ConfigError
from cache.runtime.system.files import sync_folder
from cache.runtime.system.locks import lock_file, open_folder, unlock_file
from cache.runtime.threads import in_thread
from cache.upgrades.jobs import convert, journal
from cache.upgrades.jobs.records import OnDamage, raise_damage

MEMBERS: Final = "members"
"""The folder in which each process of release 0.1 locks a file."""

POLL_INTERVAL: Final = 0.05


async def take_over(database: Database, folder: Path, on_damage: OnDamage = raise_damage) -> None:
    """Import the journal if there is one, and replace it by a stop. Other processes wait for that.

    If `on_damage` returns, the old files are kept in a subfolder.

    Raises:
        ConfigError: processes of release 0.1 are running.
        CorruptStorageError: the journal is damaged.
    """
    if not _is_pending(folder):
        return
    lock = open_folder(folder)
    try:
        while not lock_file(lock):  # noqa: ASYNC110  # No event marks it.
            await asyncio.sleep(POLL_INTERVAL)
        if _is_pending(folder):
            await _take_over(database, folder, on_damage)
    finally:
        unlock_file(lock)
        os.close(lock)


def _is_pending(folder: Path) -> bool:
    first = folder / "1.log"
    return _files(folder) != [first] or not journal.is_stop(first)


async def _take_over(database: Database, folder: Path, on_damage: OnDamage) -> None:
    _refuse_older_processes(folder)
    stop, name = await in_thread(journal.end, folder)
    status, _ = await MoveSide(database).inspect()
    is_imported = Move(status.origin, status.origin_attempt) == convert.move_of(name)
    if _files(folder) != [stop] and (status.state is MoveState.FILLING or not is_imported):
        old = await in_thread(journal.Journal, folder, on_damage)
        if on_damage is not raise_damage:
            await in_thread(_keep, folder)
        token = max(old.tokens.values(), default=0)
        await convert.take_over(database, old.shards.values(), token, name, on_damage)
    await in_thread(_remove, folder)


def _refuse_older_processes(folder: Path) -> None:
    count = 0
    for path in folder.glob(f"{MEMBERS}/*.member"):
        with suppress(FileNotFoundError), path.open("rb") as file:
            count += not lock_file(file, shared=True)
    if count:
        raise ConfigError(
            f"{count} processes of cachegrid 0.1 use {folder}, and this release stores work in another"
            " format; stop them all, and start this process again"
        )


def _files(folder: Path) -> list[Path]:
    """Return the bases, and then the logs. The last one names the journal, so it must be removed last."""
    suffixes = (".base", ".log")
    return [
        folder / f"{one}{suffix}" for suffix in suffixes for one in journal.numbers(folder, suffix)
    ]


def _keep(folder: Path) -> None:
    kept = Path(tempfile.mkdtemp(prefix="before-salvage-", dir=folder))
    for path in _files(folder):
        os.link(path, kept / path.name)
    sync_folder(kept)


def _remove(folder: Path) -> None:
    journal.put_stop(first := folder / "1.log", may_replace=True)
    shutil.rmtree(folder / MEMBERS, ignore_errors=True)
    for path in _files(folder):
        if path != first:
            path.unlink()
            sync_folder(folder)
