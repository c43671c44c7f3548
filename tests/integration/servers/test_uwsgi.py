"""The entries of a member survive every way in which a real uWSGI stops its workers, also during requests."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import aiohttp
import pytest

from cache import SyncCache
from tests.integration.servers.running import RunningServer
from tests.integration.waiting import eventually
from tests.ports import free_port

pytestmark = pytest.mark.processes

RUN_UWSGI: Final = "import pyuwsgi; pyuwsgi.run()"
URL: Final = (
    f"cluster://siblings/shop?partitions=16&advertise=127.0.0.1:{free_port()}&secret=only-for-tests"
)
APPLICATION: Final = f"""
import atexit, concurrent.futures, ctypes, multiprocessing, os, pathlib, signal, threading, time
import cache, pyuwsgi, uwsgi
from cache.background import loop_thread

if os.path.exists("stop at birth"):
    cache.forks.watch(cache, lambda _: signal.raise_signal(signal.SIGTERM))

if not os.path.exists("no member"):
    shop = cache.SyncCache.open({URL!r}, directory=os.path.abspath("members"))

def hold():
    shop.incr("n")
    library, address = ctypes.PyDLL(pyuwsgi.__file__), ctypes.c_void_p
    ctypes.pythonapi.PyOS_getsig.restype = address
    while ctypes.pythonapi.PyOS_getsig(15) == ctypes.cast(library.end_me, address).value:
        time.sleep(0.02)  # For a moment after the import, the handlers are uWSGI's.
    pathlib.Path(f"held-{{os.getpid()}}").touch()
    while not os.path.exists("released"):
        time.sleep(0.02)
    return shop.incr("n")

def open_late():
    global shop
    pathlib.Path(f"held-{{os.getpid()}}").touch()
    while not os.path.exists("signalled"):
        time.sleep(0.02)
    shop = cache.SyncCache.open({URL!r}, directory=os.path.abspath("members"))
    return hold()

def stop_a_child():
    child = multiprocessing.get_context("fork").Process(target=hold_child)
    child.start()
    while not os.path.exists("forked"):
        time.sleep(0.02)
    child.terminate()
    child.join()
    return child.exitcode

def stop_a_new_child():
    if not (pid := os.fork()):
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

def hold_child():
    pathlib.Path("forked").touch()
    time.sleep(90)

def fill_pool():
    global pool
    pool = concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
    pool.submit(time.sleep, 900)
    shop.incr("n")
    threading.Thread(target=report_leave, args=[loop_thread()._thread], daemon=True).start()
    return 0

def interrupt_a_member():
    child = multiprocessing.get_context("fork").Process(target=count_and_interrupt)
    child.start()
    child.join()
    return child.exitcode

def count_and_interrupt():
    cache.SyncCache.open({URL!r}, directory=os.path.abspath("members")).incr("n")
    signal.raise_signal(signal.SIGINT)
    time.sleep(90)

def break_pool():
    global pool
    shop.incr("n")
    pool = multiprocessing.get_context("fork").Pool(1)
    [child] = pool._pool
    while pool._inqueue._rlock.acquire(False):
        pool._inqueue._rlock.release()
        time.sleep(0.02)
    child.kill()
    while not (replacements := set(pool._pool) - {{child}}):
        time.sleep(0.02)
    return replacements.pop().pid

def keep_child():
    if not os.fork():
        time.sleep(900)
        os._exit(0)
    return shop.incr("n")

def hold_exit():
    atexit.register(time.sleep, 900)
    threading.Thread(target=report_leave, args=[loop_thread()._thread], daemon=True).start()
    return shop.incr("n")

def nest_at_exit():
    atexit.register(lambda: shop.incr("n", repr(nested).count("[")))
    nested = []
    for _ in range(499):
        nested = [nested]
    return shop.incr("n")

def report_leave(thread):
    thread.join()
    os.write(2, b"the member has left")

def block():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    os.kill(os.getpid(), signal.SIGHUP)
    while not (signal.sigpending() or "Gracefully" in pathlib.Path("log").read_text()):
        time.sleep(0.02)
    return len(signal.sigpending())

def job():
    uwsgi.register_signal(17, "worker", lambda _: hold())
    uwsgi.signal(17)
    return 0

def submit():
    from cache.durable import App, SyncApp

    app = App("local://")

    @app.task
    def work() -> None:
        pathlib.Path(f"held-{{os.getpid()}}").touch()
        while not app._caller.member._is_leaving:
            time.sleep(0.02)
        pathlib.Path("finished").touch()

    SyncApp(app).submit(work)
    time.sleep(90)

if os.environ["AT_IMPORT"]:
    {{"start": lambda: shop.start(), "hold": hold, "late": open_late}}[os.environ["AT_IMPORT"]]()

def application(request, start_response):
    actions = {{"/hold": hold, "/incr": lambda: shop.incr("n"), "/fork": stop_a_child}}
    actions["/birth"] = stop_a_new_child
    actions["/block"] = block
    actions["/break"] = break_pool
    actions["/child"] = keep_child
    actions["/exit"] = hold_exit
    actions["/interrupt"] = interrupt_a_member
    actions["/job"] = job
    actions["/late"] = open_late
    actions["/nest"] = nest_at_exit
    actions["/pool"] = fill_pool
    actions["/submit"] = submit
    answer = str(actions[request["PATH_INFO"]]()).encode()
    # A forked child keeps the connection open, so the client needs the length.
    start_response("200 OK", [("Content-Length", str(len(answer)))])
    return [answer]
"""
STOPPED_WHILE_WARMING: Final = """
def let_the_main_thread_exit_first():
    if threading.current_thread() is not threading.main_thread():
        threading.Event().wait()

if shop.add("n", 1):
    cache.exits.uwsgi.terminate_pools = let_the_main_thread_exit_first
    signal.raise_signal(signal.SIGINT)
    while True:
        shop.get("n")
"""


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder with the application. Its path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="uw") as made:
        Path(made, "app.py").write_text(APPLICATION)
        yield Path(made)


class Server(RunningServer):
    """A running uWSGI and its client."""

    async def get(self, path: str) -> int | None:
        """Return the answer, or None if the server dropped the request."""
        answer = await self.post(path)
        return None if answer is None else int(answer)

    def held_workers(self) -> list[int]:
        return [int(path.name.removeprefix("held-")) for path in self.folder.glob("held-*")]

    async def until_held(self, workers: int) -> None:
        async def are_held() -> bool:
            assert self.process.returncode is None
            return len(self.held_workers()) == workers

        await eventually(are_held, within=90, what=f"{workers} busy workers")

    async def until_logged(self, text: str) -> None:
        async def is_logged() -> bool:
            return text in (self.folder / "log").read_text()

        await eventually(is_logged, within=90, what=f"{text!r} in the log")

    async def count_after_exit(self) -> int | None:
        """Wait until the server has ended, and return the counter as the next member finds it."""

        def read() -> int | None:
            with SyncCache.open(URL, directory=str(self.folder / "members")) as shop:
                count: int | None = shop.get("n")
                return count

        await asyncio.wait_for(self.process.wait(), 50)
        return await asyncio.to_thread(read)


async def until_in_state(pid: int, state: str) -> None:
    """Wait until a process sleeps ("S"), or has ended and waits for its parent ("Z")."""
    stat = Path(f"/proc/{pid}/stat")

    async def is_in_state() -> bool:
        return (await asyncio.to_thread(stat.read_text)).rpartition(")")[2].split()[0] == state

    await eventually(is_in_state, within=50, what=f"process {pid} in state {state}")


@asynccontextmanager
async def serving(folder: Path, options: str, *, at_import: str = "") -> AsyncIterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as listener, (folder / "log").open("wb") as log:
        base = f"http://127.0.0.1:{listener.getsockname()[1]}"
        process = await asyncio.create_subprocess_exec(
            *(
                sys.executable,
                "-c",
                RUN_UWSGI,
                "--module",
                "app",
                "--need-app",
                *shlex.split(options),
            ),
            *("--http-socket", f"fd://{listener.fileno()}"),
            cwd=folder,
            env={**os.environ, "AT_IMPORT": at_import},
            pass_fds=[listener.fileno()],
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        connector = aiohttp.TCPConnector(force_close=True)
        async with aiohttp.ClientSession(base, connector=connector) as session:
            yield Server(process, session, folder)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        sys.stdout.write((folder / "log").read_text())  # pytest shows it after a failure.


@pytest.mark.parametrize(
    ("options", "at_import", "workers", "number"),
    [
        ("--master --processes 2 --die-on-term", "", 2, signal.SIGTERM),
        ("--master --threads 4 --lazy-apps", "start", 1, signal.SIGINT),
        ("", "start", 1, signal.SIGINT),
    ],
    ids=["processes", "threads", "no master"],
)
async def test_a_stop_during_endless_requests_keeps_the_entries(
    options: str, at_import: str, workers: int, number: int, folder: Path
) -> None:
    async with serving(folder, options, at_import=at_import) as server:
        requests = []
        for held in range(1, workers + 1):
            requests.append(asyncio.create_task(server.get("/hold")))
            await server.until_held(held)

        server.process.send_signal(number)

        assert workers == await server.count_after_exit()
        assert [None] * workers == await asyncio.gather(*requests)


@pytest.mark.parametrize("member", ["worker", "mule"])
async def test_repeated_signals_do_not_interrupt_the_dump(member: str, folder: Path) -> None:
    """Ctrl-C and systemd signal all processes, and the master then signals its workers again."""
    (folder / "mule.py").write_text("import app; app.hold()")
    mule = "--mule=mule.py" if member == "mule" else ""
    async with serving(folder, f"--master --die-on-term {mule}") as server:
        await (server.until_held(1) if mule else server.get("/incr"))

        async def has_ended() -> bool:
            with suppress(ProcessLookupError):
                for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
                    os.killpg(server.process.pid, number)
            return server.process.returncode is not None

        await eventually(has_ended, within=50, what="the exit", interval=0.002)

        assert await server.count_after_exit() == 1


async def test_a_worker_exits_on_its_ordinary_stack(folder: Path) -> None:
    """uWSGI exits inside a signal handler. A deep call would overflow the small stack for signals."""
    async with serving(folder, "--master") as server:
        await server.get("/nest")
        await server.until_logged("POST /nest")
        [worker] = re.findall(r"worker 1 \(pid: (\d+)", (folder / "log").read_text())
        await until_in_state(int(worker), "S")

        server.process.send_signal(signal.SIGINT)

        assert await server.count_after_exit() == 501


async def test_a_stop_during_the_import_keeps_the_entries(folder: Path) -> None:
    async with serving(folder, "--master --lazy-apps", at_import="hold") as server:
        await server.until_held(1)

        server.process.send_signal(signal.SIGINT)

        assert await server.count_after_exit() == 1


async def test_the_master_survives_a_leave_during_the_import(folder: Path) -> None:
    """The import ends with `ClosedError`. With `need-app`, a failed import would stop the whole server."""
    (folder / "app.py").write_text(APPLICATION + STOPPED_WHILE_WARMING)
    async with serving(folder, "--master --lazy-apps") as server:
        await server.until_logged("no app loaded")

        assert await asyncio.wait_for(server.get("/incr"), 50) == 2


async def test_a_failed_import_keeps_the_entries(folder: Path) -> None:
    """The worker of a broken deploy may have taken the entries before the error."""
    (folder / "app.py").write_text(APPLICATION + "shop.incr('n'); import missing")
    async with serving(folder, "--master --lazy-apps") as server:
        await server.until_logged("no app loaded")

        assert await server.count_after_exit() == 1


async def test_the_documented_hook_ends_a_worker_that_has_not_opened_the_cache(
    folder: Path,
) -> None:
    """Without it, the worker misses a reload, takes the entries, and is killed after the mercy."""
    script = "import os, time; open(f'held-{os.getpid()}', 'w').close(); time.sleep(900)"
    (folder / "app.py").write_text(script)
    hook = "--hook-post-fork 'unix_signal:1 _exit'"
    async with serving(folder, f"--master --lazy-apps {hook}") as server:
        await server.until_held(1)

        os.kill(server.held_workers()[0], signal.SIGHUP)

        await server.until_logged("Respawned uWSGI worker 1")


async def test_a_reload_lets_a_request_finish_and_keeps_the_entries(folder: Path) -> None:
    async with serving(folder, "--master --lazy-apps") as server:
        request = asyncio.create_task(server.get("/hold"))
        await server.until_held(1)

        os.kill(server.held_workers()[0], signal.SIGHUP)  # The master does this at a reload.
        await server.until_logged("Gracefully killing worker")
        (folder / "released").touch()

        assert (await request, await server.get("/incr")) == (2, 3)


@pytest.mark.parametrize("path", ["/hold", "/job"], ids=["request", "job of a timer"])
async def test_a_member_leaves_before_the_mercy_of_a_reload_ends(path: str, folder: Path) -> None:
    """The master is not told, so it kills no worker that a loaded machine delays."""
    async with serving(folder, "--master --worker-reload-mercy 1") as server:
        request = asyncio.create_task(server.get(path))
        await server.until_held(1)

        os.kill(server.held_workers()[0], signal.SIGHUP)
        await server.until_logged("Respawned uWSGI worker 1")
        await request

        assert await server.get("/incr") == 2


@pytest.mark.parametrize(
    ("options", "at_import"),
    [("", ""), ("--threads 2", ""), ("--lazy-apps", "late")],
    ids=["request", "request with threads", "import"],
)
async def test_a_cache_that_opens_after_a_reload_has_begun_leaves_before_the_kill(
    options: str, at_import: str, folder: Path
) -> None:
    """Django opens its backend at the first call. The paused master kills no worker."""
    with SyncCache.open(URL, directory=str(folder / "members"), blocking="allow") as shop:
        shop.set("apple", 3)
    (folder / "no member").touch()
    options = f"--master --worker-reload-mercy 4 {options}"
    async with serving(folder, options, at_import=at_import) as server:
        request = asyncio.create_task(server.get("/late"))
        await server.until_held(1)
        server.process.send_signal(signal.SIGHUP)
        await server.until_logged("...gracefully killing workers...")
        await until_in_state(server.process.pid, "S")  # It has signalled the worker.
        server.process.send_signal(signal.SIGSTOP)

        (folder / "signalled").touch()
        await until_in_state(server.held_workers()[0], "Z")
        request.cancel()

    with SyncCache.open(URL, directory=str(folder / "members"), blocking="allow") as shop:
        assert shop.get("apple") == 3


@pytest.mark.parametrize("limit", ["max-requests", "reload-on-rss", "reload-on-as"])
async def test_a_member_leaves_before_the_mercy_of_a_recycled_worker_ends(
    limit: str, folder: Path
) -> None:
    """uWSGI sends no signal here. The paused master kills no worker that a loaded machine delays."""
    options = f"--master --threads 2 --{limit} 1 --min-worker-lifetime 0 --worker-reload-mercy 1"
    async with serving(folder, options) as server:
        request = asyncio.create_task(server.get("/hold"))
        await server.until_held(1)
        server.process.send_signal(signal.SIGSTOP)

        assert await server.get("/incr") == 2
        await server.until_logged("is done. Seeya!")
        assert await asyncio.wait_for(request, 30) is None

        server.process.kill()
        assert await server.count_after_exit() == 2


@pytest.mark.parametrize("options", ["", "--max-requests 2"], ids=["reload", "recycled"])
async def test_a_member_leaves_while_its_worker_waits_for_a_process_pool(
    options: str, folder: Path
) -> None:
    """No request is under way. The paused master kills no worker that a loaded machine delays."""
    options += " --master --min-worker-lifetime 0 --worker-reload-mercy 1"
    (folder / "released").touch()
    async with serving(folder, options) as server:
        assert await server.get("/hold") == 2
        server.process.send_signal(signal.SIGSTOP)
        request = asyncio.create_task(server.get("/pool"))  # The child keeps the connection open.
        await server.until_logged("POST /pool")

        if "max-requests" not in options:
            os.kill(server.held_workers()[0], signal.SIGHUP)
        await server.until_logged("the member has left")

        os.killpg(server.process.pid, signal.SIGKILL)
        await request
        assert await server.count_after_exit() == 3


async def test_a_member_leaves_while_an_exit_handler_holds_its_worker(folder: Path) -> None:
    """The handler of `multiprocessing` waits for children in this way. The master is not told."""
    (folder / "released").touch()
    async with serving(folder, "--master --worker-reload-mercy 1") as server:
        assert (await server.get("/hold"), await server.get("/exit")) == (2, 3)

        os.kill(server.held_workers()[0], signal.SIGHUP)
        await server.until_logged("the member has left")

        os.killpg(server.process.pid, signal.SIGKILL)
        assert await server.count_after_exit() == 3


async def test_a_forked_child_keeps_no_idle_worker_with_threads_alive(folder: Path) -> None:
    """The child has the pipe whose end should wake those threads. The master is not told."""
    (folder / "released").touch()
    async with serving(folder, "--master --threads 4 --worker-reload-mercy 1") as server:
        assert await server.get("/hold") == 2
        assert await server.get("/child") == 3
        await server.until_logged("POST /child")

        os.kill(server.held_workers()[0], signal.SIGHUP)
        await server.until_logged("Respawned uWSGI worker 1")

        assert await server.get("/incr") == 4


@pytest.mark.parametrize("path", ["/fork", "/birth"])
async def test_sigterm_ends_a_forked_child_and_not_its_worker(folder: Path, path: str) -> None:
    if path == "/birth":
        (folder / "stop at birth").touch()
    async with serving(folder, "--master --lazy-apps") as server:
        await server.get("/incr")

        assert (await server.get(path), await server.get("/incr")) == (-signal.SIGTERM, 2)
        assert "Gracefully killing worker" not in (folder / "log").read_text()


async def test_sigint_lets_the_member_in_a_child_leave(folder: Path) -> None:
    """Ctrl-C reaches all processes."""
    async with serving(folder, "--master --lazy-apps") as server:
        await server.get("/incr")

        assert (await server.get("/interrupt"), await server.get("/incr")) == (-signal.SIGTERM, 3)


@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_pool_with_a_killed_worker_ends_at_a_stop(folder: Path, is_busy: bool) -> None:
    """A signal to all processes kills the pool's worker while it holds the lock of the queue."""
    async with serving(folder, "--master --lazy-apps") as server, asyncio.TaskGroup() as requests:
        stat = Path(f"/proc/{await server.get('/break')}/stat")
        if is_busy:
            requests.create_task(server.get("/hold"))
            await server.until_held(1)

        server.process.send_signal(signal.SIGINT)

        async def has_replacement_ended() -> bool:
            with suppress(FileNotFoundError, ProcessLookupError):
                return ") Z" in await asyncio.to_thread(stat.read_text)
            return True

        assert await server.count_after_exit() == 1 + is_busy
        await eventually(has_replacement_ended, within=50, what="the end of the pool's new worker")


async def test_only_the_main_thread_ends_a_worker(folder: Path) -> None:
    """The kernel picks another thread while the main one has a signal pending, as under systemd."""
    async with serving(folder, "--master") as server:
        await server.get("/incr")

        assert await server.get("/block") == 1


async def test_a_stop_during_the_job_of_a_timer_keeps_the_entries(folder: Path) -> None:
    async with serving(folder, "--master") as server:
        await server.get("/job")
        await server.until_held(1)

        server.process.send_signal(signal.SIGINT)

        assert await server.count_after_exit() == 1


async def test_a_member_rejects_a_subinterpreter(folder: Path) -> None:
    """uWSGI gives each further application one, and never runs its `atexit`."""
    (folder / "second.py").write_text(f"import cache; cache.SyncCache.open({URL!r})")
    async with serving(folder, "--master --lazy-apps --mount /second=second.py") as server:
        await server.until_logged("set `single-interpreter`")


async def test_a_mule_keeps_its_own_signal_handler(folder: Path) -> None:
    script = "import signal; signal.signal(15, lambda *_: print('mine', flush=True)); import app; app.hold()"
    (folder / "mule.py").write_text(script)
    async with serving(folder, "--master --mule=mule.py") as server:
        await server.until_held(1)

        os.kill(server.held_workers()[0], signal.SIGTERM)

        await server.until_logged("mine\n")


async def test_a_busy_worker_without_a_member_lets_its_tasks_finish(folder: Path) -> None:
    (folder / "no member").touch()
    async with serving(folder, "--master --lazy-apps --die-on-term") as server:
        request = asyncio.create_task(server.get("/submit"))
        await server.until_held(1)

        server.process.terminate()

        await asyncio.wait_for(server.process.wait(), 50)
        assert await request is None
        assert (folder / "finished").exists()
