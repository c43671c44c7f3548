"""Queries the Raft groups of a test cluster, and waits for them to reach a state.

A wait that needs all members continues while any of them does not respond.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

from cache.cluster.ids import replica_member
from cache.cluster.raft.status import GroupInfo
from cache.errors import CacheError
from cache.testing.members import MemberHandle

LEADER: Final = "leader"

Infos = dict[int, GroupInfo | None]
"""Group information by member index. None for a member that did not respond."""


class Waiting(Protocol):
    """The part of a test cluster that waits."""

    @property
    def members(self) -> list[MemberHandle]:
        """The members that were started and neither removed nor killed."""
        ...

    async def eventually(
        self,
        probe: Callable[[], Awaitable[Any]],
        *,
        within: float,
        what: str,
        describe: Callable[[], Awaitable[Sequence[str]]] | None = None,
    ) -> None:
        """Wait until `probe` returns true."""
        ...


class ObservedGroup:
    """One group, as the running members of a cluster see it, or those `among` them."""

    def __init__(self, cluster: Waiting, group: str, among: Sequence[int] | None = None) -> None:
        self._cluster = cluster
        self._group = group
        self._among = among

    @property
    def _members(self) -> list[MemberHandle]:
        among = self._among
        return [m for m in self._cluster.members if among is None or m.index in among]

    async def infos(self) -> Infos:
        """Query each member about the group."""
        return {member.index: await _try_info(member, self._group) for member in self._members}

    async def leader(self) -> int | None:
        """Return the index of the member that claims leadership in the highest term, or None."""
        return _leader(await self.infos())

    async def wait_for_leader(self, timeout: float) -> int:
        """Wait until a member claims leadership, and return its index."""
        found: list[int] = []

        async def leads() -> bool:
            leader = _serving_leader(await self.infos())
            found[:] = [] if leader is None else [leader]
            return leader is not None

        await self._wait(leads, timeout, "a leader")
        return found[0]

    async def wait_for_no_leader(self, timeout: float) -> None:
        """Wait until no member claims leadership."""

        async def headless() -> bool:
            return await self.leader() is None

        await self._wait(headless, timeout, "an end of the leadership")

    async def wait_for_consensus(self, timeout: float) -> int:
        """Wait until all replicas agree on the leader and the term. Return the leader's index."""
        found: list[int] = []

        async def agreed() -> bool:
            found[:] = _agreed(await self.infos())
            return bool(found)

        await self._wait(agreed, timeout, "one leader and one term on all members")
        return found[0]

    async def wait_for_voters(self, count: int, timeout: float) -> list[str]:
        """Wait until `count` members vote, each with its log. Return their names."""
        found: list[str] = []

        async def settled() -> bool:
            found[:] = _settled(await self.infos(), count)
            return bool(found)

        await self._wait(settled, timeout, f"{count} voters, each with its log, and no learner")
        return found

    async def wait_for_equal_states(self, timeout: float) -> list[int]:
        """Wait until all replicas have the same applied index. Return the members that hold a replica.

        Raises:
            AssertionError: the wait timed out, or the states differ.
        """
        found: list[int] = []

        async def equal() -> bool:
            states = await self._states()
            if states is None or len({index for index, _ in states.values()}) != 1:
                return False
            digests = {digest for _, digest in states.values()}
            assert len(digests) == 1, f"replicas applied the same entries and differ: {states}"
            found[:] = sorted(states)
            return True

        await self._wait(equal, timeout, "equally many entries applied by all replicas")
        return found

    async def _states(self) -> dict[int, tuple[int, int]] | None:
        """Return index and digest of each replica; None if a member does not respond."""
        states: dict[int, tuple[int, int]] = {}
        for member in self._members:
            try:
                response = await member.inspect("consensus:states")
            except CacheError:
                return None
            if self._group in response:
                index, digest = response[self._group]
                states[member.index] = (index, digest)
        return states or None

    async def has_quorum(self) -> bool:
        """Return whether the members are a majority of the voters that the most up-to-date one knows."""
        known = [info for info in (await self.infos()).values() if info is not None]
        latest = max(known, key=lambda info: (info.commit, info.term), default=None)
        voters = [] if latest is None else latest.voters
        present = [info.replica for info in known if info.role is not None]
        return is_quorum(sum(voter in present for voter in voters), len(voters))

    async def _wait(self, probe: Callable[[], Awaitable[bool]], timeout: float, what: str) -> None:
        await self._cluster.eventually(
            probe, within=timeout, what=f"group {self._group}: {what}", describe=self._describe
        )

    async def _describe(self) -> list[str]:
        return [_line(index, info) for index, info in (await self.infos()).items()]


def is_quorum(alive: int, size: int) -> bool:
    """Return whether `alive` voters are more than half of `size`."""
    return 2 * alive > size


async def _try_info(member: MemberHandle, group: str) -> GroupInfo | None:
    try:
        return await member.raft(group)
    except CacheError:
        return None


def _leader(infos: Infos) -> int | None:
    """Return the index of the leader with the highest term. Leaders of lower terms are stale."""
    leading = [(info.term, index) for index, info in infos.items() if info and info.role == LEADER]
    return max(leading)[1] if leading else None


def _serving_leader(infos: Infos) -> int | None:
    """Return `_leader`, unless its group is so new that it still needs more members than a majority."""
    leader = _leader(infos)
    info = None if leader is None else infos[leader]
    return leader if info and not info.waits_for else None


def _agreed(infos: Infos) -> list[int]:
    """Return a list with the leader's index if all replicas agree on it, or else an empty list."""
    leader = _serving_leader(infos)
    if leader is None or None in infos.values():
        return []
    replicas = [info for info in infos.values() if info is not None and info.role is not None]
    named = {(info.leader, info.term) for info in replicas}
    leads = infos[leader]
    is_sole_leader = sum(info.role == LEADER for info in replicas) == 1
    if not all(info.applied for info in replicas):
        return []  # A new follower knows its leader before it knows the group's first entry.
    return [leader] if leads and is_sole_leader and named == {(leads.replica, leads.term)} else []


def _settled(infos: Infos, count: int) -> list[str]:
    """Return the voters' names if there are `count`, all are running, and there is no learner."""
    there = [info for info in infos.values() if info is not None]
    leading = [info for info in there if info.role == LEADER]
    if len(leading) != 1 or leading[0].learners or len(leading[0].voters) != count:
        return []
    logs = {info.replica for info in there if not info.halted}
    voters = leading[0].voters
    is_ready = logs.issuperset(voters) and not leading[0].waits_for
    return sorted(map(replica_member, voters)) if is_ready else []


def _line(index: int, info: GroupInfo | None) -> str:
    if info is None:
        return f"member {index} does not respond"
    if not info.uuid:
        return f"member {index} knows no group: {info.waits_for}"
    return (
        f"member {index}: {info.role or info.halted or 'no replica'} in term {info.term}, "
        f"leader {info.leader or 'nobody'}, commit {info.commit}, applied {info.applied}, "
        f"voters {info.voters}, learners {info.learners}"
    )
