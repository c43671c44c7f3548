"""Scenarios in virtual time: one worker in memory, several that share a real folder, or a cluster."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Generic, Protocol, TypeVar
from unittest import mock

from cache.cluster import ClusterConfig, Node
from cache.cluster.ids import Address
from cache.durable import App
from cache.durable.host import files, journal
from cache.durable.host import store as host_store
from cache.durable.host.store import HostStore
from cache.durable.locations import InMemory, OnCluster, OnHost, location_of
from cache.durable.store import SHARD_COUNT
from cache.testing import WorkSimulator
from cache.testing.sim.loop import SimLoop
from cache.testing.sim.world import SimProcess, World
from tests.integration.consensus.workers import SimHosts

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
    assert isinstance(app._location, InMemory)
    app._location.store.renew()
    await wait(0.0001)


async def deploy(old: App, new: App) -> None:
    """Replace the code of an app in memory."""
    await old.close()
    new._location = old._location
    await new.start()


class HasApp(Protocol):
    app: App


C = TypeVar("C", bound=HasApp)


class Worker(Generic[C]):
    """A simulated process with its own copy of the application's code."""

    def __init__(self, process: SimProcess, code: C, node: Node | None = None) -> None:
        self.process, self.code, self.node = process, code, node

    async def start(self, *, worker: bool = True) -> None:
        if self.node is not None:
            await self.run(self.node.start())
        await self.run(self.code.app.start(worker=worker))

    def owned(self) -> Mapping[int, int]:
        member = self.code.app._caller.member
        return {} if member is None else member.store.owned()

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
        app = self.code.app
        if isinstance(app._location, OnHost) and app._caller.member is not None:
            self.store._forked()

    async def close(self) -> None:
        await self.run(self.code.app.close())
        if self.node is not None:
            await self.run(self.node.close())
        self.kill()


class Host(Generic[C]):
    """Workers with the real journal and RPC. Only time, sockets and threads are simulated."""

    def __init__(self, world: World, folder: Path, load: Callable[[], C]) -> None:
        self.world, self.folder, self.load = world, folder, load
        self.workers: list[Worker[C]] = []

    def create(self) -> Worker[C]:
        process, code = self.world.process(f"w{len(self.workers)}"), self.load()
        code.app._location = OnHost(self.folder, process.environment)
        self.workers.append(Worker(process, code))
        return self.workers[-1]

    async def start(self, *, worker: bool = True) -> Worker[C]:
        one = self.create()
        await one.start(worker=worker)
        return one

    def owner(self, shard: int) -> Worker[C]:
        """Return the worker to which the journal grants a shard."""
        member = journal.load(self.folder, ())[0][shard].member
        running = (one for one in self.workers if one.code.app._caller.member is not None)
        return next(one for one in running if one.store._member == member)


class Cluster(Generic[C]):
    """Workers on separate hosts, each with a node and a simulated disk."""

    def __init__(self, world: World, load: Callable[[], C], size: int, **settings: Any) -> None:
        self.world, self.load, self.settings = world, load, settings
        self.hosts = [f"127.9.0.{number + 1}" for number in range(size)]
        self.workers: list[Worker[C]] = []

    @property
    def running(self) -> list[Worker[C]]:
        return [one for one in self.workers if not one.process.loop.lane.dead]

    def create(self) -> Worker[C]:
        """Return a worker on the first host that has none."""
        host = min(set(self.hosts) - {one.process.host for one in self.running})
        self.world.disk(host, "/data").crash(power_loss=True)
        process, code = self.world.process(f"w{len(self.workers)}", host), self.load()
        peers = tuple(Address(f"{one}:7400") for one in self.hosts)
        config = ClusterConfig.local(
            bind=f"{host}:7400", peers=peers, data_dir="/data", partition_count=8, **self.settings
        )
        node = Node(config, environment=process.environment())
        code.app._location = location_of(node)
        self.workers.append(Worker(process, code, node))
        return self.workers[-1]

    async def start(self, *, worker: bool = True) -> Worker[C]:
        one = self.create()
        await one.start(worker=worker)
        return one

    async def start_all(self) -> list[Worker[C]]:
        """Start a worker on each free host, and wait until all have their share."""
        for _ in range(len(self.hosts) - len(self.running)):
            await self.start()
        await self.until(self.is_settled)
        return self.running

    def is_settled(self) -> bool:
        """Return whether each shard is served once, every worker has some, and no idle one has to move."""
        served: list[int] = []
        for worker in self.running:
            member = worker.code.app._caller.member
            if member is None or not member._owners:
                return False
            unwanted = (member._owners.get(shard) for shard in member.store.unwanted())
            if any(owner is None or owner.shard.is_idle for owner in unwanted):
                return False
            served += member._owners
        return list(range(SHARD_COUNT)) == sorted(served)

    async def until(self, condition: Callable[[], object], limit: float = 60.0) -> float:
        """Wait for a condition; return the seconds that it took."""
        began_at = self.world.now
        while not condition():
            assert self.world.now < began_at + limit, "the condition did not come true"
            await wait(0.02)
        return self.world.now - began_at

    def owner(self, shard: int) -> Worker[C]:
        """Return the worker that has the latest token of a shard."""
        return max(self.running, key=lambda one: one.owned().get(shard, 0))

    def isolate(self, worker: Worker[C]) -> None:
        host = worker.process.host
        self.world.network.partition([[host], [one for one in self.hosts if one != host]])


class Hosts(Cluster[C]):
    """Hosts with two workers each, which reach Raft and each other through the members."""

    def __init__(self, world: World, load: Callable[[], C], size: int, **settings: Any) -> None:
        super().__init__(world, load, size, **settings)
        self.members = SimHosts(world, size, **settings)

    def create(self) -> Worker[C]:
        """Return a worker on the host that has the fewest."""
        taken = [one.process.host for one in self.running]
        process = self.members.process(min(self.hosts, key=taken.count))
        self.workers.append(_Relayed(process, self.load(), self.members))
        return self.workers[-1]

    async def start_all(self) -> list[Worker[C]]:
        missing = [host for host in self.hosts if host not in self.members.members]
        await asyncio.gather(*map(self.members.start_member, missing))
        for _ in range(2 * len(self.hosts) - len(self.running)):
            await self.start()
        await self.until(self.is_settled)
        return self.running


class _Relayed(Worker[C]):
    def __init__(self, process: SimProcess, code: C, members: SimHosts) -> None:
        super().__init__(process, code)
        self._members = members

    async def start(self, *, worker: bool = True) -> None:
        client = await self._members.add_worker(self.process.host, self.process)
        self.code.app._location = OnCluster(client, "app")
        await super().start(worker=worker)


def simulate_cluster(
    load: Callable[[], C],
    scenario: Callable[[Cluster[C]], Coroutine[Any, Any, T]],
    *,
    size: int = 3,
    seed: int = 0,
    kind: type[Cluster[C]] = Cluster,
    **settings: Any,
) -> T:
    world = World(seed)
    return world.run(scenario(kind(world, load, size, **settings)), limit=100_000)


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
        mock.patch.object(host_store, "file_system", return_value=""),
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
