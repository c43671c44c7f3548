"""`Weather`: the faults of a `TestCluster` that destroy nothing: joins, stalls, clocks and links."""

from __future__ import annotations

import itertools
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from cache.errors import CacheError
from cache.testing.cluster import TestCluster
from cache.testing.members import MemberHandle
from cache.testing.sim.world import ProcessKilledError
from tests.support.simulations.campaign.groups.history import History, Span
from tests.support.simulations.campaign.schedule import Fault, Schedule

MEMBERS_MAX: Final = 7

Cut = tuple[int, int]


@dataclass(slots=True)
class Weather:
    """Each fault returns whether it was possible."""

    cluster: TestCluster
    schedule: Schedule
    history: History
    _cuts: list[Cut] = field(default_factory=list)
    _paused: Counter[int] = field(default_factory=Counter)
    _ending: dict[int, None] = field(default_factory=dict)

    def targets(self) -> list[MemberHandle]:
        """Return the members that clients may use: not those that are about to leave."""
        return [member for member in self.cluster.members if member.index not in self._ending]

    def _is_there(self, index: int) -> bool:
        return any(member.index == index for member in self.cluster.members)

    async def _join(self, fault: Fault) -> bool:
        if len(self.cluster.members) >= MEMBERS_MAX:
            return False
        try:
            await self.cluster.add_member()
        except (CacheError, ProcessKilledError, TimeoutError):
            return False
        return True

    async def _pause(self, fault: Fault) -> bool:
        (index,) = fault.members
        is_last = len(self._paused) + 1 >= len(self.cluster.members)
        if is_last or not self._is_there(index) or index in self._ending:
            return False
        self._paused[index] += 1
        await self.cluster.pause(index)
        await self._stall(index, fault.lasting)
        self._paused -= Counter([index])
        if index not in self._paused and self._is_there(index):
            await self.cluster.resume(index)
        return True

    async def _slow(self, fault: Fault) -> bool:
        (index,) = fault.members
        if not self._is_there(index):
            return False
        self.cluster.slow(index, fault.settings["cost"])
        await self._stall(index, fault.lasting)
        if self._is_there(index):
            self.cluster.slow(index, 0.0)
        return True

    async def _stall(self, index: int, seconds: float) -> None:
        self.history.stalls.append((index, Span(self.cluster.now(), self.cluster.now() + seconds)))
        await self.cluster.sleep(seconds)

    async def _clock(self, fault: Fault) -> bool:
        (index,) = fault.members
        if not self._is_there(index):
            return False
        self.history.clocks_disagree |= "drift" in fault.settings
        self.cluster.clock(index, **fault.settings)
        return True

    async def _cut(self, fault: Fault) -> bool:
        source, target = fault.members
        return await self._hold_cuts(fault, [(source, target)])

    async def _split(self, fault: Fault) -> bool:
        others = [one.index for one in self.cluster.members if one.index not in fault.members]
        pairs = list(itertools.product(fault.members, others))
        return await self._hold_cuts(fault, pairs + [(b, a) for a, b in pairs])

    _isolate = _split

    async def _hold_cuts(self, fault: Fault, cuts: list[Cut]) -> bool:
        if not (cuts := [cut for cut in cuts if all(map(self._is_there, cut))]):
            return False
        self._cuts += cuts
        self.cluster.set_cuts(self._cuts)
        await self.cluster.sleep(fault.lasting)
        for cut in cuts:
            self._cuts.remove(cut)
        self.cluster.set_cuts(self._cuts)
        return True

    async def _noise(self, fault: Fault) -> bool:
        source, target = fault.members
        if not (self._is_there(source) and self._is_there(target)):
            return False
        self.cluster.link(source, target, **fault.settings)
        await self.cluster.sleep(fault.lasting)
        self.cluster.mend(source, target, may_be_idle=True)
        return True

    _loss = _noise
