"""Scenarios in virtual time, with one worker in memory."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from cache.durable import App
from cache.durable.data.members import Remove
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
    await client.database.apply([Remove(client.name, app.config.crashes_max)], 1.0)
    app._worker._lose_all()
    await wait(0.0001)


async def deploy(old: App, new: App) -> None:
    """Replace the code of an app in memory."""
    await old.close()
    new._session.location = old._session.location
    await new.start()
