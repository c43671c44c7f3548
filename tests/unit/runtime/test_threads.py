"""The library's blocking calls wait neither for the application's threads nor for another pool."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from cache.cluster import ClusterConfig, Node
from cache.runtime.threads import THREADS_MAX, in_thread
from cache.testing.sim.world import World, run_simulation

FORK_AND_EXIT = """
import asyncio, atexit, os, threading
from cache.runtime.threads import THREADS_MAX, in_thread
async def say(word): await asyncio.wait_for(in_thread(os.write, 1, word), 10)
async def fill(): return [in_thread(done.wait) for _ in range(THREADS_MAX)]
done = threading.Event()
asyncio.run(fill())
if not os.fork():
    asyncio.run(say(b"child "))
    os._exit(0)
os.wait()
done.set()
atexit.register(lambda: asyncio.run(say(b"exit")))
"""


@pytest.mark.sockets
async def test_a_full_default_executor_delays_nothing() -> None:
    loop, done = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, done.wait)
    config = ClusterConfig.local().with_changes(bind="localhost:0", resp_bind="localhost:0")
    try:
        async with asyncio.timeout(10), Node(config):
            assert await in_thread(abs, -1) == 1
    finally:
        done.set()
        await busy


async def test_another_full_pool_does_not_delay_disk_work() -> None:
    done = threading.Event()
    reports = [in_thread(done.wait, 10, pool="reports") for _ in range(THREADS_MAX)]
    await in_thread(done.set)
    assert all(await asyncio.gather(*reports))


async def test_an_idle_pool_keeps_no_thread() -> None:
    """The pool is the test's own. A store that another test has killed may still hold the default one."""
    thread = await in_thread(threading.current_thread, pool="idle")
    thread.join(10)
    assert not thread.is_alive()


def test_a_simulated_call_runs_without_being_awaited() -> None:
    async def call() -> None:
        assert in_thread(abs, -1).result() == 1

    async def scenario(world: World) -> None:
        await world.process("p").run(call())

    run_simulation(1, scenario)


@pytest.mark.slow
def test_calls_run_after_a_fork_and_at_exit() -> None:
    assert subprocess.check_output([sys.executable, "-c", FORK_AND_EXIT]) == b"child exit"


async def test_a_call_runs_once_if_no_thread_can_start() -> None:
    done, calls = threading.Event(), list[int]()

    def block() -> threading.Thread:
        done.wait(10)
        return threading.current_thread()

    busy = in_thread(block, pool="exhausted")
    with patch.object(threading.Thread, "start", side_effect=RuntimeError):
        await in_thread(calls.append, 1, pool="exhausted")
    done.set()
    (await busy).join(10)
    assert calls == [1]
