"""Real servers start their host's member, and their reloads and kills never touch the cluster."""

import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from cache import SyncCache
from tests.integration.host.test_servers import (
    CELERY_TASKS,
    DJANGO_SITE,
    GUNICORN,
    USE_AT_IMPORT,
    UVICORN,
    UWSGI,
    Site,
    is_running,
    running,
)
from tests.integration.host.workers import until
from tests.integration.hosts.conftest import is_settled
from tests.integration.hosts.members import has_workers

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]

OPEN_AT_IMPORT = 'import django.core.cache; django.core.cache.caches["default"]'

ASGI_SITE = """
import os, cache
from fastapi import FastAPI

shop, app = cache.open("cluster://siblings/shop"), FastAPI()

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


def write(host, name, text):
    """Write a module of the host's application, and return the folder for `running`."""
    (host.folder / name).write_text(text.replace("cluster://siblings/shop", host.url))
    return host.folder / "run"


def site_of(host, stack, at_import=""):
    write(host, "asgi_site.py", ASGI_SITE)
    folder = write(host, "django_site.py", DJANGO_SITE + at_import)
    return Site(stack.enter_context(socket.create_server(("127.0.0.1", 0))), folder)


@pytest.mark.parametrize(
    ("command", "at_import"),
    [
        pytest.param(GUNICORN, "", id="gunicorn"),
        pytest.param(f"{GUNICORN} --threads 4 --preload", USE_AT_IMPORT, id="gthread, preloaded"),
        pytest.param(f"{GUNICORN} -k gevent", "", id="gevent"),
        pytest.param(UVICORN, "", id="uvicorn"),
        pytest.param(UWSGI, "", id="uwsgi"),
        pytest.param(UWSGI, USE_AT_IMPORT, id="uwsgi, used by the master"),
    ],
)
def test_one_member_outlives_the_kills_reloads_and_restarts_of_a_server(host, command, at_import):
    with ExitStack() as stack:
        site = site_of(host, stack, at_import)
        with site.served_by(command) as master:
            site.acknowledged.append(site.request("POST", "/count")[1])
            member = host.member()
            site.kill_and_reload(master)

        with site.served_by(command):
            site.check()

    assert host.member() == member


@pytest.mark.parametrize("command", [UVICORN, GUNICORN], ids=["uvicorn", "gunicorn"])
def test_a_server_starts_its_member_without_a_request_and_an_import_does_not(host, command):
    with ExitStack() as stack:
        site = site_of(host, stack, OPEN_AT_IMPORT)
        importing = [sys.executable, "-c", "import uvicorn, asgi_site"]
        subprocess.run(importing, cwd=host.folder, check=True, timeout=60)
        assert not list(host.folder.rglob("member*"))

        with site.served_by(command):
            assert is_running(host.member())


def test_a_server_replaces_a_killed_member_without_a_request(host):
    with ExitStack() as stack:
        site = site_of(host, stack, OPEN_AT_IMPORT)
        with site.served_by(GUNICORN):
            host.member(other_than=host.kill_member())


def test_an_opening_at_import_keeps_the_member_of_a_django_site_without_requests(host):
    with ExitStack() as stack:
        site = site_of(host, stack, OPEN_AT_IMPORT)
        with site.served_by(GUNICORN) as master:
            with site.under_load():
                old = site.workers()
            master.send_signal(signal.SIGHUP)
            until(lambda: not any(map(is_running, old)))

            until(lambda: has_workers(host.folder))

        until(lambda: not has_workers(host.folder))
        member = host.kill_member()
        until(lambda: not is_running(member))
        with site.served_by(GUNICORN):
            host.member(other_than=member)
            site.check()


def test_the_pool_of_celery_shares_one_member(host):
    folder = write(host, "tasks.py", CELERY_TASKS)
    command = "celery --app tasks worker -c 2 --max-tasks-per-child 3 --prefetch-multiplier 0"
    counted = host.folder / "counted"

    with running(command, folder):
        member = host.member()
        until(lambda: counted.exists() and len(counted.read_text().split()) == 8)

    assert sorted(map(int, counted.read_text().split())) == list(range(1, 9))
    assert host.member() == member


def test_a_reload_on_all_hosts_at_once_fails_no_call_and_moves_no_partition(hosts):
    all_hosts = hosts(3)
    with ExitStack() as stack:
        sites = [site_of(host, stack, "cache.get('start')") for host in all_hosts]
        masters = [stack.enter_context(site.served_by(GUNICORN)) for site in sites]
        members = [host.member() for host in all_hosts]

        def table():
            with closing(SyncCache.open(all_hosts[0].url)) as shop:
                shop.start()
                until(lambda: is_settled(shop, 3))
                return shop.cache.node.partition_table().assignments

        before = table()
        with ExitStack() as load:
            for site in sites:
                load.enter_context(site.under_load())
            old = [site.workers() for site in sites]
            for master in masters:
                master.send_signal(signal.SIGHUP)
            for site, gone in zip(sites, old, strict=True):
                site.workers(gone=gone)

        count, orders = sites[0].request("GET", "/orders")
        assert [error for site in sites for error in site.failures + site.dropped] == []
        numbers = sorted(number for site in sites for number in site.acknowledged)
        assert numbers == sorted(orders) == list(range(1, count + 1))
        assert (table(), [host.member() for host in all_hosts]) == (before, members)


FIRST_PROCESS = """
import glob, json, os, sys, time, cache

def member():
    for path in glob.glob(f"{sys.argv[2]}/*/member.json"):
        card = json.load(open(path))
        return card["state"] == "serving" and card["pid"]

shop = cache.SyncCache.open(sys.argv[1])
shop.set("a", 1)
os.kill(first := member(), 9)
while member() in (None, False, first):
    time.sleep(0.01)
print(os.getpid(), shop.get("a"), os.path.exists(f"/proc/{first}"))
"""


def test_the_first_process_of_a_container_keeps_a_member_and_no_zombie(host):
    container = ["unshare", "--user", "--map-current-user", "--pid", "--kill-child", "--mount-proc"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("this user cannot make namespaces")
    command = [*container, sys.executable, "-c", FIRST_PROCESS, host.url, host.folder]

    assert subprocess.check_output(command, text=True, timeout=50) == "1 1 False\n"
