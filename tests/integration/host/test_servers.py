"""Under real servers, every acknowledged write survives kills, reloads and restarts of the workers."""

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.integration.docs.documented import blocks_of

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]

WORKERS = 2
CLIENTS = 3
PATIENCE = 50.0
"""Seconds for each wait, on a slow machine."""

UVICORN = (
    f"uvicorn --fd {{fd}} --workers {WORKERS} --no-access-log asgi_site:app"
    # On a busy machine, the import outlasts the default. But uvicorn also waits this long for a worker
    # that is killed during its check, so it must stay well below the test's patience.
    " --timeout-worker-healthcheck 20"
)
GUNICORN = f"gunicorn --bind fd://{{fd}} --workers {WORKERS} django_site"
UWSGI = (
    f"pyuwsgi --http-socket fd://{{fd}} --master --processes {WORKERS} --module django_site"
    f" --binary-path {sys.executable}"  # Otherwise a reload leaves the virtual environment.
)

AROUND_README = """
import os, types
import readme
from readme import app, shop

async def query(seconds):
    with open("queries", "a") as queries:
        queries.write("x")

readme.asyncio = types.SimpleNamespace(sleep=query)

@app.post("/count")
async def count():
    number = await shop.incr("count")
    await shop.set(f"order:{number}", number)
    return [os.getpid(), number]

@app.get("/orders")
async def orders():
    keys = [f"order:{number + 1}" for number in range(await shop.get("count"))]
    return [len(keys), list((await shop.get_many(keys)).values())]
"""

DJANGO_SITE = """
import os
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

BACKEND = {"BACKEND": "cache.integrations.django.Cache", "LOCATION": "cluster://siblings/shop"}
settings.configure(CACHES={"default": BACKEND}, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])

def count(request):
    cache.add("count", 0)
    number = cache.incr("count")
    cache.set(f"order:{number}", number)
    return JsonResponse([os.getpid(), number], safe=False)

def orders(request):
    keys = [f"order:{number + 1}" for number in range(cache.get("count"))]
    return JsonResponse([len(keys), list(cache.get_many(keys).values())], safe=False)

urlpatterns = [path("count", count), path("orders", orders)]
application = get_wsgi_application()
"""

USE_AT_IMPORT = """
cache.add("count", 0)
cache.get("count")
"""

CELERY_TASKS = """
import os, signal
from celery import Celery, signals
from cache import SyncCache

shop = SyncCache.open("cluster://siblings/shop")
shop.set("count", 0)
app = Celery(broker="memory://")
app.conf.broker_transport_options = {"polling_interval": 0.01}

@app.task
def count(dies):
    with open("counted", "a") as counted:
        counted.write(f"{shop.incr('count')} ")
    if dies:
        os.kill(os.getpid(), signal.SIGKILL)

@signals.worker_ready.connect
def submit(**_):
    for number in range(8):
        count.delay(dies=number == 2)
"""


def wait_until(condition, what):
    deadline, pause = time.monotonic() + PATIENCE, threading.Event()
    while not condition():
        assert time.monotonic() < deadline, f"no {what} within {PATIENCE} s"
        pause.wait(0.02)


@contextmanager
def running(command, folder, descriptors=()):
    """Run a program of this environment. At the end, kill it with all its workers."""
    program, *arguments = command.split()
    with (folder.parent / "log").open("ab") as log:
        process = subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=folder.parent,
            env={**os.environ, "XDG_RUNTIME_DIR": str(folder)},
            pass_fds=descriptors,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield process
    except BaseException:
        sys.stdout.write((folder.parent / "log").read_text()[-6000:])
        raise
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


class Site:
    """A server's socket and its clients. Requests wait in the socket while no worker runs."""

    def __init__(self, listener, folder):
        self._listener, self._folder = listener, folder
        self._answered = set()
        self.acknowledged = []
        self.dropped = []
        """The errors of requests whose worker ended. Their increments may have happened."""
        self.failures = []

    def served_by(self, command):
        descriptor = self._listener.fileno()
        return running(command.format(fd=descriptor), self._folder, [descriptor])

    def request(self, method, path):
        connection = http.client.HTTPConnection(*self._listener.getsockname(), timeout=PATIENCE)
        try:
            connection.request(method, path)
            response = connection.getresponse()
            body = response.read()
        finally:
            connection.close()
        assert response.status == 200, body
        return json.loads(body)

    @contextmanager
    def under_load(self):
        """Let clients count as fast as they can."""
        stop = threading.Event()
        with ThreadPoolExecutor(CLIENTS) as clients:
            try:
                for _ in range(CLIENTS):
                    clients.submit(self._count_until, stop)
                yield
            finally:
                stop.set()

    def _count_until(self, stop):
        while not stop.is_set():
            try:
                worker, number = self.request("POST", "/count")
            except (ConnectionError, http.client.HTTPException, json.JSONDecodeError) as error:
                self.dropped.append(error)
            except Exception as error:  # noqa: BLE001  The test's thread reports it.
                self.failures.append(error)
            else:
                self.acknowledged.append(number)
                self._answered.add(worker)

    def workers(self, gone=()):
        """Wait until the workers in `gone` have ended and all current ones have answered; return those."""
        found = set()

        def have_answered():
            assert [] == self.failures
            found.clear()
            found.update(filter(is_running, self._answered.copy()))
            return len(found) == WORKERS and found.isdisjoint(gone)

        wait_until(have_answered, f"answers of {WORKERS} workers")
        return found

    def kill_and_reload(self, master):
        """Kill one worker, kill all, and reload them, each time under load."""
        with self.under_load():
            victim = min(self.workers())
            os.kill(victim, signal.SIGKILL)
            victims = self.workers(gone=[victim])
            for victim in victims:
                os.kill(victim, signal.SIGKILL)
            old = self.workers(gone=victims)
            master.send_signal(signal.SIGHUP)
            self.workers(gone=old)

    def check(self):
        """Assert that no request has failed, and that every acknowledged write is there."""
        count, orders = self.request("GET", "/orders")
        acknowledged = self.acknowledged

        assert [] == self.failures
        assert len(acknowledged) == len(set(acknowledged)), "an increment was lost"
        assert len(acknowledged) <= count <= len(acknowledged) + len(self.dropped)
        assert set() == set(acknowledged).difference(orders)


@pytest.fixture
def site(folder):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield Site(listener, folder)


def test_the_example_of_the_readme_loses_nothing_under_uvicorn(site, tmp_path):
    (example,) = (one.text for one in blocks_of("README.md") if "FastAPI(" in one.text)
    (tmp_path / "readme.py").write_text(example)
    (tmp_path / "asgi_site.py").write_text(AROUND_README)

    def queries_after_reads():
        assert [{"id": 7}] * 8 == [site.request("GET", "/products/7") for _ in range(8)]
        return len((tmp_path / "queries").read_text())

    with site.served_by(UVICORN) as master:
        assert 1 == queries_after_reads()
        site.kill_and_reload(master)

    with site.served_by(UVICORN):
        site.check()
        assert 1 == queries_after_reads()
        site.request("PUT", "/products/7")
        assert 2 == queries_after_reads()


@pytest.mark.parametrize(
    ("command", "at_import"),
    [
        pytest.param(GUNICORN, "", id="gunicorn"),
        pytest.param(f"{GUNICORN} --preload", USE_AT_IMPORT, id="gunicorn, preloaded"),
        pytest.param(f"{GUNICORN} --threads 4", "", id="gthread"),
        pytest.param(f"{GUNICORN} --threads 4 --preload", USE_AT_IMPORT, id="gthread, preloaded"),
        pytest.param(f"{GUNICORN} -k gevent", "", id="gevent"),
        pytest.param(f"{GUNICORN} -k gevent --preload", USE_AT_IMPORT, id="gevent, preloaded"),
        pytest.param(UWSGI, "", id="uwsgi"),
        pytest.param(UWSGI, USE_AT_IMPORT, id="uwsgi, used by the master"),
    ],
)
def test_django_loses_nothing_with_only_its_caches_setting(site, tmp_path, command, at_import):
    (tmp_path / "django_site.py").write_text(DJANGO_SITE + at_import)

    with site.served_by(command) as master:
        site.kill_and_reload(master)

    with site.served_by(command):
        site.check()


def test_the_pool_of_celery_loses_nothing_when_its_processes_are_recycled_or_killed(
    folder, tmp_path
):
    (tmp_path / "tasks.py").write_text(CELERY_TASKS)
    (counted := tmp_path / "counted").touch()
    command = "celery --app tasks worker -c 2 --max-tasks-per-child 3 --prefetch-multiplier 0"

    with running(command, folder):
        wait_until(lambda: len(counted.read_text().split()) == 8, "end of all tasks")

    assert list(range(1, 9)) == sorted(map(int, counted.read_text().split()))
