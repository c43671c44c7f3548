"""Finds dumps of release 0.1 at a start. One host imports them; several name `cache import-dumps`."""

from __future__ import annotations

from pathlib import Path

from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.errors import ConfigError
from cache.features.backend import Backend
from cache.runtime.logs import GuardedLogger
from cache.store.files import Files
from cache.upgrades.dumps.folders import (
    find_dumps,
    find_member_dumps,
    missing_dumps,
    running_workers,
)

logger = GuardedLogger(__name__)


def take_over(
    files: Files, app: str, directory: Path | None, kept: Path | None, lifetime: float | None
) -> list[Path]:
    """Import an application's dumps and return them, or remove them unread if `lifetime` is None.

    Raises:
        ConfigError: workers of the older engine are running.
    """
    _refuse_older_workers(app, directory)
    if not (paths := find_dumps(app, directory, kept)):
        return []
    if lifetime is not None:
        from cache.upgrades.dumps.into_host import import_dumps  # noqa: PLC0415  # It runs once.

        logger.info("dumps.loaded app=%s items=%d", app, import_dumps(files, paths, lifetime))
        return paths
    logger.warning("dumps.ignored app=%s: removed unread, because the cache has served since", app)
    for path in paths:
        path.unlink(missing_ok=True)
    return []


def dumps_of_member(config: ClusterConfig) -> list[Path]:
    """Return the dumps in the folder of a member that is a cluster of its own, and was one before.

    Raises:
        ConfigError: the folder has dumps of several hosts.
    """
    kept = config.dump_dir or config.data_dir
    dumps = find_member_dumps(kept, config.cluster_name) if kept else []
    if config.peers or config.discovery is not None or missing_dumps(dumps):
        _refuse(dumps)
    return dumps


async def import_alone(backend: Backend, config: ClusterConfig, dumps: list[Path]) -> None:
    """Write the result of `dumps_of_member` into that member, and remove it. A killed call is repeated."""
    from cache.upgrades.dumps.into_cluster import import_dumps  # noqa: PLC0415  # It runs once.

    lifetime = config.dump_lifetime or 0.0
    count = await import_dumps(backend, config.partition_count, dumps, lifetime, is_whole=True)
    logger.info("dumps.loaded dumps=%d items=%d", len(dumps), count)
    for path in dumps:
        path.unlink(missing_ok=True)


def refuse_dumps_of_siblings(siblings: Siblings, kept: str | None) -> None:
    """Raise `ConfigError` if older workers of a host with `peers` run, or have left dumps."""
    directory = Path(siblings.directory) if siblings.directory else None
    _refuse_older_workers(siblings.app, directory)
    _refuse(find_dumps(siblings.app, directory, Path(kept) if kept else None))


def _refuse(dumps: list[Path]) -> None:
    if dumps:
        folders = " and ".join(sorted({str(path.parent) for path in dumps}))
        raise ConfigError(
            f"{folders}: cachegrid 0.1 has left the entries of a cluster there. Move the *.dump* files of"
            " all hosts into one folder, start the members with `cache node`, and run"
            " `cache import-dumps FOLDER` before the application starts. Or remove them to begin empty"
        )


def _refuse_older_workers(app: str, directory: Path | None) -> None:
    """Raise `ConfigError` if workers of the older engine are running."""
    if count := running_workers(app, directory):
        raise ConfigError(
            f"{count} processes of cluster://siblings/{app} keep its entries in their own memory, because"
            " they run cachegrid 0.1. Give this process the same release, or stop them first"
        )
