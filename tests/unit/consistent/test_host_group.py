"""A host's log when processes die or stop, its files are damaged or removed, or the disk is full."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import patch

import apsw
import pytest

from cache.cluster import Node
from cache.consistent import host_file, host_replica
from cache.consistent.consistent import Consistent
from cache.consistent.host_group import HostGroup
from cache.consistent.machine import ConsistentMachine
from cache.consistent.session_files import SessionFiles
from cache.errors import (
    CacheError,
    ConfigError,
    IndeterminateError,
    OperationTimeoutError,
    RejectedError,
    UnavailableError,
)
from cache.runtime.clock import Clock
from cache.runtime.scope import Scope
from cache.runtime.system.machine import scratch_folder
from cache.testing.sim import World, run_simulation
from tests.unit.consistent.groups import pause


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """A folder in memory if there is one, where flushes are free."""
    with tempfile.TemporaryDirectory(dir=scratch_folder().parent) as folder:
        yield Path(folder)


class Machine:
    """One life of a machine, and processes on it."""

    def __init__(self, folder: Path, clock: Clock) -> None:
        self.folder = folder / "app" / "log"
        self.clock, self.offset, self._wall = clock, 0.0, 1e9
        self.groups: list[HostGroup] = []
        self.scopes: list[Scope] = []

    def monotonic(self) -> float:
        return self.clock.monotonic() + self.offset

    def wall(self) -> float:
        return self._wall + self.clock.monotonic()

    def process(self, timeout: float = 10.0) -> Consistent:
        """Start another process."""
        scope = Scope("p")
        group = HostGroup("main", self.folder, ttl=2.0, clock=self, scope=scope, timeout=timeout)
        self.groups.append(group)
        self.scopes.append(scope)
        return Consistent(
            lambda _: group,
            self,
            scope,
            info=lambda: {"main": group.info()},
            give_up=lambda _, uuid, __: group.give_up(uuid),
        )

    async def stop_all(self) -> None:
        """End all processes in order, one after the other."""
        for group in self.groups:
            await group.close(5.0)
        await self.kill_all()

    async def kill_all(self) -> None:
        """End all processes without a word."""
        for group, scope in zip(self.groups, self.scopes, strict=True):
            group._forked()
            group._replica.close()
            await scope.close()
        self.groups, self.scopes = [], []

    async def reboot(self, *, wall: float) -> None:
        """Start again, with a monotonic clock near 0."""
        await self.kill_all()
        self.offset, self._wall = 1.0 - self.clock.monotonic(), wall - self.clock.monotonic()

    @property
    def generation(self) -> Path:
        return max(self.folder.glob("main.*"), key=lambda path: int(path.name.split(".")[1]))

    def connect(self) -> closing[apsw.Connection]:
        connection = apsw.Connection(str(self.generation / "log.sqlite"))
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        return closing(connection)

    def change(self, row: int) -> None:
        """Damage a row. The first two are the head and the snapshot."""
        with self.connect() as connection:
            connection.execute("update log set framed = x'00' where number = ?", (row,))


def play(folder: Path, scene: Callable[[Machine], Awaitable[None]]) -> None:
    """Run a scene in virtual time."""

    async def inside(clock: Clock) -> None:
        machine = Machine(folder, clock)
        try:
            await scene(machine)
        finally:
            await machine.kill_all()

    async def scenario(world: World) -> None:
        process = world.process("p")
        await process.run(inside(process.environment().clock))

    run_simulation(1, scenario)


async def token_of(grid: Consistent) -> int:
    """Take the lock and give it back."""
    async with grid.lock("x").held(wait=10) as token:
        return int(token)


async def count_to(grid: Consistent, number: int) -> None:
    while await grid.counter("n").add() < number:
        pass


def test_one_process_is_enough_and_all_may_be_killed(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        tokens = []
        for number in range(4):
            grid = machine.process()
            assert await grid.counter("n").add() == number + 1
            tokens.append(int(await grid.lock("x").acquire(wait=1)))  # And is killed with it.
            await machine.kill_all()
        assert tokens == sorted(set(tokens))

    play(tmp_path, scene)


@pytest.mark.parametrize("is_fresh", [True, False])
def test_a_killed_holders_lock_is_free_without_a_wait(tmp_path: Path, *, is_fresh: bool) -> None:
    async def scene(machine: Machine) -> None:
        holder, other = machine.process(), machine.process()
        if not is_fresh:
            await token_of(other)
        token = await holder.lock("x").acquire()
        machine.groups[0]._forked()

        assert await other.lock("x").acquire(wait=0) > token

    play(tmp_path, scene)


def test_an_idle_process_and_a_reader_write_nothing(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        await machine.process().counter("n").add()
        await machine.stop_all()
        with machine.connect() as connection:
            before = connection.execute("pragma data_version").get
            assert 1 == await machine.process().counter("n").get()
            await pause(30)
            assert before == connection.execute("pragma data_version").get

    play(tmp_path, scene)


def test_a_stopped_writer_is_named_and_then_left_behind(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        hasty, patient = (machine.process(timeout).counter("n") for timeout in (0.3, 10))
        await hasty.add()
        with machine.connect() as stopped:
            stopped.execute("begin immediate")
            with pytest.raises(
                OperationTimeoutError, match=r"main\.1.*stopped or slow inside a write"
            ):
                await machine.groups[0].command(b"")
            assert 1 == await hasty.get()

            assert 2 == await asyncio.wait_for(patient.add(), 1.5)
            assert 3 == await hasty.add()

    play(tmp_path, scene)


@pytest.mark.parametrize("is_included", [False, True])
def test_a_write_that_meets_the_end_of_its_file_counts_once(
    tmp_path: Path, is_included: bool
) -> None:
    """The writer is paused before or after its insert, while another process makes the next file."""
    append = host_file.LogFile.append

    async def scene(machine: Machine) -> None:
        writer, other = (machine.process().counter("n") for _ in range(2))
        assert [1, 2] == [await writer.add(), await other.add()]

        def replace() -> None:
            machine.groups[1]._replica._retire()
            machine.groups[1]._replica.catch_up()

        def paused(file: host_file.LogFile, data: bytes, after: int) -> int:
            patches.undo()
            if not is_included:
                replace()
            row = append(file, data, after)
            if is_included:
                replace()
            return row

        with pytest.MonkeyPatch.context() as patches:
            patches.setattr(host_file.LogFile, "append", paused)
            assert 3 == await writer.add()
        assert (3, "main.2") == (await other.get(), machine.generation.name)

    play(tmp_path, scene)


def test_a_long_log_is_replaced_as_soon_as_the_state_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_replica, "LOG_BYTES_MAX", 1000)

    async def scene(machine: Machine) -> None:
        grid, other = machine.process(), machine.process()
        with patch.object(host_replica, "free_bytes", lambda _: 1000):
            await count_to(grid, 100)
        assert ("main.1", 100) == (machine.generation.name, await other.counter("n").get())

        with patch.object(ConsistentMachine, "restore", side_effect=AssertionError("loaded again")):
            await count_to(grid, 102)
            assert 102 == await other.counter("n").get()
        await count_to(grid, 200)
        assert 200 == await other.counter("n").get()
        assert [machine.generation] == list(machine.folder.iterdir())

    play(tmp_path, scene)


# -- damage --------------------------------------------------------------------------------------


@pytest.mark.parametrize("row", [1, 2, 10])
def test_damage_is_mended_by_who_has_the_state_in_memory(tmp_path: Path, row: int) -> None:
    async def scene(machine: Machine) -> None:
        grid, newcomer = machine.process(), machine.process()
        await count_to(grid, 20)
        machine.change(row)

        with pytest.raises(UnavailableError, match=r"main\.1 is damaged"):
            await newcomer.counter("n").get()
        await pause(1)
        assert 21 == await newcomer.counter("n").add()
        assert 21 == await grid.counter("n").get()

    play(tmp_path, scene)


def test_a_process_that_lacks_a_lost_row_neither_answers_nor_mends(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        late, writer = (machine.process().counter("n") for _ in range(2))
        assert [1, 2, 3] == [await late.add(), await writer.add(), await writer.add()]
        with machine.connect() as connection:
            connection.execute("delete from log where number = (select max(number) from log)")

        with pytest.raises(UnavailableError, match="is damaged"):
            await late.add()
        await pause(1)
        assert 4 == await late.add()

    play(tmp_path, scene)


@pytest.mark.parametrize("row", [1, 2, 10])
def test_a_graceful_stop_mends_damage_that_nobody_has_read(tmp_path: Path, row: int) -> None:
    async def scene(machine: Machine) -> None:
        await count_to(machine.process(), 20)
        await machine.stop_all()
        assert 21 == await machine.process().counter("n").add()
        assert "main.1" == machine.generation.name
        machine.change(row)
        await machine.stop_all()

        assert 21 == await machine.process().counter("n").get()

    play(tmp_path, scene)


@pytest.mark.parametrize(("row", "kept"), [(1, 0), (2, 0), (10, 6)])
def test_damage_that_nobody_can_mend_is_named_until_it_is_given_up(
    tmp_path: Path, row: int, kept: int
) -> None:
    async def scene(machine: Machine) -> None:
        grid = machine.process()
        await count_to(grid, 20)
        last = await token_of(grid)
        await pause(0.01)
        await machine.reboot(wall=1.0 if kept else machine.wall())
        machine.change(row)

        grid = machine.process()
        for _ in range(3):
            with pytest.raises(UnavailableError, match=r"main\.1 is damaged.*give_up"):
                await grid.counter("n").add()
            await pause(1.0)
        assert grid.info()["main"].halted
        with pytest.raises(RejectedError, match="is not"):
            await grid.give_up("main", "another")
        await grid.give_up("main", grid.info()["main"].uuid)

        assert kept == await grid.counter("n").get()
        assert await token_of(grid) > last
        with pytest.raises(RejectedError, match="nothing to give up"):
            await grid.give_up("main", grid.info()["main"].uuid)

    play(tmp_path, scene)


def test_a_subscriber_misses_no_record_that_follows_a_recovery(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        log = machine.process().log("audit")
        for value in "abc":
            await log.append(value)
        last = (await log.read(2)).records[0]
        await machine.kill_all()
        machine.change(6)
        grid = machine.process()
        with pytest.raises(UnavailableError):
            await grid.log("audit").read(0)
        await grid.give_up("main", grid.info()["main"].uuid)

        await grid.log("audit").append_many(["x", "y"])
        records = grid.log("audit").subscribe(last.offset + 1, generation=last.generation)
        assert ["a", "b", "x"] == [(await anext(records)).value for _ in range(3)]

    play(tmp_path, scene)


@pytest.mark.slow
@pytest.mark.parametrize("then", ["running", "stopped", "killed"])
@pytest.mark.parametrize("kind", ["changed", "truncated", "removed", "older copy"])
@pytest.mark.parametrize("name", ["log.sqlite", "log.sqlite-wal", "witness"])
def test_damaged_bytes_give_the_right_value_or_are_named(
    tmp_path: Path, name: str, kind: str, then: str
) -> None:
    async def scene(rng: Random, machine: Machine) -> None:
        await count_to(machine.process(), 10)
        file = machine.generation / name
        older = file.read_bytes()
        await machine.stop_all()  # It moves the rows from the write-ahead log to the database.
        await count_to(machine.process(), 20)
        if then == "killed":
            await machine.kill_all()
        data = bytearray(file.read_bytes())
        at = rng.choice([place for place, byte in enumerate(data) if byte] or [0])
        data[at] ^= 1 << rng.randrange(8)
        if kind == "removed":
            file.unlink()
        else:
            file.write_bytes({"changed": data, "truncated": data[:at], "older copy": older}[kind])
        if then == "stopped":
            await machine.stop_all()

        grid = machine.process()
        try:
            assert 20 == await grid.counter("n").get()
        except UnavailableError as error:
            assert ("is damaged" in str(error), "stopped" != then) == (True, True)  # noqa: PT017
            await pause(1)
            if then == "killed":
                await grid.give_up("main", grid.info()["main"].uuid)
                assert await grid.counter("n").add() <= 21
                return
        assert 21 == await grid.counter("n").add()

    for seed in range(8 if kind in ("changed", "truncated") else 1):
        play(tmp_path / str(seed), partial(scene, Random(seed)))


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_removed_folder_is_restored(tmp_path: Path, is_stopped: bool, caplog) -> None:
    """A process that began another log in between comes back."""

    async def scene(machine: Machine) -> None:
        await machine.process().counter("n").add(5)
        shutil.rmtree(machine.folder)
        newcomer = machine.process().counter("n")
        assert 0 == await newcomer.get()
        if is_stopped:
            await machine.groups[0].close(5.0)
        await pause(1.1)

        assert [6, 7] == [await newcomer.add(), await machine.process().counter("n").add()]
        assert "shared_log.removed" in caplog.text

    play(tmp_path, scene)


def test_removing_a_damaged_log_begins_an_empty_one(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        await count_to(machine.process(), 20)
        await machine.kill_all()
        machine.change(10)
        old = machine.process().counter("n")
        with pytest.raises(UnavailableError):
            await old.get()
        shutil.rmtree(machine.folder)

        assert [1, 2] == [await old.add(), await machine.process().counter("n").add()]

    play(tmp_path, scene)


def test_tokens_rise_though_the_folder_is_lost_with_all_processes(tmp_path: Path) -> None:
    """By the wall clock."""

    async def scene(machine: Machine) -> None:
        last = await token_of(machine.process())
        await machine.kill_all()
        shutil.rmtree(machine.folder)
        await pause(0.01)
        assert await token_of(machine.process()) > last

    play(tmp_path, scene)


# -- clocks, disks and failures ------------------------------------------------------------------


def test_after_a_reboot_with_a_wrong_clock_tokens_rise_and_leases_expire(tmp_path: Path) -> None:
    """The log's time must not stand still until the machine has run for as long as before."""

    async def scene(machine: Machine) -> None:
        machine.offset = 86_400.0
        last = await token_of(machine.process())
        await machine.reboot(wall=1.0)
        grid = machine.process()
        await grid.counter("n").get()
        await pause(60)

        token = await machine.process().lock("leased", lease=1.0).acquire()
        began_at = machine.monotonic()
        assert await grid.lock("leased").acquire(wait=5.0) > token > last
        assert 1.0 <= machine.monotonic() - began_at < 1.1

    play(tmp_path, scene)


@pytest.mark.parametrize("offset", [-100.0, 100.0])
def test_processes_with_different_clocks_share_one_counter(tmp_path: Path, offset: float) -> None:
    async def scene(machine: Machine) -> None:
        other = Machine(tmp_path, machine.clock)
        other.offset = offset
        try:
            counters = [one.process().counter("n") for one in (machine, other)]
            values = [await counter.add() for _ in range(10) for counter in counters]
        finally:
            await other.kill_all()

        assert list(range(1, 21)) == values

    play(tmp_path, scene)


def test_a_full_disk_is_named_and_nothing_is_half_applied(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        grid = machine.process()
        counter, register = grid.counter("n"), grid.register("r")
        await counter.add()
        connection = machine.groups[0]._replica._file._connection
        connection.execute("pragma max_page_count = 1").fetchall()

        calls = [counter.add(), register.set("x" * 100_000), counter.add()]  # One transaction.
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, UnavailableError)
            assert f"{machine.folder}: No space left" in str(error)
        assert (1, None) == (await counter.get(), await register.get())

        connection.execute("pragma max_page_count = 1000").fetchall()
        assert [2, 3] == [await machine.process().counter("n").add(), await counter.add()]

    play(tmp_path, scene)


def test_a_network_file_system_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_replica, "file_system", lambda _: "nfs4")

    async def scene(machine: Machine) -> None:
        with pytest.raises(ConfigError, match="is on nfs4"):
            await machine.process().counter("n").add()

    play(tmp_path, scene)


def test_a_later_format_is_refused(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        with patch.object(host_replica, "FORMAT", 3):
            await machine.process().counter("n").add()
        with pytest.raises(ConfigError, match="has format 3"):
            await machine.process().counter("n").get()

    play(tmp_path, scene)


def test_a_folder_of_another_user_is_refused(tmp_path: Path) -> None:
    """Anybody can recreate a folder that a cleaner removed from the temporary directory."""

    async def scene(machine: Machine) -> None:
        await machine.process().counter("n").add()
        with patch.object(os, "geteuid", lambda: os.getuid() + 1), pytest.raises(ConfigError):
            await machine.process().counter("n").get()

    play(tmp_path, scene)


def test_a_state_that_an_exception_left_half_changed_is_loaded_again(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        await counter.add()
        with (
            patch.object(ConsistentMachine, "apply", side_effect=MemoryError),
            pytest.raises(IndeterminateError),
        ):
            await counter.add()
        assert 2 == await counter.get()

    play(tmp_path, scene)


# -- sessions and tasks --------------------------------------------------------------------------


def test_a_released_lock_leaves_the_session_to_its_other_users(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        consistent, group = machine.process(), machine.groups[0]
        session = await group.session("other")
        async with consistent.lock("l"):
            pass
        await pause(5.0)
        assert await group.session("other") == session
        group.release_session("other")
        await pause(5.0)
        assert await group.session("other") != session

    play(tmp_path, scene)


def test_a_loop_of_reads_lets_other_tasks_run(tmp_path: Path) -> None:
    """A read on Raft yields to the event loop, so code that polls has to work here too."""

    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("c")
        await counter.get()

        async with asyncio.TaskGroup() as group:
            group.create_task(counter.add(1))
            assert 1 in [await counter.get() for _ in range(20)]

    play(tmp_path, scene)


def test_a_stop_fails_the_calls_that_wait_for_a_session(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        calls = asyncio.gather(counter.add(), counter.add(), return_exceptions=True)
        asyncio.get_running_loop().call_soon(machine.groups[0].stop)
        assert all(isinstance(one, CacheError) for one in await asyncio.wait_for(calls, 1))

    play(tmp_path, scene)


@pytest.mark.sockets
async def test_close_waits_for_the_abort_of_another_task() -> None:
    async def close() -> None:
        await node.close()
        assert node._part._closed.is_set()

    async with Node() as node:
        await asyncio.gather(node.abort(), close())


@pytest.mark.parametrize("turns", [1, 2, 3])
def test_a_command_survives_the_end_of_its_scope(tmp_path: Path, turns: int) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        await counter.add()
        call = asyncio.ensure_future(counter.add())
        for _ in range(turns):
            await asyncio.sleep(0)
        machine.groups[0].stop()
        await machine.scopes[0].close()
        with suppress(CacheError):
            assert await call == 2

    play(tmp_path, scene)


def test_a_session_is_dead_when_the_system_closed_its_file(tmp_path: Path) -> None:
    one, other = SessionFiles(tmp_path, "g"), SessionFiles(tmp_path, "g")
    one.begin(7)
    assert other.dead() == []
    one.end()
    assert other.dead() == [7]
    other.remove(7)
    assert list(tmp_path.iterdir()) == []


def test_sessions_of_a_group_whose_name_begins_alike_are_left_alone(tmp_path: Path) -> None:
    """Files of "main-3" stay when an application goes from four groups to one."""
    SessionFiles(tmp_path, "main-3").begin(17)

    assert SessionFiles(tmp_path, "main").dead() == []
