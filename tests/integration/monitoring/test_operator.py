"""A tick means that it works: an operator's steps on both pages, in each place of an application."""

import asyncio
import json
import re
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from urllib.parse import urlsplit

import pytest

from cache.cluster import ClusterConfig, MapStore, Node, StoreConfig
from cache.cluster.net.credentials import user_token
from cache.durable import App
from tests.integration.docs.documented import ROOT
from tests.integration.durable.conftest import postgres  # noqa: F401  # a fixture
from tests.integration.hosts.members import end_members
from tests.integration.monitoring.test_dashboard import FIRST, WHO, check_widths, command
from tests.integration.monitoring.test_shell import cache as shell
from tests.support.browser import browser, needs_chromium
from tests.support.http_client import fetch, free_address
from tests.support.ports import host_address
from tests.support.waiting import eventually

pytestmark = pytest.mark.processes

WAITS, SCHEDULE = "#ask .q:nth-child(3)", "#ask .q:nth-child(4)"
SITE = """
import cache

shop = cache.open({url!r})

def app(environ, respond): ...
"""


@pytest.fixture
def folder(tmp_path):
    (run := tmp_path / "run").mkdir(0o700)
    yield run
    end_members(run)


@pytest.fixture(params=["one host", "peers and raft", "postgresql"])
def place(request, folder, tmp_path, monkeypatch):
    """The URLs of the cache and the jobs, and the options of a command besides the application."""
    url, kept = f"cluster://siblings/shop?directory={folder}", f"&data_dir={tmp_path / 'data'}"
    if request.param == "one host":
        return url, url + kept, ()
    if request.param == "postgresql":
        monkeypatch.chdir(tmp_path)
        jobs = request.getfixturevalue("postgres").url
        (tmp_path / "jobs.py").write_text(
            f"from cache.durable import App\napp = App({jobs!r}, name='shop')"
        )
        return url, jobs, ("--work", "jobs:app")
    monkeypatch.setenv("CACHE_SECRET", "a-long-secret")
    address = host_address(folder)
    url += f"{kept}&peers={address}&advertise={address}&secret_env=CACHE_SECRET&partitions=16"
    url += "&join_timeout=1"
    return url, url, ("--work", url)


@asynccontextmanager
async def worker(*urls):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.integration.monitoring.shop", *urls),
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def do(process, *actions):
    for action in actions:
        process.stdin.write(f"{action}\n".encode())
        assert f"{action}\n".encode() == await process.stdout.readline()


async def api(link, path):
    parts = urlsplit(link)
    token = f"Bearer {parts.fragment.removeprefix('token=')}"
    return (await fetch(parts.netloc, path, Authorization=token)).text


async def check_data(page, link):
    await page.shows("#functions", "price shop\t90 %\t9\t1\t1\t", "quote shop\t0 %\t0\t10\t10\t")
    assert re.search(r"quote.*\t[\d.]+ m?s", await page.text("#functions"))
    assert re.search(
        r'function_misses_total\{function="\S*quote".* 10.0', await api(link, "/metrics")
    )
    await page.shows("#maps .head", "hits since the start")
    await page.photograph("data")

    await page.submit("#find input", "SESSION:")
    await page.shows("#found", "sessions session:ada", "tags: eu", " B", "expires in")
    before = re.search(r"expires in \d+ s", await page.text("#found"))[0]

    async def has_counted_down():
        return before not in await page.text("#found")

    await eventually(has_counted_down, within=10, what="a live lifetime")
    assert "private" not in await api(link, "/api/entries?find=session")
    await page.photograph("entries")
    await page.click("#found [data-act=delete]")
    await page.click("#sure .go")
    await page.shows("#found", "There is no such entry")


async def check_failures(page):
    await page.shows(FIRST, "The schedule report fails", "send_mail", "No worker fits train")
    await page.shows("#failed", "Retry 120", "no mailbox for user")
    assert 1 == (await page.text("#failed")).count("send_mail")
    await page.shows(WAITS, "1 for a worker that serves its queue")
    await page.shows(SCHEDULE, "The last tick of report failed")
    assert 0 == await page.evaluate("document.querySelectorAll('#ask .ok').length")
    await page.photograph("failures")


async def choose(page, text, *shown):
    await page.submit("#find input", text)
    await page.shows("#found", *shown)
    await page.click("#found [data-run]")


async def check_buttons(page, link):
    await choose(page, "HARG", "charge")
    await page.shows("#run", "It is a step of the workflow Order-1")
    assert "Retry" not in await page.text("#run .acts")
    await page.click("#run [data-run]")
    await page.shows("#run .acts", "Retry")
    assert "private" not in await api(link, "/api/run?id=Order-1")

    await choose(page, "fund-1", "refund-1")
    await page.shows("#run", "signal 'approved' of type bool")
    await page.click("#run [data-act=send]")
    await page.shows("#sure", "Answer of type bool")
    await page.submit("#sure input", '"yes"')
    await page.shows("#not", "Not done", "takes bool")
    await page.photograph("signal")
    await page.submit("#sure input", "true")
    await page.shows("#run", "refund done")

    await choose(page, "render", "render-1", "running")
    await page.shows("#run", "render at work")
    await page.click("#run [data-act=cancel]")
    await page.shows("#sure", "cannot be stopped: it runs on")
    await page.click("#sure [data-close]")


@needs_chromium
async def test_both_pages_tell_what_works_and_what_does_not(place, folder):
    *urls, options = place
    arguments = ("--app", "shop", "--directory", str(folder), *options)
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(worker(*urls))
        page = await stack.enter_async_context(browser())
        await do(first, "begin")
        second = await stack.enter_async_context(worker(*urls))
        await do(second, "use")
        link = await stack.enter_async_context(command(*arguments))
        await page.open(link.partition("#")[0])
        await page.shows("#enter", "needs the token")
        await page.submit("#enter input", link)
        await page.shows("main", "2 workers" if "peers" in urls[0] else "2 processes")

        first.kill()
        await page.shows(FIRST, f"Worker {first.pid} on", "died", "Nothing was lost")
        await check_data(page, link)

        await do(second, "submit")
        await page.click("nav a[href='runs.html']")
        await page.shows(FIRST, f"pid {first.pid} died", "Nothing was lost", "export-1")
        await page.click(f"{FIRST} [data-run=export-1]")
        await page.shows("#run", "export done", "2 attempts", f"pid {first.pid}: ", "worker died")
        await check_failures(page)
        await check_buttons(page, link)

        await second.communicate(b"stop\n")
        await page.shows(FIRST, "No worker is running")
        await page.shows(SCHEDULE, "Once a worker runs")
        assert "as planned" not in await page.text("main")
        await page.click("nav a[href='index.html']")
        await page.shows(FIRST, "No process has the cache open")
        assert f"Worker {second.pid}" not in await page.text("main")


@needs_chromium
async def test_the_command_shows_values_and_arguments_on_request(folder, tmp_path):
    url, app = (
        f"cluster://siblings/shop?directory={folder}",
        ("--app", "shop", "--directory", str(folder)),
    )
    async with worker(url, f"{url}&data_dir={tmp_path}") as process, browser() as page:
        await do(process, "use", "submit")
        async with command(*app, "--show-values") as link:
            await page.open(link)
            await page.shows("#functions", "quote")
            await page.submit("#find input", "ada")
            await page.shows("#found", "'private'")
            await check_widths(page, "values")
            await page.click("nav a[href='runs.html']")
            await page.shows("#failed", "order")
            await choose(page, "order-1", "Order-1")
            await page.shows("#run", "card = 'private'")

    assert re.search(r"quote +shop +0 +10 +10 +0 +\S+ m?s", (await shell("stats", *app)).stdout)


@pytest.mark.parametrize("option", ["--preload", "--reuse-port"])
async def test_a_server_that_has_made_no_call_runs_with_all_its_workers(folder, tmp_path, option):
    """`--preload` forks the workers from a master that has opened the cache."""
    (tmp_path / "web.py").write_text(SITE.format(url=f"cluster://siblings/shop?directory={folder}"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "gunicorn", "-w", "3", "-b", f"fd://{listener.fileno()}"),
            *(option, "web:app"),
            cwd=tmp_path,
            pass_fds=[listener.fileno()],
        )
    app, overview = ("--app", "shop", "--directory", str(folder)), {}

    async def has_all_workers():
        overview.update(json.loads((await shell("members", "--json", *app)).stdout or "{}"))
        workers = overview["members"][0]["workers"] if overview else ()
        return len(workers) == 3 and server.pid not in workers

    try:
        await eventually(has_all_workers, within=60, what="three workers", interval=0.1)
        assert ([], "") == (overview["problems"], overview["store"]["folder"])
    finally:
        server.terminate()
        await server.wait()


@needs_chromium
async def test_the_port_of_a_host_shows_the_jobs_from_their_files_and_is_no_worker(
    folder, tmp_path
):
    url, address = f"cluster://siblings/shop?directory={folder}", free_address()
    urls = f"{url}&http_bind={address}", f"{url}&data_dir={tmp_path}"
    async with worker(*urls) as process, browser() as page:
        await do(process, "use", "submit")

        await page.open(f"http://{address}/#token={user_token()}")
        await page.shows(WHO, "1 process", f"pid {process.pid}.")
        await page.shows("#functions", "quote")
        await page.submit("#find input", "ada")
        await page.shows("#found", "session:ada")
        assert "private" not in await page.text("body")
        await page.click("#found [data-act=delete]")
        await page.click("#sure .go")
        await page.shows("#found", "There is no such entry")
        await page.click("nav a[href='runs.html']")
        await page.shows("#failed", "Retry 120")


@needs_chromium
async def test_an_application_with_only_jobs_runs_although_it_has_no_store(folder, tmp_path):
    app = App(f"cluster://siblings/shop?directory={folder}&data_dir={tmp_path}")
    async with app, command("--app", "shop", "--directory", str(folder)) as link, browser() as page:
        await page.open(link)

        await page.shows("#ask", "Yes.", "1 process", "The first call begins the store")


class Rows(MapStore):
    def __init__(self):
        self.rows = {}

    async def load(self, key):
        return self.rows.get(key)

    async def store(self, key, value, version):
        self.rows[key] = value

    async def delete(self, key, version):
        del self.rows[key]


async def test_the_button_deletes_no_row_of_a_database():
    stores = {"users": StoreConfig(store=(database := Rows()), write="through")}
    config = ClusterConfig.local(partition_count=4, http_bind="127.0.0.1:0", stores=stores)
    async with Node(config) as node:
        await node.map("users").set("ada", 1)
        await node.map("carts").set(7, 1)
        headers = {"Authorization": f"Bearer {user_token()}", "Content_Type": "application/json"}
        headers["Origin"] = f"http://{node.http_address}"
        found = json.loads((await fetch(node.http_address, "/api/entries", **headers)).text)
        bodies = [*found["entries"], {"map": "carts", "id": "xyz"}, {"map": 5}]

        answers = [
            await fetch(node.http_address, "/api/delete", json.dumps(one), **headers)
            for one in bodies
        ]

        assert [200, 400, 400, 400] == [one.status for one in answers]
        assert "writes to a database" in answers[1].text
        assert ({"ada": 1}, None) == (database.rows, await node.map("carts").get(7))
