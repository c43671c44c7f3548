"""Opens, flushes, links and removes files."""

from __future__ import annotations

import gc
import mmap
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

if sys.platform == "win32":
    from cache.runtime.system import win32

    read_at, write_at = win32.read_at, win32.write_at
else:
    import fcntl

    read_at, write_at = os.pread, os.pwrite


FULL_FLUSHES: Final = "pragma fullfsync = on;"
"""Makes SQLite's flushes act like `sync_data`. It has an effect only on macOS."""


def open_file(path: Path | str, flags: int) -> int:
    """Return the descriptor of a file that is no link. A new one is private, and others may remove it."""
    if sys.platform == "win32":
        return win32.open_file(os.fspath(path), flags)
    # Without O_NONBLOCK, a pipe in the file's place would block the caller.
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)


def file_number(path: Path) -> int:
    """Return the number that tells a file from the others of its file system."""
    if (
        sys.platform == "win32"
    ):  # `stat` gives 0 for a file that it cannot open, such as a mapped one.
        with os.fdopen(open_file(path, os.O_RDONLY), "rb", 0) as file:
            return os.fstat(file.fileno()).st_ino
    return path.stat().st_ino


def size_at(descriptor: int, opened: os.stat_result, path: Path) -> int | None:
    """Return the size of an open file if it `is_at` a path. `opened` is an earlier `fstat` of it.

    It takes one system call where it can, because each waits for the GIL beside a busy thread.
    """
    if sys.platform == "win32":
        return os.fstat(descriptor).st_size if is_at(descriptor, path) else None
    try:
        status = path.stat()
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return None
    return status.st_size if os.path.samestat(opened, status) else None


def is_at(descriptor: int, path: Path) -> bool:
    """Return whether a path still leads to an open file."""
    try:
        if sys.platform == "win32":  # The number of a file's volume differs by the way to it.
            return os.fstat(descriptor).st_ino == file_number(path)
        return os.path.samestat(os.fstat(descriptor), path.stat())
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return False


def remove_file(path: Path | str) -> None:
    """Remove a file if it exists, and free its name at once, even while `open_file` has it open.

    Windows keeps a mapped file, under its name with a suffix.
    """
    with suppress(FileNotFoundError):
        if sys.platform == "win32":
            removed = Path(path).rename(f"{path}.{os.urandom(6).hex()}")
            with suppress(PermissionError):
                removed.unlink()
        else:
            os.unlink(path)  # noqa: PTH108  # It is faster.


def sync_data(file: int) -> None:
    """Flush the contents of a file that is open for writing."""
    if sys.platform == "darwin":
        try:  # `fsync` leaves the data in the drive's cache.
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
        except OSError:  # Some file systems lack it. A real failure repeats itself here.
            os.fsync(file)
    elif sys.platform == "win32":
        os.fsync(file)
    else:
        os.fdatasync(file)


def sync_file(path: Path) -> None:
    """Flush the contents of a file."""
    with path.open("r+b", buffering=0) as file:
        sync_data(file.fileno())


def sync_folder(folder: Path) -> None:
    """Flush the names in `folder`. Without this, a power cut may lose a new file that was itself flushed."""
    if sys.platform != "win32":  # It has no such call. A later flush commits the journal of NTFS.
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def make_link(link: Path, target: Path) -> None:
    """Create a link for `read_link` in one step, or raise `FileExistsError`."""
    if sys.platform == "win32":  # A symbolic link needs a privilege.
        draft = link.with_name(f"{link.name}.{os.urandom(6).hex()}")
        try:
            draft.write_bytes(os.fsencode(target))
            draft.rename(link)
        finally:
            draft.unlink(missing_ok=True)
    else:
        link.symlink_to(target)


def read_link(link: Path) -> Path | None:
    """Return the target of a link, which may not exist, or None if there is no link."""
    with suppress(OSError):
        return Path(os.fsdecode(link.read_bytes())) if sys.platform == "win32" else link.readlink()
    return None


def private_memory(size: int) -> mmap.mmap:
    """Return zeroed memory that a forked child does not share."""
    if sys.platform == "win32":
        return mmap.mmap(-1, size)
    return mmap.mmap(-1, size, mmap.MAP_PRIVATE)


def release_mappings() -> None:
    """End the mappings that only garbage refers to, on a system that cannot remove a mapped file."""
    if sys.platform == "win32":
        gc.collect()
