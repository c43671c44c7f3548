"""Chooses where a member keeps its store."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from cache.cluster.config import ClusterConfig
from cache.cluster.net.environment import Environment
from cache.cluster.replication.member_store import MemberStore
from cache.errors import ConfigError
from cache.runtime.system.locks import lock_file, open_folder, unlock_file
from cache.runtime.system.users import make_folders
from cache.store.folder import Place


@contextmanager
def member_store_of(
    config: ClusterConfig, environment: Environment, place: Place | None
) -> Iterator[MemberStore]:
    """Yield the unopened store of a member: its host's, one in `dump_dir` or `data_dir`, or one in memory.

    Raises:
        ConfigError: the folder cannot be used.
    """
    make = partial(
        MemberStore,
        partition_count=config.partition_count,
        clock=environment.clock,
        rng=environment.seed("store"),
    )
    root = config.data and config.dump_lifetime is not None and (config.dump_dir or config.data_dir)
    with ExitStack() as held:
        if place is not None:
            member_store = make(place, is_kept=True, has_workers=True)
        elif root and environment.has_folders:
            folder = _free_folder(Path(root), held)
            member_store = make(Place(folder / "store", None, config.dump_lifetime), is_kept=True)
        elif root and environment.kept is not None:
            kept = environment.kept(root)
            member_store = kept["member_store"] = kept.get("member_store") or make(
                None, is_kept=True
            )
        else:
            member_store = make(None)
        member_store.store.recent_bytes_max = config.limits.recent_bytes_max
        yield held.enter_context(closing(member_store))


def _free_folder(root: Path, held: ExitStack) -> Path:
    """Return the first folder below `root` that no member uses, because several may share a `dump_dir`."""
    for number in itertools.count():
        folder = root / f"member-{number}"
        try:
            make_folders(folder)
            descriptor = open_folder(folder)
        except OSError as error:
            raise ConfigError(
                f"dump_dir or data_dir {str(root)!r} cannot be used: {error}"
            ) from error
        held.callback(os.close, descriptor)
        if lock_file(descriptor):
            held.callback(unlock_file, descriptor)  # A forked child has the descriptor, too.
            break
    return folder
