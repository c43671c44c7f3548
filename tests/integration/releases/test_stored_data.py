"""Everything that release 039c8336 has stored opens whole, through documented names."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import cache
from cache.cluster import BEGINNING, AtLeast, ClusterConfig, ConsistentConfig, Node
from tests.integration.hosts.members import end_members
from tests.integration.releases.application import (
    CENTURY,
    NUMBER_COUNT,
    PICKLE_KEY,
    SECRET,
    USERS,
    VALUES,
    Point,
    Table,
    Work,
    host_urls,
    stores,
)
from tests.integration.releases.fixtures import dumps_below, set_age, unpack
from tests.support.ports import free_port
from tests.support.postgres_server import MISSING, PROGRAMS, postgres_server
from tests.support.redis_servers import RedisServer, RedisServers, cluster_url

pytestmark = pytest.mark.timeout(60)

HOUR = 3600


@pytest.fixture(autouse=True)
def _default_places_are_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tmp").mkdir(mode=0o700)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)


@pytest.fixture
def one_host(tmp_path: Path) -> dict[str, Any]:
    """The facts of three workers that stopped a minute ago."""
    facts = unpack("one_host", tmp_path)
    set_age(tmp_path, 60)
    return facts


def siblings(folder: Path, options: str = "", **keywords: Any) -> Any:
    return cache.open(f"cluster://siblings/shop?directory={folder}/run{options}", **keywords)


# -- entries -------------------------------------------------------------------------------------


async def check_entries(shop: Any) -> None:
    values = await shop.get_many(list(VALUES))
    numbers = {f"n{number}": number for number in range(NUMBER_COUNT)}

    assert VALUES == values
    assert {key: type(VALUES[key]) for key in VALUES} == {key: type(values[key]) for key in values}
    assert numbers == await shop.get_many(list(numbers))
    assert {"overwritten": "new"} == await shop.get_many(["overwritten", "deleted", "expired"])
    assert "in a namespace" == await shop.namespace("eu").get("text")
    assert len(VALUES) + NUMBER_COUNT + 5 == await shop.size()
    assert 42 == await shop.incr("visits")

    assert math.inf == (await shop.get_entry("text")).ttl
    assert CENTURY / 2 < (await shop.get_entry("tagged")).ttl < CENTURY
    assert "red and round" == await shop.get("tagged")
    assert 1 == await shop.invalidate_tags("red")
    assert {"also tagged": 2} == await shop.get_many(["tagged", "also tagged"])
    assert 1 == await shop.invalidate_tags("round")


@pytest.mark.usefixtures("one_host")
async def test_one_host_has_the_entries_of_all_its_workers(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        await check_entries(shop)
        assert 1 == len(shop.node.members())


async def test_one_host_has_the_entries_in_its_data_dir(tmp_path: Path) -> None:
    unpack("one_host_data_dir", tmp_path)

    async with siblings(tmp_path, f"&data_dir={tmp_path}/data&dump_lifetime={CENTURY}") as shop:
        await check_entries(shop)


async def test_entries_older_than_dump_lifetime_are_gone(tmp_path: Path) -> None:
    unpack("one_host", tmp_path)
    set_age(tmp_path, 2 * HOUR)

    async with siblings(tmp_path, f"&dump_lifetime={HOUR}") as shop:
        assert 0 == await shop.size()


@pytest.mark.usefixtures("one_host")
async def test_a_deleted_entry_stays_deleted_at_the_next_start(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        assert await shop.delete("text")

    async with siblings(tmp_path) as shop:
        assert {"float": 1.5} == await shop.get_many(["text", "float"])


@pytest.fixture
def _members_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "tmp"))
    yield
    end_members(tmp_path)


@pytest.mark.usefixtures("_members_end")
@pytest.mark.parametrize("is_fixed", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_member_has_the_entries_in_its_data_dir(is_fixed: bool, tmp_path: Path) -> None:
    unpack("member", tmp_path)
    port = free_port() if is_fixed else 0
    url = f"cluster://127.0.0.1:{port}/shop?name=a&data_dir={tmp_path}/data&dump_lifetime={CENTURY}"

    async with cache.open(url) as shop:
        await check_entries(shop)

    assert [] == dumps_below(tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("_members_end")
async def test_several_hosts_have_their_entries(tmp_path: Path) -> None:
    unpack("several_hosts", tmp_path)
    urls = host_urls(tmp_path, [free_port() for _ in range(3)])
    hosts = [cache.open(url, secret=SECRET) for url in urls]

    try:
        await asyncio.gather(*(host.__aenter__() for host in hosts))
        await check_entries(hosts[1])
        assert [] == dumps_below(tmp_path)
    finally:
        await asyncio.gather(*(host.close() for host in hosts))


@pytest.mark.slow
@pytest.mark.redis
@pytest.mark.parametrize("kind", ["single", "cluster"])
async def test_redis_has_the_entries(
    kind: str, tmp_path: Path, redis_servers: RedisServers
) -> None:
    servers = [redis_servers.single()] if kind == "single" else redis_servers.cluster()
    for command in unpack("redis", tmp_path)[kind]:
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
        typed = shop.node.map("typed", serializer=cache.ValueType(Point))
        pickled = shop.node.map("pickled", serializer=cache.SignedPickle(PICKLE_KEY))
        redis = shop.node.map("resp:0")

        assert USERS == {key: user async for key, user in shop.node.map("users").items()}
        assert Point(1, 2) == await typed.get("point")
        assert 1 + 2j == await pickled.get("complex")
        assert b"hello" == await redis.get("greeting")
        assert CENTURY / 2 < (await redis.get_entry("greeting")).ttl < CENTURY
        assert 6 == await redis.incr("visits")


@pytest.mark.usefixtures("one_host")
async def test_indexes_stay_defined(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        users = shop.node.map("users")

        assert {"age": "age", "city": "home.city"} == await users.indexes()
        assert ["kari"] == [key async for key, _ in users.find(city="Oslo", age=AtLeast(18))]


async def test_a_held_lock_stays_held_and_tokens_rise(
    tmp_path: Path, one_host: dict[str, Any]
) -> None:
    async with siblings(tmp_path) as shop:
        users = shop.node.map("users")

        with pytest.raises(cache.LockTimeoutError):
            await users.lock("held", wait=0).acquire()
        async with users.lock("released", wait=0) as token:
            assert token > one_host["token"]


@pytest.mark.parametrize("read_count", range(7))
async def test_a_reliable_topic_resumes_at_each_kept_position(
    read_count: int, tmp_path: Path, one_host: dict[str, Any]
) -> None:
    """The first three messages are of another run than the next three."""
    position = [BEGINNING, *one_host["positions"]][read_count]

    async with siblings(tmp_path) as shop:
        orders = shop.node.topic("orders", reliable=True)
        await orders.publish({"order": 6})
        async with orders.subscribe(after=position) as messages:
            rest = [await anext(messages) for _ in range(read_count, 7)]

    wanted = [({"order": number}, 0) for number in range(read_count, 7)]
    assert wanted == [(message.value, message.missed) for message in rest]


@pytest.mark.usefixtures("one_host")
async def test_a_full_reliable_topic_has_its_last_messages(tmp_path: Path) -> None:
    async with siblings(tmp_path) as shop:
        recent = shop.node.topic("recent", reliable=True, capacity=2)
        async with recent.subscribe(BEGINNING) as messages:
            assert [4, 5] == [(await anext(messages)).value for _ in range(2)]


async def test_queued_writes_reach_the_database(tmp_path: Path, one_host: dict[str, Any]) -> None:
    table = Table()

    async with siblings(tmp_path, stores=stores(table, Table())) as shop:
        await table.received("queued", "deleted")
        rows = await shop.node.map("behind").get_many(["flushed", "queued", "deleted"])

    assert {"flushed": 1, "queued": {"total": 3}} == rows
    assert {"queued": {"total": 3}, "deleted": None} == table.rows
    assert {key: one_host["behind"][key] for key in table.rows} == table.versions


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
        await table.received("unfinished")
        rows = await shop.node.map("through").get_many(["finished", "unfinished"])

    assert {"finished": 1, "unfinished": {"total": 4}} == rows
    assert {"unfinished": one_host["through"]["unfinished"]} == table.versions


# -- consistent structures -----------------------------------------------------------------------


async def check_structures(node: Node, facts: dict[str, Any]) -> None:
    consistent = node.consistent
    flag = await consistent.map("flags").get_entry("dark")
    page = await consistent.log("audit").read(offset=0, limit=10)

    assert "maintenance" == await consistent.register("mode").get()
    assert "last" == await consistent.register("filler").get()
    assert (VALUES["nested"], facts["version"]) == (flag.value, flag.version)
    assert 42 == await consistent.counter("seats").add(1)
    assert 2 == await consistent.latch("ready", count=3).left()
    assert ["a", "b"] == [record.value for record in page.records]
    assert await consistent.ids("orders").next() > facts["id"]
    async with consistent.lock("printer") as token:
        assert token > facts["token"]


async def test_one_host_has_the_structures_of_its_shared_log(tmp_path: Path) -> None:
    facts = unpack("shared_log", tmp_path)

    async with siblings(tmp_path) as shop:
        await check_structures(shop.node, facts)


async def test_a_voter_has_the_structures_of_its_snapshot_and_log(tmp_path: Path) -> None:
    facts = unpack("raft", tmp_path)
    alone = ConsistentConfig.local(expected_size=1)
    config = ClusterConfig.local(
        name="a", bind="127.0.0.1:0", data_dir=f"{tmp_path}/data", consistent=alone
    )

    async with Node(config) as node:
        await check_structures(node, facts)


# -- durable work --------------------------------------------------------------------------------


async def check_work(url: str) -> None:
    work = Work(url, "the checkout")

    async with work.app as app:
        assert 101 == await work.accounts["ada"].add(1)
        assert "charged by the release" == await app.run("done").result()
        assert "delay" == (await app.run("later").status()).why
        await app.run("order-17").send("approved", "yes")
        assert "charged by the release, yes" == await app.run("order-17").result()
        assert (await work.ticks.get()).missed > 0


async def test_one_host_continues_the_work_in_its_journal(tmp_path: Path) -> None:
    unpack("journal", tmp_path)

    await check_work(f"cluster://siblings/shop?directory={tmp_path}/run")


@pytest.mark.slow
async def test_a_voter_continues_the_work_in_its_log(tmp_path: Path) -> None:
    unpack("raft_jobs", tmp_path)

    await check_work(
        f"cluster://127.0.0.1:0/shop?name=a&consistent.expected_size=1&data_dir={tmp_path}/data"
    )


@pytest.mark.slow
@pytest.mark.skipif(PROGRAMS is None, reason=MISSING)
async def test_a_worker_continues_the_work_in_postgresql(tmp_path: Path) -> None:
    psycopg = pytest.importorskip("psycopg")
    unpack("postgres", tmp_path)

    with postgres_server() as server:
        with psycopg.connect(server.url) as connection:
            connection.execute((tmp_path / "database.sql").read_text("utf-8"))
        await check_work(server.url)
