"""Jobs and consistent structures of real workers, which reach Raft through their hosts' members."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import apsw
import pytest
from click.testing import CliRunner

import cache
from cache.cli.commands import cli
from cache.cluster import ClusterConfig, Node
from cache.cluster.config.consistent import ConsistentConfig
from cache.cluster.config.raft import RaftConfig
from cache.database.jobs.queries import ReadNames
from cache.durable import App
from tests.integration.durable.shop import Shop
from tests.support.ports import free_port
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(cache.__file__).parent.parent

HOLDER = """
import asyncio, sys, cache

async def main():
    await cache.open(sys.argv[1]).node.consistent.lock("door").acquire()

asyncio.run(main())
"""


@pytest.fixture
def start_worker(tmp_path):
    """Starts a process of the shop for each URL, and returns them when they have joined."""
    started = []

    def start(*urls):
        for url in urls:
            variables = {**os.environ, "SHOP_FOLDER": str(tmp_path), "SHOP_URL": url}
            command = [sys.executable, "-m", "tests.integration.durable.shop"]
            started.append(
                subprocess.Popen(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE)
            )
        assert [b"ready\n"] * len(urls) == [one.stdout.readline() for one in started[-len(urls) :]]
        return started[-len(urls) :]

    yield start
    for process in started:
        process.kill()
        process.communicate()


def python(*arguments):
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (0, "") == (done.returncode, done.stderr)
    return done.stdout


async def until(condition):
    async def is_so():
        return condition()

    await eventually(is_so, within=30, what="the condition")


async def until_workers(app, count, within=30):
    async def is_so():
        return count == len((await app._session.running().call(ReadNames())).workers)

    await eventually(is_so, within=within, what=f"{count} workers")


@pytest.mark.parametrize("kind", ["siblings", "fixed port"])
async def test_orders_survive_kills_of_workers_and_of_a_member(hosts, start_worker, tmp_path, kind):
    three = hosts(3)
    urls = [
        one.url_with(data_dir=one.folder / "data")
        if kind == "siblings"
        else f"cluster://{one.address}/shop?peers={one.peers}&data_dir={one.folder}/data"
        "&secret_env=CACHE_SECRET&partitions=16"
        for one in three
    ]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_RUNTIME_DIR", str(three[0].folder))
        workers = await asyncio.to_thread(start_worker, *urls, urls[0])
        shop = Shop(tmp_path, urls[1])
        await shop.app.start(worker=False)
        try:
            await until_workers(shop.app, 4)
            runs = [await shop.order.submit(["book", "pen"]) for _ in range(20)]

            workers[0].kill()
            await until_workers(shop.app, 3, within=10)  # Its session would last for minutes.
            if kind == "siblings":
                await asyncio.to_thread(three[1].member, three[1].kill_member())
            for run in runs:
                await run.send("approved", True)

            assert [3] * 20 == [len(await run.result()) for run in runs]
            assert 40 == await shop.stock.take(0)
        finally:
            await shop.app.close()
        listed = python("-m", "cache", "runs", "list", "--json", "--app", urls[2])
        if kind == "siblings":
            named = ["--app", "shop", "--directory", str(three[2].folder), "runs", "list"]
            assert "runs on several hosts" in CliRunner().invoke(cli, named).stderr
        groups = python("-m", "cache", "raft", "info", "--json", "--at", three[2].address)

    assert {run.id for run in runs} <= {one["id"] for one in json.loads(listed)["runs"]}
    assert 3 == len(json.loads(groups)["main"]["voters"])


@pytest.mark.parametrize("fault", ["absence", "damage"])
async def test_a_voter_on_disk_gets_the_file_that_it_lacks(tmp_path, caplog, fault):
    """A voter with a damaged file halts, and returns with an empty folder."""
    peers = tuple(f"127.0.0.1:{free_port('127.0.0.1')}" for _ in range(3))
    raft = RaftConfig(snapshot_interval=10, snapshot_trailing=1, election_timeout_max=2)
    consistent, nodes = ConsistentConfig(raft=raft), {}

    async def start(number):
        folder = str(tmp_path / str(number))
        config = ClusterConfig.local(
            bind=peers[number],
            peers=peers,
            name=f"n{number}",
            data_dir=folder,
            consistent=consistent,
        )
        nodes[number] = Node(config)
        await nodes[number].start()

    def applied(number):
        return nodes[number].consistent.info()["main"].applied or 0

    try:
        await asyncio.gather(*map(start, range(3)))
        app = App(nodes[0])

        @app.task
        async def order(text: str) -> None:
            pass

        await app.start(worker=False)
        await order.submit("")
        await until(lambda: list(tmp_path.glob("2/jobs/*/*/*.sqlite")))
        await nodes[2].abort()
        for _ in range(30):
            await order.submit("x" * 20_000)
        await app.close()
        if fault == "damage":
            (file,) = tmp_path.glob("2/jobs/*/*/*.sqlite")
            file.write_bytes(b"damage" * 1000)
            await start(2)
            await until(lambda: "give this member an empty data_dir" in caplog.text)
            await nodes[2].abort()
            shutil.rmtree(tmp_path / "2")

        await start(2)
        await until(lambda: applied(2) > 30)
    finally:
        for node in nodes.values():
            await node.abort()

    (file,) = (tmp_path / "2").glob("jobs/*/*/*")
    with closing(apsw.Connection(str(file))) as connection:
        assert 31 == connection.execute("SELECT count(*) FROM jobs_runs").get


async def test_an_app_shares_the_member_of_its_cache(host):
    async with cache.open(host.url_with(data_dir=host.folder / "data")) as shop:
        app = App(shop)

        @app.task
        async def double(number: int) -> int:
            return 2 * number

        async with app:
            assert 42 == await (await double.submit(21)).result()
            assert 1 == len(shop.node.members())
        assert 1 == await shop.node.consistent.counter("visits").add()
        assert "leader" == shop.node.consistent.info()["main"].role


async def test_a_lock_outlives_the_member_and_ends_with_its_worker(host):
    async with cache.open(host.url) as first, cache.open(host.url) as second:
        token = await first.node.consistent.lock("door").acquire()

        await asyncio.to_thread(host.member, host.kill_member())

        assert await second.node.consistent.lock("door").locked()
        assert not token.lost.is_set()
        await first.close()
        assert not await second.node.consistent.lock("door").locked()


async def test_a_script_that_ends_without_close_frees_its_lock_quietly(host):
    async with cache.open(host.url) as shop:
        await asyncio.to_thread(python, "-c", HOLDER, host.url)

        assert not await shop.node.consistent.lock("door").locked()
