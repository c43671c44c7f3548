"""The Redis port of a host answers as Redis does, from a process that outlives the workers."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from itertools import product
from urllib.request import urlopen

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import cache
from cache.cluster.ids import parse_address
from cache.store.folder import Life
from cache.store.header import SEALED
from tests.integration.host.workers import until
from tests.integration.hosts.members import end_members, member_pid
from tests.integration.redis_port.test_resp_parity import TRANSACTIONS, differences, replies
from tests.support.ports import free_port
from tests.support.resp_client import RawClient, redis_server
from tests.support.resp_script import sections

WORKER = """
import sys, cache
for name in sys.argv[2:]:
    __import__(name)
shop = cache.SyncCache.open(sys.argv[1])
shop.start()
shop.set("tea", 1)
print(shop.cache.node.resp_address, flush=True)
sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def _ending_ports(folder):
    yield
    end_members(folder)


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


def listens(address):
    with suppress(ConnectionError), socket.create_connection(parse_address(address)):
        return True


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


def test_a_transaction_may_be_large(client):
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
    assert "noeviction" == info["maxmemory_policy"]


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


@pytest.mark.parametrize("end", ["kill", "exit"])
def test_a_connection_outlives_all_workers_of_a_server(served, port, end):
    with worker(served, "gunicorn") as first:
        assert f"127.0.0.1:{port}\n" == first.stdout.readline()
        with connect(port) as client:
            number = client.client_id()
            first.kill() if end == "kill" else first.stdin.close()
            first.wait()
            assert 1 == client.incr("n")

            with worker(served, "gunicorn") as second:
                second.stdout.readline()

                assert (2, number) == (client.incr("n"), client.client_id())


def test_a_killed_port_opens_again_and_a_scan_goes_on(client, folder, port):
    keys = {b"key%d" % number for number in range(500)}
    client.mset(dict.fromkeys(keys, 1))
    cursor, found = client.scan(count=100)

    os.kill(killed := member_pid(folder), signal.SIGKILL)
    until(lambda: member_pid(folder) not in (None, killed))

    with connect(port) as other:
        while cursor:
            cursor, more = other.scan(cursor, count=100)
            found += more
        assert other.randomkey() in keys
    assert sorted(keys) == sorted(found)


def test_the_last_script_closes_the_port(served, port):
    with worker(served) as first, worker(served) as second:
        assert first.stdout.readline() == second.stdout.readline()

        first.communicate()
        assert serves(port)
        second.communicate()
        assert not serves(port)


def test_the_last_worker_of_a_server_leaves_its_data_dir_sealed(served, port, tmp_path):
    """Its container may end now, with the process of the ports."""
    with worker(f"{served}&data_dir={tmp_path}/data", "gunicorn") as only:
        only.stdout.readline()
        with connect(port) as client:
            client.set("a", 1)
            only.communicate()

            with closing(Life(tmp_path / "data/shop/store")) as life:
                assert life.header.numbers[SEALED]
            assert b"1" == client.get("a")


@pytest.mark.parametrize(
    "change", ["other", "shop&data_dir={0}/new", "shop&peers=127.0.0.1:{1}&secret=a-long-secret"]
)
def test_the_port_of_a_stopped_server_is_in_nobodys_way(folder, port, tmp_path, change):
    name, _, options = change.format(tmp_path, free_port()).partition("&")
    common = f"?directory={folder}&resp_bind=127.0.0.1:{port}&resp_password=none"
    with worker(f"cluster://siblings/shop{common}&data_dir={tmp_path}/old", "gunicorn") as old:
        old.stdout.readline()
        connect(port).set("of", "old")

    with cache.SyncCache.open(f"cluster://siblings/{name}{common}&{options}".rstrip("&")) as shop:
        cache.SyncCache(shop.cache.node.map("resp:0")).set("of", b"new")

        assert b"new" == connect(port).get("of")


@pytest.mark.parametrize("how", ["import", "command", "test"])
def test_an_import_a_command_of_django_and_a_test_open_no_port(served, folder, tmp_path, how):
    script = tmp_path / ("manage.py" if how == "command" else "script.py")
    use = "" if how == "import" else "shop.start(); shop.set('tea', 1)"
    script.write_text(f"import cache; shop = cache.SyncCache.open({served!r}); {use}")
    own = {name: text for name, text in os.environ.items() if not name.startswith("CACHE_TEST")}

    subprocess.run(
        [sys.executable, script, "migrate"], env=own if how == "test" else None, check=True
    )

    assert [] == list(folder.rglob("member.lock"))


SITE = """
import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, INSTALLED_APPS=["cache.integrations.django.CacheGrid"],
    CACHES={{"default": {{"BACKEND": "cache.integrations.django.Cache", "LOCATION": {url!r}}}}},
)
application = get_wsgi_application()
from cache.integrations.django_redis import get_redis_connection
urlpatterns = [path("", lambda _: HttpResponse(get_redis_connection("default").incr("n")))]
"""


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--preload", "--no-sendfile"])
def test_a_django_site_has_the_port_from_its_load_on(served, port, tmp_path, option):
    """Each request ends its worker."""
    (tmp_path / "shop_site.py").write_text(SITE.format(url=served))
    address = f"127.0.0.1:{free_port()}"
    command = [
        sys.executable,
        "-m",
        "gunicorn",
        "shop_site",
        "-b",
        address,
        "--max-requests=1",
        option,
    ]
    with subprocess.Popen(command, cwd=tmp_path) as server:
        try:
            until(lambda: serves(port) and listens(address))
            with connect(port) as client:
                number = client.client_id()
                counts = [
                    (urlopen(f"http://{address}/").read(), client.incr("n")) for _ in range(2)
                ]

                assert ([(b"1", 2), (b"3", 4)], number) == (counts, client.client_id())
        finally:
            server.terminate()


def test_another_program_on_the_port_is_logged_and_the_cache_goes_on(served, port, caplog):
    with socket.create_server(("127.0.0.1", port)) as other, cache.SyncCache.open(served) as shop:
        shop.set("tea", 3)
        until(lambda: "ports.taken: resp_bind=" in caplog.text)
        assert 3 == shop.get("tea")
        until(lambda: ["resp_bind"] == shop.cache.node.inspect("host")["cluster"]["closed_ports"])

        other.close()

        until(lambda: serves(port))
    assert 1 == caplog.text.count("ports.taken")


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


def test_a_full_cache_keeps_a_database_and_a_full_database_refuses_more(served, port):
    with (
        cache.SyncCache.open(f"{served}&limits.memory_bytes_max=16MiB") as shop,
        connect(port) as client,
    ):
        client.rpush("queue", "first", "second")
        client.pipeline().sadd("index", "a").expire("index", 1000).execute()
        for number in range(1500):
            shop.set(number, bytes(20_000))
        assert 2 == client.exists("queue", "index")

        with pytest.raises(redis.OutOfMemoryError, match="memory_bytes_max"):  # noqa: PT012
            for number in range(1500):
                client.set(f"key{number}", bytes(20_000), ex=1000)

        assert number + 2 == client.dbsize() > 300
        assert [b"first", 1] == client.pipeline().lpop("queue").sadd("taken", "first").execute()
        for key in client.keys("key*"):
            client.pexpire(key, 1)

        def has_room():
            with suppress(redis.OutOfMemoryError):
                return client.set("again", 1)

        until(has_room)


def test_a_database_with_a_policy_evicts(served, port):
    maps = {"resp:0": cache.MapPolicy(max_entries=100)}
    with cache.SyncCache.open(served, maps=maps), connect(port) as client:
        for number in range(1000):
            client.set(number, 1)

        assert 50 < client.dbsize() < 150
