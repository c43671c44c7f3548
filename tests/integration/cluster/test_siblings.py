"""The members of a host that other hosts can join find each other, whatever happens to them."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import cache
from cache.cluster import ClusterConfig, Node, Siblings, siblings_config
from cache.cluster.discovery.register import Register
from cache.errors import ConfigError, NoQuorumError, UnavailableError
from tests.integration import sibling_process
from tests.integration.inside import first_host_folder
from tests.integration.waiting import eventually
from tests.ports import free_port, host_address

ROUNDS = int(os.environ.get("SIBLING_ROUNDS", "2"))
"""Starts of eight processes at once; more by hand."""

KEYS = [f"k{i}" for i in range(100)]


class Worker:
    """A worker process, told what to do over its standard input."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    async def do(self, what: str, **arguments: Any) -> Any:  # Any: JSON, as `sibling_process` says
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        line = json.dumps({"do": what, **arguments}) + "\n"
        self.process.stdin.write(line.encode())
        answer = await asyncio.wait_for(self.process.stdout.readline(), 30)
        assert answer, f"process {self.process.pid} ended at {line}"
        return json.loads(answer)

    async def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        await self.process.wait()


@asynccontextmanager
async def workers(count: int, *on: str) -> AsyncIterator[list[Worker]]:
    """Run processes that have not started a node yet; `on` is what runs a command on another host."""
    program = [*on, sys.executable, "-m", sibling_process.__name__]
    made = [
        Worker(
            await asyncio.create_subprocess_exec(
                *program, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
        )
        for _ in range(count)
    ]
    try:
        yield made
    finally:
        for worker in made:
            if worker.process.returncode is None:
                worker.process.kill()
            await worker.process.wait()


async def all_do(team: list[Worker], what: str, **arguments: Any) -> list[Any]:  # Any: JSON
    return await asyncio.gather(*(worker.do(what, **arguments) for worker in team))


@pytest.fixture
def folder() -> Iterator[Path]:
    with first_host_folder() as made:
        yield made


def config(folder: Path, **overrides: Any) -> ClusterConfig:  # Any: field values
    siblings = Siblings("test", folder)
    return siblings_config("test", discovery=siblings, advertise=host_address(folder), **overrides)


def place(folder: Path) -> dict[str, str]:
    """Return the arguments of a worker's "start" that match `config`."""
    return {"directory": str(folder), "advertise": host_address(folder)}


def holders(node: Node) -> list[str]:
    """Return the ids of the members, without the one that stands for the host."""
    return [member.id for member in node.members() if member.holds_data]


def files(folder: Path) -> list[str]:
    """Return what the files in the siblings' folder are, by how their names end, without the dumps."""
    paths = Siblings("test", folder).folder().glob("*")
    return sorted(one.suffix or one.name for one in paths if one.suffix != ".dump")


def of_members(count: int) -> list[str]:
    return [".member"] * count + [".sock"] * count + ["lock", "secret"]


def remove(folder: Path, pattern: str) -> None:
    found = list(folder.glob(pattern))
    assert found
    for path in found:
        path.unlink()


async def agree(ask: Callable[[], Awaitable[list[Any]]], count: int) -> None:
    """Wait until every member names the same `count` members."""

    async def are_agreed() -> bool:
        views = await ask()
        return all(len(view) == count and view == views[0] for view in views)

    await eventually(are_agreed, within=20, what=f"{count} members that agree")


@pytest.mark.processes
async def test_workers_that_start_at_the_same_instant_are_one_cluster(folder: Path) -> None:
    """Eight at once, many times: each knows all the others, and nobody had begun a cluster of its own."""
    async with workers(8) as team:
        for _ in range(ROUNDS):
            await all_do(team, "start", **place(folder))
            await agree(lambda: all_do(team, "data_members"), 8)
            merged = await all_do(team, "reading", name="partitions.forks_merged")
            await all_do(team, "stop")

            assert merged == [0] * 8

            assert files(folder) == []


@pytest.mark.processes
async def test_a_killed_worker_leaves_nothing_behind_for_long(folder: Path) -> None:
    """Its siblings remove its files; a new worker joins; no write is lost with two copies."""
    async with workers(4) as team:
        *rest, last = team
        for worker in rest:
            await worker.do("start", **place(folder))
        await agree(lambda: all_do(rest, "data_members"), 3)

        async def are_settled() -> bool:
            return all(await all_do(rest, "settled"))

        await eventually(are_settled, within=20, what="two copies of everything")
        for number in range(50):
            await rest[number % 3].do("set", key=f"k{number}", value=number)

        await rest.pop().kill()
        await last.do("start", **place(folder))
        await agree(lambda: all_do([*rest, last], "data_members"), 3)

        found = [await last.do("get", key=f"k{number}") for number in range(50)]
        assert found == list(range(50))
        assert files(folder) == of_members(3)


@pytest.mark.processes
async def test_all_killed_at_once_begin_anew(folder: Path) -> None:
    """Files left by the crash block no worker, and the next start removes them."""
    async with workers(3) as team, workers(2) as successors:
        for worker in team:
            await worker.do("start", **place(folder))
        for worker in team:
            await worker.kill()

        await all_do(successors, "start", **place(folder))
        await agree(lambda: all_do(successors, "data_members"), 2)

        assert files(folder) == of_members(2)
        await all_do(successors, "stop")
        assert files(folder) == []


@pytest.mark.processes
async def test_consistent_structures_outlive_any_number_of_killed_workers(folder: Path) -> None:
    """One worker is enough; what the dead held is free at once, and tokens rise over a full restart."""
    tokens, counts = list[int](), list[int]()

    async def use(worker: Worker) -> None:
        counts.append(await worker.do("count"))
        tokens.append(await worker.do("hold_lock"))

    async with workers(3) as team, workers(2) as successors:
        for worker in team:
            await worker.do("start", **place(folder))
        for worker in team:
            await use(worker)
            await worker.kill()
        for worker in successors:
            await worker.do("start", **place(folder))
            await use(worker)
            await worker.do("stop")

    assert counts == [1, 2, 3, 4, 5]
    assert tokens == sorted(set(tokens))


@pytest.mark.processes
async def test_a_worker_that_stands_still_stops_nobody(folder: Path) -> None:
    """It is asked for a while, then the others are enough; later it comes back."""
    async with workers(4) as team:
        *rest, last = team
        for worker in rest:
            await worker.do("start", **place(folder))
        await agree(lambda: all_do(rest, "data_members"), 3)

        rest[0].process.send_signal(signal.SIGSTOP)
        await last.do("start", **place(folder))
        seen = await last.do("data_members")
        rest[0].process.send_signal(signal.SIGCONT)

        assert len(seen) >= 3
        await agree(lambda: all_do(team, "data_members"), 4)


@pytest.mark.processes
async def test_a_worker_killed_while_it_starts_stops_nobody(folder: Path) -> None:
    """The lock of those who start goes with the process that held it."""
    register = Register(Siblings("test", folder).folder())
    assert register.try_lock()
    async with workers(1) as team:
        starting = asyncio.create_task(team[0].do("start", **place(folder)))
        done, _ = await asyncio.wait([starting], timeout=0.5)
        assert not done, "the lock is held: it waits"

        os.close(register._lock or -1)  # What the system does for a process that ends.

        assert await starting


async def test_streams_use_unix_sockets_in_both_directions(folder: Path) -> None:
    """The joiner's to the others, and theirs to the joiner."""
    async with Node(config(folder)) as first, Node(config(folder)) as second:
        for number in range(20):
            await first.map("m").set(f"a{number}", number)
            await second.map("m").set(f"b{number}", number)

        readings = [node.stats().readings for node in (first, second)]

    assert [reading["streams.unix"] == reading["rpc.links_opened"] for reading in readings]
    assert all(reading["streams.unix"] >= 1 for reading in readings)


async def test_a_path_too_long_for_a_socket_means_tcp(folder: Path) -> None:
    """108 bytes is all that the system takes."""
    deep = folder / ("x" * 120)
    deep.mkdir(mode=0o700)
    async with Node(config(deep)) as first, Node(config(deep)) as second:
        await first.map("m").set("k", 1)

        assert await second.map("m").get("k") == 1
        assert "streams.unix" not in first.stats().readings
        assert not list(deep.glob("*/*.sock"))


async def test_a_socket_that_nobody_listens_to_means_tcp(folder: Path) -> None:
    """Somebody removed it: the address is still there."""
    async with Node(config(folder)) as first:
        remove(folder, "*/*.sock")

        async with Node(config(folder)) as second:
            assert len(holders(second)) == 2
            assert "streams.unix" not in second.stats().readings
            await first.map("m").set("k", 1)
            assert await second.map("m").get("k") == 1


async def test_a_stranger_cannot_join_through_an_address_it_guessed(folder: Path) -> None:
    """Loopback is open to every user of the machine; the secret is not."""
    async with Node(config(folder)) as node:
        stranger = Node(ClusterConfig.local(peers=(node.address,)))
        with pytest.raises(Exception, match="secret differs"):
            await stranger.start()

        assert len(holders(node)) == 1


async def test_other_applications_of_the_user_are_another_cluster(folder: Path) -> None:
    """One folder and one secret for each name."""
    other = siblings_config(
        "other", discovery=Siblings("other", folder), advertise=f"127.0.0.1:{free_port()}"
    )
    async with Node(config(folder)) as node, Node(other) as stranger:
        assert [1, 1] == [len(holders(node)), len(holders(stranger))]


@pytest.mark.slow
@pytest.mark.parametrize("is_moved", [True, False])
@pytest.mark.parametrize(
    ("old", "new", "files", "target"),
    [
        (
            "siblings/shop?advertise={1}",
            "siblings/shop?advertise={1}&directory={0}/run",
            "cachegrid/shop.*",
            "run",
        ),
        (
            "127.0.0.1:0/shop?dump_dir={0}",
            "siblings/shop?advertise={1}&dump_dir={0}",
            "*.dump*",
            "shop",
        ),
    ],
)
async def test_a_changed_url_keeps_moved_files_and_reports_others(
    folder: Path,
    caplog: pytest.LogCaptureFixture,
    *,
    old: str,
    new: str,
    files: str,
    target: str,
    is_moved: bool,
) -> None:
    def move() -> None:
        (folder / target).mkdir(0o700)
        for path in list(folder.glob(files)):
            path.rename(folder / target / path.name)

    async def count(url: str) -> int:
        with patch.dict(os.environ, XDG_RUNTIME_DIR=str(folder)):
            async with cache.open(f"cluster://{url.format(folder, host_address(folder))}") as shop:
                return await shop.incr("orders")

    await count(old)
    if is_moved:
        move()

    assert (2 if is_moved else 1) == await count(new)
    warnings = [one.split(":")[0] for one in caplog.messages if "files_elsewhere" in one]
    expected = f"siblings.files_elsewhere files={folder / files} folder={folder / target}"
    assert ([] if is_moved else [expected]) == warnings


async def test_siblings_are_one_host(folder: Path) -> None:
    """So that copies go to another host as soon as there is one; two copies are made all the same."""
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(config(folder))) for _ in range(3)]

        async def are_copied() -> bool:
            rows = nodes[0].partition_table().rows
            return all(len(row.replicas) == 2 and not row.joining for row in rows)

        await eventually(are_copied, within=20, what="two copies of everything")
        hosts = {member.host for member in nodes[0].members()}

    assert len(hosts) == 1
    assert None not in hosts


async def test_copies_are_spread_over_hosts_when_there_are_several(folder: Path) -> None:
    """Two siblings here, one member elsewhere: each key has one copy there."""
    async with AsyncExitStack() as stack:
        secret = "known to both hosts"
        here = config(folder, secret=secret)
        first = await stack.enter_async_context(Node(here))
        await stack.enter_async_context(Node(here))
        elsewhere = ClusterConfig.local(peers=(first.address,), host="elsewhere", secret=secret)
        far = await stack.enter_async_context(Node(elsewhere))

        async def are_apart() -> bool:
            rows = first.partition_table().rows
            return all(len(row.replicas) == 2 and far.id in row.replicas for row in rows)

        await eventually(are_apart, within=20, what="one copy of each key on the other host")


async def test_a_log_of_one_host_is_refused_while_another_host_has_members(folder: Path) -> None:
    """They would grant the same locks."""
    secret = "known to both hosts"
    async with Node(config(folder, secret=secret)) as here:
        counter = here.consistent.counter("n")
        assert await counter.add() == 1
        elsewhere = ClusterConfig.local(
            peers=(here.address,), host="elsewhere", secret=secret, operation_timeout=0.5
        )
        async with Node(elsewhere) as far:
            with pytest.raises(UnavailableError, match=f"{far.name} on another host.*`peers`"):
                await counter.add()
            with pytest.raises(NoQuorumError):
                await far.consistent.counter("n").add()
        assert await counter.add() == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "url",
    [
        "siblings/shop?advertise={}",
        "siblings/shop?peers={}&secret_env=SECRET",
        "{}/shop?consistent.expected_size=1",
    ],
    ids=["no peers", "several hosts", "fixed port"],
)
async def test_no_file_of_an_idle_application_looks_old_to_a_cleaner(
    folder: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the release before has used the consistent structures. Cleaners spare sockets that are in use."""
    monkeypatch.setattr("cache.cluster.discovery.siblings.TOUCH_INTERVAL", 0.5)
    url = "cluster://" + url.format(f"127.0.0.1:{free_port()}")

    def paths() -> list[Path]:
        found = folder.rglob("*")
        return [one for one in found if one.is_symlink() or one.is_file()]

    async def are_touched() -> bool:
        return all(one.lstat().st_mtime > 0 for one in paths())

    with patch.dict(os.environ, XDG_RUNTIME_DIR=str(folder), SECRET="s" * 32):
        async with cache.open(url) as shop:
            await shop.node.consistent.counter("invoices").add()  # type: ignore[attr-defined]
        async with cache.open(url), cache.open(url):
            assert paths()
            for path in paths():
                os.utime(path, (0, 0), follow_symlinks=False)

            await eventually(are_touched, within=20, what="a touch of every file")


async def test_a_log_that_was_removed_while_unused_is_reported(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for is_removed in (False, True):
        async with Node(siblings_config("test", discovery=Siblings("test", folder))) as node:
            assert 1 == await node.consistent.counter("n").add()
        assert is_removed == ("consistent.folder_removed" in caplog.text)
        shutil.rmtree(next(folder.glob("*.consistent")))  # noqa: ASYNC240


async def test_files_that_a_cleaner_removed_are_put_back(folder: Path) -> None:
    """Temporary directories are cleaned of old files; a new worker must still find the old ones."""
    async with Node(config(folder)) as first:
        remove(Siblings("test", folder).folder(), "*")

        async def are_back() -> bool:
            return files(folder) == [".member", "lock", "secret"]

        await eventually(are_back, within=10, what="the files")
        async with Node(config(folder)) as second:
            assert first.id in [member.id for member in second.members()]


async def test_a_log_that_recreates_the_outer_folder_keeps_it_private(folder: Path) -> None:
    """Every later start would reject a folder that is open to others."""
    async with Node(config(folder / "run")) as node:
        await node.map("shop").set("ada", 1)
        shutil.rmtree(folder / "run")
        await node.consistent.counter("n").add()

    async with Node(config(folder / "run")) as node:
        assert 1 == await node.map("shop").get("ada")


@pytest.mark.parametrize("step", ["secret", "enrol", "promote"])
async def test_a_start_on_a_full_disk_names_the_folder(
    folder: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def refuse(*_: object, **_keywords: object) -> None:
        raise OSError("No space left on device")

    monkeypatch.setattr(f"cache.cluster.discovery.register.Register.{step}", refuse)

    with pytest.raises(ConfigError, match=r"siblings folder .* No space left"):
        await Node(config(folder)).start()


async def test_a_node_that_cannot_start_leaves_no_files(folder: Path) -> None:
    """And lets the next one start."""
    async with Node(config(folder, partition_count=64)) as first:
        with pytest.raises(Exception, match="partition count"):
            await Node(config(folder, partition_count=32)).start()

        assert files(folder) == of_members(1)
        async with Node(config(folder, partition_count=64)) as second:
            assert first.id in [member.id for member in second.members()]


SCRIPT = """
from cache import SyncCache

shop = SyncCache.open("cluster://siblings/script")
shop.set("a", 1)
with shop.consistent_lock("payout"):
    pass
"""


@pytest.mark.processes
async def test_a_script_that_took_a_consistent_lock_ends_in_silence(folder: Path) -> None:
    """Its cache is closed while the interpreter ends, when no thread can be started any more."""
    script = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", SCRIPT),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**os.environ, "XDG_RUNTIME_DIR": str(folder)},
    )

    said, _ = await asyncio.wait_for(script.communicate(), 90)

    assert (0, b"") == (script.returncode, said)
