"""Chooses where a member keeps its store."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

from cache.cluster.config import ClusterConfig
from cache.cluster.environment import Environment
from cache.cluster.replication.shelf import Shelf
from cache.errors import ConfigError
from cache.runtime.file_locks import HAS_FILE_LOCKS
from cache.runtime.file_owners import make_folders
from cache.store.folder import Place

with suppress(ImportError):  # Windows has no `fcntl`, and only stores in memory.
    import fcntl


@contextmanager
def shelf_of(
    config: ClusterConfig, environment: Environment, place: Place | None
) -> Iterator[Shelf]:
    """Yield the unopened store of a member: its host's, one in `dump_dir` or `data_dir`, or one in memory.

    Raises:
        ConfigError: the folder cannot be used.
    """
    make = partial(
        Shelf,
        partition_count=config.partition_count,
        clock=environment.clock,
        rng=environment.seed("store"),
    )
    root = config.data and config.dump_lifetime is not None and (config.dump_dir or config.data_dir)
    with ExitStack() as held:
        if place is not None:
            shelf = make(place, is_kept=True, has_workers=True)
        elif root and environment.has_folders and HAS_FILE_LOCKS:
            folder = _free_folder(Path(root), held)
            shelf = make(Place(folder / "store", None, config.dump_lifetime), is_kept=True)
        elif root and environment.kept is not None:
            kept = environment.kept(root)
            shelf = kept["shelf"] = kept.get("shelf") or make(None, is_kept=True)
        else:
            shelf = make(None)
        shelf.store.recent_bytes_max = config.limits.recent_bytes_max
        yield held.enter_context(closing(shelf))


def _free_folder(root: Path, held: ExitStack) -> Path:
    """Return the first folder below `root` that no member uses, because several may share a `dump_dir`."""
    for number in itertools.count():
        folder = root / f"member-{number}"
        try:
            make_folders(root)
            folder.mkdir(0o700, exist_ok=True)
            descriptor = os.open(folder, os.O_RDONLY)
        except OSError as error:
            raise ConfigError(
                f"dump_dir or data_dir {str(root)!r} cannot be used: {error}"
            ) from error
        held.callback(os.close, descriptor)
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            held.callback(
                fcntl.flock, descriptor, fcntl.LOCK_UN
            )  # A forked child has the descriptor, too.
            break
    return folder
