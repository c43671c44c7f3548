"""`cache import-dumps` brings the dumps of several hosts into a new cluster."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import cache
from cache.cluster import AtLeast, ClusterConfig, Node
from tests.integration.releases.application import Table, stores
from tests.integration.releases.checks import check_entries
from tests.integration.releases.fixtures import dumps_below, set_age, unpack
from tests.support.ports import free_port
from tests.unit.upgrades.test_dumps import block, dump

pytestmark = [pytest.mark.timeout(60), pytest.mark.slow]


class Cluster:
    """Three members, and the folders with the dumps of three hosts."""

    def __init__(self, folder: Path) -> None:
        self.folders = [folder / "hosts" / str(number) for number in range(3)]
        for one in self.folders:
            one.mkdir(parents=True)
        self.addresses = tuple(f"127.0.0.1:{free_port()}" for _ in self.folders)
        self.nodes: list[Node] = []

    async def start(self, **options: Any) -> Node:
        settings = {"peers": self.addresses, "partition_count": 31} | options
        self.nodes = [Node(ClusterConfig.local(bind=one, **settings)) for one in self.addresses]
        await asyncio.gather(*(node.start() for node in self.nodes))
        return self.nodes[0]

    async def import_dumps(self, *options: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "cache", "import-dumps", *self.folders, *options]
        done = await asyncio.to_thread(
            subprocess.run, [*command, "--at", self.addresses[0]], capture_output=True, text=True
        )
        return done.returncode, done.stdout + done.stderr

    def spread(self, name: str, pattern: str) -> dict[str, Any]:
        """Give each host one dump of a fixture that stopped a minute ago."""
        source = self.folders[0].parent.parent
        facts = unpack(f"039c8336/{name}", source)
        set_age(source, 60)
        for path, folder in zip(sorted(source.glob(pattern)), self.folders, strict=True):
            shutil.move(path, folder)
        return facts


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path)
    yield made
    await asyncio.gather(*(node.abort() for node in made.nodes))


async def test_every_feature_comes_along_also_if_the_import_is_repeated(cluster: Cluster) -> None:
    facts, behind, through = cluster.spread("one_host", "run/*/*.dump"), Table(), Table()
    await cluster.start()  # As `cache node` does, which has no stores.

    for options in ((), ("--again",)):
        code, said = await cluster.import_dumps("--hosts=all", *options)
        assert 0 == code, said

    worker = Node(
        ClusterConfig.local(
            peers=cluster.addresses, partition_count=31, stores=stores(behind, through)
        )
    )
    async with worker as node:
        await check_entries(node.map("shop"))
        users = node.map("users")
        assert ["kari"] == [key async for key, _ in users.find(city="Oslo", age=AtLeast(18))]
        with pytest.raises(cache.LockTimeoutError):
            await users.lock("held", wait=0).acquire()
        async with users.lock("released", wait=0) as token:
            assert token > facts["token"]
        assert b"hello" == await node.map("resp:0").get("greeting")
        orders = node.topic("orders", reliable=True)
        await orders.publish({"order": 6})
        async with orders.subscribe(after=facts["positions"][1]) as messages:
            assert [2, 3, 4, 5, 6] == [(await anext(messages)).value["order"] for _ in range(5)]
        await behind.received("queued", "deleted")
        await through.received("unfinished")
    assert {"queued": {"total": 3}, "deleted": None} == behind.rows
    assert {key: facts["behind"][key] for key in behind.rows} == behind.versions


async def test_the_highest_version_of_any_host_wins(cluster: Cluster) -> None:
    dump(cluster.folders[0] / "a.1.dump", block("x", "old", 1), block("y", "new", 2))
    dump(cluster.folders[1] / "b.1.dump", block("x", "new", 2), block("z", "old", 1))
    dump(cluster.folders[2] / "c.1.dump", block("y", "old", 1), block("z", None, 2))
    dump(cluster.folders[2] / "d.1.dump", block("x", "theirs", 3), cluster="other")
    node = await cluster.start()

    assert (0, "imported 2 items from 3 dumps\n") == await cluster.import_dumps()

    assert {"x": "new", "y": "new"} == await node.map("shop").get_many(["x", "y", "z"])


async def test_without_a_host_only_entries_that_it_cannot_have_replaced_are_loaded(
    cluster: Cluster,
) -> None:
    of_other = block("y", "old", 1)
    of_other[1] = 1
    dump(cluster.folders[0] / "a.1.dump", block("x", "own", 1), of_other, owned=[0], others=["b.1"])
    node = await cluster.start()

    code, said = await cluster.import_dumps()
    assert (2, True) == (code, "the dumps of b.1 are missing" in said)
    assert 0 == (await cluster.import_dumps("--hosts=some"))[0]

    assert {"x": "own"} == await node.map("shop").get_many(["x", "y"])


async def test_a_cluster_with_entries_takes_no_dumps(cluster: Cluster) -> None:
    dump(cluster.folders[1] / "b.1.dump", block("x", "old", 1))
    shop = (await cluster.start()).map("shop")
    await shop.set("y", 1)

    code, said = await cluster.import_dumps()

    assert (True, True) == (code != 0, "the cluster has entries" in said)
    assert await shop.get("x") is None


async def test_a_member_that_finds_dumps_names_the_command_and_keeps_them(cluster: Cluster) -> None:
    path = dump(cluster.folders[0] / "a.1.dump", block("x", "old", 1))

    with pytest.raises(cache.ConfigError, match="cache import-dumps"):
        await Node(ClusterConfig.local(dump_dir=str(path.parent), peers=cluster.addresses)).start()

    assert [path] == dumps_below(path.parent)


async def test_a_dump_that_was_cut_short_is_refused_before_any_write(cluster):
    path = dump(cluster.folders[0] / "a.1.dump", block("x", "old", 1))
    path.write_bytes(path.read_bytes()[:-3])
    shop = (await cluster.start()).map("shop")

    code, said = await cluster.import_dumps("--hosts=all")
    assert (code, f"{path}: cut short" in said, await shop.size()) == (4, True, 0)

    code, said = await cluster.import_dumps("--hosts=some")
    assert (code, "dumps.torn" in said) == (0, True)
