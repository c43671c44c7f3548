"""Makes and restores a copy of one host's jobs and consistent structures. All functions block.

    backup.json      the `Manifest`, which is written last
    WORK.sqlite      the jobs, for each folder of them: "work", and "work-NAME" for an `App` with a name
    GROUP.state      the state of each group of consistent structures

A backup has no cache entries, because they may have been replaced since.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

import apsw
import msgspec

from cache.cluster.raft.founding import group_count, group_names
from cache.consistent.earlier_log import claim_host_log, reject_other_target
from cache.consistent.host_log import folder_of
from cache.consistent.host_replica import HostReplica
from cache.database.base import Location
from cache.database.host.file import FILE, FileConnection, storage_error
from cache.database.host.mark import Mark
from cache.database.host.salvage import copy_files
from cache.database.jobs.moving import RestoreBackup
from cache.database.jobs.tables import Tables
from cache.database.sqlite import SqliteTransaction, transact
from cache.durable.locations.host import OnHost
from cache.errors import ConfigError, CorruptStorageError, StorageFullError, UnavailableError
from cache.runtime.clock import SystemClock
from cache.runtime.system.files import sync_file, sync_folder
from cache.runtime.system.users import make_folders
from cache.store.folder import Place, is_in_use
from cache.store.private import RESTORING, private_runtime_folder, require_restored
from cache.store.shards import BusyError

R = TypeVar("R")

MANIFEST: Final = "backup.json"
FORMAT: Final = 1

PATIENCE: Final = 30.0
PAUSE: Final = 0.0002
"""Seconds to wait for other processes, and between two attempts."""

_JOBS: Final = re.compile(r"work(-[^/\\]+)?")
_GROUP: Final = re.compile(r"main(-\d+-of-\d+)?")


class Manifest(msgspec.Struct, frozen=True):
    """The description of a backup."""

    format: int
    app: str = ""
    made_at: float = 0.0
    jobs: dict[str, str] = {}
    groups: dict[str, str] = {}
    """The SHA-256 of each file, by its name without the suffix."""
    is_beside_store: bool = False
    """Whether `directory` or XDG_RUNTIME_DIR has chosen the folder of the groups."""


def back_up(location: Location, folder: Path) -> Manifest:
    """Copy the state of one instant into a new or empty folder, while the application runs."""
    host = _on_host(location)
    log = _log_folder(host)
    works, groups = _works(host), _groups(log)
    if not (works or groups):
        raise ConfigError(
            f"{host.folder.parent} has no jobs and no consistent structures; use the same URL, user and"
            " XDG_STATE_HOME as the application"
        )
    for one in (log, *(work.folder for work in works)):
        require_restored(one)
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ConfigError(f"{folder} exists and is not an empty folder; name a new one")
    folder.mkdir(0o700, parents=True, exist_ok=True)
    try:
        with ExitStack() as opened, _translating(host.folder):
            replicas = {name: opened.enter_context(_replica(name, log)) for name in groups}
            readers = _take_snapshots(
                [one.folder for one in works], list(replicas.values()), opened
            )
            made_at = time.time()
            for work, reader in zip(works, readers, strict=True):
                _copy_database(reader, folder / f"{work.own}.sqlite")
            for name, replica in replicas.items():
                _write(folder / f"{name}.state", replica.save())
        jobs = {one.own: _digest(folder / f"{one.own}.sqlite") for one in works}
        states = {name: _digest(folder / f"{name}.state") for name in groups}
        manifest = Manifest(
            FORMAT, host.siblings.app, made_at, jobs, states, _is_beside_store(host)
        )
        _write(folder / MANIFEST, msgspec.json.format(msgspec.json.encode(manifest)))
    except BaseException:
        for path in folder.iterdir():
            path.unlink()
        raise
    sync_folder(folder)
    return manifest


def _take_snapshots(
    folders: list[Path], replicas: list[HostReplica], opened: ExitStack
) -> list[apsw.Connection]:
    """Return readers of the jobs, and bring the replicas to the same instant. All writers wait for that."""
    for replica in replicas:
        _patiently(replica.catch_up)
    readers = []
    with ExitStack() as frozen:
        for folder in folders:
            writer = frozen.enter_context(closing(FileConnection(folder)))
            _patiently(_lock, writer)
            reader = opened.enter_context(closing(FileConnection(folder)))
            readers.append(_patiently(_begin_reading, reader))
        for replica in replicas:
            frozen.callback(replica.let_go)
        _patiently(_hold, replicas)
    return readers


def _hold(replicas: list[HostReplica]) -> None:
    for replica in replicas:
        replica.hold()
    if not all(replica.is_held() for replica in replicas):
        raise BusyError("a writer has not waited for this backup")


def _lock(handle: FileConnection) -> None:
    with handle.use() as connection:
        handle.guard.begin_write()
        connection.execute("BEGIN IMMEDIATE")


def _begin_reading(handle: FileConnection) -> apsw.Connection:
    with handle.use() as connection:
        connection.execute("" if connection.in_transaction else "BEGIN")
        connection.execute("SELECT 1 FROM jobs_status").fetchall()
        return connection


def _copy_database(source: apsw.Connection, path: Path) -> None:
    path.touch(0o600)
    with closing(apsw.Connection(str(path))) as target:
        with target.backup("main", source, "main") as backup:
            try:
                backup.step()
            except apsw.FullError:
                raise StorageFullError(
                    f"the disk of {path.parent} is full; name another folder"
                ) from None
        if (found := target.execute("PRAGMA quick_check(1)").get) != "ok":
            raise apsw.CorruptError(str(found))
    sync_file(path)


def restore(location: Location, folder: Path) -> tuple[Manifest, Path | None]:
    """Replace the state of a stopped application. Return the folder of the replaced files, if there are any.

    After an interruption, the application refuses its files until a second call has completed.
    """
    host = _on_host(location)
    if host.data_dir is not None and not host.data_dir.is_dir():
        raise ConfigError(
            f"data_dir={host.data_dir} does not exist; correct it, or create that folder"
        )
    manifest, log = _read(folder, host), _log_folder(host)
    names = _names_of_groups(host, manifest, log)
    place = _place(host)
    if any(map(is_in_use, (*place.homes(), *place.of_member().homes()))):
        raise ConfigError(f"processes of {host.siblings.app} are running; stop them all first")
    owns = {*manifest.jobs, *(one.own for one in _works(host))}
    works = [replace(host, own=own) for own in sorted(owns)]
    with ExitStack() as held, _translating(host.folder):
        for work in works:
            work.require_private()
        marks = [held.enter_context(closing(Mark(one.folder, is_alone=True))) for one in works]
        place.make_meeting()
        claim_host_log(log, place.meeting.parent, host.siblings, host.config.data_dir)
        make_folders(log)
        kept, folders = _keep(works, log), [log, *(one.folder for one in works)]
        for one in folders:
            _write(one / RESTORING, b"")
            sync_folder(one)
        for work, mark in zip(works, marks, strict=True):
            source = folder / f"{work.own}.sqlite" if work.own in manifest.jobs else None
            _replace_jobs(work.folder, source, mark)
        for name in names:
            saved = (folder / f"{name}.state").read_bytes() if name in manifest.groups else None
            with _replica(name, log) as replica:
                _patiently(replica.go_back_to, saved)
        for one in folders:
            (one / RESTORING).unlink()
    return manifest, kept


def _keep(works: list[OnHost], log: Path) -> Path | None:
    """Copy the files that a restore is about to replace."""
    if not (_groups(log) or any((one.folder / FILE).exists() for one in works)):
        return None
    kept = Path(tempfile.mkdtemp(prefix="before-restore-", dir=log.parent))
    shutil.copytree(log, kept / "consistent", symlinks=True, copy_function=shutil.copy)
    for work in works:
        (kept / work.own).mkdir(0o700)
        copy_files(work.folder, kept / work.own)
    return kept


def _replace_jobs(folder: Path, source: Path | None, mark: Mark) -> None:
    token, draft = 0, folder / f"{FILE}.restored"
    is_damaged = suppress(apsw.Error, OSError, msgspec.DecodeError)
    with is_damaged, closing(FileConnection(folder)) as handle, handle.use() as connection:
        token = Tables(SqliteTransaction(connection, time.time())).next_token(0)
    _remove_database(draft)
    if source is not None:
        draft.touch(0o600)
        shutil.copyfile(source, draft)
        with closing(apsw.Connection(str(draft))) as connection:
            if isinstance(
                error := transact(connection, [RestoreBackup(token)], time.time)[0][0], Exception
            ):
                raise error
        sync_file(draft)
    mark.put(0)
    _remove_database(folder / FILE)
    if source is not None:
        draft.rename(folder / FILE)
    sync_folder(folder)


def _remove_database(path: Path) -> None:
    for suffix in ("", "-wal", "-shm"):  # Without its log, the file might pass for whole.
        Path(f"{path}{suffix}").unlink(missing_ok=True)


def _read(folder: Path, host: OnHost) -> Manifest:
    """Return the manifest of a backup that is whole, and that fits the application."""
    try:
        manifest = msgspec.json.decode((folder / MANIFEST).read_bytes(), type=Manifest)
    except (FileNotFoundError, NotADirectoryError, msgspec.DecodeError):
        raise ConfigError(
            f"{folder} has no whole {MANIFEST}; name a folder that `cache backup` has completed"
        ) from None
    if manifest.format != FORMAT:
        raise ConfigError(f"{folder} has format {manifest.format}; use the release that wrote it")
    if manifest.app != host.siblings.app:
        raise ConfigError(
            f"{folder} is a backup of {manifest.app}, not of {host.siblings.app}; name that application"
        )
    if manifest.is_beside_store and not (host.data_dir or _is_beside_store(host)):
        raise ConfigError(
            f"{folder} is of an application with XDG_RUNTIME_DIR or directory=, which would not find the"
            " consistent structures here; give this command the same, or give both a data_dir"
        )
    if manifest.made_at > time.time():
        raise ConfigError(
            f"{folder} is from {time.ctime(manifest.made_at)}, which is ahead of this host's clock; set the"
            " clock, because new ids and tokens depend on it"
        )
    for digests, pattern, suffix in (
        (manifest.jobs, _JOBS, "sqlite"),
        (manifest.groups, _GROUP, "state"),
    ):
        for name, digest in digests.items():
            path = folder / f"{name}.{suffix}"
            if not (pattern.fullmatch(name) and path.is_file() and _digest(path) == digest):
                raise CorruptStorageError(f"{path} is damaged or missing; restore another backup")
    return manifest


def _names_of_groups(host: OnHost, manifest: Manifest, log: Path) -> list[str]:
    """Return all groups. One that the backup lacks may have issued ids since."""
    counts = set(map(group_count, (*manifest.groups, *_groups(log))))
    if len(counts) > 1:
        raise ConfigError(
            f"the backup and {log} have different numbers of consistent.groups; move that folder away first"
        )
    return list(group_names(next(iter(counts), host.config.consistent.groups)))


def _on_host(location: Location) -> OnHost:
    if not isinstance(location, OnHost):
        raise ConfigError(
            "only the files of one host can be backed up and restored, and this application stores its jobs"
            " elsewhere. With PostgreSQL, use pg_dump; on several hosts, each of them has a replica"
        )
    location.require_agreed()
    return location


def _place(host: OnHost) -> Place:
    config, siblings = host.config, host.siblings
    kept = config.dump_dir or config.data_dir
    return Place.of(siblings.app, siblings.directory, kept, config.dump_lifetime)


def _is_beside_store(host: OnHost) -> bool:
    return host.data_dir is None and bool(host.siblings.directory or private_runtime_folder())


def _log_folder(host: OnHost) -> Path:
    """Return the folder of the consistent structures, unless the application has recorded another."""
    folder = folder_of(host.siblings, host.config.data_dir)
    reject_other_target(folder, _place(host).meeting.with_name(host.siblings.log_link().name))
    return folder


def _works(host: OnHost) -> list[OnHost]:
    names = sorted(path.parent.name for path in host.folder.parent.glob(f"work*/{FILE}"))
    return [replace(host, own=name) for name in names if _JOBS.fullmatch(name)]


def _groups(log: Path) -> list[str]:
    names = {path.name.partition(".")[0] for path in log.glob("main*.[0-9]*")}
    return sorted(filter(_GROUP.fullmatch, names))


@contextmanager
def _replica(name: str, log: Path) -> Iterator[HostReplica]:
    with closing(HostReplica(name, log, SystemClock())) as replica, replica.turn():
        yield replica


def _patiently(call: Callable[..., R], *arguments: object) -> R:
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return call(*arguments)
        except (BusyError, apsw.BusyError) as error:
            if time.monotonic() > deadline:
                raise UnavailableError(
                    f"a stopped process is in the way ({error}); end it"
                ) from None
            time.sleep(PAUSE)


@contextmanager
def _translating(folder: Path) -> Iterator[None]:
    try:
        yield
    except apsw.Error as error:
        raise storage_error(error, folder) from error


def _write(path: Path, data: bytes) -> None:
    path.touch(0o600)
    path.write_bytes(data)
    sync_file(path)


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
