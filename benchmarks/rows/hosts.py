"""Three members with two replicas, beside a Redis whose writes wait for its one replica."""

# ruff: noqa: D102

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import redis
import redis.asyncio

import cache
from benchmarks import inputs, round_trips, stores, work
from benchmarks.row import COMMAND, PATIENCE, Case, Row, free_port, output, until
from benchmarks.stores import RedisPy
from benchmarks.trials import Calls

SECRET = secrets.token_hex(16)


def members(case: Case, is_on_disk: bool) -> tuple[list[str], str]:
    """Start the members of three hosts. Return their addresses, and the options of the first host."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    hosts = [
        f"peers={','.join(addresses)}&advertise={address}&host=host{number}"
        f"&directory={case.memory}/{number}&secret={SECRET}"
        + f"&data_dir={case.disk}/{number}"
        * is_on_disk
        for number, address in enumerate(addresses)
    ]
    for options in hosts:
        case.start(*COMMAND, "node", "--url", f"cluster://siblings/bench?{options}")
    for address in addresses:
        ask = ("--at", address, "--secret", SECRET, "--wait", PATIENCE)
        output(*COMMAND, "ready", "--for-restart", *ask)
    return addresses, hosts[0]


def client_url(case: Case) -> str:
    return emptied(f"client://{','.join(case.shared(members, False)[0])}/bench?secret={SECRET}")


def worker_url(case: Case, *, is_on_disk: bool = False) -> str:
    return emptied(f"cluster://siblings/bench?{case.shared(members, is_on_disk)[1]}")


def emptied(url: str) -> str:
    """Remove the entries of earlier rows, as the other side does."""
    with cache.SyncCache.open(url) as store:
        store.clear()
    return url


def primary(case: Case) -> int:
    port = stores.redis_server(case, "--repl-diskless-sync-delay", 0)
    stores.redis_server(case, "--replicaof", "127.0.0.1", port)
    client = redis.Redis(port=port)
    until(lambda: client.set("key", 0) and client.wait(1, 100))
    return port


class Replicated(RedisPy):
    """Sends `WAIT` together with each write."""

    def __init__(self, case: Case, *, is_async: bool = False) -> None:
        (
            client := redis.Redis(
                port=(port := case.shared(primary)), single_connection_client=True
            )
        ).flushall()
        super().__init__(redis.asyncio.Redis(port=port) if is_async else client)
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

three = partial(Row, hosts=3, goal=1, peers={"redis-py": Replicated})
client = partial(three, interface="client", ours=lambda it: cache.SyncCache.open(client_url(it)))
worker = partial(three, interface="worker", ours=lambda it: cache.SyncCache.open(worker_url(it)))
awaited = partial(
    three,
    interface="async client",
    ours=lambda case: cache.open(client_url(case)),
    peers={"redis.asyncio": partial(Replicated, is_async=True)},
)


def reading(value_bytes: int = 1) -> Callable[[Case], Calls]:
    """Return the bound of a read with so many bytes for each unit of its size."""
    return lambda case: round_trips.read(case, value_bytes * case.size)


def writing(value_bytes: int = 1) -> Callable[[Case], Calls]:
    """Like `reading`, for a write."""
    return lambda case: round_trips.write(case, value_bytes * case.size)


ROWS = [
    client("`get`", work=work.get, bound=reading(), **SMALL),
    client("`set`", work=work.set_, bound=writing(), **SMALL),
    client("`incr`", work=work.incr, bound=writing(0), **BATCHES),
    client("`get_many`", work=work.get_many, bound=reading(100), **BATCHES),
    client("`set_many`", work=work.set_many, bound=writing(100), **BATCHES),
    worker("`get`", work=work.get, bound=reading(), **SMALL),
    worker("`set`", work=work.set_, bound=writing(), **SMALL),
    awaited("`get`, 64 at once", work=partial(work.get, kind=work.CONCURRENT), **SMALL),
    awaited("`set`, 64 at once", work=partial(work.set_, kind=work.CONCURRENT), **SMALL),
    three(
        "`cache members`",
        "command",
        (1000, 10_000),
        "keys",
        list_members,
        peers={},
        seconds_max=0.3,
        rounds=3,
    ),
    client("`get` of a large value", work=work.get, bound=reading(), **LARGE),
]
