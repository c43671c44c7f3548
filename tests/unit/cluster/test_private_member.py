"""A cache that starts a private member, and where it may be used."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, assert_type

import pytest

from cache.api import Cache
from cache.cluster import ClusterConfig, Node
from cache.cluster.ids import format_address
from cache.cluster.net.system import system_environment
from cache.errors import CacheError, ClosedError, ConfigError, WrongLoopError
from cache.openings.cluster_urls import cache_of


def make(**overrides: Any) -> Cache[Any]:  # Any: fields, and values of every type
    config = ClusterConfig.local(partition_count=8, leave_timeout=0.5, **overrides)
    return cache_of(config, "users", ttl="1h")


def elsewhere(body: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """Run a coroutine on a loop of its own in another thread; return what it returns or raises."""
    results: list[Any] = []

    def run() -> None:
        try:
            results.append(asyncio.run(body()))
        except CacheError as error:
            results.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    return results[0]


async def test_the_first_call_opens_it_once() -> None:
    """Calls at the same time share the start."""
    cache = make()
    with pytest.raises(ClosedError, match="is not open"):
        _ = cache.node

    await asyncio.gather(*(cache.set(number, number) for number in range(20)))

    assert 20 == await cache.size()
    assert pytest.approx(3600, abs=5) == await cache.ttl(1)
    assert 20 == cache.stats().sets
    await cache.close()
    await cache.close()
    with pytest.raises(ClosedError, match="closed"):
        await cache.get("k")


def register_double(node: Node) -> None:
    node.register_processor("double", lambda entry, number: 2 * number)


def test_each_node_has_the_processors_of_the_cache_and_of_its_own_setup() -> None:
    cache = make(setup=f"{__name__}:register_double")
    cache.register_processor("half", lambda entry, number: number // 2)

    async def use() -> list[int]:
        return [
            await cache.execute("k", "double", 4),
            await cache.node.map("other").execute("k", "half", 4),
        ]

    assert [[8, 2], [8, 2]] == [asyncio.run(use()), asyncio.run(use())]


async def test_setup_cannot_replace_a_processor_of_the_cache() -> None:
    cache = make(setup=f"{__name__}:register_double")
    cache.register_processor("double", lambda entry, number: number + number)

    with pytest.raises(ConfigError, match="another function"):
        await cache.open()
    await cache.close()


@pytest.mark.slow
async def test_a_start_that_fails_is_tried_again() -> None:
    """Every waiting caller gets the error, and the next call retries."""
    with socket.create_server(("127.0.0.1", 0)) as server:  # No member of a cluster.
        config = ClusterConfig.local(partition_count=8, bind=format_address(*server.getsockname()))
        cache = cache_of(config, "users", environment=system_environment())

        results = await asyncio.gather(cache.get("a"), cache.get("b"), return_exceptions=True)

        assert [OSError, OSError] == [type(result) for result in results]
    assert await cache.get("a") is None
    await cache.close()


async def test_a_caller_who_leaves_does_not_stop_the_start() -> None:
    """The others wait for it."""
    cache = make()
    first, second = asyncio.ensure_future(cache.get("a")), asyncio.ensure_future(cache.get("b"))
    await asyncio.sleep(0)
    first.cancel()

    assert await second is None
    await cache.close()


async def test_closing_it_while_it_starts_ends_both() -> None:
    """Nothing is left behind."""
    cache = make()
    opening = asyncio.ensure_future(cache.get("k"))
    await asyncio.sleep(0)

    await cache.close()

    with pytest.raises(ClosedError, match="closed while it started"):
        await opening


async def test_it_cannot_be_entered_until_it_has_closed() -> None:
    """The caller would get the node that is leaving."""
    cache = make()
    await cache.open()
    closing = asyncio.ensure_future(cache.close())
    await asyncio.sleep(0)

    with pytest.raises(ClosedError):
        await cache.__aenter__()
    await closing
    async with cache:
        assert await cache.set("k", 1)


async def test_a_node_that_an_operator_drained_does_not_come_back() -> None:
    """It is closed, then."""
    cache = make()
    await cache.set("k", 1)

    await cache.node.drain()
    await asyncio.sleep(0)

    with pytest.raises(ClosedError):
        await cache.get("k")


def test_each_loop_gets_a_node_of_its_own() -> None:
    """Tests call `asyncio.run` again and again; nobody closed the cache between them."""
    cache = make()

    async def use() -> str:
        assert await cache.add("k", 1)
        return cache.node.name

    assert asyncio.run(use()) != asyncio.run(use())
    with pytest.raises(ClosedError, match="is not open"):
        _ = cache.node


def test_a_loop_for_each_request_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    """Flask runs async views that way. A script with one loop gets no warning."""
    cache, counts = make(), []
    for _ in range(3):
        asyncio.run(cache.incr("visits"))
        counts.append(caplog.text.count("cache.loop_ended"))

    assert [0, 1, 1] == counts


async def test_from_another_threads_loop_it_is_refused() -> None:
    """With the remedy; writes, batches, loads, the whole map, and the end of it. It goes on at home."""
    cache = make()
    await cache.set("k", 1)
    users: Cache[Any] = cache.node.map("users")
    calls: list[Callable[[], Coroutine[Any, Any, Any]]] = [
        cache.size,
        cache.close,
        lambda: cache.set("k", 2),
        lambda: cache.set_many({"k": 1}),
        lambda: cache.get_or_set("absent", lambda: 1),
        lambda: users.set("k", 2),
        cache.node.drain,
    ]

    errors = [await asyncio.to_thread(elsewhere, call) for call in calls]

    assert [WrongLoopError] * len(calls) == [type(error) for error in errors]
    assert all("`cache.SyncCache`" in str(error) for error in errors)
    assert 1 == await cache.get("k")
    await cache.close()


def test_a_load_whose_loop_was_closed_is_forgotten() -> None:
    """It would never end. In a process of its own, where what it leaves behind bothers nobody."""
    program = """
import asyncio
import cache
local, loop = cache.open("local://"), asyncio.new_event_loop()
waiting = loop.create_task(local.get_or_set("k", loop.create_future))
loop.run_until_complete(asyncio.sleep(0))
loop.close()
print(asyncio.run(local.get_or_set("k", lambda: 2)))
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=20
    )

    assert "2" == done.stdout.strip()


async def test_the_first_call_takes_the_same_arguments_as_later_ones() -> None:
    cache: Cache[int] = make()
    condition: dict[str, Any] = {"if_absent": True}  # Any: keywords
    try:
        assert await cache.set("k", 1, **condition)
        assert not await cache.set("k", 2, **condition)
        assert 1 == assert_type(await cache.get("k"), int | None)
        assert {"k": 1} == assert_type(await cache.get_many(["k"]), dict[str, int])
    finally:
        await cache.close()
