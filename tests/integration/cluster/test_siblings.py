"""Worker processes of one application find each other with no configuration, whatever happens to them."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import cache
from cache.cluster import ClusterConfig, Node, Siblings, siblings_config
from cache.cluster.discovery.register import Register
from cache.cluster.discovery.siblings import SiblingsPresence
from cache.cluster.dumps.file import FIRST_LINE, READ, open_locked
from cache.cluster.dumps.messages import FetchProgress, StartProgress
from cache.cluster.partitions.coordinator import Coordinator
from cache.cluster.partitions.stalls import STALL_LIMIT
from cache.cluster.transport.rpc import Peer
from cache.errors import ConfigError, NoQuorumError, UnavailableError
from tests.integration import sibling_process
from tests.integration.waiting import eventually
from tests.ports import free_port

ROUNDS = int(os.environ.get("SIBLING_ROUNDS", "5"))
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
    """A short path: that of a Unix socket has 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="pc") as made:
        yield Path(made)


def config(folder: Path, **overrides: Any) -> ClusterConfig:  # Any: field values
    return siblings_config("test", discovery=Siblings("test", folder), **overrides)


def files(folder: Path) -> list[str]:
    """Return what the files of the application are, by how their names end."""
    paths = {path.resolve() for path in folder.glob("*/*")}  # A link leads to the log, too.
    return sorted(path.suffix or path.name for path in paths)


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
            await all_do(team, "start", directory=str(folder))
            await agree(lambda: all_do(team, "members"), 8)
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
            await worker.do("start", directory=str(folder))
        await agree(lambda: all_do(rest, "members"), 3)

        async def are_settled() -> bool:
            return all(await all_do(rest, "settled"))

        await eventually(are_settled, within=20, what="two copies of everything")
        for number in range(50):
            await rest[number % 3].do("set", key=f"k{number}", value=number)

        await rest.pop().kill()
        await last.do("start", directory=str(folder))
        await agree(lambda: all_do([*rest, last], "members"), 3)

        found = [await last.do("get", key=f"k{number}") for number in range(50)]
        assert found == list(range(50))
        assert files(folder) == of_members(3)


@pytest.mark.processes
async def test_all_killed_at_once_begin_anew(folder: Path) -> None:
    """Files left by the crash block no worker, and the next start removes them."""
    async with workers(3) as team, workers(2) as successors:
        for worker in team:
            await worker.do("start", directory=str(folder))
        for worker in team:
            await worker.kill()

        await all_do(successors, "start", directory=str(folder))
        await agree(lambda: all_do(successors, "members"), 2)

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
            await worker.do("start", directory=str(folder))
        for worker in team:
            await use(worker)
            await worker.kill()
        for worker in successors:
            await worker.do("start", directory=str(folder))
            await use(worker)
            await worker.do("stop")

    assert counts == [1, 2, 3, 4, 5]
    assert tokens == sorted(set(tokens))
    assert files(folder) == [".1", ".flushed", ".witness"]  # The log.


@pytest.mark.processes
async def test_a_worker_that_stands_still_stops_nobody(folder: Path) -> None:
    """It is asked for a while, then the others are enough; later it comes back."""
    async with workers(4) as team:
        *rest, last = team
        for worker in rest:
            await worker.do("start", directory=str(folder))
        await agree(lambda: all_do(rest, "members"), 3)

        rest[0].process.send_signal(signal.SIGSTOP)
        await last.do("start", directory=str(folder))
        seen = await last.do("members")
        rest[0].process.send_signal(signal.SIGCONT)

        assert len(seen) >= 3
        await agree(lambda: all_do(team, "members"), 4)


@pytest.mark.slow
@pytest.mark.processes
async def test_a_worker_starts_although_its_only_sibling_is_paused(folder: Path) -> None:
    """The two clusters merge when the sibling resumes."""
    config = siblings_config(
        "test", discovery=Siblings("test", folder), join_timeout=0.1, leave_timeout=0.1
    )
    async with workers(1) as team:
        await team[0].do("start", directory=str(folder))
        team[0].process.send_signal(signal.SIGSTOP)

        async with Node(config) as node:
            assert 1 == await node.consistent.counter("count").add(1)
            team[0].process.send_signal(signal.SIGCONT)
            await agree(lambda: all_do(team, "members"), 2)


async def resume_once_awaited(
    paused: Worker, nodes: list[Node], starts: list[asyncio.Task[None]]
) -> None:
    """Check that no start returns although `nodes` have joined. Then resume the worker, and await them."""

    async def have_joined() -> bool:
        return all(one._built is not None and one._built.membership._joined for one in nodes)

    await eventually(have_joined, within=20, what="the join of the new workers")
    done, _ = await asyncio.wait(starts, timeout=0.5)
    assert not done

    paused.process.send_signal(signal.SIGCONT)
    await asyncio.gather(*starts)


@asynccontextmanager
async def joining_a_holder_that_gets(
    number: signal.Signals, folder: Path
) -> AsyncIterator[tuple[Worker, Node, asyncio.Task[None]]]:
    """Start a node beside a worker that has the only copies, and signal the worker right after the join."""
    announce = SiblingsPresence.announce
    async with workers(1) as (holder,):
        await holder.do("start", directory=str(folder))
        for key in KEYS:
            await holder.do("set", key=key, value=1)

        async def signal_and_announce(presence: SiblingsPresence) -> None:
            holder.process.send_signal(number)
            await announce(presence)

        node = Node(config(folder))
        with patch.object(SiblingsPresence, "announce", signal_and_announce):
            starting = asyncio.create_task(node.start())
            try:
                yield holder, node, starting
            finally:
                await node.abort()
                await asyncio.gather(starting, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.processes
async def test_a_start_waits_for_a_paused_sibling_that_was_declared_dead(folder: Path) -> None:
    """So does a later start, which never meets that sibling. Both also wait for the merge."""
    async with joining_a_holder_that_gets(signal.SIGSTOP, folder) as (holder, node, starting):

        async def is_dead() -> bool:
            return node._built is not None and bool(node._built.membership.dead_members())

        await eventually(is_dead, within=20, what="the death of the paused worker")
        later = Node(config(folder))
        starts = [starting, asyncio.create_task(later.start())]
        try:
            await resume_once_awaited(holder, [later], starts)

            for one in (node, later):
                assert dict.fromkeys(KEYS, 1) == await one.map("m").get_many(KEYS)
        finally:
            await later.abort()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("has_joiner", [False, True])
async def test_calls_wait_for_the_merge_with_the_paused_reader_of_a_dump(
    folder: Path, *, has_joiner: bool
) -> None:
    """The test locks the file in the reader's place, and removes it as soon as the reader is back."""
    settings = config(folder, replica_count=1, operation_timeout=30)
    async with workers(1) as (reader,), AsyncExitStack() as stack:
        await reader.do("start", directory=str(folder), replica_count=1)
        node = await stack.enter_async_context(Node(settings))
        nodes = [node]

        async def are_settled() -> bool:
            owners = {one.id for one in node.members()}
            is_spread = owners == set(node.partition_table().owners)
            return is_spread and all(
                replace(one.stats(), awaiting_dumps=0).settled for one in nodes
            )

        async def has_lost_the_reader() -> bool:
            return {node.id} == set(node.partition_table().owners)

        def remove_at_return() -> None:
            if len(node.members()) > len(nodes):
                path.unlink(missing_ok=True)

        await eventually(are_settled, within=20, what="a settled cluster")
        await node.map("m").set_many(dict.fromkeys(KEYS, 1))
        assert node._services.dumps.folder.path is not None
        path = node._services.dumps.folder.path / f"loaded{READ}"
        path.write_bytes(FIRST_LINE)
        locked = open_locked(path)
        assert locked is not None
        stack.enter_context(locked)
        reader.process.send_signal(signal.SIGSTOP)
        await eventually(has_lost_the_reader, within=20, what="a table without the reader")
        if has_joiner:
            nodes.append(await stack.enter_async_context(Node(settings)))
            await eventually(are_settled, within=20, what="partitions on the joiner")
        node._services.membership.subscribe(remove_at_return)
        sums = asyncio.gather(*(node.map("m").incr(key) for key in KEYS))
        reader.process.send_signal(signal.SIGCONT)

        assert {2} == set(await sums)


async def until_settled(team: list[Worker]) -> None:
    async def are_settled() -> bool:
        return all(await all_do(team, "settled"))

    await agree(lambda: all_do(team, "members"), len(team))
    await eventually(are_settled, within=20, what="a settled cluster")


@asynccontextmanager
async def counting_workers(
    count: int, folder: Path, **settings: float
) -> AsyncIterator[list[Worker]]:
    """Run a settled cluster in which each of `KEYS` has the sum 1."""
    async with workers(count) as team:
        for worker in team:
            await worker.do("start", directory=str(folder), operation_timeout=30, **settings)
        await until_settled(team)
        await team[0].do("incr", keys=KEYS)
        yield team


async def incr_and_resume(caller: Worker, paused: Worker) -> set[int]:
    """Increment `KEYS` on `caller` while `paused` resumes; return the sums."""
    sums = asyncio.ensure_future(caller.do("incr", keys=KEYS))
    paused.process.send_signal(signal.SIGCONT)
    return set(await sums)


async def until_waiting(worker: Worker) -> None:
    await eventually(lambda: worker.do("waiting_partitions"), within=20, what="a hold")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("healthy", [0, 2])
@pytest.mark.parametrize("end", ["resume", "join and resume", "kill", "timeout"])
async def test_calls_wait_while_all_holders_of_their_key_are_paused(
    folder: Path, healthy: int, end: str
) -> None:
    """Worker 0 is the coordinator. Counters restart only if their holders never return."""
    seconds = 1.0 if end == "timeout" else 60.0
    async with (
        counting_workers(3, folder, join_timeout=seconds, leave_timeout=seconds) as team,
        workers(1) as (joiner,),
    ):
        caller, paused = team[healthy], [one for one in team if one is not team[healthy]]
        for worker in paused:
            worker.process.send_signal(signal.SIGSTOP)
        await until_waiting(caller)
        assert await caller.do("waiting_partitions") < config(folder).partition_count
        if end == "join and resume":
            await joiner.do("start", directory=str(folder))
            await until_waiting(joiner)

        sums = asyncio.ensure_future(caller.do("incr", keys=KEYS))
        for worker in () if end == "timeout" else paused:
            worker.process.send_signal(signal.SIGKILL if end == "kill" else signal.SIGCONT)

        assert ({2} if "resume" in end else {1, 2}) == set(await sums)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("order", [1, -1])
async def test_a_resumed_worker_waits_for_the_paused_one_that_replaced_it(
    folder: Path, order: int
) -> None:
    async with counting_workers(2, folder) as team:
        first, second = team[::order]
        first.process.send_signal(signal.SIGSTOP)
        assert {2} == set(await second.do("incr", keys=KEYS))
        second.process.send_signal(signal.SIGSTOP)
        first.process.send_signal(signal.SIGCONT)
        await until_waiting(first)

        assert {3} == await incr_and_resume(first, second)


async def pause_until_dead(paused: Worker, others: list[Worker]) -> None:
    paused.process.send_signal(signal.SIGSTOP)
    await agree(lambda: all_do(others, "members"), len(others))


@pytest.mark.slow
@pytest.mark.processes
async def test_a_resumed_worker_does_not_rely_on_one_that_waits_itself(folder: Path) -> None:
    async with counting_workers(3, folder, replica_count=3) as (last, first, second):
        first.process.send_signal(signal.SIGSTOP)
        await pause_until_dead(second, [last])
        assert {2} == set(await last.do("incr", keys=KEYS))
        last.process.send_signal(signal.SIGSTOP)
        for worker in (first, second):
            worker.process.send_signal(signal.SIGCONT)
            await until_waiting(worker)

        assert {3} == await incr_and_resume(second, last)


@pytest.mark.slow
@pytest.mark.processes
async def test_calls_wait_for_a_dropped_backup_if_the_last_holder_is_killed(folder: Path) -> None:
    """The coordinator ignores the reports of new replicas, so that the kill precedes the repair."""
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(Node(config(folder, operation_timeout=30)))
        paused, killed = team = await stack.enter_async_context(workers(2))
        await all_do(team, "start", directory=str(folder))

        async def has_owners(count: int) -> bool:
            return count == len(set(node.partition_table().owners))

        async def are_settled() -> bool:
            return await has_owners(3) and node.stats().settled

        await eventually(are_settled, within=20, what="a settled cluster")
        await killed.do("incr", keys=KEYS)
        with patch.object(Coordinator, "caught_up"):
            paused.process.send_signal(signal.SIGSTOP)
            await eventually(
                lambda: has_owners(2), within=20, what="a table without the paused worker"
            )
            await killed.kill()
            await eventually(lambda: has_owners(1), within=20, what="a table without both workers")

        assert node.stats().awaiting_dumps
        paused.process.send_signal(signal.SIGCONT)
        assert {2} == {await node.map("m").incr(key) for key in KEYS}


@pytest.mark.slow
@pytest.mark.processes
async def test_a_resumed_worker_waits_for_a_paused_one_that_it_never_knew(folder: Path) -> None:
    async with counting_workers(2, folder) as (first, replaced), workers(1) as (successor,):
        await pause_until_dead(first, [replaced])
        await successor.do("start", directory=str(folder))
        await replaced.do("stop")
        assert {2} == set(await successor.do("incr", keys=KEYS))
        successor.process.send_signal(signal.SIGSTOP)
        first.process.send_signal(signal.SIGCONT)
        await until_waiting(first)

        assert {3} == await incr_and_resume(first, successor)


@pytest.mark.slow
@pytest.mark.processes
async def test_a_resumed_worker_does_not_wait_for_one_that_has_hung_throughout(
    folder: Path,
) -> None:
    """A hold would outlast the timeout of the calls."""
    async with counting_workers(2, folder, leave_timeout=120) as (resumed, hung):
        await eventually(lambda: resumed.do("has_valid_table"), within=20, what="a valid table")
        hung.process.send_signal(signal.SIGSTOP)
        resumed.process.send_signal(signal.SIGSTOP)
        sums = asyncio.ensure_future(resumed.do("incr", keys=KEYS))
        await asyncio.wait([sums], timeout=2 * STALL_LIMIT)

        resumed.process.send_signal(signal.SIGCONT)

        assert {2} == set(await sums)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("data", [True, False])
async def test_lost_partitions_do_not_wait_for_a_paused_sibling_without_their_entries(
    folder: Path, *, data: bool
) -> None:
    """Its replicas were rebuilt, or it never had any. A hold would outlast the timeout of the calls."""
    async with counting_workers(3, folder, leave_timeout=120) as team, workers(1) as (paused,):
        await paused.do("start", directory=str(folder), data=data)
        await until_settled([*team, paused])
        await pause_until_dead(paused, team)
        await until_settled(team)
        caller, *killed = team

        await asyncio.gather(*(worker.kill() for worker in killed))

        assert {1, 2} == set(await caller.do("incr", keys=KEYS))


@pytest.mark.slow
@pytest.mark.processes
async def test_a_worker_that_joins_a_resumed_one_shares_its_wait(folder: Path) -> None:
    async with counting_workers(2, folder) as (first, second), workers(1) as (joiner,):
        await pause_until_dead(first, [second])
        assert {2} == set(await second.do("incr", keys=KEYS))
        second.process.send_signal(signal.SIGSTOP)
        await joiner.do("import_all")
        starting = asyncio.ensure_future(
            joiner.do("start", directory=str(folder), operation_timeout=30)
        )
        await asyncio.wait([starting], timeout=1.5)  # The join then ends during the table check.
        first.process.send_signal(signal.SIGCONT)
        await starting
        await until_waiting(joiner)

        assert {3} == await incr_and_resume(joiner, second)


@pytest.mark.slow
async def test_a_stalled_worker_reports_its_progress_once_it_has_checked_its_table(
    folder: Path,
) -> None:
    """A starting worker would never get a response from a busy one that rejected the request instead."""
    async with Node(config(folder)) as node:
        services = node._services
        services.replication.validity.until -= 2 * STALL_LIMIT

        with patch("cache.cluster.dumps.service.PROGRESS_TIMEOUT", 3600.0):
            response = services.dumps._on_fetch_progress(FetchProgress(), Peer(None, None))
            assert isinstance(response, Awaitable)
            assert isinstance(await asyncio.wait_for(response, 15), StartProgress)

        assert not services.replication.stalled


@pytest.mark.processes
async def test_a_start_reports_that_the_only_other_worker_was_killed(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with joining_a_holder_that_gets(signal.SIGKILL, folder) as (_, _, starting):
        await starting

    assert "dumps.missing dead=" in caplog.text
    assert "No partition was lost" not in caplog.text


@pytest.mark.slow
@pytest.mark.processes
async def test_a_start_reports_that_the_paused_worker_that_it_awaited_was_killed(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The later starters give up on the lock, so all three are registered at the kill."""
    async with workers(1) as (holder,):
        await holder.do("start", directory=str(folder))
        holder.process.send_signal(signal.SIGSTOP)
        nodes = [Node(config(folder, join_timeout=0.5)) for _ in range(3)]
        starting = asyncio.gather(*(node.start() for node in nodes))

        async def are_joining() -> bool:
            return all(node._built is not None for node in nodes)

        try:
            await eventually(are_joining, within=20, what="the joins")
            await holder.kill()
            await starting
        finally:
            for node in nodes:
                await node.abort()

    assert 1 == caplog.text.count("dumps.missing app=test killed=1")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("has_met", [True, False])
async def test_a_start_beside_a_lite_member_waits_for_a_paused_sibling(
    folder: Path, *, has_met: bool
) -> None:
    """The lite member has joined that sibling, or has started during the pause."""
    timeouts = {} if has_met else {"join_timeout": 0.1, "leave_timeout": 0.1}
    async with workers(1) as (holder,):
        await holder.do("start", directory=str(folder))
        await holder.do("set", key="k", value=1)
        if not has_met:
            holder.process.send_signal(signal.SIGSTOP)
        async with Node(config(folder, data=False, **timeouts)) as lite:
            holder.process.send_signal(signal.SIGSTOP)

            async def is_alone() -> bool:
                return 1 == len(lite.members())

            await eventually(is_alone, within=20, what="the death of the paused worker")
            register = Register(Siblings("test", folder).folder())
            assert register.try_lock()  # Both workers give up on the lock, and so join together.
            nodes = [Node(config(folder, join_timeout=0.5)) for _ in range(2)]
            starts = [asyncio.create_task(node.start()) for node in nodes]
            try:
                await resume_once_awaited(holder, nodes, starts)

                assert [1, 1] == [await node.map("m").get("k") for node in nodes]
            finally:
                register.release()
                for node in nodes:
                    await node.abort()


@pytest.mark.processes
async def test_a_worker_killed_while_it_starts_stops_nobody(folder: Path) -> None:
    """The lock of those who start goes with the process that held it."""
    register = Register(Siblings("test", folder).folder())
    assert register.try_lock()
    async with workers(1) as team:
        starting = asyncio.create_task(team[0].do("start", directory=str(folder)))
        done, _ = await asyncio.wait([starting], timeout=0.5)
        assert not done, "the lock is held: it waits"

        os.close(register._lock or -1)  # What the system does for a process that ends.

        assert await starting


async def test_two_that_began_apart_become_one(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the lock, each may form its own cluster. Discovery keeps running, so the clusters merge."""
    monkeypatch.setattr(Register, "entries", lambda self: [])
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(config(folder))) for _ in range(2)]
        assert [1, 1] == [len(node.members()) for node in nodes]

        monkeypatch.undo()

        async def views() -> list[list[str]]:
            return [[member.id for member in node.members()] for node in nodes]

        await agree(views, 2)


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
            assert len(second.members()) == 2
            assert "streams.unix" not in second.stats().readings
            await first.map("m").set("k", 1)
            assert await second.map("m").get("k") == 1


async def test_a_stranger_cannot_join_through_an_address_it_guessed(folder: Path) -> None:
    """Loopback is open to every user of the machine; the secret is not."""
    async with Node(config(folder)) as node:
        stranger = Node(ClusterConfig.local(peers=(node.address,)))
        with pytest.raises(Exception, match="secret differs"):
            await stranger.start()

        assert len(node.members()) == 1


async def test_other_applications_of_the_user_are_another_cluster(folder: Path) -> None:
    """One folder and one secret for each name."""
    other = siblings_config("other", discovery=Siblings("other", folder))
    async with Node(config(folder)) as node, Node(other) as stranger:
        assert [1, 1] == [len(node.members()), len(stranger.members())]


@pytest.mark.slow
@pytest.mark.parametrize("is_moved", [True, False])
@pytest.mark.parametrize(
    ("old", "new", "files", "target"),
    [
        ("siblings/shop", "siblings/shop?directory={}/run", "cachegrid/shop.*", "run"),
        ("127.0.0.1:0/shop?dump_dir={}", "siblings/shop?dump_dir={}", "*.dump*", "shop"),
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
            async with cache.open(f"cluster://{url.format(folder)}") as shop:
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
        "siblings/shop",
        "siblings/shop?peers={}&secret_env=SECRET",
        "{}/shop?consistent.expected_size=1",
    ],
    ids=["one host", "several hosts", "fixed port"],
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
        async with Node(config(folder)) as node:
            assert 1 == await node.consistent.counter("n").add()
        assert is_removed == ("consistent.folder_removed" in caplog.text)
        shutil.rmtree(next(folder.glob("*.consistent")))  # noqa: ASYNC240


async def test_files_that_a_cleaner_removed_are_put_back(folder: Path) -> None:
    """Temporary directories are cleaned of old files; a new worker must still find the old ones."""
    async with Node(config(folder)) as first:
        remove(folder, "*/*")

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
