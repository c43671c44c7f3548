"""The contract of durable work: each feature in each place, with two workers and a caller that is none."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from cache.cluster import ClusterConfig, Node
from cache.cluster.config import ConsistentConfig
from cache.database.jobs.history import LEAST
from cache.database.jobs.rows import Retention
from cache.durable import (
    Entity,
    KeyConflictError,
    RunCancelledError,
    TaskFailedError,
    Workers,
    gather,
    progress,
    signal,
    sleep,
)
from cache.ports.http.work.board import Board
from tests.integration.durable.places import Place, open_place, until

pytestmark = pytest.mark.slow


class Counter(Entity):
    value: int = 0

    async def add(self, by: int) -> int:
        self.value += by
        return self.value


def declare(app, effects, failing):
    counters = app.entity(Counter)

    @app.task(retries=0)
    async def note(what: str) -> str:
        effects.append(what)
        if what in failing:
            raise ValueError(what)
        return what.upper()

    @app.task(queue="line", concurrency=1)
    async def in_line(number: int) -> None:
        effects.append(number)
        await asyncio.sleep(0.005)
        effects.append(number)

    @app.task(rate="20/s")
    async def rated() -> float:
        return time.monotonic()

    @app.task(on=Workers())
    async def where() -> str:
        return app.config.worker_name

    @app.task
    async def order() -> list[str]:
        paid = await note("pay")
        await sleep("10ms")
        try:
            item = await signal("item", str)
        except asyncio.CancelledError:
            await note("refund")
            raise
        return [paid, *await gather(note(item), note("ship")), str(await counters["a"].add(1))]

    @app.task
    async def fan_out(count: int) -> list[str]:
        return await note.map(f"n{number}" for number in range(count))

    @app.task
    async def hang() -> int:
        first = await pid()
        progress(1, 2)
        if first == os.getpid():
            await asyncio.Event().wait()
        return first

    @app.task
    async def pid() -> int:
        return os.getpid()

    return SimpleNamespace(**locals())


@pytest.fixture(params=["host", "raft", "postgresql", "etcd"])
async def place(request, tmp_path):
    async with open_place(request, tmp_path, declare) as opened:
        yield opened


@pytest.fixture
async def shop(place):
    for name in "ab":
        await place.start(worker_name=name, tags=[name.upper()])
    return await place.start(worker=False)


async def waits_for_signal(run):
    async def is_so():
        return (await run.status()).why == "signal"

    await until(is_so, "the wait for a signal")


async def test_keys_queues_rates_and_placement(shop):
    keyed = shop.note.options(key="é")
    runs = await asyncio.gather(*(keyed.submit("once") for _ in range(5)))
    assert ["ONCE"] * 5 == [await run.result() for run in runs]
    with pytest.raises(KeyConflictError):
        await keyed.submit("other")

    for run in [await shop.in_line.submit(number) for number in range(10)]:
        await run.result()
    assert ["once", *sorted([*range(10)] * 2)] == shop.effects

    began = time.monotonic()
    runs = await asyncio.gather(*(shop.rated.submit() for _ in range(9)))
    assert max([await run.result() for run in runs]) - began >= 8 / 20

    runs = [await shop.where.options(on=Workers(tags=[tag])).submit() for tag in "BAAB"]
    assert list("baab") == [await run.result() for run in runs]


async def test_steps_signals_cancellation_and_map(shop):
    cancelled, kept = await shop.order.submit(), await shop.order.submit()
    await waits_for_signal(cancelled)

    assert await cancelled.cancel()
    assert await kept.send("item", "pen")

    assert ["PAY", "PEN", "SHIP", "1"] == await kept.result()
    with pytest.raises(RunCancelledError):
        await cancelled.result()
    await until(lambda: "refund" in shop.effects, "the clean-up")
    assert ["pay", "pay", "pen", "refund", "ship"] == sorted(shop.effects)
    assert "note" == (await shop.app.steps(kept.id))[0].name

    assert [f"N{one}" for one in range(300)] == await (await shop.fan_out.submit(300)).result()
    assert 305 == len(shop.effects)


async def test_entities_and_schedules(place, shop):
    other = await place.start(worker=False)
    sums = await asyncio.gather(*(one.counters["a"].add(1) for one in [shop, other] * 5))
    assert [*range(1, 11)] == sorted(sums)
    assert [5, 5] == [await one.counters.options(key="k")["ü"].add(5) for one in (shop, other)]
    assert ["a", "ü"] == await shop.counters.list()
    assert await shop.counters.delete("a")
    assert 1 == await other.counters["a"].add(1)

    schedules = shop.app.schedules
    await schedules.add("often", "* * * * * *", shop.note, ["tick"])
    await until(lambda: "tick" in shop.effects, "a tick")
    assert await schedules.pause("often")
    assert ["often"] == [one.name for one in await schedules.list()]
    assert await schedules.remove("often")
    assert [] == await schedules.list()


async def test_searches_and_bulk_changes(shop):
    async def ids(**conditions):
        return [one.id for one in await shop.app.runs(**conditions).list()]

    shop.failing.update("ab")
    for what in "ab":
        with pytest.raises(TaskFailedError):
            await (await shop.note.options(key=f"bad-{what}").submit(what)).result()
    for key in ("Late", "late"):
        await shop.rated.options(key=key, delay="1d").submit()

    assert ["late", "Late", "bad-b", "bad-a"] == await ids()
    assert ["bad-b", "bad-a"] == await ids(state="failed") == await ids(key="bad")
    assert ["late"] == await ids(task="rated", key="l", since=time.time() - 3600)
    assert [] == await ids(until=time.time() - 3600)
    assert {"note": {"failed": 2}, "rated": {"waiting": 2}} == await shop.app.counts()

    shop.failing.clear()
    assert 2 == await shop.app.runs(state="failed").retry()
    assert ["A", "B"] == [await shop.app.run(f"bad-{what}").result() for what in "ab"]
    assert 2 == await shop.app.runs(task="rated").cancel()
    assert 4 == await shop.app.runs(all=True).purge()
    assert {} == await shop.app.counts()


async def test_the_dashboard_reads_and_retries(shop):
    shop.failing.add("pay")
    with pytest.raises(TaskFailedError):
        await (await shop.order.options(key="a").submit()).result()
    await (await shop.pid.submit()).result()
    await shop.rated.options(delay="1d").submit()
    await shop.where.options(on=Workers(tags=["none"])).submit()
    await shop.app.schedules.add("yearly", "@yearly", shop.pid)
    board = Board(shop.app._session.running)

    work, [cause] = await board.read("work", {}), await board.read("failed", {})

    assert (1, 2) == (work["failed"], work["waiting"])
    assert ["No worker fits where."] == [one["title"] for one in work["problems"]]
    assert ("note", "ValueError: pay", True) == (cause["step"], cause["error"], cause["same_code"])
    assert {"sleep", "unfit"} == {row["kind"] for row in await board.read("waiting", {})}
    assert ["failed"] == [one["state"] for one in (await board.read("run", {"id": "a"}))["steps"]]
    assert "1 run begins again." == await board.change("retry", {"all": True, "until": work["now"]})


async def test_work_outlasts_its_workers_and_history_ends(place, monkeypatch):
    caller = await place.start(worker=False)
    run = await caller.order.options(key="k").submit()
    first = await place.start()
    await waits_for_signal(run)
    await first.app.close()

    await run.send("item", "pen")
    second = await place.start()
    assert ["PAY", "PEN", "SHIP", "1"] == await run.result()
    assert ["pay", "pen", "ship"] == sorted(place.effects)

    await (await caller.note.submit("brief")).result()
    await second.app.close()
    monkeypatch.setitem(LEAST, Retention.FINISHED, 0.0)
    await place.start(history_bytes_max=1)

    async def has_only_the_keyed_run():
        return {"order": {"done": 1}} == await caller.app.counts()

    await until(has_only_the_keyed_run, "the removal")


async def test_the_run_of_a_killed_worker_continues_after_its_recorded_step(place):
    caller = await place.start(worker=False)
    url = place.sources[0]
    if isinstance(url, Node):
        peers = ",".join(node.address for node in place.sources)
        url = f"?peers={peers}"
    arguments = ["-m", __name__, url, place.name, place.keeper or ""]
    worker = await asyncio.create_subprocess_exec(sys.executable, *arguments)
    try:
        run = await caller.hang.submit()

        async def has_begun():
            assert worker.returncode is None
            return (await run.status()).progress

        await until(has_begun, "the first step")
        await place.start()
    finally:
        worker.kill()
        await worker.wait()

    # `session_ttl` is minutes, so only a known death lets this end.
    assert worker.pid == await asyncio.wait_for(run.result(), 60)


async def work(url, name, keeper):
    async with AsyncExitStack() as stack:
        if peers := url.partition("?peers=")[2]:
            config = ClusterConfig.local(
                peers=tuple(peers.split(",")),
                partition_count=8,
                consistent=ConsistentConfig(votes=False),
            )
            url = await stack.enter_async_context(Node(config))
        await Place(declare, [url], stack, keeper or None, name).start()
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
