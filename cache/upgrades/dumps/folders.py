"""Finds the dumps and the running workers of an application, by the rules of 039c8336.

    ROOT/APP.v4.NAMESPACE/              `*.dump`, and a locked `*.member` or `*.joining` for each worker
    ROOT/APP.v4.NAMESPACE.dumps-link    a link to the configured folder that received dumps last
    KEPT/APP/                           `*.dump`, if `dump_dir` or `data_dir` was KEPT
    KEPT/                               `*.dump` of members that are no siblings

Another user could plant files in a shared place such as /tmp, so the owners of all folders are checked.
"""

from __future__ import annotations

import os
import socket
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.runtime.system.locks import lock_file
from cache.runtime.system.machine import IS_POSIX
from cache.upgrades.dumps.records import header_of, open_dump

PROTOCOL_VERSION: Final = 4
DUMP_SUFFIXES: Final = (".dump", ".dump-read")
"""A dump has the second suffix if a worker has loaded it, and was killed before it removed the file."""

WORKER_SUFFIXES: Final = (".joining", ".member")
"""In the order in which a worker renames its file, so that a look at both cannot miss it."""

LOGIN_FOLDERS: Final = Path("/run/user")
SO_NETNS_COOKIE: Final = 71


def find_dumps(app: str, directory: Path | None, kept: Path | None) -> list[Path]:
    """Return the dumps that a worker of 039c8336 would load, whatever their age.

    Args:
        app: the NAME of `cluster://siblings/NAME`.
        directory: the option `directory`, if it is set.
        kept: the option `dump_dir`, or else `data_dir`, if one is set.
    """
    folders = [] if kept is None else [kept / app]
    if (own := _workers_folder(app, directory)) is not None:
        with suppress(OSError):
            folders.append(Path(f"{own}.dumps-link").readlink())
        if _is_private(own):
            folders.append(own)
    return _dumps_in(folders)


def find_member_dumps(kept: str, cluster: str) -> list[Path]:
    """Return the dumps in the `dump_dir` or `data_dir` of a member, without those of other clusters."""
    headers = {path: header_of(path) for path in _dumps_in([Path(kept)])}
    return [path for path, header in headers.items() if not header or header.cluster == cluster]


def missing_dumps(paths: list[Path]) -> list[str]:
    """Return the names of the dumps that the writers of these expected of other processes."""
    named = {name for header in filter(None, map(header_of, paths)) for name in header.others}
    return sorted(named - {path.stem for path in paths})


def _dumps_in(folders: list[Path]) -> list[Path]:
    found: dict[str, Path] = {}
    for folder in folders:
        paths = [folder / name for name in _names_in(folder) if name.endswith(DUMP_SUFFIXES)]
        if paths and IS_POSIX and _has_trusted_owners(folder):
            for path in filter(_is_dump, paths):
                found.setdefault(os.path.realpath(path), path)
    return list(found.values())


def running_workers(app: str, directory: Path | None) -> int:
    """Return how many workers of 039c8336 run with this name and `directory`, also starting or paused."""
    folder = _workers_folder(app, directory)
    if folder is None or not _is_private(folder):
        return 0
    ids = {Path(name).stem for name in _names_in(folder) if name.endswith(WORKER_SUFFIXES)}
    return sum(any(_is_locked(folder / f"{one}{end}") for end in WORKER_SUFFIXES) for one in ids)


def _workers_folder(app: str, directory: Path | None) -> Path | None:
    """Return the path of the workers' folder, or None if neither it nor its link can be there."""
    if not IS_POSIX:  # That release had no siblings there.
        return None
    root, start = directory or _default_root(), f"{app}.v{PROTOCOL_VERSION}"
    # The listing comes first, so that a host without such files opens no socket for the namespace.
    if not (_is_private(root) and any(name.startswith(start) for name in _names_in(root))):
        return None
    return root / f"{start}{_network_namespace()}" if _has_trusted_owners(root) else None


def _default_root() -> Path:
    runtime = Path(os.environ.get("XDG_RUNTIME_DIR", ""))
    if runtime.is_absolute() and runtime.parent != LOGIN_FOLDERS and _is_private(runtime):
        return runtime / "cachegrid"
    given = (os.environ.get(name, "") for name in ("TMPDIR", "TEMP", "TMP"))
    choices = (*given, "/tmp", "/var/tmp", "/usr/tmp")  # noqa: S108  # The owner is checked.
    usable = (one for one in choices if os.access(one, os.W_OK | os.X_OK) and Path(one).is_dir())
    return Path(next(usable, ".")).absolute() / f"cachegrid-{os.geteuid()}"


def _network_namespace() -> str:
    """Return the suffix for this network namespace: its inode, and its cookie since Linux 5.14."""
    try:
        inode = Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        return ""
    cookie = 1
    with socket.socket(socket.AF_INET) as probe, suppress(OSError):
        option = probe.getsockopt(socket.SOL_SOCKET, SO_NETNS_COOKIE, 8)
        cookie = int.from_bytes(option, sys.byteorder)
    return f".{(cookie - 1) << 32 | inode}"


def _names_in(folder: Path) -> list[str]:
    try:
        return sorted(os.listdir(folder))  # noqa: PTH208  # Most names never become a path.
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return []


def _is_private(folder: Path) -> bool:
    try:
        status = folder.lstat()
    except OSError:
        return False
    is_closed = not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and is_closed


def _has_trusted_owners(folder: Path) -> bool:
    """Return whether this user or root owns each folder on the way that anybody could have created."""
    for path in (folder.absolute(), Path(os.path.realpath(folder))):
        is_shared = False
        for step in (*reversed(path.parents), path):
            try:
                if is_shared and step.lstat().st_uid not in (0, os.geteuid()):
                    return False
                is_shared = is_shared or bool(step.stat().st_mode & stat.S_IWOTH)
            except OSError:
                return False
    return True


def _is_dump(path: Path) -> bool:
    if (file := open_dump(path)) is None:
        return False
    file.close()
    return True


def _is_locked(path: Path) -> bool:
    """Test with a shared lock, as the workers do, so that none of them mistakes it for a live worker's."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return False
    try:
        return not lock_file(descriptor, shared=True)
    finally:
        os.close(descriptor)
