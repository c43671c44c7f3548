"""Scenarios in virtual time: one worker in memory, or several that share a real folder."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Generic, Protocol, TypeVar
from unittest import mock

from cache.durable import App
from cache.durable.host import files, journal
from cache.durable.host import store as host_store
from cache.durable.host.store import HostStore
from cache.durable.places import InMemory, OnHost
from cache.testing import WorkSimulator
from cache.testing.sim.loop import SimLoop
from cache.testing.sim.world import SimProcess, World

T = TypeVar("T")

simulate = WorkSimulator().run
simulate_crashes = WorkSimulator().run_with_crashes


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
    assert isinstance(app._place, InMemory)
    app._place.store.renew()
    await wait(0.0001)


async def deploy(old: App, new: App) -> None:
    """Replace the code of an app in memory."""
    await old.close()
    new._place = old._place
    await new.start()


class HasApp(Protocol):
    app: App


C = TypeVar("C", bound=HasApp)


class Worker(Generic[C]):
    """A simulated process with its own copy of the application's code."""

    def __init__(self, process: SimProcess, code: C) -> None:
        self.process, self.code = process, code

    def run(self, coroutine: Coroutine[Any, Any, T]) -> Awaitable[T]:
        return self.process.run(coroutine)

    @property
    def store(self) -> HostStore:
        member = self.code.app._caller.member
        assert member is not None
        assert isinstance(member.store, HostStore)
        return member.store

    def kill(self) -> None:
        """End the process. The system would close its files."""
        self.process.kill()
        if self.code.app._caller.member is not None:
            self.store._forked()

    async def close(self) -> None:
        await self.run(self.code.app.close())
        self.kill()


class Host(Generic[C]):
    """Workers with the real journal and RPC. Only time, sockets and threads are simulated."""

    def __init__(self, world: World, folder: Path, load: Callable[[], C]) -> None:
        self.world, self.folder, self.load = world, folder, load
        self.workers: list[Worker[C]] = []

    def create(self) -> Worker[C]:
        process, code = self.world.process(f"w{len(self.workers)}"), self.load()
        code.app._place = OnHost(self.folder, process.environment)
        self.workers.append(Worker(process, code))
        return self.workers[-1]

    async def start(self, *, worker: bool = True) -> Worker[C]:
        one = self.create()
        await one.run(one.code.app.start(worker=worker))
        return one

    def owner(self, shard: int) -> Worker[C]:
        """Return the worker to which the journal grants a shard."""
        member = journal.load(self.folder, ())[0][shard].member
        running = (one for one in self.workers if one.code.app._caller.member is not None)
        return next(one for one in running if one.store._member == member)


@contextmanager
def _simulated_disk(world: World, log_bytes: int) -> Iterator[None]:
    """Give each call of the disk a duration, so that faults land before and after it. Skip the flushes."""
    rng = world.kernel.random("disk")

    async def in_thread(work: Callable[..., T], *arguments: object) -> T:
        await wait(rng.uniform(0.0001, 0.002))
        result = work(*arguments)
        await wait(rng.uniform(0.0001, 0.002))
        return result

    with (
        mock.patch.object(host_store, "in_thread", in_thread),
        mock.patch.object(host_store, "MOUNTS", Path("/none")),
        mock.patch.object(journal, "LOG_BYTES", log_bytes),
        mock.patch.object(files, "sync_data", int),
        mock.patch.object(os, "fsync", int),
    ):
        yield


def simulate_host(
    folder: Path,
    load: Callable[[], C],
    scenario: Callable[[Host[C]], Coroutine[Any, Any, T]],
    *,
    seed: int = 0,
    log_bytes: int = 20_000,
) -> T:
    world = World(seed)
    host = Host(world, folder / "work", load)
    with _simulated_disk(world, log_bytes):
        try:
            return world.run(scenario(host), limit=100_000)
        finally:
            for worker in host.workers:
                if worker.code.app._caller.member is not None:
                    worker.store._forked()
