"""Workers of real servers that run a member, as on several hosts, keep its entries when they stop."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import aiohttp
import pytest

import cache
from cache.asyncio_cleanup import time_limit
from tests.integration.waiting import eventually
from tests.ports import free_port, host_address

EXAMPLES: Final = Path(__file__).resolve().parents[3] / "examples" / "workers"
GUNICORN: Final = ["-m", "gunicorn", "--preload", "--bind", "127.0.0.1:{port}", "flask_app:app"]
WORKER_CLASSES: Final = {
    "uvicorn": "uvicorn.workers.UvicornWorker",
    "asgi": "asgi",
    "aiohttp": "aiohttp.GunicornWebWorker",
}
DELAYED_APP: Final = """
import asyncio, os, signal, threading
import cache, cache.cluster

URL = os.environ["CACHE_URL"]
IS_BLOCKING = "thread" in DELAY
shop = cache.SyncCache.open(URL) if IS_BLOCKING else cache.open(URL)
if IS_BLOCKING:
    shop.start()

async def count(by: int = 1):
    counting = asyncio.to_thread(shop.incr, "n", by) if IS_BLOCKING else shop.incr("n", by)
    return {"visits": await counting}

async def wait_forever():
    if DELAY == "main thread":
        signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGTERM))  # This disconnects the pipe.
        unpiped = cache.exits.gunicorn._sigterm_address()
        while cache.exits.gunicorn._sigterm_address() == unpiped:
            await asyncio.sleep(0.01)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # C code runs no handler.
        os.kill(os.getppid(), signal.SIGTERM)
        threading.Event().wait()
    await (asyncio.to_thread(threading.Event().wait) if IS_BLOCKING else asyncio.Event().wait())

async def lifespan(app):
    if DELAY == "hook beside a handler":
        previous = signal.signal(signal.SIGTERM, lambda *arguments: previous(*arguments))
    if IS_BLOCKING:
        yield
        return
    if DELAY == "request beside a node":
        async with cache.cluster.Node(shop.config) as node:
            globals()["shop"] = node.map("shop")
            yield
        return
    async with shop:
        yield
        if "hook" in DELAY:
            await wait_forever()
"""
AIOHTTP_ROUTES: Final = """
from aiohttp import web

async def visit(request):
    return web.json_response(await count())

async def stream(request):
    await (response := web.StreamResponse()).prepare(request)
    if "hook" not in DELAY:
        await wait_forever()
    return response

app = web.Application()
app.add_routes([web.post("/visits", visit), web.get("/stream", stream)])
app.cleanup_ctx.append(lifespan)
"""
ASGI_ROUTES: Final = """
from contextlib import asynccontextmanager
from fastapi import FastAPI
from fastapi.responses import StreamingResponse

async def events():
    yield "first"
    if "hook" not in DELAY:
        await wait_forever()

app = FastAPI(lifespan=asynccontextmanager(lifespan))
app.post("/visits")(count)

def blocking_events():
    yield "first"
    threading.Event().wait()

app.get("/stream")(lambda: StreamingResponse(blocking_events() if DELAY == "handler" else events()))
"""
TASK_APP: Final = """
import asyncio, os
from contextlib import asynccontextmanager
from fastapi import FastAPI
import cache
from cache.durable import App

URL = os.environ["CACHE_URL"]
shop, jobs = cache.open(URL), App(URL)

@jobs.task(retries=0)
async def work(first_worker: int) -> str:
    while os.getpid() == first_worker:
        await shop.incr("n")
        await asyncio.sleep(0.001)
    return "done"

@asynccontextmanager
async def lifespan(app):
    async with shop, jobs:
        yield

app = FastAPI(lifespan=lifespan)

@app.post("/runs")
async def start():
    run = await work.submit(os.getpid())
    while not await shop.get("n"):
        await asyncio.sleep(0.01)
    return {"id": run.id}

@app.get("/runs/{run}")
async def result(run: str):
    return {"result": await jobs.run(run).result()}
"""
EARLY_START_APP: Final = """
import asyncio, os, signal
from fastapi import FastAPI
import cache

shop = cache.SyncCache.open(os.environ["CACHE_URL"])
shop.start()
app = FastAPI()
app.get("/health")(lambda: {"worker": os.getpid()})

@app.get("/hold")
async def hold():
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.Event().wait()
"""
HOLDING_HOOK: Final = """
import pathlib, socket

graceful_timeout = 1

def pre_request(worker, request):
    if request.path == "/hold":
        pair = socket.socketpair()
        pathlib.Path(__file__).with_name("held").touch()
        pair[0].recv(1)
"""
OVERDUE_HOOK: Final = """
import os, signal, socket

timeout, graceful_timeout = 4, 16

def pre_request(worker, request):
    if request.path == "/hold":
        signal.signal(signal.SIGABRT, signal.SIG_IGN)  # A request that waits in C runs no handler.
        os.kill(os.getpid(), signal.SIGTERM)
        pair = socket.socketpair()
        pair[0].recv(1)
"""
STUCK_MIGRATION_HOOK: Final = """
import asyncio
from cache.cluster.replication.repair import Repair

graceful_timeout = 3
Repair._bring_up = lambda *args, **kwargs: asyncio.Event().wait()

def post_worker_init(worker):
    from flask_app import shop
    shop.start()
    print("joined", worker.age, flush=True)
"""
QUITTING_HOOK: Final = """
import os, signal, sys, threading

def pre_request(worker, request):
    if request.path == "/hold":
        threading.Thread(target=take_signal, daemon=True).start()
        signal.pause()

def take_signal():
    while sys._current_frames()[threading.main_thread().ident].f_code.co_name != "pre_request":
        os.sched_yield()
    signal.raise_signal(signal.SIGQUIT)

graceful_timeout = timeout = 900
"""
CHAINING_HOOK: Final = """
import signal

def post_worker_init(worker):
    signal.signal(signal.SIGTERM, lambda *args: worker.handle_exit(*args))
"""
WORKING_HOOK: Final = """
import threading
from cache.durable import App, AppConfig, SyncApp

app, has_begun = App("local://", AppConfig(leave_timeout=90)), threading.Event()

@app.task
def work() -> None:
    has_begun.set()
    threading.Event().wait()

def post_worker_init(worker):
    SyncApp(app).submit(work)
    has_begun.wait()
"""
STOPPING_HOOK: Final = """
import os, signal

graceful_timeout = 900

def stop():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    os.kill(os.getppid(), signal.SIGTERM)
    signal.sigwait([signal.SIGTERM])
    signal.raise_signal(signal.SIGTERM)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
"""
STOPS_BEFORE_THE_HANDLERS: Final = """
def post_fork(server, worker):
    stop()
"""
STOPS_BEFORE_THE_LOOP: Final = """
def post_worker_init(worker):
    stop()
"""
WARMS_AT_IMPORT: Final = """
import asyncio, cache

async def warm():
    async with cache.open("cluster://127.0.0.1:0/warm"):
        pass

asyncio.run(warm())
"""
OPENS_AT_IMPORT: Final = """
import cache

blocking = cache.SyncCache.open("cluster://127.0.0.1:0/blocking")
"""
STARTING_HOOK: Final = """
def post_worker_init(worker):
    from flask_app import prices

    prices.get("apple")
"""
STOPPED_WHILE_WARMING_HOOK: Final = """
import signal

graceful_timeout = 1

def post_worker_init(worker):
    from flask_app import prices

    if worker.age == 1:
        prices.set("apple", 3)
        signal.raise_signal(signal.SIGTERM)  # The master sends this at a reload.
        while True:
            prices.get("apple")
"""
DIRTY_HOOK: Final = """
import signal, threading

dirty_apps, dirty_workers, dirty_graceful_timeout = ["gunicorn.dirty:DirtyApp"], 1, 1

def dirty_worker_init(worker):
    from flask_app import prices

    prices.set("apple", 3)
    {ending}
"""
FORKING_HOOK: Final = """
import multiprocessing, os, signal, threading

graceful_timeout = 1

def post_worker_init(worker):
    from flask_app import prices

    def work():
        prices.set("apple", 3)
        os.kill(os.getppid(), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait()

    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    child.join()
"""


@pytest.fixture
def runtime() -> Iterator[Path]:
    """The user's runtime directory, as a login session has one."""
    with tempfile.TemporaryDirectory(prefix="pc") as made:
        yield Path(made)


def url_of(runtime: Path) -> str:
    return f"cluster://siblings/shop?advertise={host_address(runtime)}&secret=only-for-tests"


def files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if not path.is_dir()]


async def until_dumped(runtime: Path) -> None:
    async def has_dumped() -> bool:
        return any(path.suffix == ".dump" for path in files(runtime))

    await eventually(has_dumped, within=20, what="a dump")


@dataclass(frozen=True)
class Server:
    """A server with several workers, and a client that reaches whichever it happens to be."""

    process: asyncio.subprocess.Process
    session: aiohttp.ClientSession
    log: Path

    async def ask(self, method: str, path: str) -> dict[str, Any]:  # Any: JSON
        """Ask until it answers: a worker that is killed takes its connections with it."""
        answer: dict[str, Any] = {}

        async def is_answered() -> bool:
            with suppress(aiohttp.ClientError):
                async with self.session.request(method, path) as response:
                    assert response.status == 200, self.log.read_text()[-3000:]
                    answer.update(await response.json())
            assert self.process.returncode is None, self.log.read_text()[-3000:]
            return bool(answer)

        await eventually(is_answered, within=90, what=f"an answer to {path}")
        return answer


@asynccontextmanager
async def serving(command: list[str], runtime: Path, *options: str) -> AsyncIterator[Server]:
    port = free_port()
    log = runtime.with_suffix(".log")
    arguments = [argument.format(port=port) for argument in command]
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, *arguments, *options),
            cwd=EXAMPLES,
            env={**os.environ, "XDG_RUNTIME_DIR": str(runtime), "CACHE_URL": url_of(runtime)},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        connector = aiohttp.TCPConnector(force_close=True)  # Each request may reach another one.
        base = f"http://127.0.0.1:{port}"
        async with aiohttp.ClientSession(base, connector=connector) as session:
            yield Server(process, session, log)
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        log.unlink()


@pytest.mark.processes
@pytest.mark.parametrize(
    "hook",
    ["", CHAINING_HOOK, CHAINING_HOOK + "preload_app = True", WORKING_HOOK],
    ids=["gunicorn's handler", "a later handler", "an earlier handler", "an endless task"],
)
async def test_a_busy_worker_of_gunicorn_dumps_before_its_kill(hook: str, runtime: Path) -> None:
    """Only the worker gets SIGTERM, so no kill by its master races with the dump."""
    config = runtime / "hooks.py"
    config.write_text(HOLDING_HOOK + hook)

    async def is_held() -> bool:
        return (runtime / "held").exists()

    async with serving(GUNICORN, runtime, "--workers=1", f"--config={config}") as server:
        await server.ask("PUT", "/prices/apple?price=3")
        worker = (await server.ask("GET", "/health"))["worker"]
        async with asyncio.TaskGroup() as tasks:
            request = tasks.create_task(server.ask("GET", "/hold"))
            await eventually(is_held, within=90, what="a busy worker")
            os.kill(worker, signal.SIGTERM)
            await until_dumped(runtime)
            request.cancel()


@pytest.mark.processes
async def test_a_stopped_worker_of_gunicorn_dumps_although_its_request_times_out(
    runtime: Path,
) -> None:
    """At a reload, the idle workers have handed all entries to this one."""
    config = runtime / "hooks.py"
    config.write_text(OVERDUE_HOOK)

    async with serving(GUNICORN, runtime, "--workers=1", f"--config={config}") as server:
        await server.ask("PUT", "/prices/apple?price=3")
        async with asyncio.TaskGroup() as tasks:
            request = tasks.create_task(server.ask("GET", "/hold"))
            await until_dumped(runtime)
            request.cancel()
        server.process.send_signal(signal.SIGQUIT)


@pytest.mark.processes
@pytest.mark.parametrize("prelude", [WARMS_AT_IMPORT, OPENS_AT_IMPORT], ids=["loop", "blocking"])
async def test_a_worker_of_hypercorn_dumps_at_sigterm_whatever_its_import_opened(
    prelude: str, runtime: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The import of the application sets a handler before the lifespan starts the async cache."""
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(runtime))
    monkeypatch.setenv("PYTHONPATH", str(runtime), prepend=os.pathsep)
    (runtime / "mixed.py").write_text(f"{prelude}\nfrom fastapi_app import app")
    command = ["-m", "hypercorn", "-b", "127.0.0.1:{port}", "mixed:app"]

    async with serving(command, runtime) as server:
        response = await server.ask("PUT", "/prices/apple?price=3")
        os.kill(response["worker"], signal.SIGTERM)
        await asyncio.wait_for(server.process.wait(), 15)

    async with cache.open(url_of(runtime)) as shop:
        assert 3 == await shop.namespace("prices").get("apple")


@pytest.mark.processes
async def test_a_worker_of_gunicorn_quits_if_another_thread_gets_the_signal(runtime: Path) -> None:
    """The kernel picks another thread for the master's SIGQUIT while Ctrl-C's SIGINT is pending."""
    config = runtime / "hooks.py"
    config.write_text(QUITTING_HOOK)

    async with serving(GUNICORN, runtime, "--workers=1", f"--config={config}") as server:
        await server.ask("PUT", "/prices/apple?price=3")

        async with time_limit(50), server.session.get("/hold") as response:
            assert response.status == 500

        assert (await server.ask("GET", "/prices/apple"))["price"] == 3


@pytest.mark.processes
@pytest.mark.parametrize(
    "ending",
    [
        "raise ImportError",
        "signal.raise_signal(signal.SIGTERM); threading.Event().wait()",
    ],
    ids=["os._exit", "busy"],
)
async def test_a_dirty_worker_of_gunicorn_dumps(ending: str, runtime: Path) -> None:
    """It skips `atexit`, and the other workers hand their entries to it at a reload."""
    config = runtime / "hooks.py"
    config.write_text(DIRTY_HOOK.format(ending=ending))

    async with serving(GUNICORN, runtime, "--workers=1", f"--config={config}"):
        await until_dumped(runtime)


@pytest.mark.processes
async def test_the_child_of_a_busy_worker_of_gunicorn_dumps_before_its_kill(runtime: Path) -> None:
    """systemd sends SIGTERM to both, and the child has inherited a handler that does not end it."""
    config = runtime / "hooks.py"
    config.write_text(FORKING_HOOK)
    command = ["-m", "gunicorn", "--bind", "127.0.0.1:{port}", "flask_app:app"]

    async with serving(command, runtime, "--timeout=900", f"--config={config}"):
        await until_dumped(runtime)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("worker_class", "framework", "hooks"),
    [
        ("sync", "flask", STOPS_BEFORE_THE_HANDLERS + STARTING_HOOK),
        ("gevent", "flask", STOPS_BEFORE_THE_HANDLERS + STARTING_HOOK),
        ("uvicorn.workers.UvicornWorker", "fastapi", STOPS_BEFORE_THE_HANDLERS),
        ("asgi", "fastapi", STOPS_BEFORE_THE_LOOP),
    ],
    ids=["sync", "gevent", "uvicorn", "asgi"],
)
async def test_a_starting_worker_of_gunicorn_obeys_a_stop(
    worker_class: str, framework: str, hooks: str, runtime: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker would otherwise take the entries, and keep them until its kill."""
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(runtime))
    url, config = url_of(runtime), runtime / "hooks.py"
    config.write_text(STOPPING_HOOK + hooks)
    command = ["-m", "gunicorn", "--bind", "127.0.0.1:{port}", f"{framework}_app:app"]
    async with cache.open(url) as shop:
        await shop.set("apple", 3)

    async with serving(command, runtime, f"-k{worker_class}", f"--config={config}") as server:
        await asyncio.wait_for(server.process.wait(), 30)

    async with cache.open(url) as shop:
        assert 3 == await shop.get("apple")


@pytest.mark.processes
async def test_gunicorn_survives_a_leave_during_the_start_of_a_worker(runtime: Path) -> None:
    """The start ends with `ClosedError`. The master halts if it takes that for a broken application."""
    config = runtime / "hooks.py"
    config.write_text(STOPPED_WHILE_WARMING_HOOK)
    command = ["-m", "gunicorn", "--bind", "127.0.0.1:{port}", "flask_app:app"]

    async with serving(command, runtime, f"--config={config}") as server:
        await server.ask("GET", "/health")

        assert "ClosedError" in server.log.read_text()


async def until_logged(server: Server, text: str) -> None:
    async def is_logged() -> bool:
        return text in server.log.read_text()

    await eventually(is_logged, within=90, what=f"{text!r} in the log")


@pytest.mark.processes
async def test_a_hand_over_ends_before_the_graceful_timeout_of_gunicorn(runtime: Path) -> None:
    """Only the first worker stops, so no kill by its master races with the dump."""
    config = runtime / "hooks.py"
    config.write_text(STUCK_MIGRATION_HOOK)

    async with serving(GUNICORN, runtime, "--workers=1", f"--config={config}") as server:
        await server.ask("PUT", "/prices/apple?price=3")
        server.process.send_signal(signal.SIGTTIN)
        await until_logged(server, "joined 2")
        server.process.send_signal(signal.SIGTTOU)
        await until_logged(server, "leaving.incomplete")

        (seconds,) = re.findall(r"not handed over within (\S+) s", server.log.read_text())
        assert float(seconds) <= 2
        assert 3 == (await server.ask("GET", "/prices/apple"))["price"]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("worker", "delay"),
    [
        *(("uvicorn", "request"), ("uvicorn", "hook"), ("asgi", "request"), ("asgi", "thread")),
        *(("aiohttp", "request"), ("aiohttp", "hook"), ("aiohttp", "thread")),
        *(("asgi", "request beside a node"), ("asgi", "last request")),
        ("uvicorn", "hook beside a handler"),
        *(("uvicorn", "main thread"), ("asgi", "main thread")),
    ],
)
async def test_a_worker_of_gunicorn_dumps_whatever_delays_its_stop(
    worker: str, delay: str, runtime: Path
) -> None:
    """A shutdown hook precedes the close of an async cache. A thread precedes that of a blocking one."""
    routes = AIOHTTP_ROUTES if worker == "aiohttp" else ASGI_ROUTES
    (runtime / "delayed.py").write_text(f"DELAY = {delay!r}{DELAYED_APP}{routes}")
    command = ["-m", "gunicorn", "-k", WORKER_CLASSES[worker], f"--pythonpath={runtime}"]
    command += ["--bind", "127.0.0.1:{port}", "delayed:app"]

    limit = 2 if delay == "last request" else 0

    async with serving(
        command, runtime, "--graceful-timeout=12", f"--max-requests={limit}"
    ) as server:
        await server.ask("POST", "/visits")
        async with server.session.get("/stream"):
            if limit:
                await server.ask("POST", "/visits?by=0")
            if delay != "main thread":  # That request stops the server by itself.
                server.process.terminate()
            await server.process.wait()

    async with serving(command, runtime) as server:
        assert 2 == (await server.ask("POST", "/visits"))["visits"]


@pytest.mark.processes
async def test_a_task_that_outlasts_the_stop_of_gunicorn_runs_again(
    runtime: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its only attempt would fail if the cache closed first."""
    monkeypatch.setenv("XDG_STATE_HOME", str(runtime))
    (runtime / "working.py").write_text(TASK_APP)
    command = ["-m", "gunicorn", "-k", WORKER_CLASSES["uvicorn"], f"--pythonpath={runtime}"]
    command += ["--bind", "127.0.0.1:{port}", "working:app"]

    async with serving(command, runtime, "--graceful-timeout=12") as server:
        run = (await server.ask("POST", "/runs"))["id"]
        server.process.terminate()
        await server.process.wait()

    async with serving(command, runtime) as server:
        assert {"result": "done"} == await server.ask("GET", f"/runs/{run}")


@pytest.mark.processes
@pytest.mark.parametrize("delay", ["request", "handler", "thread"])
async def test_a_worker_of_hypercorn_dumps_despite_an_open_stream(
    delay: str, runtime: Path
) -> None:
    """Hypercorn itself ends only the request, and only before Python 3.12."""
    (runtime / "delayed.py").write_text(f"DELAY = {delay!r}{DELAYED_APP}{ASGI_ROUTES}")
    command = ["-m", "hypercorn", "-b", "127.0.0.1:{port}", f"{runtime}/delayed:app"]

    async with serving(command, runtime, "--graceful-timeout=1") as server:
        await server.ask("POST", "/visits")
        async with server.session.get("/stream"):
            server.process.terminate()
            await until_dumped(runtime)


@pytest.mark.processes
async def test_a_stopped_uvicorn_worker_outlasts_the_timeout_if_its_member_started_first(
    runtime: Path,
) -> None:
    """uvicorn sends no heartbeat while it waits for a request. The master still checks the timeout."""
    (runtime / "early.py").write_text(EARLY_START_APP)
    command = ["-m", "gunicorn", "-k", "uvicorn.workers.UvicornWorker", f"--pythonpath={runtime}"]
    command += ["--bind", "127.0.0.1:{port}", "early:app"]

    async with serving(command, runtime, "--timeout=8", "--graceful-timeout=22") as server:
        await server.ask("GET", "/health")
        async with server.session.get("/hold") as response:
            assert 500 == response.status  # uvicorn has cancelled the request.

        assert "WORKER TIMEOUT" not in server.log.read_text()


@pytest.mark.processes
async def test_a_member_warns_if_uvicorn_waits_for_a_stream_without_a_limit(runtime: Path) -> None:
    (runtime / "delayed.py").write_text(f"DELAY = 'request'{DELAYED_APP}{ASGI_ROUTES}")
    command = ["-m", "uvicorn", "--port", "{port}", f"--app-dir={runtime}", "delayed:app"]

    async with serving(command, runtime) as server:
        await server.ask("POST", "/visits")
        async with server.session.get("/stream"):
            server.process.terminate()

            async def has_warned() -> bool:
                return "cache.stop_delayed requests=1" in server.log.read_text()

            await eventually(has_warned, within=60.0, what="the warning")
