"""The clean-up of a cancelled workflow, under crashes and while it waits for locks or threads."""

from __future__ import annotations

import asyncio

import pytest

from cache.database.jobs.requests import CancelRun
from cache.durable import (
    App,
    AppConfig,
    Entity,
    RunCancelledError,
    SyncApp,
    call_id,
    gather,
    now,
    restart,
    signal,
    sleep,
)
from cache.errors import StorageFullError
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


class Account(Entity):
    balance: int = 0

    async def add(self, amount: int) -> int:
        self.balance += amount
        return self.balance


@pytest.mark.parametrize("where", ["body", "step", "branch"])
def test_a_clean_up_takes_effect_once_if_the_cancellation_came_between_steps(where: str) -> None:
    """A replay passes the lock, and gets the cancellation in the next step."""
    app, locks, ids = App("local://"), list[asyncio.Lock](), set[str]()
    account = app.entity(Account)["ada"]

    @app.task
    async def do() -> None:
        ids.add(call_id())

    async def pay() -> None:
        await account.add(-5)
        try:
            async with locks[-1]:
                await do()
        except asyncio.CancelledError:
            await account.add(5)
            await do()
            raise

    pay_step = app.task(pay)

    @app.task
    async def flow() -> None:
        await (pay() if where == "body" else pay_step() if where == "step" else gather(pay()))

    async def scenario() -> int:
        locks.append(asyncio.Lock())
        async with locks[-1]:
            run = await flow.options(key="f").submit()
            await wait(5)
            await run.cancel()
        await wait(60)
        return await account.add(0)

    assert {0} == set(simulate_crashes(app, scenario))
    assert 1 == len(ids)


@pytest.mark.parametrize("is_in_gather", [False, True])
@pytest.mark.parametrize("is_full", [False, True])
def test_a_cancellation_in_a_replayed_wait_does_not_repeat_the_step_behind_it(
    is_in_gather: bool, is_full: bool
) -> None:
    app, ids = App("local://"), list[str]()

    @app.task
    async def do() -> None:
        ids.append(call_id())
        await wait(2)

    @app.task
    async def flow() -> None:
        try:
            await wait(3)
        finally:
            await (gather(do()) if is_in_gather else do())

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        with outage(app, 9 * is_full, StorageFullError()):
            await wait(3)
        await crash(app)
        await wait(1)
        await run.cancel()
        await wait(60)

    simulate(app, scenario)

    assert 1 == len(ids)


def test_a_clean_up_that_differs_in_a_replay_does_not_reuse_a_call_id() -> None:
    app, lock, calls = App("local://"), asyncio.Lock(), list[str]()

    @app.task
    async def do(name: str) -> None:
        calls.append(name)
        await wait(2)

    @app.task
    async def flow() -> None:
        names = ["room"]
        try:
            await do("book room")
            async with lock:
                names.append("flight")
                await do("book flight")
        except asyncio.CancelledError:
            for name in reversed(names):
                await do(f"release {name}")
            raise

    async def scenario() -> None:
        async with lock:
            run = await flow.submit()
            await wait(5)
            await run.cancel()
            await wait(1)
        await crash(app)
        await wait(60)

    simulate(app, scenario)

    assert ["book room", "release room"] == calls


@pytest.mark.parametrize("delay", [1, 100], ids=["changed", "waiting"])
@pytest.mark.parametrize("is_purged", [False, True])
def test_a_clean_up_waits_for_matching_code_unless_it_is_purged(
    delay: int, is_purged: bool
) -> None:
    config, calls = AppConfig(crashes_max=1), list[str]()
    old, new = App("local://", config), App("local://", config)

    @new.task
    async def do(name: str) -> None:
        calls.append(name)

    @new.task
    async def flow(name: str = "") -> None:
        await do(name)
        try:
            await sleep(delay)
        finally:
            await do("undo")

    @old.task(name="flow")
    async def old_flow() -> None: ...

    async def scenario() -> None:
        run = await flow.submit("take")
        await wait(0.5)
        await deploy(new, old)
        await wait(1)
        await old.run(run.id).cancel()
        await wait(30 * 86_400)
        assert not is_purged or 1 == await old.runs(state="cancelled").purge()
        await deploy(old, new)
        await wait(1)

    simulate(new, scenario)

    assert ["take", *["undo"] * (not is_purged)] == calls


def test_a_clean_up_makes_no_step_before_the_cancellation_is_stored() -> None:
    app, calls = App("local://"), list[str]()

    @app.task
    async def do(name: str) -> None:
        calls.append(name)
        await wait(10)

    @app.task
    async def flow() -> None:
        try:
            await do("ship")
        except asyncio.CancelledError:
            await do("refund")
            raise

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        with outage(app, 3, StorageFullError()), pytest.raises(StorageFullError):
            await run.cancel()
        await crash(app)
        await run.result()

    simulate(app, scenario)

    assert ["ship", "ship"] == calls


def test_the_replay_of_a_cancelled_run_waits_for_a_lock() -> None:
    app, lock, calls = App("local://"), asyncio.Lock(), list[tuple[str, int]]()

    @app.task
    async def do(name: str) -> None:
        calls.append((name, round(elapsed())))

    @app.task
    async def flow() -> None:
        async with lock:
            await do("reserve")
        try:
            await signal("go")
        except asyncio.CancelledError:
            await do("release")
            raise

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        async with lock:
            await crash(app)
            await run.cancel()
            await wait(5000)
        await wait(60)

    simulate(app, scenario)

    assert [("release", 5001)] == calls[1:]


@pytest.mark.parametrize(("second_time", "is_complete"), [(1, True), (20, False)])
def test_the_wait_for_a_thread_does_not_count_toward_the_time_of_a_clean_up(
    second_time: int, is_complete: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, calls = App("local://", AppConfig(threads_max=1)), list[str]()

    @app.task
    def refund() -> None:
        calls.append("refund")

    @app.task
    async def flow() -> None:
        try:
            await signal("go")
        except asyncio.CancelledError:
            await refund.step()
            await wait(second_time)
            calls.append("end")
            raise

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        # A simulated thread takes no time, so this stands in for a busy one.
        async with busy_thread(app):
            await run.cancel()
            await wait(100)
        await wait(60)

    simulate(app, scenario)

    assert ["refund", *["end"] * is_complete] == calls
    assert is_complete == ("durable.cleanup_failed" not in caplog.text)


def test_a_timeout_inside_a_clean_up_makes_no_steps() -> None:
    """Otherwise the retry of that task would continue the work that they have undone."""
    app, calls = App("local://"), list[str]()

    @app.task
    async def do(name: str) -> None:
        calls.append(name)
        await wait(2 if len(calls) == 1 else 0)

    @app.task(timeout=1, retries=1)
    async def refund() -> None:
        try:
            await do("pay")
        except asyncio.CancelledError:
            await do("take back")
            raise

    @app.task
    async def flow() -> None:
        try:
            await signal("go")
        finally:
            await refund()

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        await run.cancel()
        await wait(60)

    simulate(app, scenario)

    assert ["pay", "pay"] == calls


def test_the_timeout_of_a_cancelled_step_does_not_interrupt_its_clean_up() -> None:
    """A replay has a new timeout, so it would request other steps and skip the rest."""
    app, calls = App("local://"), list[str]()

    @app.task
    async def refund() -> None:
        await wait(5)
        calls.append("refund")

    @app.task(timeout=2)
    async def pay() -> None:
        try:
            await signal("go")
        finally:
            await refund()

    @app.task
    async def flow() -> None:
        await pay()

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        await run.cancel()
        await wait(60)

    simulate(app, scenario)

    assert ["refund"] == calls


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("seconds", [8, 15, 59])
@pytest.mark.parametrize("is_full", [False, True])
def test_a_clean_up_waits_for_a_store_that_is_full_or_slow(
    has_moved: bool, seconds: int, is_full: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The clean-up then has its whole time, and still ends if it hangs."""
    app, calls = App("local://"), list[str]()

    @app.task
    async def refund() -> None:
        await wait(9)
        calls.append("refund")

    @app.task
    async def flow() -> None:
        try:
            await signal("go")
        except asyncio.CancelledError:
            await refund()
            await wait(12)
            calls.append("late")
            raise

    async def scenario() -> None:
        run = await flow.submit()
        await wait(1)
        if has_moved:
            await crash(app)
        await run.cancel()
        with outage(app, seconds, StorageFullError() if is_full else None):
            await wait(100)

    simulate(app, scenario)

    assert ["refund"] == calls
    assert "it ran on for cleanup_timeout" in caplog.text


@pytest.mark.parametrize("place", ["run", "step"])
@pytest.mark.parametrize("cause", ["check", "cancel"])
def test_a_replay_does_not_call_a_task_that_a_deploy_has_made_blocking(
    cause: str, place: str
) -> None:
    """Such a task has no step at which the replay could stop, so it would do its whole work."""
    old, new, calls = App("local://"), App("local://"), list[str]()

    @old.task(name="mail")
    async def later() -> None:
        await sleep(100)

    @old.task(name="flow")
    async def old_flow() -> None:
        await later()

    @new.task
    def mail() -> None:
        calls.append("mail")

    @new.task
    async def flow() -> None:
        try:
            await mail.step()
        finally:
            await now()
            calls.append("clean-up")

    async def scenario() -> None:
        run = await (later if place == "run" else old_flow).submit()
        await wait(1)
        await old.close()
        new._session.location = old._session.location
        if cause == "check":
            await new.check()
        else:
            assert 1 == await new.runs(key=run.id).cancel()
            await new.start()
        await wait(1)
        await new.close()

    simulate(old, scenario)

    assert ["clean-up"] * ((cause, place) == ("cancel", "step")) == calls


def test_a_process_that_is_no_worker_keeps_the_run_that_it_has_cancelled() -> None:
    """It lacks the task, and would forget the run before a worker could clean up."""
    app, script, undone = App("local://"), App("local://"), []

    @app.task
    async def order() -> None:
        try:
            await signal("paid")
        except asyncio.CancelledError:
            await now()
            undone.append(call_id())
            raise

    async def scenario() -> str:
        run = await order.submit()
        await wait(1)
        await app.close()
        script._session.location = app._session.location
        await script.start(worker=False)
        await script.run(run.id).cancel()
        await wait(2 * app.config.keep_finished)
        await deploy(script, app)
        await wait(1)
        return run.id

    assert [simulate(app, scenario)] == undone


def test_a_clean_up_keeps_its_retries_and_can_be_retried_when_it_fails(caplog):
    app, attempts = App("local://"), []

    @app.task(retries=2, backoff=30)
    async def refund() -> None:
        attempts.append(call_id())
        if len(attempts) < 5:
            raise OSError("the bank is down")

    @app.task
    async def order() -> None:
        try:
            await sleep("1d")
        finally:
            await refund()

    async def scenario():
        run = await order.options(key="o").submit()
        await wait(1)
        await run.cancel()
        await wait(60)
        assert (await run.status()).is_cleaning_up
        await wait(600)
        (failed,) = await app.runs(state="failed").list()
        assert "its clean-up failed: OSError: the bank is down" == failed.error
        with pytest.raises(RunCancelledError):
            await run.result()
        assert await run.retry()
        await wait(600)
        return await run.status()

    status = simulate(app, scenario)

    assert ("cancelled", None, False) == (status.state, status.error, status.is_cleaning_up)
    assert ["o/1000001"] * 5 == attempts
    assert "durable.cleanup_failed run=o task=order" in caplog.text


@pytest.mark.parametrize("ending", ["return", "restart"])
def test_a_body_that_outruns_its_cancellation_still_cleans_up(ending):
    app, calls = App("local://"), []

    @app.task
    async def do(name: str) -> None:
        calls.append(name)

    @app.task
    async def order() -> None:
        try:
            await do("charge")
            await do("ship")
        except asyncio.CancelledError:
            await do("refund")
            raise
        await app._session.client.database.apply([CancelRun("o")], 1.0)  # As another process would.
        if ending == "restart":
            await restart()

    async def scenario():
        run = await order.options(key="o").submit()
        await wait(1)
        return (await run.status()).state

    assert ("cancelled", ["charge", "ship", "refund"]) == (simulate(app, scenario), calls)


def test_a_clean_up_does_not_overtake_a_blocking_step():
    app, calls = App("local://"), []

    @app.task
    def charge() -> None:
        SyncApp(app).call(wait, 5)
        calls.append("charged")

    @app.task
    def refund() -> None:
        calls.append("refunded")

    @app.task
    async def order() -> None:
        try:
            await charge.step()
        except asyncio.CancelledError:
            await refund.step()
            raise

    async def scenario():
        run = await order.submit()
        await wait(1)
        await run.cancel()
        await wait(60)

    simulate(app, scenario)

    assert ["charged", "refunded"] == calls


@pytest.mark.parametrize("where", ["step", "branch"])
def test_a_clean_up_that_fails_further_down_fails_its_run_too(where):
    app, attempts = App("local://"), []

    @app.task(retries=0)
    async def refund() -> None:
        attempts.append(call_id())
        assert len(attempts) > 1

    async def pay() -> None:
        await now()
        try:
            await signal("go")
        except asyncio.CancelledError:
            await refund()
            raise

    pay_step = app.task(pay)

    @app.task
    async def order() -> None:
        await (pay_step() if where == "step" else gather(pay()))

    async def scenario():
        run, states = await order.submit(), []
        for change in (run.cancel, run.retry):
            await wait(1)
            assert await change()
            await wait(60)
            states.append((await run.status()).state)
        return states

    assert (["failed", "cancelled"], 2) == (simulate(app, scenario), len(attempts))
