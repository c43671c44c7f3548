"""The habits of a user of Celery, on a host, on Raft and on PostgreSQL."""

import asyncio
import threading
from collections import Counter
from contextvars import ContextVar
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from cache import ConfigError
from cache.durable import (
    App,
    AppConfig,
    Fatal,
    RunCancelledError,
    TaskFailedError,
    call_id,
    emit,
    first,
    signal,
    sleep,
)
from tests.integration.durable.places import open_place, until

REQUEST = ContextVar("request", default="none")
TENANT = ContextVar("tenant")


@dataclass
class Order:
    shop: str


def declare(app, effects, failing):
    app.carry(REQUEST, scopes_keys=False)
    app.carry(TENANT, scopes_keys=True)

    @app.on_failure
    async def alert(run):
        effects.append(("alert", run.task, run.arguments, run.error, REQUEST.get()))

    @app.task(backoff=0.01, retries=1)
    async def note(what: str) -> str:
        effects.append(what)
        if what in failing:
            raise ValueError(what)
        return what.upper()

    @app.task
    async def own_id() -> str:
        return call_id()

    @app.task(queue="mail")
    async def mail(to: str, *, text: str = "") -> list[str]:
        return [to, text, app.config.worker_name, REQUEST.get()]

    @app.task(backoff=0.01)
    async def remind_all() -> None:
        for row in [one for one in "abbcd" if ("marked", one) not in effects]:
            await note.submit(row)
            if row == "c" and ("marked", "a") not in effects:
                effects.append(("marked", "a"))
                raise ConnectionError

    @app.task(backoff=0.01)
    async def wavers() -> None:
        effects.append("attempt")
        await note(f"step {len(effects)}")
        raise ConnectionError

    @app.task
    async def fan_out() -> list[str]:
        return [repr(one) for one in await note.map("abc", return_exceptions=True)]

    return SimpleNamespace(**locals() | limited(app, effects, failing))


def limited(app, effects, failing):
    @app.task(concurrency=1, per="{order.shop}")
    async def export(order: Order, number: int) -> None:
        effects.append((order.shop, number))
        await until(lambda: order.shop not in failing, "the end of the export")

    @app.task(rate="1/hour", per="{tenant}")
    async def invoice(tenant: int = 1) -> None:
        effects.append(tenant)

    @app.task(deadline=0.5)
    async def overdue(how: str) -> str:
        if how in failing:
            await (asyncio.Event().wait() if how == "executes" else signal("never"))
        return how

    @app.task(rate="1000/s")
    async def speak(word: str) -> None:
        await emit(word)

    @app.task(backoff=0.01)
    async def agent() -> None:
        await emit("a")
        await speak("b")
        await emit("a")
        if "again" not in effects:
            effects.append("again")
            raise ConnectionError
        await emit(await first(signal("no"), sleep("1h"), signal("yes")))
        raise Fatal("enough")

    return locals()


@pytest.fixture(params=["host", "raft", "postgresql"])
async def place(request, tmp_path):
    async with open_place(request, tmp_path, declare) as opened:
        yield opened


async def test_keys_and_unique_runs(place):
    shop = await place.start(worker=False)
    cancelled = await shop.own_id.options(key="k", delay="1h").submit()
    assert await cancelled.cancel()
    again = await shop.own_id.options(key="k").submit()
    pending = [await shop.note.options(unique="u").submit(one) for one in "abc"]
    debounced = await shop.note.options(unique="d", debounce="1h").submit("never")
    before = (await debounced.status()).until
    assert debounced.id == (await shop.note.options(unique="d", debounce="1h").submit("x")).id
    assert before < (await debounced.status()).until

    await place.start()

    assert "k~1" == await again.result()
    assert ["C"] * 3 == [await run.result() for run in pending]
    assert "D" == await (await shop.note.options(unique="u").submit("d")).result()
    assert ["c", "d"] == place.effects
    assert {"cancelled": 1, "done": 1} == (await shop.app.counts())["own_id"]


async def test_a_retry_knows_submits_by_their_arguments_and_fails_at_other_differences(place):
    shop = await place.start()

    await (await shop.remind_all.submit()).result()
    for one in await shop.app.runs(task="note").list():
        await shop.app.run(one.id).result()
    assert list("abbcd") == sorted(one for one in place.effects if isinstance(one, str))

    with pytest.raises(TaskFailedError, match="the code has not changed"):
        await (await shop.wavers.submit()).result()
    assert 2 == place.effects.count("attempt")


async def test_workers_choose_their_queues_and_a_name_suffices_to_submit(place):
    shop = await place.start(worker_name="plain", queues=["default"])
    await (await shop.note.submit("the worker has joined")).result()
    stranger = App(place.sources[0], name=place.name)
    await stranger.start(worker=False)
    try:
        run = await stranger.submit("mail", "ada", text="hi")
        assert "A" == await (await shop.note.submit("a")).result()
        assert "worker" == (await run.status()).why
        with pytest.raises(ConfigError, match="did you mean 'mail'"):
            await stranger.submit("mial", "ada")
        with pytest.raises(TypeError, match="missing a required argument"):
            await stranger.submit("mail")

        await place.start(worker_name="postman", queues=["mail"])

        assert ["ada", "hi", "postman", "none"] == await run.result()
        moved = await shop.mail.options(queue="default").submit("bob")
        assert "plain" == (await moved.result())[2]
    finally:
        await stranger.close()


async def test_a_tenant_at_its_limit_holds_up_no_other(place):
    shop = await place.start(worker=False)
    place.failing.add("big")
    runs = [await shop.export.submit(Order("big"), number) for number in range(5)]
    await asyncio.gather(*(shop.invoice.submit() for _ in range(250)), shop.invoice.submit(1))
    small, other = await shop.export.submit(Order("small"), 0), await shop.invoice.submit(2)
    for _ in range(2):
        await place.start()

    await small.result()
    await other.result()
    await until(lambda: len(place.effects) >= 4, "each tenant's first run")
    assert Counter([("big", 0), ("small", 0), 1, 2]) == Counter(place.effects)

    place.failing.clear()
    await runs[-1].result()
    assert [("big", one) for one in range(1, 5)] == place.effects[4:]


async def test_late_runs_are_dropped_and_overdue_ones_fail(place):
    shop = await place.start()
    await (await shop.invoice.submit()).result()
    with pytest.raises(RunCancelledError, match="expired"):
        await (await shop.invoice.options(expires=0.2).submit()).result()

    place.failing.update(["executes", "waits"])
    runs = [await shop.overdue.submit(how) for how in sorted(place.failing)]
    for run in runs:
        with pytest.raises(TaskFailedError, match=r"deadline=0\.5 s"):
            await run.result()
    await until(lambda: len(place.effects) == 3, "both alerts")


async def test_a_failure_shows_its_call_and_reaches_the_handler_with_its_context(place):
    shop = await place.start()
    place.failing.add("b")
    REQUEST.set("r-17")

    failed, done = await shop.note.options(retries=2).submit("b"), await shop.mail.submit("ada")

    assert "r-17" == (await done.result())[3]
    await until(lambda: len(place.effects) == 4, "the alert")
    assert ("alert", "note", {"what": "b"}, "ValueError: b", "r-17") == place.effects[3]
    status = await failed.status()
    assert ["ValueError: b"] * 3 == [one.error for one in status.attempts]
    status = await done.status()
    assert ({"to": "ada"}, "ada") == (status.arguments, status.result[0])
    assert [None] == [one.error for one in status.attempts]

    assert ["'A'", "ValueError('b')", "'C'"] == await (await shop.fan_out.submit()).result()
    assert {"done": 1} == (await shop.app.counts())["on_failure.alert"]


async def test_a_stream_has_each_value_once_and_then_the_failure(place):
    await place.start()
    shop, seen = await place.start(worker=False), []
    run = await shop.agent.submit()

    async def read():
        async for value in run.stream():
            seen.append(value)
            if len(seen) == 3:
                await run.send("yes", 7)

    with pytest.raises(TaskFailedError, match="enough"):
        await read()

    assert ["a", "b", "a", (2, 7)] == seen
    assert (2, 7) == await anext(run.stream(after=3))


async def test_a_query_of_an_unknown_application_is_refused(place):
    with pytest.raises(ConfigError, match="no app"):
        await App(place.sources[0], name="misspelt").counts()


@pytest.mark.parametrize("option", ["key", "unique"])
async def test_the_calls_of_two_tenants_never_become_one(place, option):
    shop, ids = await place.start(worker=False), []

    for request, tenant in enumerate("aab"):
        REQUEST.set(str(request))
        TENANT.set(tenant)
        ids.append((await shop.note.options(**{option: "report"}).submit("same")).id)

    assert ids[0] == ids[1] != ids[2]


@pytest.mark.parametrize("option", ["key", "unique"])
async def test_a_key_is_refused_until_the_app_says_what_its_context_means(option):
    app = App("local://")
    app.carry(TENANT)
    task = app.task(lambda: None, name="report")

    async with app:
        await task.submit()
        with pytest.raises(ConfigError, match="scopes_keys=True"):
            await task.options(**{option: "report"}).submit()


@pytest.mark.parametrize("options", [{"retries": 1}, {"retries": 0, "concurrency": 1}])
async def test_nothing_overlaps_a_thread_that_has_timed_out(options):
    app, events = App("local://"), []

    @app.task(timeout=0.05, backoff=0.001, **options)
    def slow() -> None:
        events.append("begins")
        threading.Event().wait(0.3)
        events.append("ends")

    async with app:
        for run in [await slow.submit() for _ in range(2 - options["retries"])]:
            with pytest.raises(TaskFailedError, match="TimeoutError"):
                await run.result()
        await until(lambda: len(events) == 4, "both threads")

    assert ["begins", "ends"] * 2 == events


async def test_a_task_whose_thread_hangs_fails_instead_of_running_twice():
    app, released, starts = App("local://", AppConfig(cleanup_timeout=0.1)), threading.Event(), []

    @app.task(timeout=0.05, backoff=0.001)
    def hangs() -> None:
        starts.append(1)
        released.wait()

    async with app:
        with pytest.raises(TaskFailedError, match="its thread still runs"):
            await (await hangs.submit()).result()
        released.set()

    assert [1] == starts
