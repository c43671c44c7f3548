"""Durable work over real processes, files and sockets, and its commands."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from click.testing import CliRunner, Result

from cache.cli.commands import cli
from cache.cluster import ClusterConfig, ConsistentConfig, JoinRequested, Node
from cache.durable import App, SyncApp, TaskFailedError, UsageError, http, shell
from cache.durable import signal as wait_for_signal
from cache.durable.ready import BODY_BYTES_MAX, OUTPUT_BYTES_MAX, HttpError
from tests.support.ports import without_strangers
from tests.support.simulations.kills import ROOT, WORKERS, raft_urls, run_kills

pytestmark = pytest.mark.processes


async def test_orders_survive_kills_of_one_and_of_all_workers(tmp_path: Path) -> None:
    tally = await run_kills(tmp_path, kills=range(5), interval=0.5)

    assert tally.orders >= 4


@pytest.mark.slow
@pytest.mark.parametrize("store", ["raft", "postgresql"])
async def test_orders_survive_kills_on_a_shared_store(
    store: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    is_raft = store == "raft"
    urls = raft_urls(tmp_path) if is_raft else [request.getfixturevalue("postgres").url] * WORKERS

    tally = await run_kills(tmp_path, kills=range(5), interval=0.5, urls=urls)

    assert tally.orders >= 4


BLOCKING = """
import os, sys, signal, threading
from cache.durable import App, SyncApp

app = App(sys.argv[1])
jobs, started = SyncApp(app), threading.Event()

@app.task
def pid() -> int:
    return os.getpid()

@app.task
def slow() -> None:
    started.set()
    threading.Event().wait(0.3)

jobs.start()
if sys.argv[2] == "fork":
    if (child := os.fork()) == 0:
        print(jobs.submit(pid).result(timeout=60) in (os.getpid(), os.getppid()), flush=True)
        os._exit(0)
    os.waitpid(child, 0)
jobs.submit(slow.options(key="slow"))
started.wait()
if sys.argv[2] == "term":
    signal.raise_signal(signal.SIGTERM)
    signal.pause()
"""


@pytest.mark.parametrize(
    ("how", "code", "printed"), [("exit", 0, ""), ("term", -15, ""), ("fork", 0, "True\n")]
)
def test_a_blocking_process_finishes_its_tasks_at_exit(
    tmp_path: Path, how: str, code: int, printed: str
) -> None:
    url = f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}"
    command = [sys.executable, "-W", "ignore:This process", "-c", BLOCKING, url, how]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert (code, printed, "") == (done.returncode, done.stdout, without_strangers(done.stderr))
    assert ["done"] == [one.state for one in asyncio.run(App(url).report()).runs(task="slow")]


EXITING = """
import asyncio, signal, sys, threading
from cache import SyncCache
from cache.durable import App, SyncApp

folder, how = sys.argv[1:]
app = App(f"cluster://siblings/shop?data_dir={folder}&directory={folder}")
jobs = SyncApp(app)
started, ready, leaving = (threading.Event() for _ in range(3))
used, unused = (SyncCache.open(f"cluster://siblings/{name}?directory={folder}") for name in "ab")

@app.singleton
async def notice_the_exit() -> None:
    try:
        await asyncio.to_thread(started.wait)
        ready.set()
        await asyncio.Event().wait()
    finally:
        leaving.set()

@app.task(retries=0)
def slow() -> None:
    started.set()
    leaving.wait()
    print(used.incr("n"), unused.incr("n"), flush=True)

used.incr("n")
jobs.submit(slow)
ready.wait()
if how == "term":
    signal.raise_signal(signal.SIGTERM)
    signal.pause()
"""


@pytest.mark.parametrize("how", ["exit", "term"])
def test_a_task_can_use_caches_while_its_process_exits(tmp_path: Path, how: str) -> None:
    command = [sys.executable, "-c", EXITING, str(tmp_path), how]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert ("2 1\n", "") == (done.stdout, without_strangers(done.stderr))


POOLED = """
import multiprocessing, sys
from cache.durable import App, SyncApp, UsageError, call_id

app = App(sys.argv[1])
jobs, job = SyncApp(app), app.task(lambda: None, name="job")

def identity():
    try:
        return call_id()
    except UsageError:
        return None

def works(is_started):
    if is_started:
        jobs.start()
    jobs.submit(job)
    return app._worker is not None

def in_pool(function, *args):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(function, args)

@app.task(retries=0)
def compute():
    return in_pool(identity), in_pool(works, False), in_pool(works, True)

print(jobs.submit(compute).result(timeout=60))
"""


def test_the_process_pool_of_a_task_is_neither_in_its_run_nor_a_worker(tmp_path: Path) -> None:
    """A pool outlives the run that forked it. Its children may be daemons, and end with the pool."""
    url = f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}"
    command = [sys.executable, "-W", "ignore:This process", "-c", POOLED, url]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert ("(None, False, True)\n", "") == (done.stdout, without_strangers(done.stderr))


SPAWNED = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
from cache.durable import App, SyncApp

app = App(sys.argv[1])
jobs, job = SyncApp(app), app.task(lambda: None, name="job")

def report():
    jobs.submit(job)
    print(app._worker is not None, flush=True)

if __name__ == "__main__":
    spawn = multiprocessing.get_context("spawn")
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        pool.apply(report)
    with ProcessPoolExecutor(1, spawn) as pool:
        pool.submit(report).result()
    server = spawn.Process(target=report)
    server.start()
    server.join()
"""


def test_a_spawned_process_becomes_a_worker_unless_it_belongs_to_a_pool(tmp_path: Path) -> None:
    """uvicorn starts its workers like the last process."""
    (script := tmp_path / "spawned.py").write_text(SPAWNED)
    command = [
        sys.executable,
        str(script),
        f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}",
    ]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert "False\nFalse\nTrue\n" == done.stdout, done.stderr


LATE = """
import atexit
from cache.durable import App, SyncApp

app = App("local://")
jobs, job = SyncApp(app), app.task(lambda: 7, name="job")
jobs.start()
atexit.register(lambda: print(jobs.submit(job).result()))
"""

OUTLIVING = """
import threading
from cache.durable import App, SyncApp

app = App("local://")
jobs = SyncApp(app)
run = jobs.submit(app.task(lambda: None, name="job").options(delay="1h"))

def serve():
    threading.main_thread().join()
    print(app._running_loop() is not None)

threading.Thread(target=serve).start()
"""


def test_a_later_exit_handler_can_still_use_the_app() -> None:
    done = subprocess.run(
        [sys.executable, "-c", LATE], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert ("7\n", "") == (done.stdout, without_strangers(done.stderr))


def test_the_app_runs_on_while_a_thread_outlives_the_main_thread() -> None:
    done = subprocess.run(
        [sys.executable, "-c", OUTLIVING], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert ("True\n", "") == (done.stdout, without_strangers(done.stderr))


def test_the_commands_inspect_and_steer_runs_without_a_worker(tmp_path: Path) -> None:
    url = f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}"
    app, errors = App(url), [KeyError("gone")]

    @app.task(retries=0)
    async def charge() -> None:
        if errors:
            raise errors.pop()

    @app.task(retries=0)
    async def order() -> str:
        await charge()
        return await wait_for_signal("by", str)

    def command(*words: str) -> Result:
        return CliRunner().invoke(cli, ["runs", *words], env={"CACHE_APP": url})

    assert "does not exist" in command("cancel", "a").stderr
    with SyncApp(app) as jobs:
        with pytest.raises(TaskFailedError):
            jobs.submit(order.options(key="a")).result()
        jobs.submit(order.options(key="b", delay="1h"))

    assert {"order": {"failed": 1, "waiting": 1}} == json.loads(command("list", "--json").stdout)[
        "counts"
    ]
    assert "1 waiting, 1 failed" == command("list").stdout.splitlines()[-1]
    assert "a  order  failed  KeyError: 'gone'" == command("show", "a").stdout.splitlines()[0]
    assert "1 run retried\n" == command("retry", "--failed", "order").stdout
    assert "1 run signalled\n" == command("send", "a", "by", '"ada"').stdout
    assert [0, 1, 1] == [command("cancel", key).exit_code for key in "bbc"]
    with SyncApp(app) as jobs:
        assert ("ada", "cancelled") == (jobs.run("a").result(), jobs.run("b").status().state)
    checked = CliRunner().invoke(cli, ["check", "tests.integration.durable.shop:Stock"])
    assert (2, True) == (checked.exit_code, "is not an App" in checked.stderr)
    named = CliRunner().invoke(cli, ["runs", "list", "--app", "nothing"])
    assert (2, True) == (named.exit_code, "cluster://siblings/nothing" in named.stderr)


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("json", "write MODULE:NAME, or a URL such as cluster://siblings/json"),
        ("./jobs.py", "write MODULE:NAME, such as shop.jobs:app"),
        ("needs_django:app", "name the module that sets Django up, such as shop.wsgi:jobs"),
    ],
)
def test_an_app_that_cannot_be_loaded_is_answered_with_a_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, remedy: str
) -> None:
    source = "from django.core.exceptions import *\nraise ImproperlyConfigured('No settings.')"
    (tmp_path / "needs_django.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)

    result = CliRunner().invoke(cli, ["runs", "list", "--app", name])

    assert (2, f"{remedy}\n") == (result.exit_code, result.stderr.rpartition("; ")[2])


def test_the_error_of_a_run_cannot_steer_the_terminal(tmp_path: Path) -> None:
    url = f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}"
    app = App(url)

    @app.task(retries=0)
    async def parse(text: str) -> None:
        raise ValueError(text)

    with SyncApp(app) as jobs, pytest.raises(TaskFailedError):
        jobs.submit(parse.options(key="a"), "\x1b[2J").result()

    shown = CliRunner().invoke(cli, ["runs", "show", "a", "--app", url], color=True).stdout

    assert "\x1b" not in shown
    assert r"ValueError: \x1b[2J" in shown.splitlines()


WSGI = """
from cache.durable import App, SyncApp

app = App({url!r})
jobs = SyncApp(app)
job = app.task(lambda: print("executed"), name="job")
jobs.start()
"""

CACHE_THAT_CANNOT_START = """
from cache import SyncCache

SyncCache.open("cluster://127.0.0.1:0/shop?data_dir=wsgi.py").start()
"""


@pytest.mark.parametrize(
    ("words", "more", "printed"),
    [
        ("check wsgi:app", "", "the code can continue all unfinished runs"),
        ("check wsgi:jobs", "jobs.submit(job)", "the code can continue all unfinished runs"),
        ("runs cancel a --app wsgi:app", "jobs.submit(job)", "1 run cancelled"),
        ("check wsgi:jobs", CACHE_THAT_CANNOT_START, "the code can continue all unfinished runs"),
    ],
)
def test_a_command_executes_nothing_although_its_module_starts_the_app(
    tmp_path: Path, words: str, more: str, printed: str
) -> None:
    url = f"cluster://siblings/shop?data_dir={tmp_path}&directory={tmp_path}"
    app = App(url)
    job = app.task(lambda: None, name="job")
    with SyncApp(app, worker=False) as jobs:
        jobs.submit(job.options(key="a"))
    (tmp_path / "wsgi.py").write_text(WSGI.format(url=url) + more)
    command = [sys.executable, "-m", "cache", *words.split()]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}

    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )

    assert ([printed], "") == (done.stdout.splitlines(), without_strangers(done.stderr))


async def test_a_command_reports_its_outcome_and_leaves_no_process(tmp_path: Path) -> None:
    app, pipe = App("local://"), tmp_path / "pipe"
    command = app.task(shell, retries=0)
    os.mkfifo(pipe)
    async with app:
        line = "echo $CACHE_CALL_ID $A; echo b >&2; exit 3"
        done = await command.options(key="k").submit(line, env={"A": "a"}, check=False)
        failed = await command.submit(["sh", "-c", "echo no >&2; exit 4"])
        hanging = await command.submit(f"sleep 600 >{pipe} & wait")

        result = await done.result()
        assert (3, "k a\n", "b\n") == (result.exit_code, result.stdout, result.stderr)
        with pytest.raises(TaskFailedError, match="CommandError: exit code 4: no"):
            await failed.result()
        with await asyncio.to_thread(pipe.open, "rb") as held_by_grandchild:
            await hanging.cancel()
            assert b"" == await asyncio.to_thread(held_by_grandchild.read)
    with pytest.raises(TimeoutError, match="the command took over"):
        await shell("sleep 600", timeout=0.01)


async def test_a_command_may_open_its_output_by_name() -> None:
    done = await shell("echo a; echo b >/dev/stdout; echo c; echo d >&2; echo e >/dev/stderr")

    assert ("a\nb\nc\n", "d\ne\n") == (done.stdout, done.stderr)


@pytest.mark.parametrize("command", [[], ""])
async def test_an_empty_command_is_refused(command: str | list[str]) -> None:
    with pytest.raises(UsageError, match="the command is empty"):
        await shell(command)


async def test_a_command_may_have_a_path_without_a_shell() -> None:
    assert "/none\n" == (await shell("echo $PATH", env={"PATH": "/none"})).stdout


async def test_only_the_end_of_a_long_output_is_kept() -> None:
    done = await shell("head -c 3000000 /dev/zero; echo end")

    assert "end\n".rjust(OUTPUT_BYTES_MAX, "\0") == done.stdout


@pytest.mark.parametrize("stream", [1, 2])
@pytest.mark.parametrize("excess", [0, 1])
async def test_a_result_says_whether_output_was_dropped(stream: int, excess: int) -> None:
    done = await shell(f"head -c {OUTPUT_BYTES_MAX + excess} /dev/zero >&{stream}")

    assert (OUTPUT_BYTES_MAX, excess > 0) == (len(done.stdout + done.stderr), done.truncated)


@pytest.mark.parametrize("reaction", ["exit", ":"])
async def test_a_cancelled_command_gets_sigterm_and_then_sigkill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reaction: str
) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    monkeypatch.setattr("cache.durable.ready.KILL_DELAY", 600 if reaction == "exit" else 3)
    line = f"trap 'echo term; {reaction}' TERM; exec >{pipe}; while :; do sleep 0.1; done"
    create, created = asyncio.create_subprocess_exec, asyncio.Event()

    async def create_and_tell(*args: Any, **kwargs: Any) -> asyncio.subprocess.Process:
        process = await create(*args, **kwargs)
        created.set()  # Until now, asyncio would answer a cancellation with SIGKILL.
        return process

    monkeypatch.setattr(asyncio, "create_subprocess_exec", create_and_tell)
    running = asyncio.create_task(shell(line))

    with await asyncio.to_thread(pipe.open, "rb") as output:
        await created.wait()
        running.cancel()
        assert b"term\n" == await asyncio.to_thread(output.read)
    with pytest.raises(asyncio.CancelledError):
        await running


@pytest.mark.parametrize("timeout", ["10ms", timedelta(milliseconds=10)])
async def test_the_timeout_of_a_command_is_a_duration(timeout: str | timedelta) -> None:
    app = App("local://")
    command = app.task(shell, retries=0)

    async with app:
        with pytest.raises(TaskFailedError, match=r"took over timeout=0\.01 s"):
            await (await command.submit("sleep 600", timeout=timeout)).result()


async def test_a_command_has_no_child_that_it_did_not_start() -> None:
    """A program that waits for all its children would otherwise never end."""
    program = "import os; os.waitpid(-1, os.WNOHANG)"

    done = await shell([sys.executable, "-S", "-c", program], check=False)

    assert "ChildProcessError" in done.stderr


def test_a_killed_worker_takes_its_command_along(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    program = (
        f"import asyncio, cache.durable as d; asyncio.run(d.shell('sleep 600 >{pipe} & wait'))"
    )

    with (
        subprocess.Popen([sys.executable, "-c", program], cwd=ROOT) as worker,
        pipe.open("rb") as held,
    ):
        worker.kill()

        assert b"" == held.read()


def test_a_forked_child_of_a_killed_worker_does_not_keep_its_command_alive(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    program = f"""
import asyncio, os, threading, cache.durable as d
threading.Thread(target=asyncio.run, args=[d.shell('sleep 600 >{pipe} & wait')]).start()
os.read(0, 1)
if os.fork() == 0:
    os.write(1, b'!')
os.read(0, 1)
"""
    command, piped = [sys.executable, "-c", program], subprocess.PIPE

    with (
        subprocess.Popen(command, cwd=ROOT, stdin=piped, stdout=piped, bufsize=0) as worker,
        pipe.open("rb") as held,
    ):
        assert worker.stdin is not None
        assert worker.stdout is not None
        worker.stdin.write(b"!")
        assert b"!" == worker.stdout.read(1)
        worker.kill()

        assert b"" == held.read()


async def test_a_request_is_retried_with_one_idempotency_key() -> None:
    app, keys, statuses = App("local://"), list[str](), [404, 200, 429, 503]
    request = app.task(http, backoff=0)

    async def answer(received: web.BaseRequest) -> web.Response:
        keys.append(received.headers["Idempotency-Key"])
        status, page = statuses.pop(), bytes(BODY_BYTES_MAX + 1)
        return web.Response(status=status, body=page if status == 503 else await received.read())

    server = await asyncio.get_running_loop().create_server(web.Server(answer), "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    async with server, app:
        response = await (await request.options(key="a").submit("POST", url, json=[1])).result()
        with pytest.raises(TaskFailedError, match="HttpClientError: status 404"):
            await (await request.options(key="b").submit("GET", url, timeout="1m")).result()

    assert (200, b"[1]", list("aaab")) == (response.status, response.body, keys)


@pytest.mark.parametrize(
    ("header", "expected"),
    [("120", 120), ("Sun, 06 Nov 1994 08:01:30 GMT", 90), ("9" * 400, 3600), ("-1", 0), ("x", 0)],
    ids=["seconds", "date", "huge", "negative", "malformed"],
)
async def test_the_error_of_a_request_has_its_retry_after(header: str, expected: float) -> None:
    async def answer(received: web.BaseRequest) -> web.Response:
        headers = {"Retry-After": header, "Date": "Sun, 06 Nov 1994 08:00:00 GMT"}
        return web.Response(status=429, headers=headers)

    server = await asyncio.get_running_loop().create_server(web.Server(answer), "127.0.0.1", 0)
    async with server:
        with pytest.raises(HttpError) as raised:
            await http("GET", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/")

    assert expected == raised.value.retry_after


async def test_a_response_header_that_is_not_utf8_can_be_stored() -> None:
    app = App("local://")
    request = app.task(http)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 OK\r\nName: caf\xe9\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    async with server, app:
        response = await (await request.submit("GET", url)).result()

    assert {"name": "caf\ufffd"} == response.headers


LENDING = """
import sys
from cache import SyncCache
from cache.durable import App, SyncApp

shop = SyncCache.open(f"cluster://127.0.0.1:0/shop?consistent.expected_size=1&data_dir={sys.argv[1]}")
app = App(shop)

@app.task
def count() -> int:
    return shop.incr("n")

if sys.argv[2] == "worker":
    print(SyncApp(app).submit(count).result())
else:
    print(shop.incr("n"))
    SyncApp(app, worker=False).submit(count)
"""


def test_an_app_uses_the_member_of_a_sync_cache_which_keeps_its_entries(
    tmp_path: Path,
) -> None:
    command = [sys.executable, "-c", LENDING, str(tmp_path)]

    ends = [
        subprocess.run([*command, role], cwd=ROOT, capture_output=True, text=True, check=False)
        for role in ("worker", "script")
    ]

    assert [("1\n", ""), ("2\n", "")] == [
        (one.stdout, without_strangers(one.stderr)) for one in ends
    ]


@pytest.mark.slow
async def test_commands_ask_for_approval_once_and_say_so() -> None:
    config = ClusterConfig.local(admit="ask", consistent=ConsistentConfig.local(expected_size=1))
    async with Node(config) as node, App(node, memory=True), node.events() as events:
        url = f"cluster://{node.address}/app?admit=ask&data_dir=unused"
        command = [sys.executable, "-m", "cache", "runs", "list", "--app", url]
        call = partial(
            subprocess.run, command, cwd=ROOT, capture_output=True, text=True, timeout=30
        )
        await node.pending()  # Until the group exists, the secret alone admits.

        asking = asyncio.create_task(asyncio.to_thread(call))
        async for event in events:
            if isinstance(event, JoinRequested):
                await node.approve(event.request.name)
                break
        first = await asking

        assert (0, True) == (first.returncode, "`cache approve visitor " in first.stderr)
        second = await asyncio.to_thread(call)
        assert (0, "") == (second.returncode, without_strangers(second.stderr))


def test_a_thread_can_start_the_app_after_the_main_thread_has_ended() -> None:
    """A server may run in a thread of its own (APScheduler #632)."""
    program = """
import threading
from cache.durable import App, SyncApp

app = App("local://")
double = app.task(lambda number: 2 * number, name="double")

def serve():
    threading.main_thread().join()
    print(SyncApp(app).submit(double, 4).result())

threading.Thread(target=serve).start()
"""

    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True
    )

    assert "8\n" == done.stdout, done.stderr
