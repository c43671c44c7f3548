"""The workers of a host share one member, whose process they start and keep running."""

import asyncio
import fcntl
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import cache
from cache import SyncCache
from cache.cluster import MapPolicy, Node, StoreConfig, siblings_config
from cache.daemon.process import TERM_PATIENCE
from cache.errors import ConfigError, JoinRefusedError, NoQuorumError
from cache.runtime.system.machine import network_namespace
from cache.testing import RecordingStore
from tests.integration.host.test_servers import is_running
from tests.integration.host.workers import until
from tests.integration.hosts.conftest import SECRET, is_settled, names
from tests.integration.hosts.members import member_pid
from tests.support.ports import free_port

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]


def opened(url, **options):
    return closing(SyncCache.open(url, **options))


def script(text, *arguments, before=()):
    head = "import os, sys, cache\nshop = cache.SyncCache.open(sys.argv[1])\n"
    command = [*before, sys.executable, "-c", head + text, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=25, check=False)


def test_workers_that_start_together_are_one_member(host, start):
    workers = start(*[host.url] * 3)

    assert [worker.incr("n") for worker in workers] == [1, 2, 3]
    assert workers[0].run(names) == [f"host-{host.address.replace(':', '-')}"]


def test_workers_that_share_a_port_are_one_member(host, start):
    url, place = f"cluster://{host.address}/shop", {"XDG_RUNTIME_DIR": str(host.folder)}
    first, second = start(url, url, environment=place)

    first.set("a", 1)
    first.kill()

    assert (second.get("a"), len(second.run(names))) == (1, 1)


def test_the_member_keeps_nothing_of_the_script_that_started_it(host):
    """The script's output would stay open, and its group's signals would reach the member."""
    ran = script("shop.set('a', 1)", host.url)
    member = host.member()

    assert (ran.returncode, ran.stderr) == (0, "")
    assert os.getsid(member) != os.getsid(0)
    assert SECRET not in Path(f"/proc/{member}/cmdline").read_text()
    assert script("print(shop.get('a'))", host.url).stdout == "1\n"
    assert host.member() == member


def test_the_worker_has_no_child(host):
    ran = script("shop.start(); os.wait()", host.url)

    assert "ChildProcessError" in ran.stderr


def test_the_log_of_the_member_reaches_the_application(host, caplog):
    caplog.set_level("INFO", "cache")

    with opened(host.url) as shop:
        shop.start()

        until(lambda: "node.serving" in caplog.text)


def test_an_idle_worker_starts_another_member_with_the_same_entries(host, start):
    (worker,) = start(host.url)
    worker.set("a", 1)

    host.member(other_than=host.kill_member())

    assert worker.get("a") == 1


def test_the_member_ends_with_its_folder(host):
    script("shop.start()", host.url)
    member = host.member()

    (next(host.folder.rglob("member.lock"))).unlink()

    until(lambda: not is_running(member))


def test_after_sigterm_the_member_ends_with_its_last_worker(host, start):
    (worker,) = start(host.url)
    os.kill(member := host.member(), signal.SIGTERM)

    assert (worker.incr("n"), host.member()) == (1, member)
    worker.kill()
    until(lambda: not is_running(member))
    assert start(host.url)[0].get("n") == 1


def test_the_member_ends_half_a_minute_after_its_last_worker(host, start):
    (worker,) = start(host.url)
    member = host.member()

    worker.kill()
    killed_at = os.times().elapsed
    until(lambda: not is_running(member))

    assert 29 < os.times().elapsed - killed_at < 40


def test_a_worker_without_a_call_keeps_the_member_after_a_reload(host):
    script("shop.set('a', 1)", host.url)
    member = host.member()

    with opened(host.url):
        began_at = time.monotonic()
        os.kill(member, signal.SIGTERM)  # Without a worker, it would end at once.
        until(lambda: not is_running(member))

        assert time.monotonic() - began_at >= TERM_PATIENCE


def test_a_restarted_host_without_a_call_returns_with_its_entries(hosts, start):
    busy, quiet = both = hosts(2)
    workers = start(busy.url, quiet.url)
    until(lambda: workers[0].run(is_settled, 2))
    workers[0].set("a", 1)
    for worker in workers:
        worker.kill()
    for member in [one.member() for one in both]:
        os.kill(member, signal.SIGKILL)
    until(lambda: not any(member_pid(one.folder) for one in both))

    with opened(quiet.url), opened(busy.url) as shop:
        shop.start()

        assert shop.get("a") == 1


def test_a_start_does_not_take_a_dead_member_for_its_successor(host):
    """The successor has the lock and nothing else, for longer than a connection may take."""
    script("shop.set('a', 1)", host.url)
    host.kill_member()

    with next(host.folder.rglob("member.lock")).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        threading.Timer(2.0, lock.close).start()
        with opened(host.url) as shop:
            shop.start()

            assert shop.get("a") == 1


def test_any_thread_loop_and_child_may_use_the_cache(host):
    shop = cache.open(host.url)
    blocking = SyncCache(shop)

    assert [asyncio.run(shop.incr("n")) for _ in range(2)] == [1, 2]
    if (child := os.fork()) == 0:
        os._exit(blocking.incr("n"))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
    assert blocking.incr("n") == 4
    blocking.close()
    assert type(shop) is cache.Cache


def test_a_blocking_worker_runs_no_event_loop(host):
    text = "import threading; shop.set('a', 1); print(*(one.name for one in threading.enumerate()))"

    assert "cache.loop" not in script(text, host.url).stdout.split() != []


async def test_a_node_of_siblings_is_the_member_of_the_host(host):
    config = siblings_config("shop", peers=(host.address,), secret=SECRET, partition_count=8)
    config = config.with_changes(discovery=cache.cluster.Siblings("shop", host.folder))

    async with Node(config) as node:
        await node.map("users").set("ada", 1)
        async with node.consistent.lock("payout"):
            assert await node.map("users").get("ada") == 1

        assert type(node) is Node
        assert [(node.id, host.address)] == [(one.id, one.address) for one in node.members()]
        assert (node.stats().entries, len(node.partition_table().assignments)) == (1, 8)


async def test_a_worker_sees_the_events_of_the_cluster(hosts, start):
    first, second = hosts(2)
    async with cache.open(first.url) as shop:
        events = shop.node.events()
        await asyncio.to_thread(start, second.url)

        async with asyncio.timeout(30):
            async for event in events:
                if isinstance(event, cache.cluster.MemberJoined):
                    break

        assert event.member.address == second.address


def test_the_member_serves_the_redis_port(host):
    with opened(host.url_with(resp_bind="127.0.0.1:0"), resp_password="a password") as shop:
        shop.start()
        name, _, port = shop.cache.node.resp_address.partition(":")

        with socket.create_connection((name, int(port))) as client:
            client.sendall(b"*1\r\n$4\r\nPING\r\n")
            assert client.recv(99).startswith(b"-NOAUTH")


def test_the_member_follows_the_policies_of_a_later_worker(host):
    with opened(host.url_with(**{"limits.memory_bytes_max": "64MiB"})) as first:
        first.start()
        member = host.member()

        with opened(host.url, maps={"shop": MapPolicy(ttl=500)}) as second:
            second.set("a", 1)

            assert 400 < first.ttl("a") <= 500
        assert host.member() == member


def test_the_database_of_a_map_runs_in_the_worker(host):
    database = RecordingStore()

    with opened(host.url, stores={"shop": StoreConfig(store=database, write="behind")}) as shop:
        shop.set("a", 1)

    assert database.rows == {"a": 1}


# -- refusals --------------------------------------------------------------------------------------


def test_a_taken_port_is_the_error_of_the_call(host):
    name, _, port = host.address.partition(":")
    with opened(host.url) as shop:
        with socket.create_server((name, int(port))), pytest.raises(OSError, match=port):
            shop.get("a")

        assert shop.incr("a") == 1


def test_a_wrong_secret_is_the_error_of_the_start(hosts, start):
    first, second = hosts(2)
    start(first.url)

    with pytest.raises(JoinRefusedError, match="secret"):
        start(second.url, environment={"CACHE_SECRET": "another secret"})


def test_a_wrong_host_that_starts_first_is_named_and_leaves_no_trace(hosts, start):
    wrong, right = hosts(2)
    (worker,) = start(wrong.url, environment={"CACHE_SECRET": "another secret"})

    with opened(right.url) as shop:
        with pytest.raises(
            JoinRefusedError, match=f"{wrong.address}: secret .* correct or stop it"
        ):
            shop.start()

        worker.kill()
        member = wrong.kill_member()
        until(lambda: not is_running(member))
        shop.start()
        with pytest.raises(NoQuorumError, match=f"waiting for {wrong.address}"):
            shop.set("a", 1)
        start(wrong.url)
        shop.set("a", 1)

        assert start(wrong.url)[0].get("a") == 1


def test_hosts_need_a_secret_of_their_own(host):
    url = host.url.replace("secret_env=CACHE_SECRET&", "")

    with opened(url) as shop, pytest.raises(ConfigError, match="need the same one"):
        shop.get("a")


def test_a_process_that_cannot_start_is_left_to_the_operator(host, monkeypatch, tmp_path):
    for name in ("executable", "prefix", "base_prefix"):
        monkeypatch.setattr(sys, name, str(tmp_path / "server"))

    with opened(host.url) as shop, pytest.raises(ConfigError, match="run `cache node"):
        shop.get("a")


def test_a_process_that_cannot_import_is_left_to_the_operator(host):
    ran = script("sys.path[:] = []; shop.start()", host.url)

    assert "ModuleNotFoundError" in ran.stderr
    assert "run `cache node" in ran.stderr


@pytest.mark.parametrize("option", ["member_quorum", "min_members"])
def test_a_quorum_above_the_number_of_hosts_is_refused(hosts, option):
    host, *_ = hosts(3)

    cache.open(host.url_with(**{option: 3}))
    with pytest.raises(ConfigError, match=f"{option}=4: counts hosts"):
        cache.open(host.url_with(**{option: 4}))


def test_one_host_and_several_hosts_do_not_run_together(host, start):
    alone = f"cluster://siblings/shop?directory={host.folder}"
    (first,) = start(alone)
    first.set("a", 1)
    with pytest.raises(ConfigError, match="without peers="):
        start(host.url)
    first.kill()

    (second,) = start(host.url)
    assert second.get("a") is None
    second.set("b", 2)
    with pytest.raises(ConfigError, match="with peers="):
        start(alone)
    second.kill()

    assert start(alone)[0].get_many(["a", "b"]) == {}
    assert member_pid(host.folder) is None


@pytest.mark.parametrize("had_peers", [False, True])
def test_a_change_between_one_host_and_several_loses_no_queued_write(host, had_peers):
    alone = f"cluster://siblings/shop?directory={host.folder}"
    before, after = (host.url, alone) if had_peers else (alone, host.url)
    (database := RecordingStore()).is_down = True
    stores = {"shop": StoreConfig(store=database, write="behind")}
    with opened(before, stores=stores, leave_timeout=0.2) as shop:
        shop.set("a", 1)

    with (
        opened(after) as shop,
        pytest.raises(ConfigError, match="writes that their database lacks"),
    ):
        shop.get("a")


def test_a_member_does_not_start_beside_workers_of_an_older_release(host):
    (folder := host.folder / f"shop.v4{network_namespace()}").mkdir(0o700)

    with (folder / "1.member").open("w") as entry, opened(host.url) as shop:
        fcntl.flock(entry, fcntl.LOCK_EX)
        with pytest.raises(ConfigError, match=r"cachegrid 0\.1"):
            shop.get("a")


# -- changes of settings ---------------------------------------------------------------------------


def test_another_secret_is_refused_until_the_old_workers_have_ended(host, start):
    new = {"CACHE_SECRET": "the next secret"}
    (old,) = start(host.url)
    old.set("a", 1)
    member = host.member()

    with pytest.raises(ConfigError, match=r"^secret: .* stop the processes"):
        start(host.url, environment=new)
    assert (old.get("a"), host.member()) == (1, member)

    threading.Timer(1.0, os.kill, [old.pid, signal.SIGKILL]).start()
    assert start(host.url, environment=new)[0].get("a") == 1
    assert host.member() != member


def test_a_reload_changes_the_peers(host, start):
    (old,) = start(host.url)
    old.set("a", 1)
    member = host.member()

    (new,) = start(host.url_with(peers=f"{host.peers},127.0.0.2:{free_port('127.0.0.2')}"))
    assert host.member() == member
    old.kill()

    host.member(other_than=member)
    assert new.get("a") == 1


def test_a_script_without_data_leaves_the_member_alone(host):
    script("shop.set('a', 1)", host.url)
    member = host.member()

    assert script("print(shop.get('a'))", host.url_with(data="false")).stdout == "1\n"
    assert host.member() == member


# -- operators -------------------------------------------------------------------------------------

COMMAND = [sys.executable, "-m", "cache"]


@contextmanager
def cache_node(url):
    with subprocess.Popen([*COMMAND, "node", "--url", url], stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout.readline().startswith(b"ready")
            yield node
        finally:
            node.kill()


def test_cache_node_takes_the_place_of_the_member(host, start):
    (worker,) = start(host.url)
    worker.set("a", 1)

    with cache_node(host.url) as node:
        assert (worker.get("a"), host.member()) == (1, node.pid)
        worker.kill()
        assert start(host.url_with(zone="north"))[0].get("a") == 1
        assert host.member() == node.pid

        node.terminate()
        assert node.wait() == 0


def test_the_workers_of_a_drained_member_use_the_other_hosts(hosts, start):
    first, second = hosts(2)
    worker, _ = start(first.url, second.url)
    until(lambda: worker.run(is_settled, 2))
    worker.set_many(dict.fromkeys(range(50), 1))
    member = first.member()

    drain = [*COMMAND, "drain", "--at", first.address]
    subprocess.run(drain, check=True, timeout=50)
    until(lambda: not is_running(member))

    assert len(worker.get_many(range(50))) == 50
    assert member_pid(first.folder) is None
    start(first.url)
    assert first.member() != member
