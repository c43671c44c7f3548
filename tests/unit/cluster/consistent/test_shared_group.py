"""A host's shared log when its files are damaged, truncated or removed, or the disk is full."""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import secrets
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from cache.background import LoopThread, submit, wait_for
from cache.clock import Clock, FrozenClock
from cache.cluster.consistent import shared_replica
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.consistent.machine import ConsistentMachine
from cache.cluster.consistent.shared_group import SharedGroup
from cache.cluster.consistent.shared_log import SharedLog
from cache.cluster.consistent.shared_state import LEAP
from cache.cluster.scope import Scope
from cache.errors import ConfigError, IndeterminateError, RejectedError, UnavailableError
from cache.testing.sim import World, run_simulation
from cache.threads import in_thread
from tests.unit.cluster.consistent.groups import pause


class Machine:
    """One life of a machine, and processes on it."""

    def __init__(self, folder: Path, clock: Clock, boot: str = "one", *, wall: float = 1e9) -> None:
        self.folder = folder / "app" / "log"
        self.clock, self.boot, self.offset = clock, boot, 0.0
        self._wall = wall
        self.groups: list[SharedGroup] = []
        self.scopes: list[Scope] = []

    def monotonic(self) -> float:
        return self.clock.monotonic() + self.offset

    def wall(self) -> float:
        return self._wall + self.clock.monotonic()

    def process(self) -> Consistent:
        """Start another process."""
        scope = Scope("p")
        group = SharedGroup(
            "main",
            self.folder,
            ConsistentMachine(),
            ttl=2.0,
            boot=self.boot,
            clock=self,
            scope=scope,
        )
        self.groups.append(group)
        self.scopes.append(scope)
        return Consistent(
            lambda _: group, self, scope, info=dict, give_up=lambda _, uuid, __: group.give_up(uuid)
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
            await scope.close()
        self.groups, self.scopes = [], []

    async def reboot(self, boot: str, *, wall: float) -> None:
        """Start again, with a monotonic clock near 0."""
        await self.kill_all()
        self.boot, self.offset = boot, 1.0 - self.clock.monotonic()
        self._wall = wall - self.clock.monotonic()

    @property
    def file(self) -> Path:
        """The latest file."""
        return max(self.folder.glob("main.*[0-9]"), key=lambda path: int(path.suffix[1:]))

    def change(self, at: int) -> None:
        """Change a byte of the latest file."""
        data = bytearray(self.file.read_bytes())
        data[at] ^= 1
        with self.file.open("r+b") as file:
            file.write(data)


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


def test_damage_is_mended_by_who_has_it_in_memory(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        grid = machine.process()
        for _ in range(20):
            await grid.counter("n").add()
        machine.change(machine.file.stat().st_size // 2)

        newcomer = machine.process()
        with pytest.raises(UnavailableError, match=r"main\.1 is damaged"):
            await newcomer.counter("n").get()
        await pause(1.1)
        assert await newcomer.counter("n").add() == 21
        assert await grid.counter("n").get() == 21

    play(tmp_path, scene)


BEGINNING = [0, 7, 8, 16, 20, 24, 40, 60, 100]
"""Bytes of the mark, of the head's frame, of the head, and of the state."""


@pytest.mark.parametrize("at", BEGINNING)
def test_a_damaged_beginning_is_mended_by_who_has_everything_in_memory(
    tmp_path: Path, at: int
) -> None:
    """After a rotation it is the whole state, and nothing can be appended that a newcomer finds."""

    async def scene(machine: Machine) -> None:
        grids = [machine.process(), machine.process()]
        for grid in grids:
            await grid.counter("n").add(5)
        machine.groups[0]._replica._end_file()
        assert [10, 10] == [await grid.counter("n").get() for grid in grids]
        machine.change(at)

        newcomer = machine.process()
        with pytest.raises(UnavailableError, match=r"main\.2 is damaged"):
            await newcomer.counter("n").get()
        assert await grids[0].counter("n").add() == 11
        await pause(1.1)
        assert await newcomer.counter("n").add() == 12
        assert await grids[1].counter("n").get() == 12
        await pause(0.5)  # Flushed.
        assert {path.name for path in machine.folder.glob("main.*")} == {
            "main.3",
            "main.3.flushed",
            "main.3.one.witness",
        }

    play(tmp_path, scene)


@pytest.mark.parametrize("at", BEGINNING)
def test_a_damaged_beginning_that_nobody_can_mend_is_given_up_by_its_uuid(
    tmp_path: Path, at: int
) -> None:
    async def scene(machine: Machine) -> None:
        last = await token_of(machine.process())
        await machine.kill_all()
        machine.change(at)

        grid = machine.process()
        with pytest.raises(UnavailableError, match=r"main\.1 is damaged.*give_up"):
            await grid.counter("n").add()
        info = machine.groups[0].info()
        assert info.shared_log == str(machine.folder / "main.1")
        with pytest.raises(RejectedError, match="is not"):
            await grid.give_up("main", "")
        await pause(0.01)
        await grid.give_up("main", info.uuid)
        assert await token_of(grid) > last

    play(tmp_path, scene)


@pytest.mark.parametrize("kept", [0, 100, 500])
def test_a_truncated_log_keeps_nobody_waiting(tmp_path: Path, kept: int) -> None:
    """After a truncation, new records land before the readers' offsets, where no reader looks."""

    async def scene(machine: Machine) -> None:
        grids = [machine.process(), machine.process()]
        for _ in range(10):
            for grid in grids:
                await grid.counter("n").add()
        assert await grids[0].counter("n").get() == 20
        os.truncate(machine.file, kept)

        calls = [grid.counter("n").add() for grid in grids]
        assert sorted(await asyncio.wait_for(asyncio.gather(*calls), 3)) == [21, 22]
        assert await machine.process().counter("n").get() == 22

    play(tmp_path, scene)


@pytest.mark.parametrize("is_ended", [False, True])
def test_nobody_answers_or_goes_on_without_a_damaged_record(tmp_path: Path, is_ended: bool) -> None:
    """It was damaged before the other process read it."""

    async def scene(machine: Machine) -> None:
        grid, other = machine.process(), machine.process()
        assert (await grid.counter("n").add(), await other.counter("n").add()) == (1, 2)
        assert await grid.counter("n").add() == 3
        machine.change(-1)
        if is_ended:
            machine.groups[0]._replica._end_file()
        with pytest.raises(IndeterminateError, match="has changed"):
            await other.counter("n").add(10)
        await pause(1.1)
        wanted = 3 if is_ended else 13  # Nothing counts behind an end.
        assert [wanted] * 2 == [await one.counter("n").get() for one in (grid, other)]

    play(tmp_path, scene)


@pytest.mark.parametrize("part", [0.0, 0.1, 0.3, 0.5, 0.7, 0.99])
def test_who_leaves_in_order_mends_damage_that_nobody_has_read(tmp_path: Path, part: float) -> None:
    """No process has the state in memory afterwards."""

    async def scene(machine: Machine) -> None:
        grids = [machine.process(), machine.process()]
        for _ in range(10):
            for grid in grids:
                await grid.counter("n").add()
        last = await token_of(grids[0])
        assert await grids[1].counter("n").get() == 20
        machine.change(int(machine.file.stat().st_size * part))
        await machine.stop_all()

        grid = machine.process()
        assert await grid.counter("n").get() == 20
        assert await token_of(grid) > last

    play(tmp_path, scene)


def test_who_leaves_in_order_goes_on_with_a_whole_file(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        for number in range(3):
            assert await machine.process().counter("n").add() == number + 1
            await machine.stop_all()
        assert machine.file.name == "main.1"

    play(tmp_path, scene)


def test_damage_that_nobody_can_mend_is_said_until_it_is_given_up(tmp_path: Path) -> None:
    """Nothing acknowledged is dropped in silence, and tokens rise all the same."""

    async def scene(machine: Machine) -> None:
        grid = machine.process()
        for _ in range(20):
            await grid.counter("n").add()
        last = await token_of(grid)
        await machine.kill_all()
        machine.change(machine.file.stat().st_size // 2)

        grid = machine.process()
        for _ in range(3):
            with pytest.raises(UnavailableError, match="give_up"):
                await grid.counter("n").add()
            await pause(1.0)
        info = machine.groups[0].info()
        assert info.halted is not None
        with pytest.raises(RejectedError, match="is not"):
            await grid.give_up("main", "another")
        await grid.give_up("main", info.uuid)
        assert 0 < await grid.counter("n").get() < 20
        assert await token_of(grid) > last
        with pytest.raises(RejectedError, match="nothing to give up"):
            await grid.give_up("main", machine.groups[0].info().uuid)

    play(tmp_path, scene)


@pytest.mark.parametrize("kept", [0, 400, 700, 1000])
def test_after_a_power_cut_there_is_a_state_that_was_and_tokens_rise(
    tmp_path: Path, kept: int
) -> None:
    """Whatever reached the disk; and though the wall clock went back by years, if anything did."""

    async def scene(machine: Machine) -> None:
        grid = machine.process()
        for number in range(20):
            await grid.counter("a").add()
            await grid.counter("b").add()
            if number == 10:
                held = await grid.lock("y").acquire()
        last = await token_of(grid)
        data = machine.file.read_bytes()
        assert len(data) > 1200
        await machine.reboot("two", wall=2e9 if kept == 0 else 1.0)
        machine.file.write_bytes(data[:kept] + bytes(50))

        grid = machine.process()
        a, b = await grid.counter("a").get(), await grid.counter("b").get()
        assert 0 <= a - b <= 1
        assert (a > 0) == (kept > 0)
        assert await token_of(grid) > last
        assert await grid.lock("y").acquire(wait=5) > held

    play(tmp_path, scene)


@pytest.mark.parametrize("left", [b"", bytes(100), b"only the beginning of it"])
def test_the_file_before_is_read_if_the_latest_did_not_reach_the_disk(
    tmp_path: Path, left: bytes
) -> None:
    """It is removed only when the latest one is there."""

    async def scene(machine: Machine) -> None:
        grid = machine.process()
        assert await grid.counter("n").add(5) == 5
        last = await token_of(grid)
        machine.groups[0]._replica._end_file()
        await grid.counter("n").add()
        assert machine.file.name == "main.2"
        await machine.reboot("two", wall=1.0)
        machine.file.write_bytes(left)

        grid = machine.process()
        assert await grid.counter("n").get() == 5
        assert await token_of(grid) > last
        assert machine.file.name == "main.3"

    play(tmp_path, scene)


def test_entries_that_were_on_the_disk_are_missed_after_a_reboot(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        grid = machine.process()
        for _ in range(20):
            await grid.counter("n").add()
        await pause(1.0)  # Flushed.
        for _ in range(2):  # The second one knows that.
            await grid.counter("n").add()
        size = machine.file.stat().st_size
        await machine.reboot("two", wall=2e9)
        machine.change(size // 2)
        with pytest.raises(UnavailableError, match="damaged"):
            await machine.process().counter("n").get()

    play(tmp_path, scene)


def test_leases_expire_after_a_reboot_without_a_boot_id(tmp_path: Path) -> None:
    """The log's time must not stand still until the machine has run for as long as before."""

    async def scene(machine: Machine) -> None:
        await token_of(machine.process())
        await machine.stop_all()
        machine.offset += 86_400.0
        last = await token_of(machine.process())
        await machine.stop_all()
        machine.offset -= 86_400.0

        grid = machine.process()
        assert await grid.lock("leased", lease=1.0).acquire() > last + LEAP
        await machine.process().lock("leased").acquire(wait=5.0)

    play(tmp_path, scene)


@pytest.mark.parametrize(("offset", "boot"), [(-100.0, "one"), (100.0, "one"), (0.0, "hidden")])
def test_processes_that_disagree_about_a_reboot_share_one_counter(
    tmp_path: Path, offset: float, boot: str
) -> None:
    """A process with another clock or boot id takes a file in use for one from before a reboot."""

    async def scene(machine: Machine) -> None:
        other = Machine(tmp_path, machine.clock, boot)
        other.offset = offset
        try:
            counters = [one.process().counter("n") for one in (machine, other)]
            values = [await counter.add() for _ in range(10) for counter in counters]
        finally:
            await other.kill_all()

        assert list(range(1, 21)) == values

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


def test_what_was_written_behind_an_end_is_written_again(tmp_path: Path) -> None:
    """It was not applied there, and is applied once."""

    async def scene(machine: Machine) -> None:
        one, other = machine.process(), machine.process()
        assert (await one.counter("n").add(), await other.counter("n").add()) == (1, 2)
        machine.groups[0]._replica._end_file()
        assert await asyncio.wait_for(other.counter("n").add(), 10) == 3
        assert await one.counter("n").get() == 3

    play(tmp_path, scene)


def test_who_began_another_log_beside_a_removed_one_comes_back(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        grid = machine.process()
        await grid.counter("n").add(5)
        shutil.rmtree(machine.folder)
        newcomer = machine.process()
        assert await newcomer.counter("n").get() == 0
        await pause(2.1)
        assert [5, 5] == [await one.counter("n").get() for one in (grid, newcomer)]
        assert await newcomer.counter("n").add() == 6
        assert await grid.counter("n").get() == 6

    play(tmp_path, scene)


def test_a_full_disk_is_named_and_nothing_is_half_applied(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        grid = machine.process()
        counter, register = grid.counter("n"), grid.register("r")
        await counter.add()
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (machine.file.stat().st_size + 300, hard))
        try:
            calls = [counter.add(), register.set("x" * 1000), counter.add()]  # One record.
            for error in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(error, UnavailableError)
                assert str(machine.folder) in str(error)
            assert (await counter.get(), await register.get()) == (1, None)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert await machine.process().counter("n").add() == 2
        assert await counter.add() == 3

    play(tmp_path, scene)


@pytest.mark.parametrize(("missing", "is_applied"), [(1, True), (2, False)])
def test_a_torn_record_is_called_rejected_only_if_the_next_one_cannot_complete_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, missing: int, is_applied: bool
) -> None:
    """The record of a session's second command ends with `finished_through`, which is 1."""
    monkeypatch.setattr(secrets, "token_bytes", lambda size: b"\x01" + os.urandom(size - 1))
    write = os.write

    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        await counter.add()

        with monkeypatch.context() as patches:
            patches.setattr(os, "write", lambda file, data: write(file, data[:-missing]))
            with pytest.raises(IndeterminateError if is_applied else UnavailableError):
                await counter.add(10)

        assert (12 if is_applied else 2) == await counter.add()

    play(tmp_path, scene)


def test_a_large_state_is_written_and_read_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And all that is said meanwhile is kept."""
    monkeypatch.setattr(shared_replica, "INLINE_BYTES_MAX", 1000)
    monkeypatch.setattr(shared_replica, "FILE_BYTES_MAX", 3000)
    threads = list[str]()

    async def noted(call: Callable[..., object], *arguments: object) -> object:
        threads.append(call.__name__)
        await pause(0.1)
        return await in_thread(call, *arguments)

    monkeypatch.setattr(shared_replica, "in_thread", noted)

    async def scene(machine: Machine) -> None:
        grids = [machine.process(), machine.process()]

        async def write(number: int) -> None:
            for key in range(100):
                await grids[number].map("m").set(f"{number}.{key}", "x" * 20)

        await asyncio.gather(write(0), write(1))
        entries = [item async for item in machine.process().map("m").items()]
        assert len(entries) == 200

    play(tmp_path, scene)
    assert {"snapshot", "make", "_restore", "flush"} == set(threads)


def test_a_long_file_is_rotated_as_soon_as_the_state_fits_on_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file that waited for more space than that would grow until it filled the disk."""
    monkeypatch.setattr(shared_replica, "FILE_BYTES_MAX", 3000)
    value = "x" * 200_000

    async def scene(machine: Machine) -> None:
        register = machine.process().register("r")
        monkeypatch.setattr(SharedLog, "free_bytes", lambda _: len(value) // 2)
        for _ in range(5):
            await register.set(value)
        assert "main.1" == machine.file.name

        monkeypatch.setattr(SharedLog, "free_bytes", lambda _: 4 * len(value))
        await register.set(value)
        assert value == await register.get()

        assert machine.file.stat().st_size < 2 * len(value)

    play(tmp_path, scene)


def test_a_network_file_system_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_replica, "file_system", lambda *_: "nfs4")

    async def scene(machine: Machine) -> None:
        with pytest.raises(ConfigError, match="is on nfs4"):
            await machine.process().counter("n").add()

    play(tmp_path, scene)


def test_a_read_fails_if_a_large_state_cannot_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async def scene(machine: Machine) -> None:
        await machine.process().counter("c").add(1)
        await machine.reboot("two", wall=2e9)
        counter = machine.process().counter("c")
        with monkeypatch.context() as patch:
            patch.setattr(shared_replica, "INLINE_BYTES_MAX", 0)
            patch.setattr(SharedLog, "make", refuse)
            with pytest.raises(UnavailableError, match="No space left"):
                await counter.get()
        assert 1 == await counter.get()

    play(tmp_path, scene)


def test_a_large_state_survives_the_removal_of_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_replica, "INLINE_BYTES_MAX", 0)

    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("c")
        await counter.add(1)
        number = int(machine.file.suffix[1:])
        shutil.rmtree(machine.folder)
        await machine.groups[0]._replica.look_after()

        assert 2 == await counter.add(1)
        assert f".{number + 1}" == machine.file.suffix

    play(tmp_path, scene)


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_lone_process_restores_its_folder(tmp_path: Path, is_renamed: bool) -> None:
    async def scene(machine: Machine) -> None:
        await machine.process().counter("c").add(10)
        if is_renamed:
            machine.folder.rename(tmp_path / "moved")
            await machine.process().counter("c").get()  # It creates another file of the same name.
        else:
            shutil.rmtree(machine.folder)
        await pause(10)

        assert 10 == await machine.process().counter("c").get()

    play(tmp_path, scene)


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


@pytest.mark.slow
@pytest.mark.parametrize("inline_bytes", [100_000, 500], ids=["small_state", "large_state"])
async def test_a_busy_process_keeps_up_with_a_fast_writer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, inline_bytes: int
) -> None:
    """The writer has its own loop, and fills two files during each iteration of the reader's loop."""
    monkeypatch.setattr(shared_replica, "FILE_BYTES_MAX", 4000)
    monkeypatch.setattr(shared_replica, "INLINE_BYTES_MAX", inline_bytes)
    monkeypatch.setattr(shared_replica, "SUCCESSOR_TIMEOUT", 0.0)
    clock, other_loop = FrozenClock(), LoopThread()
    here, there = Machine(tmp_path, clock), Machine(tmp_path, clock)
    busy, bulk = here.process().map("m"), there.process().map("bulk")
    blocking: asyncio.Handle

    async def fill_files() -> None:
        for _ in range(9):
            await bulk.set("k", bytes(1000))

    def block() -> None:
        nonlocal blocking
        wait_for(submit(other_loop.loop(), fill_files))
        clock.advance(0.001)
        blocking = asyncio.get_running_loop().call_soon(block)

    blocking = asyncio.get_running_loop().call_soon(block)
    try:
        await busy.set("a", 1)
        assert 1 == await busy.get("a")
    finally:
        blocking.cancel()
        await here.stop_all()
        wait_for(submit(other_loop.loop(), there.stop_all))
        other_loop.stop()
