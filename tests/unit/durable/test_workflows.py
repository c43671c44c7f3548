"""Steps: replay, branches, sleeps, signals, changed code and their limits."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPMessage
from typing import Any
from urllib.error import HTTPError

import pydantic
import pytest

from cache.database.jobs.rows import StepRecord, Why
from cache.database.jobs.transitions import steps_to_repeat
from cache.database.jobs.values import Failure
from cache.durable import (
    App,
    AppConfig,
    Entity,
    Fatal,
    Task,
    TaskFailedError,
    TooLargeError,
    UsageError,
    call_id,
    gather,
    now,
    restart,
    signal,
    sleep,
    version,
)
from cache.durable.ready import HttpError
from cache.errors import ConfigError
from tests.unit.durable.worlds import (
    crash,
    deploy,
    edited,
    elapsed,
    retried,
    simulate,
    simulate_crashes,
    wait,
)


class DeclinedError(Exception):
    def __init__(self, code: int, *, bank: str) -> None:
        super().__init__(f"{bank} declined with {code}")
        self.code = code


@dataclass(frozen=True)
class SoldOutError(Exception):
    item: str


@dataclass
class Approval:
    by: str


class Stock(Entity):
    left: int = 10

    async def take(self, count: int) -> int:
        self.left -= count
        return self.left


@pytest.mark.slow
def test_a_crash_at_any_write_repeats_only_open_steps_with_their_ids() -> None:
    app, effects = App("local://"), Counter[str]()
    stock = app.entity(Stock)

    @app.task
    async def do(what: str) -> str:
        effects[f"{call_id()} {what}"] += 1
        return what.upper()

    @app.task
    async def pack(item: str) -> str:
        return await do(f"wrap {item}") + await do(f"label {item}")

    @app.task
    async def order(items: list[str]) -> list[object]:
        left = await stock["book"].take(len(items))
        receipt = await do("charge")
        await sleep("2d")
        boxes = await gather(*(pack(item) for item in items))
        mail = await (await do.options(key="mail").submit("mail")).result()
        return [left, receipt, boxes, mail, await signal("approved", bool)]

    async def scenario() -> tuple[object, list[str], int]:
        effects.clear()
        run = await order.options(key="o").submit(["a", "b"])
        await run.send("approved", True)
        result = await run.result()
        assert 8 == await stock["book"].take(0)
        return (result, round(elapsed() / 86_400, 3)), sorted(effects), max(effects.values())

    passes = simulate_crashes(app, scenario)

    result = [8, "CHARGE", ["WRAP ALABEL A", "WRAP BLABEL B"], "MAIL", True]
    ids = ["mail mail", "o/2 charge"]
    ids += [
        f"o/4/{n}/1/{k} {verb} {x}"
        for n, x in enumerate("ab")
        for k, verb in ((1, "wrap"), (2, "label"))
    ]
    assert [((result, 2), ids)] * len(passes) == [one[:2] for one in passes]
    assert {1, 2} == {one[2] for one in passes}


def test_a_step_is_retried_by_its_own_policy_and_its_error_is_replayed() -> None:
    app, seen = App("local://"), list[object]()

    @app.task(retries=2)
    async def charge() -> None:
        seen.append(call_id())
        raise DeclinedError(51, bank="ACME")

    @app.task
    async def order() -> None:
        try:
            await charge()
        except DeclinedError as error:
            seen.append((error.code, str(error)))
        await signal("go")

    async def scenario() -> object:
        run = await order.options(key="o").submit()
        await wait(2)
        await crash(app)
        await wait(10)
        await crash(app)
        await run.send("go")
        await run.result()
        return [len(step.attempts) for step in (await app.report()).steps("o")]

    assert [3, 1] == simulate(app, scenario)
    assert ["o/1"] * 3 + [(51, "ACME declined with 51")] * 2 == seen


def test_a_step_records_the_time_the_worker_and_the_error_of_each_attempt() -> None:
    app, errors = App("local://"), [KeyError("gone")]

    @app.task
    async def flaky() -> None:
        await wait(2)
        if errors:
            raise errors.pop()

    @app.task
    async def flow() -> None:
        await flaky()

    async def scenario() -> object:
        run = await flow.submit()
        await run.result()
        (step,), member = (await app.report()).steps(run.id), (await run.status()).member
        assert {member} == {one.member for one in step.attempts}
        return [(round(one.ended - one.started), one.error) for one in step.attempts]

    assert [(2, "KeyError: 'gone'"), (2, None)] == simulate(app, scenario)


def test_a_worker_that_leaves_keeps_the_steps_of_its_bodies() -> None:
    app, calls = App("local://", AppConfig(leave_timeout=1)), list[str]()

    @app.task
    async def work(seconds: int) -> None:
        calls.append(call_id())
        await wait(seconds)

    @app.task
    async def flow() -> None:
        await gather(work(0), work(5))

    async def scenario() -> None:
        run = await flow.options(key="f").submit()
        await app.close()
        await app.start()
        await run.result()

    simulate(app, scenario)

    assert ["f/1/0/1", "f/1/1/1", "f/1/1/1"] == calls


def test_a_new_attempt_keeps_successes_and_repeats_failures() -> None:
    app, calls, broken = App("local://"), list[str](), ["b", "d"]

    @app.task(retries=0)
    async def do(name: str) -> None:
        calls.append(name)
        if name in broken:
            broken.remove(name)
            raise ValueError(name)

    @app.task
    async def flow() -> None:
        await do("a")
        await gather(do("b"), do("c"), do("d"))
        await do("e")

    async def scenario() -> None:
        await retried(await flow.submit())

    simulate(app, scenario)

    assert list("abcdbde") == calls


def test_a_new_attempt_does_not_repeat_a_failure_that_was_compensated() -> None:
    """Otherwise the charge could succeed after its reservation has been released."""
    app, calls = App("local://"), list[str]()

    @app.task(retries=0)
    async def do(name: str) -> None:
        calls.append(name)
        assert calls != ["reserve", "charge"]

    @app.task
    async def order() -> None:
        await do("reserve")
        try:
            await do("charge")
        except AssertionError:
            await do("release")
            raise

    async def scenario() -> None:
        with pytest.raises(TaskFailedError):
            await (await order.submit()).result()

    simulate(app, scenario)

    assert ["reserve", "charge", "release"] == calls


@pytest.mark.parametrize("interruption", ["timeout", "crash"])
@pytest.mark.parametrize("gathered", ["", "charge", "release"])
def test_a_new_attempt_does_not_repeat_a_failure_whose_compensation_was_interrupted(
    interruption: str, gathered: str
) -> None:
    """The compensation may have taken effect, although it has no record."""
    app, calls = App("local://", AppConfig(crashes_max=1)), list[str]()

    @app.task(retries=0)
    async def do(name: str) -> None:
        calls.append(name)
        assert calls != ["charge"]
        if calls == ["charge", "release"]:
            await (crash(app) if interruption == "crash" else wait(60))

    def step(name: str) -> Awaitable[object]:
        return gather(do(name)) if name == gathered else do(name)

    @app.task(retries=0, timeout=5)
    async def order() -> None:
        try:
            await step("charge")
        except AssertionError:
            await step("release")

    async def scenario() -> None:
        run = await order.submit()
        with pytest.raises(TaskFailedError):
            await run.result()
        await run.retry()
        await run.result()

    simulate(app, scenario)

    assert ["charge", "release", "release"] == calls


def test_a_validation_error_of_a_step_keeps_its_class_and_its_details() -> None:
    app = App("local://")

    @app.task(retries=0)
    async def parse() -> None:
        pydantic.TypeAdapter(dict[str, int]).validate_python({"a": "x", "b": object()})

    @app.task(retries=0)
    async def flow() -> list[object]:
        try:
            await parse()
        except pydantic.ValidationError as error:
            return [(one["type"], one["loc"]) for one in error.errors()]
        return []

    async def scenario() -> None:
        expected = [("int_parsing", ("a",)), ("int_type", ("b",))]
        assert expected == await (await flow.submit()).result()

    simulate(app, scenario)


class GarbledError(OSError, ValueError): ...


class RefusedError(OSError):
    """Needs an attribute that is not plain data, like the errors of aiohttp."""

    def __init__(self, peer: object) -> None:
        self.peer = peer

    def __str__(self) -> str:
        return f"{self.peer} refused"


@dataclass(slots=True)
class SlottedError(Exception):
    code: int

    def __str__(self) -> str:
        return f"code {getattr(self, 'code', None)}"


@pytest.mark.parametrize(
    "error", [SoldOutError("pen"), FileNotFoundError(2, "missing", "cat.png"), SlottedError(51)]
)
def test_frozen_errors_slots_and_file_names_survive_a_step(error: Exception) -> None:
    app = App("local://")

    @app.task(retries=0)
    async def fail() -> None:
        raise error

    @app.task
    async def flow() -> str:
        with pytest.raises(type(error)) as caught:
            await fail()
        return str(caught.value)

    async def scenario() -> str:
        return await (await flow.submit()).result()

    assert str(error) == simulate(app, scenario)


def test_a_handler_catches_an_error_whose_module_the_next_owner_has_not_imported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app, caught = App("local://"), list[object]()

    @app.task(retries=0)
    async def fetch() -> None:
        raise GarbledError(5, "cut off")

    @app.task(retries=0)
    async def outer() -> None:
        await fetch()

    @app.task(retries=0)
    async def flow() -> None:
        for step in (fetch, outer):
            try:
                await step()
            except ValueError as error:
                caught.append(error.errno if isinstance(error, OSError) else None)
        await sleep(10)

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        monkeypatch.delitem(globals(), "GarbledError")
        await crash(app)
        await run.result()

    simulate(app, scenario)

    assert [5] * 4 == caught


def test_an_error_that_cannot_be_rebuilt_keeps_its_classes_through_nested_steps() -> None:
    app = App("local://")

    @app.task(retries=0)
    async def connect() -> None:
        raise RefusedError(Exception("shop"))

    @app.task(retries=0)
    async def outer() -> None:
        await connect()

    @app.task(retries=0)
    async def flow() -> bool:
        with pytest.raises(RefusedError, match="RefusedError: shop refused") as caught:
            await outer()
        return isinstance(caught.value, TaskFailedError)

    async def scenario() -> bool:
        return await (await flow.submit()).result()

    assert simulate(app, scenario)


def test_a_decoding_error_keeps_its_class_although_its_input_is_too_large_to_keep() -> None:
    app = App("local://")

    @app.task(retries=0)
    async def read() -> str:
        return (bytes(20_000) + b"\xff").decode()

    @app.task(retries=0)
    async def flow() -> None:
        with pytest.raises(UnicodeDecodeError, match="0xff in position 20000"):
            await read()

    async def scenario() -> None:
        await (await flow.submit()).result()

    simulate(app, scenario)


def test_a_fatal_step_ends_its_run_even_if_its_class_is_local() -> None:
    app, calls = App("local://"), list[int]()

    class LocalError(Fatal): ...

    @app.task
    async def step() -> None:
        calls.append(1)
        raise LocalError("no")

    @app.task
    async def flow() -> None:
        await step()

    async def scenario() -> None:
        with pytest.raises(TaskFailedError, match="LocalError: no"):
            await (await flow.submit()).result()

    simulate(app, scenario)

    assert [1] == calls


@pytest.mark.parametrize("stop", ["crash", "close"])
def test_a_lost_worker_makes_no_step_in_its_finally_block(stop: str) -> None:
    app, calls = App("local://"), list[float]()

    @app.task
    async def release() -> None:
        calls.append(elapsed())

    @app.task
    async def flow() -> None:
        try:
            await sleep(100)
        finally:
            await release()

    async def scenario() -> None:
        run = await flow.submit()
        await wait(40)
        await (crash(app) if stop == "crash" else deploy(app, app))
        await run.result()

    simulate(app, scenario)

    assert [100] == calls


def test_a_loop_that_shuts_down_makes_no_step_in_a_finally_block() -> None:
    app, calls = App("local://"), list[str]()

    @app.task
    async def release() -> None:
        calls.append("release")

    @app.task
    async def flow() -> None:
        try:
            await signal("never")
        finally:
            calls.append("finally")
            await release()

    async def main() -> None:
        await app.start()
        run = await flow.submit()
        while (await run.status()).why != "signal":
            pass

    asyncio.run(main())

    assert ["finally"] == calls


@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_cancelled_workflow_cleans_up_even_if_it_has_left_memory(has_crashed: bool) -> None:
    app, calls = App("local://"), list[str]()

    @app.task
    async def do(name: str) -> None:
        calls.append(name)

    async def branch(name: str) -> None:
        await do(name)
        try:
            await sleep("1d")
        except asyncio.CancelledError:
            await do(f"undo {name}")
            raise

    @app.task
    async def flow() -> None:
        await gather(branch("a"), branch("b"))

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        if has_crashed:
            await crash(app)
        await run.cancel()
        await wait(1)
        await crash(app)
        await wait(1)

    simulate(app, scenario)

    assert ["a", "b", "undo a", "undo b"] == calls


@pytest.mark.parametrize("where", ["body", "gather", "branch", "step"])
def test_a_cancellation_during_a_replay_arrives_after_the_recorded_steps(where: str) -> None:
    app, calls, replaying = App("local://"), list[str](), asyncio.Event()

    @app.task
    async def do(name: str) -> None:
        calls.append(name)

    async def pay() -> None:
        if calls:
            replaying.set()
        await wait(1)
        await do("charge")
        try:
            await do("ship")
            if not replaying.is_set():
                raise OSError("try again")
            await sleep("1d")
        except asyncio.CancelledError:
            await do("refund")
            raise

    pay_step = app.task(pay)

    @app.task
    async def flow() -> None:
        if calls:
            replaying.set()
        await (pay() if where == "body" else pay_step() if where == "step" else gather(pay()))

    async def scenario() -> None:
        run = await flow.submit()
        await replaying.wait()
        if where != "gather":  # There, the branch must not have begun.
            await wait(0.5)
        assert await run.cancel()
        await wait(60)

    simulate(app, scenario)

    assert ["charge", "ship", "refund"] == calls


@pytest.mark.parametrize("in_branch", [False, True])
@pytest.mark.parametrize("answer", ["returns", "raises"])
def test_a_step_cannot_hide_a_cancellation_from_its_workflow(answer: str, in_branch: bool) -> None:
    app, calls = App("local://"), list[str]()

    @app.task
    async def do(name: str) -> None:
        calls.append(name)
        try:
            await wait(2)
        except asyncio.CancelledError:
            if answer == "raises":
                raise ConnectionError from None

    async def buy() -> None:
        try:
            await do("reserve")
            await do("charge")
        except asyncio.CancelledError:
            await do("undo")
            await do("notify")
            raise

    @app.task
    async def flow() -> None:
        await (gather(buy()) if in_branch else buy())

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        await run.cancel()
        await wait(20)

    simulate(app, scenario)

    assert ["reserve", "undo", "notify"] == calls


@pytest.mark.parametrize("where", ["body", "branch", "step"])
@pytest.mark.parametrize("answer", ["returns", "raises", "cleans up"])
def test_a_step_cannot_hide_a_timeout_from_its_workflow(answer: str, where: str) -> None:
    app, calls = App("local://"), list[str]()

    @app.task
    async def do(name: str) -> None:
        calls.append(name)
        try:
            await wait(2)
        except asyncio.CancelledError:
            if answer == "raises":
                raise ConnectionError from None
            if answer == "cleans up":
                await do("undo")

    async def buy() -> None:
        await do("reserve")
        await do("charge")

    buy_in_step = app.task(buy)

    @app.task(timeout=1, retries=1, backoff=0)
    async def flow() -> None:
        await (gather(buy()) if where == "branch" else buy() if where == "body" else buy_in_step())

    async def scenario() -> float:
        with pytest.raises(TaskFailedError, match="flow took over timeout=1 s"):
            await (await flow.submit()).result()
        return elapsed()

    assert 2 == simulate(app, scenario)
    assert ["reserve", "reserve"] == calls


def test_progress_resets_the_count_of_crashes() -> None:
    app = App("local://")

    @app.task
    async def work(number: int) -> int:
        await wait(1)
        return number

    @app.task
    async def flow() -> list[int]:
        return [await work(number) for number in range(6)]

    async def scenario() -> list[int]:
        run = await flow.submit()
        for _ in range(5):
            await wait(1.5)
            await crash(app)
        return await run.result()

    assert list(range(6)) == simulate(app, scenario)


def test_a_jump_of_the_clock_moves_no_sleep_and_now_is_recorded() -> None:
    app, times = App("local://"), list[object]()

    @app.task
    async def flow() -> None:
        started = await now()
        await sleep(100)
        times.append((started.isoformat(), round(elapsed())))
        await signal("go")

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        app._session.client.clock.skew = 5000  # type: ignore[attr-defined]  # A `SimClock`
        await wait(200)
        await crash(app)
        await run.send("go")
        await run.result()

    simulate(app, scenario)

    assert [("2023-11-14T22:13:20+00:00", seconds) for seconds in (100, 201)] == times


def test_signals_arrive_once_and_in_order_or_time_out() -> None:
    app = App("local://")

    @app.task
    async def flow() -> list[object]:
        got: list[object] = [(await signal("ok", Approval)).by for _ in range(3)]
        got.append(await signal("ok", timeout="1h", default="nobody"))
        with pytest.raises(TimeoutError, match="no signal ok arrived within 60 s"):
            await signal("ok", timeout=60)
        return got

    async def scenario() -> object:
        run = await flow.options(delay=1).submit()
        await run.send("ok", Approval("a"))
        await run.send("ok", Approval("b"))
        await wait(40)
        await run.send("ok", {"by": "c"})
        return await run.result(), round(elapsed()), await run.send("ok")

    passes = simulate_crashes(app, scenario)

    assert [(["a", "b", "c", "nobody"], 3700, False)] * len(passes) == passes


@pytest.mark.parametrize("is_replayed", [False, True])
@pytest.mark.parametrize(("sent_after", "expected"), [(50, ["yes", None]), (150, [None, "yes"])])
def test_a_signal_after_the_timeout_is_left_for_the_next_wait(
    sent_after: float, expected: list[object], is_replayed: bool
) -> None:
    app = App("local://")

    @app.task(queue="q", concurrency=1)
    async def offer() -> list[object]:
        return [await signal("accept", timeout=100, default=None) for _ in range(2)]

    @app.task(queue="q")
    async def hold_the_queue() -> None:
        await wait(1000)

    async def scenario() -> list[object]:
        run = await offer.submit()
        await hold_the_queue.submit()
        await wait(sent_after)
        await run.send("accept", "yes")
        if is_replayed:
            await crash(app)
        return await run.result()

    assert expected == simulate(app, scenario)


def test_a_signal_queues_behind_a_backlog_that_is_half_read() -> None:
    app = App("local://")

    @app.task
    async def flow() -> list[int]:
        first = await signal("n", int)
        await sleep(100)
        return [first] + [await signal("n", int, timeout=1, default=0) for _ in range(2)]

    async def scenario() -> list[int]:
        run = await flow.options(delay=10).submit()
        await run.send("n", 1)
        await run.send("n", 2)
        await wait(50)
        await run.send("n", 3)
        return await run.result()

    assert [1, 2, 3] == simulate(app, scenario)


def test_a_signal_of_the_wrong_type_fails_the_run_until_a_retry() -> None:
    app = App("local://")

    @app.task
    async def flow() -> bool:
        return await signal("ok", bool)

    async def scenario() -> bool:
        run = await flow.submit()
        await run.send("ok", "yes")
        with pytest.raises(
            TaskFailedError, match="signal ok: the value does not fit the type bool"
        ):
            await run.result()
        await run.send("ok", False)
        await run.retry()
        return await run.result()

    assert simulate(app, scenario) is False


def test_a_signal_can_be_a_list_of_dataclasses() -> None:
    app = App("local://")

    @dataclass
    class Item:
        name: str

    @app.task
    async def flow() -> list[str]:
        return [item.name for item in await signal("items", list[Item])]

    async def scenario() -> list[str]:
        run = await flow.submit()
        await run.send("items", [Item("book"), Item("pen")])
        return await run.result()

    assert ["book", "pen"] == simulate(app, scenario)


def shop(calls: list[str], change: str = "") -> tuple[App, Any]:
    app = App("local://")

    @app.task
    async def charge(cents: int) -> None:
        calls.append("charge")

    @app.task
    async def check() -> None:
        calls.append("check")

    @app.task(version=2 if change == "versioned" else 1)
    async def order() -> None:
        try:
            if change == "step" or version() >= 2:
                await check()
            await charge(6 if change == "arguments" else 5)
            await signal("go")
        except Exception:  # noqa: BLE001
            calls.append("caught")

    return edited(app, change), order


@pytest.mark.parametrize(
    ("change", "text", "line"),
    [
        ("step", "step 1 was charge, not check", 4),
        ("arguments", "step 1 was charge with other arguments", 5),
    ],
)
def test_changed_code_runs_nothing_until_matching_code_returns(
    change: str, text: str, line: int
) -> None:
    calls: list[str] = []
    (old, order), (new, _) = shop(calls), shop(calls, change)
    expected = f"{text} ({__file__}:{order.__wrapped__.__code__.co_firstlineno + line})"

    async def scenario() -> None:
        run = await order.options(key="o").submit()
        await wait(1)
        new._session.location = old._session.location
        assert [] == await old.check()
        assert [("o", expected)] == [(one.run, one.text) for one in await new.check()]
        await deploy(old, new)
        await new.run("o").send("go")
        await wait(86_400)
        status = await new.run("o").status()
        assert ("changed", expected) == (status.state, status.error)
        await deploy(new, old)
        await run.result()

    simulate(old, scenario)

    assert ["charge"] == calls


def test_a_version_keeps_old_runs_on_the_old_path() -> None:
    calls: list[str] = []
    (old, order), (new, new_order) = shop(calls), shop(calls, "versioned")

    async def scenario() -> None:
        run = await order.submit()
        await wait(1)
        await deploy(old, new)
        for one in (new.run(run.id), await new_order.submit()):
            await one.send("go")
            await one.result()
        await deploy(new, old)

    simulate(old, scenario)

    assert ["charge", "check", "charge"] == calls


def test_a_replay_ends_although_a_branch_waits_for_another() -> None:
    app, calls = App("local://"), list[str]()

    @app.task
    async def undo() -> None:
        calls.append("undo")

    async def branch(limit: asyncio.Semaphore) -> None:
        async with limit:
            await signal("go")

    @app.task
    async def flow() -> None:
        limit = asyncio.Semaphore(1)
        try:
            await gather(branch(limit), branch(limit))
        except asyncio.CancelledError:
            await undo()
            raise

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        async with asyncio.timeout(60):
            assert [] == await app.check()
        await run.cancel()
        await crash(app)
        await wait(60)

    simulate(app, scenario)

    assert ["undo"] == calls


def test_check_runs_no_body_that_has_no_steps_and_names_unknown_tasks() -> None:
    old, new, calls = App("local://"), App("local://"), list[int]()
    tasks = [old.task(lambda a: None, name=name) for name in ("same", "renamed", "removed")]
    new.task(lambda a, b=1: calls.append(a), name="same")
    new.task(lambda b: None, name="renamed")

    async def scenario() -> list[str]:
        for one in tasks:
            await one.options(delay=5).submit(1)
        new._session.location = old._session.location
        return [one.text for one in await new.check()]

    assert [
        "no task has this name",
        "the stored arguments do not fit renamed: it has no parameter a",
    ] == sorted(simulate(old, scenario))
    assert [] == calls


def test_restart_begins_with_an_empty_journal_and_new_call_ids() -> None:
    app, ids = App("local://", AppConfig(steps_max=2)), list[str]()

    @app.task
    async def note() -> None:
        ids.append(call_id())

    @app.task
    async def count(left: int) -> str:
        await note()
        await sleep(1)
        return await restart(left - 1) if left else "over"

    async def scenario() -> object:
        ids.clear()
        return await (await count.options(key="c").submit(2)).result(), sorted(set(ids))

    passes = simulate_crashes(app, scenario)

    assert [("over", ["c/1", "c~1/1", "c~2/1"])] * len(passes) == passes


async def _too_many(step: Any) -> None:
    for _ in range(6):
        await step(0)


async def _hidden(step: Any) -> None:
    task = asyncio.create_task(step(0))
    task.add_done_callback(asyncio.Task.exception)  # The simulator refuses an unread exception.
    await asyncio.wait([task])


async def _timed_out(step: Any) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await sleep(5)
    await step(0)


async def _timed_out_in_a_branch(step: Any) -> None:
    async def branch() -> None:
        async with asyncio.timeout(1):
            await sleep(5)

    with pytest.raises(TimeoutError):
        await gather(gather(branch()))
    await step(0)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (_too_many, "would exceed steps_max=5 steps"),
        (lambda step: gather(step(600), step(600)), "exceed run_bytes_max=1,000"),
        (lambda step: asyncio.gather(step(0)), "use cache.durable.gather instead"),
        (lambda step: asyncio.create_task(step(0)), "make steps outside to_thread"),
        (_hidden, "in another asyncio task"),
        (lambda step: gather(restart()), "restart ends a whole run"),
        (_timed_out, "follows a step that asyncio.timeout interrupted"),
        (_timed_out_in_a_branch, "follows a step that asyncio.timeout interrupted"),
    ],
    ids=[
        "steps",
        "bytes",
        "asyncio.gather",
        "another task",
        "wait",
        "restart",
        "timeout",
        "branch",
    ],
)
def test_a_misuse_fails_the_run_at_once_with_the_remedy(
    body: Callable[[Any], Awaitable[object]], text: str
) -> None:
    app = App("local://", AppConfig(steps_max=5, run_bytes_max=1000))

    @app.task
    async def step(size: int) -> bytes:
        return bytes(size)

    @app.task
    async def flow() -> None:
        await body(step)

    async def scenario() -> int:
        run = await flow.submit()
        with pytest.raises(TaskFailedError, match=text):
            await run.result()
        return (await run.status()).failures

    assert 1 == simulate(app, scenario)


async def test_a_step_outside_a_run_names_the_remedy() -> None:
    with pytest.raises(
        UsageError, match=r"submit the task instead of calling it, or use asyncio\.sleep"
    ):
        await sleep(1)
    with pytest.raises(UsageError, match=r"or use asyncio\.gather"):
        await gather(sleep(1))
    with pytest.raises(UsageError, match="only inside a task"):
        call_id()


def test_a_blocking_task_is_a_step_only_through_its_method() -> None:
    app = App("local://")

    @app.task
    def blocking() -> str:
        return call_id()

    @app.task
    async def flow() -> str:
        with pytest.raises(UsageError, match=r"await blocking\.step"):
            blocking()
        return await blocking.step()

    async def scenario() -> str:
        return await (await flow.options(key="f").submit()).result()

    assert "f/1" == simulate(app, scenario)


@pytest.mark.slow
def test_parents_that_wait_for_children_hold_no_slot() -> None:
    app = App("local://", AppConfig(bodies_max=1))

    @app.task
    async def depth(left: int) -> int:
        return 1 + await (await depth.submit(left - 1)).result() if left else 0

    async def scenario() -> tuple[int, int]:
        return await (await depth.submit(2)).result(), len((await app.report()).runs())

    assert {(2, 3)} == set(simulate_crashes(app, scenario))


def test_no_branch_makes_a_new_step_before_another_finds_the_change() -> None:
    calls: list[str] = []

    def build(second: str) -> tuple[App, Any]:
        app = App("local://")

        @app.task
        async def do(name: str) -> None:
            calls.append(name)
            await wait(100 if name == "open" else 0)

        async def nested() -> None:
            await gather(do("first"))
            await gather(do(second))

        @app.task
        async def flow() -> None:
            await gather(do("open"), nested())

        return edited(app, second), flow

    (old, flow), (new, _) = build("old"), build("new")

    async def scenario() -> str:
        run = await flow.submit()
        await wait(1)
        await deploy(old, new)
        await wait(1)
        state = (await new.run(run.id).status()).state
        await new.close()
        return state

    assert "changed" == simulate(old, scenario)
    assert ["open", "first", "old"] == calls


def test_a_task_that_outlives_its_run_gets_an_error_with_the_remedy() -> None:
    app, strays = App("local://"), list[asyncio.Task[None]]()

    async def stray() -> None:
        await wait(5)
        await flow.submit()

    @app.task
    async def flow() -> None:
        strays.append(asyncio.create_task(stray()))

    async def scenario() -> None:
        await (await flow.submit()).result()
        with pytest.raises(UsageError, match="runs in another asyncio task"):
            await strays[0]

    simulate(app, scenario)


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_change_is_noticed_at_an_open_step_that_has_recorded_steps(has_failed: bool) -> None:
    calls: list[str] = []

    def build(is_changed: bool) -> tuple[App, Any]:
        app = App("local://")

        @app.task
        async def do(name: str) -> None:
            calls.append(name)

        @app.task(retries=0)
        async def pay() -> None:
            await do("charge")
            await signal("go", timeout=0 if has_failed else None)

        @app.task(retries=0)
        async def order() -> None:
            if is_changed:
                await do("mail")
            await pay()

        return edited(app, is_changed), order

    (old, order), (new, _) = build(is_changed=False), build(is_changed=True)

    async def scenario() -> tuple[list[str], str]:
        run = await order.submit()
        await wait(1)
        new._session.location = old._session.location
        differences = [one.text.partition(" (")[0] for one in await new.check()]
        await deploy(old, new)
        await (new.run(run.id).retry() if has_failed else new.run(run.id).send("go"))
        await wait(1)
        state = (await new.run(run.id).status()).state
        await new.close()
        return differences, state

    assert (["step 1 was pay, not do"], "changed") == simulate(old, scenario)
    assert ["charge"] == calls


def test_a_signal_does_not_start_a_run_that_failed_while_it_waited() -> None:
    app = App("local://")

    @app.task(timeout=5, retries=0)
    async def flow() -> object:
        return await signal("go")

    async def scenario() -> tuple[str, object]:
        run = await flow.submit()
        await wait(10)
        await run.send("go", 1)
        await wait(1)
        state = (await run.status()).state
        await run.retry()
        return state, await run.result()

    assert ("failed", 1) == simulate(app, scenario)


@pytest.mark.parametrize("obstacle", ["start", "queue", "outage"])
def test_a_clean_up_that_cannot_begin_at_once_is_not_skipped(obstacle: str) -> None:
    app, calls = App("local://"), list[str]()

    @app.task(queue="q", concurrency=1)
    async def do(name: str, seconds: float) -> None:
        await wait(seconds)
        calls.append(name)

    @app.task(queue="q")
    async def flow() -> None:
        await do("reserve", 0)
        try:
            await signal("go")
        except asyncio.CancelledError:
            await do("release", 9)
            raise

    async def scenario() -> list[str]:
        run = await flow.submit()
        await wait(1)
        if obstacle == "start":
            await crash(app)
            await asyncio.gather(run.send("go"), run.cancel())
        elif obstacle == "queue":
            await do.submit("other", 200)
            await run.cancel()
        else:
            await app.close()
            await app.start(worker=False)
            await run.cancel()
            await app.close()
            await wait(200)
            await app.start()
        await wait(400)
        return [one.id async for one in app.runs() if one.is_cleaning_up or one.error]

    assert [] == simulate(app, scenario)
    assert ["reserve", "release"] == [name for name in calls if name != "other"]


def test_a_clean_up_that_kills_its_workers_is_given_up() -> None:
    app, starts = App("local://"), list[float]()

    @app.task
    async def flow() -> None:
        try:
            await signal("go")
        except asyncio.CancelledError:
            await wait(1)
            starts.append(elapsed())
            await crash(app)
            raise

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        await run.cancel()
        await wait(20)

    simulate(app, scenario)

    assert [2, 3, 4, 5] == starts


def test_a_timeout_ends_a_wait_that_another_worker_took_over() -> None:
    app = App("local://")

    @app.task(timeout=100, retries=0)
    async def flow() -> None:
        await signal("never")

    async def scenario() -> str:
        run = await flow.submit()
        await wait(1)
        await crash(app)
        await wait(200)
        return (await run.status()).state

    assert "failed" == simulate(app, scenario)


@pytest.mark.parametrize("begins_in_new_code", [False, True])
def test_older_code_does_not_execute_a_run_of_a_later_version(begins_in_new_code: bool) -> None:
    """It would pass the new step, and no code would then match the run."""
    old, new, calls = App("local://"), App("local://"), list[str]()

    async def note(text: str) -> None:
        calls.append(text)

    old_note, new_note = old.task(note), new.task(note)

    @old.task(name="order")
    async def old_order() -> None:
        await sleep(10)
        await old_note("charge")

    @new.task(version=2)
    async def order() -> None:
        await sleep(10)
        if version() >= 2:
            await new_note("check")
        await new_note("charge")

    async def scenario() -> object:
        run = await order.options(delay=0 if begins_in_new_code else 2).submit()
        await wait(1)
        await deploy(new, old)
        await wait(60)
        assert [] == calls
        why, found = (await old.run(run.id).status()).why, await old.check()
        await deploy(old, new)
        await run.result()
        return why, [one.text for one in found]

    assert ("code", ["the run has version 2, and its task only 1"]) == simulate(new, scenario)
    assert ["check", "charge"] == calls


def test_the_clean_up_of_a_later_version_waits_for_that_version() -> None:
    """Older code does not know what the later version has to undo."""
    old, new, calls = App("local://"), App("local://"), list[str]()

    async def flow(code: str) -> None:
        try:
            await sleep(100)
        finally:
            await now()
            calls.append(code)

    @old.task(name="later")
    async def earlier() -> None:
        await flow("old")

    @new.task(name="later", version=2)
    async def later() -> None:
        await flow("new")

    async def scenario() -> None:
        run = await later.submit()
        await wait(1)
        await deploy(new, old)
        await old.run(run.id).cancel()
        await wait(30 * 86_400)
        await deploy(old, new)
        await wait(1)

    simulate(new, scenario)
    assert ["new"] == calls


def test_restart_takes_the_current_version() -> None:
    old, new = App("local://"), App("local://")

    async def flow(versions: list[int]) -> list[int]:
        await sleep(10)
        return [*versions, version()] if versions else await restart([version()])

    first = old.task(flow)
    new.task(flow, version=2)

    async def scenario() -> object:
        run = await first.submit([])
        await deploy(old, new)
        return await new.run(run.id).result()

    assert [1, 2] == simulate(old, scenario)


def test_a_later_run_with_the_same_key_submits_runs_of_its_own() -> None:
    app = App("local://")

    @app.task
    async def child() -> None: ...

    @app.task
    async def parent() -> str:
        return (await child.options(delay="30d").submit()).id

    async def scenario() -> bool:
        first = await (await parent.options(key="k").submit()).result()
        await wait(8 * 86_400)
        return first != await (await parent.options(key="k").submit()).result()

    assert simulate(app, scenario)


@pytest.mark.parametrize("way", ["step", "nested", "gather", "map", "wrapped"])
def test_a_step_that_always_raises_has_only_its_own_attempts(way):
    app, calls = App("local://"), []

    @app.task
    async def charge(cents: int) -> None:
        calls.append(cents)
        raise ValueError("declined")

    @app.task
    async def pay(cents: int) -> None:
        await charge(cents)

    @app.task
    async def wrapped(cents: int) -> None:
        try:
            await charge(cents)
        except ValueError as error:
            raise OSError("declined") from error

    ways = {
        "step": charge,
        "nested": pay,
        "gather": lambda cents: gather(sleep(1), charge(cents)),
        "map": lambda cents: charge.map([cents]),
        "wrapped": wrapped,
    }

    @app.task
    async def order() -> None:
        await ways[way](5)

    async def scenario():
        with pytest.raises(TaskFailedError, match="declined"):
            await (await order.submit()).result()

    simulate(app, scenario)

    assert [5] * 4 == calls


@pytest.mark.parametrize("is_step", [False, True])
def test_only_the_exceptions_of_retry_on_are_retried(is_step):
    app, errors = App("local://"), [ConnectionResetError(), TimeoutError(), KeyError(), OSError()]

    @app.task(retries=9, retry_on=(ConnectionError, TimeoutError))
    async def fetch() -> None:
        raise errors.pop(0)

    @app.task
    async def flow() -> None:
        await fetch()

    async def scenario():
        with pytest.raises(TaskFailedError, match="KeyError"):
            await (await (flow if is_step else fetch).submit()).result()

    simulate(app, scenario)

    assert 1 == len(errors)


@pytest.mark.parametrize("given", [(), "OSError", OSError(), KeyboardInterrupt])
def test_retry_on_takes_classes_of_exceptions(given):
    with pytest.raises(ConfigError, match="retry_on"):
        App("local://").task(wait, retry_on=given)


def test_a_retry_repeats_the_failed_inner_step_of_a_step() -> None:
    app, errors = App("local://"), [KeyError()]

    @app.task(retries=0)
    async def inner() -> str:
        if errors:
            raise errors.pop()
        return "done"

    @app.task
    async def outer() -> str:
        return await inner()

    @app.task(retries=0)
    async def flow() -> str:
        return await outer()

    async def scenario() -> str:
        return await retried(await flow.submit())

    assert "done" == simulate(app, scenario)


def test_a_signal_that_does_not_fit_into_the_steps_stays_unread() -> None:
    app = App("local://", AppConfig(run_bytes_max=1000))

    @app.task
    async def step() -> bytes:
        return bytes(600)

    @app.task
    async def flow(*, is_first: bool) -> int:
        if is_first:
            await step()
        try:
            return len(await signal("data", bytes, timeout=60))
        except TooLargeError:
            return await restart(is_first=False)

    async def scenario() -> int:
        run = await flow.options(delay=60).submit(is_first=True)
        await run.send("data", bytes(600))
        return await run.result()

    assert {600} == set(simulate_crashes(app, scenario))


def test_a_backlog_of_signals_leaves_room_for_the_steps_that_read_it() -> None:
    app = App("local://", AppConfig(run_bytes_max=1000))

    @app.task
    async def flow(received: list[int]) -> list[int]:
        received.append((await signal("data", bytes))[0])
        await now()
        return received if len(received) == 9 else await restart(received)

    async def scenario() -> list[int]:
        run = await flow.options(delay=60).submit([])
        for number in range(9):
            await run.send("data", bytes([number]) * 91)
        return await run.result()

    assert list(range(9)) == simulate(app, scenario)


def test_unread_signals_count_toward_the_size_of_a_run() -> None:
    app = App("local://", AppConfig(run_bytes_max=1000))

    @app.task
    async def flow() -> None: ...

    async def scenario() -> None:
        run = await flow.options(delay=60).submit()
        await run.send("data", bytes(600))
        with pytest.raises(TooLargeError, match="run_bytes_max=1,000"):
            await run.send("data", bytes(600))

    simulate(app, scenario)


def test_the_retry_of_a_step_reads_only_its_own_inner_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app, failed, sizes = App("local://"), set[int](), list[int]()

    def measured(steps: dict[str, StepRecord], prefix: str) -> list[str]:
        sizes.append(len(steps))
        return steps_to_repeat(steps, prefix)

    monkeypatch.setattr("cache.durable.worker.branch.steps_to_repeat", measured)

    @app.task(retries=0)
    async def inner(number: int) -> None: ...

    @app.task
    async def outer(number: int) -> None:
        await inner(number)
        if number not in failed:
            failed.add(number)
            raise ConnectionError

    @app.task(retries=0)
    async def flow() -> None:
        await gather(*(outer(number) for number in range(12)))

    async def scenario() -> None:
        await (await flow.submit()).result()

    simulate(app, scenario)

    assert [1] * 12 == sizes


def test_a_workflow_gets_the_cause_of_a_run_that_failed() -> None:
    app = App("local://")

    @app.task(retries=0)
    async def child() -> None:
        raise DeclinedError(51, bank="b")

    @app.task
    async def parent() -> int | None:
        try:
            await (await child.submit()).result()
        except TaskFailedError as error:
            await sleep(1)
            if isinstance(error.__cause__, DeclinedError):
                return error.__cause__.code
        return None

    async def scenario() -> int | None:
        return await (await parent.submit()).result()

    assert {51} == set(simulate_crashes(app, scenario))


@dataclass
class Shortage:
    item: str


def approving(kind: Any, source: str) -> tuple[App, Any]:
    """Return an app, and its workflow that gets a value of `kind` from `source` and then sleeps."""
    app = App("local://")

    async def make(self: object = None) -> object:
        return Approval("ada")

    make.__annotations__["return"] = kind
    maker = app.task(make)
    desks: Any = app.entity(type("Desk", (Entity,), {"make": make}))

    @app.task
    async def order() -> None:
        if source == "signal":
            await signal("approved", kind)
        elif source == "entity":
            await desks["a"].make()
        elif source == "run":
            await (await maker.submit()).result()
        else:
            await maker()
        await sleep(5)

    return app, order


@pytest.mark.parametrize("source", ["task", "signal", "entity", "run"])
def test_a_run_waits_as_changed_if_a_recorded_value_no_longer_fits_its_type(source: str) -> None:
    (old, order), (new, _) = approving(Approval, source), approving(Shortage, source)

    async def scenario() -> None:
        run = await order.submit()
        await run.send("approved", Approval("ada"))
        await wait(1)
        await deploy(old, new)
        found = await new.check()
        await wait(10)
        assert "changed" == (await new.run(run.id).status()).state
        assert [True] == ["the recorded result of" in one.text for one in found]
        await deploy(new, old)
        await run.result()

    simulate(old, scenario)


@pytest.mark.parametrize("source", ["task", "signal", "entity", "run"])
def test_check_decodes_the_last_recorded_value(source: str) -> None:
    (old, order), (new, _) = approving(Approval, source), approving(Shortage, source)

    async def scenario() -> list[bool]:
        run = await order.submit()
        await run.send("approved", Approval("ada"))
        await wait(1)
        location = new._session.location = old._session.location
        location.connection.execute(  # The sleep.
            "DELETE FROM jobs_steps WHERE place = (SELECT max(place) FROM jobs_steps)"
        )
        found = await new.check()
        return ["the recorded result of" in one.text for one in found]

    assert [True] == simulate(old, scenario)


@pytest.mark.parametrize("last", ["result", "failure", "gather"])
@pytest.mark.parametrize("place", ["run", "failed run", "step", "step in a branch"])
def test_check_executes_no_code_behind_the_last_recorded_step(place: str, last: str) -> None:
    """A task that looks something up and then has its effect must not have it again in `cache check`."""
    app, mails = App("local://"), list[str]()

    @app.task(retries=0)
    async def look_up() -> None:
        if last == "failure":
            raise KeyError

    @app.task(retries=0)
    async def mail() -> None:
        with suppress(KeyError):
            await (gather(look_up()) if last == "gather" else look_up())
        mails.append(call_id())
        if place == "failed run":
            raise OSError
        await wait(100)

    @app.task
    async def flow() -> None:
        await (mail() if place == "step" else gather(mail()))

    async def scenario() -> None:
        await (flow if "step" in place else mail).submit()
        await wait(1)
        assert [] == await app.check()

    simulate(app, scenario)

    assert 1 == len(mails)


def test_a_run_waits_as_changed_if_its_new_annotation_cannot_be_stored() -> None:
    old, new = App("local://"), App("local://")

    @old.task(name="approve")
    async def before(value: Approval) -> None: ...

    @new.task(name="approve")
    async def after(value: Approval | SoldOutError) -> None: ...

    async def scenario() -> None:
        run = await before.options(delay=5).submit(Approval("ada"))
        await deploy(old, new)
        await wait(10)
        state = (await new.run(run.id).status()).state
        found = await new.check()
        await deploy(new, old)
        await run.result()
        assert "changed" == state
        assert ["argument value of approve" in one.text for one in found] == [True]

    simulate(old, scenario)


@pytest.mark.parametrize("had_default", [True, False])
def test_a_recorded_timeout_of_a_signal_follows_the_current_default(had_default: bool) -> None:
    def load(app: App, *, has_default: bool) -> None:
        @app.task(retries=0)
        async def order() -> str:
            try:
                if has_default:
                    answer = await signal("approved", str, timeout=1, default="default")
                else:
                    answer = await signal("approved", str, timeout=1)
            except TimeoutError:
                answer = "error"
            await sleep(10)
            return str(answer)

        tasks.append(order)

    old, new, tasks = App("local://"), App("local://"), list[Any]()
    load(old, has_default=had_default)
    load(new, has_default=not had_default)

    async def scenario() -> object:
        run = await tasks[0].submit()
        await wait(2)
        await deploy(old, new)
        result = await new.run(run.id).result()
        await deploy(new, old)
        return result

    assert ("error" if had_default else "default") == simulate(old, scenario)


@pytest.mark.parametrize("retries", [0, 1])
def test_a_run_needs_a_slot_again_after_a_step_has_timed_out_in_a_sleep(retries: int) -> None:
    app, log = App("local://"), list[str]()

    @app.task(timeout=10, retries=retries, backoff=0)
    async def nap() -> None:
        log.append("nap")
        await sleep(100)

    @app.task(concurrency=1)
    async def flow(is_busy: bool) -> None:
        if is_busy:
            await wait(60)
            log.append("slot freed")
        else:
            with pytest.raises(TimeoutError):
                await nap()
            log.append("timed out")

    async def scenario() -> None:
        run = await flow.submit(is_busy=False)
        await flow.submit(is_busy=True)
        await run.result()

    simulate(app, scenario)

    assert ["nap", "slot freed", *["nap"] * retries, "timed out"] == log


@pytest.mark.parametrize(
    "step",
    [
        lambda: signal("never"),
        lambda: sleep("2d"),
        lambda: gather(gather(signal("never")), sleep("2d")),
    ],
    ids=["signal", "sleep", "gather"],
)
def test_an_asyncio_timeout_begins_again_in_the_next_owner(
    step: Callable[[], Awaitable[object]],
) -> None:
    app = App("local://")

    @app.task
    async def flow() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(None), asyncio.timeout(60):
                await step()
            pytest.fail("the wait has no other end")

    async def scenario() -> float:
        run = await flow.submit()
        await wait(1)
        await crash(app)
        async with asyncio.timeout(1000):
            await run.result()
        return elapsed()

    assert 61 == round(simulate(app, scenario))


@pytest.mark.parametrize("is_gathered", [False, True])
@pytest.mark.parametrize("manager", ["stack", "generator"])
def test_a_timeout_inside_another_context_manager_begins_again_in_the_next_owner(
    manager: str, is_gathered: bool
) -> None:
    """Its end is unknown, so the next owner replays the run at once."""
    app = App("local://")

    @asynccontextmanager
    async def limited() -> AsyncIterator[None]:
        async with asyncio.timeout(60):
            yield

    @app.task
    async def flow() -> None:
        with suppress(TimeoutError):
            async with AsyncExitStack() if manager == "stack" else limited() as stack:
                if stack is not None:
                    await stack.enter_async_context(asyncio.timeout(60))
                await (gather(signal("never")) if is_gathered else sleep("2d"))

    async def scenario() -> float:
        run = await flow.submit()
        await wait(1)
        assert (Why.SIGNAL if is_gathered else Why.SLEEP) is (await run.status()).why
        await crash(app)
        async with asyncio.timeout(1000):
            await run.result()
        return elapsed()

    assert 61 == round(simulate(app, scenario))


def test_a_retry_keeps_its_pause_in_the_next_owner_after_a_wait_in_a_context_manager() -> None:
    app, starts = App("local://"), list[float]()

    @app.task(retries=1, backoff=100)
    async def flow() -> None:
        starts.append(elapsed())
        async with AsyncExitStack():
            await sleep(1)
        if len(starts) == 1:
            raise ConnectionError

    async def scenario() -> None:
        run = await flow.submit()
        await wait(2)
        await crash(app)
        await run.result()

    simulate(app, scenario)

    assert starts[1] >= 50


@pytest.mark.parametrize(
    "shape", ["plain", "after a sleep", "in a step", "in a gather", "in a loop"]
)
@pytest.mark.parametrize("permits", [1, 2])
def test_a_lock_around_a_step_does_not_deadlock_the_worker(shape: str, permits: int) -> None:
    """The holder frees its slot until the retry, and runs that wait for the lock take all slots."""
    app, lock = App("local://", AppConfig(bodies_max=2)), asyncio.Semaphore(permits)
    failed = set[str]()

    @app.task
    async def flaky() -> None:
        if call_id() not in failed:
            failed.add(call_id())
            raise ConnectionError

    async def locked() -> None:
        async with lock:
            await flaky()

    inner = app.task(locked)

    @app.task
    async def flow() -> None:
        if shape != "plain":
            await sleep(1)
        if shape == "in a gather":
            await gather(locked(), inner())
        for _ in range(2 if shape == "in a loop" else 1):
            await (inner() if shape == "in a step" else locked())

    async def scenario() -> None:
        async with asyncio.timeout(1000):
            for run in [await flow.submit() for _ in range(8)]:
                await run.result()

    simulate(app, scenario)

    assert len(failed) >= 8


def test_a_clean_up_that_waits_for_a_slot_is_not_skipped() -> None:
    app, undone = App("local://", AppConfig(bodies_max=1)), list[None]()

    @app.task
    async def undo() -> None:
        await wait(9)
        undone.append(None)

    @app.task
    async def flow() -> None:
        try:
            await signal("go")
        finally:
            await undo()

    async def scenario() -> None:
        runs = [await flow.submit() for _ in range(6)]
        await wait(1)
        for run in runs:
            await run.cancel()
        await wait(100)

    simulate(app, scenario)

    assert 6 == len(undone)


def test_a_run_that_is_cancelled_in_the_retry_of_its_last_step_cleans_up() -> None:
    """The attempt has yet to reach its recorded step, so the run is replayed, and could succeed."""
    app, events = App("local://"), list[str]()

    @app.task(retries=1)
    async def book() -> None:
        events.append("book")
        await wait(5)
        await now()
        if events == ["book"]:
            raise ConnectionError

    @app.task
    async def undo() -> None:
        events.append("undo")

    @app.task
    async def flow() -> None:
        try:
            await book()
        except asyncio.CancelledError:
            await undo()
            raise

    async def scenario() -> None:
        run = await flow.submit()
        while len(events) < 2:
            await wait(1)
        await run.cancel()
        await wait(100)

    simulate(app, scenario)

    assert 1 == events.count("undo")


@pytest.mark.slow
@pytest.mark.parametrize("where", ["body", "branch", "step"])
def test_a_clean_up_takes_effect_once_whichever_write_is_lost(where: str) -> None:
    """A replay is cancelled in its next step, even if the first pass was cancelled between two steps."""
    app = App("local://")
    stock = app.entity(Stock)["book"]

    async def hold() -> None:
        await stock.take(3)
        try:
            await wait(5)
            await stock.take(5)
        except asyncio.CancelledError:
            await stock.take(-1)
            await stock.take(-2)
            raise

    hold_step = app.task(hold)

    @app.task
    async def flow() -> None:
        await (hold() if where == "body" else hold_step() if where == "step" else gather(hold()))

    async def scenario() -> int:
        run = await flow.submit()
        await wait(2)
        await run.cancel()
        await wait(100)
        return await stock.take(0)

    assert {10} == set(simulate_crashes(app, scenario))


@pytest.mark.slow
def test_a_halted_run_leaves_its_signal_unread() -> None:
    """Another branch notices changed code in some turn of the event loop. A rollback needs the signal."""

    def code(name: str, turns: int) -> tuple[App, Task[[], object]]:
        app = App("local://")

        @app.task(name=name)
        async def step() -> None: ...

        async def other() -> None:
            for _ in range(turns):
                await asyncio.sleep(0)
            await step()

        @app.task
        async def flow() -> object:
            return (await gather(other(), signal("go", timeout="1h", default="lost")))[1]

        return app, flow

    async def scenario(old: App, flow: Task[[], object], turns: int) -> object:
        between, (new, _), (back, _) = App("local://"), code("new", turns), code("old", 0)
        await flow.options(key="k").submit()
        await wait(1)
        await deploy(old, between)
        await between.run("k").send("go", "kept")
        await deploy(between, new)
        await wait(1)
        await deploy(new, back)
        try:
            return await back.run("k").result()
        finally:
            await back.close()

    old, flow = code("old", 0)

    assert {"kept"} == {simulate(old, partial(scenario, old, flow, turns)) for turns in range(8)}


def test_a_timeout_ends_the_pause_of_a_retry_that_another_worker_took_over() -> None:
    app = App("local://")

    @app.task(backoff=300)
    async def flaky() -> None:
        raise OSError("try again")

    @app.task(timeout=20, retries=0)
    async def flow() -> None:
        await flaky()

    async def scenario() -> str:
        run = await flow.submit()
        await wait(1)
        await crash(app)
        await wait(50)
        return (await run.status()).state

    assert "failed" == simulate(app, scenario)


def test_a_failed_task_group_does_not_turn_a_later_error_into_a_cancellation() -> None:
    """Before Python 3.13, a `TaskGroup` can leave its parent task with a counted cancellation."""
    app = App("local://")

    async def fail() -> None:
        await wait(1)
        raise ValueError

    @app.task(retries=0)
    async def broken() -> None:
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    @app.task(retries=0)
    async def flow() -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        with pytest.raises(RuntimeError, match="awaited something that was cancelled"):
            await broken()

    async def scenario() -> None:
        await (await flow.submit()).result()

    simulate(app, scenario)


@pytest.mark.parametrize(("limit", "error"), [(None, TooLargeError), (1, UsageError)])
def test_a_loop_that_catches_the_refusals_of_its_steps_fails_its_run(
    limit: int | None, error: type[Exception]
) -> None:
    """A refusal does not yield, so an endless loop would block the worker's event loop."""
    app = App("local://", AppConfig(steps_max=5))

    @app.task
    async def poll() -> None:
        for _ in range(100):
            with suppress(Exception):
                async with asyncio.timeout(limit):
                    await sleep("1m")

    async def scenario() -> object:
        with pytest.raises(TaskFailedError) as caught:
            await (await poll.submit()).result()
        return type(caught.value.__cause__)

    assert error is simulate(app, scenario)


def test_a_loop_that_catches_the_loss_of_its_run_does_not_block_the_event_loop() -> None:
    app, ends = App("local://"), list[str]()

    @app.task
    async def listen() -> None:
        for _ in range(20):
            with suppress(BaseException):
                await signal("stop")
                ends.append("successor")
                return
        ends.append("loop")

    async def scenario() -> None:
        run = await listen.submit()
        await wait(1)
        await crash(app)
        await run.send("stop")
        await wait(60)

    simulate(app, scenario)

    assert ["successor", "loop"] == ends


@pytest.mark.parametrize("place", ["body", "finally"])
def test_a_step_times_out_and_is_retried_after_its_task_group_has_failed(place: str) -> None:
    """Before Python 3.13, `asyncio.timeout` then raises `CancelledError`."""
    app, attempts = App("local://"), list[str]()

    async def fail() -> None:
        raise ValueError

    async def fail_in_group() -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())

    @app.task(retries=1, timeout=5)
    async def slow() -> None:
        attempts.append(call_id())
        async with AsyncExitStack() as stack:
            if place == "body":
                await fail_in_group()
            else:
                stack.push_async_callback(fail_in_group)
            await wait(10)

    @app.task(retries=0)
    async def flow() -> None:
        with pytest.raises(TimeoutError, match="slow took over timeout=5 s"):
            await slow()

    async def scenario() -> None:
        await (await flow.options(key="a").submit()).result()

    simulate(app, scenario)

    assert ["a/1", "a/1"] == attempts


@pytest.mark.skipif(sys.version_info < (3, 13), reason="its count of cancellations is unreliable")
def test_the_timeout_of_a_step_does_not_hide_a_timeout_around_it() -> None:
    app, attempts = App("local://"), list[str]()

    @app.task(timeout=5)
    async def slow() -> None:
        attempts.append(call_id())
        try:
            await wait(10)
        finally:
            await wait(10)

    @app.task(retries=0)
    async def flow() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(4):
                await slow()

    async def scenario() -> None:
        await (await flow.options(key="a").submit()).result()

    simulate(app, scenario)

    assert ["a/1"] == attempts


def test_the_http_error_of_urllib_keeps_its_status_and_headers() -> None:
    headers = HTTPMessage()
    headers["Retry-After"] = "7"

    with HTTPError("http://a/", 429, "Slow down", headers, None) as raised:
        error = Failure.of(raised).rebuild()

    assert type(error) is HTTPError
    with error:
        found = (error.url, error.code, error.reason, error.headers["retry-after"], error.read())
    assert ("http://a/", 429, "Slow down", "7", b"") == found


class WrappingError(Exception):
    def __getattr__(self, name: str) -> object:
        return getattr(vars(self)["response"], name)


def test_an_exception_that_forwards_to_a_lost_attribute_can_be_inspected() -> None:
    """`traceback` and `logging` ask an exception for attributes that it may lack."""
    raised = WrappingError()
    vars(raised)["response"] = object()

    error = Failure.of(raised).rebuild()

    assert (True, False) == (isinstance(error, WrappingError), hasattr(error, "status"))


@pytest.mark.parametrize(("where", "place"), [("run", "2"), ("step", "1/2"), ("branch", "1/0/2")])
def test_check_reports_an_exception_before_a_recorded_step(where: str, place: str) -> None:
    app, settings = App("local://"), {"pause": 100}

    async def body() -> None:
        await now()
        await sleep(settings["pause"])

    step = app.task(body)

    @app.task
    async def flow() -> None:
        await (step() if where == "step" else gather(body()))

    async def scenario() -> list[str]:
        await (step if where == "run" else flow).submit()
        await wait(1)
        assert [] == await app.check()
        settings.clear()
        return [one.text for one in await app.check()]

    location = f"{__file__}:{body.__code__.co_firstlineno + 2}"
    expected = f"before step {place} the code raises KeyError: 'pause' ({location})"
    assert [expected] == simulate(app, scenario)


@pytest.mark.parametrize("is_step", [False, True])
def test_a_retry_waits_as_long_as_the_server_asks(is_step: bool) -> None:
    app, starts = App("local://"), list[float]()

    @app.task
    async def request() -> None:
        starts.append(elapsed())
        if len(starts) == 1:
            raise HttpError(429, b"", 600)

    @app.task
    async def flow() -> None:
        await request()

    async def scenario() -> None:
        await (await (flow if is_step else request).submit()).result()

    simulate(app, scenario)

    assert 600 == round(starts[1] - starts[0])
