"""Runs schedules, each in a fork of one simulated cluster, and judges the history of every pair."""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
from collections import deque
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial
from typing import BinaryIO, Final, NamedTuple, NoReturn

from cache import forks
from cache.cluster import StoreConfig
from cache.testing import TestCluster, run_cluster
from cache.testing.sim.loop import SimLoop
from tests.simulations.small_worlds.operations import register
from tests.simulations.small_worlds.scene import Scene, Verdict
from tests.simulations.small_worlds.schedules import FAULT_AT_MS, SETTINGS, Schedule
from tests.simulations.small_worlds.stage import set_up
from tests.simulations.small_worlds.store import STORE_TIMEOUT

PARTITIONS: Final = 16

STORE_DELAY: Final = 0.05
"""Seconds for which write-behind maps gather writes."""

Finish = Callable[[], Awaitable[Verdict]]


def explore(schedules: Sequence[Schedule], tell: Callable[[Verdict], None], *, jobs: int) -> None:
    """Run schedules, `jobs` at once, and report their verdicts."""
    by_prefix: dict[tuple[str, bool, float], list[Schedule]] = {}
    for one in schedules:
        by_prefix.setdefault((one.setting, one.is_present, one.second_at_ms), []).append(one)
    explained: set[bytes] = set()

    def learn(verdict: Verdict) -> None:
        explained.update(verdict.shapes)
        tell(verdict)

    for group in by_prefix.values():
        _explore_faults(group, learn, explained, jobs=jobs)
        gc.unfreeze()  # Otherwise every later fork would inherit the garbage of this cluster.


def _explore_faults(
    schedules: Sequence[Schedule],
    tell: Callable[[Verdict], None],
    explained: Container[bytes],
    *,
    jobs: int,
) -> None:
    """Run the calls once without a fault, and fork this process at the instant of each schedule's fault.

    The schedules differ only in their fault and its instant. Each fork inherits the shapes in `explained`.
    """
    common = schedules[0]
    setting = SETTINGS[common.setting]
    stores = setting.stores()
    delay = STORE_DELAY if setting.write == "behind" else 1.0  # Other queues stay empty.

    async def scenario(cluster: TestCluster) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimLoop), "small worlds are simulated"
        loop.kernel.is_traced = False  # Nobody reads the hash.
        stage = await set_up(cluster, callers=setting.callers, is_group=setting.is_consistent)
        scene = Scene(setting, stage, stores)
        starts_at = cluster.now() + 1.0
        if common.is_present:
            await scene.fill(starts_at)
        await cluster.sleep(starts_at - cluster.now() if setting.troubles else 0.2)
        # Members normally close in a forked child. These continue, because the child has the whole world.
        forks._watched().clear()
        gc.collect()
        gc.freeze()
        under_way: deque[_Child] = deque()
        began_at, calls = cluster.now(), scene.begin(common)
        # The run stops at unused instants too, so that a schedule takes the same steps when it is replayed.
        for instant in sorted({*FAULT_AT_MS, *(one.fault_at_ms for one in schedules)}):
            if instant > max(one.fault_at_ms for one in schedules):
                break
            await cluster.sleep(began_at + instant / 1000 - cluster.now())
            for schedule in (one for one in schedules if one.fault_at_ms == instant):
                if len(under_way) == jobs:
                    tell(_verdict(under_way.popleft()))
                finish = partial(scene.finish, schedule, calls, explained)
                under_way.append(await _fork(schedule, finish))
        for child in under_way:
            tell(_verdict(child))
        calls.cancel()
        cluster.set_cuts([])

    run_cluster(
        scenario,
        size=setting.size,
        seed=1,
        partition_count=PARTITIONS,
        setup=f"{register.__module__}:{register.__name__}",
        stores={
            name: StoreConfig(store=store, write=setting.write, delay=delay, timeout=STORE_TIMEOUT)
            for name, store in stores.items()
        },
        **setting.config,
    )


class _Child(NamedTuple):
    schedule: Schedule
    process: int
    answer: BinaryIO


async def _fork(schedule: Schedule, finish: Finish) -> _Child:
    """Start a child that finishes the schedule. The parent's simulated time does not advance."""
    loop = asyncio.get_running_loop()
    reader, writer = os.pipe()
    process = os.fork()
    if process == 0:
        asyncio._set_running_loop(loop)  # asyncio resets the running loop in a child.
        await _be_a_child(schedule, finish, os.fdopen(writer, "wb"))
    os.close(writer)
    return _Child(schedule, process, os.fdopen(reader, "rb"))


async def _be_a_child(schedule: Schedule, finish: Finish, answer: BinaryIO) -> NoReturn:
    gc.disable()
    try:
        verdict = await finish()
    except BaseException as error:  # noqa: BLE001  (the parent reports any error)
        verdict = Verdict(schedule, error=f"{type(error).__name__}: {error}")
    with answer:
        pickle.dump(verdict, answer)
    os._exit(0)


def _verdict(child: _Child) -> Verdict:
    """Wait for the end of a child."""
    with child.answer:
        answer = child.answer.read()
    os.waitpid(child.process, 0)
    if not answer:
        return Verdict(child.schedule, error="the process of this schedule died")
    verdict: Verdict = pickle.loads(answer)
    return verdict
