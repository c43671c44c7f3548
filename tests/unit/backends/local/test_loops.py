"""A local cache is right on a blocked event loop, on several loops, and without one."""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest

from cache import SyncCache
from cache.errors import CacheError, CodecError
from cache.local import LocalCache
from tests.unit.decorator.support import Source, turns


async def test_expiry_is_right_while_the_loop_is_blocked() -> None:
    now = [0.0]
    store = LocalCache(clock=Mock(monotonic=lambda: now[0]), ttl=1)
    await store.set_many({"a": 1, "b": 1})

    now[0] = 5.0
    assert (await store.get("a"), await store.get_entry("b")) == (None, None)
    await store.set("c", 1)
    await turns()
    assert await store.ttl("c") == 1


async def test_expired_values_are_freed_without_another_call() -> None:
    def value() -> object:
        made = {1}
        weakref.finalize(made, freed.release)
        return made

    freed, store, blocking = threading.Semaphore(0), LocalCache(), SyncCache.open("local://")
    await store.set("k", value(), ttl=0.001)
    blocking.set("k", value(), ttl=0.001)

    for _ in range(2):
        assert await asyncio.to_thread(freed.acquire, timeout=15)


async def test_an_iterator_is_rejected() -> None:
    with pytest.raises(CodecError, match="only once"):
        await LocalCache().get_or_set("k", lambda: iter("a"))


async def test_another_loop_shares_a_load_of_its_own_and_stores_nothing() -> None:
    store, slow, other = LocalCache(), Source(), Source()
    slow.open.clear()
    first = asyncio.ensure_future(store.get_or_set("k", lambda: slow.read("first")))
    await turns()

    async def elsewhere() -> object:
        return await asyncio.gather(*(store.get_or_set("k", other.read) for _ in range(2)))

    assert await asyncio.to_thread(asyncio.run, elsewhere()) == ["it#1"] * 2
    assert not await store.exists("k")
    slow.open.set()
    assert await first == await store.get("k") == "first#1"


@pytest.mark.parametrize("length", [1, 3])
async def test_a_load_that_waits_for_itself_through_other_loops_raises(length: int) -> None:
    store, loads = LocalCache(), []

    @store.cached(key="step:{number}")
    def step(number: int) -> int:
        loads.append(number)
        assert len(loads) <= length, "each new loop would load the key again"
        result: int = asyncio.run(step((number + 1) % length))
        return result

    with pytest.raises(CacheError, match="would wait for itself"):
        await step(0)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["s3fifo", "lru", "wtinylfu"])
def test_loops_in_several_threads_get_the_right_values(policy: Any) -> None:
    store, counter = LocalCache(max_entries=8, policy=policy, ttl=60), LocalCache()

    @store.cached(tags=["all"])
    async def double(number: int) -> int:
        return 2 * number

    async def work() -> None:
        for number in range(500):
            assert await double(number % 11) == 2 * (number % 11)
            if await counter.incr("n") % 50 == 0:
                await double.invalidate_all()

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda _: asyncio.run(work()), range(4)))
    finally:
        sys.setswitchinterval(interval)

    assert counter.get_nowait("n") == 2000
