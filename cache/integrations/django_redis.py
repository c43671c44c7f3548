"""`get_redis_connection`: a client of redis-py for code that speaks to Redis beside Django's cache."""

from __future__ import annotations

import functools
from typing import Any  # Any: Django has no types.

from django.core.cache import caches
from redis import Redis

from cache.backends.redis.backend import RedisBackend
from cache.backends.redis.clients import Blocking
from cache.cluster.hosting.host import Host
from cache.cluster.ids import parse_address
from cache.cluster.membership.discovery.hosts import local_host_of
from cache.errors import ConfigError, UnavailableError
from cache.features.drivers import drive
from cache.integrations.django import Cache
from cache.runtime.servers import will_change_user


def get_redis_connection(alias: str = "default", write: bool = True) -> Redis:
    """Return a client of a cache's Redis port, or of its Redis server. `write` makes no difference.

    Raises:
        ConfigError: that cache has neither.
        UnavailableError: another program has the port's address.
    """
    backend: Any = caches[alias]
    opening = backend.shared.cache._opening if isinstance(backend, Cache) else None
    if isinstance(opening, RedisBackend):
        return _client_of_server(opening)
    config = getattr(opening, "config", None) if opening and opening.has_node else None
    if config is None or config.resp_bind is None:
        raise ConfigError(
            f"CACHES[{alias!r}] has no Redis port; give it a cluster:// LOCATION with"
            " resp_bind=127.0.0.1:6379"
        )
    if (node := backend.shared.cache.node).resp_address is None:
        if isinstance(opening, Host) and opening.ports is not None:
            drive(opening.ports.open(is_needed=True))
        else:
            backend.shared.start()
    if (address := node.resp_address) is None and not will_change_user():
        raise UnavailableError(
            f"another program has resp_bind={config.resp_bind}; end it, or choose another port"
        )
    address = address or config.resp_bind
    return _client(local_host_of(address), parse_address(address)[1], config.required_resp_password)


@functools.lru_cache(16)
def _client(host: str, port: int, password: str | None) -> Redis:
    return Redis(host, port, password=password)


@functools.lru_cache(16)
def _client_of_server(backend: RedisBackend) -> Redis:
    target = backend.target
    if target.is_cluster or target.service is not None:
        raise ConfigError(
            "get_redis_connection needs one Redis server; otherwise make a client of redis-py yourself"
        )
    return Redis(connection_pool=Blocking().pool(target.places[0], target, None, **target.login))
