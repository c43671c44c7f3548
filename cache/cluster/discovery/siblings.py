"""Worker processes of one application on one host, which find each other without configuration.

`Register` manages the files. A node takes its lock before it listens, and releases it once it is in the
cluster. If several workers start at the same time, the first therefore forms the cluster and the others join.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import re
import socket
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Final

from cache.clock import SystemClock
from cache.cluster.config import ClusterConfig
from cache.cluster.discovery.base import Discovery, Presence
from cache.cluster.discovery.hosts import (
    Place,
    folder_in_use,
    host_link,
    local_host_of,
    place_of,
    settings_of_host,
    settings_of_process,
)
from cache.cluster.discovery.register import UNFINISHED, Register, Registration, is_socket
from cache.cluster.ids import Address, format_address
from cache.cluster.transport.base import StreamPaths
from cache.cluster.wire.messages import PROTOCOL_VERSION
from cache.descriptors import is_descriptor_limit
from cache.errors import ConfigError
from cache.file_locks import HAS_FILE_LOCKS
from cache.file_owners import check_owners
from cache.forks import watch
from cache.logs import GuardedLogger
from cache.store import folder as stores
from cache.store.private import network_namespace, runtime_folder
from cache.store.store import open_homes

logger = GuardedLogger(__name__)

APP_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
LOCK_INTERVAL: Final = 0.01
"""Seconds between two tries to get the lock; starting takes about this long."""

TIDY_TIMEOUT: Final = 1.0
"""Seconds that a leaving node waits for the lock, to clean up if it is the last."""

TOUCH_INTERVAL: Final = 60.0
"""Seconds between two touches of the log's files. Cleaners spare files for hours or days."""

SOCKET_PATH_BYTES_MAX: Final = 107 if sys.platform == "linux" else 103
"""The system's limit for a Unix socket's path, without the zero byte at its end."""

BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True)
class Siblings(Discovery):
    """Finds the other worker processes of this application that the same user runs on this host.

    It also provides defaults for `secret` and `host`: a secret that only this user's processes know, and one
    name for this machine, so that backups go to other machines if there are any.
    """

    app: str
    """Name of the application: 1 to 64 letters, digits, dots, dashes or underscores."""

    directory: str | Path | None = None
    """Folder for the files by which processes find each other, created with mode 0700 if absent. The default
    is a per-user folder in the temporary directory, or in an XDG_RUNTIME_DIR outside /run/user. Set it if the
    processes see different temporary directories (containers, PrivateTmp).
    """

    shares_a_store: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not HAS_FILE_LOCKS:
            raise ConfigError(
                "discovery=Siblings(…): needs flock and Unix sockets; give peers instead"
            )
        if not isinstance(self.app, str) or not APP_PATTERN.fullmatch(self.app):
            raise ConfigError(
                f"Siblings app={self.app!r}: must be 1 to 64 letters, digits, dots, dashes or"
                " underscores, and start with a letter or digit"
            )
        given = self.directory
        if given is not None and not (isinstance(given, (str, Path)) and Path(given).is_absolute()):
            raise ConfigError(f"Siblings directory={given!r}: must be an absolute path")

    def presence(self) -> Presence:
        """Return the state for one node, without touching any file."""
        return SiblingsPresence(self)

    def log_folder(self, data_dir: str | None) -> Path:
        """Return the folder for this application's log of consistent structures."""
        if data_dir is not None:
            return Path(data_dir) / self.app / "consistent"
        root = runtime_folder() if self.directory is None else Path(self.directory)
        return root / f"{self.app}.consistent"

    def log_link(self) -> Path:
        """Return the link to the log folder in use. All siblings see it, whatever their `data_dir`."""
        return self.folder().with_name(f"{self.app}.consistent-link")

    def dump_folders(self, config: ClusterConfig) -> list[Path]:
        """Return the folders for this application's dumps. A member writes to the first, and loads from all.

        They are the configured folder, the one that `dump_link` names, and the siblings' folder. Members with
        different settings, such as the workers and a script, therefore find each other's dumps. Other
        applications may share the configured folder.
        """
        given = config.dump_dir or config.data_dir
        folders = [] if given is None else [Path(given) / self.app]
        with suppress(OSError):
            linked = self.dump_link().readlink()
            check_owners(linked)
            if linked.is_dir() and os.access(linked, os.R_OK | os.W_OK | os.X_OK):
                folders.append(linked)
        distinct: dict[str, Path] = {}
        for folder in (*folders, self.folder()):
            distinct.setdefault(os.path.realpath(folder), folder)
        return list(distinct.values())

    def has_dumps(self, config: ClusterConfig) -> bool:
        """Return whether one of the `dump_folders` has a dump."""
        return any(map(dumps_in, self.dump_folders(config)))

    def dump_link(self) -> Path:
        """Return the link to the configured folder that has received dumps last.

        Each siblings' folder has its own link, because another cluster would otherwise take these dumps.
        """
        return Path(f"{self.folder()}.dumps-link")

    def folder(self) -> Path:
        """Return the folder of this application's files.

        Each protocol version and network namespace has its own, because their members could not communicate.
        A rolling upgrade to another protocol version therefore forms a new cluster beside the old one.
        """
        root = runtime_folder() if self.directory is None else Path(self.directory)
        return root / f"{self.app}.v{PROTOCOL_VERSION}{network_namespace()}"

    def misplaced_files(self, config: ClusterConfig) -> dict[Path, Path]:
        """Return the patterns of files that earlier settings may have left, each with its proper folder.

        Siblings do not use these files, because another cluster may own them.
        """
        found: dict[Path, Path] = {}
        if (given := config.dump_dir or config.data_dir) is not None and dumps_in(Path(given)):
            found[Path(given) / "*.dump*"] = Path(given) / self.app
        default, root = replace(self, directory=None), self.folder().parent
        with suppress(OSError):
            is_used = default.folder().exists() or default.log_folder(None).exists()
            if is_used and not root.samefile(runtime_folder()):
                found[runtime_folder() / f"{self.app}.*"] = root
        return found

    def remove_old_dumps(self, lifetime: float) -> None:
        """Remove the dumps of other versions and network namespaces that are older than `lifetime` seconds.

        Their folders may never be used again. Each restart of a container creates such a folder.
        A dump stays while it is written or read.
        """
        ours = re.compile(rf"{re.escape(self.app)}\.v\d+(\.\d+)?")
        for path in self.folder().parent.glob("*/*.dump*"):
            if path.parent == self.folder() or not (
                ours.fullmatch(path.parent.name) and is_dump(path)
            ):
                continue
            with suppress(OSError), path.open("rb") as file:
                age = age_of(file, next(records(file), None), clock_origin(), SystemClock())
                is_old = age > lifetime and begins_with(file, MAGIC)
                if is_old and (claimed := open_locked(path)) is not None:
                    with claimed:
                        path.unlink()
                    logger.warning(TOO_OLD, path, age, lifetime)


def siblings_config(app: str, **overrides: Any) -> ClusterConfig:  # Any: field values
    """Return the settings of a worker that shares a cache with its siblings.

    They are those of `ClusterConfig.local()`, or with `peers=`, the addresses of several hosts, `lan()`.

    Raises:
        ConfigError: a bad name, or a bad field among `overrides`.
    """
    preset = ClusterConfig.lan if overrides.get("peers") else ClusterConfig.local
    return preset(**{"discovery": Siblings(app), **overrides})


class SiblingsPresence(Presence, StreamPaths):
    """One node among its siblings."""

    def __init__(self, siblings: Siblings) -> None:
        self._siblings = siblings
        self._register: Register | None = None
        self._config: ClusterConfig | None = None
        self._host_member: ClusterConfig | None = None
        self._remembered: dict[str, list[str]] = {}
        self._seen: set[Address] = set()
        """The siblings' addresses. Those of dead ones stay, so that `route` leads to their closed ports."""
        self._paths: dict[Address, Path] = {}
        self._entries: list[Registration] = []
        """The result of the last scan that succeeded."""
        self._joined_earlier: set[str] = set()
        """The registrations of the siblings that were in the cluster when this node entered."""
        self._log_folder: Path | None = None
        self._store: stores.Place | None = None
        self._touched_at = -math.inf

    def __repr__(self) -> str:
        return f"<SiblingsPresence {self._siblings.app} {self._register}>"

    @property
    def dump_folders(self) -> Sequence[Path]:
        """See `Siblings.dump_folders`. They change when another sibling sets the link."""
        return () if self._config is None else self._siblings.dump_folders(self._config)

    @property
    def host_member(self) -> ClusterConfig | None:
        """Settings of the host member, if other hosts are to find it."""
        return self._host_member

    @property
    def log_folder(self) -> Path | None:
        """Folder for the consensus log: in the configured `data_dir`, or else beside the siblings' files."""
        return self._log_folder

    @property
    def remembered_addresses(self) -> dict[str, list[str]]:
        """See `Presence.remembered_addresses`."""
        return self._remembered

    # -- lifecycle -------------------------------------------------------------------------------

    async def enter(self, config: ClusterConfig) -> ClusterConfig:
        """Wait until no other sibling is starting. Provide the secret, the host name and the addresses.

        Raises:
            ConfigError: another user could have created the folder or a file in it; `peers` does not identify
                this host; or `peers` is set without a secret; or the folder cannot be written; or processes
                without `peers` use this name.
        """
        if config.peers and config.secret is None:
            raise ConfigError(
                "secret: hosts that share a cache (`peers`) need the same one; in a URL secret_env= names an"
                " environment variable that has it"
            )
        logs = self._siblings.log_folder(config.data_dir)
        kept = config.dump_dir or config.data_dir
        self._store = stores.Place.of(self._siblings.app, self._siblings.directory, kept, math.inf)
        _reject_store_in_use(self._store)
        # The default directory depends on environment variables, which may change before the dump.
        self._siblings = replace(self._siblings, directory=self._siblings.folder().parent)
        register = Register(self._siblings.folder())
        in_use = folder_in_use(logs, self._siblings.log_link())
        addresses = self._remembered = register.remembered_addresses()
        place = await place_of(config, lambda name: os.path.exists(in_use / name), addresses)  # noqa: PTH110  # It never raises.
        with _starting(register):
            if await self._may_start(register, config):
                register.sweep()
                if config.dump_lifetime is not None:
                    self._siblings.remove_old_dumps(config.dump_lifetime)
                entries = register.entries()
                self._warn_if_all_were_killed(register, config, entries)
                if not entries:
                    self._warn_of_misplaced_files(config)
            else:
                # A stalled process holds the lock. If two clusters form now, they will find each other.
                logger.warning(
                    "siblings.lock_busy folder=%s: starting without the lock, which another worker still"
                    " holds. Check whether a worker is paused, a peer is silent, or too many workers"
                    " share a core",
                    register.folder,
                )
            if addresses:
                register.remember_addresses(addresses)
            self._entries = register.entries()
            self._joined_earlier = {one.id for one in self._entries if one.has_joined}
            provided = {"secret": register.secret(), "host": host_label()}
        self._register = register
        self._log_folder = logs
        watch(self, SiblingsPresence._forked)
        missing = {key: value for key, value in provided.items() if getattr(config, key) is None}
        config = config.with_changes(**missing)
        if not config.peers:  # The processes of a single host share a log and do not vote.
            config = config.with_changes(consistent=replace(config.consistent, votes=False))
        self._config = config
        return config if place is None else self._take_place(config, place, register, logs)

    def _take_place(
        self, config: ClusterConfig, place: Place, register: Register, logs: Path
    ) -> ClusterConfig:
        """Prepare the host member, and return the settings of this process."""
        if config.peers and not place.is_listed:
            logger.warning(
                "siblings.host_not_in_peers address=%s peers=%s: this host has no vote in the Raft groups;"
                " if it should, write the same list on all hosts, this one included",
                place.address,
                config.peers,
            )
        config = settings_of_process(config, place)
        self._host_member = settings_of_host(config, place, logs)
        self._seen.add(place.address)
        with _starting(register):  # The host member starts before `listening` repeats this check.
            _reject_other_apps(register.folder, place.address, _cluster_digest(config))
        return config

    def _link_dump_folder(self, register: Register) -> None:
        """Point the link to this member's configured folder, if that has dumps or there is no valid link."""
        config, link = self._config, self._siblings.dump_link()
        if config is None or not config.data or config.dump_lifetime is None:
            return
        folder, new = self.dump_folders[0], register.folder / f"{register.id}-link{UNFINISHED}"
        with suppress(OSError):  # Only members with other settings need the link.
            is_configured = (config.dump_dir or config.data_dir) is not None and folder.is_dir()
            has_dumps = any(one.name != UNLISTED for one in dumps_in(folder))
            if is_configured and (has_dumps or not link.exists()):
                new.symlink_to(os.path.realpath(folder))  # A deploy may change a link in the path.
                new.replace(link)

    def _warn_if_all_were_killed(
        self, register: Register, config: ClusterConfig, survivors: Sequence[Registration]
    ) -> None:
        """Report the loss that a killed process could not report. Other hosts may still have the entries."""
        killed, register.dead_count = register.dead_count, 0
        has_survivor = not all(one.is_replaced for one in survivors)
        if not killed or has_survivor or config.peers or config.dump_lifetime is None:
            return
        if not self._siblings.has_dumps(config):
            logger.warning(
                "dumps.missing app=%s killed=%d: the last members ended without writing a dump, so the cache"
                " starts empty; stop them with SIGTERM and give them time, or close the cache first",
                self._siblings.app,
                killed,
            )

    def _warn_of_misplaced_files(self, config: ClusterConfig) -> None:
        for pattern, folder in self._siblings.misplaced_files(config).items():
            logger.warning(
                "siblings.files_elsewhere files=%s folder=%s: these siblings use none of the entries, locks"
                " and members there. If a changed URL has left the files, stop all processes, and either"
                " remove the files or replace this application's files in the folder with them",
                *(pattern, folder),
            )

    async def _may_start(self, register: Register, config: ClusterConfig) -> bool:
        """Wait until no sibling is starting or leaving. Return False on timeout.

        A start usually takes milliseconds. But leaving siblings write dumps, and a starting one may load them
        with a blocked event loop. A process that started during that time would find an empty cache.
        """
        if await self._locked(register, config.join_timeout):
            return True
        if register.try_lock(shared=True):
            register.unlock()  # The holder is leaving: a starting process does not share the lock.
        elif config.dump_lifetime is None or not self._siblings.has_dumps(config):
            return False
        return await self._locked(register, config.leave_timeout)

    async def _locked(self, register: Register, timeout: float) -> bool:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while not register.try_lock():
            if loop.time() >= deadline:
                return False
            await asyncio.sleep(LOCK_INTERVAL)
        return True

    async def listening(self, address: Address) -> None:
        """Publish this node's address for streams. Siblings do not join through it yet.

        Raises:
            ConfigError: another application on this host could merge with this one.
        """
        assert self._register is not None, "enter comes first"
        assert self._config is not None, "enter comes first"
        assert self._store is not None, "enter comes first"
        host = None if self._host_member is None else self._host_member.advertise
        digest = _cluster_digest(self._config)
        self._seen.add(address)
        with _starting(self._register):
            # Enrol first, so that one of two applications that start together sees the other.
            self._register.enrol(address, host, cluster_digest=digest)
            if host is not None:
                _reject_other_apps(self._register.folder, host, digest)
            _end_store(self._store)  # A store's first process sees this member from now on.

    async def find(self) -> Sequence[Address]:
        """Return the siblings that are in the cluster and have not been replaced, and the host member."""
        if self._register is None:
            return ()
        self._register.refresh()
        self._touch_log()
        entries = self._scan(self._register)
        found = [entry.address for entry in entries if entry.has_joined and not entry.is_replaced]
        host = None if self._host_member is None else self._host_member.advertise
        return found if host is None else [host, *found]

    def running(self) -> dict[Address, int]:
        """Return the siblings that have joined and still lock their files, with their table versions."""
        entries = () if self._register is None else self._scan(self._register)
        return {entry.address: entry.table_version for entry in entries if entry.has_joined}

    def rescan(self) -> bool:
        """Read the siblings' files; return False if no file descriptor was free for one."""
        try:
            self._entries = [] if self._register is None else self._register.entries()
        except OSError as error:
            if not is_descriptor_limit(error):
                raise
            return False
        return True

    def record_table(self, version: int) -> None:
        """Write the version to this member's file."""
        if self._register is not None:
            with suppress(OSError):  # A resumed sibling then does not wait for this member.
                self._register.record_table(version)

    def mark_replaced(self, versions: Mapping[Address, int]) -> None:
        """Mark the files of the siblings that still have these table versions."""
        if self._register is not None:
            with suppress(OSError):  # The next start then waits for them.
                for entry in self._scan(self._register):
                    if entry.has_joined and versions.get(entry.address) == entry.table_version:
                        self._register.mark_replaced(entry)

    def _touch_log(self) -> None:
        """Touch the links and all files of the log, because cleaners remove old temporary files.

        This process may not use the log for weeks, or may have another `data_dir` than those that do.
        """
        now = SystemClock().wall()  # Cleaners use the wall clock, which can be set either way.
        if abs(now - self._touched_at) < TOUCH_INTERVAL:
            return
        self._touched_at = now
        link = self._siblings.log_link()
        paths = [link, host_link(link), self._siblings.dump_link()]
        default = self._siblings.log_folder(None)
        for folder in {default, self._log_folder or default}:
            with suppress(OSError):
                paths += [*folder.glob("*"), *folder.glob("*/*")]
        for path in paths:
            with suppress(OSError):  # The log removes its old files by itself.
                os.utime(path, follow_symlinks=False)

    async def announce(self) -> None:
        """Let siblings join through this node, and let the next one start."""
        assert self._register is not None, "enter comes first"
        assert self._config is not None, "enter comes first"
        with _starting(self._register):
            # The join may have waited for a hung sibling. Those that started meanwhile lack its entries.
            survivors = [one for one in self._register.entries() if one.id in self._joined_earlier]
            self._warn_if_all_were_killed(self._register, self._config, survivors)
            self._register.promote()
        if not os.path.exists(self._siblings.dump_link()):  # noqa: ASYNC240, PTH110  # It never raises.
            self._link_dump_folder(self._register)
        self._register.unlock()

    def announce_dump(self) -> None:
        """Link the folder at once, because the process may end without `withdraw`."""
        if self._register is not None:
            self._link_dump_folder(self._register)

    def hold_starts(self, known: Collection[Address]) -> bool:
        """Take the lock in shared mode.

        Several leaving siblings can hold it together; a starting one needs it exclusively, and waits.
        """
        register = self._register
        if register is None or register.is_locked or register.is_lock_shared:
            return True
        if not register.try_lock(shared=True):
            return False
        if all(entry.address in known or entry.is_replaced for entry in register.entries()):
            return True
        register.unlock()
        return False

    async def withdraw(self) -> None:
        """Remove this node's files, and all of them if it was the last."""
        register, self._register = self._register, None
        if register is None:
            return
        try:
            self._link_dump_folder(register)
            register.withdraw()
            if register.is_lock_shared:
                register.unlock()
            if register.is_locked or await self._locked(register, TIDY_TIMEOUT):
                register.remove_if_deserted()
        finally:
            register.unlock()

    def _forked(self) -> None:
        register, self._register = self._register, None
        if register is not None:
            register.close_in_child()

    # -- streams ---------------------------------------------------------------------------------

    @property
    def stream_paths(self) -> StreamPaths:
        """Unix sockets in the siblings' folder."""
        return self

    def own(self) -> str | None:
        """Return where this node should accept streams, or None if the path is too long for a socket."""
        if self._register is None:
            return None
        path = str(self._register.socket_path())
        if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
            return path
        logger.warning(
            "siblings.path_too_long path=%s limit=%d: streams use TCP; give Siblings(directory=…) a"
            " shorter one",
            path,
            SOCKET_PATH_BYTES_MAX,
        )
        return None

    def of(self, address: Address) -> str | None:
        """Return the socket of the sibling at `address`, if it has one."""
        if self._register is None:
            return None
        path = self._paths.get(address)
        if path is None or not is_socket(path):
            self._scan(self._register)
            path = self._paths.get(address)
        return str(path) if path is not None and is_socket(path) else None

    def _scan(self, register: Register) -> list[Registration]:
        """Return the live processes. Without a free file descriptor, return those of the last scan."""
        self.rescan()
        self._paths = {entry.address: register.socket_path_of(entry) for entry in self._entries}
        self._seen.update(self._paths)
        return self._entries

    def route(self, address: Address) -> Address:
        """Return the local address of a sibling or the host member, and any other address unchanged.

        Behind NAT, or without DNS, a host may not reach the address that it advertises.
        """
        host, (name, _, port) = self._host_member, address.rpartition(":")
        if host is None or host.advertise is None or host.advertise == host.bind:
            return address
        if name != host.advertise.rpartition(":")[0]:
            return address
        if address not in self._seen and self._register is not None:
            with suppress(OSError, ConfigError):
                self._scan(self._register)
        return (
            format_address(local_host_of(host.bind), int(port))
            if address in self._seen
            else address
        )


def _homes_of(store: stores.Place) -> set[Path]:
    """Return the folders that can have the store. A reboot removes the link to the one in `data_dir`."""
    return {store.home(), (store.kept or store.meeting).resolve()}


def _reject_store_in_use(store: stores.Place) -> None:
    """Raise `ConfigError` if processes without `peers` serve this name from the host's store."""
    for home in _homes_of(store):
        if home in open_homes() or stores.is_in_use(home):
            raise ConfigError(
                f"peers: processes without peers= serve this name from the store in {home}, and would not"
                " see the cluster's writes. Give all processes the same URL, and stop those first"
            )


def _end_store(store: stores.Place) -> None:
    """Drop the host's store, which would bring back old values once `peers` is removed."""
    _reject_store_in_use(store)
    for home in _homes_of(store):
        stores.require_flushed(home, "peers")
        if stores.end(home):
            logger.warning("store.dropped folder=%s: this name now runs with peers", home)


def _cluster_digest(config: ClusterConfig) -> str:
    """Return a hash of the cluster's name and of the secret with which this member sends."""
    secret = config.secret[0] if isinstance(config.secret, tuple) else config.secret
    return hashlib.blake2b(repr((config.cluster_name, secret)).encode(), digest_size=8).hexdigest()


def _reject_other_apps(folder: Path, host: Address, digest: str) -> None:
    """Raise `ConfigError` if live siblings of a folder beside `folder` have the same `host` or `digest`.

    Different ports do not keep two clusters apart, because members keep contacting a dead member's address.
    """
    for other in folder.parent.glob(f"*.v{PROTOCOL_VERSION}{network_namespace()}/"):
        entries = [] if other == folder else Register(other).entries()
        if any(one.host_address == host for one in entries):
            raise ConfigError(
                f"peers: the siblings in {other} already use {host}; the two applications would become one"
                " cluster with two logs. Give each its own port, or use one name: siblings/APP/MAP"
            )
        if any(one.cluster_digest == digest for one in entries):
            raise ConfigError(
                f"secret: the siblings in {other} have the same secret and cluster_name; the two applications"
                " would become one cluster if a worker got the port of the other's dead worker. Give each its"
                " own secret, or use one name: siblings/APP/MAP"
            )


@contextmanager
def _starting(register: Register) -> Iterator[None]:
    """Release the lock if a step of the start fails, and report a file error as `ConfigError`."""
    try:
        yield
    except BaseException as error:
        register.unlock()
        if isinstance(error, OSError):
            raise ConfigError(
                f"siblings folder {str(register.folder)!r} cannot be written: {error}"
            ) from error
        raise


def boot_id() -> str:
    """Return the id of the machine's current boot; empty if the system has none, or a sandbox hides it."""
    try:
        return BOOT_ID.read_text("ascii").strip()
    except (OSError, ValueError):
        return ""


def host_label() -> str:
    """Return a name for this machine that is the same in all its processes and containers.

    It derives from the boot id, because a container has its own host name but fails with its machine.
    """
    boot = boot_id() or socket.gethostname()
    return f"host-{hashlib.blake2b(boot.encode(), digest_size=6).hexdigest()}"


def clock_origin() -> str:
    """Return a name for the origin of this process's monotonic clock; empty if that is unknown.

    The clock counts from the boot, plus the offsets of the time namespace that a container may have.
    """
    with suppress(OSError):
        offsets = re.findall(r"-?\d+", Path("/proc/self/timens_offsets").read_text("ascii"))
        if any(map(int, offsets)) and boot_id():
            return "/".join([boot_id(), *offsets])
    return boot_id()
