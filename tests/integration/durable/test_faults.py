"""The file of a host under real faults: a full disk, damage, stopped processes, forks and other homes."""

import asyncio
import os
import signal
import subprocess
import sys
import tracemalloc
from contextlib import contextmanager

import pytest

from cache import ConfigError
from cache.durable import App, AppConfig, SyncApp
from cache.errors import CorruptStorageError, StorageError, UnavailableError
from tests.support.ports import free_port
from tests.support.simulations.kills import ROOT

pytestmark = pytest.mark.processes

HEAD = """
import os, signal, sys, threading, time
from cache import CacheError
from cache.durable import App, SyncApp
app = App(sys.argv[1])
@app.task(name="echo", retries=0)
def echo(text: str) -> str:
    return text
"""


@pytest.fixture
def url(tmp_path):
    return f"cluster://siblings/shop?data_dir={tmp_path}/data&directory={tmp_path}/run"


def load(url, **settings):
    app = App(url, AppConfig(**settings))
    return app, app.task(lambda text: text, name="echo")


def command(url, script):
    return [sys.executable, "-W", "ignore:This process", "-c", HEAD + script, url]


def run(url, script, *, before=(), cwd=ROOT, **variables):
    environment = {**os.environ, "PYTHONPATH": str(ROOT), **variables}
    done = subprocess.run(
        [*before, *command(url, script)],
        cwd=cwd,
        env=environment,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert 0 == done.returncode, done.stderr
    return done.stdout.strip()


@contextmanager
def spawned(url, script):
    """Yield a process with its children, once it has printed a line."""
    with subprocess.Popen(
        command(url, script), cwd=ROOT, stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        try:
            assert process.stdout.readline()
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def stop(process):
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


FULL = """
may_end = threading.Event()

@app.task(retries=0)
def slow() -> str:
    print("began")
    may_end.wait()
    return "x" * 200_000

jobs, runs = SyncApp(app), []
running = jobs.submit(slow)
while running.status().state != "running":
    pass
try:
    while True:
        runs.append(jobs.submit(echo.options(delay=0.5), "y" * 20_000))
except CacheError as error:
    print(type(error).__name__, "is full" in str(error))
may_end.set()
try:
    running.result(timeout=0.5)
except TimeoutError:
    print(running.status().state.value)
os.system('mount -o remount,size=64m "$DISK"')
print(len(running.result(timeout=60)), {len(one.result(timeout=60)) for one in runs})
print(jobs.call(app.counts)["echo"] == {"done": len(runs)})
"""


def test_a_full_disk_rejects_submits_and_loses_no_work(url, tmp_path):
    (disk := tmp_path / "data").mkdir()
    mount = 'mount -t tmpfs -o size=3m,mode=700 none "$DISK" && exec "$@"'
    inside = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, "-"]
    probe = ["env", f"DISK={disk}", *inside, "true"]
    if subprocess.run(probe, capture_output=True, check=False).returncode:
        pytest.skip("this system lets no user mount a file system")

    printed = run(url, FULL, before=inside, DISK=str(disk))

    assert ["began", "StorageFullError True", "running", "200000 {20000}", "True"] == printed.split(
        "\n"
    )


@pytest.mark.parametrize("name", ["jobs.sqlite", "jobs.sqlite-wal"])
@pytest.mark.parametrize("damage", ["emptied", "removed", "overwritten"])
async def test_a_damaged_file_is_named_and_never_taken_for_an_empty_one(
    url, tmp_path, name, damage
):
    app, echo = load(url)
    await app.start(worker=False)
    await echo.submit("a")
    await app.close()
    path = tmp_path / "data" / "shop" / "work" / name

    if damage == "removed":
        path.unlink()
    else:
        path.write_bytes(b"" if damage == "emptied" else b"\xaa" * path.stat().st_size)

    with pytest.raises(CorruptStorageError, match=r"jobs\.sqlite is damaged.*cache runs salvage"):
        await app.start()


async def test_a_failed_flush_is_not_acknowledged_and_nothing_follows_it(url, monkeypatch):
    def fail(_):
        raise OSError(5, "Input/output error")

    app, echo = load(url)
    await app.start(worker=False)
    with monkeypatch.context() as patch:
        patch.setattr("cache.database.host.database.sync_data", fail)
        with pytest.raises(StorageError, match="Input/output error"):
            await echo.submit("a")

    with pytest.raises(StorageError, match="check the disk, and restart"):
        await echo.submit("b")
    await app.close()


@pytest.mark.parametrize("is_blocking", [False, True])
def test_each_acknowledged_submit_follows_a_flush(url, monkeypatch, is_blocking):
    """The first submit of a key may have been killed between its commit and its flush."""
    (app, echo), flushes = load(url), []
    with SyncApp(app, worker=False) as jobs:
        monkeypatch.setattr("cache.database.host.database.sync_data", flushes.append)
        keyed = echo.options(key="k")
        for count in (1, 2):
            jobs.submit(keyed, "a") if is_blocking else jobs.call(keyed.submit, "a")
            assert count == len(flushes)


INSIDE = """
from cache.database.jobs.tables import Tables
jobs = SyncApp(app, worker=False)
jobs.submit(echo.options(key="before"), "a")
Tables.finish = lambda _: (print(flush=True), time.sleep(600))
jobs.submit(echo.options(key="inside"), "b")
"""


def test_a_process_that_is_stopped_inside_a_write_is_named_and_nothing_is_lost(url):
    app, echo = load(url, operation_timeout=0.3)
    with SyncApp(app, worker=False) as jobs:
        with spawned(url, INSIDE) as process:
            stop(process)

            with pytest.raises(UnavailableError, match=r"write lock .* stopped or frozen"):
                jobs.submit(echo, "c")
            assert "waiting" == jobs.run("before").status().state

        jobs.submit(echo.options(key="after"), "d")
        assert ["after", "before"] == [one.id for one in jobs.call(app.runs().list)]


def test_a_submit_does_not_wait_for_a_stopped_worker(url):
    app, echo = load(url)
    idle = "SyncApp(app).start(); time.sleep(0.5); print(flush=True); time.sleep(600)"
    with spawned(url, idle) as worker, SyncApp(app, worker=False) as jobs:
        stop(worker)

        runs = [jobs.submit(echo, text) for text in "abc"]

        worker.send_signal(signal.SIGCONT)
        assert list("abc") == [one.result(timeout=60) for one in runs]


FORKING = """
@app.task(name="long")
def long() -> str:
    if os.fork():
        print(flush=True)
    time.sleep(600)
SyncApp(app).submit(long.options(key="k"))
time.sleep(600)
"""


def test_a_forked_child_does_not_keep_the_claims_of_its_killed_parent(url):
    app = App(url)
    app.task(lambda: "successor", name="long")
    with spawned(url, FORKING) as worker, SyncApp(app) as jobs:
        worker.kill()

        assert "successor" == jobs.run("k").result(timeout=60)


FORKS = """
jobs, is_done = SyncApp(app), threading.Event()
def keep_busy():
    while not is_done.is_set():
        jobs.submit(echo, "parent").result(timeout=60)
jobs.start()
(thread := threading.Thread(target=keep_busy)).start()
for number in range(8):
    if (child := os.fork()) == 0:
        SyncApp(app, worker=False).submit(echo.options(key=str(number)), str(number))
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
is_done.set()
thread.join()
print(*(jobs.run(str(number)).result(timeout=60) for number in range(8)))
"""


def test_children_submit_while_their_parent_is_inside_transactions(url):
    assert "0 1 2 3 4 5 6 7" == run(url, FORKS)


SUBMIT = """
try:
    SyncApp(app, worker=False).submit(echo, "a")
except CacheError as error:
    print(error)
"""


@pytest.mark.parametrize("option", ["", "&data_dir=../data"], ids=["home", "relative"])
def test_a_process_that_would_use_a_second_store_is_refused(tmp_path, option):
    url = f"cluster://siblings/shop?directory={tmp_path}/run{option}"

    def submit_from(name):
        (place := tmp_path / name / "home").mkdir(parents=True)
        return run(url, SUBMIT, cwd=place, HOME=str(place), XDG_STATE_HOME="")

    assert "" == submit_from("web")
    assert "HOME, XDG_STATE_HOME or data_dir" in submit_from("cron")


async def test_another_data_dir_is_refused_until_the_work_has_moved(tmp_path):
    urls = [
        f"cluster://siblings/shop?directory={tmp_path}/run&data_dir={tmp_path}/{n}" for n in "ab"
    ]
    (first, echo), (second, _) = map(load, urls)

    async with first:
        await echo.options(delay="1h").submit("a")
        with pytest.raises(ConfigError, match="stop the processes that use it"):
            await second.start()
    with pytest.raises(ConfigError, match="cache runs move"):
        await second.start()
    await first.move_to(second)

    async with second:
        assert {"echo": {"waiting": 1}} == await second.counts()


async def test_a_result_is_flushed_before_another_process_reads_it(url, monkeypatch):
    (worker, _), (reader, echo), flushed = load(url), load(url), []
    await reader.start(worker=False)
    run = await echo.submit("a")
    monkeypatch.setattr(reader._session.client.database, "_flush", flushed.append)
    await worker.start()

    await run.result()

    assert flushed
    await asyncio.gather(worker.close(), reader.close())


IN_A_TEST = """
from cache.durable import App, SyncApp
import unittest

class Site(unittest.TestCase):
    def test_it(self):
        app = App({url!r})
        echo = app.task(lambda text: text, name="echo")
        with SyncApp(app):
            assert "a" == echo.options(connection=object()).delay("a").result(60)
"""


@pytest.mark.parametrize("runner", ["pytest", "unittest"])
@pytest.mark.parametrize("place", ["host", "postgresql", "raft"])
def test_the_tests_of_an_application_never_reach_its_queue(tmp_path, runner, place):
    unused = f"127.0.0.1:{free_port()}"
    url = {
        "host": f"cluster://siblings/shop?data_dir={tmp_path}/real",
        "postgresql": f"postgresql://shop@{unused}/shop",
        "raft": f"cluster://siblings/shop?peers={unused}&data_dir={tmp_path}/real",
    }[place]
    (tmp_path / "test_site.py").write_text(IN_A_TEST.format(url=url))
    own = ("CACHE_TEST", "PYTEST")
    environment = {name: it for name, it in os.environ.items() if not name.startswith(own)}

    command = [sys.executable, "-m", runner, "test_site.py"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False)

    assert 0 == done.returncode, done.stdout + done.stderr
    assert not (tmp_path / "real").exists()


IN_A_SCRIPT = """
from cache import UsageError
from cache.durable import App, SyncApp
import unittest

jobs = SyncApp(app := App({url!r}))
echo = app.task(lambda text: text, name="echo")

class Site(unittest.TestCase):
    def test_it(self):
        print(echo.delay("a").result(60))

{before}
unittest.main()
"""


@pytest.mark.parametrize(("before", "expected"), [("", "a\n"), ("jobs.start()", "real queue")])
def test_a_script_of_any_name_keeps_its_tests_from_the_queue(url, tmp_path, before, expected):
    (tmp_path / "checks.py").write_text(IN_A_SCRIPT.format(url=url, before=before))
    own = ("CACHE_TEST", "PYTEST")
    environment = {name: it for name, it in os.environ.items() if not name.startswith(own)}

    command = [sys.executable, str(tmp_path / "checks.py")]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert expected in (done.stderr if before else done.stdout)
    with SyncApp(App(url), worker=False) as jobs:
        assert {} == jobs.counts()


def test_a_backlog_stays_out_of_the_memory_of_a_submitter(url):
    app, echo = load(url)

    async def fill():
        await asyncio.gather(*(echo.submit(f"{number:20000}") for number in range(500)))

    with SyncApp(app, worker=False) as jobs:
        jobs.call(fill)
    tracemalloc.start()
    try:
        with SyncApp(app, worker=False) as jobs:
            jobs.submit(echo, "a")
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_a_task_that_holds_the_gil_beside_another_worker_runs_once(url):
    """It holds the GIL for longer than it takes to be passed over for new work."""
    script = """
import ctypes
@app.task(name="export", retries=0)
def export() -> str:
    print(flush=True)
    ctypes.PyDLL(None).sleep(4)
    return "first"
SyncApp(app).submit(export.options(key="k"))
time.sleep(600)
"""
    app = App(url)
    app.task(lambda: "second", name="export")
    with spawned(url, script), SyncApp(app) as jobs:
        assert "first" == jobs.run("k").result(timeout=60)
