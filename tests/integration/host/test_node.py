"""A host is a `Node` with one member, and never shares its name with a cluster."""

import asyncio
import subprocess
import sys

import pytest

import cache
from cache.cluster import ClusterConfig, Node, Siblings, siblings_config
from cache.durable import App
from tests.support.ports import free_port

SECRET = "a secret of sufficient length"


@pytest.fixture
def config(folder):
    return siblings_config("shop", discovery=Siblings("shop", folder))


def with_peers(url):
    return cache.open(f"{url}&peers=127.0.0.1:{free_port()}", secret=SECRET)


async def test_the_host_is_the_only_member(config):
    async with Node(config) as node, Node(config) as other:
        await node.map("prices").set("tea", 3)
        (member,) = node.members()
        stats = other.stats()

        assert type(node) is Node
        assert (node.id, node.name, node.address) == (member.id, member.name, member.address)
        assert [member] == other.members()
        assert {node.id} == {row.owner for row in node.partition_table().assignments}
        assert (1, 1, True) == (stats.members, stats.entries, stats.settled)
        assert 1 == stats.readings["replication.entries"]
        assert [] == node.merge_reports()
        assert (None, None) == (node.resp_address, node.http_address)


set_up = []


def note_node(node):
    set_up.append(node)


@pytest.mark.parametrize("kind", ["member", "host", "worker"])
async def test_every_node_is_a_node_and_setup_gets_it(kind, config):
    settings = {
        "member": ClusterConfig.local(partition_count=2),
        "host": config,
        "worker": config.with_changes(
            peers=(f"127.0.0.1:{free_port()}",), secret=SECRET, partition_count=2
        ),
    }[kind].with_changes(setup=f"{__name__}:note_node")
    set_up.clear()

    async with Node(settings) as node, cache.open(settings, map="shop") as shop:
        assert [node, shop.node] == set_up
        assert {Node} == {type(one) for one in set_up}
        async with node.topic("news").subscribe():
            assert {"news": 1} == node.topic_counts().topics
    with pytest.raises(cache.ClosedError):
        node.topic("news")


async def test_nobody_asks_to_join(config):
    async with Node(config) as node:
        for call in (node.pending(), node.approve("a"), node.reject("a")):
            with pytest.raises(cache.ConfigError, match="one host"):
                await call


@pytest.mark.parametrize("ending", ["close", "drain", "abort"])
async def test_each_way_to_close_ends_the_waits_and_keeps_the_entries(config, ending):
    async with Node(config) as node:
        await node.map("prices").set("tea", 3)
        events = node.events()
        waiting = asyncio.create_task(node.wait_closed())

        await getattr(node, ending)()

        await waiting
        with pytest.raises(cache.ClosedError):
            await anext(events)
        for call in (node.members, node.stats, lambda: node.map("a"), lambda: node.consistent):
            with pytest.raises(cache.ClosedError):
                call()
    async with Node(config) as node:
        assert 3 == await node.map("prices").get("tea")


def test_its_maps_load_no_member(url):
    script = f"""
import sys, cache, cache.cluster
cache.open({url!r}).node.map("prices").stats()
cache.cluster.Node(cache.open({url!r}).config).topic_counts()
assert not {{"cache.cluster.hosting.member_part", "cache.consistent", "aiohttp"}} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("kind", ["url", "node", "cache", "blocking"])
async def test_an_app_runs_on_the_host(kind, url, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    async with cache.open(url) as shop:
        places = {"url": url, "node": shop.node, "cache": shop, "blocking": cache.SyncCache(shop)}
        app = App(places[kind])

        @app.task
        async def double(number: int) -> int:
            return 2 * number

        async with app:
            assert 42 == await (await double.submit(21)).result()


async def test_a_member_with_peers_refuses_a_store_of_its_own_process(url):
    async with cache.open(url) as shop:
        await shop.set("tea", 3)

        with pytest.raises(cache.ConfigError, match="without peers="):
            await with_peers(url).open()

        count = f"import cache; print(cache.SyncCache.open({url!r}).get('tea'))"
        other = await asyncio.create_subprocess_exec(sys.executable, "-c", count, stdout=-1)
        assert b"3\n" == (await other.communicate())[0]


async def test_a_member_with_peers_refuses_a_store_of_another_process(url):
    script = f"import cache; print(cache.SyncCache.open({url!r}).get('a'), flush=True); input()"
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", script, stdin=-1, stdout=-1)
    try:
        await worker.stdout.readline()
        with pytest.raises(cache.ConfigError, match="without peers="):
            await with_peers(url).open()
    finally:
        await worker.communicate(b"\n")


@pytest.mark.parametrize("is_kept", [False, True])
async def test_a_value_that_a_cluster_has_deleted_does_not_return(url, tmp_path, is_kept):
    url += f"&data_dir={tmp_path}/data" * is_kept
    async with cache.open(url) as shop:
        await shop.set("tea", 3)
    async with with_peers(url) as shop:
        await shop.delete("tea")
        with pytest.raises(cache.ConfigError, match="peers="):
            await cache.open(url).open()

    async with cache.open(url) as shop:
        assert None is await shop.get("tea")
