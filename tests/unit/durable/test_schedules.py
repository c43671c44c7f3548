"""Cron and singletons. The simulated clock starts on 14 November 2023 at 22:13:20 UTC."""

from __future__ import annotations

import asyncio
import sys
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from cache.database.jobs.cron import Schedule
from cache.durable import App, Tick, now, sleep, token
from cache.errors import ConfigError
from tests.unit.durable.worlds import (
    crash,
    deploy,
    elapsed,
    simulate,
    simulate_crashes,
    wait,
)

HOUR = 3600


def hourly(seconds: float = 0) -> tuple[App, list[tuple[int, int]]]:
    app, ticks = App("local://"), list[tuple[int, int]]()

    @app.cron("0 * * * *")
    async def report(tick: Tick) -> None:
        ticks.append((tick.at.hour, tick.missed))
        await sleep(seconds)

    return app, ticks


def test_each_tick_has_one_run_whichever_write_is_lost() -> None:
    app, ticks = hourly()

    async def scenario() -> object:
        ticks.clear()
        await wait(2 * HOUR)
        return [(one.id, one.state) for one in (await app.report()).runs()], list(
            dict.fromkeys(ticks)
        )

    passes = simulate_crashes(app, scenario)

    runs = [(f"report::2023-11-{at}:00:00+00:00", "done") for at in ("14T23", "15T00")]
    assert [(runs, [(23, 0), (0, 0)])] * len(passes) == passes


def test_ticks_that_no_worker_saw_become_one() -> None:
    app, ticks = hourly()

    async def scenario() -> object:
        await app.close()
        await wait(4 * HOUR)
        await app.start()
        await wait(1)
        (schedule,) = (await app.report()).schedules()
        await wait(HOUR)
        return schedule.missed, schedule.next

    assert (3, datetime(2023, 11, 15, 3, tzinfo=UTC).timestamp()) == simulate(app, scenario)
    assert [(2, 3), (3, 0)] == ticks


@pytest.mark.parametrize(
    ("when", "at"), [("0 */5 * * * *", "11-14 23:10:00"), ("30 2 * 1-10 *", "10-31 02:30:00")]
)
def test_a_leap_of_the_clock_leads_to_the_latest_tick_without_counting_all_others(
    when: str, at: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host without a hardware clock boots in 1970 (APScheduler #35)."""
    monkeypatch.setattr("cache.durable.worker.duties.MISSED_MAX", 5)
    app, ticks = App("local://"), list[tuple[str, int]]()

    @app.cron(when, tz="Europe/Berlin")
    async def report(tick: Tick) -> None:
        ticks.append((f"{tick.at:%Y-%m-%d %T}", tick.missed))

    async def scenario() -> None:
        clock: Any = app._session.client.clock
        clock.skew = 48 * 365.25 * 24 * HOUR
        await wait(65)

    simulate(app, scenario)

    assert [(f"2071-{at}", 5)] == ticks


def test_one_tick_runs_at_a_time() -> None:
    app, ticks = hourly(2.5 * HOUR)

    simulate(app, lambda: wait(6 * HOUR))

    assert [(23, 0), (1, 1), (4, 2)] == ticks


def test_a_call_by_hand_takes_turns_with_the_ticks_if_its_key_names_the_task() -> None:
    app, starts = App("local://"), list[float]()

    @app.cron("* * * * *")
    async def report(tick: Tick) -> None:
        starts.append(elapsed())
        await wait(30)

    async def scenario() -> None:
        await wait(45)
        await report.options(key="report::by-hand").submit(Tick(datetime(2023, 1, 1, tzinfo=UTC)))
        await wait(30)

    simulate(app, scenario)

    assert [40, 70] == starts


def test_failed_ticks_that_are_retried_execute_one_at_a_time() -> None:
    app, events = App("local://"), list[str]()

    @app.cron("0 * * * *", retries=0)
    async def report(tick: Tick) -> None:
        if elapsed() < 2 * HOUR:
            raise OSError("down")
        events.append("start")
        await wait(HOUR / 2)
        events.append("end")

    async def scenario() -> object:
        await wait(2.5 * HOUR)
        for failed in (await app.report()).runs():
            await app.run(failed.id).retry()
        await wait(1.6 * HOUR)
        return events[:6]

    assert ["start", "end"] * 3 == simulate(app, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "day", [datetime(2024, 3, 30, tzinfo=UTC), datetime(2024, 10, 26, tzinfo=UTC)]
)
@pytest.mark.parametrize("when", ["30 2 * * *", "15 30 2 * * *"])
def test_a_skipped_or_repeated_local_time_ticks_once(day: datetime, when: str) -> None:
    app, ticks = App("local://"), list[tuple[int, int]]()
    app.cron(when, tz="Europe/Berlin", name="nightly")(
        lambda tick: ticks.append((tick.at.toordinal() - day.toordinal(), tick.missed))
    )

    async def scenario() -> None:
        clock: Any = app._session.client.clock
        clock.skew = day.timestamp() - clock.wall()
        await wait(120)
        ticks.clear()
        await wait(3 * 24 * HOUR - 120)

    simulate(app, scenario)

    assert [(0, 0), (1, 0), (2, 0)] == ticks


@pytest.mark.parametrize(
    ("when", "expected"),
    [
        ("30 2 * * *", ["28 02:30:00+0100", "29 02:30:00+0100"]),
        ("*/20 * * * * *", ["27 02:10:40+0100", "27 02:11:00+0100"]),
    ],
)
def test_a_schedule_that_begins_in_a_repeated_hour_has_no_tick_in_the_past(
    when: str, expected: list[str]
) -> None:
    zone = ZoneInfo("Europe/Berlin")
    start = datetime(2024, 10, 27, 2, 10, 20, tzinfo=zone, fold=1)

    ticks = Schedule(when, zone).after(start.timestamp())

    assert expected == [f"{next(ticks):%d %T%z}" for _ in expected]


@pytest.mark.parametrize(
    ("when", "tz", "text"),
    [
        ("nightly", "UTC", r"when='nightly'.*as in '0 3 \* \* \*'"),
        ("0 0 30 2 *", "UTC", "when='0 0 30 2"),
        ("0 3 * * *", "Berlin", "tz='Berlin': unknown time zone"),
        ("0 3 * * *", "UTC", "must take one parameter, a Tick"),
    ],
)
def test_a_bad_schedule_is_refused(when: str, tz: str, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        App("local://").cron(when, tz=tz)(lambda: None)


def test_a_singleton_restarts_with_a_growing_pause_and_a_rising_token() -> None:
    app, starts = App("local://"), list[tuple[float, int]]()

    @app.singleton
    async def consume() -> None:
        starts.append((elapsed(), token()))
        if len(starts) < 3:
            raise OSError("down")
        await wait(HOUR)

    async def scenario() -> object:
        await wait(10)
        (status,) = (await app.report()).singletons()
        await crash(app)
        return status.name, status.error

    assert ("consume", "OSError: down") == simulate(app, scenario)
    instants, tokens = zip(*starts, strict=True)
    assert [0, 1, 3, 10] == [int(at) for at in instants]
    assert tokens[0] == tokens[2] < tokens[3]


def test_a_singleton_restarts_after_its_own_asyncio_task_was_cancelled() -> None:
    """In Python 3.11, a `TaskGroup` that failed also leaves its task marked as cancelled."""
    app, starts = App("local://"), list[int]()

    @app.singleton
    async def consume() -> None:
        starts.append(int(elapsed()))
        if len(starts) == 1 and (task := asyncio.current_task()):
            task.cancel()
        await wait(HOUR)

    async def scenario() -> object:
        await wait(10)
        return [one.error for one in (await app.report()).singletons()]

    assert ["RuntimeError: other code cancelled the asyncio task of consume"] == simulate(
        app, scenario
    )
    assert [0, 1] == starts


def test_a_task_cannot_be_declared_again_as_a_schedule() -> None:
    """It would count as a blocking function, and fail at each tick."""
    app = App("local://")

    @app.cron("0 3 * * *")
    async def report(tick: Tick) -> None: ...

    with pytest.raises(ConfigError, match="report is a task already"):
        app.cron("0 15 * * *", name="afternoon")(report)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="Python 3.11 has no eager tasks")
def test_a_singleton_runs_on_a_loop_with_eager_tasks() -> None:
    """An eager task begins before the call that creates it has returned."""
    app, started = App("local://"), asyncio.Event()

    @app.singleton
    async def relay() -> None:
        started.set()

    async def scenario() -> None:
        asyncio.get_running_loop().set_task_factory(vars(asyncio)["eager_task_factory"])
        async with app, asyncio.timeout(10):
            await started.wait()

    asyncio.run(scenario())


def test_a_changed_schedule_waits_for_the_last_tick_of_the_old_one() -> None:
    old, new, starts = App("local://"), App("local://"), []

    async def report(tick: Tick) -> None:
        starts.append(tick.at)
        await sleep("1h")

    old.cron("* * * * *")(report)
    new.cron("*/2 * * * *")(report)

    async def scenario() -> None:
        await wait(90)
        await deploy(old, new)
        await wait(600)
        await new.close()

    simulate(old, scenario)

    assert 1 == len(set(starts))


def test_a_removed_schedule_has_no_next_tick_until_it_comes_back() -> None:
    (old, ticks), new = hourly(), App("local://")

    @old.singleton
    async def feed() -> None:
        await wait(9 * HOUR)

    async def listed(app: App) -> tuple[list[bool], int]:
        await wait(1)
        report = await app.report()
        return [one.next is not None for one in report.schedules()], len(report.singletons())

    async def scenario() -> None:
        for hours in (0, 2):
            await deploy(old, new)
            assert ([False], 0) == await listed(new)
            await wait(hours * HOUR)
            await deploy(new, old)
            assert ([True], 1) == await listed(old)

    simulate(old, scenario)

    assert [1] == [missed for _, missed in ticks]


def test_daily_ticks_at_midnight() -> None:
    app, ticks = App("local://"), list[datetime]()

    @app.cron("@daily")
    async def report(tick: Tick) -> None:
        ticks.append(tick.at)

    simulate(app, lambda: wait(3 * HOUR))

    assert [datetime(2023, 11, 15, tzinfo=UTC)] == ticks


def test_a_range_of_weekdays_that_wraps_is_refused_with_the_remedy() -> None:
    with pytest.raises(ConfigError, match="write 'fri-sat,sun'"):
        App("local://").cron("0 3 * * mon-sun")

    App("local://").cron("0 3 * * fri-sat,sun")


def test_a_schedule_is_added_paused_and_removed_at_run_time():
    app, calls = App("local://"), []

    @app.task
    async def digest(user: str) -> None:
        calls.append((user, round(elapsed() / HOUR)))

    async def scenario():
        await app.schedules.add("ada", "13 * * * *", digest, ["ada"])
        await app.schedules.add("bob", "13 * * * *", digest, kwargs={"user": "bob"})
        await wait(1.5 * HOUR)
        assert await app.schedules.pause("ada")
        assert await app.schedules.remove("bob")
        await crash(app)
        await wait(2 * HOUR)
        (paused,) = await app.schedules.list()
        assert (True, None, "done") == (paused.is_paused, paused.next, paused.last.state)
        assert await app.schedules.resume("ada")
        await wait(HOUR)
        return await app.schedules.pause("nobody")

    assert not simulate(app, scenario)
    assert [("ada", 1), ("ada", 4), ("bob", 1)] == sorted(calls)


def test_a_declared_schedule_stays_paused_after_a_restart_and_cannot_be_removed():
    app, ticks = App("local://"), []
    app.cron("@hourly", name="report")(lambda tick: ticks.append(tick))  # noqa: PLW0108

    async def scenario():
        await app.schedules.pause("report")
        await deploy(app, app)
        await wait(3 * HOUR)
        with pytest.raises(ConfigError, match="pause it, or change the code"):
            await app.schedules.remove("report")

    simulate(app, scenario)

    assert [] == ticks


@pytest.mark.parametrize(
    "when", ["*/90 * * * *", "*/300 * * * * *", "0 */36 * * *", "0 0 1 1-12/13 *"]
)
def test_a_step_beyond_its_field_is_refused(when):
    with pytest.raises(ConfigError, match="counts within the field"):
        App("local://").cron(when)


def test_a_run_and_a_sleep_end_at_a_local_time_after_a_change_of_clocks():
    app, times = App("local://"), []
    when = datetime(2024, 4, 1, 9, tzinfo=ZoneInfo("Europe/Berlin"))

    @app.task
    async def remind() -> None:
        times.append(await now())
        await sleep(when.replace(month=11))
        times.append(await now())

    async def scenario():
        with pytest.raises(ConfigError, match="has no time zone"):
            remind.options(delay=when.replace(tzinfo=None))
        await (await remind.options(delay=when).submit()).result()

    simulate(app, scenario)

    assert [7, 8] == [round(one.hour + one.minute / 60) for one in times]


@pytest.mark.parametrize(
    ("name", "cause"), [("digest", "no parameter user"), ("new", "lacks its task")]
)
def test_an_added_schedule_that_a_deploy_strands_is_reported_and_can_be_replaced(name, cause):
    old, new, calls = App("local://"), App("local://"), []
    before = old.task(lambda user: None, name="digest")
    after = new.task(lambda to: calls.append(to), name=name)  # noqa: PLW0108

    async def scenario():
        await old.schedules.add("ada", "@hourly", before, ["ada"])
        await deploy(old, new)
        (difference,) = await new.check()
        await wait(HOUR)
        await new.schedules.add("ada", "@hourly", after, ["ada"])
        await wait(HOUR)
        return difference.text

    assert cause in simulate(old, scenario)
    assert {"ada"} == set(calls)
