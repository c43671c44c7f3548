"""A small cluster, the roles of its members, and the faults that hit them."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from cache.errors import CacheError
from cache.testing import TestCluster
from cache.testing.members import ClientHandle, MemberHandle
from cache.testing.sim.world import ProcessKilledError
from tests.integration.inside import reset_connections

MOVES: Final = ("leave", "join", "restart")
"""Steps that take a while: the next one does not wait for their end."""


Caller = MemberHandle | ClientHandle

Callers = Literal["members", "clients", "clients without the owner"]
"""The kind of callers: lite members, clients, or clients of which the first cannot reach the first owner."""


@dataclass(slots=True)
class Stage:
    """Members by role. Callers own nothing, and the owner of `partition` is not the coordinator."""

    cluster: TestCluster
    partition: int
    owner: int
    coordinator: int
    callers: tuple[Caller, Caller]
    witness: MemberHandle
    """A lite member that survives every fault."""
    is_group: bool
    """Whether faults aim at a group of consensus."""
    _lasting: list[tuple[int, int]] = field(default_factory=list)
    """Directions that are cut whatever else happens, by index."""
    _moves: list[asyncio.Future[Any]] = field(default_factory=list)  # Any: receipts and members

    def part(self, one: int, other: int) -> None:
        """Cut two nodes off from each other permanently."""
        self._lasting += [(one, other), (other, one)]
        self._cut([])

    async def holders(self) -> list[int]:
        """Return the current owner of the partition, followed by its backups.

        For a Raft group, return the leader, followed by the other members that hold data.
        """
        if self.is_group:
            leader = await self.cluster.wait_for_leader()
            others = (m.index for m in self.cluster.members if m.node.config.data)
            return [leader, *(index for index in others if index != leader)]
        indexes = {member.id: member.index for member in self.cluster.members}
        row = self.witness.node.partition_table().rows[self.partition]
        return [indexes[m] for m in row.replicas if m in indexes] or [self.owner]

    async def play(self, fault: str) -> None:
        """Let the steps of a fault happen, and undo what can be undone.

        Steps are words, or numbers of seconds between them: `mute,0.1,kill`.

        - `restart`: the owner's host loses power, and starts again with what its disk has, if it has one;
        - `kill`, `kill-copy`, `kill-coordinator`: that member dies;
        - `pause`, `resume`: the owner stands still, and goes on;
        - `pause-copy`: the first backup stands still until `resume`;
        - `reset`, `reset-owner`: the connections of the first caller or of the owner are reset;
        - `mute`: requests of the first caller reach the owner, its answers are lost;
        - `alone`: what the owner sends to the copies is lost;
        - `isolate`: the owner and everybody else are cut off from each other;
        - `heal`: all links work again;
        - `leave`, `join`: the owner leaves gracefully, a new member joins.
        """
        paused: list[int] = []
        for step in fault.split(","):
            if step.replace(".", "").isdigit():
                await self.cluster.sleep(float(step))
            elif step in MOVES:
                self._moves.append(asyncio.ensure_future(self._move(step)))
            else:
                await self._step(step, paused)
        self._cut([])
        for index in paused:
            await self.cluster.resume(index)
        await asyncio.gather(*self._moves)

    async def _step(self, step: str, paused: list[int]) -> None:
        cluster, (owner, *copies) = self.cluster, await self.holders()
        match step:
            case "kill":
                await cluster.kill(owner)
            case "kill-copy":
                await cluster.kill(copies[0])
            case "kill-coordinator":
                if self.coordinator in (one.index for one in cluster.members):  # It may have left.
                    await cluster.kill(self.coordinator)
            case "pause" | "pause-copy":
                paused.append(owner if step == "pause" else copies[0])
                await cluster.pause(paused[-1])
            case "reset" | "reset-owner":
                await reset_connections(
                    cluster, self.callers[0].index if step == "reset" else owner
                )
            case "resume":
                await cluster.resume(paused.pop())
            case "mute":
                self._cut([(owner, self.callers[0].index)])
            case "alone":
                self._cut([(owner, copy) for copy in copies])
            case "isolate":
                others = {one.index: None for one in (*cluster.members, *self.callers)}
                self._cut([c for o in others if o != owner for c in ((owner, o), (o, owner))])
            case "heal":
                self._cut([])
            case _:
                raise ValueError(f"no step of a fault: {step!r}")

    def _cut(self, cuts: Sequence[tuple[int, int]]) -> None:
        self.cluster.set_cuts([*self._lasting, *cuts])

    async def _move(self, step: str) -> None:
        try:
            if step == "join":
                await self.cluster.add_member()
                return
            owner = (await self.holders())[0]
            if step == "leave":
                await self.cluster.remove_member(owner)
            else:
                await self.cluster.kill(owner, power_loss=True)
                await self.cluster.restart(owner)
        except (CacheError, ProcessKilledError):
            pass  # The next step killed the member, or a peer that it needed.

    def key_in_partition(self, map_name: str) -> str:
        """Return a key of the map that the owner owns."""
        entries = self.witness.node.map(map_name)
        numbers = map(str, itertools.count())
        return next(key for key in numbers if entries.partition_of(key) == self.partition)


async def set_up(cluster: TestCluster, *, callers: Callers, is_group: bool) -> Stage:
    """Add the callers, and choose a partition whose owner is not the coordinator."""
    lite = [await cluster.add_member(data=False) for _ in range(2)]
    await cluster.wait_for_convergence()
    node = cluster.member(0).node
    indexes = {member.id: member.index for member in cluster.members}
    coordinator = indexes[node.inspect("status")["coordinator"]]
    owners = [indexes[row.replicas[0]] for row in node.partition_table().rows]
    partition = next(p for p, owner in enumerate(owners) if owner != coordinator)
    first, second = lite if callers == "members" else [await cluster.client() for _ in range(2)]
    stage = Stage(
        cluster, partition, owners[partition], coordinator, (first, second), lite[1], is_group
    )
    if callers == "clients without the owner":
        stage.part(first.index, stage.owner)
    return stage
