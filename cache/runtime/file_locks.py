"""File locks (flock), which show the processes of one host which of them are alive.

The system releases a lock when its file is closed, even after a crash. Windows has no such locks.
"""

from __future__ import annotations

from typing import BinaryIO

try:
    import fcntl
except ImportError:
    HAS_FILE_LOCKS = False
else:
    HAS_FILE_LOCKS = True


def lock_file(file: int | BinaryIO, *, shared: bool = False) -> bool:
    """Lock an open file until it is closed; return False if another lock on it forbids that."""
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock_file(file: int) -> None:
    """Release the lock now, also for forked children that share the open file."""
    fcntl.flock(file, fcntl.LOCK_UN)
