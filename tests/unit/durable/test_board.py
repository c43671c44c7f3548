"""The data and the buttons of the page on durable work, without the application's code."""

import asyncio

import pytest

from cache.cluster.monitoring.shared_read import SharedRead
from cache.durable import App, AppConfig, Tick, Workers, first, gather, signal, sleep
from cache.errors import ConfigError, NoQuorumError
from cache.ports.http.work import summaries
from cache.ports.http.work.board import AGE_MAX, Board
from cache.ports.http.work.problems import OVERDUE
from tests.unit.durable.worlds import deploy, simulate, wait


@pytest.fixture
def app():
    return App("local://")


async def read(app, name, **query):
    return await Board(app._session.running).read(name, query)


async def titles(app):
    return [one["title"] for one in (await read(app, "work"))["problems"]]


def failing(app, errors):
    """Return a function that fails one run with each of `errors`, until those are cleared."""

    @app.task(retries=0)
    async def fetch(number: int) -> None:
        if errors:
            raise errors[number]

    async def fail():
        for number in range(len(errors)):
            await fetch.options(key=f"f{number}").submit(number)
        await wait(1)

    return fail


def test_runs_are_found_by_task_id_or_key_in_pages(app):
    mail = app.task(lambda: None, name="mail", queue="post")
    other = app.task(lambda: None, name="other")

    async def found(**query):
        ids, before = [], ""
        while before != "None":
            page = await read(app, "runs", before=before, **query)
            ids, before = ids + [run["id"] for run in page["runs"]], str(page["next"])
        return ids

    async def scenario():
        ids = [(await mail.options(key=f"k{n}").submit()).id for n in range(45)][::-1]
        late = await other.options(delay="1h").submit()
        await wait(1)

        assert ids == await found(find="mail") == await found(task="mail", state="done")
        assert [f"post::k{n}" for n in (44, 43, 42, 41, 40, 4)] == await found(find="k4")
        assert [late.id] == await found(find=late.id[:-3]) == await found(state="waiting")
        assert [] == await found(find="nothing")
        with pytest.raises(ConfigError, match="before"):
            await read(app, "runs", before="x")

    simulate(app, scenario)


def test_all_failed_runs_are_counted_and_retried_beyond_those_shown(app, monkeypatch):
    monkeypatch.setattr(summaries, "FAULTS_AT_ONCE", 20)
    monkeypatch.setattr(summaries, "FAULTS_MAX", 60)
    fail = failing(app, errors := [type(f"E{n % 70}", (OSError,), {})() for n in range(84)])

    async def scenario():
        await fail()
        board = Board(app._session.running)
        work, causes = await board.read("work", {}), await board.read("failed", {})
        assert (84, 50) == (work["failed"], len(causes))
        errors.clear()

        said = await board.change("retry", {"all": True, "until": work["now"]})

        assert ("84 runs begin again.", 0) == (said, (await board.read("work", {}))["failed"])

    simulate(app, scenario)


def test_one_kind_of_error_from_one_line_is_one_cause_with_one_retry(app):
    mails = [OSError(f"no mailbox for {name}@example.org") for name in ("a", "b", "c", "d")]
    fail = failing(app, [*mails, KeyError("x")])

    @app.task(retries=0)
    async def two_lines(is_first: bool) -> None:
        if is_first:
            raise OSError("down")
        raise OSError("down")

    async def scenario():
        await fail()
        await two_lines.submit(True), await two_lines.submit(False), await wait(1)
        board = Board(app._session.running)
        causes = await board.read("failed", {})
        assert [4, 1, 1, 1] == [one["count"] for one in causes]
        assert [f"OSError: {one}" for one in mails[:0:-1]] == [
            causes[0]["error"],
            *causes[0]["other_errors"],
        ]
        body = {"causes": [causes[0]["id"]], "until": causes[0]["last"]}
        await wait(1)
        assert "4 runs begin again." == await board.change("retry", body)
        await wait(1)
        assert "0 runs begin again." == await board.change("retry", body)  # They failed later.
        with pytest.raises(ConfigError, match="`causes` or `all`"):
            await board.change("retry", {"until": body["until"]})

    simulate(app, scenario)


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("wrapping", ["group", "from"])
def test_the_real_cause_is_shown_with_its_traceback(app, wrapping, is_step):
    async def connect():
        raise ConnectionError("the bank is down")

    @app.task(retries=0)
    async def charge() -> None:
        if wrapping == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(connect())
        try:
            await connect()
        except OSError as error:
            raise RuntimeError("no payment") from error

    @app.task(retries=0)
    async def order() -> None:
        await charge()

    async def scenario():
        await (order if is_step else charge).options(key="a").submit()
        await wait(1)
        return await read(app, "failed"), await read(app, "run", id="a")

    [cause], run = simulate(app, scenario)

    assert "ConnectionError: the bank is down" == cause["error"] == run["error"]
    assert ("charge" if is_step else None) == cause["step"]
    assert "in connect\n" in run["traceback"]


def test_a_cut_message_is_marked(app):
    fail = failing(app, [ValueError("x" * 1000), OSError("y" * 5000)])

    async def scenario():
        await fail()
        assert ["y…", "x…"] == [one["error"][-2:] for one in await read(app, "failed")]
        runs = [await read(app, "run", id=key) for key in ("f0", "f1")]
        assert ["xx", "y…"] == [run["error"][-2:] for run in runs]

    simulate(app, scenario)


@pytest.mark.slow
def test_a_schedule_keeps_the_time_of_a_run_that_was_removed():
    app, ticks = App("local://", AppConfig(keep_keyed=3600)), []

    @app.cron("@weekly")
    async def weekly(tick: Tick) -> None:
        ticks.append(tick.at.timestamp())

    async def scenario():
        [before] = await read(app, "schedules")
        await wait(before["next"] - (await read(app, "work"))["now"] + 1)
        [soon] = await read(app, "schedules")
        await wait(2 * 86_400)
        await app.schedules.pause("weekly")
        [later] = await read(app, "schedules")

        assert (None, ["ok"], []) == (before["last"], soon["ticks"], later["ticks"])
        assert ticks == [soon["last"]["at"]] == [later["last"]["at"]]
        assert later["is_paused"]

    simulate(app, scenario)


def test_waiting_runs_are_grouped_by_the_reason_that_their_timeline_gives(app, monkeypatch):
    monkeypatch.setattr("cache.database.jobs.overview.SAMPLE", 3)
    placed = app.task(lambda: None, name="placed", on=Workers(tags=["gpu"]))
    later = app.task(lambda: None, name="later")

    @app.task
    async def asks() -> None:
        await signal("go")

    async def scenario():
        for _ in range(5):
            await placed.submit()
            await later.options(delay="1h").submit()
        await asks.submit()
        await wait(1)
        rows = await read(app, "waiting")

        assert [("unfit", 5, None), ("sleep", 3, None), ("signal", 1, "go")] == [
            (row["kind"], row["count"], row["signal"]) for row in rows
        ]
        assert 11 == (await read(app, "work"))["waiting"]
        assert [0, 0, 5] == [task["due"] for task in await read(app, "tasks")]
        [step] = (await read(app, "run", id=rows[0]["runs"][0]))["steps"]
        assert f"Waits {rows[0]['waits']}." == step["why"]

    simulate(app, scenario)


def test_only_runs_that_cannot_go_on_need_a_look(app):
    new, gone = App("local://"), app.task(lambda: None, name="gone")

    @app.task(name="order")
    async def before() -> None:
        await sleep(10)

    @new.task(name="order")
    async def after() -> None:
        await signal("go")

    async def scenario():
        await before.options(key="a").submit()
        await gone.options(delay=10).submit()
        await wait(1)
        assert [None, None] == [row["level"] for row in await read(app, "waiting")]
        await deploy(app, new)
        await wait(20)
        rows, run = await read(new, "waiting"), await read(new, "run", id="a")
        await wait(OVERDUE)
        problems = await titles(new)
        await new.close()

        assert {("changed", "look", 1), ("code", "look", 1)} == {
            (row["kind"], row["level"], row["count"]) for row in rows
        }
        assert "signal go" in run["steps"][-1]["why"]
        assert ["No worker knows gone.", "The code of order has changed."] == problems

    simulate(app, scenario)


def test_a_search_ignores_case_and_takes_a_part(app):
    mail = app.task(lambda: None, name="send_Mail")
    other = app.task(lambda: None, name="other")

    async def scenario():
        await mail.options(key="m").submit()
        for key in ("Order-Über-7", "50%_off", "5000"):
            await other.options(key=key).submit()

        for text, ids in {"MAIL": ["m"], "r-üBER": ["Order-Über-7"], "0%_": ["50%_off"]}.items():
            assert ids == [one["id"] for one in (await read(app, "runs", find=text))["runs"]]
        assert [] == (await read(app, "runs", find="über", state="failed"))["runs"]

    simulate(app, scenario)


def test_a_task_that_always_fails_is_a_problem_until_it_succeeds_and_is_then_past(app):
    fail = failing(app, errors := [OSError("down")] * 3)
    healthy = app.task(lambda: None, name="healthy")

    async def scenario():
        await healthy.submit()
        await fail()
        assert ["Every run of fetch fails."] == await titles(app)
        await wait(120)
        assert ["Every run of fetch fails."] == await titles(app)
        assert [False] == [one["is_past"] for one in await read(app, "failed")]

        errors.clear()
        await app.run("f0").retry()
        await wait(1)

        assert [] == await titles(app)
        assert [True] == [one["is_past"] for one in await read(app, "failed")]

    simulate(app, scenario)


def test_runs_that_wait_for_their_next_try_are_not_as_planned(app):
    @app.task(retries=5, backoff=600)
    async def fetch() -> None:
        raise OSError("down")

    async def scenario():
        await fetch.submit()
        await wait(1)

        assert ["Every run of fetch fails."] == await titles(app)
        assert ["wait"] == [row["level"] for row in await read(app, "waiting")]

    simulate(app, scenario)


def test_retries_behind_many_delayed_runs_and_a_crashing_singleton_are_problems(app):
    @app.task(retries=5, backoff=600)
    async def fetch() -> None:
        raise OSError("down")

    @app.singleton
    async def feed() -> None:
        raise OSError("down")

    async def scenario():
        await asyncio.gather(*(fetch.options(delay="7d").submit() for _ in range(1000)))
        await fetch.submit()
        await wait(10)

        expected = ["Every run of fetch fails.", "The singleton feed has restarted after an error."]
        assert expected == await titles(app)

    simulate(app, scenario)


def test_a_schedule_whose_ticks_fail_is_a_problem(app):
    @app.cron("* * * * *", retries=0)
    async def report(tick: Tick) -> None:
        raise OSError("down")

    async def scenario():
        await wait(8 * 60 + 1)
        [problem] = (await read(app, "work"))["problems"]

        assert "The schedule report fails." == problem["title"]
        assert "Its last 8 ticks have failed." == problem["detail"]

    simulate(app, scenario)


def test_the_run_of_a_step_names_the_workflow_that_can_be_retried(app):
    @app.task(retries=0, queue="bank", concurrency=1)
    async def charge() -> None:
        raise OSError("down")

    @app.task(retries=0, queue="shop", concurrency=1)
    async def pay() -> None:
        await gather(charge())

    @app.task(retries=0)
    async def order() -> None:
        await pay()

    async def scenario():
        await order.options(key="2027/1").submit()
        await wait(1)
        causes = {one["task"]: one for one in await read(app, "failed")}

        workflows = {task: one["workflow"] for task, one in causes.items()}
        assert {"order": None, "pay": "2027/1", "charge": "2027/1"} == workflows
        assert "2027/1" == (await read(app, "run", id=causes["charge"]["runs"][0]))["workflow"]

    simulate(app, scenario)


@pytest.mark.parametrize("wrong", ["yes", None, 1, [True]])
def test_a_signal_of_the_wrong_type_is_refused_and_the_run_goes_on_waiting(app, wrong):
    @app.task(retries=0)
    async def order() -> bool:
        return await signal("approved", bool)

    async def scenario():
        run, board = await order.submit(), Board(app._session.running)
        await wait(1)
        body = {"run": run.id, "signal": "approved"}
        assert "bool" == (await read(app, "run", id=run.id))["steps"][0]["expects"]

        with pytest.raises(ConfigError, match="takes bool, and the run still waits"):
            await board.change("send", body | {"value": wrong})

        assert f"{run.id} has the signal." == await board.change("send", body | {"value": True})
        assert True is await run.result()

    simulate(app, scenario)


def test_a_wrong_signal_that_no_worker_has_checked_wins_no_race(app):
    async def order() -> int:
        return (await first(signal("approved", bool), sleep(100)))[0]

    new, caller = App("local://"), app.task(order)
    new.task(order)

    async def scenario():
        run = await caller.submit()
        await wait(1)
        await app._worker.close()
        body = {"run": run.id, "signal": "approved", "value": "yes"}
        assert "is stored" in await Board(app._session.running).change("send", body)

        await deploy(app, new)

        assert 1 == await new.run(run.id).result(timeout=200)
        await new.close()

    simulate(app, scenario)


def test_arguments_and_results_are_shown_only_on_request(app):
    @app.task
    async def greet(name: str) -> str:
        return name.upper()

    async def scenario():
        await (await greet.options(key="a").submit("private")).result()
        answers = [await read(app, name, id="a") for name in ("run", "runs", "work", "tasks")]
        shown = await Board(app._session.running, shows_values=True).read("run", {"id": "a"})

        assert "private" not in str(answers).lower()
        assert {"name": "'private'", "→": "'PRIVATE'"} == shown["values"]

    simulate(app, scenario)


def test_a_long_timeline_keeps_its_open_step(app):
    @app.task
    async def step() -> None: ...

    @app.task
    async def many() -> None:
        for _ in range(59):
            await step()

    @app.task
    async def order() -> None:
        await gather(signal("go"), many())

    async def scenario():
        await order.options(key="a").submit()
        await wait(1)
        assert await read(app, "run", id="b") is None
        return await read(app, "run", id="a")

    run = simulate(app, scenario)

    assert (50, 11) == (len(run["steps"]), run["left_out"])
    assert ("go", "waiting") == (run["steps"][0]["signal"], run["steps"][0]["state"])


def test_a_database_that_stalls_once_does_not_freeze_the_page(app, monkeypatch):
    stalls = [600]

    async def summarize(*arguments):
        await wait(stalls.pop() if stalls else 0)
        return await summaries.summarize(*arguments)

    async def scenario():
        board = Board(app._session.running)
        first = await board.read("work", {})
        await wait(AGE_MAX + 1)
        assert first["now"] < (await board.read("work", {}))["now"]

    monkeypatch.setattr("cache.ports.http.work.board.summarize", summarize)
    simulate(app, scenario)


async def test_a_request_after_a_change_does_not_share_an_earlier_read():
    data, has_begun, may_end = ["old"], asyncio.Event(), asyncio.Event()

    async def slow():
        value = data[-1]
        has_begun.set()
        await may_end.wait()
        return value

    shared = SharedRead(slow, lambda _: 60)
    async with asyncio.TaskGroup() as group:
        group.create_task(shared.get())
        await has_begun.wait()
        data.append("new")
        shared.outdate()
        may_end.set()

        assert "new" == await shared.get()


async def test_concurrent_requests_share_a_read_that_fails():
    """Otherwise each would wait for its own timeout in turn, and the requests of a page would pile up."""
    calls = []

    async def broken():
        calls.append(await asyncio.to_thread(int))
        raise NoQuorumError("most voters are gone")

    shared = SharedRead(broken, lambda _: 60)
    errors = await asyncio.gather(*(shared.get() for _ in range(3)), return_exceptions=True)

    assert (1, {NoQuorumError}) == (len(calls), set(map(type, errors)))
