"""The Redis port of a host answers as Redis does, from whichever process has it."""

import asyncio
import socket
import subprocess
import sys
from contextlib import contextmanager
from itertools import product

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import cache
from tests.integration.host.workers import until
from tests.integration.redis_port.test_resp_parity import TRANSACTIONS, differences, replies
from tests.support.ports import free_port
from tests.support.resp_client import RawClient, redis_server
from tests.support.resp_script import sections

WORKER = """
import os, sys, cache
shop = cache.SyncCache.open(sys.argv[1])
shop.start()
if sys.argv[2:] and not os.fork():
    print("forked", flush=True)
    sys.stdin.read()
    os._exit(0)
print(shop.cache.node.resp_address, flush=True)
sys.stdin.read()
"""


@contextmanager
def worker(url, *arguments):
    command = [sys.executable, "-W", "ignore", "-c", WORKER, url, *arguments]
    with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def connect(port):
    return redis.Redis("127.0.0.1", port, retry=Retry(NoBackoff(), 0), socket_timeout=10)


def serves(port):
    try:
        with connect(port) as client:
            return client.ping()
    except redis.ConnectionError:
        return False


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def served(url, port):
    return f"{url}&resp_bind=127.0.0.1:{port}"


@pytest.fixture
def shop(served):
    with cache.SyncCache.open(served) as opened:
        opened.start()
        yield opened


@pytest.fixture
def client(shop, port):
    with connect(port) as connected:
        yield connected


@pytest.mark.redis
async def test_commands_and_transactions_are_answered_as_by_redis(served):
    found, transactions = [], [line.encode().split() for line in TRANSACTIONS.split(";")]
    async with cache.open(served) as shop, redis_server() as theirs:
        for protocol, lines in product((b"2", b"3"), [*(one for _, one in sections()), None]):
            answers = []
            for address in (shop.node.resp_address, theirs):
                async with RawClient(address) as raw:
                    await raw.ask(b"HELLO", protocol)
                    await raw.ask(b"FLUSHALL")
                    answers.append(
                        await replies(raw, lines)
                        if lines
                        else [await raw.ask(*words) for words in transactions]
                    )
            found += differences(lines or [b" ".join(one) for one in transactions], *answers)

    assert [] == found


def test_any_keys_are_atomic_together(client):
    assert client.msetnx({"a": 1, "b": 2})
    assert not client.msetnx({"b": 3, "c": 3})
    assert client.rename("a", "c")

    assert [2, 3, None] == client.pipeline().incr("c").incr("b").get("a").execute()


def test_a_transaction_may_be_as_large_as_on_all_partitions_of_a_cluster(client):
    pipeline = client.pipeline()
    for number in range(5000):
        pipeline.set(f"key{number}", b"x" * 4000)

    assert [True] * 5000 == pipeline.execute()


def test_watch_notices_a_write_of_python(shop, client):
    with client.pipeline() as pipeline:
        pipeline.watch("a", "b")
        cache.SyncCache(shop.cache.node.map("resp:0")).set("b", b"python")
        pipeline.multi()

        with pytest.raises(redis.WatchError):
            pipeline.set("a", 1).execute()
    assert [None, b"python"] == client.mget("a", "b")


def test_the_lock_of_redis_py_works(client):
    with client.lock("printer", timeout=10) as lock:
        assert not client.lock("printer").acquire(blocking=False)
        assert lock.extend(20)
        assert 20 < client.ttl("printer") <= 30

    assert not client.exists("printer")


def test_info_describes_the_store(client):
    client.set("a", 1)
    client.get("a"), client.get("b")
    info = client.info()

    assert (1, 1, 1) == (info["keyspace_hits"], info["keyspace_misses"], info["db0"]["keys"])
    assert 0 < info["used_memory"] < info["maxmemory"]
    assert "allkeys-lru" == info["maxmemory_policy"]


async def test_channels_are_the_topics_of_other_processes(url, served, port):
    with worker(served) as process:
        process.stdout.readline()
        async with cache.open(url) as shop, RawClient(f"127.0.0.1:{port}") as raw:
            await raw.ask(b"PSUBSCRIBE", b"n*")
            async with shop.topic("news").subscribe() as messages:
                with connect(port) as client:
                    assert 2 == client.publish("news", "from Redis")
                assert b"from Redis" == (await anext(messages)).value
            assert 1 == await shop.topic("news").publish("from Python")

            assert (await raw.reply()).endswith(b"from Redis\r\n")
            assert (await raw.reply()).endswith(b"from Python\r\n")
            await raw.ask(b"PUNSUBSCRIBE")
            assert 0 == await shop.topic("news").publish("unheard")


def test_a_subscriber_gets_a_burst_on_several_channels_in_order(client):
    with client.pubsub() as subscriber:
        subscriber.subscribe("a", "b")
        assert all(subscriber.get_message(timeout=10) for _ in "ab")
        pipeline = client.pipeline(transaction=False)
        for number in range(3000):
            pipeline.publish("ab"[number % 2], number)
        pipeline.execute()

        received = [int(subscriber.get_message(timeout=10)["data"]) for _ in range(3000)]
    assert list(range(3000)) == received


def test_another_process_continues_a_scan_after_a_kill(served, port):
    keys = {b"key%d" % number for number in range(500)}
    with worker(served) as first:
        assert f"127.0.0.1:{port}\n" == first.stdout.readline()
        with worker(served) as second:
            assert "None\n" == second.stdout.readline()
            with connect(port) as client:
                client.mset(dict.fromkeys(keys, 1))
                cursor, found = client.scan(count=100)

            first.kill()
            first.wait()
            until(lambda: serves(port))

            with connect(port) as client:
                while cursor:
                    cursor, more = client.scan(cursor, count=100)
                    found += more
                assert client.randomkey() in keys
    assert sorted(keys) == sorted(found)


def test_a_forked_child_keeps_neither_the_port_nor_its_lock(served, port):
    with worker(served, "fork") as parent:
        parent.stdout.readline(), parent.stdout.readline()
        with cache.SyncCache.open(served) as shop:
            assert None is shop.cache.node.resp_address

            parent.kill()

            until(lambda: f"127.0.0.1:{port}" == shop.cache.node.resp_address)


async def test_closing_hands_the_port_over(served):
    async with cache.open(served) as first, cache.open(served) as second:
        assert (True, None) == (bool(first.node.resp_address), second.node.resp_address)

        await first.close()

        await asyncio.to_thread(until, lambda: second.node.resp_address)


def test_another_program_on_the_port_is_logged_and_the_cache_goes_on(served, port, caplog):
    with socket.create_server(("127.0.0.1", port)) as other, cache.SyncCache.open(served) as shop:
        shop.set("tea", 3)
        until(lambda: "takeover.failed name=resp_port" in caplog.text)
        assert 3 == shop.get("tea")

        other.close()

        until(lambda: serves(port))
    assert 1 == caplog.text.count("takeover.failed")


def test_with_a_secret_the_port_is_open_only_by_name(url):
    port = free_port()
    url = f"{url}&secret=a-long-secret&resp_bind=127.0.0.1:{port}"
    with pytest.raises(cache.ConfigError, match="resp_password=none"):
        cache.SyncCache.open(url)

    with (
        cache.SyncCache.open(f"{url}&resp_password=none"),
        redis.Redis("127.0.0.1", port) as client,
    ):
        assert client.set("tea", 1)
