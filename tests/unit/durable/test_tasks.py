"""Runs of single tasks: ids, retries, limits, cancellation and retention."""

from __future__ import annotations

import asyncio
import enum
import inspect
import pickle
import runpy
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, ClassVar
from unittest import mock

import pytest
from starlette.background import BackgroundTasks

from cache.database.jobs.values import digest_of
from cache.durable import (
    App,
    AppConfig,
    Entity,
    Fatal,
    KeyConflictError,
    RunCancelledError,
    SyncApp,
    TaskFailedError,
    Tick,
    TooLargeError,
    UnknownRunError,
    UsageError,
    Workers,
    call_id,
    gather,
    sleep,
    task,
    token,
)
from cache.durable.catalog import backoff
from cache.errors import (
    ClosedError,
    CodecError,
    ConfigError,
    OverloadedError,
    WrongLoopError,
)
from tests.unit.durable.worlds import (
    busy_thread,
    crash,
    deploy,
    elapsed,
    outage,
    simulate,
    simulate_crashes,
    wait,
)


class Size(enum.Enum):
    SMALL = 1


@dataclass(frozen=True)
class Parcel:
    size: Size
    sent: datetime


def test_equal_calls_are_two_runs_and_one_key_is_one() -> None:
    app, calls = App("local://"), list[str]()

    @app.task
    async def greet(name: str) -> str:
        calls.append(name)
        return name.upper()

    async def scenario() -> list[str]:
        keyed = greet.options(key="k")
        runs = [await greet.submit("a"), await greet.submit("a"), await keyed.submit("b")]
        await runs[2].result()
        runs.append(await keyed.submit(name="b"))
        with pytest.raises(KeyConflictError, match="key 'k' belongs to another call of greet"):
            await keyed.submit("c")
        return [await run.result() for run in runs]

    assert ["A", "A", "B", "B"] == simulate(app, scenario)
    assert ["a", "a", "b"] == calls


def test_a_submit_that_the_library_repeats_is_one_run() -> None:
    app = App("local://")

    @app.task
    async def job() -> None: ...

    async def scenario() -> bool:
        run = await job.submit()
        await run.result()
        return [run.id] == [one.id for one in (await app.report()).runs()]

    assert {True} == set(simulate_crashes(app, scenario))


async def test_a_task_stays_a_function() -> None:
    app = App("local://")

    @app.task
    async def double(number: int) -> int:
        """Documented."""
        return 2 * number

    @app.task
    def triple(number: int) -> int:
        return 3 * number

    assert (4, 6, 9) == (await double(2), triple(2), await triple.step(3))
    assert "Documented." == double.__doc__
    with pytest.raises(ClosedError, match="async with app"):
        await double.submit(2)
    with pytest.raises(UsageError, match="applies only to submit"):
        await double.options(delay=5)(2)


def test_annotated_classes_come_back_as_themselves() -> None:
    app, parcel = App("local://"), Parcel(Size.SMALL, datetime(2026, 1, 1, tzinfo=UTC))

    @app.task
    def collect(first: Parcel, *more: Parcel, **named: Size) -> list[Parcel]:
        assert {"size": Size.SMALL} == named
        return [first, *more]

    async def scenario() -> object:
        run = await collect.submit(parcel, parcel, size=Size.SMALL)
        return await run.result(), await collect.run(run.id).result()

    assert ([parcel, parcel], [parcel, parcel]) == simulate(app, scenario)


@pytest.mark.parametrize(
    ("args", "error", "text"),
    [
        ((object(),), CodecError, "argument data of store cannot be stored: [^.]*. Use plain data"),
        ((bytes(16 * 1024 * 1024),), TooLargeError, "argument data of store has 16,777,217 bytes"),
        ((), TypeError, "missing a required argument: 'data'"),
    ],
    ids=["unstorable", "large", "missing"],
)
def test_bad_arguments_are_refused_by_submit(
    args: tuple[object, ...], error: type[Exception], text: str
) -> None:
    app = App("local://")

    @app.task
    async def store(data: object) -> None: ...

    async def scenario() -> object:
        with pytest.raises(error, match=text):
            await store.submit(*args)
        return (await app.report()).runs()

    assert [] == simulate(app, scenario)


def test_a_partial_keeps_its_annotations_and_one_that_is_no_type_is_ignored() -> None:
    async def label(prefix: str, size: Size, copies: int) -> list[str]:
        return [prefix + size.name] * copies

    label.__annotations__["copies"] = "how many to print"
    app = App("local://")
    print_label = app.task(partial(label, "size "), name="label")

    async def scenario() -> object:
        return await (await print_label.submit(Size.SMALL, 1)).result()

    assert ["size SMALL"] == simulate(app, scenario)


def test_an_annotation_that_cannot_be_stored_is_named() -> None:
    app = App("local://")

    @app.task
    async def ship(what: Parcel | Tick) -> None: ...

    @app.task
    async def fetch() -> Parcel | Tick:
        raise NotImplementedError

    async def scenario() -> None:
        with pytest.raises(ConfigError, match=r"^argument what of ship has the type .*unions"):
            await ship.submit(Tick(datetime.now(UTC)))
        with pytest.raises(ConfigError, match=r"^the result of fetch has the type .*unions"):
            await fetch.submit()

    simulate(app, scenario)


def test_submitting_a_method_of_an_entity_names_the_remedy() -> None:
    class Door(Entity):
        async def open(self) -> None: ...

    app = App("local://")
    method: Any = app.entity(Door)["front"].open

    with pytest.raises(UsageError, match=r"jobs\.call"):
        SyncApp(app).submit(method)


async def test_a_submit_from_another_event_loop_names_a_remedy_that_works() -> None:
    """An async view of Flask has a loop of its own, on which a `SyncApp` must not block either."""
    app = App("local://")
    job = app.task(lambda: 7, name="job")

    async def view() -> int:
        with pytest.raises(WrongLoopError, match=r"asyncio\.to_thread\(jobs\.submit"):
            await job.submit()
        run = await asyncio.to_thread(SyncApp(app).submit, job)
        return await asyncio.to_thread(run.result)

    async with app:
        assert 7 == await asyncio.to_thread(asyncio.run, view())


def test_a_number_as_a_key_is_refused_for_its_type() -> None:
    row_id: Any = 17

    with pytest.raises(ConfigError, match="key=17: must be a str"):
        App("local://").task(lambda: None, name="job").options(key=row_id)


def test_a_task_whose_result_type_cannot_be_stored_has_no_effect() -> None:
    app, calls = App("local://"), list[str]()

    @app.task
    async def pay() -> Parcel | Tick:
        calls.append("pay")
        return Tick(datetime.now(UTC))

    @app.task
    async def flow() -> None:
        await pay()

    async def scenario() -> None:
        with pytest.raises(ConfigError, match="unions"):
            await pay.options(key="k").submit()
        with pytest.raises(UnknownRunError):
            await app.run("k").status()
        with pytest.raises(TaskFailedError, match="unions"):
            await (await flow.submit()).result()

    simulate(app, scenario)

    assert [] == calls


def test_three_retries_pause_for_one_two_and_four_seconds_with_jitter() -> None:
    app, starts = App("local://"), list[float]()

    @app.task
    async def broken() -> None:
        starts.append(elapsed())
        raise KeyError("gone")

    async def scenario() -> Any:
        run = await broken.submit()
        with pytest.raises(TaskFailedError, match="of broken failed: KeyError: 'gone'") as raised:
            await run.result()
        status = await run.status()
        assert 1 == (await app.report()).traceback(run.id).count('File "')
        return repr(raised.value.__cause__), status.state, status.failures

    assert ("KeyError('gone')", "failed", 4) == simulate(app, scenario)
    shares = [(starts[n + 1] - starts[n]) / 2**n for n in range(3)]
    assert all(1 < share <= 1.25 for share in shares), shares


def test_a_pause_is_at_most_five_minutes() -> None:
    app, starts = App("local://"), list[float]()

    @app.task(retries=12)
    async def broken() -> None:
        starts.append(elapsed())
        raise ValueError

    async def scenario() -> None:
        await broken.submit()
        await wait(3000)

    simulate(app, scenario)

    assert 13 == len(starts)
    assert 240 <= starts[-1] - starts[-2] <= 300


@pytest.mark.parametrize("outcome", ["fatal", "large", "unstorable"])
def test_a_final_error_is_not_retried(outcome: str) -> None:
    app, calls = App("local://", AppConfig(payload_bytes_max=100)), list[int]()

    @app.task
    async def broken() -> object:
        calls.append(1)
        if outcome == "fatal":
            raise Fatal("no")
        return bytes(100) if outcome == "large" else object()

    async def scenario() -> None:
        with pytest.raises(TaskFailedError, match=r"Fatal: no|the result of broken"):
            await (await broken.submit()).result()

    simulate(app, scenario)

    assert [1] == calls


@pytest.mark.parametrize("how", ["timeout", "exit", "cancelled"])
def test_a_body_that_hangs_exits_or_is_cancelled_by_accident_fails(how: str) -> None:
    app = App("local://")

    @app.task(retries=0, timeout="3s")
    async def broken() -> None:
        future = asyncio.get_running_loop().create_future()
        if how == "exit":
            sys.exit(2)
        if how == "cancelled":
            future.cancel()
        await future

    async def scenario() -> object:
        run = await broken.submit()
        await wait(3.001)
        return (await run.status()).error

    assert {
        "timeout": "TimeoutError: broken took over timeout=3 s",
        "exit": "RuntimeError: broken called sys.exit(2)",
        "cancelled": "RuntimeError: broken awaited something that was cancelled",
    }[how] == simulate(app, scenario)


def test_an_exit_in_a_branch_fails_the_run_and_spares_the_worker() -> None:
    app = App("local://")

    async def leave() -> None:
        sys.exit(2)

    @app.task(retries=0)
    async def broken() -> None:
        await gather(leave())

    async def scenario() -> None:
        with pytest.raises(TaskFailedError, match=r"broken called sys.exit\(2\)"):
            await (await broken.submit()).result()

    simulate(app, scenario)


def test_a_failed_run_can_be_retried() -> None:
    app, errors = App("local://"), [ValueError()]

    @app.task(retries=0)
    async def flaky() -> str:
        if errors:
            raise errors.pop()
        return call_id()

    async def scenario() -> object:
        run = await flaky.options(key="k").submit()
        await wait(6 * 86_400)
        assert flaky.code == (await run.status()).code
        return await run.retry(), await run.result(), await run.retry()

    assert (True, "k", False) == simulate(app, scenario)


@pytest.mark.parametrize("deployed", ["def job():\n    pass\n", '"""\ndef is a word.\n"""\n'])
def test_a_failure_records_the_code_that_ran_although_its_file_was_replaced(
    tmp_path: Path, deployed: str
) -> None:
    app, path, source = App("local://"), tmp_path / "jobs.py", "\ndef job():\n    1 / 0\n"
    path.write_text(source)
    job = app.task(runpy.run_path(str(path))["job"], retries=0)
    path.write_text(deployed)

    async def scenario() -> object:
        run = await job.submit()
        await wait(1)
        status = await run.status()
        return status.state, status.code

    assert ("failed", digest_of(source.lstrip())) == simulate(app, scenario)


def test_delayed_runs_start_at_their_times_also_after_a_crash() -> None:
    app, starts = App("local://"), list[tuple[str, float]]()

    @app.task
    async def ring(name: str) -> None:
        starts.append((name, elapsed()))

    async def scenario() -> object:
        runs = [await ring.options(delay=delay).submit(delay) for delay in ("3m", "1m", "2m")]
        await wait(30)
        await crash(app)
        why = (await runs[0].status()).why
        is_cancelled = [await runs[2].cancel(), await runs[2].cancel()]
        await runs[0].result()
        return why, is_cancelled, await runs[0].cancel()

    assert ("delay", [True, False], False) == simulate(app, scenario)
    assert [("1m", 60), ("3m", 180)] == starts


def test_runs_are_forgotten_with_all_their_records() -> None:
    app = App("local://", AppConfig(keep_finished=90, keep_keyed=86_400))

    @app.task(retries=0)
    async def job(fails: bool) -> None:
        await sleep(0)
        assert not fails

    async def scenario() -> list[int]:
        await job.submit(fails=False)
        await job.options(key="k").submit(fails=False)
        await (await job.submit(fails=True)).send("unread")
        counts = []
        for instant in (89, 91, 86_399, 86_401, 7 * 86_400 - 1, 7 * 86_400 + 1):
            await wait(instant - elapsed())
            counts.append(len((await app.report()).runs()))
        for table in ("runs", "steps", "mail"):
            assert (
                0
                == app._session.location.connection.execute(
                    f"SELECT count(*) FROM jobs_{table}"
                ).get
            )
        return counts

    assert [3, 2, 2, 1, 1, 0] == simulate(app, scenario)


def test_bodies_are_limited_and_sleeping_runs_do_not_count() -> None:
    app, starts = App("local://", AppConfig(bodies_max=2)), list[float]()

    @app.task
    async def work() -> None:
        starts.append(elapsed())
        await wait(1)

    @app.task
    async def job() -> None:
        await sleep(10)
        await (await work.submit()).result()

    async def scenario() -> None:
        for run in [await job.submit() for _ in range(5)]:
            await run.result()

    simulate(app, scenario)

    assert [10, 10, 11, 11, 12] == starts


def test_a_queue_keeps_its_order_and_limit_through_a_crash() -> None:
    app, starts = App("local://"), list[tuple[int, float]]()

    @app.task(queue="mail", concurrency=1)
    async def send(number: int) -> None:
        starts.append((number, round(elapsed(), 1)))
        await wait(1)

    async def scenario() -> str:
        runs = [await send.options(key=f"k{9 - number}").submit(number) for number in range(4)]
        await wait(1.5)
        await crash(app)
        await runs[-1].result()
        return runs[0].id

    assert "mail::k9" == simulate(app, scenario)
    assert [(0, 0), (1, 1), (1, 1.5), (2, 2.5), (3, 3.5)] == starts


def test_a_submit_beyond_waiting_max_is_rejected_at_once() -> None:
    app = App("local://", AppConfig(waiting_max=1))

    @app.task(queue="q")
    async def job(seconds: int) -> None:
        await wait(seconds)

    async def scenario() -> object:
        await job.submit(3)
        with pytest.raises(OverloadedError, match="job has waiting_max=1 unfinished runs"):
            await job.submit(0)
        await wait(4)
        await job.submit(0)
        return round(elapsed())

    assert 4 == simulate(app, scenario)


def test_a_rejected_submit_never_runs() -> None:
    app, calls = App("local://", AppConfig(waiting_max=1)), list[str]()

    @app.task(queue="q")
    async def job(name: str) -> None:
        calls.append(name)

    async def scenario() -> None:
        await job.options(delay=60).submit("accepted")
        with pytest.raises(OverloadedError):
            await job.submit("rejected")
        await crash(app)
        await wait(120)

    simulate(app, scenario)

    assert ["accepted"] == calls


def test_three_crashes_fail_a_run_and_spare_its_neighbour() -> None:
    """Before a third crash, suspects run one at a time."""
    app, running = App("local://"), list[str]()

    @app.task
    async def job(name: str) -> str:
        running.append(name)
        try:
            await wait(10)
        finally:
            running.remove(name)
        return name

    async def scenario() -> object:
        runs = {name: await job.submit(name) for name in "ab"}
        for _ in range(3):
            await wait(1)
            last = list(running)
            await crash(app)
        (culprit,) = last
        with pytest.raises(TaskFailedError, match="died or froze 3 times"):
            await runs.pop(culprit).result()
        ((name, run),) = runs.items()
        return name == await run.result()

    assert simulate(app, scenario)


def test_further_options_keep_the_earlier_ones() -> None:
    app = App("local://")

    @app.task
    async def send() -> None: ...

    async def scenario() -> tuple[str, object]:
        run = await send.options(key="mail").options(delay=60).options(priority=1).submit()
        return run.id, (await run.status()).why

    assert ("mail", "delay") == simulate(app, scenario)


def test_a_cancelled_task_without_steps_does_not_start_again_after_a_crash() -> None:
    app, events = App("local://"), list[str]()

    @app.task
    async def send() -> None:
        events.append("starts")
        await wait(5)
        events.append("sent")

    async def scenario() -> str:
        events.clear()
        run = await send.submit()
        await wait(1)
        await run.cancel()
        events.append("cancelled")
        await wait(30)
        return events[-1]

    assert {"cancelled"} == set(simulate_crashes(app, scenario))


def test_a_cancelled_body_may_clean_up_for_ten_seconds() -> None:
    app, seen = App("local://"), list[tuple[str, float]]()

    @app.task
    async def note(text: str) -> None:
        seen.append((text, elapsed()))

    @app.task
    async def job() -> None:
        try:
            await wait(100)
        finally:
            await note("in time")
            try:
                await wait(100)
            finally:
                seen.append(("stopped", elapsed()))
                await note("too late")

    async def scenario() -> None:
        run = await job.submit()
        await wait(1)
        assert await run.cancel()
        with pytest.raises(RunCancelledError):
            await run.result()
        await wait(50)

    simulate(app, scenario)

    assert [("in time", 1), ("stopped", 11)] == seen


def test_a_closing_app_lets_bodies_finish_and_leaves_the_rest() -> None:
    app, ends = App("local://", AppConfig(crashes_max=1)), list[tuple[int, float]]()

    @app.task
    async def job(seconds: int) -> None:
        await wait(seconds)
        ends.append((seconds, elapsed()))

    async def scenario() -> None:
        await job.submit(5)
        await app.close()
        await app.start()
        run = await job.submit(25)
        await app.close()
        await app.start()
        await run.result()

    simulate(app, scenario)

    assert [(5, 5), (25, 50)] == ends


def test_a_run_of_an_unknown_task_waits_for_a_worker_that_knows_it() -> None:
    app, bare = App("local://"), App("local://")

    @app.task
    async def job() -> int:
        return 7

    async def scenario() -> object:
        run = await job.options(delay=1).submit()
        await deploy(app, bare)
        await wait(60)
        why = (await bare.run(run.id).status()).why
        await deploy(bare, app)
        return why, await run.result()

    assert ("code", 7) == simulate(app, scenario)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"retries": -1}, "retries=-1: must be a whole number of at least 0"),
        ({"retries": None}, "retries=None: must be a whole number"),
        ({"version": None}, "version=None: must be a whole number"),
        ({"backoff": "soon"}, "backoff='soon': must be seconds"),
        ({"timeout": 0}, "timeout=0: must be above 0"),
        ({"queue": "a:b"}, "must not contain a colon"),
        ({"max_retries": 3}, "max_retries: no such option of a task; there are name, retries"),
        ({"name": "taken"}, "taken is declared twice"),
        ({"queue": "taken", "concurrency": 2}, "queue taken has 1 already"),
    ],
)
def test_bad_options_are_refused(options: dict[str, Any], text: str) -> None:
    app = App("local://")
    app.task(lambda: None, name="taken", concurrency=1)

    with pytest.raises(ConfigError, match=text):
        app.task(**options)(lambda: None)


def test_results_must_outlast_retries() -> None:
    with pytest.raises(ConfigError, match="keep_finished=60: must be at least 70 s"):
        AppConfig(keep_finished=60)


@pytest.mark.parametrize("target", ["task", "entity"])
async def test_a_blocking_task_cannot_wait_for_a_run(target: str) -> None:
    """It keeps its thread and its slot, so enough such tasks would leave none for the awaited runs."""
    app, calls = App("local://"), list[str]()
    jobs, child = SyncApp(app), app.task(lambda: None, name="child")

    class Door(Entity):
        @task
        async def open(self) -> None:
            calls.append("open")

    doors = app.entity(Door)

    @app.task
    def parent() -> None:
        if target == "task":
            jobs.submit(child).result()
        else:
            jobs.call(doors["front"].open)

    async with app:
        with pytest.raises(TaskFailedError, match="UsageError: a blocking task cannot wait"):
            await (await parent.submit()).result()

    assert [] == calls


@pytest.mark.parametrize("caller", ["blocking task", "thread", "singleton"])
def test_a_call_that_is_no_step_does_not_get_the_id_of_its_caller(caller: str) -> None:
    """Two charges with one idempotency key would be one charge."""
    app, seen = App("local://"), list[object]()

    def charge() -> None:
        seen.append(token() > 0)
        try:
            seen.append(call_id())
        except UsageError as error:
            seen.append("not a step" in str(error))

    blocking = app.task(charge)

    @app.task
    async def charge_async() -> None:
        charge()

    def bill() -> None:
        blocking()
        seen.append(call_id())

    async def bill_async() -> None:
        await (charge_async() if caller == "singleton" else asyncio.to_thread(blocking))
        seen.append(call_id())
        await asyncio.Event().wait()

    if caller == "singleton":
        app.singleton(bill_async)
    parent: Any = app.task(bill if caller == "blocking task" else bill_async, name="parent")

    async def scenario() -> None:
        if caller != "singleton":
            await parent.options(key="bill_async").submit()
        await wait(10)

    simulate(app, scenario)

    assert [True, True, "bill_async"] == seen


@pytest.mark.parametrize("close_error", [None, OSError("connection reset")])
def test_each_attempt_of_a_blocking_task_closes_the_connections_of_django(
    monkeypatch: pytest.MonkeyPatch, close_error: Exception | None
) -> None:
    """Otherwise they exhaust Django's pool or the database. A failed close must not repeat the task."""
    app, database = App("local://"), mock.Mock()
    database.query.side_effect = [OSError("deadlock"), 7]
    database.connections.close_all.side_effect = close_error
    monkeypatch.setitem(sys.modules, "django.db", database)

    @app.task
    def count() -> int:
        return int(database.query())

    async def scenario() -> int:
        return await (await count.submit()).result()

    assert 7 == simulate(app, scenario)
    assert [mock.call.query(), mock.call.connections.close_all()] * 2 == database.mock_calls


def test_the_wait_for_a_thread_does_not_count_toward_the_timeout() -> None:
    app = App("local://", AppConfig(threads_max=1))

    @app.task(timeout=1, retries=0)
    def job() -> float:
        return SyncApp(app).call(read_clock)

    async def read_clock() -> float:
        return elapsed()

    async def scenario() -> float:
        async with busy_thread(app):
            run = await job.submit()
            await wait(5)
        return await run.result()

    assert 5 == simulate(app, scenario)


def test_blocking_runs_that_wait_for_a_thread_hold_no_slot() -> None:
    app = App("local://", AppConfig(bodies_max=2, threads_max=1))
    blocking = app.task(lambda: None, name="blocking")

    @app.task
    async def quick() -> None: ...

    async def scenario() -> object:
        async with busy_thread(app):
            runs: list[Any] = [await one.submit() for one in (blocking, blocking, quick)]
            await wait(1)
            states = [(await run.status()).state for run in runs]
        await runs[1].result()
        return states

    assert ["waiting", "waiting", "done"] == simulate(app, scenario)


@pytest.mark.parametrize("kind", [StopIteration, KeyboardInterrupt, GeneratorExit])
def test_no_exception_of_a_thread_stops_the_worker_or_hangs_the_run(
    kind: type[BaseException],
) -> None:
    app = App("local://")

    @app.task(retries=0)
    def broken() -> None:
        raise kind

    async def scenario() -> object:
        run = await broken.submit()
        await wait(1)
        return (await run.status()).error

    assert f"RuntimeError: the task raised {kind.__name__}" == simulate(app, scenario)


async def test_a_timeout_error_of_a_thread_keeps_its_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Every socket timeout is one. Only a real event loop replaces it by a copy."""
    app = App("local://")

    @app.task(retries=0)
    def fetch() -> None:
        raise TimeoutError("timed out")

    async with app:
        with pytest.raises(TaskFailedError):
            await (await fetch.submit()).result()

    expected = ['    raise TimeoutError("timed out")', "TimeoutError: timed out"]
    assert expected == caplog.messages[-1].splitlines()[-2:]


def test_a_deploy_that_adds_a_queue_affects_only_new_runs() -> None:
    """The docs warn of this: the stored runs keep their ids, and have no limit."""
    old, new, starts = App("local://"), App("local://"), list[tuple[str, float]]()

    async def mail() -> None:
        starts.append((call_id(), elapsed()))
        await wait(1)

    before, after = old.task(mail), new.task(mail, concurrency=1)

    async def scenario() -> None:
        for key in "ab":
            await before.options(key=key, delay=10).submit()
        await deploy(old, new)
        await after.options(key="a").submit()
        await wait(20)
        await new.close()

    simulate(old, scenario)

    assert [("a", 10), ("b", 10), ("mail::a", 0)] == sorted(starts)


@pytest.mark.parametrize("oddity", ["lazy attribute", "no module", "numeric attribute"])
def test_an_exception_that_is_hard_to_store_still_fails_its_run(oddity: str) -> None:
    app = App("local://")
    error = type("OddError", (Exception,), {"__module__": None} if oddity == "no module" else {})()
    if oddity == "lazy attribute":  # Like Django's `request.user` while the database is down.
        error.user = type("Lazy", (), {"__class__": property(lambda _: 1 / 0)})()
    if oddity == "numeric attribute":
        vars(error)[1] = 2

    @app.task(retries=0)
    async def broken() -> None:
        raise error

    async def scenario() -> object:
        run = await broken.submit()
        await wait(1)
        await crash(app)
        return (await run.status()).error

    assert "OddError" == simulate(app, scenario)


def test_an_async_task_that_raises_generator_exit_fails() -> None:
    app = App("local://")

    @app.task(retries=0)
    async def broken() -> None:
        raise GeneratorExit

    async def scenario() -> object:
        run = await broken.submit()
        await wait(1)
        return (await run.status()).error

    assert "RuntimeError: broken raised GeneratorExit()" == simulate(app, scenario)


def test_a_worker_outlasts_an_unexpected_error_of_its_store() -> None:
    app = App("local://")

    @app.task
    async def job() -> str:
        return "done"

    async def scenario() -> str:
        with outage(app, 5, ConnectionResetError()):
            app._session.client.bell.ring()
            with pytest.raises(ConnectionResetError):
                await job.submit()
            await wait(1)
        await wait(1)
        return await (await job.submit()).result()

    assert "done" == simulate(app, scenario)


def test_an_attempt_that_ends_resets_the_count_of_crashes() -> None:
    app = App("local://", AppConfig(crashes_max=2))

    @app.task(retries=1)
    async def job() -> None:
        await wait(10)
        raise KeyError("its own")

    async def scenario() -> None:
        run = await job.submit()
        for seconds in (5, 15):
            await wait(seconds)
            await crash(app)
        with pytest.raises(TaskFailedError, match="its own"):
            await run.result()

    simulate(app, scenario)


def test_a_key_outlasts_a_long_outage_so_that_a_step_can_repeat_its_submit() -> None:
    app, calls = App("local://"), list[int]()

    @app.task
    async def job() -> None:
        calls.append(1)

    async def scenario() -> None:
        await (await job.options(key="k").submit()).result()
        await app.close()
        await wait(2 * 86_400)
        await app.start()
        await wait(1)
        await (await job.options(key="k").submit()).result()

    simulate(app, scenario)

    assert [1] == calls


def test_a_due_run_keeps_its_place_in_a_queue_through_a_crash() -> None:
    app, ends = App("local://"), list[int]()

    @app.task(concurrency=1)
    async def job(number: int) -> None:
        await wait(10)
        ends.append(number)

    async def scenario() -> None:
        for number, delay in ((0, 0), (2, 1), (4, 3), (1, 0)):
            await job.options(delay=delay).submit(number)
        await wait(2)
        await job.submit(3)
        await wait(2)
        await crash(app)
        await wait(100)

    simulate(app, scenario)

    assert [0, 1, 2, 3, 4] == ends


@pytest.mark.parametrize("in_group", [False, True])
def test_a_failed_run_is_logged_with_the_root_cause_of_its_exception(
    in_group: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app = App("local://")

    def connect() -> None:
        raise OSError(111, "refused")

    @app.task(retries=0)
    async def send() -> None:
        try:
            connect()
        except OSError as error:
            inner = error
        if in_group:
            raise ExceptionGroup("all", [ExceptionGroup("some", [inner])])
        raise RuntimeError("not sent") from inner

    async def scenario() -> None:
        with pytest.raises(TaskFailedError):
            await (await send.submit()).result()

    simulate(app, scenario)

    assert "in connect\n" in caplog.text
    assert "ConnectionRefusedError: [Errno 111] refused" in caplog.text


def test_a_retry_forgets_the_crashes_that_failed_a_run() -> None:
    app = App("local://")

    @app.task
    async def slow() -> str:
        await wait(10)
        return "done"

    async def scenario() -> str:
        run = await slow.submit()
        for _ in range(3):
            await wait(1)
            await crash(app)
        assert await run.retry()
        await wait(1)
        await crash(app)
        return await run.result()

    assert "done" == simulate(app, scenario)


def test_a_process_that_is_no_worker_does_not_forget_stored_runs() -> None:
    """`cache runs --app URL` has the default settings, and owns all shards while no worker runs."""
    day = 86_400
    app = App("local://", AppConfig(keep_failed=30 * day, keep_keyed=30 * day))
    command = App("local://")

    @app.task
    async def bill(is_refused: bool) -> None:
        if is_refused:
            raise Fatal

    async def scenario() -> dict[str, dict[str, int]]:
        await bill.submit(is_refused=True)
        await bill.options(key="k").submit(is_refused=False)
        await wait(8 * day)
        await app.close()
        command._session.location = app._session.location
        await command.start(worker=False)
        await wait(100)
        await deploy(command, app)
        return (await app.report()).counts()

    assert {"bill": {"done": 1, "failed": 1}} == simulate(app, scenario)


async def test_a_framework_awaits_a_task_as_it_awaits_the_function() -> None:
    """Starlette calls a handler in a thread unless it looks async, and then discards the coroutine."""
    app, sent = App("local://"), []

    @app.task
    async def send(to: str) -> None:
        sent.append(to)

    @app.task
    def resize(path: str) -> None:
        sent.append(path)

    background = BackgroundTasks()
    background.add_task(send, "ada")
    background.add_task(resize, "cat.png")
    background.add_task(resize.step, "dog.png")
    await background()

    assert sent == ["ada", "cat.png", "dog.png"]
    assert inspect.iscoroutinefunction(send.options(key="k"))
    assert not inspect.iscoroutinefunction(resize)
    assert list(inspect.signature(send).parameters) == ["to"]


def test_the_timeout_of_a_blocking_wait_names_the_run() -> None:
    app = App("local://")
    job = app.task(lambda: None, name="job").options(key="a", delay="1h")

    with SyncApp(app) as jobs, pytest.raises(TimeoutError) as raised:
        jobs.submit(job).result(0)

    assert "run a has not ended within timeout=0 s; it goes on" == str(raised.value)


def test_a_blocking_wait_without_time_returns_the_result_of_a_finished_run() -> None:
    app = App("local://")
    job = app.task(lambda: 7, name="job")

    with SyncApp(app) as jobs:
        run = jobs.submit(job)

        assert (7, 7) == (run.result(), run.result(0))


def test_an_async_task_can_be_called_with_step_like_a_blocking_one() -> None:
    app = App("local://")

    @app.task
    async def inner() -> str:
        return call_id()

    @app.task
    async def flow() -> str:
        return await inner.step()

    async def scenario() -> str:
        return await (await flow.options(key="a").submit()).result()

    assert "a/1" == simulate(app, scenario)


def test_a_method_is_refused_unless_it_is_static_or_bound() -> None:
    app = App("local://")

    class Mailer:
        async def send(self) -> int:
            return 1

        @app.task
        @staticmethod
        async def count() -> int:
            return 2

    with pytest.raises(ConfigError, match=r"Mailer\.send is a method.*instance\.method"):
        app.task(Mailer.send)
    tasks = (app.task(Mailer().send), Mailer.count)

    async def scenario() -> list[int]:
        return [await (await one.submit()).result() for one in tasks]

    assert [1, 2] == simulate(app, scenario)


@App("local://").task
def top_level() -> None: ...


def test_a_task_pickles_by_name_but_not_with_options() -> None:
    assert top_level is pickle.loads(pickle.dumps(top_level))
    with pytest.raises(pickle.PicklingError, match="after unpickling"):
        pickle.dumps(top_level.options(key="a"))


def _refuse(*_: object) -> Any:
    raise RuntimeError("refused")


@pytest.mark.parametrize(
    "members",
    [
        *({name: property(_refuse)} for name in ("args", "__dict__", "__cause__", "__traceback__")),
        {"__str__": lambda _: sys.exit()},
        {"__module__": "\udc80"},
        {"__init__": lambda self: setattr(self, "\udc80", 1)},
    ],
    ids=lambda members: next(iter(members)),
)
def test_an_exception_that_resists_inspection_still_fails_its_run(members: dict[str, Any]) -> None:
    app = App("local://")

    @app.task(retries=1)
    async def odd() -> None:
        raise type("OddError", (Exception,), members)

    async def scenario() -> object:
        run = await odd.submit()
        await wait(5)
        with pytest.raises(TaskFailedError, match="OddError"):
            await asyncio.wait_for(run.result(), 1)
        return (await run.status()).failures

    assert 2 == simulate(app, scenario)


@dataclass
class Checked:
    errors: ClassVar[list[Exception]] = []

    def __post_init__(self) -> None:
        if self.errors:
            raise self.errors.pop()


def _state_after_validator_raises(error: Exception, **options: Any) -> str:
    app = App("local://")

    @app.task(**options)
    async def take(value: Checked) -> None:
        pass

    async def scenario() -> str:
        run = await take.options(delay=1).submit(Checked())
        Checked.errors.append(error)
        await wait(5)
        assert not Checked.errors
        return (await run.status()).state

    return simulate(app, scenario)


def test_a_validator_with_an_unprintable_error_leaves_its_run_changed() -> None:
    mute = type("MuteError", (Exception,), {"__str__": _refuse})

    assert "changed" == _state_after_validator_raises(mute())
    assert "changed" == _state_after_validator_raises(LookupError("\udc80"))


@pytest.mark.parametrize("on", [None, Workers()])
def test_an_os_error_in_a_validator_is_a_failed_attempt(on: Workers | None) -> None:
    assert "done" == _state_after_validator_raises(OSError(), on=on)


def test_an_object_with_an_async_call_method_is_an_async_task() -> None:
    class Doubler:
        async def __call__(self, number: int) -> int:
            await sleep(1)
            return 2 * number

    app = App("local://")
    double = app.task(Doubler(), name="double")

    async def scenario() -> int:
        return await (await double.submit(2)).result()

    assert 4 == simulate(app, scenario)


@pytest.mark.parametrize(("first", "least", "most"), [(1, 240, 300), (3600, 3600, 4500)])
def test_the_longest_pause_has_jitter(first: int, least: int, most: int) -> None:
    pauses = {backoff(first, 20, Random(seed)) for seed in range(5)}

    assert 5 == len(pauses)
    assert least <= min(pauses) < max(pauses) <= most
