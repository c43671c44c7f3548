"""Several workers on one database: shared work and limits, `map`, and a full disk."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from functools import partial
from itertools import accumulate

import pytest

from cache.durable import App, AppConfig, Entity, call_id, signal, sleep, token
from cache.errors import IndeterminateError, StorageFullError, UnavailableError
from tests.support.simulations.work import run_seed
from tests.unit.durable.hosts import simulate_host
from tests.unit.durable.worlds import wait


@dataclass
class Call:
    """One execution of a task."""

    id: str
    token: int
    code: "Code"
    began: float
    ended: float | None = None


class Tally(Entity):
    value: int = 0

    async def add(self, by: int, seconds: float = 0) -> int:
        await wait(seconds)
        self.value += by
        return self.value


class Code:
    """A task `step` with these options, and workflows that call it."""

    def __init__(self, calls, options=(), **settings):
        app = self.app = App("local://", AppConfig(**settings))
        self.tally = app.entity(Tally)["a"]

        @app.task(**dict(options))
        async def step(seconds: float) -> float:
            kernel = asyncio.get_running_loop().kernel
            calls.append(call := Call(call_id(), token(), self, kernel.now))
            try:
                await wait(seconds)
            finally:
                call.ended = kernel.now
            return seconds

        @app.task
        async def flow(seconds: float) -> list[float]:
            return [await step(0), await step(seconds), await step(0)]

        @app.task
        async def spread(items: list[float]) -> list[float]:
            return await step.map(items)

        @app.task
        async def waiter(seconds: float) -> int:
            await step(0)
            await sleep(seconds)
            return await signal("go", int)

        @app.task
        async def visit() -> int:
            return await self.tally.add(1, 2)

        @app.task
        async def listen(count: int) -> list[int]:
            return [await signal("go", int) for _ in range(count)]

        self.step, self.flow, self.spread = step, flow, spread
        self.waiter, self.visit, self.listen = waiter, visit, listen


def on_host(options=(), **settings):
    """Run `scenario(host, caller, calls)` as a test. The caller is no worker."""

    def decorate(scenario):
        def test():
            calls = []

            async def run(host):
                await scenario(host, await host.start(worker=False), calls)

            simulate_host(partial(Code, calls, options, **settings), run, limit=700)

        test.__doc__ = scenario.__doc__
        return test

    return decorate


async def submit(caller, task, *args, count):
    async def together():
        return await asyncio.gather(*(task.submit(*args) for _ in range(count)))

    return await caller.run(together())


async def results(caller, runs):
    async def together():
        return await asyncio.gather(*(run.result() for run in runs))

    return await caller.run(together())


async def start(host, count):
    return [await host.start() for _ in range(count)]


def most_at_once(calls):
    edges = sorted(edge for one in calls for edge in ((one.began, 1), (one.ended, -1)))
    return max(accumulate(change for _, change in edges))


@on_host()
async def test_a_submit_needs_no_worker_and_a_caller_executes_nothing(host, caller, calls):
    run = await caller.run(caller.code.step.submit(0))
    await wait(60)
    assert "queue" == (await caller.run(run.status())).why

    worker = await host.start()
    await caller.run(run.result())

    assert [worker.code] == [one.code for one in calls]


@on_host()
async def test_idle_workers_write_nothing(host, caller, calls):
    await start(host, 3)
    await results(caller, await submit(caller, caller.code.flow, 0, count=3))
    await wait(10)
    before = host.change_count

    await wait(60)

    assert before == host.change_count


@on_host()
async def test_calls_that_wait_together_share_a_transaction(host, caller, calls):
    await submit(caller, caller.code.step, 0, count=50)

    assert 1 == host.change_count


@on_host()
async def test_equal_work_spreads_over_idle_workers(host, caller, calls):
    await start(host, 3)

    await submit(caller, caller.code.step, 60, count=12)
    await wait(1)
    assert [4, 4, 4] == list(Counter(one.code for one in calls).values())

    for _ in range(6):
        await submit(caller, caller.code.step, 60, count=1)
        await wait(1)
    assert [6, 6, 6] == list(Counter(one.code for one in calls).values())


@on_host()
async def test_a_worker_gets_the_share_of_its_weight(host, caller, calls):
    light, heavy = [await host.start(Code(calls, weight=weight)) for weight in (1, 3)]

    await submit(caller, caller.code.step, 60, count=20)
    await wait(1)

    assert {light.code: 5, heavy.code: 15} == Counter(one.code for one in calls)


@on_host()
async def test_no_run_waits_for_a_paused_worker_that_has_not_claimed_it(host, caller, calls):
    paused, _ = await start(host, 2)
    await wait(1)
    paused.process.pause()

    await submit(caller, caller.code.step, 60, count=10)

    assert await host.until(lambda: len(calls) == 10) < 0.2


@on_host({"concurrency": 2})
async def test_concurrency_holds_for_all_workers_and_for_steps(host, caller, calls):
    await start(host, 3)

    runs = await submit(caller, caller.code.flow, 1, count=8)
    runs += await submit(caller, caller.code.step, 1, count=8)
    runs += await submit(caller, caller.code.spread, [1] * 8, count=1)
    await results(caller, runs)

    assert (40, 2) == (len(calls), most_at_once(calls))


@on_host({"rate": "10/s"})
async def test_a_rate_holds_for_all_workers_and_for_steps(host, caller, calls):
    await start(host, 3)

    runs = await submit(caller, caller.code.flow, 1, count=10)
    runs += await submit(caller, caller.code.step, 1, count=30)
    await results(caller, runs)

    starts = [one.began for one in calls]
    assert 60 == len(starts)
    assert min(later - one for one, later in zip(starts, starts[10:], strict=False)) > 0.99
    assert starts[49] - starts[0] < 5.2


@on_host(bodies_max=10)
async def test_a_map_spreads_and_survives_kills(host, caller, calls):
    await start(host, 3)
    items = [0.2 + number / 10_000 for number in range(450)]
    run = await caller.run(caller.code.spread.options(key="k").submit(items))

    for _ in range(2):
        await wait(1)
        host.holder("k").kill()
        await host.start()

    assert items == await caller.run(run.result())
    assert 450 == len({one.id for one in calls})
    assert len(calls) <= 450 + 2 * 10
    assert 5 == len({one.code for one in calls})


@pytest.mark.parametrize("is_signalled_early", [False, True])
def test_parked_runs_beyond_the_limit_leave_memory_and_continue(monkeypatch, is_signalled_early):
    monkeypatch.setattr("cache.durable.worker.runner.PARKED_MAX", 5)

    @on_host()
    async def scenario(host, caller, calls):
        await host.start()
        runs = await submit(caller, caller.code.waiter, 30, count=20)
        await wait(1 if is_signalled_early else 40)
        assert 5 == sum(host.holder(run.id) is not None for run in runs)

        for number, run in enumerate(runs):
            await caller.run(run.send("go", number))

        assert list(range(20)) == await results(caller, runs)
        assert (20, 30 if is_signalled_early else 40) == (len(calls), round(host.world.now))

    scenario()


@on_host()
async def test_workflows_that_queue_at_a_slow_entity_all_finish(host, caller, calls):
    await start(host, 3)

    runs = await submit(caller, caller.code.visit, count=20)

    assert list(range(1, 21)) == sorted(await results(caller, runs))
    assert host.world.now < 20 * 2 + 5


@on_host()
async def test_a_full_disk_rejects_calls_and_holds_bodies_until_there_is_room(host, caller, calls):
    await host.start()
    run = await caller.run(caller.code.flow.options(key="k").submit(1))
    await wait(0.5)

    host.is_full = True
    await wait(600)
    for call in (caller.code.tally.add(1), caller.code.step.submit(0)):
        with pytest.raises(StorageFullError):
            await caller.run(call)
    assert "running" == (await caller.run(run.status())).state
    assert ["k/1", "k/2"] == [one.id for one in calls]
    host.is_full = False

    await caller.run(run.result())
    assert ["k/1", "k/2", "k/3"] == [one.id for one in calls]
    assert 0 == await caller.run(caller.code.tally.add(0))


@on_host()
async def test_a_call_whose_reply_is_lost_takes_effect_once(host, caller, calls):
    (await host.start()).loss = caller.loss = 0.4

    for number in range(1, 21):
        assert number == await caller.run(caller.code.tally.add(1))
        await results(caller, await submit(caller, caller.code.flow, 0, count=1))

    assert 60 == len(calls)


@on_host()
async def test_a_worker_that_loses_replies_gets_each_signal_in_order(host, caller, calls):
    (await host.start()).loss = 0.4
    run = await caller.run(caller.code.listen.submit(100))

    for number in range(100):
        await caller.run(run.send("go", number))

    assert list(range(100)) == await caller.run(asyncio.wait_for(run.result(), 60))


@on_host()
async def test_only_a_call_that_was_not_applied_is_reported_as_rejected(host, caller, calls):
    caller.is_cut = True
    with pytest.raises(UnavailableError):
        await caller.run(caller.code.step.submit(0))

    caller.is_cut, caller.loss = False, 1
    asyncio.get_running_loop().call_later(1, setattr, caller, "is_cut", True)
    with pytest.raises(IndeterminateError):
        await caller.run(caller.code.step.submit(0))


@pytest.mark.slow
def test_the_ledger_is_clean_after_random_faults_and_a_seed_repeats_itself():
    first, second = run_seed(0), run_seed(0)

    assert first.effects
    assert (first.effects, first.added) == (second.effects, second.added)
