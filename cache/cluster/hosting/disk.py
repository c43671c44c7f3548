"""Finds what a member keeps in its `data_dir`: on the real disk, or on that of the simulator."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cache.cluster.config import ClusterConfig
from cache.cluster.net.environment import Environment

if TYPE_CHECKING:
    from cache.cluster.raft.storage.base import MemberStorage

# ruff: noqa: PLC0415  (a member in memory needs no storage)


def member_name(config: ClusterConfig, environment: Environment) -> str:
    """Return the name of a new node: the configured one, the one in its `data_dir`, or a random one.

    Raises:
        StorageError: the name in `data_dir` cannot be read or written.
    """
    if config.name is not None:
        return config.name
    drawn = f"node-{environment.seed('name').getrandbits(32):08x}"
    if config.data_dir is None:
        return drawn
    from cache.cluster.raft.storage.data_dir import kept_name

    return (environment.kept_name or kept_name)(config.data_dir, drawn)


def storage_of(config: ClusterConfig, environment: Environment, name: str) -> MemberStorage | None:
    """Return the unopened durable store of a node, or None if it has no `data_dir`."""
    if config.data_dir is None:
        return None
    from cache.cluster.raft.storage.base import Identity
    from cache.cluster.raft.storage.sqlite import SqliteStorage

    make = environment.storage or SqliteStorage
    return make(config.data_dir, Identity(config.cluster_name, name))
