"""Private files and folders, which only this user can have created.

The temporary directory is shared, so another user may plant a folder, link or file there to read or forge our
data. A folder is used only if it is not a link, belongs to this user and is closed to others. Its parent must
be sticky or not writable by others, so that nobody can replace it later. Its contents can then be trusted.
"""

from __future__ import annotations

import functools
import os
import socket
import stat
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.errors import ConfigError
from cache.runtime.file_owners import check_owners

FOLDER: Final = "cachegrid"
OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO
TEXT_BYTES_MAX: Final = 4096
SO_NETNS_COOKIE: Final = 71

SESSION_FOLDERS: Final = Path("/run/user")
"""The parent of the runtime directories that a login creates, and that the last logout removes."""


def runtime_folder() -> Path:
    """Return this user's folder for members that are siblings, and for the link to their consistent log."""
    return private_runtime_folder() or _temporary_directory() / f"{FOLDER}-{os.geteuid()}"


def private_runtime_folder() -> Path | None:
    """Return this user's folder in XDG_RUNTIME_DIR, if that is private and ours (not after `sudo -E`).

    The runtime directory of a login does not count. A server can outlive it, and the same user's services and
    cron jobs do not see it, so their processes would have separate caches.
    """
    # An exception to the rule that only the command line reads the environment: these variables are the
    # system's settings, not the library's.
    given = Path(os.environ.get("XDG_RUNTIME_DIR", ""))
    if given.is_absolute() and given.parent != SESSION_FOLDERS:
        with suppress(FileNotFoundError):
            if _why_not_private(given) is None:
                return given / FOLDER
    return None


def state_folder() -> Path:
    """Return this user's folder for state that outlasts a reboot."""
    given = Path(os.environ.get("XDG_STATE_HOME", ""))
    if given.is_absolute():
        return given / "cachegrid"
    try:
        return Path.home() / ".local" / "state" / "cachegrid"
    except RuntimeError:
        raise ConfigError(
            "this user has no home folder; add ?data_dir=/var/lib/… to the URL"
        ) from None


def _temporary_directory() -> Path:
    """Return the directory that `tempfile` chooses while there is free space.

    `tempfile` skips a directory whose disk is full. A worker that starts then would form a second cluster.
    """
    given = [os.environ.get(name, "") for name in ("TMPDIR", "TEMP", "TMP")]
    for path in (*given, "/tmp", "/var/tmp"):  # noqa: S108  # `make_private_folder` checks the owner.
        if os.access(path, os.W_OK | os.X_OK) and Path(path).is_dir():
            return Path(path).absolute()
    return Path(tempfile.gettempdir())


def make_private_folder(path: Path) -> None:
    """Create the folder, or check the existing one.

    Raises:
        ConfigError: the folder cannot be created, or another user could have created or could change it.
        FileNotFoundError: the folder was removed concurrently. Try again.
    """
    try:
        _check_parent(path.parent)
        path.mkdir(mode=0o700)
    except FileExistsError:
        reason = _why_not_private(path)
        if reason is not None:
            raise ConfigError(
                f"siblings folder {str(path)!r} {reason}; it is not used, because another user could"
                " read or forge what is in it. Remove it, or give Siblings(directory=…) another place."
                " If only its mode has changed, as by Kubernetes' fsGroup, `chmod -R go=` keeps its data"
            ) from None
    except FileNotFoundError:
        if path.parent.is_dir():
            raise
        raise ConfigError(f"siblings folder {str(path)!r}: {path.parent} is not a folder") from None
    except OSError as error:
        raise ConfigError(f"siblings folder {str(path)!r} cannot be created: {error}") from error


def _why_not_private(path: Path) -> str | None:
    try:
        status = path.lstat()
    except FileNotFoundError:
        raise
    except OSError as error:
        return f"cannot be inspected ({error.strerror})"
    return _why_not_ours(status, stat.S_ISDIR(status.st_mode), "folder")


def _why_not_ours(status: os.stat_result, right_kind: bool, kind: str) -> str | None:
    if not right_kind:
        return f"is not a {kind}" + (", but a link" if stat.S_ISLNK(status.st_mode) else "")
    if status.st_uid != os.geteuid():
        return f"belongs to user {status.st_uid}, not to user {os.geteuid()} of this process"
    if status.st_mode & OTHERS:
        return f"is open to others (mode {stat.S_IMODE(status.st_mode):04o})"
    return None


def _check_parent(parent: Path) -> None:
    mode = parent.stat().st_mode
    if mode & stat.S_IWOTH and not mode & stat.S_ISVTX:
        raise ConfigError(
            f"siblings folder in {str(parent)!r}: anyone may replace files there (mode"
            f" {stat.S_IMODE(mode):04o}); set the sticky bit, or give Siblings(directory=…) another place"
        )
    check_owners(parent)


def write_private(path: Path, text: str) -> int:
    """Write a new file that only this user can read; return its descriptor, still open.

    Raises:
        FileExistsError: it is there already.
    """
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    descriptor = os.open(path, flags, 0o600)
    try:
        os.write(descriptor, text.encode())
    except BaseException:
        os.close(descriptor)
        path.unlink()
        raise
    return descriptor


def read_private(path: Path) -> str:
    """Return the text of a file that only this user could have written.

    Raises:
        ConfigError: others could have written it, or it holds no text.
        FileNotFoundError: it is not there.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise ConfigError(f"siblings file {str(path)!r} cannot be read: {error}") from error
    try:
        status = os.fstat(descriptor)
        reason = _why_not_ours(status, stat.S_ISREG(status.st_mode), "file")
        if reason is not None:
            raise ConfigError(f"siblings file {str(path)!r} {reason}; it is not used, remove it")
        content = os.read(descriptor, TEXT_BYTES_MAX)
    finally:
        os.close(descriptor)
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise ConfigError(f"siblings file {str(path)!r} holds no text; remove it") from error


def network_namespace() -> str:
    """Return a suffix for this network namespace, because containers may share a folder but not loopback.

    Linux reuses the inodes of namespaces, so a restarted container could find an outdated dump.
    A namespace's cookie is unique until a reboot. Kernels without cookies use only the inode.

    Raises:
        OSError: no file descriptor is free at the first call.
    """
    try:
        inode = Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        return ""
    return f".{(_cookie_of(inode) - 1) << 32 | inode}"


@functools.cache
def _cookie_of(_inode: int) -> int:
    """Return the cookie of this network namespace, or 1 before Linux 5.14."""
    with socket.socket(socket.AF_INET) as probe, suppress(OSError):  # A sandbox may deny AF_UNIX.
        return int.from_bytes(
            probe.getsockopt(socket.SOL_SOCKET, SO_NETNS_COOKIE, 8), sys.byteorder
        )
    return 1
