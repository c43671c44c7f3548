"""`OnHost`: the folder of an application's work, on which all processes of the host must agree."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Self

import apsw

from cache.cluster.config import ClusterConfig
from cache.cluster.discovery.siblings import Siblings
from cache.durable.config import AppConfig
from cache.durable.databases.base import Database, Location
from cache.durable.databases.host.database import HostDatabase
from cache.durable.databases.host.file import FILE, Handle, create_file, damaged, storage_error
from cache.durable.databases.host.mark import MARK
from cache.durable.databases.host.salvage import salvage_file
from cache.errors import ConfigError, UnavailableError
from cache.runtime.clock import SystemClock
from cache.runtime.file_locks import lock_file
from cache.runtime.folders import sync_folder
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.threads import in_thread
from cache.store import machine
from cache.store.private import (
    make_private_folder,
    network_namespace,
    private_runtime_folder,
    state_folder,
)
from cache.upgrades.jobs.host import take_over
from cache.upgrades.jobs.records import OnDamage, raise_damage

logger = GuardedLogger(__name__)


@dataclass(eq=False)
class OnHost(Location):
    """A folder that the processes of this host share."""

    folder: Path
    record: Path
    """The file that names the folder. It lies beside the host's store, and its users have it locked."""
    is_explicit: bool
    """Whether the folder is a `data_dir` that comes from neither `HOME` nor the working directory."""

    @classmethod
    def of(cls, config: ClusterConfig, name: str | None) -> Self:
        """Return the location of the application `name` among the siblings of `config`."""
        siblings = config.discovery
        assert isinstance(siblings, Siblings)
        root = state_folder() if config.data_dir is None else Path(config.data_dir)
        own = "work" if name in (None, siblings.app) else f"work-{name}"
        shared = machine.default_parent() / f"cachegrid-{os.geteuid()}"
        meeting = siblings.directory or private_runtime_folder() or shared
        record = Path(meeting) / f"{siblings.app}.{own}{network_namespace()}"
        is_explicit = config.data_dir is not None and not root.is_relative_to(Path.cwd())
        return cls(root / siblings.app / own, record, is_explicit)

    async def open(
        self, config: AppConfig, *, is_worker: bool, may_create: bool = True
    ) -> Database:
        """See `Location.open`."""
        database = await in_thread(self._open, is_worker, may_create)
        await self._upgrade(database, raise_damage)
        return database

    async def salvage(self) -> list[str]:
        """See `Location.salvage`."""
        self._require_folder()
        with self._translating():
            has_file = (self.folder / FILE).exists() or (self.folder / MARK).exists()
            lost = await in_thread(salvage_file, self.folder) if has_file else []
        database = await in_thread(self._open, False, False)
        await self._upgrade(database, lambda what, damage: lost.append(f"{what}: {damage}"))
        await database.close()
        return list(dict.fromkeys(lost))

    def describe(self) -> str:
        """See `Location.describe`."""
        return (
            f"cluster://siblings/{self.folder.parent.name} ({socket.gethostname()}:{self.folder})"
        )

    async def _upgrade(self, database: Database, on_damage: OnDamage) -> None:
        """Take over the work of release 0.1, or else close the database."""
        try:
            with self._translating():
                await take_over(database, self.folder, on_damage)
        except BaseException:
            await database.close()
            raise

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            yield
        except (apsw.Error, OSError) as error:
            raise storage_error(error, self.folder) from error

    def _require_folder(self) -> None:
        if not self.folder.is_dir():
            raise ConfigError(
                f"{self.folder} does not exist; use the same URL, user and XDG_STATE_HOME as the workers"
            )

    def _open(self, is_worker: bool, may_create: bool) -> Database:
        if not may_create:
            self._require_folder()
        resources = ExitStack()
        try:
            if may_create:
                self._agree(resources, is_worker=is_worker)
            self._require_private()
            has_log = (self.folder / f"{FILE}-wal").exists()
            if not (self.folder / FILE).exists():
                if has_log:
                    raise damaged(self.folder, "only its write-ahead log is left")
                create_file(self.folder)
            return HostDatabase(self.folder, SystemClock(), resources)
        except BaseException as error:
            resources.close()
            if isinstance(error, apsw.Error | OSError):
                raise storage_error(error, self.folder) from error
            raise

    def _require_private(self) -> None:
        """Create the folder, and raise `ConfigError` if it is open to other users or is on a network."""
        for folder in (
            *(one for one in reversed(self.folder.parents) if not one.exists()),
            self.folder,
        ):
            make_private_folder(folder)
            with suppress(
                PermissionError
            ):  # The application may lack the right to list the parent.
                sync_folder(folder.parent)
        if (kind := machine.file_system(self.folder)) in machine.NETWORK_FILE_SYSTEMS:
            raise ConfigError(
                f"{self.folder} is on {kind}, where two processes may write to the same place; set"
                " data_dir to a folder on a disk of this host"
            )

    def _agree(self, resources: ExitStack, *, is_worker: bool) -> None:
        """Record the folder, or raise if the application's work is in another one."""
        make_private_folder(self.record.parent)
        self.record.touch(0o600)
        file = resources.enter_context(self.record.open("r+b", buffering=0))
        watch(file, type(file).close)
        own, deadline = self.folder.resolve(), time.monotonic() + 10
        if lock_file(file) and (other := _named_by(file)) != own:
            if other is not None and (other / FILE).exists():
                if not self.is_explicit and (not is_worker or _has_unfinished_runs(other)):
                    raise self._conflict(other, f"move that folder, or remove {self.record}")
                logger.warning("durable.folder_changed from=%s to=%s: no run has moved", other, own)
            file.truncate(0)
            os.pwrite(file.fileno(), os.fsencode(own), 0)
        while not lock_file(file, shared=True):
            if time.monotonic() > deadline:
                raise UnavailableError(f"a stopped process has locked {self.record}; end it")
            time.sleep(0.005)
        if (other := _named_by(file)) != own:
            if not self.is_explicit:
                raise self._conflict(other, "stop the processes that use it")
            logger.warning("durable.second_folder own=%s other=%s: they share no runs", own, other)

    def _conflict(self, other: Path | None, otherwise: str) -> ConfigError:
        return ConfigError(
            f"the jobs of this application are in {other}, but the HOME, XDG_STATE_HOME or data_dir of this"
            f" process lead to {self.folder}; give all processes the same absolute data_dir. To change the"
            f" place, {otherwise}"
        )


def _has_unfinished_runs(folder: Path) -> bool:
    with closing(Handle(folder)) as handle, handle.use() as connection:
        statement = (
            "SELECT 1 FROM jobs_runs WHERE state IN ('waiting', 'running', 'changed') LIMIT 1"
        )
        return bool(connection.execute(statement).get)


def _named_by(file: BinaryIO) -> Path | None:
    path = os.pread(file.fileno(), 65_536, 0)
    return Path(os.fsdecode(path)) if path else None
