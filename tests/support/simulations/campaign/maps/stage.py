"""`Stage`: hosts in the simulator. Unlike in a `TestCluster`, a fault may strike a starting member."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from cache.cluster.config import ClusterConfig
from cache.cluster.hosting.services import Services
from cache.cluster.ids import Address
from cache.cluster.membership.discovery.callback import PeersFunction
from cache.cluster.node import Node
from cache.cluster.replication.member_store import MemberStore
from cache.errors import CacheError, NoQuorumError, RejectedError, UnavailableError
from cache.testing.sim.world import ProcessKilledError, SimProcess, World

PRIVATE, KEPT, SHARED = range(3)
"""The stores: in the member's memory, in a `data_dir`, or that of a host whose workers read it."""

COMPLETE, SEED, SOURCE = range(3)
"""How members find each other: all hosts in `peers`, only the first in it, or a discovery source."""

LISTED_SECONDS: Final = 5.0
"""How long the source lists a member that has ended."""

FORGET_AFTER: Final = 60.0
"""Seconds without a quorum after which an operator steps in."""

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
    member_store: MemberStore | None = None
    """Its store, for as long as that exists."""
    ended_at: float = -math.inf
    is_leaving: bool = False
    is_silent: bool = False
    """Whether it has no power, so that its port does not even refuse."""
    is_retired: bool = False
    """Whether it has left for good."""
    is_blind: bool = False
    """Whether it cannot reach the discovery source."""
    peers: tuple[Address, ...] = ()
    """The addresses that an operator has given it in place of its seed."""

    @property
    def address(self) -> Address:
        return Address(f"{self.ip}:7000")

    @property
    def is_paused(self) -> bool:
        return self.process is not None and self.process.loop.lane.paused


class Stage:
    """Starts and stops members."""

    def __init__(self, world: World, store: int, finding: int, settings: Mapping[str, Any]) -> None:
        self.world = world
        self.store = store
        self.finding = finding
        self.omits_retired = False
        """Whether complete `peers` have been edited to lack the hosts that have left."""
        self.forgotten_count = 0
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
        host.is_retired = False
        host.process = self.world.process(f"m{host.index}.{self._start_count}", host.ip)
        self.tasks.create_task(self._supervise(host, host.process))

    async def _supervise(self, host: Host, process: SimProcess) -> None:
        config = ClusterConfig.local(
            name=f"m{host.index}",
            bind=host.address,
            data_dir=None if self.store == PRIVATE else DATA_DIR,
            **self._way_to_others(host),
            **self._settings,
        )
        environment, kept = process.environment(), self.world.disk(host.ip, DATA_DIR).kept
        if self.store == SHARED and not kept:
            count, rng = config.partition_count, environment.seed("store")
            kept["member_store"] = MemberStore(
                None, count, process.clock, rng, is_kept=True, has_workers=True
            )

        def on_built(services: Services) -> None:
            host.services, host.member_store = services, services.context.member_store
            for listener in self.on_start:
                listener(host, services)

        async def start() -> None:
            node = Node(config, environment=environment)
            node._part.with_services(on_built)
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

    def _way_to_others(self, host: Host) -> dict[str, Any]:
        if self.finding == SOURCE:
            return {"discovery": PeersFunction(partial(self._listed, host))}
        if self.finding == SEED:
            return {"peers": host.peers or (self.hosts[0].address,)}
        listed = (one for one in self.hosts if not (one.is_retired and self.omits_retired))
        return {"peers": tuple(one.address for one in listed)}

    async def _listed(self, asking: Host) -> list[Address]:
        if asking.is_blind:
            raise OSError("the source is out of reach")
        since = self.world.now - LISTED_SECONDS
        listed = (one for one in self.hosts if one.process or one.ended_at > since)
        return [one.address for one in listed if not one.is_blind]

    async def forget_lost(self) -> None:
        """Forget the hosts that have left for good, if the others go on waiting for them."""
        began_at = self.world.now
        lost = [host for host in self.hosts if host.process is None]
        while lost and not self.is_settled() and self.world.now - began_at < FORGET_AFTER:  # noqa: ASYNC110
            await asyncio.sleep(1.0)
        if self.finding == SOURCE or self.is_settled():
            return  # A source needs no operator.
        for host, gone in itertools.product(self.running, lost):
            assert host.process is not None
            if host.node is not None and gone.address in (
                host.node.inspect("status")["refusal"] or ""
            ):
                try:
                    await host.process.run(host.node.forget(gone.address))
                    self.forgotten_count += 1
                except RejectedError as error:
                    if "address of a running member" not in str(error):
                        raise
                    self._give_running_peers(host)
        for host in self.running:  # With `member_quorum=1`, it serves alone instead of refusing.
            seeds = host.peers or (self.hosts[0].address,)
            is_orphan = self.finding == SEED and {one.address for one in lost}.issuperset(seeds)
            if is_orphan and host.node and host.node.inspect("status")["table_version"] == 1:
                self._give_running_peers(host)

    def _give_running_peers(self, host: Host) -> None:
        host.peers = tuple(one.address for one in self.running)
        self.kill(host)
        self.start(host)

    def kill(self, host: Host, *, keeps_store: bool = True) -> None:
        """End a member at once."""
        if host.process is not None:
            host.process.kill()
        host.process = host.services = host.node = None
        host.is_leaving, host.ended_at = False, self.world.now
        if self.store == PRIVATE or not keeps_store:
            host.member_store = None
        disk = self.world.disk(host.ip, DATA_DIR)
        disk.crash(power_loss=not keeps_store)

    async def leave(self, host: Host, *, drains: bool) -> bool:
        """Drain or close a member. Return False if a kill has come first, or the drain is refused."""
        process, node, host.is_leaving = host.process, host.node, True
        assert process is not None
        assert node is not None
        with suppress(CacheError, ProcessKilledError):
            try:
                await process.run(node.drain() if drains else node.close())
            except NoQuorumError:
                host.is_leaving = False
                return False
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
