"""Enumerates damage to a shared log: file, kind, position, moment, and the next action.

A call returns the right value or an error that names the damage, and it never hangs. The error lasts only if
no process has all witnessed records in memory.
"""

from __future__ import annotations

import asyncio
import errno
import shutil
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest

from cache.cluster.consistent import shared_log
from cache.cluster.consistent.consistent import Consistent
from cache.cluster.consistent.log_witness import LogWitness
from cache.errors import IndeterminateError, UnavailableError
from tests.unit.cluster.consistent.groups import pause
from tests.unit.cluster.consistent.test_shared_group import Machine, play, token_of

IN_PLACE = ["flipped", "zeroed", "zeroed_to_end", "truncated"]
WHOLE = ["removed", "older_copy", "older_copy_renamed", "same_copy_renamed", "previous_file"]
POSITIONS = [
    *product(["start"], [0, 9, 30]),  # The mark, the head's frame, the head.
    *product(["records"], [-20, 0, 20]),  # The state, the first record.
    *product(["newest"], [0, 9, 11, 14]),  # Its mark, its length twice, its checksum.
    *product(["end"], [-10, -1]),
]
ACTIONS = [*product(["writer", "other", "newcomer"], ["get", "add"]), ("all", "stop")]


@pytest.fixture(autouse=True)
def _skip_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_log, "sync_data", lambda _: None)
    monkeypatch.setattr(shared_log, "sync_folder", lambda _: None)


def damage(path: Path, kind: str, position: tuple[str, int], copies: dict[str, bytes]) -> None:
    """Damage a file. `copies` has its earlier contents, and `position` counts from the end of one."""
    data = path.read_bytes()
    at = max(0, min(len(copies[position[0]]) + position[1], len(data) - 1))
    if kind.endswith(("removed", "renamed")):
        path.unlink()
    contents = {
        "flipped": data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :],
        "zeroed": (data[:at] + bytes(24) + data[at + 24 :])[: len(data)],
        "zeroed_to_end": data[:at].ljust(len(data), b"\0"),
        "truncated": data[:at],
        "older_copy": copies["newest"],
        "same_copy": data,
        "previous_file": copies["previous"],
    }
    if kind != "removed":
        path.write_bytes(contents[kind.removesuffix("_renamed")])


class Oracle:
    """Tracks the values that the counter may have."""

    def __init__(self, value: int, cause: str = "main.2 is damaged") -> None:
        self._cause = cause
        self._values = {value}

    async def check(self, grid: Consistent, call: str) -> bool:
        """Make a call and check its outcome; return whether it succeeded."""
        counter, step = grid.counter("n"), int(call == "add")
        after = {value + step for value in self._values}
        calls = asyncio.gather(counter.add() if step else counter.get(), return_exceptions=True)
        (outcome,) = await asyncio.wait_for(calls, 5)
        if isinstance(outcome, int):
            assert outcome in after
            self._values = {outcome}
            return True
        assert isinstance(outcome, UnavailableError | IndeterminateError)
        assert self._cause in str(outcome)
        if isinstance(outcome, IndeterminateError):
            self._values |= after
        return False


async def suffer(
    suffix: str,
    kind: str,
    moment: str,
    position: tuple[str, int],
    action: tuple[str, str],
    machine: Machine,
) -> None:
    """Write a log, damage it, and check all calls until it works again."""
    writer, other = machine.process(), machine.process()
    path, oracle = machine.folder / f"main.2{suffix}", Oracle(1110)
    await other.counter("n").add(10)
    await machine.groups[1]._replica.flush()
    copies = {"start": b"", "previous": (machine.folder / f"main.1{suffix}").read_bytes()}
    token = await token_of(writer)
    machine.groups[0]._replica._end_file()
    for name, amount in ("records", 100), ("newest", 1000):
        await other.counter("n").get()
        await machine.groups[1]._replica.flush()
        copies[name] = path.read_bytes()
        await writer.counter("n").add(amount)
    await machine.groups[0]._replica.flush()
    if moment == "read":
        await other.counter("n").get()
    elif moment != "unread":
        await (machine.stop_all() if moment == "stopped" else machine.kill_all())
    copies["end"] = path.read_bytes()
    # The intact witness of another file contradicts the log, and nothing shows which of them is right.
    is_harmless = bool(suffix) and (kind != "previous_file" or suffix == ".flushed")
    may_last = not machine.groups or bool(suffix)

    damage(path, kind, position, copies)

    if moment == "rebooted":
        await machine.reboot("two", wall=1.0)
    if action == ("all", "stop"):
        await machine.stop_all()
    grids = {"writer": writer, "other": other} if machine.groups else {}
    grids["newcomer"] = newcomer = machine.process()
    first = [(grids[action[0]], action[1])] if action[0] in grids else []
    for grid, call in [*first, *product(grids.values(), ["add", "get"])]:
        assert await oracle.check(grid, call) or not is_harmless
    await pause(3.5)
    if not all([await oracle.check(grid, "add") for grid in grids.values()]):
        assert may_last
        assert not is_harmless
        await newcomer.give_up("main", machine.groups[-1].info().uuid)
    assert await token_of(newcomer) > token


def cases(kind: str, moment: str) -> Iterator[tuple[tuple[str, int], tuple[str, str]]]:
    """Return the positions and actions that differ for this kind and moment."""
    actions = [one for one in ACTIONS if moment in ("read", "unread") or one[0] == "newcomer"]
    return product(POSITIONS if kind in IN_PLACE else POSITIONS[:1], actions)


@pytest.mark.parametrize("moment", ["stopped", "killed", "rebooted", "read", "unread"])
@pytest.mark.parametrize(
    "kind", [*WHOLE, *(pytest.param(one, marks=pytest.mark.slow) for one in IN_PLACE)]
)
@pytest.mark.parametrize("suffix", ["", ".one.witness"], ids=["log", "witness"])
def test_damage_gives_the_right_value_or_is_named(
    tmp_path: Path, suffix: str, kind: str, moment: str
) -> None:
    for position, action in cases(kind, moment):
        folder = tmp_path / "_".join(map(str, (*position, *action)))
        play(folder, partial(suffer, suffix, kind, moment, position, action))


@pytest.mark.parametrize("kind", [*WHOLE, *IN_PLACE])
def test_damage_to_the_receipts_is_harmless(tmp_path: Path, kind: str) -> None:
    play(tmp_path, partial(suffer, ".flushed", kind, "rebooted", ("end", -7), ("newcomer", "add")))


@pytest.mark.parametrize("kind", IN_PLACE)
@pytest.mark.parametrize("at", [1, 9, 14, 30])
def test_a_power_cut_during_a_flush_is_logged_and_is_no_damage(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    kind: str,
    at: int,
) -> None:
    def cut(_: int) -> None:
        raise OSError("power cut")

    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        await counter.add(5)
        await pause(1.0)
        copies = {"newest": machine.file.read_bytes(), "previous": b""}
        monkeypatch.setattr(shared_log, "sync_data", cut)
        await counter.add()
        await pause(0.3)
        await machine.reboot("two", wall=1.0)
        damage(machine.file, kind, ("newest", at), copies)

        assert 5 == await machine.process().counter("n").get()
        assert "shared_log.tail_discarded" in caplog.text

    play(tmp_path, scene)


def test_a_flush_without_a_free_descriptor_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        await counter.add()
        await pause(1.0)
        flush = Mock()
        flushing = Mock(side_effect=[OSError(errno.EMFILE, "too many open files"), flush])
        with monkeypatch.context() as patch:
            patch.setattr(shared_log.SharedLog, "flushing", flushing)
            await counter.add()
            await pause(1.0)

        flush.assert_called_once()

    play(tmp_path, scene)


def test_a_graceful_stop_restores_a_removed_folder(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        await machine.process().counter("n").add(5)
        shutil.rmtree(machine.folder)
        await machine.stop_all()

        assert 5 == await machine.process().counter("n").get()

    play(tmp_path, scene)


@pytest.mark.parametrize("paused", [0.0, 10.0])
def test_a_write_to_a_sealed_file_is_applied_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, paused: float
) -> None:
    """Another process replaces the file while the writer pauses, perhaps until its session ends."""

    async def scene(machine: Machine) -> None:
        counter, other = machine.process().counter("n"), machine.process().counter("n")
        await counter.add()
        replica = machine.groups[0]._replica
        with monkeypatch.context() as patch:
            patch.setattr(replica, "_advance", lambda: True)
            calls = asyncio.gather(counter.add(), return_exceptions=True)
            await pause(0.01)
            replica._log.seal(1)
            machine.offset += paused
            assert 12 == await other.add(10)

        (outcome,) = await calls

        assert isinstance(outcome, IndeterminateError) if paused else outcome == 2
        assert 12 == await counter.get()

    play(tmp_path, scene)


def test_a_process_that_opens_a_replaced_file_late_does_not_use_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process pauses before it opens the witness, which is sealed and removed meanwhile."""

    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("n")
        await counter.add(5)
        replica = machine.groups[0]._replica

        def open_late(path: Path) -> LogWitness:
            monkeypatch.undo()
            replica._log.seal(1)
            while not replica._advance():
                pass
            replica._log.flushing()()
            return LogWitness(path)

        monkeypatch.setattr(shared_log, "LogWitness", open_late)

        assert 6 == await machine.process().counter("n").add()
        assert (6, "main.2") == (await counter.get(), machine.file.name)

    play(tmp_path, scene)


def test_a_subscriber_misses_no_record_that_follows_a_recovery(tmp_path: Path) -> None:
    async def scene(machine: Machine) -> None:
        log = machine.process().log("l")
        for value in ("kept", "lost"):
            await log.append(value)
        last = (await log.read(1)).records[0]
        await machine.stop_all()
        machine.change(machine.file.read_bytes().index(b"lost"))
        grid = machine.process()
        with pytest.raises(UnavailableError):
            await grid.log("l").read()

        await grid.give_up("main", machine.groups[0].info().uuid)

        await grid.log("l").append_many(["new", "newer", "newest"])
        records = grid.log("l").subscribe(last.offset + 1, generation=last.generation)
        assert ["kept", "new"] == [(await anext(records)).value for _ in range(2)]

    play(tmp_path, scene)


@pytest.mark.parametrize("is_rotated", [False, True])
@pytest.mark.parametrize("at", [30, -1])
@pytest.mark.parametrize("gives_up", [False, True])
def test_the_damage_of_a_removed_folder_does_not_reach_the_next_log(
    tmp_path: Path, at: int, *, is_rotated: bool, gives_up: bool
) -> None:
    async def scene(machine: Machine) -> None:
        counter = machine.process().counter("other")
        await counter.add()
        if is_rotated:
            machine.groups[0]._replica._end_file()
        await counter.add()
        await machine.stop_all()
        machine.change(at)
        old = machine.process()
        with pytest.raises(UnavailableError):
            await old.counter("n").get()
        shutil.rmtree(machine.folder)

        if gives_up:
            await old.give_up("main", machine.groups[0].info().uuid)
        await machine.process().counter("n").add(1000)
        await pause(3.0)

        assert 1001 == await old.counter("n").add()
        await machine.stop_all()
        assert 1001 == await machine.process().counter("n").get()

    play(tmp_path, scene)
