"""Calls on a large map of one host. Each filled map serves all rows of its size."""

# ruff: noqa: D102

from __future__ import annotations

import itertools
import pickle
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import diskcache
import redis

import cache
from benchmarks import stores
from benchmarks.row import Case, Row
from benchmarks.trials import Calls

GROUP = 10
"""The entries that `find` returns, and that have one tag."""
ENTRY_BYTES = 160
"""The limit of a cache that evicts, for each key that it is given."""


def entry(number: int) -> tuple[str, dict[str, Any]]:
    return f"product:{number}", {"group": number // GROUP, "name": f"{number:x}".center(80)}


def evicting_keys(case: Case) -> int:
    """Return the keys that a cache with a limit is given. Fewer would fit into memcached's least memory."""
    return max(case.size, 30_000)


def batches(size: int) -> Iterator[dict[str, Any]]:
    for first in range(0, size, 1000):
        yield dict(map(entry, range(first, min(size, first + 1000))))


class Ours:
    """Our cache. Each of these classes can `create` a place, and opens it."""

    create = staticmethod(stores.host_url)

    def __init__(self, url: str) -> None:
        self._store = store = cache.SyncCache.open(url)
        self.get, self.set, self.size, self.clear = store.get, store.set, store.size, store.clear
        self.scan, self.invalidate = store.scan, store.invalidate_tags

    def fill(self, size: int, *, is_indexed: bool) -> None:
        if is_indexed:
            self._store.add_index("group")
        for batch in batches(size):
            self._store.set_many(batch)

    def find(self, group: int) -> dict[str, Any]:
        return dict(self._store.find(group=group))

    def tag(self, tag: str, keys: list[str]) -> None:
        self._store.set_many(dict.fromkeys(keys, 0), tags=[tag])


class OnRedis:
    """Redis, with a set of keys for each indexed value and each tag."""

    create = staticmethod(stores.redis_url)

    def __init__(self, url: str) -> None:
        self._client, self._index = (
            redis.Redis.from_url(f"{url}/{number}", single_connection_client=True)
            for number in range(2)
        )
        self.size, self.clear = self._client.dbsize, self._client.flushdb
        self.scan = partial(self._client.scan_iter, count=10_000)

    def fill(self, size: int, *, is_indexed: bool) -> None:
        for batch in batches(size):
            self._client.mset({key: pickle.dumps(value) for key, value in batch.items()})
            with self._index.pipeline(transaction=False) as index:
                for key, value in batch.items() if is_indexed else ():
                    index.sadd(value["group"], key)
                index.execute()

    def get(self, key: str) -> Any:
        return (value := self._client.get(key)) and pickle.loads(value)

    def set(self, key: str, value: object) -> None:
        self._client.set(key, pickle.dumps(value))

    def find(self, group: int) -> dict[str, Any]:
        keys = list(self._index.smembers(group))
        values = map(pickle.loads, self._client.mget(keys))
        return dict(zip(map(bytes.decode, keys), values, strict=True))

    def tag(self, tag: str, keys: list[str]) -> None:
        self._client.mset(dict.fromkeys(keys, 0))
        self._client.sadd(tag, *keys)

    def invalidate(self, tag: str) -> int:
        return self._client.delete(tag, *self._client.smembers(tag)) - 1


class OnDiskcache:
    """diskcache with its index of tags, and without eviction."""

    create = staticmethod(lambda case: case.memory)

    def __init__(self, folder: Path) -> None:
        self._store = store = diskcache.Cache(str(folder), tag_index=True, cull_limit=0)
        self.get, self.set, self.invalidate = store.get, store.set, store.evict
        self.size, self.scan = partial(len, store), partial(iter, store)

    def fill(self, size: int, **_: object) -> None:
        for batch in batches(size):
            with self._store.transact():
                for key, value in batch.items():
                    self._store.set(key, value)

    def tag(self, tag: str, keys: list[str]) -> None:
        for key in keys:
            self._store.set(key, 0, tag=tag)


class OnMemcached:
    """pymemcache, with the limit of a cache that evicts, or else enough memory."""

    def __init__(self, case: Case, *, evicts: bool = False) -> None:
        megabytes = evicting_keys(case) * ENTRY_BYTES >> 20 if evicts else 2048
        self._client = client = stores.Memcached(case, limits=("-m", megabytes)).client
        self.get, self.set = client.get, client.set
        if not evicts:
            self.fill(case.size)

    def fill(self, size: int, **_: object) -> None:
        for batch in batches(size):
            self._client.set_many(batch)

    def size(self) -> int:
        return self._client.stats()[b"curr_items"]


def filled_place(case: Case, kind: Any, size: int, is_indexed: bool) -> Any:
    kind(place := kind.create(case)).fill(size, is_indexed=is_indexed)
    return place


def filled(kind: Any, *, is_indexed: bool = False) -> Callable[[Case], Any]:
    return lambda case: kind(case.shared(filled_place, kind, case.size, is_indexed))


def get(store: Any, case: Case) -> Calls:
    """Read keys that this process has not read before, as far as the map has them."""
    entries = dict(map(entry, case.random.sample(range(case.size), min(case.size, 100_000))))
    return Calls(store.get, list(entries), lambda key, value: value == entries[key])


def size(store: Any, case: Case) -> Calls:
    return Calls(lambda _: store.size(), [0], lambda _, found: found == case.size)


def size_after_set(store: Any, case: Case) -> Calls:
    """Write before each count, so that no side can answer with the one before."""
    return Calls(
        lambda it: (store.set(*it), store.size()),
        list(map(entry, case.random.sample(range(case.size), 1000))),
        lambda _, results: results[1] == case.size,
    )


def overwrite(store: Any, case: Case) -> Calls:
    entries = list(map(entry, case.random.sample(range(case.size), min(case.size, 100_000))))
    return Calls(lambda it: store.set(*it), entries, lambda it, _: store.get(it[0]) == it[1])


def evict(store: Any, case: Case) -> Calls:
    """Write new keys to a cache that has reached its limit."""
    store.fill(given := evicting_keys(case), is_indexed=False)
    assert store.size() < given, "nothing was evicted"
    entries = map(entry, itertools.count(given))
    return Calls(lambda it: store.set(*it), entries, lambda *_: store.size() < given)


def bounded_redis(case: Case) -> OnRedis:
    limit = ("--maxmemory", evicting_keys(case) * ENTRY_BYTES, "--maxmemory-policy", "allkeys-lru")
    return OnRedis(f"redis://127.0.0.1:{stores.redis_server(case, *limit)}")


def scan(store: Any, case: Case) -> Calls:
    return Calls(lambda _: set(store.scan()), [0], lambda _, keys: len(keys) == case.size)


def find(store: Any, case: Case) -> Calls:
    def is_right(group: int, found: dict[str, Any]) -> bool:
        return found == dict(map(entry, range(group * GROUP, (group + 1) * GROUP)))

    return Calls(store.find, case.random.choices(range(case.size // GROUP), k=5000), is_right)


def invalidate(store: Any, _: Case) -> Calls:
    tags = [f"tag:{number}" for number in range(20)]

    def add_tags() -> None:
        for tag in tags:
            store.tag(tag, [f"{tag}:{number}" for number in range(GROUP)])

    def is_gone(tag: str, count: int) -> bool:
        return count == GROUP and store.get(f"{tag}:0") is None

    return Calls(store.invalidate, tags, is_gone, before=add_tags, calls_max=len(tags))


def clear(store: Any, case: Case) -> Calls:
    fill = partial(store.fill, case.size, is_indexed=False)
    return Calls(
        lambda _: store.clear(), [0], lambda *_: not store.size(), before=fill, calls_max=1
    )


large = partial(
    Row,
    interface="blocking",
    sizes=(10_000, 100_000),
    unit="keys",
    ours=filled(Ours),
    peers={"redis-py": filled(OnRedis), "diskcache": filled(OnDiskcache)},
    is_costly=True,
)

huge = partial(large, sizes=(100_000, 1_000_000))

ROWS = [
    huge("first `get` of a key", work=get),
    huge(
        "`set` in a large map",
        peers={
            "redis-py": filled(OnRedis),
            "diskcache": filled(OnDiskcache),
            "pymemcache": OnMemcached,
        },
        work=overwrite,
    ),
    huge(
        "`set` that evicts",
        ours=lambda case: Ours(
            f"{Ours.create(case)}&limits.memory_bytes_max={evicting_keys(case) * ENTRY_BYTES}"
        ),
        peers={"redis-py": bounded_redis, "pymemcache": partial(OnMemcached, evicts=True)},
        work=evict,
    ),
    huge("`size`", work=size),
    large("`set`, `size`", work=size_after_set),
    huge("`scan`", work=scan, rounds=3),
    large(
        "`find` of 10",
        ours=filled(Ours, is_indexed=True),
        peers={"redis-py": filled(OnRedis, is_indexed=True)},
        work=find,
    ),
    huge("`invalidate_tags` of 10", work=invalidate, seconds=10),
    large(
        "`clear`",
        ours=lambda case: Ours(Ours.create(case)),
        peers={"redis-py": lambda case: OnRedis(OnRedis.create(case))},
        work=clear,
        rounds=2,
    ),
]
