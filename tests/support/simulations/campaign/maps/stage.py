"""`Stage`: hosts in the simulator. Unlike in a `TestCluster`, a fault may strike a starting member."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from cache.cluster.config import ClusterConfig
from cache.cluster.ids import Address
from cache.cluster.node import Node
from cache.cluster.replication.shelf import Shelf
from cache.cluster.services import Services
from cache.errors import CacheError, UnavailableError
from cache.testing.sim.world import ProcessKilledError, SimProcess, World

PRIVATE, KEPT, SHARED = range(3)
"""The stores: in the member's memory, in a `data_dir`, or that of a host whose workers read it."""

DATA_DIR: Final = "/data"
RESTART_PAUSE: Final = 0.5


@dataclass(eq=False)
class Host:
    """One machine, and the member that runs on it."""

    index: int
    ip: str
    process: SimProcess | None = None
    services: Services | None = None
    node: Node | None = None
    """The member, once it has started."""
    shelf: Shelf | None = None
    """Its store, for as long as that exists."""
    ended_at: float = 0.0
    is_leaving: bool = False
    is_silent: bool = False
    """Whether it has no power, so that its port does not even refuse."""

    @property
    def address(self) -> Address:
        return Address(f"{self.ip}:7000")

    @property
    def is_paused(self) -> bool:
        return self.process is not None and self.process.loop.lane.paused


class Stage:
    """Starts and stops members. Each lists all hosts so far as its peers."""

    def __init__(self, world: World, store: int, settings: Mapping[str, Any]) -> None:
        self.world = world
        self.store = store
        self.hosts: list[Host] = []
        self.on_start: list[Callable[[Host, Services], None]] = []
        self.tasks = asyncio.TaskGroup()
        self._settings = settings
        self._start_count = 0

    @property
    def running(self) -> list[Host]:
        return [host for host in self.hosts if host.process is not None]

    def add_host(self) -> Host:
        self.hosts.append(Host(len(self.hosts), f"127.9.0.{len(self.hosts) + 1}"))
        return self.hosts[-1]

    def start(self, host: Host) -> None:
        """Start a member, and again if its start fails, as a supervisor does."""
        self._start_count += 1
        host.process = self.world.process(f"m{host.index}.{self._start_count}", host.ip)
        self.tasks.create_task(self._supervise(host, host.process))

    async def _supervise(self, host: Host, process: SimProcess) -> None:
        config = ClusterConfig.local(
            name=f"m{host.index}",
            bind=host.address,
            peers=tuple(one.address for one in self.hosts),
            data_dir=None if self.store == PRIVATE else DATA_DIR,
            **self._settings,
        )
        environment, kept = process.environment(), self.world.disk(host.ip, DATA_DIR).kept
        if self.store == SHARED and not kept:
            count, rng = config.partition_count, environment.seed("store")
            kept["shelf"] = Shelf(None, count, process.clock, rng, is_kept=True, has_workers=True)

        def on_built(services: Services) -> None:
            host.services, host.shelf = services, services.context.shelf
            for listener in self.on_start:
                listener(host, services)

        async def start() -> None:
            node = Node(config, environment=environment)
            node.with_services(on_built)
            await node.start()
            host.node = node

        try:
            await process.run(start())
        except ProcessKilledError:
            pass
        except UnavailableError:
            await asyncio.sleep(RESTART_PAUSE)
            if host.process is process:
                self.kill(host)
                self.start(host)

    def kill(self, host: Host, *, keeps_store: bool = True) -> None:
        """End a member at once."""
        if host.process is not None:
            host.process.kill()
        host.process = host.services = host.node = None
        host.is_leaving, host.ended_at = False, self.world.now
        if self.store == PRIVATE or not keeps_store:
            host.shelf = None
        disk = self.world.disk(host.ip, DATA_DIR)
        disk.crash(power_loss=not keeps_store)

    async def leave(self, host: Host, *, drains: bool) -> bool:
        """Drain or close a member. Return False if a kill has come first."""
        process, node, host.is_leaving = host.process, host.node, True
        assert process is not None
        assert node is not None
        with suppress(CacheError, ProcessKilledError):
            await process.run(node.drain() if drains else node.close())
        if is_own := host.process is process:
            self.kill(host, keeps_store=not drains)
        return is_own

    def is_settled(self) -> bool:
        """Return whether all running members serve by one table, with all replicas complete."""
        running = self.running
        if any(host.node is None for host in running):
            return False
        tables = [host.node.partition_table() for host in running if host.node]
        if any(one.id != tables[0].id or len(one.present) != len(running) for one in tables):
            return False
        return all(host.node.inspect("status")["settled"] for host in running if host.node)

    async def settle(self, seconds: float) -> None:
        """Wait for `is_settled`, or raise with each member's view."""
        began_at = self.world.now
        while not self.is_settled():
            waited = self.world.now - began_at
            assert waited < seconds, f"not settled after {seconds:g} s: {self._views()}"
            await asyncio.sleep(0.05 + waited / 8)

    def _views(self) -> list[object]:
        shown = ("table_version", "members", "migrating", "unsettled", "refusal")
        statuses = {host.index: host.node and host.node.inspect("status") for host in self.running}
        return [
            (index, one and {name: one[name] for name in shown}) for index, one in statuses.items()
        ]
