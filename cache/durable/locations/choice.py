"""Finds the location that the first argument of `App` names."""

from __future__ import annotations

import re
from dataclasses import replace
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from cache.backends.stand_ins import folder_of_test_jobs
from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.database.base import Location
from cache.durable.locations.host import OnHost
from cache.errors import ConfigError
from cache.urls import cluster_config, open_cache
from cache.values.options import SECRET

if TYPE_CHECKING:
    from cache.cluster.membership.discovery.etcd import EtcdPeers

# ruff: noqa: PLC0415  (psycopg is an extra, and work on one host needs neither a cache nor a member)


def location_of(
    where: object,
    *,
    name: str | None = None,
    keeper: str | EtcdPeers | None = None,
    memory: bool = False,
) -> Location:
    """Return the location that the arguments of `App` name. A URL may have options that concern only a cache.

    Raises:
        ConfigError: the URL is malformed, or the location cannot store durable work.
    """
    return for_tests(_as_written(where, name, keeper, memory=memory))


def for_tests(location: Location) -> Location:
    """Return a folder of the test run during tests, so that no real worker gets their runs."""
    if location.is_stand_in or (folder := folder_of_test_jobs()) is None:
        return location
    if (identity := location.identity()) is None:
        return location
    own = Path(folder, sha256(identity.encode()).hexdigest()[:8])
    own.mkdir(0o700, parents=True, exist_ok=True)
    config = ClusterConfig(
        discovery=Siblings("tests", directory=str(own)), data_dir=str(own / "data")
    )
    return replace(OnHost.of(config, None), is_stand_in=True)


def _as_written(
    where: object, name: str | None, keeper: str | EtcdPeers | None, *, memory: bool
) -> Location:
    where, keeper = SECRET.read("App", where), SECRET.read("keeper", keeper)
    if isinstance(where, str):  # SQLAlchemy's URLs name a driver.
        where = re.sub(r"^postgresql\+\w+://", "postgresql://", where)
    scheme = where.partition("://")[0].lower() if isinstance(where, str) else None
    if isinstance(where, str) and scheme in ("postgresql", "postgres"):
        if find_spec("psycopg") is None:
            raise ConfigError("postgresql:// needs psycopg 3; install cachegrid[postgresql]")
        from cache.durable.locations.postgres import InPostgres

        where = re.sub(r"^([^?]*\w)/+(?=\?|$)", r"\1", where)
        return InPostgres.of(where, name, keeper)
    if keeper is not None:
        raise ConfigError("keeper= applies only to a postgresql:// URL; leave it out")
    if scheme == "local":
        from cache.database.memory import InMemory

        open_cache(str(where))  # It checks the options.
        return InMemory()
    if scheme == "cluster" and _is_on_host(config := cluster_config(str(where))):
        return OnHost.of(config, name)
    from cache.api import Cache
    from cache.cluster.node import Node
    from cache.sync import SyncCache

    source: object = open_cache(str(where)) if scheme == "cluster" else where
    if isinstance(source, SyncCache):
        source = source.cache
    if not (isinstance(source, Node) or (isinstance(source, Cache) and source._opening.has_node)):
        given = type(source).__name__ if scheme is None else "this URL"
        raise ConfigError(
            f"{given} cannot store durable work; write cluster://siblings/APP, another cluster:// URL,"
            " postgresql://…, or local:// for tests, or pass a Node"
        )
    config = source.config if isinstance(source, Node) else source._opening.config
    if config.is_one_host or _is_on_host(config):
        return OnHost.of(config, name)
    from cache.durable.locations.cluster import OnCluster

    return OnCluster.of(source, name, is_own=scheme is not None, memory=memory)


def _is_on_host(config: ClusterConfig) -> bool:
    return isinstance(config.discovery, Siblings) and not config.peers
