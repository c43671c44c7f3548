"""Everything that a release has stored opens whole, through documented names."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import cache
from cache.cluster import ClusterConfig, ConsistentConfig, Node
from tests.integration.releases.application import (
    CENTURY,
    REDIS_PORT,
    SECRET,
    Table,
    host_urls,
    stores,
)
from tests.integration.releases.checks import (
    check_collections,
    check_entries,
    check_full_topic,
    check_indexes,
    check_other_maps,
    check_queue,
    check_redis_database,
    check_store,
    check_structures,
    check_tokens,
    check_topic,
    check_unfinished_write,
    check_work,
)
from tests.integration.releases.fixtures import dumps_below, set_age, unpack
from tests.support.ports import free_port
from tests.support.postgres_server import MISSING, PROGRAMS, postgres_server
from tests.support.redis_servers import RedisServer, RedisServers, cluster_url

pytestmark = pytest.mark.timeout(60)

HOUR = 3600


@pytest.fixture(params=["039c8336", "c91d1159"])
def release(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def one_host(release: str, tmp_path: Path) -> dict[str, Any]:
    """The facts of workers that stopped a minute ago."""
    facts = unpack(f"{release}/one_host", tmp_path)
    set_age(tmp_path, 60)
    return facts


def siblings(folder: Path, options: str = "", **keywords: Any) -> Any:
    return cache.open(f"cluster://siblings/shop?directory={folder}/run{options}", **keywords)


# -- entries -------------------------------------------------------------------------------------


@pytest.mark.usefixtures("one_host")
async def test_one_host_has_the_entries_of_all_its_workers(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        await check_entries(shop)
        assert 1 == len(shop.node.members())


async def test_one_host_has_the_entries_in_its_data_dir(release: str, tmp_path: Path) -> None:
    unpack(f"{release}/one_host_data_dir", tmp_path)

    async with siblings(tmp_path, f"&data_dir={tmp_path}/data&dump_lifetime={CENTURY}") as shop:
        await check_entries(shop)


async def test_dumps_older_than_dump_lifetime_are_gone(tmp_path: Path) -> None:
    unpack("039c8336/one_host", tmp_path)
    set_age(tmp_path, 2 * HOUR)

    async with siblings(tmp_path, f"&dump_lifetime={HOUR}") as shop:
        assert 0 == await shop.size()


@pytest.mark.usefixtures("one_host")
async def test_a_deleted_entry_stays_deleted_at_the_next_start(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        assert await shop.delete("text")

    async with siblings(tmp_path) as shop:
        assert {"float": 1.5} == await shop.get_many(["text", "float"])


@pytest.mark.usefixtures("_members_end")
@pytest.mark.parametrize(
    ("name", "is_fixed"),
    [
        ("039c8336/member", False),
        ("c91d1159/member", False),
        pytest.param("039c8336/member", True, marks=pytest.mark.slow),
        pytest.param("c91d1159/fixed_port", True, marks=pytest.mark.slow),
    ],
)
async def test_a_member_has_the_entries_in_its_data_dir(
    name: str, is_fixed: bool, tmp_path: Path
) -> None:
    unpack(name, tmp_path)
    port = free_port() if is_fixed else 0
    url = f"cluster://127.0.0.1:{port}/shop?name=a&data_dir={tmp_path}/data&dump_lifetime={CENTURY}"

    async with cache.open(url) as shop:
        await check_entries(shop)

    assert [] == dumps_below(tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("_members_end")
async def test_several_hosts_have_the_entries_of_their_dumps(tmp_path: Path) -> None:
    unpack("039c8336/several_hosts", tmp_path)
    urls = host_urls(tmp_path, [free_port() for _ in range(3)])
    hosts = [cache.open(url, secret=SECRET) for url in urls]

    with pytest.raises(cache.ConfigError, match="cache import-dumps"):
        await cache.open(urls[0], secret=SECRET).open()
    (moved := tmp_path / "moved").mkdir()
    for path in dumps_below(tmp_path):
        path.rename(moved / path.name)
    try:
        await asyncio.gather(*(host.__aenter__() for host in hosts))
        command = [sys.executable, "-m", "cache", "import-dumps", moved, "--hosts=all"]
        command += ["--at", hosts[0].node.address, "--lifetime", str(CENTURY)]
        variables = os.environ | {"CACHE_SECRET": SECRET}
        await asyncio.to_thread(subprocess.run, command, env=variables, check=True)
        await check_entries(hosts[1])
    finally:
        await asyncio.gather(*(host.close() for host in hosts))


@pytest.mark.slow
@pytest.mark.redis
@pytest.mark.parametrize("kind", ["single", "cluster"])
async def test_redis_has_the_entries(
    release: str, kind: str, tmp_path: Path, redis_servers: RedisServers
) -> None:
    servers = [redis_servers.single()] if kind == "single" else redis_servers.cluster()
    for command in unpack(f"{release}/redis", tmp_path)[kind]:
        words = [word.encode("latin-1") for word in command]
        owner_of(words[1], servers).execute(*words)
    url = servers[0].url if kind == "single" else cluster_url(servers)

    async with cache.open(url, prefix="shop") as shop:
        await check_entries(shop)


def owner_of(key: bytes, servers: list[RedisServer]) -> RedisServer:
    if len(servers) == 1:
        return servers[0]
    slot, ranges = (
        servers[0].execute("CLUSTER", "KEYSLOT", key),
        servers[0].execute("CLUSTER", "SLOTS"),
    )
    port = next(master[1] for first, last, master, *_ in ranges if first <= slot <= last)
    return next(server for server in servers if server.port == port)


# -- the other features of one host --------------------------------------------------------------


@pytest.mark.usefixtures("one_host")
async def test_other_maps_have_their_entries(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        await check_other_maps(shop.node)


@pytest.mark.usefixtures("one_host")
async def test_indexes_stay_defined(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        await check_indexes(shop.node)


async def test_fencing_tokens_rise(tmp_path: Path, one_host: dict[str, Any]) -> None:
    async with siblings(tmp_path) as shop:
        await check_tokens(shop.node, one_host)


@pytest.mark.parametrize("release", ["039c8336"])
@pytest.mark.usefixtures("one_host")
async def test_a_lock_of_a_dump_stays_held(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        with pytest.raises(cache.LockTimeoutError):
            await shop.node.map("users").lock("held", wait=0).acquire()


@pytest.mark.parametrize("release", ["c91d1159"])
async def test_the_lock_of_a_killed_worker_is_free(
    tmp_path: Path, one_host: dict[str, Any]
) -> None:
    async with siblings(tmp_path) as shop, shop.node.map("users").lock("held", wait=0) as token:
        assert token > one_host["token"]


@pytest.mark.parametrize("release", ["c91d1159"])
@pytest.mark.usefixtures("one_host")
async def test_collections_have_their_items(tmp_path: Path) -> None:
    async with siblings(tmp_path, **REDIS_PORT) as shop:
        await check_collections(shop.node)
        await check_redis_database(shop.node)


async def test_a_data_dir_has_everything_after_a_reboot(tmp_path: Path) -> None:
    facts, behind = unpack("c91d1159/one_host_data_dir", tmp_path), Table()
    kept = f"&data_dir={tmp_path}/data&dump_lifetime={CENTURY}"

    async with siblings(tmp_path, kept, stores=stores(behind, Table()), **REDIS_PORT) as shop:
        await check_store(shop, facts, behind)
        await check_structures(shop.node, facts["structures"])
        await check_work(shop)


@pytest.mark.parametrize("read_count", range(7))
async def test_a_reliable_topic_resumes_at_each_kept_position(
    read_count: int, tmp_path: Path, one_host: dict[str, Any]
) -> None:
    """039c8336 has published the first three messages in another run than the next three."""
    async with siblings(tmp_path) as shop:
        await check_topic(shop.node, one_host, read_count)


@pytest.mark.usefixtures("one_host")
async def test_a_full_reliable_topic_has_its_last_messages(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        await check_full_topic(shop.node)


async def test_queued_writes_reach_the_database(tmp_path: Path, one_host: dict[str, Any]) -> None:
    table = Table()

    async with siblings(tmp_path, stores=stores(table, Table())) as shop:
        await check_queue(shop.node, one_host, table)


@pytest.mark.usefixtures("one_host")
async def test_a_script_cannot_write_past_an_imported_queue(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        with pytest.raises(cache.ConfigError, match="writes to a database"):
            await shop.node.map("behind").set("queued", 77)


async def test_an_unfinished_write_reaches_the_database(
    tmp_path: Path, one_host: dict[str, Any]
) -> None:
    table = Table()

    async with siblings(tmp_path, stores=stores(Table(), table)) as shop:
        await check_unfinished_write(shop.node, one_host, table)


# -- consistent structures -----------------------------------------------------------------------


async def test_one_host_has_the_structures_of_its_shared_log(release: str, tmp_path: Path) -> None:
    facts = unpack(f"{release}/shared_log", tmp_path)

    async with siblings(tmp_path) as shop:
        await check_structures(shop.node, facts)


async def test_a_voter_has_the_structures_of_its_snapshot_and_log(
    release: str, tmp_path: Path
) -> None:
    facts = unpack(f"{release}/raft", tmp_path)
    alone = ConsistentConfig.local(expected_size=1)
    config = ClusterConfig.local(
        name="a", bind="127.0.0.1:0", data_dir=f"{tmp_path}/data", consistent=alone
    )

    async with Node(config) as node:
        await check_structures(node, facts)


# -- durable work --------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["039c8336/journal", "c91d1159/jobs"])
async def test_one_host_continues_the_work_in_its_files(name: str, tmp_path: Path) -> None:
    unpack(name, tmp_path)

    await check_work(f"cluster://siblings/shop?directory={tmp_path}/run")


@pytest.mark.slow
async def test_a_voter_continues_the_work_in_its_log(release: str, tmp_path: Path) -> None:
    unpack(f"{release}/raft_jobs", tmp_path)

    await check_work(
        f"cluster://127.0.0.1:0/shop?name=a&consistent.expected_size=1&data_dir={tmp_path}/data"
    )


@pytest.mark.slow
@pytest.mark.skipif(PROGRAMS is None, reason=MISSING)
async def test_a_worker_continues_the_work_in_postgresql(release: str, tmp_path: Path) -> None:
    psycopg = pytest.importorskip("psycopg")
    unpack(f"{release}/postgres", tmp_path)

    with postgres_server() as server:
        with psycopg.connect(server.url) as connection:
            connection.execute((tmp_path / "database.sql").read_text("utf-8"))
        await check_work(server.url)
