"""Clients on real sockets: blocking calls from threads, forks and greenlets, and loops that come and go."""

import asyncio
import gc
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import trustme

import cache
from cache.cluster import ClusterConfig, LimitsConfig, Node, TlsConfig
from cache.cluster.client import blocking
from cache.cluster.client import blocking_connection as line
from cache.cluster.ids import parse_address
from cache.cluster.net import inbound, rpc
from cache.errors import CodecError, JoinRefusedError, OperationTimeoutError, UnavailableError
from tests.support.ports import free_port

pytestmark = pytest.mark.sockets

KEYS = [f"key{number}" for number in range(40)]
MIB = 1 << 20


class Member:
    """A node on a loop and a thread of its own."""

    def __init__(self, *peers, **settings):
        self.loop, self._thawed = asyncio.new_event_loop(), threading.Event()
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()
        self.node = Node(ClusterConfig.local(peers=peers, partition_count=8, **settings))
        self.run(self.node.start)
        self.address = self.node.address

    def run(self, call, *arguments):
        async def main():
            result = call(*arguments)
            return await result if asyncio.iscoroutine(result) else result

        return asyncio.run_coroutine_threadsafe(main(), self.loop).result(30)

    def freeze(self):
        is_frozen = threading.Event()
        self._thawed.clear()
        self.loop.call_soon_threadsafe(lambda: (is_frozen.set(), self._thawed.wait()))
        is_frozen.wait()

    def thaw(self):
        self._thawed.set()

    def kill(self):
        if not self.loop.is_closed():
            self.thaw()
            self.run(self.node.abort)
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join()
            self.loop.close()

    def reading(self, name):
        return self.run(self.node.inspect, "stats")[name]


def until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@contextmanager
def running(size, **settings):
    members = [Member(**settings)]
    settings.pop("bind", None)
    try:
        members += [Member(members[0].address, **settings) for _ in range(size - 1)]
        until(lambda: all(one.run(one.node.inspect, "status")["settled"] for one in members))
        yield members
    finally:
        for member in members:
            member.kill()


def url_of(member):
    return f"client://{member.address}/shop"


def key_of(shop, member):
    return next(key for key in KEYS if shop.cache.owner_of(key) == member.node.id)


@pytest.fixture(scope="module")
def members():
    with running(2) as started:
        yield started


@pytest.fixture
def shop(members):
    with cache.SyncCache.open(url_of(members[0])) as opened:
        opened.clear()
        yield opened


def test_threads_share_a_client_that_starts_no_thread(members):
    before = set(threading.enumerate())
    with cache.SyncCache.open(url_of(members[0])) as shop:
        shop.set_many(dict.fromkeys(KEYS, 0))
        assert before.issuperset(threading.enumerate())
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(shop.incr, KEYS * 10))

        assert dict.fromkeys(KEYS, 10) == shop.get_many(KEYS)


SCRIPTS = {
    "forks": """
import os, sys, cache
shop = cache.SyncCache.open(sys.argv[1])
shop.set("hits", 0)
children = [os.fork() or (list(map(shop.incr, ["hits"] * 25)), os._exit(0)) for _ in range(3)]
list(map(shop.incr, ["hits"] * 25))
assert not any(os.waitpid(child, 0)[1] for child in children)
""",
    "greenlets": """
from gevent import monkey; monkey.patch_all()
import sys, gevent, cache
shop = cache.SyncCache.open(sys.argv[1])
gevent.joinall([gevent.spawn(shop.incr, "hits") for _ in range(99)], raise_error=True)
gevent.get_hub().threadpool.apply(shop.incr, ("hits",))
""",
    "loops that are only closed": """
import asyncio, gc, sys, cache
shop = cache.open(sys.argv[1])
for _ in range(100):
    loop = asyncio.new_event_loop()
    loop.run_until_complete(shop.incr("hits"))
    for task in asyncio.all_tasks(loop):  # A slow response begins a search for another route.
        assert task.get_name() == "client.rpc.search"
        loop.run_until_complete(task)
    loop.close()
gc.collect()
assert 2 > sum(isinstance(one, asyncio.BaseEventLoop) for one in gc.get_objects())
""",
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_each_write_counts_once_from(name, members, shop):
    command = [sys.executable, "-c", SCRIPTS[name], url_of(members[0])]

    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert (0, "") == (done.returncode, done.stderr)
    assert 100 == shop.get("hits")


def test_the_connections_of_a_loop_end_with_it(members, shop):
    def connections():
        return sum(member.reading("rpc.inbound_connections") for member in members)

    before = connections()

    assert [1, 2, 3] == [asyncio.run(shop.cache.incr("hits")) for _ in range(3)]

    until(lambda: connections() <= before)
    gc.collect()  # An unclosed socket would warn.


async def test_a_blocking_call_works_inside_a_loop_and_beside_its_calls(shop):
    assert [1, 2, 3] == [await shop.cache.incr("a"), shop.incr("a"), await shop.cache.incr("a")]
    await shop.cache.close()


@pytest.mark.slow
def test_the_largest_value_passes_under_both_drivers():
    value = bytes(64 * MIB - 1)
    with (
        running(1) as (member,),
        cache.SyncCache.open(url_of(member), operation_timeout=60) as shop,
    ):
        shop.set("large", value)

        assert value == shop.get("large") == asyncio.run(shop.cache.get("large"))
        with pytest.raises(CodecError, match="value_bytes_max"):
            shop.set("larger", value + b"!")


def test_batches_fit_small_frames_and_a_larger_value_is_refused():
    limits = LimitsConfig(frame_bytes_max=200_000, value_bytes_max=100_000, key_bytes_max=1000)
    items = {key: key.encode() * 15_000 for key in KEYS}
    with running(2, limits=limits) as (member, _):
        with cache.SyncCache.open(url_of(member), limits=limits) as shop:
            shop.set_many(items)
            assert items == shop.get_many(KEYS) == asyncio.run(shop.cache.get_many(KEYS))
        with cache.SyncCache.open(url_of(member)) as shop:
            for write in (shop.set, lambda *entry: asyncio.run(shop.cache.set(*entry))):
                with pytest.raises(CodecError, match="frame_bytes_max"):
                    write("large", bytes(MIB))


def test_a_blocking_client_needs_the_secret_and_a_certificate(tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca")
    leaf = authority.issue_cert("127.0.0.1")
    leaf.private_key_and_cert_chain_pem.write_to_path(tmp_path / "leaf")
    tls = TlsConfig(certificate=tmp_path / "leaf", key=tmp_path / "leaf", ca=tmp_path / "ca")
    with running(1, tls=tls, secret="the right secret") as (member,):
        url = url_of(member)
        with cache.SyncCache.open(url, tls=tls, secret="the right secret") as shop:
            shop.set("large", bytes(MIB))
            assert bytes(MIB) == shop.get("large")
        with pytest.raises(JoinRefusedError, match="secret"):
            cache.SyncCache.open(url, tls=tls, secret="another secret").get("large")
        with pytest.raises(UnavailableError):
            cache.SyncCache.open(url, secret="the right secret", operation_timeout=0.3).get("large")


@pytest.mark.parametrize("fault", [Member.kill, Member.freeze])
def test_a_blocking_write_reaches_the_next_owner(fault):
    with (
        running(3) as members,
        cache.SyncCache.open(url_of(members[2]), operation_timeout=20) as shop,
    ):
        key = key_of(shop, members[2])
        shop.incr(key)

        fault(members[2])

        assert 2 == shop.incr(key)


def test_calls_to_a_frozen_cluster_end_in_time_and_tell_whether_they_may_have_run():
    with (
        running(1) as (member,),
        cache.SyncCache.open(url_of(member), operation_timeout=0.4) as shop,
    ):
        member.freeze()
        began = time.monotonic()

        with pytest.raises(OperationTimeoutError):
            shop.incr("hits")
        with pytest.raises(UnavailableError):
            shop.get("hits")

        assert time.monotonic() - began < 2.0


def test_an_interrupted_call_leaves_no_response_and_no_write_for_the_next():
    with running(1) as (member,), cache.SyncCache.open(url_of(member)) as shop:
        member.freeze()
        main = threading.main_thread().ident
        threading.Timer(0.1, signal.pthread_kill, (main, signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            shop.set("key", "interrupted")
        member.thaw()

        shop.set("key", "later")

        assert ["later", None] == [shop.get("key"), shop.get("other")]


def test_a_client_finds_a_restarted_cluster_by_its_seed():
    seed = f"127.0.0.1:{free_port()}"
    shop = cache.SyncCache.open(f"client://{seed}/shop")
    for _ in range(2):
        with running(2, bind=seed):
            assert [1] * len(KEYS) == list(map(shop.incr, KEYS))
    shop.close()


def test_a_blocking_client_reaches_a_member_through_another(members, shop, monkeypatch):
    key, connect = key_of(shop, members[1]), socket.create_connection

    def firewall(address, timeout):
        if address == parse_address(members[1].address):
            raise OSError("no route to host")
        return connect(address, timeout)

    monkeypatch.setattr(socket, "create_connection", firewall)
    with cache.SyncCache.open(url_of(members[0])) as other:
        assert [1, 2] == [other.incr(key), other.incr(key)]


def test_a_blocking_load_outlasts_the_age_of_its_connection(monkeypatch):
    monkeypatch.setattr(inbound, "AGE_MAX", 0.5)
    monkeypatch.setattr(inbound, "ECHO_INTERVAL_MIN", 0.05)
    monkeypatch.setattr(rpc, "KEEPALIVE_INTERVAL", 0.1)
    monkeypatch.setattr(blocking, "PROOF_SECONDS", 0.3)
    monkeypatch.setattr(line, "PROOF_SECONDS", 0.3)
    with running(1) as (member,), cache.SyncCache.open(url_of(member)) as shop:

        def load():
            time.sleep(0.8)
            return member.reading("rpc.inbound_connections")

        assert 1 == shop.get_or_set("key", load) == shop.get("key")
        assert 0 == shop.cache.client.backend.retries


@pytest.mark.parametrize("fault", ["freeze", "kill"])
def test_all_threads_and_loops_share_what_one_call_has_learnt_of_an_outage(fault):
    before = set(threading.enumerate())
    with (
        running(1) as (member,),
        cache.SyncCache.open(url_of(member), operation_timeout=0.5) as shop,
    ):
        shop.set("hits", 1)
        getattr(member, fault)()
        with pytest.raises(UnavailableError, match="gave up"):
            shop.get("hits")

        with pytest.raises(UnavailableError, match="is out, so nothing was sent"):
            shop.incr("hits")
        for _ in range(2):
            with pytest.raises(UnavailableError, match="is out, so nothing was sent"):
                asyncio.run(shop.cache.incr("hits"))

        if fault == "freeze":
            member.thaw()
            until(lambda: not shop.cache._handle.backend.breaker.parts)
            assert 2 == shop.incr("hits")

    until(lambda: before.issuperset(threading.enumerate()))
