"""One cache for several processes, with its command, its dashboard and its consistent structures."""

import asyncio
import os
import re
import secrets
import shutil
import sys
import urllib.request
from contextlib import suppress

import pytest

import cache
from cache import ConfigError, LockTimeoutError, SyncCache
from cache.cluster import ClusterConfig, Node
from cache.store.folder import Place
from tests.integration.host.workers import until
from tests.integration.systems.conftest import ROOT
from tests.support.ports import free_port

DJANGO = """
import sys
from django.conf import settings
backend = {"BACKEND": "cache.integrations.django.Cache", "LOCATION": sys.argv[1]}
settings.configure(CACHES={"default": backend})
from django.core.cache import cache
print(cache.get("visits"), cache.add("visits", 1), cache.incr("visits"))
"""


def fetch(address, method="GET", **headers):
    with suppress(OSError):
        request = urllib.request.Request(address, method=method, headers=headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            request, timeout=30
        ) as got:
            return got.read().decode()
    return None


@pytest.fixture
def name():
    """The name of an application in the user's default folder."""
    yield (name := f"test-{secrets.token_hex(4)}")
    shutil.rmtree(Place.of(name, None, None, None).meeting, ignore_errors=True)


def test_the_workers_of_the_readme_share_a_cache(programs, name):
    source = re.search(
        r"```python\n(# app.py.*?)```", (ROOT / "README.md").read_text("utf-8"), re.S
    )[1]
    source = source.replace("siblings/shop", f"siblings/{name}")
    (programs.folder / "app.py").write_text(
        source.replace("await asyncio.sleep(2)", "print('query', flush=True)")
    )
    page = f"http://127.0.0.1:{(port := free_port())}/products/7"
    programs.start("-m", "uvicorn", "app:app", "--workers=2", f"--port={port}", "--log-level=error")

    assert '{"id":7}' == until(lambda: fetch(page))
    # On Windows, a connection can time out at a worker that is still loading.
    assert {'{"id":7}'} == {until(lambda: fetch(page)) for _ in range(10)}
    assert "7" in programs.run("-m", "cache", "--app", name, "get", "product:7", "--map", name)
    fetch(page, "PUT")
    fetch(page)
    assert 2 == programs.log().count("query")


def count_for_ever(shop):
    shop.lock("nightly", lease=600).acquire()
    while True:
        shop.set("page", bytes([shop.incr("count") % 256]) * 40_000)


def test_a_killed_worker_loses_nothing_and_frees_its_lock(start, url):
    worker = start()
    worker.set_many({f"key{number}": number for number in range(100)})
    worker.begin(count_for_ever)
    with SyncCache.open(url) as shop:
        seen = until(lambda: (count := shop.get("count", 0)) > 50 and count)
        with pytest.raises(LockTimeoutError):
            shop.lock("nightly", wait=0).acquire()

        worker.kill()

        with shop.lock("nightly", wait=30):
            assert shop.incr("count") > seen
        assert (1, 102) == (len(set(shop.get("page"))), shop.size())


def test_a_data_dir_replaces_the_store_of_a_running_process(start, url, tmp_path):
    with SyncCache.open(url) as script:
        script.set("price", 1)
        (worker := start(f"&data_dir={tmp_path / 'data'}")).set("price", 2)

        assert 2 == script.get("price")
    worker.close()
    with SyncCache.open(url) as script:
        assert 2 == script.get("price")


def test_a_full_cache_evicts(url, caplog):
    with SyncCache.open(f"{url}&limits.memory_bytes_max=4MiB") as shop:
        for number in range(200):
            shop.set(f"page{number}", os.urandom(50_000))

        assert 20 < shop.size() < 100
    assert "" == caplog.text


def test_two_processes_of_django_share_a_cache(programs, url):
    assert ["None True 2", "2 False 3"] == [programs.run("-c", DJANGO, url) for _ in range(2)]


def test_the_dashboard_shows_the_maps(programs, url, folder):
    with SyncCache.open(url) as shop:
        shop.set("price", 3)
        options = "--app", "shop", "--directory", folder
        programs.start("-m", "cache", *options, "dashboard", "--http", f"127.0.0.1:{free_port()}")
        address, token = until(
            lambda: re.search(r"(http://\S+/)#token=(\S+)", programs.log())
        ).groups()

        assert "<html" in fetch(address)
        assert 'map="shop"' in fetch(f"{address}metrics", Authorization=f"Bearer {token}")


@pytest.mark.skipif(sys.platform != "win32", reason="other systems have a process for the ports")
def test_windows_refuses_the_ports_of_siblings_by_name(url):
    with pytest.raises(ConfigError, match="cache dashboard"):
        SyncCache.open(f"{url}&http_bind=127.0.0.1:{free_port()}")


@pytest.mark.skipif(sys.platform == "win32", reason="see above")
def test_a_host_serves_the_http_port(url):
    with SyncCache.open(f"{url}&http_bind=127.0.0.1:{(port := free_port())}") as shop:
        shop.set("price", 3)

        assert "<html" in until(lambda: fetch(f"http://127.0.0.1:{port}/"))


def add_one(shop):
    async def add():
        return await shop.cache.node.consistent.counter("orders").add()

    return asyncio.run(add())


async def test_processes_agree_on_a_consistent_counter(start, url, caplog):
    worker = start()
    async with cache.open(url) as shop:
        counter = shop.node.consistent.counter("orders")
        async with shop.node.consistent.lock("ledger"):
            counts = [await counter.add(), await asyncio.to_thread(worker.run, add_one)]
        assert [1, 2, 3] == [*counts, await counter.add()]
    assert "" == caplog.text


async def test_nodes_form_a_cluster_and_keep_their_data(tmp_path):
    settings = {"bind": "127.0.0.1:0", "partition_count": 4, "leave_timeout": 1}
    async with (
        Node(ClusterConfig.local(**settings)) as first,
        Node(ClusterConfig.local(peers=[first.address], **settings)) as second,
    ):
        await first.map("shop").set("price", 3)
        assert 3 == await second.map("shop").get("price")
    url = f"cluster://127.0.0.1:{free_port()}/shop?consistent.expected_size=1&data_dir={tmp_path}"
    config = cache.open(url).config
    for count in (1, 2):
        async with Node(config) as node:
            assert count == await node.consistent.counter("starts").add()
            assert count == await node.map("shop").incr("starts")


@pytest.mark.skipif(sys.platform != "win32", reason="other systems have several hosts")
def test_windows_refuses_peers_by_name(url):
    with pytest.raises(ConfigError, match=r"peers.*Windows"):
        cache.open(f"{url}&peers=127.0.0.1:{free_port()}")
