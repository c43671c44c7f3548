"""The entries of one host, through the blocking and the async interface."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pymemcache
import redis

from benchmarks import inputs, stores, work
from benchmarks.inputs import TTL
from benchmarks.row import Case, Row
from benchmarks.stores import FOR_BYTES, FOR_OBJECTS, Diskcache, Memcached, RedisPy
from benchmarks.trials import AsyncCalls, Calls, Round


def set_new(store: Any, case: Case) -> Calls:
    value = case.random.randbytes(case.size)
    keys = iter(lambda: f"product:{case.random.getrandbits(48)}", None)
    return Calls(
        lambda key: store.set(key, value, ttl=TTL), keys, lambda k, _: store.get(k) == value
    )


def mixed(store: Any, case: Case, *, writes: float, kind: work.Kind = Calls) -> Calls:
    """Read and write 1,000 keys at random. A value begins with its key."""
    keys, random = inputs.keys(case.random, 1000), case.random
    store.set_many({key: key.encode() for key in keys}, ttl=TTL)
    calls = [
        (key, key.encode() + random.randbytes(80) if random.random() < writes else None)
        for key in random.choices(keys, k=10_000)
    ]
    return kind(
        lambda it: store.set(it[0], it[1], ttl=TTL) if it[1] else store.get(it[0]),
        calls,
        lambda it, value: (store.get(it[0]) if it[1] else value).startswith(it[0].encode()),
    )


def in_workers(store: Any, case: Case, *, writes: float) -> Calls:
    return mixed(store, case, writes=writes, kind=partial(Calls, workers=case.size))


def spin(is_over: threading.Event) -> None:
    while not is_over.is_set():
        pass


def in_threads(store: Any, case: Case) -> Calls:
    class BesideBusyThread(Calls):
        def run(self, seconds: float, *, is_first: bool) -> Round:
            calls, is_over = partial(super().run, seconds, is_first=is_first), threading.Event()
            with ThreadPoolExecutor(case.size + 1) as threads:
                threads.submit(spin, is_over)
                try:
                    return Round.merge(threads.map(lambda _: calls(), range(case.size)))
                finally:
                    is_over.set()

    return mixed(store, case, writes=0.1, kind=BesideBusyThread)


SMALL = {"sizes": (100, 1000), "unit": "bytes"}
LARGE = {"sizes": (2**20 // 10, 2**20), "unit": "bytes"}
DICTS = {"sizes": (1, 10), "unit": "lines", "peers": FOR_OBJECTS}
BATCHES = {"sizes": (10, 100), "unit": "keys"}
SHARDED = FOR_BYTES | {"diskcache": partial(Diskcache, is_sharded=True)}
WORKERS = {"sizes": (4, 16), "unit": "workers", "peers": SHARDED, "seconds": 0.2, "rounds": 3}
POOLED = SHARDED | {
    "redis-py": lambda case: RedisPy(redis.Redis.from_url(stores.redis_url(case))),
    "pymemcache": partial(Memcached, kind=pymemcache.PooledClient),
}
THREADS = WORKERS | {"sizes": (1, 10), "unit": "threads", "peers": POOLED}

blocking = partial(Row, interface="blocking", ours=stores.host, peers=FOR_BYTES)
write = partial(blocking, bound=work.commit)
awaited = partial(
    Row, interface="async", ours=stores.host_async, peers={"redis.asyncio": stores.redis_async}
)

ROWS = [
    blocking("`get`", work=work.get, **SMALL),
    blocking("`get` of a dict", work=partial(work.get, draw=inputs.order), **DICTS),
    blocking("`get` of a large value", work=work.get, **LARGE),
    write("`set`", work=work.set_, **SMALL),
    write("`set` of a new key", work=set_new, **SMALL),
    write("`set` of a dict", work=partial(work.set_, draw=inputs.order), **DICTS),
    blocking("`set` of a large value", work=work.set_, **LARGE),
    blocking("`get_many`", work=work.get_many, **BATCHES),
    blocking("`set_many`", work=work.set_many, **BATCHES),
    write("`incr`", work=work.incr, **BATCHES),
    blocking("nine reads to one write", work=partial(in_workers, writes=0.1), **WORKERS),
    blocking("`set` in workers", work=partial(in_workers, writes=1), **WORKERS),
    blocking("nine reads to one write, beside a busy thread", work=in_threads, **THREADS),
    awaited("`get`", work=partial(work.get, kind=AsyncCalls), **SMALL),
    awaited("`set`", work=partial(work.set_, kind=AsyncCalls), **SMALL),
    awaited(
        "`set`, 64 at once",
        peers={"redis.asyncio": partial(stores.redis_async, is_concurrent=True)},
        work=partial(work.set_, kind=work.CONCURRENT),
        **SMALL,
    ),
]
