"""Libraries that are built on Redis behave the same on the Redis port as on a redis-server."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from threading import Barrier

import pytest
import redis

import cache
from cache.testing import TestCluster, run_cluster
from tests.integration.host.workers import until
from tests.support.redis_servers import RedisServers

# The libraries leave their sockets to the garbage collector. `import_module` hides their missing types.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::DeprecationWarning")


def use_django(url: str) -> None:
    shop = import_module("django.core.cache.backends.redis").RedisCache(url, {})
    items = {f"key{number}": [number] for number in range(200)}
    assert [] == shop.set_many(items, timeout=1000)
    assert items == shop.get_many(items)
    assert 0 < redis.Redis.from_url(url).ttl(":1:key7") <= 1000
    assert [True, False, 3] == [shop.add("n", 1), shop.add("n", 5), shop.incr("n", 2)]
    assert shop.touch("n", None)
    shop.delete_many(items)
    assert {"n": 3} == shop.get_many([*items, "n"])
    assert shop.clear()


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

    hits = [storage.lua_acquire_moving_window(["w"], [at, 2, 100, 1]) for at in (1, 2.5, 101, 102)]
    assert [1, 1, None, 1] == hits
    assert [b"2.5", 2] == storage.lua_moving_window(["w"], [2, 2])


def use_cashews(url: str) -> None:
    async def use() -> None:
        shop = import_module("cashews").Cache()
        shop.setup(url, suppress=False)
        assert await shop.set_lock("lock", "mine", expire=1000)
        assert [0, 1] == [await shop.unlock("lock", token) for token in ("other", "mine")]
        assert [1, 2] == [await shop.incr("n", expire=1000) for _ in range(2)]
        counts = [await shop.slice_incr("w", at - 5, at, 3, 1000) for at in (6, 6, 7, 8, 9, 13)]
        assert [1, 2, 2, 3, 3, 2] == counts
        assert 0 < min(await shop.get_expire("n"), await shop.get_expire("w"))
        await shop.close()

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


@contextmanager
def worker(url: str, *arguments: str) -> Iterator[None]:
    path = os.pathsep.join([str(Path(__file__).parent / "drivers"), *sys.path])
    env = {**os.environ, "PYTHONPATH": path, "QUEUE_URL": url, "C_FORCE_ROOT": "1"}
    with subprocess.Popen([sys.executable, "-m", *arguments], env=env) as process:
        try:
            yield
        finally:
            process.terminate()
    assert 0 == process.returncode


def use_rq(url: str) -> None:
    rq, client = import_module("rq"), redis.Redis.from_url(url)
    queue = rq.Queue(connection=client)
    dropped = queue.enqueue("operator.add", 0, 0)
    assert (1, False) == (queue.empty(), client.exists(dropped.key))
    with worker(url, "rq.cli", "worker", "--with-scheduler", "--url", url):
        first = queue.enqueue("operator.add", 1, 2)
        second = queue.enqueue("operator.mul", 3, 4, depends_on=first)
        later = queue.enqueue_in(timedelta(seconds=1), "operator.neg", 5)
        failing = queue.enqueue("operator.truediv", 1, 0, retry=rq.Retry(1))

        until(lambda: all(job.is_finished for job in (first, second, later)) and failing.is_failed)

        assert 3 == first.latest_result(timeout=1).return_value
        assert [3, 12, -5] == [job.return_value() for job in (first, second, later)]
        assert "ZeroDivisionError" in failing.latest_result().exc_string
        assert [failing.id] == queue.failed_job_registry.get_job_ids()
        assert 1 == rq.Worker.count(connection=client)
    assert 0 == rq.Worker.count(connection=client)


def use_celery_as_broker(url: str) -> None:
    celery = import_module("celery")
    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    options = ("--concurrency=1", "--without-mingle", "--loglevel=warning")
    with app, worker(url, "celery", "-A", "celery_app", "worker", *options):
        assert 3 == app.signature("add", (1, 2)).delay().get(60)
        assert 7 == (app.signature("add", (1, 2)) | app.signature("add", (4,))).delay().get(60)
        parts = [app.signature("add", (n, n)) for n in range(5)]
        assert 20 == celery.chord(parts, app.signature("total"), app=app).delay().get(60)
        assert 2 == app.signature("add", (1, 1)).apply_async(countdown=0.2, priority=6).get(60)
        with pytest.raises(TypeError):
            app.signature("add", (1, "a")).delay().get(60)
        assert app.control.ping(timeout=60, limit=1)


def reset_limits(url: str) -> None:
    use_limits(url)
    assert 4 == import_module("limits").storage.storage_from_string(url).reset()


@pytest.mark.slow
@pytest.mark.parametrize("use", [use_rq, use_celery_as_broker, reset_limits])
def test_a_library_works_through_the_port_of_a_host(
    use: Callable[[str], None], tmp_path: Path
) -> None:
    with cache.SyncCache.open(
        f"cluster://siblings/users?directory={tmp_path}&resp_bind=127.0.0.1:0"
    ) as shop:
        shop.start()
        use(f"redis://{shop.cache.node.resp_address}/0")
        gc.collect()
