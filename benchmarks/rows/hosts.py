"""Three members with two replicas, beside a Redis whose writes wait for its one replica."""

# ruff: noqa: D102

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import redis
import redis.asyncio
from redis.cache import CacheConfig

import cache
from benchmarks import inputs, round_trips, stores, work
from benchmarks.inputs import TTL
from benchmarks.row import COMMAND, PATIENCE, Case, Row, UnavailableError, free_port, output, until
from benchmarks.rows import web
from benchmarks.stores import RedisPy
from benchmarks.trials import Calls, Round

SECRET = secrets.token_hex(16)
HOSTS = 3
ZIPF_EXPONENT = 0.99
FIRST_READS = 500
"""The new keys of a round."""

Opener = Callable[[int], Any]
"""Opens a side's store as a process of the host with this number does."""


def members(case: Case, is_on_disk: bool) -> tuple[list[str], list[str]]:
    """Start the members of three hosts. Return their addresses, and the URL of each host."""
    addresses = [f"127.0.0.{number + 1}:{free_port()}" for number in range(HOSTS)]
    urls = [
        f"cluster://siblings/bench?peers={','.join(addresses)}&advertise={address}"
        f"&host=host{number}&directory={case.memory}/{number}&secret={SECRET}"
        + (f"&data_dir={case.disk}/{number}" if is_on_disk else "")
        for number, address in enumerate(addresses)
    ]
    for url in urls:
        case.start(*COMMAND, "node", "--url", url)
    for address in addresses:
        ask = ("--at", address, "--secret", SECRET, "--wait", PATIENCE)
        output(*COMMAND, "ready", "--for-restart", *ask)
    return addresses, urls


def client_url(case: Case) -> str:
    return emptied(f"client://{','.join(case.shared(members, False)[0])}/bench?secret={SECRET}")


def worker_url(case: Case, *, is_on_disk: bool = False) -> str:
    return emptied(case.shared(members, is_on_disk)[1][0])


def our_hosts(case: Case) -> Opener:
    _, urls = case.shared(members, False)
    emptied(urls[0])
    return lambda host: cache.SyncCache.open(urls[host])


def emptied(url: str) -> str:
    """Remove the entries of earlier rows, as the other side does."""
    with cache.SyncCache.open(url) as store:
        store.clear()
    return url


def primary(case: Case, _side: str) -> int:
    """Start a Redis and its replica. Sides do not share them, since tracking slows all writers."""
    port = stores.redis_server(case, "--repl-diskless-sync-delay", 0)
    stores.redis_server(case, "--replicaof", "127.0.0.1", port)
    client = redis.Redis(port=port)
    until(lambda: client.set("key", 0) and client.wait(1, 100))
    return port


def redis_port(case: Case, side: str = "plain") -> int:
    """Return the port of an empty Redis."""
    port = case.shared(primary, side)
    with redis.Redis(port=port) as client:
        client.flushall()
    return port


def redis_url(case: Case) -> str:
    return f"redis://127.0.0.1:{redis_port(case)}"


def redis_hosts(case: Case) -> Opener:
    port = redis_port(case)
    return lambda _: Replicated(redis.Redis(port=port, single_connection_client=True))


def tracking_hosts(case: Case) -> Opener:
    """redis-py with its own cache, which Redis invalidates without waiting, so a read can be stale."""
    version = output("redis-server", "--version").split("v=")[1].split()[0]
    if [int(number) for number in version.split(".")[:2]] < [7, 4]:
        raise UnavailableError(
            f"it needs Redis 7.4, and the redis-server on PATH is {version}. Put a newer one first"
        )
    port = redis_port(case, "tracking")
    options = {"protocol": 3, "single_connection_client": True}
    return lambda _: Replicated(redis.Redis(port=port, cache_config=CacheConfig(), **options))


def first_host(side: Callable[[Case], Opener]) -> Callable[[Case], Any]:
    return lambda case: side(case)(0)


class Replicated(RedisPy):
    """Sends `WAIT` together with each write."""

    def __init__(self, client: Any) -> None:
        super().__init__(client)
        self.incr = lambda key: self._batch().incr(key).wait(1, 0).execute()[0]

    def _batch(self) -> Any:
        return self.client.pipeline(transaction=False)

    def set(self, key: str, value: bytes, ttl: int) -> Any:
        return self._batch().set(key, value, ex=ttl).wait(1, 0).execute()

    def set_many(self, entries: Mapping[str, bytes], ttl: int) -> Any:
        batch = self._batch()
        for key, value in entries.items():
            batch.set(key, value, ex=ttl)
        return batch.wait(1, 0).execute()


@dataclass(kw_only=True)
class OnEachHost(Calls):
    """Workers that are spread over the hosts. `call` and `check` take the worker's store first."""

    opener: Opener
    keys: list[str]
    is_read_only: bool

    def enter(self, worker: int) -> None:
        self._store = store = self.opener(worker % HOSTS)
        self.call = store.get if self.is_read_only else partial(self.call, store)
        self.check = partial(self.check, store)
        super().enter(worker)

    def run(self, seconds: float, *, is_first: bool) -> Round:
        for key in self.keys if is_first else ():  # A short round would not reach the rare ones.
            self._store.get(key)
        return super().run(seconds, is_first=is_first)


def skewed(opener: Opener, case: Case, *, writes: float) -> Calls:
    """Read and write 1,000 keys of 300 bytes, by Zipf's law. A value begins with its key."""
    keys, random = inputs.keys(case.random, 1000), case.random

    def value_of(key: str) -> bytes:
        return key.encode() + random.randbytes(300 - len(key))

    opener(0).set_many({key: value_of(key) for key in keys}, ttl=TTL)
    weights = [rank**-ZIPF_EXPONENT for rank in range(1, len(keys) + 1)]
    calls = [
        (key, value_of(key)) if random.random() < writes else key
        for key in random.choices(keys, weights, k=50_000)
    ]

    def is_right(store: Any, call: Any, result: Any) -> bool:
        key, value = (call, result) if type(call) is str else (call[0], store.get(call[0]))
        return value.startswith(key.encode())

    return OnEachHost(
        lambda store, it: store.get(it) if type(it) is str else store.set(it[0], it[1], ttl=TTL),
        calls,
        is_right,
        workers=HOSTS * case.size,
        opener=opener,
        keys=keys,
        is_read_only=not writes,
    )


def first_get(opener: Opener, case: Case) -> Calls:
    """Read each key once, after another host has written it."""
    reader, writer, entries = opener(0), opener(1), dict[str, bytes]()

    def write_new_keys() -> None:
        entries.clear()
        for key in inputs.keys(case.random, FIRST_READS):
            entries[key] = case.random.randbytes(case.size)
        writer.set_many(entries, ttl=TTL)
        trial.arguments = iter(entries)

    trial = Calls(
        reader.get,
        (),
        lambda key, value: value == entries[key],
        before=write_new_keys,
        calls_max=FIRST_READS,
    )
    return trial


def list_members(case: Case) -> Calls:
    addresses, _ = case.shared(members, False)
    entries = dict.fromkeys(inputs.keys(case.random, case.size), 0)
    cache.SyncCache.open(client_url(case)).set_many(entries)
    return Calls(
        lambda address: output(*COMMAND, "members", "--at", address, "--secret", SECRET),
        addresses,
        lambda _, text: all(address in text for address in addresses),
    )


SMALL = {"sizes": (100, 1000), "unit": "bytes"}
LARGE = {"sizes": (2**20 // 10, 2**20), "unit": "bytes"}
BATCHES = {"sizes": (10, 100), "unit": "keys"}

WORKERS = {"sizes": (1, 4), "unit": "workers on each host", "seconds": 0.2}
TRACKING = "redis-py's cache"

# Local reads begin about half a second after a host's first read.
three = partial(Row, hosts=HOSTS, goal=1, warm_up=1.0, peers={"redis-py": first_host(redis_hosts)})
worker = partial(three, interface="worker", ours=first_host(our_hosts))
workers = partial(
    worker, ours=our_hosts, peers={"redis-py": redis_hosts}, beside={TRACKING: tracking_hosts}
)
client = partial(three, interface="client", ours=lambda it: cache.SyncCache.open(client_url(it)))
client_read = partial(client, goal=0.8, beside={TRACKING: first_host(tracking_hosts)})
awaited = partial(
    three,
    interface="async client",
    ours=lambda case: cache.open(client_url(case)),
    peers={"redis.asyncio": lambda case: Replicated(redis.asyncio.Redis(port=redis_port(case)))},
)


def django(url_of: Callable[[Case], str]) -> Callable[[Case], web.Load]:
    return partial(web.Load, "Django", url_of, path="/reads")


ROWS = [
    workers("repeated `get`", work=partial(skewed, writes=0), goal=50, **WORKERS),
    workers("99 reads to 1 write", work=partial(skewed, writes=0.01), goal=(8, 4), **WORKERS),
    workers("9 reads to 1 write", work=partial(skewed, writes=0.1), goal=1.4, **WORKERS),
    workers("first `get` of a key", work=first_get, **SMALL),
    worker("`set`", work=work.set_, goal=0.65, **SMALL),
    worker("`incr`", work=work.incr, goal=0.65, **BATCHES),
    worker("`set_many`", work=work.set_many, goal=0.8, **BATCHES),
    worker("a free lock", work=work.lock, **BATCHES),
    client_read("`get`", work=work.get, **SMALL),
    client_read("`get_many`", work=work.get_many, **BATCHES),
    client("`get` of a large value", work=work.get, bound=round_trips.read, **LARGE),
    awaited("`get`, 64 at once", work=partial(work.get, kind=work.CONCURRENT), **SMALL),
    awaited("`set`, 64 at once", work=partial(work.set_, kind=work.CONCURRENT), **SMALL),
    three(
        "a request under wrk",
        "Django",
        (1, 10),
        "reads",
        ours=django(worker_url),
        peers={"Redis": django(redis_url)},
        bound=django(web.no_cache),
        goal=2,
        seconds=0.45,
        rounds=3,
    ),
    three(
        "`cache members`",
        "command",
        (1000, 10_000),
        "keys",
        list_members,
        peers={},
        seconds_max=0.3,
        rounds=3,
        warm_up=0,
    ),
]
