"""Runs schedules, each in a fork of one simulated cluster, and judges the history of every pair."""

from __future__ import annotations

import asyncio
import gc
import itertools
import os
import pickle
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import BinaryIO, Final, NamedTuple, NoReturn

from cache import forks
from cache.cluster import StoreConfig
from cache.testing import TestCluster, run_cluster
from tests.simulations.small_worlds.operations import register
from tests.simulations.small_worlds.scene import Scene, Verdict
from tests.simulations.small_worlds.schedules import SETTINGS, Schedule, Setting
from tests.simulations.small_worlds.stage import set_up
from tests.simulations.small_worlds.store import STORE_TIMEOUT

PARTITIONS: Final = 16

STORE_DELAY: Final = 0.05
"""Seconds for which write-behind maps gather writes."""


def explore(schedules: Sequence[Schedule], tell: Callable[[Verdict], None], *, jobs: int) -> None:
    """Run schedules, `jobs` at once, and report their verdicts in order."""
    for (name, is_present), group in itertools.groupby(
        schedules, lambda schedule: (schedule.setting, schedule.is_present)
    ):
        _explore_setting(SETTINGS[name], group, tell, is_present=is_present, jobs=jobs)


def _explore_setting(
    setting: Setting,
    schedules: Iterable[Schedule],
    tell: Callable[[Verdict], None],
    *,
    is_present: bool,
    jobs: int,
) -> None:
    """Build the cluster once, and run each schedule in a fork of this process."""

    stores = setting.stores()

    async def scenario(cluster: TestCluster) -> None:
        stage = await set_up(cluster, callers=setting.callers, is_group=setting.is_consistent)
        scene = Scene(setting, stage, stores)
        starts_at = cluster.now() + 1.0
        if is_present:
            await scene.fill(starts_at)
        await cluster.sleep(starts_at - cluster.now() if setting.troubles else 0.2)
        # Members normally close in a forked child. These continue, because the child has the whole world.
        forks._watched().clear()
        gc.collect()
        gc.freeze()
        under_way: deque[_Child] = deque()
        for schedule in schedules:
            if len(under_way) == jobs:
                tell(_verdict(under_way.popleft()))
            under_way.append(await _fork(scene, schedule))
        for child in under_way:
            tell(_verdict(child))
        cluster.set_cuts([])

    run_cluster(
        scenario,
        size=setting.size,
        seed=1,
        partition_count=PARTITIONS,
        setup=f"{register.__module__}:{register.__name__}",
        stores={
            name: StoreConfig(
                store=store, write=setting.write, delay=STORE_DELAY, timeout=STORE_TIMEOUT
            )
            for name, store in stores.items()
        },
        **setting.config,
    )


class _Child(NamedTuple):
    schedule: Schedule
    process: int
    answer: BinaryIO


async def _fork(scene: Scene, schedule: Schedule) -> _Child:
    """Start a child that runs the schedule. The parent's simulated time does not advance."""
    loop = asyncio.get_running_loop()
    reader, writer = os.pipe()
    process = os.fork()
    if process == 0:
        asyncio._set_running_loop(loop)  # asyncio resets the running loop in a child.
        await _be_a_child(scene, schedule, os.fdopen(writer, "wb"))
    os.close(writer)
    return _Child(schedule, process, os.fdopen(reader, "rb"))


async def _be_a_child(scene: Scene, schedule: Schedule, answer: BinaryIO) -> NoReturn:
    gc.disable()
    try:
        verdict = await scene.run(schedule)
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
