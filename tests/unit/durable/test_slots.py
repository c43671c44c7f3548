"""Random workflows under few slots keep the promises of "Slots and locks" in docs/workflows.md."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from random import Random
from typing import Any

import pytest

from cache.durable import App, AppConfig, Run, Task, Workers, call_id, gather, signal, sleep
from tests.unit.durable.worlds import simulate, wait

# Any: a shape is a list of a kind, a duration and inner shapes. Tasks receive it as JSON.
Shape = list[Any]

CALLS = ("plain", "flaky", "timed")
LEAVES = ("work", "sleep", "signal", "blocking", "placed")
WAITING = ("sleep", "signal", "placed", "flaky", "timed")


def draw(rng: Random, kinds: Sequence[str], depth: int, *, may_stall: bool) -> Shape:
    """Return a shape in which the lock's holder does not take it again.

    Unless it `may_stall`, the holder waits for no run, and for no task that takes the lock.
    """
    kind = rng.choice([one for one in kinds if depth or one not in ("gather", "lock")])
    banned = ("lock", "placed") if kind == "lock" else ("lock",) if kind in CALLS else ()
    if may_stall:
        banned = ("lock",) if kind == "lock" else ()
    kinds = [one for one in kinds if one not in banned]
    count = 0 if kind in LEAVES or not depth else 2 if kind == "gather" else rng.randint(0, 2)
    inner = (draw(rng, kinds, depth - 1, may_stall=may_stall) for _ in range(count))
    return [kind, rng.choice([0, 1, 1, 2, 5]), *inner]


class Workload:
    """An application whose tasks play shapes, and note what executes at once."""

    def __init__(self, seed: int, *, may_stall: bool) -> None:
        rng = self.rng = Random(seed)
        self.may_stall = may_stall
        more = [*CALLS, *LEAVES, "placed", "gather", "gather", "lock", "lock"]
        # Few kinds in each seed make a rare combination frequent, and the bound tight.
        self.kinds = ["plain", "sleep", *rng.sample(more, 4)]
        if may_stall:
            self.kinds += ["lock", "lock", "placed"]
        self.undo = rng.choice(["plain", "placed"])
        self.slots, self.concurrency = rng.randint(1, 3), rng.randint(1, 2)
        limit = 10 if self.undo == "plain" else 1000  # It includes a placed step's wait for a slot.
        config = AppConfig(bodies_max=self.slots, threads_max=1, cleanup_timeout=limit)
        self.app, self.lock = App("local://", config), asyncio.Lock()
        self.executing: list[tuple[str, str, tuple[str, ...] | None]] = []
        self.faults: list[str] = []
        self.blocked, self.queued_users = list[str](), list[str]()
        """The runs that wait for the lock, and the runs with a `concurrency` that hold it or wait."""
        self.stalled = set[str]()
        """The runs that waited for the lock when a stall freed slots."""
        self.begun, self.undone, self.failed = set[str](), list[str](), set[str]()
        self.tasks: dict[str, Task[..., None]] = {}
        self._declare_tasks()

    def _declare_tasks(self) -> None:
        async def flow(queue: str, shapes: list[Shape]) -> None:
            self.begun.add(run := call_id())
            try:
                await self.work(run, queue, (), shapes[0][1] / 10)
                for shape in shapes:
                    await self.play(run, queue, (), shape)
            except asyncio.CancelledError:
                for _ in range(2):
                    await self.play(run, queue, (), [self.undo, 2])
                self.undone.append(run)
                raise

        async def call(run: str, queue: str, path: tuple[str, ...], shape: Shape) -> None:
            await self.work(run, queue, path, shape[1])
            for index, inner in enumerate(shape[2:], 3):
                await self.play(run, queue, path, inner)
                has_waited = any(kind in str(shape[2:index]) for kind in WAITING)
                await self.work(run, queue, None if has_waited else path, shape[1])
            if shape[0] == "flaky" and call_id() not in self.failed:
                self.failed.add(call_id())
                raise TimeoutError

        async def locking(run: str, queue: str, shape: Shape) -> None:
            await self.play(run, queue, ("locking",), ["lock", 0, *shape[2:]])

        async def placed(duration: int) -> None:
            try:
                await self.work(call_id(), "placed", (), duration * 2)
            except asyncio.CancelledError:
                await self.work(call_id(), "placed", (), 1)
                raise

        def blocking() -> None:
            """Take a thread, for no virtual time."""

        self.blocking = self.app.task(blocking)
        declared: dict[str, tuple[Any, dict[str, Any]]] = {
            "free": (flow, {}),
            "queued": (flow, {"concurrency": self.concurrency}),
            "plain": (call, {}),
            "flaky": (call, {"retries": 1}),
            "timed": (call, {"retries": 1, "timeout": 3}),
            "locking": (locking, {}),
            "placed": (placed, {"on": Workers(), "concurrency": self.concurrency}),
        }
        for name, (function, options) in declared.items():
            self.tasks[name] = self.app.task(name=name, **{"retries": 0, **options})(function)

    async def play(self, run: str, queue: str, path: tuple[str, ...], shape: Shape) -> None:
        """Do what a shape says, inside the calls of the tasks in `path`."""
        kind, duration, *inner = shape
        with suppress(TimeoutError):
            if kind in CALLS:
                await self.tasks[kind](run, queue, (*path, kind), shape)
            elif kind == "placed":
                await self.tasks[kind](duration)
            elif kind == "blocking":
                await self.blocking.step()
            elif kind == "work":
                await self.work(run, queue, None, duration)
            elif kind == "sleep":
                await sleep(duration * 4)
            elif kind == "signal":
                await signal("go", timeout=duration * 4 + 1)
            elif kind == "lock" and duration == 1:
                await self.tasks["locking"](run, queue, shape)
            elif kind == "gather":
                await gather(*(self.play(run, queue, path, one) for one in inner))
            else:
                async with self.locked(run, queue):
                    for one in inner:
                        await self.play(run, queue, path, one)

    @asynccontextmanager
    async def locked(self, run: str, queue: str) -> AsyncIterator[None]:
        """Hold the lock, unless another run of the queue uses it, which could be a true deadlock."""
        async with AsyncExitStack() as stack:
            if queue == "free" or set(self.queued_users) <= {run}:
                if queue != "free":
                    self.queued_users.append(run)
                    stack.callback(self.queued_users.remove, run)
                self.blocked.append(run)
                try:
                    await stack.enter_async_context(self.lock)
                finally:
                    self.blocked.remove(run)
            yield

    def note_stalls(self) -> None:
        """Fill `stalled`."""
        gate: Any = self.app._caller.running()._workplace.bodies
        on_stall = gate._on_stall

        def note(count: int) -> None:
            before = set(gate._holders)
            on_stall(count)
            if before - set(gate._holders):
                self.stalled.update(self.blocked)

        gate._on_stall = note

    async def work(self, run: str, queue: str, path: tuple[str, ...] | None, time: float) -> None:
        """Execute, in a slot or in the spare slot of a task in `path`. None needs neither."""
        self.executing.append(entry := (run, queue, path))
        members = {one for one, own, _ in self.executing if own == queue}
        if queue != "free" and len(members) > self.concurrency:
            self.faults.append(f"over concurrency={self.concurrency}: {self.executing}")
        calls = [(one, set(tasks)) for one, _, tasks in self.executing if tasks is not None]
        calls = [call for call in calls if call[0] not in self.stalled]
        for spares in (set[str](), *(tasks for _, tasks in calls), {*CALLS, "locking"}):
            if len({one for one, tasks in calls if tasks <= spares}) > self.slots + len(spares):
                self.faults.append(f"over bodies_max={self.slots}: {self.executing}")
        try:
            await wait(time)
        finally:
            self.executing.remove(entry)

    async def steer(self, queue: str, shapes: list[Shape], cancel_at: float | None) -> None:
        """Submit a run, send it a signal, perhaps cancel it, and wait for its end."""
        run: Run[None] = await self.tasks[queue].submit(queue, shapes)
        await wait(self.rng.randint(0, 20) if cancel_at is None else cancel_at)
        await run.send("go")
        if cancel_at is None or not await run.cancel():
            await run.result()
            self.begun.discard(run.id)

    async def scenario(self) -> None:
        """Let the runs end, and check what they leave behind."""
        self.note_stalls()
        rng, plans = self.rng, []
        for queue in rng.choices(["free", "free", "queued"], k=rng.randint(1, 3)):
            kinds = [
                one for one in self.kinds if self.may_stall or (queue, one) != ("queued", "lock")
            ]
            shapes = [
                draw(rng, kinds, 3, may_stall=self.may_stall) for _ in range(rng.randint(1, 3))
            ]
            plans.append((queue, [["sleep", 2]] * rng.randint(0, 1) + shapes))
        instants = [None, None, rng.randint(0, 20), rng.uniform(0, 40)]
        runs = [self.steer(*rng.choice(plans), rng.choice(instants)) for _ in range(10)]
        async with asyncio.timeout(10_000):
            await asyncio.gather(*runs)
        for _ in range(100):
            if len(self.undone) < len(self.begun):
                await wait(10)
        await wait(2)

        assert [] == self.faults[:1]
        assert sorted(self.begun) == sorted(self.undone), "each cancelled body cleans up once"
        assert all(one.state.has_ended for one in (await self.app.report()).runs())
        member = self.app._caller.running()
        workplace, owners = member._workplace, member._owners.values()
        gates = [workplace.bodies, workplace.threads.gate, *workplace.spares.values()]
        gates += [gate for owner in owners for gate in owner.runs._queues.values()]
        assert not any(gate._taken or gate.first() for gate in gates), "all slots are free"
        assert all(owner.shard.is_idle for owner in owners)


@pytest.mark.parametrize(
    "seed", [*range(15), *(pytest.param(n, marks=pytest.mark.slow) for n in range(15, 200))]
)
@pytest.mark.parametrize("may_stall", [False, True])
def test_random_workflows_keep_the_limits_end_and_free_their_slots(
    seed: int, may_stall: bool
) -> None:
    workload = Workload(seed, may_stall=may_stall)

    simulate(workload.app, workload.scenario)
