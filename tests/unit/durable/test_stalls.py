"""Bodies that wait for the application's locks fill all slots, while the holder needs one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from cache.durable import App, AppConfig, Workers, gather, sleep
from tests.unit.durable.worlds import elapsed, simulate, wait


@pytest.mark.parametrize(
    "waiter",
    ["plain", "placed", "branches", "generator", "task", "gather", "group", "wait", "wait_for"],
)
@pytest.mark.parametrize("need", ["run", "placed step", "queue", "spare"])
def test_the_holder_of_a_lock_gets_what_it_needs(need: str, waiter: str) -> None:
    app, lock = App("local://", AppConfig(bodies_max=2)), asyncio.Lock()
    local, placed = app.task(), app.task(on=Workers())

    @asynccontextmanager
    async def guard() -> AsyncIterator[None]:
        async with lock:
            yield

    async def take() -> None:
        async with guard() if waiter == "generator" else lock:
            pass

    @(placed if waiter == "placed" else local)
    async def waiting() -> None:
        async with asyncio.TaskGroup() as group:
            if waiter == "branches":
                await gather(take(), take(), sleep(30))
            elif waiter == "gather":
                await asyncio.gather(take(), take(), wait(0))
            elif waiter == "wait_for":
                await asyncio.wait_for(take(), 1000)
            elif waiter == "wait":
                await asyncio.wait([group.create_task(take())])
            elif waiter == "task":
                await group.create_task(take())
            elif waiter == "group":
                group.create_task(take())
            else:
                await take()

    @(placed if need == "placed step" else local)
    async def other(is_locked: bool) -> None:
        if is_locked:
            await take()

    @app.task
    async def rival() -> None:
        await sleep(2)
        await other(need == "spare")

    @app.task(concurrency=1 if need == "queue" else None)
    async def holder(is_locked: bool) -> None:
        if is_locked:
            async with lock:
                await sleep(3)
                await ((await other.submit(False)).result() if need == "run" else other(False))

    async def scenario() -> None:
        runs = [await holder.submit(True), await rival.submit()]
        await wait(1)
        runs += [await waiting.submit() for _ in range(5)]
        await wait(0.5)
        runs.append(await holder.submit(False))
        async with asyncio.timeout(100):
            for run in runs:
                await run.result()

    simulate(app, scenario)


def test_a_body_that_never_ends_only_delays_the_end_of_a_stall() -> None:
    app, lock = App("local://", AppConfig(bodies_max=2, leave_timeout=1)), asyncio.Lock()

    @app.task
    async def consume() -> None:
        await asyncio.Event().wait()

    @app.task
    async def child() -> None: ...

    @app.task
    async def parent() -> None:
        async with lock:
            await (await child.submit()).result()

    async def scenario() -> float:
        await consume.submit()
        async with asyncio.timeout(1000):
            for run in [await parent.submit() for _ in range(2)]:
                await run.result()
        return elapsed()

    assert 305 == round(simulate(app, scenario))


def test_slow_work_under_a_semaphore_does_not_start_the_backlog() -> None:
    app, semaphore = App("local://", AppConfig(bodies_max=3)), asyncio.Semaphore(1)
    starts: list[int] = []

    @app.task
    async def convert() -> None:
        starts.append(round(elapsed()))
        async with semaphore:
            await wait(200)

    async def scenario() -> None:
        for run in [await convert.submit() for _ in range(6)]:
            await run.result()

    simulate(app, scenario)

    assert [0, 0, 0, 200, 400, 600] == starts


def test_a_lock_does_not_lift_a_concurrency_and_the_log_names_the_queue(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app, lock, ends = App("local://"), asyncio.Lock(), list[int]()

    @app.task(name="sync", concurrency=1)
    async def sync() -> None:
        async with lock:
            await sleep(1)
        ends.append(round(elapsed()))

    async def scenario() -> None:
        first, second = await sync.submit(), await sync.submit()
        await wait(400)
        await second.cancel()
        await first.result()

    simulate(app, scenario)

    assert [400] == ends
    assert ["durable.queue_stalled queue=sync concurrency=1"] == [
        message.partition(":")[0] for message in caplog.messages
    ]


def test_steps_that_wait_for_a_thread_do_not_start_the_backlog() -> None:
    app, starts = App("local://", AppConfig(bodies_max=1, threads_max=1)), list[int]()

    @app.task
    def blocking() -> None: ...

    @app.task
    async def flow() -> None:
        starts.append(round(elapsed()))
        await blocking.step()

    async def scenario() -> None:
        # A simulated thread takes no time, so this stands in for a busy one.
        async with app._caller.running()._workplace.threads._free_threads:
            runs = [await flow.submit() for _ in range(2)]
            await wait(100)
        for run in runs:
            await run.result()

    simulate(app, scenario)

    assert [0, 100] == starts
