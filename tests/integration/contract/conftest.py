"""The caches on which the contract tests run.

A `Subject` is a cache and a way to advance its time. To add one, write an async context manager that yields
a `Subject`, and put it into `KEEPING`.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any, Final

import pytest

from cache import open as open_cache
from cache.api import Cache
from cache.cluster import ClusterClient, ClusterConfig, NearCache, Node
from cache.cluster.membership import service as membership
from cache.cluster.net.environment import Environment
from cache.cluster.net.system import system_environment
from cache.openings.cluster_urls import cache_of
from cache.runtime.clock import SystemClock
from cache.store.folder import Place
from cache.store.store import Store
from cache.sync import SyncCache
from tests.integration.contract.blocking import NOT_FOR_THREADS, Awaited
from tests.support.clocks import ManualClock
from tests.support.redis_servers import RedisServer, RedisServers, cluster_url
from tests.unit.cluster.net.support import eventually


@dataclass(frozen=True)
class Subject:
    """A cache, empty and open, that is large enough for every test of the contract."""

    cache: Cache[Any]  # Any: the tests store values of every type
    advance: Callable[[float], Awaitable[None]]
    """Advances the cache's time by the given seconds."""
    elapsed: float = 0.0
    """Real seconds that may pass for the cache during a test; 0 with a manual clock."""
    whole: Cache[Any] | None = None
    """The cache of which `cache` is a namespace, if it is one."""


Maker = Callable[[], AbstractAsyncContextManager[Subject]]

PARTITIONS: Final = 6
"""Two for each of three members. Making their shards takes most of the time of a test."""


@asynccontextmanager
async def local(**options: Any) -> AsyncIterator[Subject]:
    clock = ManualClock()
    async with open_cache("local://", clock=clock, rng=Random(0), **options) as cache:
        yield Subject(cache, clock.advance)


@asynccontextmanager
async def namespace_of(whole: Maker) -> AsyncIterator[Subject]:
    async with whole() as subject:
        yield replace(subject, cache=subject.cache.namespace("inner"), whole=subject.cache)


@asynccontextmanager
async def null() -> AsyncIterator[Subject]:
    async with open_cache("null://") as cache:
        yield Subject(cache, ManualClock().advance)


@pytest.fixture(autouse=True)
def _members_leave_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the pauses of a graceful shutdown, which would take most of this suite's time."""
    monkeypatch.setattr(membership, "LEAVE_INTERVAL", membership.LEAVE_INTERVAL / 20)


class ShiftedClock(SystemClock):
    """The system clock plus an adjustable offset."""

    def __init__(self) -> None:
        self.shift = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.shift

    def wall(self) -> float:
        return super().wall() + self.shift

    async def advance(self, seconds: float) -> None:
        """Advance the clock. To a node, this looks like a pause of its process."""
        self.shift += seconds


@asynccontextmanager
async def members(count: int, environment: Environment | None = None) -> AsyncIterator[Node]:
    """Yield the last of some real nodes in this process."""
    nodes: list[Node] = []
    try:
        for _ in range(count):
            peers = [node.address for node in nodes]
            config = ClusterConfig.local(
                bind="127.0.0.1:0", peers=peers, partition_count=PARTITIONS
            )
            nodes.append(Node(config, environment=environment))
            await nodes[-1].start()
        # A migration may overtake a load, which the contract allows.
        await eventually(lambda: all(is_balanced(node, count) for node in nodes))
        yield nodes[-1]
    finally:
        await asyncio.gather(*(node.abort() for node in nodes))


@asynccontextmanager
async def distributed(count: int) -> AsyncIterator[Subject]:
    clock = ShiftedClock()
    async with members(count, replace(system_environment(), clock=clock)) as node:
        yield Subject(node.map("contract"), clock.advance, elapsed=4.0)


def is_balanced(node: Node, count: int) -> bool:
    """Return whether nothing is left to be moved, and each member has its share."""
    stats = node.stats()
    share = node.config.partition_count // count
    return stats.settled and stats.members == count and stats.owned in (share, share + 1)


@asynccontextmanager
async def through_a_client(near_cache: NearCache | None = None) -> AsyncIterator[Subject]:
    """Yield a map of two members in this process, used through a client."""
    clock = ShiftedClock()
    environment = replace(system_environment(), clock=clock)
    async with (
        members(2, environment) as node,
        ClusterClient([node.address], environment=environment) as client,
    ):
        yield Subject(client.map("contract", near_cache=near_cache), clock.advance, elapsed=4.0)


@asynccontextmanager
async def blocking_through_a_client() -> AsyncIterator[Subject]:
    async with through_a_client() as subject:
        yield replace(subject, cache=Awaited(SyncCache(subject.cache)))


def opened_cluster(clock: SystemClock) -> Cache[Any]:
    config = ClusterConfig.local(partition_count=PARTITIONS, leave_timeout=0.5)
    return cache_of(config, "contract", environment=replace(system_environment(), clock=clock))


@asynccontextmanager
async def opened_map() -> AsyncIterator[Subject]:
    clock = ShiftedClock()
    async with opened_cluster(clock) as opened:
        yield Subject(opened, clock.advance, elapsed=4.0)


@asynccontextmanager
async def blocking_local() -> AsyncIterator[Subject]:
    clock = ManualClock()
    async with Awaited(SyncCache("local://", clock=clock)) as awaited:
        yield Subject(awaited, clock.advance)


@asynccontextmanager
async def blocking_map() -> AsyncIterator[Subject]:
    """Yield a blocking map. It runs on the background loop, because a thread without a loop creates it."""
    clock = ShiftedClock()
    blocking: SyncCache[Any] = await asyncio.to_thread(SyncCache, opened_cluster(clock))
    async with Awaited(blocking) as awaited:
        yield Subject(awaited, clock.advance, elapsed=4.0)


@contextlib.contextmanager
def host_cache(clock: SystemClock) -> Iterator[Cache[Any]]:
    """Yield a cache on a new store, whose clock is `clock`."""
    with tempfile.TemporaryDirectory() as folder:
        Store.at(Place.of("contract", folder, None, 60.0), clock=clock)
        yield open_cache(f"cluster://siblings/contract?directory={folder}")


@asynccontextmanager
async def on_a_host() -> AsyncIterator[Subject]:
    with host_cache(clock := ShiftedClock()) as cache:
        async with cache:
            yield Subject(cache, clock.advance, elapsed=4.0)


@asynccontextmanager
async def blocking_on_a_host() -> AsyncIterator[Subject]:
    with host_cache(clock := ShiftedClock()) as cache:
        async with Awaited(SyncCache(cache)) as awaited:
            yield Subject(awaited, clock.advance, elapsed=4.0)


@asynccontextmanager
async def on_servers(url: str, servers: list[RedisServer]) -> AsyncIterator[Subject]:
    async def advance(seconds: float) -> None:
        for server in servers:
            await asyncio.to_thread(server.advance, seconds)

    async with open_cache(url, prefix="contract") as cache:
        yield Subject(cache, advance, elapsed=4.0)


@asynccontextmanager
async def on_one_server(servers: RedisServers) -> AsyncIterator[Subject]:
    server = servers.single()
    async with on_servers(server.url, [server]) as subject:
        yield subject


@asynccontextmanager
async def on_a_cluster(servers: RedisServers) -> AsyncIterator[Subject]:
    cluster = servers.cluster()
    async with on_servers(cluster_url(cluster), cluster) as subject:
        yield subject


@asynccontextmanager
async def on_an_evicting_server(servers: RedisServers) -> AsyncIterator[Subject]:
    """Yield a cache on a server that evicts, where a script reads tagged values."""
    server = servers.single()
    server.execute("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    try:
        async with on_servers(server.url, [server]) as subject:
            yield subject
    finally:
        server.execute("CONFIG", "SET", "maxmemory-policy", "noeviction")


@asynccontextmanager
async def blocking_on_one_server(servers: RedisServers) -> AsyncIterator[Subject]:
    server = servers.single()

    async def advance(seconds: float) -> None:
        await asyncio.to_thread(server.advance, seconds)

    async with Awaited(SyncCache.open(server.url, prefix="contract")) as awaited:
        yield Subject(awaited, advance, elapsed=4.0)


ON_SERVERS: Final[Mapping[str, Callable[[RedisServers], Any]]] = {  # Any: as a `Maker` returns
    "redis": on_one_server,
    "namespace on a redis cluster": lambda servers: namespace_of(partial(on_a_cluster, servers)),
    "redis that evicts": on_an_evicting_server,
    "blocking redis": blocking_on_one_server,
}
"""Caches whose data is on real servers; their tests are skipped where there is no redis-server."""

KEEPING: Final[Mapping[str, Maker]] = {
    "s3fifo": local,
    "lru": partial(local, policy="lru", max_entries=None, max_bytes="64MiB"),
    "wtinylfu": partial(local, policy="wtinylfu"),
    "copying": partial(local, copy=True),
    "strict": partial(local, strict=True),
    "namespace": partial(namespace_of, local),
    "blocking": blocking_local,
    "blocking namespace": partial(namespace_of, blocking_local),
    "private member": opened_map,
    "blocking namespace of a private member": partial(namespace_of, blocking_map),
    "host": on_a_host,
    "blocking host": blocking_on_a_host,
    "map of three members": partial(distributed, 3),
    "blocking map through a client": blocking_through_a_client,
    "map with near copies through a client": partial(
        through_a_client, NearCache(staleness_bound=5.0)
    ),
}
EVERY: Final[Mapping[str, Maker]] = {**KEEPING, "null": null}


QUICK: Final = ("host", "blocking host", "s3fifo", "null")
"""The caches of the quick suite. Most applications use the store of a host."""


def variants(names: Iterable[str]) -> list[Any]:
    """Return a fixture's parameters."""
    return [
        pytest.param(name, marks=[] if name in QUICK else pytest.mark.slow)
        for name in sorted(names)
    ]


def subject_of(request: pytest.FixtureRequest) -> AbstractAsyncContextManager[Subject]:
    if request.param in EVERY:
        return EVERY[request.param]()
    servers = request.getfixturevalue("redis_servers")
    made: AbstractAsyncContextManager[Subject] = ON_SERVERS[request.param](servers)
    return made


@pytest.fixture(params=variants({**KEEPING, **ON_SERVERS}))
async def keeping(request: pytest.FixtureRequest) -> AsyncIterator[Subject]:
    """Each cache that stores values."""
    async with subject_of(request) as subject:
        yield subject


@pytest.fixture(
    params=variants(
        name
        for name in {**KEEPING, **ON_SERVERS}
        if not name.endswith(("through a client", "of three members"))
    )
)
async def holding(request: pytest.FixtureRequest) -> AsyncIterator[Subject]:
    """Each cache that holds all its entries. Clients and members count only what they hold."""
    async with subject_of(request) as subject:
        yield subject


@pytest.fixture(params=variants({**EVERY, **ON_SERVERS}))
async def every(request: pytest.FixtureRequest) -> AsyncIterator[Subject]:
    """Each cache, including `null://`."""
    test = request.function.__name__
    if request.param.startswith("blocking") and test in NOT_FOR_THREADS:
        pytest.skip(NOT_FOR_THREADS[test])
    async with subject_of(request) as subject:
        yield subject


@pytest.fixture
async def forgetting() -> AsyncIterator[Subject]:
    """A cache of `null://`."""
    async with contextlib.AsyncExitStack() as stack:
        yield await stack.enter_async_context(null())
