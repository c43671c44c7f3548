"""Libraries that are built on Redis behave the same on the Redis port as on a redis-server."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from threading import Barrier

import pytest
import redis

from cache.testing import TestCluster, run_cluster
from tests.redis_servers import RedisServers

# The libraries leave their sockets to the garbage collector. `import_module` hides their missing types.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::DeprecationWarning")


def use_django(url: str) -> None:
    cache = import_module("django.core.cache.backends.redis").RedisCache(url, {})
    items = {f"key{number}": [number] for number in range(200)}
    assert [] == cache.set_many(items, timeout=1000)
    assert items == cache.get_many(items)
    assert 0 < redis.Redis.from_url(url).ttl(":1:key7") <= 1000
    assert [True, False, 3] == [cache.add("n", 1), cache.add("n", 5), cache.incr("n", 2)]
    assert cache.touch("n", None)
    cache.delete_many(items)
    assert {"n": 3} == cache.get_many([*items, "n"])
    assert cache.clear()


def use_celery(url: str) -> None:
    celery = import_module("celery")
    caller, worker = (celery.Celery(backend=url, set_as_current=False) for _ in range(2))
    result = caller.AsyncResult("task")
    assert "PENDING" == result.state
    assert 42 == result.get(30, on_interval=lambda: worker.backend.mark_as_done("task", 42))
    result.forget()
    assert "PENDING" == caller.AsyncResult("task").state


def use_dogpile(url: str) -> None:
    made: list[int] = []
    ready = Barrier(4)

    def make() -> int:
        made.append(1)
        return 7

    def read(_: int) -> object:
        arguments = {"url": url, "distributed_lock": True, "thread_local_lock": False}
        region = import_module("dogpile.cache").make_region()
        region.configure("dogpile.cache.redis", arguments=arguments)
        ready.wait(60)
        return region.get_or_create("report", make)

    with ThreadPoolExecutor(4) as pool:
        assert [7] * 4 == list(pool.map(read, range(4)))
    assert [1] == made
    assert [b"report"] == redis.Redis.from_url(url).keys()


def use_limits(url: str) -> None:
    limits, client = import_module("limits"), redis.Redis.from_url(url)
    storage, rule = limits.storage.storage_from_string(url), limits.parse("5/hour")
    for name, kind in limits.strategies.STRATEGIES.items():
        limiter = kind(storage)
        assert 5 == limiter.get_window_stats(rule, name).remaining
        assert limiter.hit(rule, name, cost=2)
        assert 3 == limiter.get_window_stats(rule, name).remaining
        assert [True, True, True, False] == [limiter.hit(rule, name) for _ in range(4)]
    assert all(client.ttl(key) > 0 for key in client.keys())  # noqa: SIM118  (not a dict)

    client.expire(client.keys("*sliding*")[0], 1800)  # Half of the 5 hits now count, rounded down.
    sliding = limits.strategies.SlidingWindowCounterRateLimiter(storage)
    assert 3 == sum(sliding.hit(rule, "sliding-window-counter") for _ in range(5))
    assert 4 == storage.reset()

    hits = [storage.lua_acquire_moving_window(["w"], [at, 2, 100, 1]) for at in (1, 2.5, 101, 102)]
    assert [1, 1, None, 1] == hits
    assert [b"2.5", 2] == storage.lua_moving_window(["w"], [2, 2])


def use_cashews(url: str) -> None:
    async def use() -> None:
        cache = import_module("cashews").Cache()
        cache.setup(url, suppress=False)
        assert await cache.set_lock("lock", "mine", expire=1000)
        assert [0, 1] == [await cache.unlock("lock", token) for token in ("other", "mine")]
        assert [1, 2] == [await cache.incr("n", expire=1000) for _ in range(2)]
        counts = [await cache.slice_incr("w", at - 5, at, 3, 1000) for at in (6, 6, 7, 8, 9, 13)]
        assert [1, 2, 2, 3, 3, 2] == counts
        assert 0 < min(await cache.get_expire("n"), await cache.get_expire("w"))
        await cache.close()

    asyncio.run(use())


@pytest.mark.redis
@pytest.mark.parametrize("use", [use_django, use_celery, use_dogpile, use_limits, use_cashews])
def test_a_library_works_through_the_port(
    use: Callable[[str], None], redis_servers: RedisServers
) -> None:
    def run(url: str) -> None:
        use(url)
        gc.collect()  # Celery's results unsubscribe when they are collected.

    async def scenario(cluster: TestCluster) -> None:
        await asyncio.to_thread(run, f"redis://{cluster.member(0).node.resp_address}/0")

    run(redis_servers.single().url)
    run_cluster(scenario, world="sockets", resp_bind="127.0.0.1:0")
