"""Nine libraries go on through a reload, and through the loss of the host that owns their database."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import cache
from tests.integration.host.workers import until
from tests.integration.hosts.conftest import hosts, start
from tests.integration.hosts.members import end_members
from tests.integration.others.suites import installed
from tests.support.ports import free_port

__all__ = ["hosts", "start"]  # Fixtures.

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

DRIVERS = Path(__file__).parent / "drivers" / "users"
PACKAGES = (
    *("dramatiq==2.2.1", "taskiq==0.13.0", "taskiq-redis==1.2.4", "huey==3.6.3"),
    *("django-cacheops==7.2", "litestar==2.25.0", "fastapi-cache2==0.2.2", "jinja2"),
)
WORKERS = {
    "rq": "rq.cli worker --quiet --url {url}",
    "celery": "celery -A with_celery worker --pool=solo --without-mingle --loglevel=warning",
    "dramatiq": "dramatiq with_dramatiq --processes 1 --threads 1",
    "arq": "arq with_arq.Settings",
    "taskiq": "taskiq worker with_taskiq:broker --workers 1",
    "huey": "huey.bin.huey_consumer with_huey.huey --quiet",
    "cacheops": None,
    "litestar": None,
    "fastapi_cache": None,
}


class Users:
    """A worker and a caller of each library."""

    def __init__(self, stack, folder, url_of_workers, url_of_callers):
        self._stack, self._folder, self._callers = stack, folder, {}
        for name, worker in WORKERS.items():
            if worker is not None:
                self._run(name, url_of_workers, "-m", *worker.format(url=url_of_workers).split())
            self._callers[name] = self._run(name, url_of_callers, "-m", "rounds", f"with_{name}")

    def _run(self, name, url, *arguments):
        packages = installed("arq==0.28.0") if name == "arq" else installed(*PACKAGES)
        variables = {"PYTHONPATH": f"{DRIVERS}:{packages}", "QUEUE_URL": url, "C_FORCE_ROOT": "1"}
        log = self._stack.enter_context((self._folder / f"{name}.log").open("ab"))
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self._folder,
            env=os.environ | variables,
            stdout=log,
            stderr=log,
            process_group=0,
        )
        self._stack.callback(process.wait)
        self._stack.callback(lambda: process.poll() is None and os.killpg(process.pid, 9))
        return process

    def _rounds(self, name):
        log = (self._folder / f"{name}.log").read_text()
        assert self._callers[name].poll() is None, f"{name}: {log[-3000:]}"
        path = self._folder / f"with_{name}.rounds"
        return path.stat().st_size if path.exists() else 0

    def go_on(self):
        for name, before in [(name, self._rounds(name)) for name in WORKERS]:
            until(lambda name=name, before=before: self._rounds(name) >= before + 3, 120)


def test_on_one_host(tmp_path, start):
    port = free_port()
    url = f"cluster://siblings/shop?directory={tmp_path}/run&resp_bind=127.0.0.1:{port}"
    (worker,) = start(url)
    with ExitStack() as stack:
        stack.callback(end_members, tmp_path)
        users = Users(stack, tmp_path, *[f"redis://127.0.0.1:{port}/0"] * 2)
        users.go_on()

        worker.kill()
        (worker,) = start(url)
        stack.callback(worker.kill)

        users.go_on()


def test_on_three_hosts(tmp_path, hosts, start):
    three, binds = hosts(3), [f"127.0.0.1:{free_port()}" for _ in range(3)]
    urls = [
        one.url_with(resp_bind=bind, resp_password="none")
        for one, bind in zip(three, binds, strict=True)
    ]
    workers = start(*urls)
    with cache.SyncCache.open(urls[0]) as shop:
        node = shop.cache.node
        until(
            lambda: (
                len((table := node.partition_table()).present) == 3 and not table.under_replicated()
            )
        )
        table = node.partition_table()
        owner = table.addresses[table.owner(node.map("resp:0").partition_of("any"))]
    lost = [one.address for one in three].index(owner)
    first, second = sorted({0, 1, 2} - {lost})
    with ExitStack() as stack:
        users = Users(stack, tmp_path, f"redis://{binds[first]}/0", f"redis://{binds[second]}/0")
        users.go_on()

        workers[first].kill()
        start(urls[first])
        users.go_on()

        workers[lost].kill()
        three[lost].kill_member()
        users.go_on()
