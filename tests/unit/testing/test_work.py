"""`WorkSimulator` runs the blocking code of Flask and Django applications."""

from __future__ import annotations

import asyncio

import anyio
import pytest

from cache.durable import App, Entity, SyncApp, Tick, call_id, sleep
from cache.errors import ConfigError
from cache.testing import WorkSimulator


class Counter(Entity):
    count: int = 0

    async def add(self) -> int:
        self.count += 1
        return self.count


def test_a_blocking_task_submits_runs_and_calls_entities_through_crashes() -> None:
    app = App("local://")
    jobs, counters = SyncApp(app), app.entity(Counter)

    @app.task
    def child() -> str:
        return "sent"

    @app.task(retries=0)
    def parent() -> int:
        jobs.submit(child.options(key="child", delay="2d"))
        return jobs.call(counters.options(key=call_id())["a"].add)

    async def scenario() -> tuple[int, str]:
        return await (await parent.submit()).result(), await child.run("child").result()

    results = WorkSimulator().run_with_crashes(app, scenario)

    assert len(results) > 3
    assert {(1, "sent")} == set(results)


def test_blocking_views_wait_for_runs_in_virtual_time() -> None:
    app, order = App("local://"), list[int]()
    jobs = SyncApp(app)

    @app.task
    def echo(days: int) -> int:
        return days

    def view(days: int) -> None:
        order.append(jobs.submit(echo.options(delay=f"{days}d"), days).result())

    async def scenario() -> None:
        await asyncio.gather(*(asyncio.to_thread(view, days) for days in (3, 1, 2)))

    WorkSimulator().run(app, scenario)

    assert [1, 2, 3] == order


def test_a_blocking_task_sees_no_event_loop() -> None:
    """Django's ORM refuses to work in a thread that has one."""
    app = App("local://")

    @app.task
    def has_loop() -> bool:
        return asyncio._get_running_loop() is not None

    async def scenario() -> bool:
        return await (await has_loop.submit()).result()

    assert not WorkSimulator().run(app, scenario)


def test_schedules_and_singletons_start_only_on_request() -> None:
    """Each tick would add passes to `run_with_crashes`, and each pass would execute all ticks."""
    app, started = App("local://"), set[str]()

    @app.cron("*/5 * * * *")
    async def refresh(tick: Tick) -> None:
        started.add("refresh")

    @app.singleton
    async def consume() -> None:
        started.add("consume")

    @app.task
    async def trial() -> None:
        await sleep("10m")

    async def scenario() -> None:
        await (await trial.submit()).result()

    WorkSimulator().run(app, scenario)
    WorkSimulator().run_with_crashes(app, scenario)
    assert not started

    WorkSimulator().run(app, scenario, schedules=True)
    assert {"refresh", "consume"} == started


def test_a_running_app_is_refused_and_goes_on() -> None:
    app = App("local://")

    @app.task
    def echo(number: int) -> int:
        return number

    with SyncApp(app) as jobs:
        run = jobs.submit(echo, 1)
        with pytest.raises(ConfigError, match=r"SyncApp\(app\).close\(\)"):
            WorkSimulator().run(app, lambda: asyncio.sleep(0))

        assert 1 == run.result()


def test_a_task_can_use_a_task_group_of_anyio() -> None:
    app, done = App("local://"), list[int]()

    async def finish(number: int) -> None:
        done.append(number)

    @app.task(retries=0)
    async def fan_out() -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(finish, 1)

    async def scenario() -> None:
        await (await fan_out.submit()).result()

    WorkSimulator().run(app, scenario)

    assert [1] == done
