"""Simulated siblings that are paused, resumed, stopped and started in any order, while all of them count.

The workers use the real siblings' files. No wait for a paused worker times out, so every sum must be exact.
A history is a line of steps, such as `+ + 4 p0 4 t0 r0`:

    +     start a worker; workers are numbered from 0
    p0    pause worker 0, even if it is still starting
    r0    resume it
    t0    stop it gracefully; a paused worker stops when it resumes
    k0    kill it; random histories lack this step, because it can lose increments
    4     read and increment all counters on all running workers, and let 4 seconds pass
    ~     do so for 0.3 s on one worker after the other
    f     leave no file descriptor free, in any worker
    c     let other threads compete for the last descriptors, so that half of the opens and listings fail
    l     let only the listings of dumps find no free descriptor
    s     let a founder need 0.2 s for each dump
    F     free the descriptors again, and end `s`
    !     increment the counters, and require that every call succeeds
"""

from __future__ import annotations

import asyncio
import errno
import os
import resource
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

from cache.cluster import Siblings
from cache.cluster.discovery.register import Register, Registration
from cache.cluster.discovery.siblings import SiblingsPresence
from cache.cluster.dumps.folder import Dump
from cache.cluster.dumps.loading import DumpLoader
from cache.cluster.dumps.rules import DeleteHistory
from cache.cluster.waiters import wait_for_event
from cache.errors import CacheError, RejectedError
from cache.testing import TestCluster, run_cluster
from cache.testing.members import MemberHandle
from cache.testing.sim.world import ProcessKilledError
from tests.integration.inside import node_of

KEYS: Final = range(8)
GAPS: Final = ("0.001", "0.05", "0.3", "1.5", "3.01", "4", "7")
"""Seconds between two steps. A pause of 1.5 s is a stall, and one of 4 s counts as a death."""

LEADS: Final = ("", "", "0", "0.0005")
"""Seconds for which increments are in flight at a step, if any."""

RECOVERY_SECONDS: Final = 12.0
"""Seconds after the last resumption within which every worker must serve."""


class _Presence(SiblingsPresence):
    log_folder = None  # The log of consistent structures needs real threads.

    def _scan(self, register: Register) -> list[Registration]:
        # The files have random names, which would make the order differ between runs.
        return sorted(super()._scan(register), key=lambda entry: entry.address)


class SimulatedSiblings(Siblings):
    """Siblings with real files, for simulated members."""

    def presence(self) -> _Presence:
        return _Presence(self)


async def kill(cluster: TestCluster, index: int) -> None:
    """Kill a worker, and release its file locks."""
    presence = node_of(cluster, index)._finder._presence
    assert isinstance(presence, _Presence)
    await cluster.kill(index)
    presence._forked()  # This closes its real files, as the system would.


class _Host:
    """Plays the steps of a history, and judges each acknowledged sum."""

    def __init__(self, cluster: TestCluster, tasks: asyncio.TaskGroup, rng: Random) -> None:
        self.violations: list[str] = []
        self._file_limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._rng = rng
        self._patches = ExitStack()
        self._cluster = cluster
        self._tasks = tasks
        self._paused: set[int] = set()
        self._stopping: set[int] = set()
        self._sums: dict[int, set[int]] = defaultdict(set)
        self._attempts: dict[int, int] = defaultdict(int)

    async def take(self, step: str) -> None:
        """Take one step. A stop or kill has no effect on a worker that is still starting."""
        if step == "+":
            self._tasks.create_task(self._cluster.add_member(peers=()))
        elif step == "!":
            await self._require_service()
        elif step == "c":
            for name in ("open", "listdir", "scandir"):
                contended = partial(self._compete, getattr(os, name))
                self._patches.enter_context(patch.object(os, name, contended))
        elif step == "l":
            error = OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            self._patches.enter_context(patch.object(Path, "iterdir", side_effect=error))
        elif step == "s":
            self._slow_down_loads()
        elif step in ("f", "F"):
            self._patches.close()
            soft, hard = self._file_limits
            resource.setrlimit(resource.RLIMIT_NOFILE, (3 if step == "f" else soft, hard))
        elif step == "~":
            for turn in range(30):
                if running := self._running():
                    self._call(running[turn % len(running)])
                await self._cluster.sleep(0.01)
        elif step[0].isdigit():
            for worker in self._running():
                self._call(worker)
            await self._cluster.sleep(float(step))
        elif step[0] in "pr" or int(step[1:]) in (one.index for one in self._cluster.members):
            await self._signal(step[0], int(step[1:]))

    def _slow_down_loads(self) -> None:
        fill = DumpLoader.fill

        async def fill_slowly(loader: DumpLoader, dump: Dump, history: DeleteHistory) -> int:
            await wait_for_event(asyncio.Event(), 0.2)
            return await fill(loader, dump, history)

        self._patches.enter_context(patch.object(DumpLoader, "fill", fill_slowly))

    def _compete(self, call: Callable[..., object], *args: object, **kwargs: object) -> object:
        if self._rng.random() < 0.5:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return call(*args, **kwargs)

    async def _signal(self, letter: str, index: int) -> None:
        if letter == "p":
            self._paused.add(index)
            await self._cluster.pause(index)
        elif letter == "t":
            self._stopping.add(index)
            self._tasks.create_task(self._cluster.remove_member(index))
        elif letter == "k":
            await kill(self._cluster, index)
        elif index in self._paused:
            self._paused.remove(index)
            await self._cluster.resume(index)

    def _running(self) -> list[MemberHandle]:
        absent = self._paused | self._stopping
        return [one for one in self._cluster.members if one.index not in absent]

    def _call(self, worker: MemberHandle) -> None:
        for key in KEYS:
            self._tasks.create_task(self._try_to_read(worker, key))
            self._tasks.create_task(self._try_to_count(worker, key))

    async def _try_to_read(self, worker: MemberHandle, key: int) -> None:
        before = max(self._sums[key], default=0)
        with suppress(CacheError, ProcessKilledError):
            if (total := await worker.map("shop").get(key) or 0) < before:
                self.violations.append(
                    f"at {self._cluster.now():.2f} s, {worker.name} read {total} for key {key}"
                    f" after it was counted to {before}"
                )

    async def _try_to_count(self, worker: MemberHandle, key: int) -> None:
        try:
            await self._count(worker, key)
        except RejectedError:
            self._attempts[key] -= 1
        except (CacheError, ProcessKilledError):
            pass  # The increment may have taken effect.

    async def _count(self, worker: MemberHandle, key: int) -> None:
        before = max(self._sums[key], default=0)
        self._attempts[key] += 1
        total = await worker.map("shop").incr(key)
        if total in self._sums[key] or not before < total <= self._attempts[key]:
            self.violations.append(
                f"at {self._cluster.now():.2f} s, {worker.name} counted key {key} to {total}"
                f" after {sorted(self._sums[key])}"
            )
        self._sums[key].add(total)

    async def finish(self) -> None:
        """Resume all workers, start one more, and require that each one counts."""
        await self.take("0")
        for index in sorted(self._paused):
            await self.take(f"r{index}")
        await self.take(str(RECOVERY_SECONDS))
        if stuck := self._stopping.intersection(one.index for one in self._cluster.members):
            self.violations.append(f"workers {sorted(stuck)} are still stopping")
        await self._cluster.add_member(peers=())
        await self._require_service()

    async def _require_service(self) -> None:
        try:
            for worker in self._running():
                for key in KEYS:
                    await self._count(worker, key)
        except CacheError as error:
            self.violations.append(f"at {self._cluster.now():.2f} s, a call failed: {error}")


def play(
    history: str, folder: Path, *, seed: int = 0, **settings: Any
) -> list[str]:  # Any: field values
    """Play a history; return the violations."""
    violations: list[str] = []

    async def scenario(cluster: TestCluster) -> None:
        async with asyncio.TaskGroup() as tasks:
            host = _Host(cluster, tasks, Random(seed))
            try:
                for step in history.split():
                    await host.take(step)
            finally:
                await host.take("F")
            await host.finish()
        violations.extend(host.violations)

    settings = {"partition_count": 6, "leave_timeout": 200.0, "secret": "s" * 32, **settings}
    run_cluster(
        scenario, size=0, seed=seed, discovery=SimulatedSiblings("shop", folder), **settings
    )
    return violations


def draw(rng: Random, length: int) -> str:
    """Return a history with up to `length` steps on workers, after its initial starts and pauses."""
    count = rng.choice([2, 3, 3, 4, 4, 5])
    running, paused, stopped = list(range(count)), list[int](), set[int]()
    steps = ["+ 0.3"] * count + ["4"]
    if rng.random() < 0.75:  # Few random histories would pause the only current worker.
        running, paused = [], rng.sample(running, count)
        steps += [f"{rng.choice(LEADS)} p{one} {rng.choice(GAPS[3:])}".strip() for one in paused]
    for _ in range(rng.randint(1, length)):
        choices = ["+", "+", *(f"t{one}" for one in (*running, *paused) if one not in stopped)]
        choices += 2 * [f"p{one}" for one in running if one not in stopped]
        choices += [f"p{one}" for one in running] + 2 * [f"r{one}" for one in paused]
        steps += [rng.choice(LEADS), step := rng.choice(choices), rng.choice(GAPS)]
        if step == "+":
            running.append(count)
            count += 1
            if rng.random() < 0.25:  # An undisturbed start takes a few milliseconds.
                steps[-1:-1] = [f"{rng.uniform(0, 0.012):.4f}", f"p{(one := rng.choice(running))}"]
                running.remove(one)
                paused.append(one)
        elif step[0] == "t":
            stopped.add(int(step[1:]))
        else:
            source, target = (running, paused) if step[0] == "p" else (paused, running)
            source.remove(int(step[1:]))
            target.append(int(step[1:]))
    if rng.random() < 0.75:  # Several branches then merge at once, under traffic.
        steps += [rng.choice(["", *(f"t{one}" for one in paused if one not in stopped)])]
        steps += [*(f"r{one}" for one in rng.sample(paused, len(paused))), "~"]
    return " ".join(filter(None, steps))


def run(seed: int, folder: Path, length: int) -> list[str]:
    """Play the history of a seed; return the violations."""
    history = draw(Random(seed), length)
    (folder / "journal").write_text(history + "\n")
    return play(history, folder, seed=seed, replica_count=2 + seed % 2)


def run_on_workers(
    scenario: Callable[[TestCluster], Awaitable[None]],
    folder: Path,
    count: int = 2,
    **settings: Any,
) -> None:  # Any: field values
    """Run `scenario` on `count` simulated siblings, each of which has a replica of every key."""

    async def start_and_run(cluster: TestCluster) -> None:
        for _ in range(count):
            await cluster.add_member(peers=())
        await cluster.wait_for_convergence()
        await cluster.sleep(2.0)
        await scenario(cluster)

    settings |= {"discovery": SimulatedSiblings("shop", folder), "secret": "s" * 32}
    run_cluster(start_and_run, size=0, partition_count=6, replica_count=count, **settings)
