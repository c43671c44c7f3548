"""Our cache of one host, and its peers behind the same methods, as an application would write them."""

# ruff: noqa: D102

from __future__ import annotations

import os
import pickle
from collections.abc import Iterable, Mapping
from typing import Any

import diskcache
import pymemcache
import redis
import redis.asyncio

import cache
from benchmarks.row import Case, free_port

assert redis.utils.HIREDIS_AVAILABLE, "install hiredis, or the comparison is unfair"


def host_url(case: Case) -> str:
    return f"cluster://siblings/bench?directory={case.memory}"


def host(case: Case) -> cache.SyncCache[Any]:
    return cache.SyncCache.open(host_url(case))


def host_async(case: Case) -> Any:
    return cache.open(host_url(case))


def redis_server(case: Case, *options: object) -> int:
    """Start a Redis without persistence, and return its port."""
    port = free_port()
    plain = ("--bind", "127.0.0.1", "--save", "", "--dir", case.disk)
    return case.serve(port, "redis-server", "--port", port, *plain, *options)


def redis_url(case: Case) -> str:
    return f"redis://127.0.0.1:{redis_server(case)}"


def redis_client(case: Case) -> redis.Redis:
    """Return a client without the pool, which is its fastest form."""
    return redis.Redis.from_url(redis_url(case), single_connection_client=True)


ROOMY = ("-m", 2048, "-I", "2m")


def memcached_server(case: Case, limits: tuple[object, ...] = ROOMY) -> str:
    port = free_port()
    case.serve(port, "memcached", "-l", "127.0.0.1", "-p", port, "-u", "nobody", *limits)
    return f"127.0.0.1:{port}"


class RedisPy:
    """redis-py with hiredis, for bytes."""

    def __init__(self, client: Any) -> None:
        self.client, self.get, self.incr = client, client.get, client.incr
        if client.connection is not None:
            os.register_at_fork(before=client.connection.disconnect)

    def set(self, key: str, value: bytes, ttl: int) -> Any:
        return self.client.set(key, value, ex=ttl)

    def lock(self, key: str) -> Any:
        return self.client.lock(f"lock:{key}", timeout=10)

    def get_many(self, keys: list[str]) -> dict[str, bytes]:
        return dict(zip(keys, self.client.mget(keys), strict=True))

    def set_many(self, entries: Mapping[str, bytes], ttl: int) -> Any:
        """`MSET` cannot expire its keys."""
        batch = self.client.pipeline(transaction=False)
        for key, value in entries.items():
            batch.set(key, value, ex=ttl)
        return batch.execute()


class Pickling:
    """redis-py for other values."""

    def __init__(self, case: Case) -> None:
        self._raw = RedisPy(redis_client(case))

    def get(self, key: str) -> Any:
        return (value := self._raw.get(key)) and pickle.loads(value)

    def set(self, key: str, value: object, ttl: int) -> Any:
        return self._raw.client.set(key, pickle.dumps(value), ex=ttl)

    def set_many(self, entries: Mapping[str, object], ttl: int) -> None:
        self._raw.set_many({key: pickle.dumps(value) for key, value in entries.items()}, ttl)


def redis_async(case: Case, *, is_concurrent: bool = False) -> RedisPy:
    url = redis_url(case)
    return RedisPy(redis.asyncio.Redis.from_url(url, single_connection_client=not is_concurrent))


class Memcached:
    """pymemcache, which here waits for the reply to a write, as all other sides do."""

    def __init__(
        self, case: Case, kind: Any = pymemcache.Client, limits: tuple[object, ...] = ROOMY
    ) -> None:
        options = {"serde": pymemcache.serde.pickle_serde, "default_noreply": False}
        self.client = client = kind(memcached_server(case, limits), no_delay=True, **options)
        self.get, self.get_many = client.get, client.get_many
        os.register_at_fork(before=client.close)

    def set(self, key: str, value: object, ttl: int) -> None:
        self.client.set(key, value, ttl)

    def set_many(self, entries: Mapping[str, object], ttl: int) -> None:
        self.client.set_many(entries, ttl)

    def incr(self, key: str) -> int:
        while (count := self.client.incr(key, 1)) is None:
            self.client.add(key, 0)
        return count


class Diskcache:
    """diskcache, with its files in memory like ours. Several writers get its shards."""

    def __init__(self, case: Case, *, is_sharded: bool = False) -> None:
        kind = diskcache.FanoutCache if is_sharded else diskcache.Cache
        self.client = client = kind(str(case.memory), timeout=60, size_limit=2**33)
        self.get, self.incr = client.get, client.incr

    def set(self, key: str, value: object, ttl: int) -> None:
        self.client.set(key, value, ttl)

    def lock(self, key: str) -> Any:
        return diskcache.Lock(self.client, f"lock:{key}", expire=10)

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        return {key: self.get(key) for key in keys}

    def set_many(self, entries: Mapping[str, object], ttl: int) -> None:
        with self.client.transact():
            for key, value in entries.items():
                self.client.set(key, value, ttl)


FOR_BYTES = {
    "redis-py": lambda case: RedisPy(redis_client(case)),
    "pymemcache": Memcached,
    "diskcache": Diskcache,
}
FOR_OBJECTS = FOR_BYTES | {"redis-py": Pickling}
