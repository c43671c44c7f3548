"""Both pages in a real browser, against real members and workers."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

import cache
from cache.cli.dashboard_server import metrics
from cache.cluster import ClusterConfig, ConsistentConfig, Node
from cache.cluster.hosting.ports import Ports
from cache.cluster.monitoring.member_status import Monitoring
from cache.cluster.net.credentials import user_token
from cache.durable import App, TaskFailedError, Tick, progress, signal
from cache.durable.visits import VisitedWork
from cache.errors import (
    ConfigError,
    NoQuorumError,
    OperationTimeoutError,
    UnavailableError,
)
from cache.ports.http.dashboard import Dashboard
from cache.ports.http.work.board import Board
from cache.testing import TestCluster, cluster_test
from tests.support.browser import Page, browser, needs_chromium
from tests.support.http_client import fetch
from tests.support.ports import free_port

# Any: JSON values and tasks, in this whole module.

TOKEN = "a-long-token"
HOSTILE = "<img src=x onerror=alert(1)>"
FIRST, WHO, COPIES, RESTART = (f"#ask .q:nth-child({number})" for number in range(1, 5))
OFF_THE_SCREEN = """[...document.querySelectorAll("main button, main td, main time, main p")]
    .filter(one => one.getBoundingClientRect().right > innerWidth).map(one => one.innerText)
    .concat(document.documentElement.scrollWidth > innerWidth ? ["the page"] : [])"""
DYING_WORKER = """
import os, sys
from cache.durable import App, SyncApp

app = App(sys.argv[1])
die = app.task(lambda: os._exit(9), name="die")
SyncApp(app).submit(die).result()
"""


async def check_widths(page: Page, name: str) -> None:
    """Fail if anything lies beside the screen of a laptop or of a phone."""
    for width in (1280, 390):
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        await page.call("Emulation.setDeviceMetricsOverride", **size)
        await page.photograph(f"{name}-{width}")
        assert [] == await page.evaluate(OFF_THE_SCREEN), f"at {width} px"


@needs_chromium
@cluster_test("sockets", size=4, faults=True, http_bind="127.0.0.1:0", partition_count=256)
async def test_the_page_follows_a_split_a_kill_and_a_drain(cluster: TestCluster) -> None:
    nodes = [member.node for member in cluster.members]
    await nodes[0].map("sessions").set_many({f"s:{n}": "x" * 400 for n in range(2000)})
    await nodes[0].map("users").set(HOSTILE, 1)
    carts, rows = nodes[0].map("carts"), nodes[0].partition_table().assignments
    holders = {key: set(rows[carts.partition_of(key)].replicas) for key in range(99)}
    contested = next(key for key in holders if len(holders[key] & {nodes[0].id, nodes[1].id}) == 1)

    async def is_split() -> bool:
        return all(len(node.partition_table().present) == 2 for node in nodes[:2])

    async with browser() as page:
        await page.open(f"http://{nodes[0].http_address}/#token={user_token()}")
        await page.shows(WHO, "All 4")
        await page.shows("#members", f"pid {os.getpid()}")
        await page.shows("#maps", "sessions", "2,000")
        await page.click("#maps [data-sort=entries]")
        await page.shows("#maps", "Entries ↓")
        await page.evaluate("document.querySelector('#find select').value = 'users'")
        await page.submit("#find input", HOSTILE)
        await page.shows("#found", HOSTILE, "never expires")
        assert 0 == await page.evaluate("document.images.length")
        await page.photograph("found")
        await page.photograph("healthy")

        cluster.partition([0, 1], [2, 3])
        await page.shows(WHO, "2 of 4 are here")
        await cluster.eventually(is_split, within=30, what="the table of the older half")
        await carts.set(contested, "the older half serves")
        await page.photograph("split")
        cluster.heal()
        await page.shows("#log", "A split healed")
        await cluster.wait_for_convergence()
        await page.photograph("healed")
        await page.evaluate("scrollTo(0, 0)")

        await cluster.kill(3)
        await page.shows(WHO, "3 of 4 are here", f"{nodes[3].name} died")
        await page.shows("#log li", f"{nodes[3].name} died", "No partition was lost")
        await page.shows(RESTART, "Yes", "cache drain --at")
        assert "has come back" not in await page.text("#members")
        await page.shows("#found", "copy on")
        await page.photograph("killed")

        await cluster.remove_member(2)
        await page.shows("#log li", f"{nodes[2].name} left", "No partition was lost")
        await page.shows(COPIES, "512 copies on 2 members")

        await cluster.kill(0)
        await page.shows(FIRST, "The process that serves this page has stopped")
        assert "Yes" not in await page.text("#ask")


def declare(app: App, broken: list[bool]) -> Any:
    @app.task(retries=0)
    async def reserve(number: int) -> None: ...

    @app.task(retries=1, backoff=0.01)
    async def charge(number: int) -> None:
        if broken:
            raise ConnectionError("the bank did not answer")

    @app.task(retries=0)
    async def order(number: int) -> bool:
        await reserve(number)
        await charge(number)
        return await signal("approved", bool)

    @app.cron("0 3 * * *")
    async def nightly(tick: Tick) -> None: ...

    return order


async def fail(order: Any, *numbers: int) -> list[Any]:
    runs = [await order.options(key=f"order-{number}").submit(number) for number in numbers]
    for run in runs:
        with pytest.raises(TaskFailedError):
            await run.result()
    return runs


@asynccontextmanager
async def command(*arguments: str) -> AsyncIterator[str]:
    """Run `cache dashboard`, and yield the URL that it prints."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "cache", "dashboard", "--http", "127.0.0.1:0", *arguments),
        stdout=subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        yield (await process.stdout.readline()).decode().strip()
    finally:
        process.terminate()
        assert 0 == await process.wait()


@needs_chromium
async def test_the_command_shows_an_application_and_steers_its_runs(tmp_path: Path) -> None:
    """It finds the workers again after all of them were replaced, although their secret has changed."""
    url, broken = f"cluster://siblings/d1shop?directory={tmp_path}&data_dir={tmp_path}", [True]
    app = App(url)
    order = declare(app, broken)
    arguments = ("--app", "d1shop", "--directory", str(tmp_path), "--work", url)
    async with app, command(*arguments) as address, browser() as page:
        runs = await fail(order, 1, 2, 3)
        await page.open(address)
        for key in ("first", "second"):
            opened: Any = cache.open(url)
            async with opened:
                await opened.set(key, 1)
                await page.shows("#members", host := opened.node.name)
        assert "token" not in await page.evaluate("location.href")

        await page.click("nav a[href='runs.html']")
        await page.shows("#failed", "order", "in charge", "the bank did not answer")
        await page.shows("#run", "order-1", "reserve", "2 attempts")
        await page.shows("#run", f"on {host} pid {os.getpid()} ")
        await page.call("Emulation.setTimezoneOverride", timezoneId="Asia/Tokyo")
        await page.shows("#schedules", "nightly", "12:00 GMT+9")
        await page.shows("#failed", "GMT+9")
        await page.photograph("runs")
        overdue = "D.schedules[0].next = D.work.now - 3; JSON.stringify(schedules())"
        assert "<small>now</small>" in await page.evaluate(overdue)

        broken.clear()
        await page.click("#failed [data-act=retry]")
        await page.click("#sure .go")
        await page.shows("#said", "3 runs begin again")
        await page.shows("#run", "Waits for signal 'approved'")
        await page.photograph("waiting")
        await page.click("#run [data-act=send]")
        await page.submit("#sure input", "true")
        assert await runs[0].result()

        await page.submit("#find input", "order-2")
        await page.shows("#run", "order-2", "Cancel")
        await page.click("#run [data-act=cancel]")
        await page.click("#sure .go")
        await page.shows("#run", "cancelled")
        assert "waiting" == (await runs[2].status()).state


@asynccontextmanager
async def reading(entries: Any, hot: str) -> AsyncIterator[None]:
    """Read one key far more than others. One read in ten misses."""

    async def read() -> None:
        while True:
            for number in range(30):
                await entries.get_many([number, number + 30, "absent"])
                for _ in range(7):
                    await entries.get(hot)
            await asyncio.wait([asyncio.Future()], timeout=0.02)

    await entries.set_many(dict.fromkeys([hot, *range(60)], 1))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(read())
        yield
        task.cancel()


@needs_chromium
async def test_an_operator_follows_one_host_through_stops_and_a_loss(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    url, hot = f"cluster://siblings/shop?directory={folder}", "product:" + "0123456789" * 8
    arguments = ("--app", "shop", "--directory", str(folder), "--http", f"127.0.0.1:{free_port()}")
    async with browser() as page, AsyncExitStack() as first:
        async with cache.open(url) as shop, reading(shop, hot):
            await page.open(await first.enter_async_context(command(*arguments)))
            await page.shows("#keys tbody tr", hot)
            await page.shows("#maps .head", "90 % hits in the whole cache")
            await page.call("Emulation.setTimezoneOverride", timezoneId="Asia/Tokyo")
            await page.shows("#log time", "GMT+9")
            await check_widths(page, "host")
        await page.shows(FIRST, "The application has stopped")

        shutil.rmtree(folder)
        await page.shows(FIRST, "The application does not answer", "The dashboard runs")
        async with cache.open(url):
            await page.shows(FIRST, "All entries were lost")
            await page.shows("#log", "All entries were lost", "61 entries")
            assert 2 == (await page.text("#log")).count("The store began")

            await first.aclose()
            await page.shows(FIRST, "The dashboard has stopped")
            async with command(*arguments) as link:
                await page.shows("#enter", "That token is wrong")
                await page.open(link)
                await page.shows(WHO, "1 process")
                assert "token" not in await page.evaluate("location.href")


@needs_chromium
async def test_an_operator_follows_a_cluster_that_begins_anew() -> None:
    name, address = "the-first-member-of-the-shop-in-frankfurt", f"127.0.0.1:{free_port()}"
    config, hot = config_with(name=name, bind=address), "product:" + "0123456789" * 8
    async with browser() as page, AsyncExitStack() as stack:
        async with Node(config) as node:
            await page.open(await stack.enter_async_context(command("--at", address)))
            async with reading(node.map("the_prices_of_all_products_in_each_region"), hot):
                await page.shows("#keys tbody tr", hot)
                await page.shows("#maps .head", "90 % hits in the whole cache")
                await check_widths(page, "cluster")
        await page.shows(FIRST, "The application does not answer", "The dashboard runs")

        async with Node(config_with(name="second", bind=address)):
            await page.shows(FIRST, "All entries were lost")
            await page.shows("#log", "second started", f"{name} started")


def test_the_command_says_when_the_application_does_not_run(tmp_path: Path) -> None:
    arguments = ("dashboard", "--app", "d1nothing", "--directory", str(tmp_path))

    done = subprocess.run(
        [sys.executable, "-m", "cache", *arguments], capture_output=True, check=False
    )

    assert (3, True) == (done.returncode, b"start the application first" in done.stderr)


@needs_chromium
async def test_an_operator_finds_runs_and_retries_all_that_failed(tmp_path: Path) -> None:
    url, broken = f"cluster://siblings/d2shop?directory={tmp_path}&data_dir={tmp_path}", [True]
    app, name, may_end = App(url), "send_the_monthly_statement_to_a_customer", asyncio.Event()

    @app.task(name=name, retries=0)
    async def statement(number: int) -> None:
        if broken:
            raise RuntimeError("not sent") from type(f"Error{number % 70}", (OSError,), {})(HOSTILE)

    @app.task
    async def convert() -> None:
        progress(3, 10, "pages")
        await may_end.wait()

    @app.task
    async def publish() -> str:
        await convert()
        return await signal("title", str)

    @app.cron("0 3 * * *", name=name.replace("send", "sort"))
    async def nightly(tick: Tick) -> None: ...

    async with app, command("--work", url) as address, browser() as page:
        await fail(statement, *range(84))
        book = await publish.options(key="book").submit()
        await page.open(address.replace("#", "runs.html#"))
        await page.shows("#failed", "Retry all 84", f"Error3: {HOSTILE}", "Not grouped above: 20")
        await page.shows("#run", HOSTILE, "in statement", "That led to")

        await page.click(f"#tasks [data-task={name}]")
        await page.shows("#found", "order-83", "order-64")
        await page.click("#found [data-page=older]")
        await page.shows("#found", "order-63", "order-44")
        await check_widths(page, "found")

        await page.submit("#find input", "boo")
        await page.shows("#found", "book", "running", "in convert · 3 of 10 · pages")
        may_end.set()
        await page.click("#found [data-run=book]")
        await page.shows("#run", "Send 'title'")
        await page.click("#run [data-act=send]")
        await page.call("Input.insertText", text='"Emma"')
        await page.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r")
        assert "Emma" == await book.result()

        broken.clear()
        await page.shows("#said", "has the signal")
        await page.click("#failed .head [data-act=retry]")
        await page.click("#sure .go")
        await page.shows("#said", "84 runs begin again")


@asynccontextmanager
async def aclosing_work(app: App) -> AsyncIterator[VisitedWork]:
    work = VisitedWork(app)
    try:
        yield work
    finally:
        await work.close()


async def test_no_run_counts_as_running_while_no_worker_lives(tmp_path: Path) -> None:
    """The runs of a killed worker are still stored as running. `/metrics` shows the row of their task."""
    url = f"cluster://siblings/d3shop?directory={tmp_path}&data_dir={tmp_path}"
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", DYING_WORKER, url)
    assert 9 == await worker.wait()

    async with aclosing_work(App(url)) as work:
        summary, [task] = await work.read("work", {}), await work.read("tasks", {})
        [row] = (await work.read("runs", {}))["runs"]
        run = await work.read("run", {"id": row["id"]})

    assert run["is_interrupted"]
    assert ["its worker died"] == [one["error"] for one in run["steps"][0]["attempts"]]
    assert ["No worker is running."] == [one["title"] for one in summary["problems"]]
    assert (0, 0, 1, 1) == (summary["running"], task["running"], task["waiting"], task["due"])


async def test_the_command_serves_the_readings_of_tasks_without_a_cluster(tmp_path: Path) -> None:
    app = App(f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}")
    order = declare(app, [True])
    nobody = Mock(metrics=AsyncMock(side_effect=UnavailableError))
    async with aclosing_work(app) as work:
        with pytest.raises(UnavailableError):  # No worker has created the store.
            await metrics(nobody, work)
        async with app:
            await fail(order, 1)
        await app.start(worker=False)
        await order.submit(2)
        await order.options(delay="1h").submit(3)
        await app.close()

        lines = (await metrics(nobody, work)).splitlines()

    for name, value in {"failed": 1, "waiting": 2, "due": 1, "running": 0}.items():
        assert f'cache_runs_{name}{{task="order"}} {value}.0' in lines


def config_with(**settings: Any) -> ClusterConfig:
    consistent = ConsistentConfig.local(expected_size=1)
    return ClusterConfig.local(
        partition_count=16, consistent=consistent, leave_timeout=0.5, **settings
    )


@needs_chromium
async def test_a_member_s_page_asks_for_the_token_and_approves_a_join() -> None:
    shared = {"admit": "ask", "secret": "a long secret"}
    async with (
        Node(config_with(http_bind="127.0.0.1:0", http_token=TOKEN, **shared)) as node,
        browser() as page,
        asyncio.TaskGroup() as group,
    ):
        await page.open(f"http://{node.http_address}/runs.html")
        await page.shows("#enter", "needs the token")
        assert "wrong" not in await page.text("#enter")
        await page.submit("#enter input", "anöther token")
        await page.shows("#enter", "That token is wrong")
        await page.submit("#enter input", TOKEN)
        await page.shows(FIRST, "No App runs here")
        newcomer = Node(config_with(name="newcomer", peers=(node.address,), **shared))
        starting = group.create_task(newcomer.start())
        try:
            await page.shows("#joins", "newcomer")
            await page.photograph("joins")
            await page.click("#joins [data-act=approve]")
            await page.click("#sure .go")
            await starting

            await page.click("nav a[href='index.html']")
            await page.shows("#log", "newcomer may join", "newcomer joined")
        finally:
            await newcomer.abort()


@needs_chromium
async def test_the_page_does_not_deny_a_change_that_may_have_been_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The operator would repeat it, and a run would get a signal twice."""
    errors = [ConfigError("no such run"), OperationTimeoutError("too late")]
    monkeypatch.setattr(Board, "change", AsyncMock(side_effect=errors))
    is_disabled = "document.querySelector('#sure .go').disabled"
    async with Node(config_with(http_bind="127.0.0.1:0", http_token=TOKEN)) as node:
        app = App(node, memory=True)
        order = declare(app, [True])
        async with app, browser() as page:
            await fail(order, 1)
            await page.open(f"http://{node.http_address}/runs.html#token={TOKEN}")
            await page.shows("#failed", "order")
            await page.shows("#run", f"on {node.name} pid {os.getpid()} ")
            await page.click("#failed [data-act=retry]")

            await page.click("#sure .go")
            await page.shows("#not", "Not done", "no such run")
            assert not await page.evaluate(is_disabled)

            await page.click("#sure .go")
            await page.shows("#not", "too late")
            assert "may have been done" in await page.text("#not")
            assert await page.evaluate(is_disabled)


async def test_a_change_needs_the_token_its_own_origin_and_json() -> None:
    async with Node(config_with(http_bind="127.0.0.1:0", http_token=TOKEN)) as node:
        app, address = App(node, memory=True), node.http_address
        order = declare(app, [True])
        good = {"Authorization": f"Bearer {TOKEN}", "Origin": f"http://{address}"}
        good["Content_Type"] = "application/json"

        async def post(body: object, **headers: str) -> tuple[int, str]:
            return (await fetch(address, "/api/retry", json.dumps(body), **good | headers))[:2]

        async with app:
            (run,) = await fail(order, 1)
            (cause,) = json.loads((await fetch(address, "/api/failed", **good)).text)
            await fail(order, 2)
            body = {"causes": [cause["id"]], "until": cause["last"]}

            assert 401 == (await post(body, Authorization=""))[0]
            assert 403 == (await post(body, Origin="http://evil.example"))[0]
            assert 415 == (await post(body, Content_Type="text/plain"))[0]
            assert 404 == (await fetch(address, f"/api/retry?run={run.id}", **good)).status
            assert [400, 400] == [(await post(bad))[0] for bad in ("text", {"run": 5})]
            assert 400 == (await post({"run": "unknown"}))[0]
            assert cause["same_code"]
            assert (200, '{"said": "1 run begins again."}') == await post(body)


async def test_an_odd_request_to_join_does_not_break_the_page_on_work() -> None:
    async with Node(config_with(admit="ask", secret="a long secret")) as node:
        review = AsyncMock(return_value=[{"name": b"odd"}])
        pages = Dashboard("shop", node.observer(), review, lambda: None, AsyncMock())

        work = json.loads(json.dumps(await pages.reads["work"]({})))

    assert ([], True) == (work["joins"], "invalid report" in work["joins_error"])


@needs_chromium
async def test_the_page_says_that_it_cannot_list_the_requests_to_join(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Ports, "_review", AsyncMock(side_effect=NoQuorumError("no majority")))
    cluster = Monitoring._cluster
    monkeypatch.setattr(Monitoring, "_cluster", lambda *given: {**cluster(*given), "admit": "ask"})
    async with Node(config_with(http_bind="127.0.0.1:0")) as node, browser() as page:
        await page.open(f"http://{node.http_address}/runs.html#token={user_token()}")

        await page.shows("#joins", "cannot be listed", "no majority")


async def test_without_a_token_nothing_can_be_changed() -> None:
    async with Node(config_with(http_bind="127.0.0.1:0")) as node:
        headers = {"Origin": f"http://{node.http_address}", "Content_Type": "application/json"}

        answer = await fetch(node.http_address, "/api/approve", '{"name": "a"}', **headers)
        page = await fetch(node.http_address, "/")

    assert (401, True) == (answer.status, "cache token" in answer.text)
    assert "default-src 'none'" in page.headers["Content-Security-Policy"]
    assert "script-src 'sha256-" in page.headers["Content-Security-Policy"]


def test_a_member_with_a_port_does_not_import_durable_work() -> None:
    program = (
        "import asyncio, sys; from cache.cluster import *\n"
        "async def main():\n"
        " async with Node(ClusterConfig.local(http_bind='127.0.0.1:0')): pass\n"
        "asyncio.run(main()); print('aiohttp' in sys.modules, 'cache.durable' in sys.modules)"
    )

    assert b"True False\n" == subprocess.check_output([sys.executable, "-c", program])
