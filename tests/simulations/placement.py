"""Placed tasks under random work and faults: `python -m tests.simulations.placement --seeds 100`.

Simulated workers share a real journal. Runs and steps get random resources, queues, priorities, timeouts
and cancellations, while workers drain, hang, die and join. These must hold:

* No call executes in a worker that its run does not select, or beyond a worker's slots and resources.
* A queue keeps its `concurrency`. The calls of a lost owner may overlap with their repetitions, so this is
  checked only in the seeds in which workers only join.
* No run counts as crashed unless a worker dies or hangs.
* Every run ends, and no placed step outlives its workflow.
* In the end no reservation, unit of a gate or place in a line is left.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final

from cache.durable import App, AppConfig, RunState, Workers, gather
from cache.errors import CacheError
from cache.testing.sim.world import ProcessKilledError
from tests.unit.durable.worlds import Host, Worker, simulate_host, wait

ACTION_COUNT: Final = 60
CONCURRENCY: Final = 2
TASKS: Final[dict[str, dict[str, Any]]] = {
    "plain": {},
    "queued": {"queue": "q", "concurrency": CONCURRENCY},
    "limited": {"timeout": 1.0},
}
SELECTIONS: Final = (
    Workers(),
    Workers(tags=["gpu"]),
    Workers(resources={"cpu": 1}),
    Workers(resources={"cpu": 3}),
    Workers(resources={"cpu": 2, "disk": 1}),
)
NOWHERE: Final = Workers(tags=["missing"])
"""Selects no worker, so only a cancellation ends such a run."""


class Code:
    """One worker's copy of the application. It adds each broken rule to `Campaign.faults`."""

    def __init__(self, campaign: Campaign) -> None:
        self.campaign, rng = campaign, campaign.rng
        is_full = campaign.is_calm or rng.random() < 0.5
        self.config = AppConfig(
            session_ttl=2,
            leave_timeout=rng.choice((0.1, 2)),
            cleanup_timeout=3,
            crashes_max=3 if campaign.has_crashes else 1,
            keep_finished=1000,
            bodies_max=rng.randint(1, 3),
            tags=["gpu"] * is_full,
            resources={"cpu": 3, "disk": 1} if is_full else {"cpu": 2},
        )
        app = self.app = App("local://", self.config)
        self.used = Counter[str]()
        self.tasks = {name: self._declare(name) for name in TASKS}

        @app.task(retries=1, backoff=0.1, timeout=8)
        async def flow(calls: list[tuple[str, int, int, float]], cleans_up: bool) -> None:
            try:
                await gather(*(self.task(*call[:3])(call[1], call[3]) for call in calls))
            finally:
                if cleans_up:
                    await self.tasks["plain"](0, 0.1)

        self.flow = flow

    def task(self, name: str, selection: int, priority: int) -> Any:
        return self.tasks[name].options(on=(*SELECTIONS, NOWHERE)[selection], priority=priority)

    def _declare(self, name: str) -> Any:
        async def work(selection: int, seconds: float) -> None:
            on = SELECTIONS[selection]
            amounts = Counter({"slots": 1, name: 1, **on.resources})
            self.used += amounts
            self._check(on)
            try:
                await wait(seconds)
            except asyncio.CancelledError:
                await wait(seconds / 4)
                raise
            finally:
                self.used -= amounts
            if self.campaign.rng.random() < 0.1:
                raise KeyError

        return self.app.task(work, name=name, on=Workers(), retries=1, backoff=0.1, **TASKS[name])

    def _check(self, on: Workers) -> None:
        campaign, config = self.campaign, self.config
        limits = {"slots": config.bodies_max, "cpu": 0, "disk": 0, **config.resources}
        campaign.faults += [f"too many {one}" for one in limits if self.used[one] > limits[one]]
        if not set(on.tags) <= set(config.tags):
            campaign.faults.append("a worker was not selected")
        queued = sum(one.code.used["queued"] for one in campaign.host.workers)
        if campaign.keeps_workers and queued > CONCURRENCY:
            campaign.faults.append("too many of one queue")

    def leftovers(self) -> list[object]:
        """Return all that an idle worker must not have."""
        member = self.app._caller.member
        assert member is not None
        workplace, dispatcher = member._workplace, member._dispatcher
        gates = [workplace.bodies, workplace.suspects, *member._computations._resources.values()]
        for owner in member._owners.values():
            gates += owner.runs._queues.values()
        return [
            *member._computations._reservations,
            *dispatcher._remotes,
            *dispatcher._lanes,
            *dispatcher._holds._gates,
            *workplace.unfinished,
            *self.used,
            *(gate for gate in gates if gate._taken or gate.first()),
            *(owner for owner in member._owners.values() if not owner.shard.is_idle),
            *(["a task has failed"] * workplace.scope.failure_count),
        ]


class Campaign:
    """One seed."""

    host: Host[Code]

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.keeps_workers, self.has_crashes = seed % 3 == 0, seed % 3 == 2
        self.is_calm = False
        """Whether the faults have ended. The last worker then fits every selection."""
        self.faults: list[str] = []
        self.up: list[Worker[Code]] = []
        self.submitted: list[str] = []

    async def run(self, host: Host[Code]) -> None:
        self.host, rng = host, self.rng
        for _ in range(2):
            await self.join()
        actions = [self.submit] * 12 + [self.cancel] * 4 + [self.join]
        actions += [] if self.keeps_workers else [self.drain]
        actions += [self.kill, self.pause] if self.has_crashes else []
        async with asyncio.TaskGroup() as group:
            for _ in range(ACTION_COUNT):
                group.create_task(self._attempt(rng.choice(actions)))
                await wait(rng.choice((0, 0.002, 0.05, 0.5)))
        self.is_calm = True
        await self.join()
        await self.check(self.up[-1])

    async def _attempt(self, action: Any) -> None:
        with suppress(CacheError, ProcessKilledError):
            await (action if self.up else self.join)()

    async def join(self) -> None:
        self.up.append(await self.host.start())

    async def kill(self) -> None:
        self.up.pop(self.rng.randrange(len(self.up))).kill()
        await self.join()

    async def drain(self) -> None:
        await self.up.pop(self.rng.randrange(len(self.up))).close()

    async def pause(self) -> None:
        worker = self.up.pop(self.rng.randrange(len(self.up)))
        worker.process.pause()
        await wait(self.rng.uniform(0.1, 5))
        worker.process.resume()
        self.up.append(worker)

    def _call(self, selection_count: int) -> tuple[str, int, int, float]:
        rng = self.rng
        seconds = rng.choice((0, 0.01, 0.3, 1.0, 4.0))
        return rng.choice(list(TASKS)), rng.randrange(selection_count), rng.randint(-1, 1), seconds

    async def submit(self) -> None:
        worker = self.rng.choice(self.up)
        if self.rng.random() < 0.4:
            calls = [self._call(len(SELECTIONS) + 1) for _ in range(self.rng.randint(1, 3))]
            submission = worker.code.flow.submit(calls, self.rng.random() < 0.3)
        else:
            name, selection, priority, seconds = self._call(len(SELECTIONS))
            submission = worker.code.task(name, selection, priority).submit(selection, seconds)
        self.submitted.append((await worker.run(submission)).id)

    async def cancel(self) -> None:
        if self.submitted:
            worker = self.rng.choice(self.up)
            await worker.run(worker.code.app.run(self.rng.choice(self.submitted[-5:])).cancel())

    async def check(self, judge: Worker[Code]) -> None:
        for _ in range(60):
            await wait(5)
            runs = (await judge.run(judge.code.app.report())).runs()
            if not (unfinished := [one for one in runs if not one.state.has_ended]):
                break
        assert [] == unfinished
        assert set(self.submitted) <= {one.id for one in runs}
        assert RunState.DONE in {one.state for one in runs}, "nothing was executed"
        if not self.has_crashes:
            assert [] == [one for one in runs if "crashes_max" in str(one.error)]
        await wait(2 * judge.code.config.reservation_lease + judge.code.config.cleanup_timeout)
        gc.collect()  # Lanes live for as long as something refers to them.
        assert [] == self.faults
        assert [] == [one for worker in self.up for one in worker.code.leftovers()]


def run_seed(seed: int) -> None:
    campaign = Campaign(seed)
    try:
        with tempfile.TemporaryDirectory() as folder:
            simulate_host(Path(folder), lambda: Code(campaign), campaign.run, seed=seed)
    except BaseException as error:
        error.add_note(
            f"replay with: python -m tests.simulations.placement --seeds 1 --first {seed}"
        )
        raise


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--first", type=int, default=0)
    arguments = parser.parse_args()
    logging.disable()
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        run_seed(seed)
    print(f"placed tasks: {arguments.seeds} passed, 0 failed")


if __name__ == "__main__":
    main()
