"""Tasks with `on=`, which run in any selected worker that has a free slot, and priorities."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from cache.cluster import LimitsConfig
from cache.durable import (
    App,
    AppConfig,
    Fatal,
    Run,
    RunState,
    Task,
    TaskFailedError,
    UsageError,
    Why,
    Workers,
    call_id,
    gather,
    restart,
    sleep,
    token,
    version,
)
from cache.durable.host.files import LogFile
from cache.durable.member import Member
from cache.durable.messages import Cancel, Request, Reserve, ShardResponse, Stage
from cache.durable.owner.dispatch import Dispatcher
from cache.durable.owner.owner import Owner
from cache.durable.store import shard_of
from cache.errors import ConfigError, NoQuorumError, RemoteProtocolError, UnavailableError
from tests.simulations.placement import run_seed
from tests.unit.durable.worlds import (
    Cluster,
    Host,
    Worker,
    crash,
    deploy,
    elapsed,
    simulate,
    simulate_cluster,
    simulate_crashes,
    simulate_host,
    wait,
)

ANY = Workers()
GPU = Workers(tags=["gpu"])


class Code:
    """The tasks of one worker. `events` has the start and the end of each call, with the worker's name."""

    def __init__(self, events: list[str], config: AppConfig) -> None:
        app = self.app = App("local://", config)
        name = config.worker_name or ""

        @app.task(on=ANY, retries=0)
        async def work(seconds: float) -> str:
            events.append(f"{name} starts")
            try:
                await wait(seconds)
            except asyncio.CancelledError:
                events.append(f"{name} is cancelled")
                raise
            events.append(f"{name} ends")
            return name

        @app.task(retries=0)
        async def flow(seconds: float) -> list[str]:
            return [await work.options(on=GPU)(seconds), name]

        self.work, self.flow = work, flow


@dataclass
class Site:
    """Workers on one host, each with settings of its own."""

    events: list[str] = field(default_factory=list)
    config: AppConfig = field(default_factory=AppConfig)
    host: Host[Code] = field(init=False)

    async def start(self, name: str, **settings: Any) -> Worker[Code]:
        self.config = AppConfig(worker_name=name, session_ttl=2, **settings)
        worker = await self.host.start()
        await wait(1)
        return worker

    def key_of(self, worker: Worker[Code]) -> str:
        """Return a key whose run the worker owns."""
        owned = worker.owned()
        return next(key for key in map(str, range(1000)) if shard_of(key) in owned)


def on_host(scenario: Callable[[Site], Coroutine[Any, Any, None]]) -> Callable[[Path], None]:
    def test(tmp_path: Path) -> None:
        site = Site()

        async def run(host: Host[Code]) -> None:
            site.host = host
            await scenario(site)

        simulate_host(tmp_path, lambda: Code(site.events, site.config), run)

    return pytest.mark.slow(test)


async def results(worker: Worker[Code], on: Workers, count: int, seconds: float = 1) -> list[str]:
    async def all_of() -> list[str]:
        runs = [await worker.code.work.options(on=on).submit(seconds) for _ in range(count)]
        return [await run.result() for run in runs]

    return await worker.run(all_of())


@on_host
async def test_a_run_executes_only_in_the_selected_workers(site: Site) -> None:
    a = await site.start("a", bodies_max=1)
    await site.start("b", bodies_max=1, tags=["gpu"], resources={"cpu": 2})
    await site.start("c", bodies_max=1, tags=["gpu", "ssd"], resources={"cpu": 8})

    for on, expected in [
        (ANY, "abc"),
        (GPU, "bc"),
        (Workers(tags=["gpu", "ssd"]), "c"),
        (Workers(names=["a", "b"]), "ab"),
        (Workers(excluded=["b"]), "ac"),
        (Workers(resources={"cpu": 4}), "c"),
        (Workers(tags=["gpu"], excluded=["c"]), "b"),
    ]:
        assert set(expected) == set(await results(a, on, 6)), on


@on_host
async def test_a_run_waits_for_a_worker_that_fits_and_holds_up_no_other(site: Site) -> None:
    a = await site.start("a", bodies_max=1)
    run = await a.run(a.code.work.options(on=GPU).submit(0))
    await wait(60)

    assert ["a"] == await results(a, ANY, 1)
    assert Why.WORKER == (await a.run(run.status())).why
    await site.start("b", tags=["gpu"])
    assert "b" == await a.run(run.result())


@on_host
async def test_an_owner_without_a_free_slot_lets_another_worker_compute(site: Site) -> None:
    a = await site.start("a", bodies_max=1)
    await site.start("b", bodies_max=1)
    prefix = site.key_of(a)

    runs = [await a.run(a.code.work.options(key=f"{prefix}::{one}").submit(9)) for one in "12"]

    assert ["a", "b"] == [await a.run(run.result()) for run in runs]
    assert ["a starts", "b starts", "a ends", "b ends"] == site.events


@on_host
async def test_runs_of_all_owners_share_the_resources_of_a_worker(site: Site) -> None:
    a = await site.start("a")
    await site.start("b", resources={"cpu": 5})

    await results(a, Workers(resources={"cpu": 2}), 12, seconds=10)

    levels = [
        site.events[:end].count("b starts") - site.events[:end].count("b ends") for end in range(25)
    ]
    assert (2, 0) == (max(levels), levels[-1])


async def queue_up(site: Site, owner: Worker[Code], priority: int) -> Run[str]:
    """Submit a run of ten seconds that `owner` stores, and that needs a GPU."""
    key = f"{site.key_of(owner)}::{priority}"
    run = await owner.run(owner.code.work.options(key=key, on=GPU, priority=priority).submit(10))
    await wait(0.1)
    return run


@on_host
async def test_an_urgent_run_does_not_wait_at_the_priority_of_an_earlier_one(site: Site) -> None:
    a, b = await site.start("a"), await site.start("b", tags=["gpu"], bodies_max=1)
    await queue_up(site, b, 1)
    await queue_up(site, b, 0)
    await queue_up(site, a, -5)
    await wait(9.5)

    urgent = await queue_up(site, a, 5)
    await wait(1)

    assert RunState.RUNNING == (await a.run(urgent.status())).state


@on_host
async def test_a_run_does_not_inherit_the_priority_of_a_cancelled_one(site: Site) -> None:
    a, b = await site.start("a"), await site.start("b", tags=["gpu"], bodies_max=1)
    await queue_up(site, b, 1)
    normal, urgent = await queue_up(site, b, 0), await queue_up(site, a, 5)
    await queue_up(site, a, -5)
    await wait(9.5)

    await a.run(urgent.cancel())
    await wait(1)

    assert RunState.RUNNING == (await b.run(normal.status())).state


@on_host
async def test_the_run_of_a_killed_worker_starts_elsewhere_within_a_second(site: Site) -> None:
    a, b = await site.start("a"), await site.start("b", tags=["gpu"])
    run = await a.run(a.code.work.options(key=site.key_of(a), on=GPU).submit(100))
    await site.start("c", tags=["gpu"])

    b.kill()
    await wait(1)

    assert ["b starts", "c starts"] == site.events
    assert "c" == await a.run(run.result())
    assert 0 == (await a.run(run.status())).failures


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.parametrize("concurrency", [None, 1, 2])
def test_a_run_keeps_its_turn_in_the_queue_when_its_worker_is_gone(
    tmp_path: Path, concurrency: int | None, is_killed: bool
) -> None:
    starts = list[int]()
    gpu = AppConfig(tags=["gpu"], bodies_max=1, session_ttl=2, leave_timeout=1)
    configs = iter([AppConfig(weight=100, session_ttl=2), gpu, gpu])

    class Queued:
        def __init__(self) -> None:
            self.app = App("local://", next(configs))

            @self.app.task(on=GPU, queue="q", concurrency=concurrency)
            async def work(number: int) -> None:
                starts.append(number)
                await wait(5)

            self.work = work

    async def scenario(host: Host[Queued]) -> None:
        owner, first = await host.start(), await host.start()
        await wait(1)
        runs = [await owner.run(owner.code.work.submit(number)) for number in range(3)]
        await wait(1)
        if is_killed:
            first.kill()
        else:
            await first.close()
        await wait(1)
        await host.start()
        await owner.run(runs[-1].result())
        assert shard_of("q") in owner.owned()

    simulate_host(tmp_path, Queued, scenario)

    assert [0, 0, 1, 2] == starts


@on_host
async def test_a_worker_cancels_the_call_of_a_killed_owner(site: Site) -> None:
    a, b = await site.start("a"), await site.start("b", tags=["gpu"])
    run = await a.run(a.code.work.options(key=site.key_of(a), on=GPU).submit(100))
    await wait(1)

    a.kill()

    assert "b" == await b.run(b.code.work.run(run.id).result())
    assert ["b starts", "b is cancelled", "b starts", "b ends"] == site.events


@on_host
async def test_a_worker_cancels_a_call_for_which_its_living_owner_no_longer_asks(
    site: Site,
) -> None:
    a, _ = await site.start("a"), await site.start("b", tags=["gpu"])
    await a.run(a.code.work.options(key=site.key_of(a), on=GPU).submit(100))
    await wait(1)

    async def hang(*_: object) -> None:
        await wait(100)

    with mock.patch.object(Dispatcher, "_call_worker", hang):
        await wait(2 * site.config.session_ttl)

    assert ["b starts", "b is cancelled"] == site.events


@on_host
async def test_a_run_that_kills_three_workers_fails(site: Site) -> None:
    a = await site.start("a")
    run = await a.run(a.code.work.options(on=GPU).submit(100))

    for name in "bcd":
        (await site.start(name, tags=["gpu"])).kill()
        await wait(1)

    with pytest.raises(TaskFailedError, match="died or hung 3 times"):
        await a.run(run.result())


@on_host
async def test_the_death_of_its_owner_is_no_crash_of_a_run_in_another_worker(site: Site) -> None:
    a = await site.start("a", crashes_max=1)
    b = await site.start("b", tags=["gpu"], crashes_max=1)
    run = await a.run(a.code.work.options(key=site.key_of(a), on=GPU).submit(100))
    await wait(1)

    a.kill()

    assert "b" == await b.run(b.code.work.run(run.id).result())


@on_host
async def test_a_run_whose_owner_and_worker_die_together_has_crashed(site: Site) -> None:
    a, b = await site.start("a"), await site.start("b", tags=["gpu"])
    run = await a.run(a.code.work.options(key=site.key_of(a), on=GPU).submit(100))
    await wait(1)

    a.kill()
    b.kill()
    c = await site.start("c", tags=["gpu"], crashes_max=1)

    with pytest.raises(TaskFailedError, match="died or hung"):
        await c.run(c.code.work.run(run.id).result())


@on_host
async def test_runs_that_have_seen_two_crashes_execute_one_at_a_time(site: Site) -> None:
    a = await site.start("a")
    for one in "12":
        await a.run(a.code.work.options(key=f"{site.key_of(a)}::{one}", on=GPU).submit(10))
    for name in "bc":
        (await site.start(name, tags=["gpu"])).kill()
        await wait(1)

    await site.start("d", tags=["gpu"])
    await wait(25)

    assert ["d starts", "d ends"] * 2 == [one for one in site.events if one.startswith("d")]


@on_host
async def test_a_run_keeps_its_slot_while_the_disk_is_full(site: Site) -> None:
    a = await site.start("a", crashes_max=1)
    await site.start("b", tags=["gpu"], bodies_max=1, crashes_max=1)
    task, key = a.code.work, site.key_of(a)
    runs = [await a.run(task.options(key=f"{key}::{one}", on=GPU).submit(1)) for one in "123"]

    with mock.patch.object(LogFile, "append", side_effect=OSError(errno.ENOSPC, "No space left")):
        await wait(10)

    assert ["b"] * 3 == [await a.run(run.result()) for run in runs]
    assert ["b starts", "b ends"] * 3 == site.events


@on_host
async def test_a_leaving_worker_finishes_its_calls_and_takes_no_more(site: Site) -> None:
    a, b = await site.start("a"), await site.start("b", tags=["gpu"], bodies_max=1)
    task, key = a.code.work, site.key_of(a)
    runs = [await a.run(task.options(key=f"{key}::{one}", on=GPU).submit(10)) for one in "12"]
    await wait(1)

    await b.close()

    assert ["b starts", "b ends"] == site.events
    assert [RunState.DONE, RunState.WAITING] == [(await a.run(run.status())).state for run in runs]


@on_host
async def test_deploys_that_interrupt_a_long_call_do_not_count_as_crashes(site: Site) -> None:
    a = await site.start("a", weight=100)
    run = await a.run(a.code.work.options(key=site.key_of(a), on=GPU).submit(1000))

    for name in "bcde":
        await (await site.start(name, tags=["gpu"])).close()
    await site.start("f", tags=["gpu"])

    assert "f" == await a.run(run.result())


@on_host
async def test_a_leave_that_is_too_short_for_the_owner_to_see_is_no_crash(site: Site) -> None:
    a = await site.start("a", weight=100, crashes_max=1)
    run = await a.run(a.code.work.options(key=site.key_of(a), on=GPU).submit(10))

    for name in "bcd":
        await (await site.start(name, tags=["gpu"], leave_timeout=0.001)).close()
    await site.start("e", tags=["gpu"])

    assert "e" == await a.run(run.result())


@pytest.mark.slow
def test_a_changed_run_continues_when_the_worker_with_old_code_is_replaced(tmp_path: Path) -> None:
    def old_render() -> None: ...

    def new_render(size: int) -> None: ...

    class Release:
        def __init__(self, function: Callable[..., None], tags: list[str]) -> None:
            self.app = App("local://", AppConfig(tags=tags, weight=1 if tags else 100))
            self.render = self.app.task(function, name="render", on=GPU, queue="q")

    async def scenario(host: Host[Release]) -> list[RunState]:
        owner = await host.start()
        run = await owner.run(owner.code.render.submit(2))
        states = []
        for _ in range(2):
            worker = await host.start()
            await wait(2)
            assert shard_of("q") in owner.owned()
            states.append((await owner.run(run.status())).state)
            await worker.close()
        return states

    releases = [Release(new_render, []), Release(old_render, ["gpu"]), Release(new_render, ["gpu"])]
    states = simulate_host(tmp_path, lambda: releases.pop(0), scenario)

    assert [RunState.CHANGED, RunState.DONE] == states


def test_a_worker_with_an_earlier_version_gets_only_the_runs_of_that_version(
    tmp_path: Path,
) -> None:
    class Release:
        def __init__(self, number: int, tags: list[str]) -> None:
            async def render() -> int:
                return number

            self.app = App("local://", AppConfig(tags=tags, weight=1 if tags else 100))
            self.render = self.app.task(version=number, on=GPU, queue="q")(render)

    async def scenario(host: Host[Release]) -> list[int]:
        owner, old = await host.start(), await host.start()
        await wait(1)
        assert shard_of("q") in owner.owned()
        later, earlier = [await one.run(one.code.render.submit()) for one in (owner, old)]
        first = await old.run(earlier.result())
        await host.start()
        return [first, await owner.run(later.result())]

    releases = [Release(2, []), Release(1, ["gpu"]), Release(2, ["gpu"])]

    assert [1, 2] == simulate_host(tmp_path, lambda: releases.pop(0), scenario)


@on_host
async def test_a_workflow_calls_a_placed_task_as_a_step_and_cancels_it(site: Site) -> None:
    a = await site.start("a")
    await site.start("b", tags=["gpu"])
    key = site.key_of(a)
    run = await a.run(a.code.flow.options(key=f"{key}::1").submit(1))
    assert ["b", "a"] == await a.run(run.result())

    run = await a.run(a.code.flow.options(key=f"{key}::2").submit(100))
    await wait(1)
    await a.run(run.cancel())
    await wait(1)

    assert ["b starts", "b ends", "b starts", "b is cancelled"] == site.events


@pytest.mark.slow
def test_runs_with_many_selections_do_not_fill_the_connection() -> None:
    configs = [AppConfig(), AppConfig(resources={"memory": 100}), AppConfig()]

    async def scenario(cluster: Cluster[Code]) -> None:
        owner, worker, _ = await cluster.start_all()
        own, other = (Site().key_of(one) for one in (owner, worker))

        async def submit(key: str, memory: int, seconds: float) -> Run[str]:
            task = owner.code.work.options(key=key, on=Workers(resources={"memory": memory}))
            return await owner.run(task.submit(seconds))

        first = await submit(own, 100, 20)
        runs = [await submit(f"{own}::{memory}", memory, 0) for memory in range(1, 41)]
        runs.append(await submit(other, 1, 0))

        assert RunState.RUNNING == (await owner.run(first.status())).state
        assert [""] * 41 == [await owner.run(run.result()) for run in runs]

    limits = LimitsConfig(in_flight_max=32)
    simulate_cluster(lambda: Code([], configs.pop()), scenario, limits=limits)


def test_a_cancelled_call_occupies_its_resources_until_it_has_cleaned_up() -> None:
    app, events = App("local://", AppConfig(resources={"gpu": 1})), list[str]()

    @app.task(on=Workers(resources={"gpu": 1}))
    async def render(seconds: float) -> None:
        events.append("starts")
        try:
            await wait(seconds)
        finally:
            await wait(3)
            events.append("ends")

    async def scenario() -> None:
        first = await render.submit(100)
        await wait(1)
        second = await render.submit(0)
        await first.cancel()
        await second.result()

    simulate(app, scenario)

    assert ["starts", "ends"] * 2 == events


def test_a_placed_step_has_one_run_whichever_write_is_lost() -> None:
    app, ids = App("local://"), set[str]()

    @app.task(on=ANY)
    async def double(number: int) -> int:
        ids.add(call_id())
        return 2 * number

    @app.task
    async def flow() -> int:
        return await double(21)

    async def scenario() -> tuple[int, int]:
        ids.clear()
        return await (await flow.submit()).result(), len(ids)

    assert {(42, 1)} == set(simulate_crashes(app, scenario))


def test_a_cancelled_workflow_cancels_its_placed_step_whichever_write_is_lost() -> None:
    app = App("local://")

    @app.task(on=ANY)
    async def render() -> None:
        await wait(60)

    @app.task
    async def flow() -> None:
        await render()

    async def scenario() -> RunState:
        run = await flow.submit()
        await wait(1)
        await run.cancel()
        await wait(1)
        (child,) = (await app.report()).runs(task="render")
        return child.state

    assert {RunState.CANCELLED} == set(simulate_crashes(app, scenario))


def test_a_retry_of_all_failed_runs_executes_a_placed_step_once() -> None:
    """The workflow's retry makes a new run for the step, and nobody awaits the old one."""
    app, calls = App("local://"), list[str]()

    @app.task(on=Workers())
    async def charge() -> None:
        calls.append(call_id())
        if len(calls) == 1:
            raise Fatal("declined")

    @app.task
    async def flow() -> None:
        await charge()

    async def scenario() -> dict[str, bool]:
        await flow.submit()
        await wait(1)
        failed = (await app.report()).runs(state="failed")
        retried = {one.task: await app.run(one.id).retry() for one in failed}
        await wait(1)
        return retried

    assert {flow.name: True, charge.name: False} == simulate(app, scenario)
    assert 2 == len(calls)


def test_a_placed_step_raises_its_own_error_and_runs_anew_in_a_retry() -> None:
    app, errors = App("local://"), [KeyError("first"), Fatal("second")]
    seen: list[str] = []

    @app.task(on=ANY, retries=0)
    async def flaky() -> str:
        if errors:
            raise errors.pop(0)
        return "done"

    @app.task
    async def flow() -> str:
        try:
            return await flaky()
        except KeyError as error:
            seen.append(repr(error))
            raise

    async def scenario() -> str:
        run = await flow.submit()
        with pytest.raises(TaskFailedError, match="second"):
            await run.result()
        await run.retry()
        return await run.result()

    assert "done" == simulate(app, scenario)
    assert ["KeyError('first')"] == seen


@pytest.mark.parametrize("options", [{}, {"on": ANY}])
def test_a_step_keeps_its_call_id_in_each_attempt_of_its_workflow(options: Any) -> None:
    app, ids = App("local://"), list[str]()

    @app.task(retries=0, **options)
    async def charge() -> None:
        ids.append(call_id())
        if len(ids) == 1:
            raise TimeoutError

    @app.task
    async def flow() -> None:
        await charge()

    async def scenario() -> None:
        await (await flow.options(key="order").submit()).result()

    simulate(app, scenario)
    assert ["order/1", "order/1"] == ids


def test_a_placed_task_times_out_may_block_and_makes_no_steps() -> None:
    app = App("local://")

    @app.task(on=ANY, timeout=3, retries=0)
    async def hang() -> None:
        await wait(100)

    @app.task(on=ANY)
    async def nap() -> None:
        await sleep(1)

    @app.task(on=ANY)
    def block() -> str:
        return call_id()

    async def scenario() -> None:
        with pytest.raises(TaskFailedError, match="hang took over timeout=3 s"):
            await (await hang.submit()).result()
        assert 3 == round(elapsed())
        with pytest.raises(TaskFailedError, match="without on="):
            await (await nap.submit()).result()
        assert "key" == await (await block.options(key="key").submit()).result()

    simulate(app, scenario)


def test_a_placed_task_gets_the_token_of_its_owner_and_the_version_of_its_run() -> None:
    app = App("local://")

    async def read() -> list[int]:
        return [token(), version()]

    local, placed = app.task(read), app.task(read, name="placed", on=ANY, version=2)

    async def scenario() -> None:
        owners_token, _ = await (await local.options(key="a::1").submit()).result()

        assert [owners_token, 2] == await (await placed.options(key="a::2").submit()).result()

    simulate(app, scenario)


def test_a_run_with_steps_keeps_them_when_its_task_gains_a_selection() -> None:
    calls: list[str] = []

    def load(**options: Any) -> tuple[App, Any]:
        app = App("local://")

        @app.task
        async def charge() -> None:
            calls.append("charge")

        async def flow() -> None:
            await charge()
            await sleep(100)

        return app, app.task(flow, **options)

    (old, flow), (new, _) = load(), load(on=ANY)

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        await deploy(old, new)
        await new.run(run.id).result()
        await new.close()

    simulate(old, scenario)
    assert ["charge"] == calls


@pytest.mark.parametrize("options", [{}, {"on": ANY}])
@pytest.mark.parametrize("crashes", [False, True])
def test_waiting_runs_start_by_priority_and_then_in_order(options: Any, crashes: bool) -> None:
    app, started = App("local://"), list[str]()

    @app.task(concurrency=1, priority=1, **options)
    async def work(name: str) -> None:
        started.append(name)
        await wait(1)

    async def scenario() -> None:
        await work.options(priority=9).submit("first")
        for name, priority in [("low", -1), ("a", None), ("high", 5), ("b", None), ("zero", 0)]:
            await work.options(priority=priority).submit(name)
        if crashes:
            await crash(app)
        await wait(10)

    simulate(app, scenario)
    assert ["first"] * (1 + crashes) + ["high", "a", "b", "zero", "low"] == started


def test_an_urgent_placed_run_does_not_wait_with_the_priority_of_an_earlier_one() -> None:
    app, started = App("local://", AppConfig(bodies_max=1)), list[str]()

    async def work(name: str) -> None:
        started.append(name)
        await wait(1)

    local, placed = app.task(work), app.task(work, name="placed", on=ANY)

    async def scenario() -> None:
        await local.submit("first")
        await placed.options(priority=-1).submit("low")
        await local.submit("plain")
        await placed.options(priority=1).submit("urgent")
        await wait(10)

    simulate(app, scenario)
    assert ["first", "urgent", "plain", "low"] == started


@pytest.mark.parametrize(
    "options",
    [
        {"queue": "q", "concurrency": 2},
        {"queue": "q", "concurrency": 2, "on": ANY},
        {"on": Workers(resources={"gpu": 2})},
    ],
)
def test_a_run_that_waits_for_a_slot_holds_nothing_that_an_urgent_one_needs(options: Any) -> None:
    app, started = App("local://", AppConfig(bodies_max=1, resources={"gpu": 2})), list[str]()

    async def note(name: str) -> None:
        started.append(name)
        await wait(1)

    plain = app.task(note, name="plain")
    first, second = (app.task(note, name=name, **options) for name in "ab")

    async def scenario() -> None:
        await plain.submit("running")
        for task, name, priority in [
            (first, "low 1", -1),
            (first, "low 2", -1),
            (first, "low 3", -1),
            (plain, "normal", 0),
            (second, "urgent 1", 1),
            (second, "urgent 2", 1),
        ]:
            await task.options(priority=priority).submit(name)
            await wait(0.1)
        await wait(10)

    simulate(app, scenario)
    assert ["running", "urgent 1", "urgent 2", "normal", "low 1", "low 2", "low 3"] == started


def test_a_run_that_needs_much_is_not_passed_by_later_ones() -> None:
    app, started = App("local://", AppConfig(resources={"cpu": 4})), list[str]()

    @app.task(on=Workers(resources={"cpu": 1}))
    async def work(name: str) -> None:
        started.append(name)
        await wait(1)

    async def scenario() -> None:
        await work.submit("small")
        await work.options(on=Workers(resources={"cpu": 4})).submit("large")
        await wait(0.1)
        await work.submit("later")
        await wait(10)

    simulate(app, scenario)
    assert ["small", "large", "later"] == started


def test_a_large_run_that_no_longer_waits_holds_up_no_small_one() -> None:
    app = App("local://", AppConfig(resources={"cpu": 4}))

    @app.task(on=Workers(resources={"cpu": 1}))
    async def work() -> None:
        await wait(60)

    async def scenario() -> RunState:
        await work.submit()
        large = await work.options(on=Workers(resources={"cpu": 4})).submit()
        await wait(0.1)
        small = await work.submit()
        await large.cancel()
        await wait(0.1)
        return (await small.status()).state

    assert RunState.RUNNING == simulate(app, scenario)


def test_a_backlog_of_large_runs_takes_turns_with_later_small_ones() -> None:
    app, started = App("local://", AppConfig(resources={"cpu": 4})), list[int]()

    @app.task(on=ANY)
    async def work(cpu: int) -> None:
        started.append(cpu)
        await wait(1)

    async def scenario() -> None:
        for cpu in [4, 4, 4, 4, 1, 1, 1]:
            await work.options(on=Workers(resources={"cpu": cpu})).submit(cpu)
            await wait(0.1)
        await wait(10)

    simulate(app, scenario)
    assert [4, 4, 1, 4, 1, 4, 1] == started


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda _: Workers(tags="gpu"), "tags='gpu': must be a list"),
        (lambda _: Workers(names=[""]), "names=.*1 to 256 characters"),
        (lambda _: Workers(resources={"cpu": 0.5}), "whole numbers of at least 1"),  # type: ignore[dict-item]  # The mistake.
        (lambda _: AppConfig(tags="gpu"), "tags='gpu': must be a list"),
        (lambda app: app.task(print, on="gpu"), r"on='gpu': must be Workers\(…\)"),
        (lambda app: app.task(print, priority=101), "from -100 to 100"),
        (lambda app: app.task(print).options(on=GPU), r"declare print with on=Workers\(\)"),
    ],
)
def test_a_malformed_selection_is_refused(make: Callable[[App], object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make(App("local://"))


def test_a_direct_call_cannot_choose_its_worker() -> None:
    code = Code([], AppConfig())

    with pytest.raises(UsageError, match="applies only to submit"):
        simulate(code.app, lambda: code.work.options(on=GPU)(0))


@pytest.mark.parametrize("queue", [None, "q"])
@pytest.mark.parametrize(
    "end", ["crashes", "late clean-up", "changed", "return", "raise", "restart"]
)
def test_a_workflow_leaves_no_placed_run_behind(end: str, queue: str | None) -> None:
    """In each case, the body does not see a cancellation at the placed step."""
    app, passes = App("local://", AppConfig(crashes_max=1)), list[None]()

    @app.task(on=GPU, queue=queue)
    async def render() -> None: ...

    @app.task(retries=1)
    async def flow() -> None:
        passes.append(None)
        if end == "crashes":
            await gather(render(), wait(60))
        elif end == "late clean-up":
            try:
                await sleep(60)
            finally:
                await render()
        elif len(passes) == 1:
            await render()
        elif end == "changed":
            await sleep(1)
        elif end == "raise":
            raise KeyError
        elif end == "restart" and len(passes) == 2:
            await restart()

    async def scenario() -> list[RunState]:
        run = await flow.submit()
        await wait(1)
        if end != "late clean-up":
            await crash(app)
            await wait(1)
        if end in ("late clean-up", "changed"):
            await run.cancel()
        await wait(30)
        return [one.state for one in (await app.report()).runs(task="render")]

    assert [RunState.CANCELLED] == simulate(app, scenario)


def test_the_next_owner_cancels_the_placed_run_of_a_failed_workflow() -> None:
    app = App("local://", AppConfig(crashes_max=1))

    @app.task(on=GPU)
    async def render() -> None: ...

    @app.task
    async def flow() -> None:
        await gather(render(), wait(60))

    async def scenario() -> bool:
        await flow.submit()
        await wait(1)
        await crash(app)
        await wait(30)
        return all(one.state.has_ended for one in (await app.report()).runs())

    assert {True} == set(simulate_crashes(app, scenario))


def test_a_failed_cancellation_of_a_placed_step_is_repeated_after_a_pause() -> None:
    app, attempts, serve = App("local://"), list[float](), Owner.serve

    @app.task(on=GPU)
    async def render() -> None: ...

    @app.task(retries=0, timeout=1)
    async def flow() -> None:
        await render()

    async def refuse(owner: Owner, request: Request) -> ShardResponse:
        if isinstance(request, Cancel) and request.operation == "abandoned":
            attempts.append(elapsed())
            if len(attempts) < 3:
                raise RemoteProtocolError("not understood")
        return await serve(owner, request)

    async def scenario() -> None:
        await flow.submit()
        await wait(30)

    with mock.patch.object(Owner, "serve", refuse):
        simulate(app, scenario)

    assert [0, 0.05, 0.15] == [round(one - attempts[0], 2) for one in attempts]


@pytest.mark.parametrize(("cleanup", "expected"), [(3, 4), (9, 10), (60, 11)])
@pytest.mark.parametrize("options", [{}, {"on": ANY}])
def test_a_cancelled_run_keeps_its_place_in_the_queue_while_it_cleans_up(
    options: dict[str, Any], cleanup: int, expected: int
) -> None:
    """The clean-up may outlast a lease, but not `cleanup_timeout`."""
    app, starts = App("local://"), list[int]()

    @app.task(concurrency=1, **options)
    async def work() -> None:
        starts.append(round(elapsed()))
        try:
            await wait(20)
        finally:
            await wait(cleanup)

    async def scenario() -> None:
        first, second = await work.submit(), await work.submit()
        await wait(1)
        await first.cancel()
        await second.result()

    simulate(app, scenario)

    assert [0, expected] == starts


@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_clean_up_waits_for_its_placed_step_without_a_slot(has_crashed: bool) -> None:
    """Its next step needs a slot again, or the spare one."""
    app, ends = App("local://", AppConfig(bodies_max=2)), list[int]()

    @app.task(on=ANY)
    async def refund() -> None: ...

    @app.task
    async def notify() -> None:
        await wait(1)
        ends.append(round(elapsed()))

    @app.task
    async def order() -> None:
        try:
            await sleep("1d")
        finally:
            await refund()
            await notify()

    async def scenario() -> None:
        runs = [await order.submit() for _ in range(6)]
        await wait(1)
        if has_crashed:
            await crash(app)
        await asyncio.gather(*(run.cancel() for run in runs))
        await wait(100)

    simulate(app, scenario)

    assert [2, 2, 2, 3, 3, 4] == ends


def _release_with(calls: list[str], **options: Any) -> tuple[App, Any]:
    """Return an app and its workflow, whose step has these options and makes a step if it may."""
    app = App("local://")

    @app.task
    async def prepare() -> None:
        calls.append("prepare")

    @app.task(**options)
    async def render() -> None:
        await prepare()
        await wait(100)
        calls.append(call_id())

    @app.task
    async def flow() -> None:
        await render()

    return app, flow


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"on": GPU, "queue": "a"}, {"on": ANY, "queue": "b"}),
        ({"on": GPU, "queue": "a"}, {"on": ANY}),
        ({"on": GPU}, {"on": ANY, "queue": "b"}),
        ({"on": GPU, "queue": "a"}, {}),
    ],
)
def test_an_open_step_keeps_its_run_when_its_queue_or_selection_changes(
    before: Any, after: Any, is_cancelled: bool
) -> None:
    calls = list[str]()
    (old, flow), (new, _) = _release_with(calls, **before), _release_with(calls, **after)

    async def scenario() -> None:
        await flow.options(key="order").submit()
        await wait(1)
        await deploy(old, new)
        await wait(1)
        if is_cancelled:
            await new.run("order").cancel()
        await wait(200)
        await new.close()

    simulate(old, scenario)
    assert ["prepare"] + ["order/1"] * (not is_cancelled) == calls


def test_an_open_step_keeps_its_inner_steps_when_its_task_gains_a_selection() -> None:
    calls = list[str]()
    (old, flow), (new, _) = _release_with(calls), _release_with(calls, on=ANY)

    async def scenario() -> None:
        await flow.options(key="order").submit()
        await wait(1)
        await deploy(old, new)
        await new.run("order").result()
        await new.close()

    simulate(old, scenario)
    assert ["prepare", "order/1"] == calls


@pytest.mark.slow
def test_a_worker_that_is_cut_off_from_the_store_cancels_its_calls_and_takes_no_more() -> None:
    events, ttl = list[str](), 2
    configs = [AppConfig(session_ttl=ttl, tags=tags) for tags in ([], ["gpu"], [])]

    async def scenario(cluster: Cluster[Code]) -> None:
        owner, worker, _ = await cluster.start_all()
        member = worker.code.app._caller.member
        assert member is not None
        task = owner.code.work.options(key=Site().key_of(owner), on=GPU)
        run = await owner.run(task.submit(100))
        await wait(1)

        with mock.patch.object(member.store, "_observe", side_effect=NoQuorumError("cut off")):
            await wait(ttl)
            assert [" starts", " is cancelled"] == events
            await wait(10)
            assert [" starts", " is cancelled"] == events

        assert "" == await owner.run(run.result())

    simulate_cluster(lambda: Code(events, configs.pop()), scenario)


@on_host
async def test_an_owner_cancels_its_call_in_a_worker_that_only_looks_hung(site: Site) -> None:
    a, b = await site.start("a"), await site.start("b", tags=["gpu"])
    await a.run(a.code.work.options(key=site.key_of(a), on=GPU).submit(100))
    await wait(1)

    with mock.patch.object(b.store, "_exchange", side_effect=OSError(errno.EMFILE, "No files")):
        await wait(1.25 * site.config.session_ttl)

    assert ["b starts", "b is cancelled"] == site.events


@pytest.mark.slow
def test_a_worker_refuses_to_start_if_a_result_may_not_fit_into_a_frame() -> None:
    """Otherwise the result would never reach the owner, and the run would count as crashed."""

    async def scenario(cluster: Cluster[Code]) -> None:
        with pytest.raises(ConfigError, match=r"payload_bytes_max=2097152.*frame_bytes_max"):
            await cluster.start()

    limits = LimitsConfig(value_bytes_max=1 << 20, frame_bytes_max=2 << 20)
    simulate_cluster(lambda: Code([], AppConfig()), scenario, size=1, limits=limits)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_work_ends_within_the_limits_and_leaves_nothing_behind(seed: int) -> None:
    """In these seeds, workers only join; also drain; and also die and hang."""
    run_seed(seed)


def test_a_worker_refuses_a_reservation_for_its_predecessor() -> None:
    """A worker with other tags may have had its address, and an owner may not know of the change yet."""
    app = App("local://")

    @app.task(on=Workers())
    async def render() -> None: ...

    async def scenario() -> list[Stage]:
        member = app._caller.running()
        requests = (
            Reserve(worker, "owner", worker, "render", Workers(), 0, is_suspect=False)
            for worker in ("predecessor", member._workplace.member)
        )
        return [(await member._computations.serve(one)).stage for one in requests]

    assert [Stage.GONE, Stage.RESERVED] == simulate(app, scenario)


def timed_render(*, retries: int) -> tuple[App, Task[[], str]]:
    """Return a workflow whose step times out while it waits for a placed task."""
    app = App("local://")

    @app.task(on=ANY)
    async def render() -> None:
        await wait(1000)

    @app.task(timeout=5, retries=retries)
    async def prepare() -> None:
        await render()

    @app.task(retries=0)
    async def flow() -> str:
        try:
            await prepare()
        except TimeoutError:
            return "late"
        return "ready"

    return app, flow


def test_a_placed_step_that_a_timeout_has_cancelled_begins_again_in_a_replay() -> None:
    """A crash may come between the cancellation of the step's run and the record of the timeout."""
    app, flow = timed_render(retries=0)

    async def scenario() -> tuple[str, set[RunState]]:
        result = await (await flow.submit()).result()
        await wait(1)
        return result, {one.state for one in (await app.report()).runs(task="render")}

    assert all(("late", {RunState.CANCELLED}) == one for one in simulate_crashes(app, scenario))


def test_a_timeout_cancels_a_placed_step_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """The retry discards the step's record, so nobody could cancel its run later."""
    (app, flow), ask = timed_render(retries=1), Member.call_owner

    async def ask_with_outage(member: Member, request: Request) -> ShardResponse:
        if isinstance(request, Cancel) and elapsed() < 30:
            await wait(10)
            raise UnavailableError("no worker served it in time")
        return await ask(member, request)

    async def scenario() -> list[RunState]:
        await (await flow.submit()).result()
        await wait(60)
        return [one.state for one in (await app.report()).runs(task="render")]

    monkeypatch.setattr(Member, "call_owner", ask_with_outage)

    assert [RunState.CANCELLED] * 2 == simulate(app, scenario)


@pytest.mark.slow
def test_a_reservation_has_the_lease_of_its_owner(tmp_path: Path) -> None:
    """The two have different timeouts while a deploy changes `session_ttl`."""
    events: list[str] = []
    configs = [
        AppConfig(worker_name="a", session_ttl=2),
        AppConfig(worker_name="b", session_ttl=30),
    ]

    async def scenario(host: Host[Code]) -> None:
        owner, _ = await host.start(), await host.start()
        await wait(1)
        work = owner.code.work.options(on=Workers(names=["b"]), key=Site().key_of(owner))
        run = await owner.run(work.submit(20))
        await owner.run(run.result())

    simulate_host(tmp_path, lambda: Code(events, configs.pop(0)), scenario)

    assert ["b starts", "b ends"] == events
