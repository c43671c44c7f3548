"""`OnHost`: the folder of an application's work, on which all processes of the host must agree."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import BinaryIO, Final, Self

import apsw

from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.database.base import Database, Location
from cache.database.config import AppConfig
from cache.database.host.database import HostDatabase
from cache.database.host.file import FILE, FileConnection, create_file, damaged, storage_error
from cache.database.host.mark import MARK
from cache.database.host.salvage import salvage_file
from cache.errors import ConfigError, UnavailableError
from cache.runtime.clock import SystemClock
from cache.runtime.forks import watch
from cache.runtime.logs import GuardedLogger
from cache.runtime.system import machine
from cache.runtime.system.files import make_link, read_at, read_link, sync_folder, write_at
from cache.runtime.system.locks import lock_file
from cache.runtime.system.users import user_id
from cache.runtime.threads import in_thread
from cache.store.folder import Place
from cache.store.private import (
    make_meeting_folder,
    make_private_folder,
    meeting_folder,
    require_restored,
    state_folder,
)
from cache.store.roster import Roster
from cache.upgrades.jobs.host import take_over
from cache.upgrades.jobs.records import OnDamage, raise_damage

logger = GuardedLogger(__name__)

MEETING: Final = "meeting"
"""Without `data_dir`: the link to the folder in which the last process has found the others."""


@dataclass(eq=False)
class OnHost(Location):
    """A folder that the processes of this host share."""

    config: ClusterConfig
    siblings: Siblings
    data_dir: Path | None
    own: str
    """The folder's name."""
    is_explicit: bool
    """Whether the folder is a `data_dir` that comes from neither `HOME` nor the working directory."""
    is_stand_in: bool = False
    is_target: bool = False
    follows_record: bool = False
    """Whether the folder is the one that the application's processes have recorded, if they have."""
    _found: dict[int, tuple[Path, Path]] = field(default_factory=dict, init=False)
    """By user, because a server may change its user after it has loaded the application."""

    @classmethod
    def of(cls, config: ClusterConfig, name: str | None) -> Self:
        """Return the location of the application `name` among the siblings of `config`."""
        siblings = config.discovery
        assert isinstance(siblings, Siblings)
        data_dir = None if config.data_dir is None else Path(config.data_dir)
        own = "work" if name in (None, siblings.app) else f"work-{name}"
        is_explicit = data_dir is not None and not data_dir.is_relative_to(Path.cwd())
        location = cls(config, siblings, data_dir, own, is_explicit)
        location._find()
        return location

    def _find(self) -> tuple[Path, Path]:
        if (user := user_id()) not in self._found:
            app, data_dir = self.siblings.app, self.data_dir
            meeting = self.siblings.directory or meeting_folder(data_dir and data_dir / app)
            record = Path(meeting) / f"{app}.{self.own}{machine.network_namespace()}"
            self._found[user] = (data_dir or state_folder()) / app / self.own, record
        return self._found[user]

    @property
    def folder(self) -> Path:
        """The folder of the work."""
        return self._find()[0]

    @property
    def record(self) -> Path:
        """The file that names the folder. It lies beside the host's store, and its users have it locked."""
        return self._find()[1]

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

    def as_target(self) -> OnHost:
        """See `Location.as_target`."""
        return replace(self, is_target=True)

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
                f"there is no application {self.siblings.app!r}, because {self.folder} does not exist; use"
                " the same URL, user and XDG_STATE_HOME as the workers"
            )

    def _open(self, is_worker: bool, may_create: bool) -> Database:
        if self.follows_record:
            with suppress(OSError), self.record.open("rb", buffering=0) as file:
                self._found[user_id()] = _named_by(file) or self.folder, self.record
        if not may_create:
            self._require_folder()
        machine.allow_descriptors()
        resources = ExitStack()
        try:
            if may_create and not self.is_target:
                self._agree(resources, is_worker=is_worker)
            self.require_private()
            require_restored(self.folder)
            if may_create and self.data_dir is None:
                with suppress(OSError):  # A backup then cannot compare it.
                    if read_link(link := self.folder / MEETING) != self.record.parent:
                        link.unlink(missing_ok=True)
                        make_link(link, self.record.parent)
            has_log = (self.folder / f"{FILE}-wal").exists()
            if not (self.folder / FILE).exists():
                if has_log:
                    raise damaged(self.folder, "only its write-ahead log is left")
                create_file(self.folder)
            if is_worker:
                place = Place.of(
                    self.siblings.app, self.siblings.directory, self.config.data_dir, None
                )
                (roster := Roster.at(place)).enter(resources)
                resources.callback(roster.leave, resources)
            return HostDatabase(self.folder, SystemClock(), resources)
        except BaseException as error:
            resources.close()
            if isinstance(error, apsw.Error | OSError):
                raise storage_error(error, self.folder) from error
            raise

    def require_private(self) -> None:
        """Create the folder, and raise `ConfigError` if it is open to other users or is on a network."""
        for folder in (
            *(one for one in reversed(self.folder.parents) if not os.path.exists(one)),  # noqa: PTH110
            self.folder,
        ):
            make_private_folder(folder, "data_dir")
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
        make_meeting_folder(self.record.parent, self.data_dir and self.folder.parent)
        self.record.touch(0o600)
        file = resources.enter_context(self.record.open("r+b", buffering=0))
        watch(file, type(file).close)
        own, deadline = self.folder.resolve(), time.monotonic() + 10
        if lock_file(file) and (other := _named_by(file)) != own:
            # A reboot removes the record, and then only the default folder can be found.
            other = other or self._default_folder()
            if other is not None and other != own and os.path.exists(other / FILE):  # noqa: PTH110  # It never raises.
                if _has_unfinished_runs(other) or not (self.is_explicit or is_worker):
                    raise self._conflict(other, "move that folder, or use `cache runs move`")
                logger.warning("durable.folder_changed from=%s to=%s: no run has moved", other, own)
            file.truncate(0)
            write_at(file.fileno(), os.fsencode(own), 0)
        while not lock_file(file, shared=True):
            if time.monotonic() > deadline:
                raise UnavailableError(f"a stopped process has locked {self.record}; end it")
            time.sleep(0.005)
        if (other := _named_by(file)) != own:
            raise self._conflict(other, "stop the processes that use it")

    def _default_folder(self) -> Path | None:
        if self.siblings.directory is None:
            with suppress(ConfigError, OSError):
                return (state_folder() / self.siblings.app / self.own).resolve()
        return None

    def require_agreed(self) -> None:
        """Raise `ConfigError` if the application's processes have recorded another folder."""
        if self.data_dir is None and (meeting := read_link(self.folder / MEETING)):
            if meeting != self.record.parent:
                raise ConfigError(
                    f"the processes of this application meet in {meeting}, and may keep their consistent"
                    " structures there; give this one the same XDG_RUNTIME_DIR and directory="
                )
        with (
            suppress(FileNotFoundError, PermissionError),
            self.record.open("rb", buffering=0) as file,
        ):
            other = _named_by(file)
            if other is not None and other != self.folder.resolve() and (other / FILE).exists():
                raise self._conflict(other, f"move that folder, or remove {self.record}")

    def _conflict(self, other: Path | None, otherwise: str) -> ConfigError:
        return ConfigError(
            f"the jobs of this application are in {other}, but the HOME, XDG_STATE_HOME or data_dir of this"
            f" process lead to {self.folder}; give all processes the same absolute data_dir. To change the"
            f" place, {otherwise}. A second application needs another name or directory="
        )


def _has_unfinished_runs(folder: Path) -> bool:
    with closing(FileConnection(folder)) as handle, handle.use() as connection:
        statement = (
            "SELECT 1 FROM jobs_runs WHERE state IN ('waiting', 'running', 'changed')"
            " AND (SELECT state FROM jobs_status) != 'moved' LIMIT 1"
        )
        return bool(connection.execute(statement).get)


def _named_by(file: BinaryIO) -> Path | None:
    path = read_at(file.fileno(), 65_536, 0)
    return Path(os.fsdecode(path)) if path else None
