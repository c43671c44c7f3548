"""Writes the fixtures in `039c8336/`. They are frozen: run this only to add one.

    RELEASE/bin/python tests/integration/releases/write.py NAME…

RELEASE is an environment with pytest and that commit, with its extras `redis` and `postgresql`.
The release sees a clock in January 2024 and a made-up boot id. So each fixture is years old and from another
machine wherever it is opened. `facts.json` in an archive has what the release chose, such as tokens.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[3]
REAL_TIME: Final = time.time
SHIFT: Final = REAL_TIME() - 1_705_000_000

time.time = lambda: REAL_TIME() - SHIFT  # Before the release binds it.
sys.path.append(str(ROOT))  # Last, so that `cache` is the release.

# ruff: noqa: ASYNC240, E402

import cache
from cache.cluster import (
    BEGINNING,
    ClusterConfig,
    ConsistentConfig,
    MapPolicy,
    Node,
    siblings_config,
)
from cache.cluster.config import RaftConfig
from cache.cluster.discovery import siblings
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
from tests.integration.releases.fixtures import ARCHIVES, FACTS, NAMESPACE
from tests.support.ports import free_port
from tests.support.postgres_server import PROGRAMS, postgres_server
from tests.support.redis_servers import RedisServer, RedisServers, cluster_url

Facts = dict[str, Any]
MEGABYTE: Final = "x" * 1_000_000


async def entries(shop: Any) -> None:
    await shop.set_many({**VALUES, **{f"n{number}": number for number in range(NUMBER_COUNT)}})
    await shop.set("tagged", "red and round", tags=["red", "round"], ttl=CENTURY)
    await shop.set("also tagged", 2, tags=["round"])
    await shop.set("expired", 1, ttl=30)
    await shop.set("overwritten", "new")
    await shop.set("deleted", 1)
    await shop.delete("deleted")
    await shop.incr("visits", 41)
    await shop.namespace("eu").set("text", "in a namespace")


async def features(node: Node) -> Facts:
    users = node.map("users")
    await users.set_many(USERS)
    await users.add_index("age")
    await users.add_index("home.city", name="city")
    await node.map("typed", serializer=cache.ValueType(Point)).set("point", Point(1, 2))
    await node.map("pickled", serializer=cache.SignedPickle(PICKLE_KEY)).set("complex", 1 + 2j)
    assert node.resp_address is not None
    reader, writer = await asyncio.open_connection(*node.resp_address.rsplit(":", 1))
    writer.write(b"SET greeting hello EX %d\r\nINCRBY visits 5\r\n" % CENTURY)
    assert [b"+OK\r\n", b":5\r\n"] == [await reader.readuntil(), await reader.readuntil()]
    writer.close()
    released = users.lock("released")
    await released.acquire()
    await released.release()
    return {"token": int(await users.lock("held", lease=86_400).acquire())}


async def publish(node: Node, numbers: range) -> list[str]:
    """Publish to two topics, and return the position of each message in the one that retains all."""
    orders, recent = (
        node.topic("orders", reliable=True),
        node.topic("recent", reliable=True, capacity=2),
    )
    for number in numbers:
        await orders.publish({"order": number})
        await recent.publish(number)
    async with orders.subscribe(BEGINNING) as messages:
        return [(await anext(messages)).position for _ in range(numbers.stop)]


async def one_host(folder: Path) -> Facts:
    """Three workers in the default folder. `earlier` has the dump of the run before theirs."""
    behind, through = Table(), Table()
    settings = {"stores": stores(behind, through), "maps": {"small": MapPolicy(max_entries=10)}}
    async with Node(siblings_config("shop", **settings)) as node:
        await node.map("shop").set_many({"overwritten": "old", "deleted": "old", "expired": "old"})
        await node.map("small").set("evicted", "old")
        await publish(node, range(3))
    (folder / "earlier").mkdir()
    for path in folder.glob("tmp/*/shop.v4*/*.dump"):
        shutil.copy(path, folder / "earlier")

    config = siblings_config("shop", **settings, leave_timeout=4, operation_timeout=2)
    nodes = [Node(config.with_changes(resp_bind="127.0.0.1:0")), Node(config), Node(config)]
    for node in nodes:
        await node.start()
    node = nodes[0]
    await entries(node.map("shop"))
    facts = await features(node) | {"positions": await publish(node, range(3, 6))}
    await node.map("small").set("evicted", "new")
    for number in range(3000):
        await node.map("small").set(number, number)
    assert not await node.map("small").exists("evicted")

    await node.map("behind").set_many({"flushed": 1, "deleted": 1})
    await behind.received("flushed", "deleted")
    await node.map("through").set("finished", 1)
    behind.error, through.error = OSError("down"), TimeoutError()
    await node.map("behind").set("queued", {"total": 3}, tags=["red"])
    await node.map("behind").delete("deleted")
    with suppress(cache.IndeterminateError):
        await node.map("through").set("unfinished", {"total": 4}, ttl=CENTURY, tags=["red"])
    await asyncio.gather(*(node.close() for node in nodes))
    assert len(list(folder.glob("tmp/*/shop.v4*/*.dump"))) == len(nodes)
    return facts | {"behind": behind.versions, "through": through.versions}


async def one_host_data_dir(folder: Path) -> None:
    async with cache.open(f"cluster://siblings/shop?data_dir={folder}/data") as shop:
        await entries(shop)


async def member(folder: Path) -> None:
    async with cache.open(f"cluster://127.0.0.1:0/shop?name=a&data_dir={folder}/data") as shop:
        await entries(shop)


async def several_hosts(folder: Path) -> None:
    urls = host_urls(folder, [free_port() for _ in range(3)])
    hosts: list[Any] = [cache.open(url, secret=SECRET) for url in urls]
    await asyncio.gather(*(host.open() for host in hosts))
    await entries(hosts[0])
    await asyncio.gather(*(host.close() for host in hosts))
    for number in range(len(hosts)):
        assert any(folder.glob(f"host{number}/shop/*.dump"))
        shutil.rmtree(folder / f"run{number}")
    for path in folder.glob("host*/shop/consistent"):
        shutil.rmtree(
            path
        )  # It is empty of groups, and named for a port that a test cannot rely on.


async def structures(config: ClusterConfig) -> Facts:
    """Write most structures before a snapshot or a new log file, and one after it."""
    async with Node(config) as node:
        consistent = node.consistent
        await consistent.register("mode").set("maintenance")
        version = await consistent.map("flags").set("dark", VALUES["nested"])
        await consistent.latch("ready", count=3).count_down()
        await consistent.log("audit").append_many(["a", "b"])
        last_id = await consistent.ids("orders").next()
        async with consistent.lock("printer") as token:
            facts = {"version": version, "id": last_id, "token": int(token)}
        for _ in range(41):
            await consistent.register("filler").set(MEGABYTE[:110_000])
            await consistent.counter("seats").add(1)
        await consistent.register("filler").set("last")
    return facts


async def shared_log(folder: Path) -> Facts:
    facts = await structures(siblings_config("shop", dump_lifetime=None))
    assert any(folder.glob("tmp/*/shop.consistent/*2"))
    return facts


async def raft(folder: Path) -> Facts:
    snapshots = replace(RaftConfig.local(), snapshot_interval=20, snapshot_trailing=2)
    alone = ConsistentConfig.local(expected_size=1, raft=snapshots)
    place: dict[str, Any] = {"name": "a", "bind": "127.0.0.1:0", "data_dir": f"{folder}/data"}
    return await structures(ClusterConfig.local(**place, consistent=alone, dump_lifetime=None))


async def work(url: str, *, journal: Path | None = None) -> None:
    """With the folder of a `journal`, fill its first log, so that some records are in a base."""
    jobs = Work(url, "the release")
    async with jobs.app:
        await (await jobs.charge.options(key="done").submit()).result()
        await jobs.charge.options(key="later", delay=CENTURY).submit()
        if journal is not None:
            for number in range(9):
                await jobs.accounts["ada"].add(0, f"{number}{MEGABYTE}")
            while not any(journal.rglob("*.base")):
                await jobs.app.run("later").status()
        await jobs.accounts["ada"].add(100)
        run = await jobs.order.options(key="order-17").submit()
        while "signal" not in str((await run.status()).why):
            pass


async def journal(folder: Path) -> None:
    await work("cluster://siblings/shop", journal=folder / "state")


async def journal_states(folder: Path) -> Facts:
    """A copy of the folder of a running worker is what its kill would leave."""
    # Stored tracebacks must not have a path of this machine.
    source, states = (
        (ROOT / "tests/integration/releases/states.py").read_text("utf-8"),
        dict[str, Any](__name__="states"),
    )
    exec(compile(source, "states.py", "exec"), states)
    reaches, until = states["reaches"], states["until"]
    first, second = (
        states["States"]("cluster://siblings/shop", one) for one in ("first", "second")
    )
    async with first.app as app:
        words = ("sleep", "signal", "signal", "failed", "run", "run", "run", "run")
        for task, word in zip(first.first, words, strict=True):
            await reaches(await task.options(key=task.name).submit(), word)
        for note in ("one", "two"):
            await app.run("signalled").send("note", note)
        await first.accounts.options(key="deposit")["ada"].add(100)
        await first.accounts["ada"].add(1)

    async with second.app as app:
        await app.run("changed").send("go", "sent early")
        await reaches(app.run("changed"), "changed")
        for task in second.second:
            await task.options(key=task.name).submit()
        await reaches(app.run("cancelled"), "signal")
        await app.run("cancelled").cancel()
        for number in range(5):
            await second.queued.options(key=f"q{number}").submit(f"q{number}")
        await until(lambda: {"at the kill", "refund", "q0", "early child"} <= set(second.calls))
        while not (await app.report()).runs(state="done", task="early"):
            pass
        shutil.copytree(
            folder / "state", folder / "killed", ignore=shutil.ignore_patterns("*.sock")
        )
    shutil.rmtree(folder / "state")
    (folder / "killed").rename(folder / "state")
    return {"token": await second.tokens.get()}


async def raft_jobs(folder: Path) -> None:
    await work(
        f"cluster://127.0.0.1:0/shop?name=a&consistent.expected_size=1&data_dir={folder}/data"
        "&dump_lifetime=none"
    )


async def postgres(folder: Path) -> None:
    with postgres_server() as server:
        await work(server.url)
        (folder / "database.sql").write_text(sql_of(server.url), "utf-8")


def sql_of(url: str) -> str:
    assert PROGRAMS is not None
    command = [str(Path(PROGRAMS).with_name("pg_dump")), "--no-owner", "--rows-per-insert=500", url]
    text = subprocess.check_output(command, text=True)
    return re.sub(r"(?m)^(--.*|\\.*|)\n", "", text)  # Comments, and commands of psql.


async def redis(folder: Path) -> Facts:
    servers = RedisServers()
    try:
        single, cluster = servers.single(), servers.cluster()
        for url in (single.url, cluster_url(cluster)):
            async with cache.open(url, prefix="shop") as shop:
                await entries(shop)
                await shop.delete("expired")  # The commands have relative times to live.
        return {
            "single": commands_of(single),
            "cluster": [c for s in cluster for c in commands_of(s)],
        }
    finally:
        servers.close()


def commands_of(server: RedisServer) -> list[list[str]]:
    """Return commands that rebuild the keys, in Latin-1. An older server would reject a DUMP payload."""
    commands: list[list[bytes]] = []
    for key in sorted(server.held()):
        if server.execute("TYPE", key) == b"zset":
            scored = server.execute("ZRANGE", key, 0, -1, "WITHSCORES")
            commands.append([b"ZADD", key, *reversed(scored)])
        else:
            commands.append([b"SET", key, server.execute("GET", key)])
        if (left := server.execute("PTTL", key)) > 0:
            commands.append([b"PEXPIRE", key, b"%d" % left])
    return [[word.decode("latin-1") for word in command] for command in commands]


def pack(folder: Path, archive: Path) -> None:
    """Archive the regular files, because links name absolute paths. `run` is the default folder."""
    with tarfile.open(archive, "w:xz") as tar:
        for path in sorted(folder.rglob("*")):
            if path.is_file() and not path.is_symlink():
                content = path.read_bytes()
                assert not any(os.fsencode(one) in content for one in (folder, ROOT, sys.prefix)), (
                    path
                )
                name = re.sub(r"^tmp/cachegrid-\d+", "run", str(path.relative_to(folder)))
                info = tarfile.TarInfo(re.sub(r"\.v4\.\d+", f".v4{NAMESPACE}", name))
                info.size, info.mode = len(content), 0o600
                with path.open("rb") as file:
                    tar.addfile(info, file)


WRITERS: Final[list[Callable[[Path], Awaitable[Facts | None]]]] = [
    *(one_host, one_host_data_dir, member, several_hosts),
    *(shared_log, raft, journal, journal_states, raft_jobs, postgres, redis),
]


async def write(name: str, folder: Path) -> None:
    for variable, inner in (("TMPDIR", "tmp"), ("XDG_STATE_HOME", "state")):
        (folder / inner).mkdir(mode=0o700)
        os.environ[variable] = str(folder / inner)
    facts = await {writer.__name__: writer for writer in WRITERS}[name](folder)
    (folder / FACTS).write_text(json.dumps(facts or {}), "utf-8")
    pack(folder, ARCHIVES / f"{name}.tar.xz")


def main() -> None:
    assert ROOT / "cache" not in Path(cache.__file__).parents, "use the Python of the release"
    os.environ.pop("XDG_RUNTIME_DIR", None)
    with tempfile.NamedTemporaryFile("w") as boot:
        boot.write("00000000-0000-4000-8000-000039c83360")
        boot.flush()
        vars(siblings)["BOOT_ID"] = Path(boot.name)
        for name in sys.argv[1:]:
            with tempfile.TemporaryDirectory() as folder:
                asyncio.run(write(name, Path(folder)))


if __name__ == "__main__":
    main()
