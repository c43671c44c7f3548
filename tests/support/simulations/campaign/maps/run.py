"""One run of the campaign of maps: callers work under faults, the cluster settles, and the checks run.

A schedule's `config` has fields of `ClusterConfig`, and these:

| name | means |
| --- | --- |
| store | 0: in the member's memory; 1: it outlives the member; 2: workers read it, too |
| finding | 0: all hosts are in `peers`; 1: only the first is; 2: a discovery source lists them |
| together | 1: the faults begin with the start of all members, and not once they have formed a cluster |
| client | 1: a client calls, too |
| a name in `callers.WORKS` | 1: callers do that work |
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from cache.cluster.client.client import ClusterClient
from cache.cluster.config import StoreConfig
from cache.cluster.hosting.services import Services
from cache.features.breaker import PROBE_PAUSE
from cache.testing.history import Outcome
from cache.testing.sim.world import World
from cache.testing.store import RecordingStore
from tests.support.simulations.campaign.maps.callers import WORKS, Callers
from tests.support.simulations.campaign.maps.checkers import Excuses, check_calls
from tests.support.simulations.campaign.maps.nemesis import Nemesis
from tests.support.simulations.campaign.maps.stage import Host, Stage
from tests.support.simulations.campaign.maps.watch import Watch
from tests.support.simulations.campaign.result import Result

SETTLE_SECONDS: Final = 100.0
"""Seconds after the last fault within which the cluster is whole. It may first wait out two absences."""

FLUSH_SECONDS: Final = 8.0
"""Seconds within which a queued write is stored, even if a dead flusher holds it."""

OPERATION_TIMEOUT: Final = 2.0

START_GAP: Final = 0.5
"""Seconds between the first starts, so that member 0 is the oldest."""


class _Log(logging.Handler):
    """Takes an error for a violation."""

    def __init__(self, violations: list[str], say: Callable[[str], None]) -> None:
        super().__init__(logging.WARNING)
        self._violations, self._say = violations, say

    def emit(self, record: logging.LogRecord) -> None:
        self._say(f"log {record.getMessage()}")
        if record.levelno >= logging.ERROR:
            self._violations.append(f"an error was logged: {self.format(record)}")


def run_maps(result: Result) -> None:
    """Run the schedule of `result`, and fill that in."""
    world, logger = World(result.schedule.seed), logging.getLogger("cache")

    def say(text: str) -> None:
        result.story.append((world.now, text))

    log, propagates = _Log(result.violations, say), logger.propagate
    logger.addHandler(log)
    logger.propagate = False
    try:
        world.run(_run(world, result, say))
    finally:
        logger.removeHandler(log)
        logger.propagate = propagates
        result.trace = world.trace_hash()


async def _run(world: World, result: Result, say: Callable[[str], None]) -> None:
    schedule, database = result.schedule, RecordingStore(compares=True)
    settings: dict[str, Any] = {"operation_timeout": OPERATION_TIMEOUT, **schedule.config}
    works = [work for work in WORKS if settings.pop(work, 0)]
    store, has_client = settings.pop("store", 0), settings.pop("client", 0)
    if "behind" in works:
        settings["stores"] = {"behind": StoreConfig(store=database, read=False, write="behind")}
    finding, together = settings.pop("finding", 0), settings.pop("together", 0)
    stage = Stage(world, store, finding, settings)
    watch = Watch(stage, lets_all_serve=settings.get("member_quorum") == 1, say=say)
    callers, nemesis = (
        Callers(stage, watch, works, settings["partition_count"]),
        Nemesis(stage, watch),
    )
    try:
        async with stage.tasks:
            await _form(stage, schedule.size, together=bool(together))
            _call_through_members(stage, callers)
            if has_client:
                await _call_through_client(stage, callers, nemesis)
            await nemesis.run(schedule.faults)
            await stage.settle(SETTLE_SECONDS)
            await callers.stop()
            await stage.settle(SETTLE_SECONDS)
            await _read_all(stage, callers, works, result)
            if "behind" in works:
                await asyncio.sleep(FLUSH_SECONDS)
                callers.read_database(database)
    finally:
        result.violations += watch.violations
        result.story += [(one.started_at, str(one)) for one in callers.calls]
    latency = sum(fault.settings.get("latency", 0.0) for fault in schedule.faults)
    excuses = Excuses(list(watch.effective.values()), watch.kinds, watch.lets_sides_serve, latency)
    result.violations += check_calls(callers.calls, excuses) + _compare_replicas(stage)
    outcomes = Counter(f"calls {call.outcome.value}" for call in callers.calls)
    outcomes["direct reads"] = sum(str(call.client).startswith("store") for call in callers.calls)
    outcomes["reads of copies"] = sum(str(call.client).startswith("copy") for call in callers.calls)
    outcomes["splits healed"] = any(
        row.healing for one in excuses.tables for row in one.assignments
    )
    outcomes["members forgotten"] = stage.forgotten_count
    result.counts = outcomes + watch.counts
    result.faults, result.skipped = nemesis.done, nemesis.skipped


async def _form(stage: Stage, size: int, *, together: bool) -> None:
    for host in [stage.add_host() for _ in range(size)]:
        stage.start(host)
        await asyncio.sleep(0.0 if together else START_GAP)
    if not together:
        await stage.settle(SETTLE_SECONDS)


def _call_through_members(stage: Stage, callers: Callers) -> None:
    known: list[Host] = []

    def add(host: Host, _: Services | None = None) -> None:
        if host not in known:
            known.append(host)
            callers.call_through(f"m{host.index}", lambda: (host.process, host.node))

    for host in stage.hosts:
        add(host)
    loop = asyncio.get_running_loop()
    stage.on_start.append(lambda host, _: loop.call_soon(add, host) and None)


async def _call_through_client(stage: Stage, callers: Callers, nemesis: Nemesis) -> None:
    process, seeds = stage.world.process("client"), [host.address for host in stage.hosts]
    nemesis.outsiders.append(process.host)

    async def start() -> ClusterClient:
        client = ClusterClient(seeds, environment=process.environment(), operation_timeout=5.0)
        await client.start()
        return client

    client = await process.run(start())
    callers.call_through("client", lambda: (process, client))


async def _read_all(stage: Stage, callers: Callers, works: list[str], result: Result) -> None:
    host = stage.running[-1]
    assert host.process is not None
    assert host.node is not None
    for work in (one for one in works if one not in ("locks", "behind")):
        for key in callers.keys[work]:
            # A caller that knows of an outage is refused where it would have waited, for as long.
            deadline = stage.world.now + OPERATION_TIMEOUT
            while True:
                call = await host.process.run(callers.read("last", host.node, work, key))
                if call.outcome is Outcome.OK:
                    break
                await asyncio.sleep(PROBE_PAUSE)
                if stage.world.now >= deadline:
                    result.violations.append(f"after all faults: {call}")
                    break


def _compare_replicas(stage: Stage) -> list[str]:
    digests: dict[int, set[tuple[int, ...]]] = {}
    for node in filter(None, (host.node for host in stage.hosts)):
        for partition, digest in node.inspect("digests").items():
            digests.setdefault(partition, set()).add(tuple(digest))
    return [
        f"the replicas of partition {one} differ"
        for one, found in digests.items()
        if len(found) > 1
    ]
