"""Calls on a shared log end with the right value or a named error, whatever fails beneath them."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count, product
from pathlib import Path
from unittest.mock import patch

import pytest

from cache.cluster import Node
from cache.cluster.consistent import shared_replica
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.consistent.machine import ConsistentMachine
from cache.errors import CacheError, IndeterminateError, OperationTimeoutError, UnavailableError
from tests.unit.cluster.consistent.groups import pause
from tests.unit.cluster.consistent.test_shared_damage import IN_PLACE, Oracle, damage
from tests.unit.cluster.consistent.test_shared_group import Machine, play


@pytest.fixture(autouse=True, params=[-1, 10_000], ids=["large", "small"])
def _state_size(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    monkeypatch.setattr(shared_replica, "INLINE_BYTES_MAX", request.param)
    for name in "fsync", "fdatasync":
        monkeypatch.setattr(os, name, lambda _: None, raising=False)


async def lag(machine: Machine, rotations: int) -> list[Consistent]:
    """Return a process that lags and one that has counted to `rotations + 1`."""
    late, writer = machine.process(), machine.process()
    await late.counter("n").add()
    await writer.counter("n").get()
    for _ in range(rotations):
        machine.groups[1]._replica._end_file()
        await writer.counter("n").add()
    return [late, writer]


@pytest.mark.parametrize("rotations", [1, 2])
@pytest.mark.parametrize("kind", [*IN_PLACE, "removed"])
def test_a_lagging_process_never_replaces_a_damaged_file(
    tmp_path: Path, rotations: int, kind: str
) -> None:
    async def scene(at: int, call: str, machine: Machine) -> None:
        grids, oracle = await lag(machine, rotations), Oracle(rotations + 1, " is damaged")
        damage(machine.file, kind, ("newest", at), {"newest": b"", "previous": b""})
        await oracle.check(grids[0], call)
        await pause(3.5)
        assert all([await oracle.check(grid, "add") for grid in grids])

    for at, call in product([0, 40, 100], ["get", "add"]):
        play(tmp_path / f"{at}{call}", partial(scene, at, call))


@pytest.mark.slow
@pytest.mark.parametrize("rotations", [1, 2])
@pytest.mark.parametrize(
    ("code", "length"), [(errno.EIO, 1), (errno.EMFILE, 3), (errno.ENOSPC, 999)]
)
def test_any_system_call_may_fail(tmp_path: Path, rotations: int, code: int, length: int) -> None:
    made: list[object] = []

    def fail(first: int, real: Callable[..., object], *arguments: object) -> object:
        made.append(real)
        if first < len(made) <= first + length:
            raise OSError(code, "injected")
        return real(*arguments)

    async def scene(first: int, machine: Machine) -> None:
        grids, oracle = await lag(machine, rotations), Oracle(rotations + 1, "injected")
        machine.groups[1]._replica._end_file()
        with pytest.MonkeyPatch.context() as patches:
            for name in "open", "pread", "pwrite", "write", "listdir", "link", "fstat", "dup":
                patches.setattr(os, name, partial(fail, first, getattr(os, name)))
            for call in "add", "get":
                await oracle.check(grids[0], call)
        assert all([await oracle.check(grid, "add") for grid in (*grids, machine.process())])

    for first in count():
        made.clear()
        play(tmp_path / str(first), partial(scene, first))
        if len(made) <= first:
            break


def test_rotations_during_a_check_are_not_reported_as_a_removal(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(machine: Machine) -> None:
        late, writer = await lag(machine, 0)
        replica, rotations = machine.groups[0]._replica, iter(range(3))
        catch_up = replica.catch_up

        async def catch_up_and_stall() -> None:
            await catch_up()
            if next(rotations, None) is not None:
                machine.groups[1]._replica._end_file()
                await writer.counter("n").add()

        with patch.object(replica, "catch_up", catch_up_and_stall):
            await replica.look_after()

        assert "shared_log.removed" not in caplog.text
        assert 4 == await late.counter("n").get()

    play(tmp_path, scene)


def test_a_stop_fails_the_calls_that_wait_for_a_session(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        calls = asyncio.gather(counter.add(), counter.add(), return_exceptions=True)
        asyncio.get_running_loop().call_soon(machine.groups[0].stop)
        assert all(isinstance(one, CacheError) for one in await asyncio.wait_for(calls, 1))

    play(tmp_path, scene)


def test_calls_end_while_the_disk_hangs(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        counter, group = machine.process().counter("n"), machine.groups[0]
        group._replica._run_exclusively(pause(100))
        with pytest.raises(OperationTimeoutError):
            await asyncio.wait_for(group.command(b"", deadline=machine.monotonic() + 1), 2)
        for call in counter.get, group.session:
            with pytest.raises(UnavailableError, match="deadline"):
                await call()

    play(tmp_path, scene)


def test_a_state_machine_that_raises_halts_the_replica(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        with (
            patch.object(ConsistentMachine, "apply", side_effect=KeyError),
            pytest.raises(IndeterminateError, match="halted"),
        ):
            await counter.add()
        with pytest.raises(UnavailableError, match="halted"):
            await counter.get()

    play(tmp_path, scene)


@pytest.mark.sockets
async def test_close_waits_for_the_abort_of_another_task() -> None:
    async def close() -> None:
        await node.close()
        assert node._closed.is_set()

    async with Node() as node:
        await asyncio.gather(node.abort(), close())


def test_a_group_may_be_stopped_while_it_verifies_its_log(tmp_path: Path) -> None:
    """One task aborts a node that another task closes."""

    async def scene(machine: Machine) -> None:
        await machine.process().counter("n").add()
        group = machine.groups[0]

        async def verify(_: object) -> bool:
            group.stop()
            return True

        with patch.object(shared_replica, "in_thread", verify):
            await group.close(5.0)
        assert 1 == await machine.process().counter("n").get()

    play(tmp_path, scene)


def test_a_state_machine_that_cannot_restore_halts_the_replica(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        with (
            patch.object(ConsistentMachine, "restore", side_effect=[KeyError, None]),
            pytest.raises(UnavailableError, match="halted"),
        ):
            await counter.get()
        assert machine.groups[0].info().halted

    play(tmp_path, scene)


@pytest.mark.parametrize("turns", [1, 2, 3])
def test_a_command_survives_the_end_of_its_scope(tmp_path: Path, turns: int) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        await counter.add()
        await pause(0.3)  # The background flush ends.
        call = asyncio.ensure_future(counter.add())
        for _ in range(turns):
            await asyncio.sleep(0)
        machine.groups[0].stop()
        await machine.scopes[0].close()
        with suppress(CacheError):
            assert await call == 2

    play(tmp_path, scene)


@pytest.mark.parametrize("error_type", [TimeoutError, RuntimeError])
def test_a_replica_halts_if_an_alarm_makes_it_drop_records(
    tmp_path: Path, error_type: type[Exception]
) -> None:
    """It would otherwise give out a number twice."""

    async def scene(machine: Machine) -> None:
        healthy, interrupted = (machine.process().counter("n") for _ in range(2))
        await interrupted.add()
        await healthy.add()
        replica = machine.groups[1]._replica
        read = replica._log.read

        def read_and_raise() -> None:
            read()
            raise error_type

        with patch.object(replica._log, "read", read_and_raise), pytest.raises(UnavailableError):
            await replica.catch_up()

        with pytest.raises(UnavailableError, match="halted"):
            await interrupted.add()
        assert 3 == await healthy.add()

    play(tmp_path, scene)


@pytest.mark.parametrize("exit_type", [SystemExit, KeyboardInterrupt, BaseException])
def test_an_interrupted_replica_never_replaces_the_log(
    tmp_path: Path, exit_type: type[BaseException]
) -> None:
    """A signal handler raises after the replica has read the others' records, and before it applies them."""

    async def scene(machine: Machine) -> None:
        healthy, interrupted = (machine.process().counter("n") for _ in range(2))
        await interrupted.add()
        for _ in range(3):
            await healthy.add()
        replica = machine.groups[1]._replica

        with patch.object(replica, "_apply", side_effect=exit_type), pytest.raises(exit_type):
            await replica.catch_up()

        with pytest.raises(UnavailableError, match="halted"):
            await interrupted.add()
        await machine.groups[1].close(5.0)
        assert 5 == await healthy.add()

    play(tmp_path, scene)
