"""Facts about the machine or container that decide where a store lies and how large it may grow."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108  # The folder in it is checked to be private.
TEMPORARY: Final = Path("/tmp")  # noqa: S108
SHARED_MEMORY_MIN: Final = 1 << 30
"""Docker gives a container 64 MiB, which is too little for a cache."""

NETWORK_FILE_SYSTEMS: Final = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "fuse.sshfs"}
)


def _text(path: str | Path) -> str:
    try:
        return Path(path).read_text("utf-8", "replace")
    except (FileNotFoundError, PermissionError, NotADirectoryError):
        return ""


def default_parent() -> Path:
    """Return the folder below which stores lie. It depends on no variable, so that all processes agree."""
    with suppress(FileNotFoundError, PermissionError):
        system = os.statvfs(SHARED_MEMORY)
        if system.f_blocks * system.f_frsize >= SHARED_MEMORY_MIN:
            return SHARED_MEMORY
    return TEMPORARY


def boot_id() -> bytes:
    """Return the id of the current boot. It is empty on systems other than Linux."""
    return _text("/proc/sys/kernel/random/boot_id").strip().encode()


def clock_offset() -> float:
    """Return the seconds that this process's time namespace adds to the machine's monotonic clock."""
    for line in _text("/proc/self/timens_offsets").splitlines():
        clock, seconds, nanoseconds = line.split()
        if clock == "boottime":
            return int(seconds) + int(nanoseconds) / 1e9
    return 0.0


def memory_bytes() -> int:
    """Return the memory of the machine, or the lowest limit of this process's control groups."""
    sizes = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for line in _text("/proc/self/cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        if controllers in ("", "memory"):
            name = "memory.limit_in_bytes" if controllers else "memory.max"
            for one in (Path(group), *Path(group).parents):
                limit = _text(f"/sys/fs/cgroup/{controllers}{one}/{name}").strip()
                sizes += [int(limit)] if limit.isdigit() else []
    return min(sizes)


def free_bytes(folder: Path) -> int:
    """Return the space that is left in a folder's file system."""
    system = os.statvfs(folder)
    return system.f_bavail * system.f_frsize


def is_in_memory(folder: Path) -> bool:
    """Return whether the files of a folder never reach a disk, apart from swap."""
    return file_system(folder) in ("tmpfs", "ramfs")


def file_system(folder: Path) -> str:
    """Return the type of a folder's file system; empty if the system does not tell."""
    device = folder.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    mounts = _text("/proc/self/mountinfo").splitlines()
    kinds = (line.partition(" - ")[2].split()[0] for line in mounts if line.split()[2] == number)
    return next(kinds, "")
