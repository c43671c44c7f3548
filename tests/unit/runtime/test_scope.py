"""Structured concurrency: leaving a scope means that everything in it has stopped."""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
from contextlib import suppress

import pytest

from cache.runtime.scope import Scope
from cache.testing.sim.world import World


async def _for_ever(ended: list[str], name: str) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        ended.append(name)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="Python 3.11 has no eager tasks")
async def test_a_task_begins_after_its_spawn_on_a_loop_with_eager_tasks() -> None:
    """A store's query would otherwise end before it is recorded, and later reads would reuse its result."""
    asyncio.get_running_loop().set_task_factory(vars(asyncio)["eager_task_factory"])
    coroutine = asyncio.sleep(0)

    task = Scope("node").spawn(coroutine, name="query")

    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
    await task


async def test_close_ends_every_task() -> None:
    """After `close` nothing of the scope runs."""
    scope, ended = Scope("node"), list[str]()
    tasks = [scope.spawn(_for_ever(ended, name), name=name) for name in ("a", "b")]
    await asyncio.sleep(0)

    await scope.close()

    assert sorted(ended) == ["a", "b"]
    assert all(task.cancelled() for task in tasks)


async def test_close_waits_for_cleanup() -> None:
    """A task that needs some turns of the loop to clean up gets them."""
    scope, steps = Scope("node"), list[int]()

    async def cleans_up() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            for step in range(3):
                await asyncio.sleep(0)
                steps.append(step)

    scope.spawn(cleans_up(), name="cleaner")
    await asyncio.sleep(0)

    await scope.close()

    assert steps == [0, 1, 2]


def test_close_ends_a_task_that_swallows_a_cancellation() -> None:
    """On Python 3.11, dnspython swallows one that arrives together with a response."""
    scope, ended = Scope("node"), list[str]()

    async def polls() -> None:
        with suppress(asyncio.CancelledError):
            await _for_ever(ended, "query")
        await _for_ever(ended, "next query")

    async def scenario() -> None:
        scope.spawn(polls(), name="poller")
        await asyncio.sleep(0)
        await scope.close()
        assert ["query", "next query"] == ended

    World(0).run(scenario())


async def test_close_twice_is_harmless() -> None:
    """`close` is idempotent."""
    scope = Scope("node")

    await scope.close()
    await scope.close()


async def test_closed_scope_takes_no_task() -> None:
    """A late spawn raises, and its coroutine is closed rather than left un-awaited."""
    scope, ended = Scope("node"), list[str]()
    await scope.close()

    with pytest.raises(RuntimeError, match="node is closed"):
        scope.spawn(_for_ever(ended, "late"), name="late")
    scope.spawn_if_open(_for_ever(ended, "late"), name="late")

    assert 0 == scope.task_count


async def test_failure_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """An exception at a task's root is never lost."""
    scope = Scope("node")

    async def fails() -> None:
        raise KeyError("planted")

    with caplog.at_level(logging.ERROR):
        task = scope.spawn(fails(), name="prober")
        await asyncio.wait([task])

    assert "task.failed name=node.prober" in caplog.text
    assert "planted" in caplog.text
    await scope.close()


async def test_cancelled_task_is_not_a_failure(caplog: pytest.LogCaptureFixture) -> None:
    """Stopping is not failing."""
    scope, ended = Scope("node"), list[str]()
    task = scope.spawn(_for_ever(ended, "a"), name="a")
    await asyncio.sleep(0)

    task.cancel()
    await asyncio.wait([task])
    await scope.close()

    assert "task.failed" not in caplog.text


async def test_task_may_close_its_own_scope() -> None:
    """A node that one of its own tasks stops does not wait for that task."""
    scope, ended = Scope("node"), list[str]()
    scope.spawn(_for_ever(ended, "other"), name="other")

    async def stops() -> None:
        await asyncio.sleep(0)
        await scope.close()
        ended.append("stopper")

    await asyncio.wait([scope.spawn(stops(), name="stopper")])

    assert ended == ["other", "stopper"]


def test_without_an_event_loop_the_coroutine_is_closed() -> None:
    """The clean-up of an abandoned coroutine may want to run something; a warning would hit another test."""
    scope = Scope("test")

    async def work() -> None:
        """Never runs."""

    coroutine = work()
    with pytest.raises(RuntimeError, match="no running event loop"):
        scope.spawn(coroutine, name="work")

    assert "CORO_CLOSED" == inspect.getcoroutinestate(coroutine)
