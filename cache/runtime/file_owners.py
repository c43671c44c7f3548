"""Detects folders that another user has created first in a shared place, such as /tmp.

The owner of a folder can rename everything in it, whatever its mode, and so put older data back.
This module also creates folders that are closed to other users.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterable
from pathlib import Path


def check_owners(folder: Path, files: Iterable[Path] = ()) -> None:
    """Check the owners of an existing folder, of the folders above it, and of `files`.

    Raises:
        PermissionError: one of them is below a folder that everybody may write to, and belongs neither to
            this user nor to root.
    """
    if sys.platform == "win32":
        return
    real = Path(os.path.realpath(folder))  # Before 3.13, `resolve` raises RuntimeError for a loop.
    for path in (*files, real, *real.parents, folder, *folder.absolute().parents):
        if not any(above.stat().st_mode & stat.S_IWOTH for above in path.absolute().parents):
            continue  # An administrator chose the owner, as with a volume of a container.
        try:
            owner = path.lstat().st_uid
        except FileNotFoundError:
            continue  # Another process has just removed it, as SQLite does with a journal.
        if owner not in (0, os.geteuid()):
            raise PermissionError(
                f"{path} belongs to user {owner}, who could read or replace the data. If your application"
                " runs as that user, run this process as that user, too. Otherwise give it to user"
                f" {os.geteuid()} with chown, or choose another folder"
            )


def make_folders(folder: Path) -> None:
    """Create a folder and its missing parents, all with mode 0700. Existing folders stay as they are.

    `Path.mkdir(parents=True)` ignores the mode for the parents, and siblings reject such an outer folder.
    """
    for path in reversed(folder.parents):
        if not path.exists():
            path.mkdir(mode=0o700, exist_ok=True)
    folder.mkdir(mode=0o700, exist_ok=True)
