"""The files by which the members of one application on one host find each other.

Each application has a folder inside a private folder (`private.py`):

    lock              held by the process that is starting or leaving
    secret            the shared secret of the members
    addresses         the last IP addresses of the names in `peers`
    <id>.joining      a process that listens and is looking for the cluster
    <id>.member       the same file, once the process is in the cluster
    <id>.N.replaced   marks a member that was paused at table N; the others have its entries
    <id>.sock         the Unix socket on which the process accepts streams
    *.dump            entries of the last members to leave, see `cache.cluster.dumps`

**Liveness.** Each process holds a flock on its own file, which the system releases when the process ends. A
file that can be locked belongs to a dead process, and any reader removes it. Names are random and never
reused, so a reader cannot remove a successor's file. A file is renamed into place once locked and complete.

**Clean-up.** The last member removes `lock` and, if it is then empty, the folder. A process that gets `lock`
must therefore check that the file still has that name:

1. A starts, opens `lock` and waits for it.
2. B, the last member, removes the folder and releases the lock.
3. C creates a new folder with a new `lock`.
4. A gets its lock, on a file that no other process will ever open.
"""

from __future__ import annotations

import json
import os
import secrets
import stat
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from cache.cluster.ids import Address, parse_address
from cache.cluster.transport.names import STALE_SECONDS_MAX
from cache.descriptors import is_descriptor_limit
from cache.errors import CacheError, ConfigError
from cache.file_locks import lock_file, unlock_file
from cache.logs import GuardedLogger
from cache.store.private import make_private_folder, read_private, write_private

logger = GuardedLogger(__name__)

LOCK: Final = "lock"
SECRET: Final = "secret"  # noqa: S105  (the name of a file)
ADDRESSES: Final = "addresses"
JOINING: Final = ".joining"
MEMBER: Final = ".member"
REPLACED: Final = ".replaced"
SOCKET: Final = ".sock"
UNFINISHED: Final = ".new"
SECRET_BYTES: Final = 32
VERSION_DIGITS: Final = 20
"""Fixed width of a table's version, so that an entry stays valid JSON while it is overwritten."""
ENTRIES_MAX: Final = 1024
"""Maximum entries read. No sensible host runs more workers of one application."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Registration:
    """A live process of the application."""

    id: str
    """Random stem of the process's file names."""
    address: Address
    """Address at which other members reach the process."""
    pid: int
    """Process id, for display only. The file lock shows whether the process is alive."""
    started: float
    """Start time in seconds since the Unix epoch, for display only."""
    has_joined: bool
    """Whether others may join the cluster through the process."""
    host_address: Address | None = None
    """Address at which other hosts look for this application, if they do."""
    cluster_digest: str | None = None
    """Hash of the cluster's name and secret. Processes with equal ones admit each other."""
    table_version: int = 0
    """Version of the last partition table that the process has used as a data member."""
    is_replaced: bool = False
    """Whether the process is paused, and has no entries that its siblings need; see `mark_replaced`."""


class Register:
    """The folder of one application, as one node uses it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.id = secrets.token_hex(6)
        self._lock: int | None = None
        self.is_lock_shared = False
        self._entry: int | None = None
        self._fields: dict[str, object] = {}
        self._suffix = JOINING
        self._secret = ""
        self.dead_count = 0
        """The number of members that ended without leaving, and whose files this object has removed."""

    def __repr__(self) -> str:
        return f"<Register {self.id} in {self.folder}>"

    # -- one at a time ---------------------------------------------------------------------------

    def try_lock(self, *, shared: bool = False) -> bool:
        """Create the folder and try to take the lock for starting or leaving. Return whether that worked.

        A shared lock keeps others from starting, but not from sharing the lock.

        Raises:
            ConfigError: the folder is not safe to use.
        """
        path = self.folder / LOCK
        try:
            make_private_folder(self.folder.parent)
            make_private_folder(self.folder)
            flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
            descriptor = os.open(path, flags, 0o600)
        except FileNotFoundError:
            return False  # The last member is removing the folder.
        if not lock_file(descriptor, shared=shared):
            os.close(descriptor)
            return False
        self._lock, self.is_lock_shared = descriptor, shared
        if _is_at(descriptor, path):
            return True
        self.unlock()
        return False

    def unlock(self) -> None:
        """Release the lock for starting or leaving. Idempotent."""
        descriptor, self._lock = self._lock, None
        self.is_lock_shared = False
        if descriptor is not None:
            unlock_file(descriptor)  # Closing is not enough: a forked child has it open, too.
            os.close(descriptor)

    @property
    def is_locked(self) -> bool:
        """Whether this node holds the lock exclusively."""
        return self._lock is not None and not self.is_lock_shared

    # -- the secret ------------------------------------------------------------------------------

    def secret(self) -> str:
        """Return the application's secret. The first caller generates it.

        Raises:
            ConfigError: another user could have written the file, or it is damaged.
        """
        path = self.folder / SECRET
        try:
            text = read_private(path)
        except FileNotFoundError:
            self._offer_secret(secrets.token_hex(SECRET_BYTES))
            text = read_private(path)
        if len(text) != 2 * SECRET_BYTES:
            raise ConfigError(
                f"siblings file {str(path)!r} is damaged; stop all members, remove it"
            )
        self._secret = text
        return text

    def _offer_secret(self, text: str) -> None:
        """Store a secret unless one exists. A hard link appears atomically and never replaces a file."""
        draft = self.folder / f"{secrets.token_hex(6)}{UNFINISHED}"
        os.close(write_private(draft, text))
        try:
            os.link(draft, self.folder / SECRET)
        except FileExistsError:
            pass
        finally:
            draft.unlink()

    def remembered_addresses(self) -> dict[str, list[str]]:
        """Return the last IP addresses of the names in `peers`; nothing without a usable file."""
        try:
            if time.time() - (self.folder / ADDRESSES).lstat().st_mtime > STALE_SECONDS_MAX:
                return {}  # The hosts may have swapped their addresses since the application stopped.
            return msgspec.json.decode(
                read_private(self.folder / ADDRESSES), type=dict[str, list[str]]
            )
        except (OSError, ConfigError, msgspec.DecodeError):
            return {}

    def remember_addresses(self, addresses: dict[str, list[str]]) -> None:
        """Store `addresses` for the processes that start during an outage of DNS. Best effort."""
        draft = self.folder / f"{secrets.token_hex(6)}{UNFINISHED}"
        with suppress(OSError):  # `sweep` removes the draft.
            os.close(write_private(draft, json.dumps(addresses)))
            draft.replace(self.folder / ADDRESSES)

    # -- this process ----------------------------------------------------------------------------

    def socket_path(self) -> Path:
        """Return where this process accepts streams."""
        return self.folder / f"{self.id}{SOCKET}"

    def socket_path_of(self, entry: Registration) -> Path:
        """Return where the process of that entry accepts streams, if it does."""
        return self.folder / f"{entry.id}{SOCKET}"

    def enrol(
        self,
        address: Address,
        host_address: Address | None = None,
        *,
        cluster_digest: str | None = None,
    ) -> None:
        """Create this process's entry, marked as joining."""
        entry = {"address": address, "pid": os.getpid(), "started": time.time()}
        if host_address is not None:
            entry["host_address"] = host_address
        if cluster_digest is not None:
            entry["cluster_digest"] = cluster_digest
        self._fields = {**entry, "table_version": "0" * VERSION_DIGITS}
        self._suffix = JOINING
        self._write_entry()

    def _write_entry(self) -> None:
        draft = self.folder / f"{self.id}{UNFINISHED}"
        descriptor = write_private(draft, json.dumps(self._fields) + "\n")
        locked = lock_file(descriptor)
        assert locked, "nobody else knows this name"
        try:
            draft.rename(self._entry_path())
        except OSError:
            os.close(descriptor)
            raise
        self.release()
        self._entry = descriptor

    def _entry_path(self) -> Path:
        return self.folder / f"{self.id}{self._suffix}"

    def promote(self) -> None:
        """Mark this process as a member, so that others may join through it."""
        before = self._entry_path()
        self._suffix = MEMBER
        before.rename(self._entry_path())

    def record_table(self, version: int) -> None:
        """Write `Registration.table_version`, which siblings can read even while this process is paused."""
        if self._entry is not None:
            self._fields["table_version"] = str(version).zfill(VERSION_DIGITS)
            os.pwrite(self._entry, json.dumps(self._fields).encode(), 0)

    def touch_entry(self) -> None:
        """Touch this process's entry, if it has one, because cleaners remove old temporary files."""
        if self._entry is not None:
            os.utime(self._entry)

    def refresh(self) -> None:
        """Touch or restore this process's files, because cleaners remove old temporary files."""
        if self._entry is None:
            return
        with suppress(OSError):  # It exists only if `peers` has names.
            os.utime(self.folder / ADDRESSES)
        try:
            os.utime(self._entry_path())
            os.utime(self.folder / SECRET)
            os.utime(self.folder / LOCK)
        except FileNotFoundError:
            logger.warning("siblings.files_removed folder=%s: restoring them", self.folder)
            make_private_folder(self.folder.parent)
            make_private_folder(self.folder)
            self._offer_secret(self._secret)
            if not self._entry_path().exists():
                self._write_entry()
            (self.folder / LOCK).touch(mode=0o600)
            if read_private(self.folder / SECRET) != self._secret:
                # A process started while the files were missing, and generated another secret.
                logger.error("siblings.secret_differs folder=%s: restart this process", self.folder)

    def withdraw(self) -> None:
        """Remove this process's files; idempotent."""
        if self._entry is not None:
            self._entry_path().unlink(missing_ok=True)
            self.release()
        self.socket_path().unlink(missing_ok=True)

    def release(self) -> None:
        """Close the entry's file, which releases its lock. The file stays."""
        descriptor, self._entry = self._entry, None
        if descriptor is not None:
            os.close(descriptor)

    def close_in_child(self) -> None:
        """Close the descriptors in a forked child, so that the locks end when the parent does."""
        self.release()
        descriptor, self._lock = self._lock, None
        if descriptor is not None:
            os.close(descriptor)

    # -- the others ------------------------------------------------------------------------------

    def entries(self) -> list[Registration]:
        """Return the live processes, including this one, and remove the files of dead ones.

        The call also removes this process's mark, because the caller is running.

        Raises:
            OSError: the folder cannot be listed, or no file descriptor is free.
        """
        try:
            names = sorted(os.listdir(self.folder))  # noqa: PTH208  (names are what is wanted)
        except FileNotFoundError:
            return []
        ours = [name for name in names if name.endswith((JOINING, MEMBER))]
        found = [
            entry for name in ours[:ENTRIES_MAX] if (entry := self._look_at(self.folder / name))
        ]
        marks = {name for name in names if name.endswith(REPLACED)}
        valid = marks.intersection(_mark_of(entry) for entry in found if entry.id != self.id)
        for name in marks - valid:
            (self.folder / name).unlink(missing_ok=True)
        return [replace(one, is_replaced=True) if _mark_of(one) in valid else one for one in found]

    def mark_replaced(self, entry: Registration) -> None:
        """Record that no start needs a paused process, until it reads the entries or uses another table."""
        (self.folder / _mark_of(entry)).touch(mode=0o600)

    def _look_at(self, path: Path) -> Registration | None:
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError as error:
            if is_descriptor_limit(error):
                raise
            return None  # Removed or renamed since the listing, or not ours.
        try:
            if lock_file(descriptor, shared=True):
                self._remove_dead(path)
                return None
            content = os.read(descriptor, 4096)
        finally:
            os.close(descriptor)
        return _parse(path, content)

    def _remove_dead(self, path: Path) -> None:
        logger.info("siblings.removed_dead entry=%s", path.name)
        self.dead_count += path.suffix == MEMBER
        path.unlink(missing_ok=True)
        path.with_suffix(SOCKET).unlink(missing_ok=True)

    def sweep(self) -> None:
        """Remove orphaned files. Needs the lock, because a starting process has a socket before an entry."""
        assert self.is_locked, "somebody may be between making a socket and making its entry"
        alive = {entry.id for entry in self.entries()} | {self.id}
        for path in list(self.folder.iterdir()):
            if path.suffix in (SOCKET, UNFINISHED) and path.stem not in alive:
                path.unlink(missing_ok=True)

    def remove_if_deserted(self) -> None:
        """If no process is left, remove their files, and the folder if it is empty. Needs the lock.

        Dumps and remembered addresses stay.
        The parent folder stays, because all applications share it and removing it would add a race.
        """
        assert self.is_locked, "somebody may be starting"
        if self.entries():
            return
        self.sweep()
        for name in (SECRET, LOCK):
            (self.folder / name).unlink(missing_ok=True)
        with suppress(OSError):  # There are dumps or other files in it, or it is gone.
            self.folder.rmdir()


def _mark_of(entry: Registration) -> str:
    return f"{entry.id}.{entry.table_version}{REPLACED}"


def _is_at(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), path.lstat())
    except FileNotFoundError:
        return False


def _parse(path: Path, content: bytes) -> Registration | None:
    """Return the entry, or None if it was not written by this version of the library."""
    try:
        data = json.loads(content)
        parse_address(data["address"])
        return Registration(
            id=path.stem,
            address=Address(data["address"]),
            pid=int(data["pid"]),
            started=float(data["started"]),
            has_joined=path.suffix == MEMBER,
            host_address=data.get("host_address"),
            cluster_digest=data.get("cluster_digest"),
            table_version=int(data.get("table_version", 0)),
        )
    except (CacheError, ValueError, KeyError, TypeError) as error:
        logger.warning("siblings.bad_entry path=%s error=%r", path, error)
        return None


def is_socket(path: Path) -> bool:
    """Return whether `path` is a Unix socket, with or without a listener."""
    try:
        return stat.S_ISSOCK(path.lstat().st_mode)
    except OSError:
        return False
