"""Groups on an event loop, in virtual time: writes that take a while, fail, or never end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from unittest.mock import patch

import pytest

from cache.cluster.config.raft import RaftConfig
from cache.cluster.raft.messages import (
    AnyMessage,
    GroupId,
    ReplicaId,
)
from cache.cluster.raft.outputs import Persist, Persisted, Role, RoleChanged
from cache.cluster.raft.service import ReplicaRunner
from cache.cluster.raft.sessions import AppliedState, Effect
from cache.cluster.raft.status import bootstrap
from cache.errors import (
    CacheError,
    ClosedError,
    IndeterminateError,
    NoQuorumError,
    NotLeaderError,
    OperationTimeoutError,
    RejectedError,
)
from cache.runtime.clock import Clock
from cache.runtime.scope import Scope
from cache.testing.sim import World, run_simulation
from tests.support.simulations.raft.parts import Disk, Registers
from tests.unit.durable.worlds import wait

NAMES = ("a", "b", "c")
GROUP = GroupId("g")


class SlowDisk(Disk):
    """Storage that takes 3 ms, or fails."""

    def __init__(self, persisted: Persisted) -> None:
        super().__init__(persisted)
        self.error: OSError | None = None
        self.ahead: asyncio.Future[None] | None = None
        """The end of `write_ahead`; None if it takes no time."""

    async def write_later(self, persist: Persist) -> None:
        loop = asyncio.get_running_loop()
        done = loop.create_future()
        loop.call_later(0.003, done.set_result, None)
        await done
        if self.error is not None:
            raise self.error
        self.write(persist)


class Trio:
    """Three replicas on one loop."""

    def __init__(self, clock: Clock) -> None:
        self.scope = Scope("test")
        self.disks = {name: SlowDisk(bootstrap(NAMES)) for name in NAMES}
        self.groups: dict[str, ReplicaRunner] = {}
        self.registers: dict[str, Registers] = {}
        self.roles: list[tuple[str, RoleChanged]] = []
        self.cut: set[str] = set()
        self._clock = clock
        self._changed = asyncio.Event()
        for name in NAMES:
            self.start(name)

    def start(self, name: str, *, in_memory: bool = False) -> None:
        if name in self.groups:
            self.groups[name].close()
        self.registers[name] = Registers()
        self.groups[name] = ReplicaRunner(
            GROUP,
            ReplicaId(name),
            config=RaftConfig(snapshot_interval=5, snapshot_trailing=1, waiting_max=3),
            persisted=self.disks[name].read(),
            storage=None if in_memory else Storage(self.disks[name]),
            state=AppliedState(self.registers[name]),
            send=lambda to, message: self.send(name, to, message),
            on_role=lambda change: self.note(name, change),
            clock=self._clock,
            rng=Random(name),
            scope=self.scope,
        )
        self.groups[name].start()

    def note(self, name: str, change: RoleChanged) -> None:
        self.roles.append((name, change))
        self._changed.set()

    def send(self, source: str, to: str, message: AnyMessage) -> None:
        def arrive() -> None:
            if source not in self.cut and to not in self.cut:
                self.groups[to].receive(message)

        asyncio.get_running_loop().call_later(0.001, arrive)

    async def leader(self) -> ReplicaRunner:
        await self.until(lambda: any(map(leads, self.groups.values())))
        return next(filter(leads, self.groups.values()))

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition that changes with a role."""
        async with asyncio.timeout(10.0):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    async def close(self) -> None:
        for group in self.groups.values():
            group.close()
        await self.scope.close()


def leads(group: ReplicaRunner) -> bool:
    """Return whether a replica takes part, and leads."""
    return group.halted is None and group.status().role is Role.LEADER


class Storage:
    """The seam."""

    def __init__(self, disk: SlowDisk) -> None:
        self._disk = disk

    async def write(self, group: GroupId, persist: Persist) -> None:
        assert group == GROUP
        await self._disk.write_later(persist)

    async def write_ahead(self, group: GroupId, index: int, data: bytes) -> None:
        if self._disk.ahead is not None:
            await self._disk.ahead


def play(scene: Callable[[Trio], Awaitable[None]]) -> None:
    """Run a scene in virtual time."""

    async def inside(clock: Clock) -> None:
        trio = Trio(clock)
        try:
            await scene(trio)
        finally:
            await trio.close()

    async def scenario(world: World) -> None:
        process = world.process("p")
        await process.run(inside(process.environment().clock))

    run_simulation(1, scenario)


def test_a_command_is_answered_when_it_is_applied() -> None:
    """The response is that of the state machine."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        first = await leader.propose(b"x=1", timeout=1.0)
        second = await leader.propose(b"x=2", timeout=1.0)
        assert (Effect.APPLIED, b"") == (first.effect, first.response)
        assert (Effect.APPLIED, b"1") == (second.effect, second.response)

    play(scene)


def test_commands_that_arrive_during_a_write_share_the_next() -> None:
    """Otherwise a replica would commit one command for each flush."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        await leader.propose(b"x=0", timeout=1.0)
        disk = trio.disks[leader.status().replica]

        async def propose(delay: float) -> None:
            await wait(delay)
            await leader.propose(b"x=1", timeout=1.0)

        with patch.object(disk, "write", wraps=disk.write) as write:
            await asyncio.gather(*map(propose, (0.0, 0.001, 0.002)))
        assert [1, 2] == [len(call.args[0].entries) for call in write.call_args_list[:2]]

    play(scene)


def test_a_read_waits_until_the_state_is_fresh() -> None:
    """By a round of heartbeats, and by the lease."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        await leader.propose(b"x=1", timeout=1.0)
        for lease in (False, True):
            await leader.read(timeout=1.0, lease=lease)
            assert "1" == trio.registers[leader.status().replica].values["x"]

    play(scene)


def test_a_failed_write_halts_the_replica() -> None:
    """It votes and acknowledges no more; the others go on (LogCabin, etcd: a full disk is no crash)."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        name = leader.status().replica
        trio.disks[name].error = OSError("no space left on device")
        with pytest.raises(IndeterminateError, match="no space left"):
            await leader.propose(b"x=1", timeout=1.0)
        assert leader.halted is not None
        with pytest.raises(ClosedError, match="no space left"):
            await leader.propose(b"x=2", timeout=1.0)
        other = await trio.leader()
        assert other is not leader
        assert Effect.APPLIED is (await other.propose(b"x=3", timeout=1.0)).effect

    play(scene)


def test_a_replica_that_a_signal_handler_interrupts_halts() -> None:
    """It may have dropped a write to its disk, or skipped an entry."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()

        with (
            patch.object(leader._machine, "take_outputs", side_effect=SystemExit),
            pytest.raises(SystemExit),
        ):
            leader._driver.flush()

        with pytest.raises(ClosedError, match="signal handler"):
            await leader.propose(b"x=1", timeout=1.0)
        assert leader is not await trio.leader()

    play(scene)


def test_without_a_majority_a_write_is_unknown_and_a_read_refused() -> None:
    """Within the deadline, and not before it is known."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        trio.cut = {name for name in NAMES if name != leader.status().replica}
        with pytest.raises(NoQuorumError, match=r"0\.1 s"):
            await leader.read(timeout=0.1)
        with pytest.raises(OperationTimeoutError, match=r"0\.1 s"):
            await leader.propose(b"x=1", timeout=0.1)
        with pytest.raises(IndeterminateError, match="lost"):
            await leader.propose(b"x=2", timeout=5.0)
        with pytest.raises(NotLeaderError, match="leader is unknown"):
            await leader.propose(b"x=3", timeout=5.0)
        trio.cut = set()
        assert Effect.APPLIED is (await (await trio.leader()).propose(b"y=1", timeout=2.0)).effect

    play(scene)


def test_a_request_that_timed_out_takes_no_room() -> None:
    """Requests that timed out do not count towards `waiting_max`."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        trio.cut = {name for name in NAMES if name != leader.status().replica}
        for _ in range(8):
            with pytest.raises(NoQuorumError, match="no majority"):
                await leader.read(timeout=0.01)
        for number in range(8):
            with pytest.raises(OperationTimeoutError, match="no majority"):
                await leader.propose(f"x={number}".encode(), timeout=0.01)

    play(scene)


def test_all_replicas_restart_with_what_they_had() -> None:
    """From snapshot and log; the disks are all that is left."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        for value in range(12):
            await leader.propose(f"x={value}".encode(), timeout=1.0)
        term = leader.status().term
        assert leader.status().snapshot_index > 0
        for name in NAMES:
            trio.start(name)
        again = await trio.leader()
        await again.read(timeout=2.0)
        assert "11" == trio.registers[again.status().replica].values["x"]
        assert again.status().term > term

    play(scene)


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize("fails", [False, True])
def test_a_leader_commits_while_its_snapshot_is_written(fails: bool) -> None:
    """The log is compacted only after that write. A failure halts the replica."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        disk = trio.disks[leader.status().replica]
        disk.ahead = asyncio.get_running_loop().create_future()
        for value in range(12):
            await leader.propose(f"x={value}".encode(), timeout=1.0)
        assert (0, 1) == (disk.snapshot.index, leader.status().first_index)

        if fails:
            disk.ahead.set_exception(OSError("no space left"))
            await turns(2)
            assert "a write failed: no space left" == leader.halted
        else:
            disk.ahead.set_result(None)
            await leader.propose(b"y=1", timeout=1.0)
            assert 5 == disk.snapshot.index

    play(scene)


def test_members_change_through_the_leader_only() -> None:
    """A definite answer in each case."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        me = leader.status().replica
        gone = next(name for name in NAMES if name != me)
        rest = tuple(name for name in NAMES if name != gone)
        with pytest.raises(NotLeaderError):
            await trio.groups[gone].change_members(rest, timeout=1.0)
        await leader.propose(b"x=1", timeout=1.0)
        with pytest.raises(RejectedError, match="learner first"):
            await leader.change_members((*NAMES, "z"), timeout=1.0)
        await leader.change_members(rest, timeout=1.0)
        assert rest == leader.status().members.voters

    play(scene)


def test_leadership_is_handed_on() -> None:
    """Watchers are notified of the new leader."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        await leader.propose(b"x=1", timeout=1.0)
        target = ReplicaId(next(name for name in NAMES if name != leader.status().replica))
        leader.transfer(target)
        await trio.until(lambda: leads(trio.groups[target]))
        assert (target, Role.LEADER) in [(name, one.role) for name, one in trio.roles]

    play(scene)


def test_a_closed_group_ends_what_waits() -> None:
    """No caller hangs."""

    async def scene(trio: Trio) -> None:
        leader = await trio.leader()
        trio.cut = set(NAMES)
        call = asyncio.ensure_future(leader.propose(b"x=1", timeout=5.0))
        await asyncio.sleep(0)
        leader.close()
        with pytest.raises(CacheError, match="closed"):
            await call

    play(scene)
