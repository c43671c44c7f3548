"""The files in a member's `data_dir`, and the member name that is stored there.

    name             one line: the member's name, unless a name is configured
    lock             held while the store is open
    records.sqlite   the store, which contains the names of the cluster and the member

The name is written before the store and never changes. Two processes that start at the same time agree on
one name, and the lock then rejects one of them.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

from cache.cluster.config.cluster import NAME_PATTERN
from cache.cluster.raft.storage.sqlite import DATABASE
from cache.errors import CorruptStorageError, StorageError, StorageMismatchError
from cache.runtime.system.files import open_file, sync_data, sync_folder
from cache.runtime.system.users import make_folders

NAME: Final = "name"
NAME_BYTES_MAX: Final = 256


def kept_name(data_dir: str, proposed: str) -> str:
    """Return the name stored in a folder. If there is none, store `proposed` durably first.

    Raises:
        StorageMismatchError: a member with a configured name left its data there.
        CorruptStorageError: the file does not hold a name.
        StorageError: the file cannot be read or written.
    """
    folder = Path(data_dir)
    path = folder / NAME
    try:
        if not path.exists():
            _reject_named(folder)
            _write_once(path, proposed)
        text = path.read_bytes()[: NAME_BYTES_MAX + 1].decode("utf-8", "replace")
    except OSError as error:
        raise StorageError(f"{path}: {error}") from error
    name = text.removesuffix("\n")
    if not NAME_PATTERN.fullmatch(name):
        raise CorruptStorageError(
            f"{path} does not hold the name of a member; set `name` to the one it had, or give the "
            "member an empty folder, so that it joins as a new one",
            str(path),
        )
    return name


def _reject_named(folder: Path) -> None:
    if (folder / DATABASE).exists():
        raise StorageMismatchError(
            f"{folder} has the data of a member whose `name` was configured; set `name` to it again, "
            "or give this member a folder of its own"
        )


def _write_once(path: Path, name: str) -> None:
    """Create the file atomically and durably, unless another process has created it first."""
    make_folders(path.parent)
    draft = path.with_name(f"{NAME}.{os.getpid()}.{threading.get_ident()}")
    draft.unlink(missing_ok=True)  # A crash may have left a file, or another user a link.
    descriptor = open_file(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        os.write(descriptor, f"{name}\n".encode())
        sync_data(descriptor)
    finally:
        os.close(descriptor)
    try:
        with suppress(FileExistsError):  # Unlike a rename, a link never replaces a file.
            os.link(draft, path)
    finally:
        draft.unlink()
    for folder in (path.parent, path.parent.parent):  # Make the directory entries durable, too.
        sync_folder(folder)
