"""Reloads of several hosts in the simulator, where a seed also fixes the timing.

Every worker has a fixed port, and the workers of a host share a real folder for their dumps.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from cache.cluster import ClusterConfig, LimitsConfig, MapPolicy, Node
from cache.errors import ClosedError
from cache.testing.sim.world import SimProcess, World
from tests.simulations.reloads import worker

KEYS: Final = worker.KEYS[:20]

SPREADS: Final = (0.0, 0.01, 0.03, 0.1, 0.3, 1.0)
"""Seconds within which all workers get their signal, or within which a stopped worker is replaced."""

SETTLING_SECONDS: Final = 3.0
"""Time for the replicas to become complete after the last reload."""

SLOWNESS: Final = (0.0, 0.0001, 0.001)
"""Seconds that each callback of a worker takes."""

UNUSUAL: Final[Mapping[str, Sequence[object]]] = {
    "partition_count": (1, 2, 31),
    "limits": (
        LimitsConfig(batch_keys_max=32, in_flight_max=4),
        LimitsConfig(pending_writes_max=2),
        LimitsConfig(memory_bytes_max=1_000_000),
    ),
    "maps": ({"shop": MapPolicy(max_entries=1000)}, {"shop": MapPolicy(ttl=3600, max_idle=3600)}),
    "chunk_bytes": (1024,),
    "migration_parallelism": (1,),
    "anti_entropy_interval": (0.1,),
}
"""Settings that must not change what a reload keeps."""


def run(seed: int, folder: Path, reload_count: int, *, is_unusual: bool = False) -> list[str]:
    """Fill the cache and reload its workers `reload_count` times; return the broken promises.

    With `is_unusual`, the seed also draws quorums and some of `UNUSUAL`.
    """
    world = World(seed)
    deployment = _Deployment(world, folder, is_unusual=is_unusual)
    record(world, deployment.run(reload_count), folder)
    expected = ("dumps.incomplete",) if deployment.has_late_host else ()
    return worker.violations(
        folder / "journal", [one for one in worker.ALARMS if one not in expected]
    )


def record(world: World, scenario: Coroutine[None, None, None], folder: Path) -> None:
    """Run a scenario, and write the log of all processes to the journal in `folder`."""
    root = logging.getLogger()
    handler, level = logging.FileHandler(folder / "journal"), root.level

    def format_line(record: logging.LogRecord) -> str:
        process = getattr(asyncio._get_running_loop(), "lane", None)
        return f"{world.now:.4f} {process and process.name} {record.getMessage()}"

    root.addHandler(handler)
    root.setLevel(logging.INFO)
    try:
        with patch.object(handler, "format", format_line):
            world.run(scenario)
    finally:
        root.setLevel(level)
        root.removeHandler(handler)
        handler.close()


class _Deployment:
    """The workers of one run, by host and port."""

    def __init__(self, world: World, folder: Path, *, is_unusual: bool) -> None:
        self._world, self._folder, self._rng = world, folder, world.rng
        hosts = [f"127.0.1.{number + 1}" for number in range(self._rng.choice((2, 3)))]
        self._places = list(itertools.product(hosts, (7400, 7401)[: self._rng.choice((1, 2))]))
        self._config = ClusterConfig.local(
            peers=tuple(f"{host}:{port}" for host, port in self._places),
            partition_count=8,
            replica_count=self._rng.choice((1, 2, 2)),
        )
        if is_unusual:
            self._config = self._config.with_changes(**self._draw_settings())
        self.has_late_host = False
        """Whether the leave of a slowest worker outlasted `join_timeout`, for which the others wait.

        The retries of its own calls can take all its time. The others then warn, but must lose nothing.
        """
        self._numbers = itertools.count()
        self._running: dict[tuple[str, int], tuple[SimProcess, Node]] = {}

    def _draw_settings(self) -> dict[str, Any]:  # Any: fields of ClusterConfig
        rng = self._rng
        count = rng.randint(1, min(4, len(self._places)))
        return {
            **{name: rng.choice(values) for name, values in UNUSUAL.items() if rng.random() < 0.4},
            "replica_count": count,
            "write_quorum": rng.choice((None, rng.randint(1, count), count)),
            "read_quorum": rng.choice((1, rng.randint(1, count))),
        }

    async def run(self, reload_count: int) -> None:
        worker.journal.info("SETTINGS %d workers, %s", len(self._places), self._config)
        await asyncio.gather(*itertools.starmap(self._start, self._places))
        await asyncio.sleep(1.0)
        process, node = self._running[self._places[0]]

        async def fill() -> None:
            await worker.fill(node.map("shop"), KEYS)

        await process.run(fill())
        for _ in range(reload_count):
            worker.journal.info("RELOAD")
            signals, pauses = self._rng.choices(SPREADS, k=2)
            count = self._rng.choice((1, 1, 2))  # A second reload overtakes the first.
            await asyncio.gather(
                *(self._replace(place, signals, pauses, count) for place in self._places)
            )
            await asyncio.sleep(self._rng.choice((0.0, 0.2, 1.5)))
        process, node = self._running[self._places[0]]
        await process.run(self._read_all(node))
        for _, node in self._running.values():
            node._services.dumps.folder.unlock()  # The end of a simulated process closes no real file.

    async def _replace(
        self, place: tuple[str, int], signals: float, pauses: float, count: int
    ) -> None:
        for _ in range(count):
            await asyncio.sleep(self._rng.uniform(0, signals))
            process, node = self._running[place]
            stopped_at = self._world.now
            await process.run(self._stop(node))
            if self._world.now - stopped_at > self._config.join_timeout:
                self.has_late_host |= process.loop.lane.slowness == max(SLOWNESS)
            process.kill()
            await asyncio.sleep(self._rng.uniform(0, pauses))
            await self._start(*place)
            process, node = self._running[place]
            await process.run(self._use(node))

    async def _start(self, host: str, port: int) -> None:
        name = f"h{host[-1]}w{next(self._numbers)}"
        process = self._world.process(name, host)
        process.loop.lane.slowness = self._rng.choice(SLOWNESS)
        config = self._config.with_changes(
            name=name, bind=f"{host}:{port}", host=host, dump_dir=str(self._folder / host)
        )

        async def start() -> Node:
            worker.journal.info("STARTING")
            node = Node(config, environment=process.environment())
            await node.start()
            return node

        self._running[host, port] = process, await process.run(start())

    async def _use(self, node: Node) -> None:
        with suppress(ClosedError):
            await worker.use(node.map("shop"), self._rng.choice(worker.COUNTERS[:3]), KEYS)

    async def _read_all(self, node: Node) -> None:
        """Require all keys at the end, because the calls during a reload may lack a quorum."""
        await asyncio.sleep(SETTLING_SECONDS)
        if missing := set(KEYS) - set(await node.map("shop").get_many(KEYS)):
            worker.journal.info("WRONG %s", sorted(missing))

    async def _stop(self, node: Node) -> None:
        """Leave with calls under way."""
        worker.journal.info("STOPPING")
        async with asyncio.TaskGroup() as group:
            closing = group.create_task(node.close())
            while not closing.done():
                group.create_task(self._use(node))
                await asyncio.wait([closing], timeout=0.04)
