"""Finds the location that the first argument of `App` names."""

from __future__ import annotations

import re
from importlib.util import find_spec

from cache.backends.host import HostCache
from cache.cluster.discovery.etcd import EtcdPeers
from cache.cluster.discovery.siblings import Siblings
from cache.cluster.node import Node
from cache.cluster.opened import ClusterCache
from cache.durable.databases.base import Location
from cache.durable.databases.host.location import OnHost
from cache.durable.databases.memory import InMemory
from cache.errors import ConfigError
from cache.sync import SyncCache
from cache.urls import open_cache
from cache.values.options import SECRET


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
    where, keeper = SECRET.read("App", where), SECRET.read("keeper", keeper)
    scheme = where.partition("://")[0].lower() if isinstance(where, str) else None
    if isinstance(where, str) and scheme in ("postgresql", "postgres"):
        if find_spec("psycopg") is None:
            raise ConfigError("postgresql:// needs psycopg 3; install cachegrid[postgresql]")
        from cache.durable.databases.postgres.location import InPostgres  # noqa: PLC0415  # psycopg is an extra.

        where = re.sub(r"^([^?]*\w)/+(?=\?|$)", r"\1", where)
        return InPostgres.of(where, name, keeper)
    if keeper is not None:
        raise ConfigError("keeper= applies only to a postgresql:// URL; leave it out")
    source: object = open_cache(str(where)) if scheme in ("local", "cluster") else where
    if scheme == "local":
        return InMemory()
    if isinstance(source, SyncCache):
        source = source.cache
    if not isinstance(source, (Node, ClusterCache, HostCache)):
        given = type(source).__name__ if scheme is None else "this URL"
        raise ConfigError(
            f"{given} cannot store durable work; write cluster://siblings/APP, another cluster:// URL,"
            " postgresql://…, or local:// for tests, or pass a Node"
        )
    config = source.config
    if isinstance(source, HostCache) or (
        isinstance(config.discovery, Siblings) and not config.peers
    ):
        return OnHost.of(config, name)
    from cache.durable.databases.raft.location import OnCluster  # noqa: PLC0415  # heavy

    return OnCluster.of(source, name, is_own=scheme is not None, memory=memory)
