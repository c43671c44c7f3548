"""Full stops and restarts of simulated hosts that have a `member_quorum`.

Hosts stop and start in any order, and every worker calls the cache from its first instant to its last. The
scenario stays within the promises of `docs/dumps.md`:

* The stop takes less than `tombstone_lifetime`. Below the quorum, any time may pass between two starts.
* Once enough workers run to meet the quorum, the others start within `join_timeout`.
* A worker is killed during the stop only if each partition has another replica.
* A worker is killed during the start only before any worker serves, and within `tombstone_lifetime` of the
  first load. Later, the loaded dumps are outlived.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Final
from unittest.mock import patch

from cache.cluster import ClusterConfig, Node
from cache.cluster.dumps import file, writing
from cache.cluster.dumps.messages import Stage
from cache.cluster.opened import ClusterCache
from cache.errors import CacheError, NoQuorumError
from cache.testing.sim.world import ProcessKilledError, SimProcess, World
from tests.simulations.reloads import worker
from tests.simulations.reloads.simulated import KEYS, SPREADS, record

COUNTERS: Final = worker.COUNTERS[:4]
TIMEOUT: Final = 3.0
"""The `join_timeout` and the `leave_timeout`."""
OPERATION_TIMEOUT: Final = 1.0
TOMBSTONE_LIFETIME: Final = 30.0

GAPS: Final = (0.0, 0.05, 0.5, TIMEOUT, 2 * TIMEOUT + 1.0)
"""Seconds between two hosts. The last gap exceeds all timeouts of a start."""
LONG_GAP: Final = TOMBSTONE_LIFETIME + 5.0

AT_ONCE: Final = 0.05
"""Seconds within which a slow process rejects a call."""

Place = tuple[str, int]
"""The host and the port of a worker."""


def run(seed: int, folder: Path, outage_count: int) -> list[str]:
    """Fill the cache, and stop and restart all hosts `outage_count` times; return the broken promises."""
    world = World(seed)
    hosts = _Hosts(world, folder)
    with (
        patch("cache.cluster.dumps.folder.open_locked", hosts.tracked(file.open_locked)),
        patch.object(writing, "create", hosts.tracked(file.create)),
    ):
        try:
            record(world, hosts.run(outage_count), folder)
        finally:
            for one in itertools.chain(*hosts.files.values()):
                one.close()
    return worker.violations(folder / "journal", alarms=())


def _has_handed_over(node: Node) -> bool:
    """Return whether a node has left its entries to others. Its last table may still list it as a backup."""
    return node._services.replication.has_retired and node._services.dumps._stage is Stage.MIGRATING


@dataclass
class _Worker:
    """One process and its cache."""

    process: SimProcess
    shop: ClusterCache[Any]
    started_at: float
    calls: asyncio.Future[None] = field(init=False)

    @property
    def node(self) -> Node | None:
        """The node of the cache, also while it starts; None until it has its services."""
        node = None if self.shop._instance is None else self.shop._instance.starting
        return node if node is not None and node._built is not None else None

    @property
    def is_below_quorum(self) -> bool:
        return self.node is not None and not self.node._services.membership.standing().has_quorum

    @property
    def serves(self) -> bool:
        """Whether the worker has finished loading, and has its quorum."""
        if self.node is None or self.is_below_quorum:
            return False
        services = self.node._services
        return not services.replication.awaits_dumps and bool(services.replication.owned)


class _Hosts:
    """The workers of one run."""

    def __init__(self, world: World, folder: Path) -> None:
        self._world, self._folder, self._rng = world, folder, world.rng
        hosts = [f"127.0.1.{number + 1}" for number in range(self._rng.choice((2, 3, 3)))]
        ports = (7400, 7401)[: self._rng.choice((1, 2))]
        self._hosts = [[(host, port) for port in ports] for host in hosts]
        places = list(itertools.chain(*self._hosts))
        self._config = ClusterConfig.local(
            peers=tuple(f"{host}:{port}" for host, port in places),
            partition_count=8,
            replica_count=self._rng.choice((1, 2, 2)),
            member_quorum=self._rng.randint(len(places) // 2 + 1, len(places)),
            join_timeout=TIMEOUT,
            leave_timeout=TIMEOUT,
            operation_timeout=OPERATION_TIMEOUT,
            tombstone_lifetime=TOMBSTONE_LIFETIME,
        )
        self._numbers = itertools.count()
        self._running: dict[Place, _Worker] = {}
        self._is_filled = False
        self.files: dict[object, list[BinaryIO]] = {}
        """The dumps that each event loop has opened. The end of a simulated process closes no real file."""

    def tracked(self, opener: Callable[..., BinaryIO | None]) -> Callable[..., BinaryIO | None]:
        """Return a function that opens a dump like `opener`, and adds it to `files`."""

        def call(*args: object) -> BinaryIO | None:
            if (opened := opener(*args)) is not None:
                self.files.setdefault(asyncio.get_running_loop(), []).append(opened)
            return opened

        return call

    async def run(self, outage_count: int) -> None:
        config = self._config
        worker.journal.info(
            "HOSTS %d of %d workers, member_quorum=%d replica_count=%d",
            *(len(self._hosts), len(self._hosts[0]), config.member_quorum, config.replica_count),
        )
        for place in itertools.chain(*self._hosts):
            self._start(place)
        await asyncio.sleep(2.0)
        first = next(iter(self._running.values()))
        await first.process.run(worker.fill(first.shop, KEYS))
        self._is_filled = True
        for _ in range(outage_count):
            await self._check()
            worker.journal.info("OUTAGE")
            await self._stop_all()
            await asyncio.sleep(self._rng.choice((0.0, 1.0, LONG_GAP)))
            await self._start_all()
        await self._check()

    async def _check(self) -> None:
        """Wait until all workers serve and no partition moves, and then use every counter."""
        deadline = self._world.now + TOMBSTONE_LIFETIME
        while not self._is_settled():
            if self._world.now > deadline:
                worker.journal.info("WRONG the cluster does not settle")
                break
            await asyncio.sleep(0.2)
        one = self._rng.choice(list(self._running.values()))
        for counter in COUNTERS:
            await one.process.run(worker.use(one.shop, counter, KEYS))
        await asyncio.sleep(self._rng.choice((0.0, 1.5)))

    def _is_settled(self) -> bool:
        nodes = [one.node for one in self._running.values() if one.node and one.serves]
        tables = [node._services.partitions.table for node in nodes]
        return len(nodes) == len(self._running) and all(
            table.id == tables[0].id
            and len(table.addresses) == len(nodes)
            and all(len(row.replicas) == self._config.replica_count for row in table.rows)
            for table in tables
        )

    async def _stop_all(self) -> None:
        spread = self._rng.choice(SPREADS)
        victim = self._rng.choice(list(self._running)) if self._rng.random() < 0.4 else None
        async with asyncio.TaskGroup() as group:
            for index, host in enumerate(self._rng.sample(self._hosts, len(self._hosts))):
                await asyncio.sleep(self._rng.choice(GAPS) if index else 0.0)
                for place in host:
                    delay = self._rng.uniform(0, spread)
                    group.create_task(self._stop(place, delay, crashes=place == victim))

    async def _stop(self, place: Place, delay: float, *, crashes: bool = False) -> None:
        await asyncio.sleep(delay)
        one = self._running[place]
        worker.journal.info("STOPPING %s", one.process.name)
        closing = asyncio.ensure_future(one.process.run(one.shop.close()))
        if crashes:
            await asyncio.wait([closing], timeout=self._rng.uniform(0, self._rng.choice(SPREADS)))
            if not closing.done() and self._has_backups(one):
                worker.journal.info("KILLED %s", one.process.name)
                closing.cancel()
        await asyncio.wait([closing])
        self._end(place)

    def _has_backups(self, victim: _Worker) -> bool:
        """Return whether each partition has a replica on another running worker, in all their tables."""
        nodes = [one.node for one in self._running.values() if one.node and one is not victim]
        others = {node.id for node in nodes if not (node._drain_result or _has_handed_over(node))}
        rows = [row for node in nodes for row in node._services.partitions.table.rows]
        is_backed = all(not others.isdisjoint(row.replicas) for row in rows)
        return self._config.replica_count > 1 and bool(others) and is_backed

    async def _start_all(self) -> None:
        """Start all hosts. Before a worker serves, one may be killed or stopped, and start again later."""
        waiting = list(itertools.chain(*self._rng.sample(self._hosts, len(self._hosts))))
        faults = self._rng.choice((0, 1, 2, 3))
        while waiting:
            self._start(place := waiting.pop(0))
            spread = self._rng.choice(SPREADS)
            is_faulty = faults > 0 and self._rng.random() < 0.5
            if len(self._running) >= self._config.member_quorum:
                await asyncio.sleep(
                    0 if is_faulty else self._rng.uniform(0, spread) / len(self._hosts)
                )
            elif waiting[0][0] == place[0]:
                await asyncio.sleep(self._rng.uniform(0, spread))
            else:
                await asyncio.sleep(gap := self._rng.choice((*GAPS, LONG_GAP)))
                if gap == LONG_GAP and self._loaded_count():
                    faults, is_faulty = 0, False
            if is_faulty:
                faults -= 1
                waiting += await self._interrupt()
                if len(self._running) < self._config.member_quorum:
                    await asyncio.sleep(self._rng.choice(GAPS))

    async def _interrupt(self) -> list[Place]:
        """Kill or stop a worker, at best while it loads; return its place unless a worker serves."""
        if len(self._running) >= self._config.member_quorum:
            wanted = self._loaded_count() + self._rng.randint(1, 3)
            deadline = self._world.now + self._rng.choice((0.1, 0.5))
            while self._loaded_count() < wanted and self._world.now < deadline:  # noqa: ASYNC110
                await asyncio.sleep(0.002)
        if any(one.serves for one in self._running.values()):
            return []
        place = self._rng.choice(list(self._running))
        if len(self._running) < self._config.member_quorum and self._rng.random() < 0.4:
            await self._stop(place, 0.0)
        else:
            worker.journal.info("KILLED %s", self._running[place].process.name)
            self._end(place)
        return [place]

    def _loaded_count(self) -> int:
        return sum(1 for _ in self._folder.glob(f"*/*{file.READ}"))

    def _start(self, place: Place) -> None:
        host, port = place
        name = f"h{host[-1]}w{next(self._numbers)}"
        process = self._world.process(name, host)
        process.loop.lane.slowness = self._rng.choice((0.0, 0.0001, 0.001))
        config = self._config.with_changes(
            name=name, bind=f"{host}:{port}", host=host, dump_dir=str(self._folder / host)
        )
        worker.journal.info("STARTING %s", name)
        shop = ClusterCache[Any](config, "shop", environment=process.environment())
        one = self._running[place] = _Worker(process, shop, self._world.now)
        one.calls = asyncio.ensure_future(self._keep_calling(one))

    def _end(self, place: Place) -> None:
        one = self._running.pop(place)
        one.process.kill()
        for opened in self.files.pop(one.process.loop, ()):
            opened.close()

    async def _keep_calling(self, one: _Worker) -> None:
        with suppress(ProcessKilledError):
            await one.process.run(self._call(one))

    async def _call(self, one: _Worker) -> None:
        """Use the cache until the process ends. Below the quorum, wake as soon as it is met."""
        with suppress(CacheError):
            await one.shop.get(KEYS[0])
        while not one.shop._closed:
            if one.is_below_quorum:
                await self._expect_rejection(one)
                until = self._world.now + 1.0
                while one.is_below_quorum and self._world.now < until:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
                continue
            if self._is_filled:
                await worker.use(one.shop, self._rng.choice(COUNTERS), self._rng.sample(KEYS, 4))
            await asyncio.sleep(self._rng.uniform(0.02, 0.4))

    async def _expect_rejection(self, one: _Worker) -> None:
        """Make a call below the quorum. It may wait only for a cache that has just begun to start."""
        deadline = max(self._world.now, one.started_at + OPERATION_TIMEOUT) + AT_ONCE
        try:
            result: object = await one.shop.get(KEYS[0])
        except CacheError as error:
            result = error
        is_right = isinstance(result, NoQuorumError) and self._world.now <= deadline
        if not is_right and one.is_below_quorum and not one.shop._closed:
            late = self._world.now - deadline
            worker.journal.info("WRONG below the quorum: %r, %.2f s late", result, late)
