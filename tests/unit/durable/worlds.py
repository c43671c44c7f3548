"""Scenarios in virtual time, with one worker in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TypeVar
from unittest import mock

from cache.database.jobs.members import RemoveWorker
from cache.durable import App, TaskFailedError
from cache.testing import WorkSimulator
from cache.testing.sim.loop import SimLoop

T = TypeVar("T")


def simulate(app: App, scenario: Callable[[], Awaitable[T]]) -> T:
    return WorkSimulator().run(app, scenario, schedules=True)


def simulate_crashes(app: App, scenario: Callable[[], Awaitable[T]]) -> list[T]:
    return WorkSimulator().run_with_crashes(app, scenario, schedules=True)


async def wait(seconds: float) -> None:
    """Let virtual time pass. It fails on a real event loop."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimLoop), "this would really sleep"
    done = asyncio.Event()
    timer = loop.call_later(seconds, done.set)
    try:
        await done.wait()
    finally:
        timer.cancel()


def elapsed() -> float:
    """Return the virtual seconds since this process started, to the millisecond."""
    seconds: float = asyncio.get_running_loop().elapsed()  # type: ignore[attr-defined]  # A `SimLoop`
    return round(seconds, 3)


async def crash(app: App) -> None:
    """Make the worker of an app in memory lose all but its records."""
    client = app._session.client
    await client.database.apply([RemoveWorker(client.name, app.config.crashes_max)], 1.0)
    app._worker._lose_all()
    await wait(0.0001)


def edited(app: App, edit: object) -> App:
    """Return an app whose code counts as one of its own, although only a flag of the test differs."""
    app.task(lambda: None, name=f"edit {edit}")
    return app


async def deploy(old: App, new: App) -> None:
    """Replace the code of an app in memory."""
    await old.close()
    new._session.location = old._session.location
    await new.start()


@contextmanager
def outage(app: App, seconds: float, error: Exception | None = None) -> Iterator[None]:
    """Let the database of an app raise `error`, or else hang, for this long or until the block ends."""
    database, ends_at = app._session.client.database, elapsed() + seconds
    apply = database.apply

    async def apply_later(operations, timeout):
        if (left := ends_at - elapsed()) > 0:
            if error is not None:
                raise error
            await wait(left)
        return await apply(operations, timeout)

    with mock.patch.object(database, "apply", apply_later):
        yield


@asynccontextmanager
async def busy_thread(app: App) -> AsyncIterator[None]:
    """Occupy one thread of a worker. A simulated one takes no time."""
    threads = app._worker.runner.threads
    await threads.reserve()
    try:
        yield
    finally:
        threads.release()


async def retried(run, times=1):
    """Return the result of a run, which an operator retries after each of at most `times` failures."""
    for _ in range(times):
        with suppress(TaskFailedError):
            return await run.result()
        assert await run.retry()
    return await run.result()
