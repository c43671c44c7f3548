"""`TestCluster`: start a cluster in a test, inject faults, and inspect its members.

The same calls work in four worlds:

- `simulated`: virtual time, seeded, with every fault.
- `sockets`: several nodes in this process, on real loopback sockets.
- `processes`: one process per node, with SIGKILL and SIGSTOP.
- `namespaces`: processes on a real network that can be cut.

In `sockets` and `processes`, network faults need the fault-injecting proxy (`faults=True`). A fault that a
world cannot inject skips the test. Every wait raises on timeout and reports what each member saw.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Any, Final, Self

from cache.cluster.client.client import ClusterClient
from cache.cluster.config import ClusterConfig
from cache.cluster.net.environment import Environment
from cache.errors import CacheError
from cache.runtime.asyncio_cleanup import time_limit
from cache.testing.consensus import ObservedGroup
from cache.testing.members import ClientHandle, MemberHandle
from cache.testing.worlds.base import ClusterWorld, UnsupportedFaultError
from cache.values.keys import Key

POLL_INTERVAL: Final = 0.02

RESPONSE_TIMEOUT: Final = 2.0
"""Seconds that `is_alive` waits for a member's response."""


class TestCluster:
    """A cluster for a test to grow, break and inspect. Members are indexed in the order of their start."""

    __test__ = False

    def __init__(self, size: int, *, world: ClusterWorld, config: ClusterConfig) -> None:
        self._size = size
        self._world = world
        self._config = config
        self._members: dict[int, MemberHandle] = {}
        self._configs: dict[int, ClusterConfig] = {}
        self._counter = itertools.count()
        self._cuts: list[tuple[int, int]] = []
        self._faulty_disks: list[int] = []
        self._links: dict[tuple[int, int], None] = {}

    async def __aenter__(self) -> Self:
        try:
            for _ in range(self._size):
                await self.add_member()
            if self._size:
                await self.wait_for_convergence()
        except BaseException:
            await self._world.close()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            if error is None:
                for index in list(self._faulty_disks):
                    self.mend_disk(index)
                self._check_faults()
        finally:
            await self._world.close()

    def _check_faults(self) -> None:
        """Undo the remaining network faults, and assert that they affected traffic."""
        for source, target in list(self._links):
            self.mend(source, target)
        if self._cuts:
            self.heal()

    # -- members -----------------------------------------------------------------------------

    @property
    def members(self) -> list[MemberHandle]:
        """The members that were started and neither removed nor killed."""
        return list(self._members.values())

    def member(self, index: int) -> MemberHandle:
        """Return a running member by index."""
        return self._members[index]

    async def add_member(self, *, copy_of: int | None = None, **overrides: Any) -> MemberHandle:
        """Start a member with all running members as its peers, and return it once it serves.

        `overrides` are fields of `ClusterConfig`. Any `data_dir` gives the member a temporary folder of its
        own, which is removed with the cluster. With `copy_of`, the new member gets that member's name and a
        copy of its disk.
        """
        peers = overrides.pop("peers", None)
        if peers is None:
            peers = tuple(member.address for member in self.members)
        index = next(self._counter)
        name = f"m{index}" if copy_of is None else self._configs[copy_of].name
        config = self._config.with_changes(**{"name": name, "peers": peers, **overrides})
        if copy_of is not None:
            self._world.copy_disk(copy_of, index)
        if config.data_dir is not None:
            config = config.with_changes(data_dir=self._world.data_dir(index))
        return await self._start(index, config)

    async def _start(self, index: int, config: ClusterConfig) -> MemberHandle:
        backend = await self._world.start(index, config)
        self._configs[index] = config.with_changes(bind=backend.address)
        member = self._members[index] = MemberHandle(
            index=index,
            name=config.name or "",
            member=backend.id,
            address=backend.address,
            backend=backend,
        )
        return member

    async def client(self, **settings: Any) -> ClientHandle:
        """Start a `ClusterClient` with `settings`. Its `seeds` default to all running members."""
        # Any: settings, checked by ClusterClient.
        given: dict[str, Any] = {
            "cluster_name": self._config.cluster_name,
            "secret": self._config.secret,
        }
        given |= {"seeds": [member.address for member in self.members], **settings}
        index = next(self._counter)

        def make(environment: Environment | None) -> ClusterClient:
            return ClusterClient(environment=environment, **given)

        with _skipping():
            return ClientHandle(index, await self._world.client(index, make))

    async def remove_member(self, index: int) -> Mapping[str, Any]:  # Any: receipt fields
        """Let a member leave gracefully, and return its drain result."""
        receipt = await self._members[index].drain()
        del self._members[index]
        await self._world.clean_up(index)
        return receipt

    async def kill(self, index: int, *, power_loss: bool = False) -> None:
        """Crash a member. With `power_loss`, its disk may also lose data that was not synced."""
        del self._members[index]
        with _skipping():
            await self._world.kill(index, power_loss=power_loss)

    async def restart(
        self,
        index: int,
        *,
        keep_disk: bool | None = None,
        **overrides: Any,  # Any: fields of ClusterConfig
    ) -> MemberHandle:
        """Restart a stopped member at its old address, with empty memory.

        The member keeps its `data_dir`, if it has one. With `keep_disk=False` it gets an empty disk.
        `overrides` change its `ClusterConfig`. Its `peers` default to the running members, if there are any.
        """
        assert index not in self._members, f"member {index} is running"
        has_disk = self._configs[index].data_dir is not None
        assert has_disk or not keep_disk, f"member {index} has no disk: start it with a data_dir"
        if keep_disk is False:
            if index in self._faulty_disks:
                self.mend_disk(index)
            self._world.drop_disk(index)
        peers = tuple(member.address for member in self.members)
        config = self._configs[index]
        changes = {"peers": peers or config.peers, **overrides}
        return await self._start(index, config.with_changes(**changes))

    # -- faults ------------------------------------------------------------------------------

    async def pause(self, index: int) -> None:
        """Freeze a member."""
        with _skipping():
            await self._world.pause(index)

    async def resume(self, index: int) -> None:
        """Resume a paused member."""
        with _skipping():
            await self._world.resume(index)

    def cut(self, source: int, target: int, *, resets: bool = False) -> None:
        """Block traffic from `source` to `target`, but not in the other direction."""
        self.set_cuts([*self._cuts, (source, target)], resets=resets)

    def partition(self, *groups: Sequence[int], resets: bool = False) -> None:
        """Let members reach only their own group."""
        pairs = [
            pair
            for left, right in itertools.permutations(groups, 2)
            for pair in itertools.product(left, right)
        ]
        assert pairs, f"the groups {groups} have nobody to cut off from each other"
        self.set_cuts([*self._cuts, *pairs], resets=resets)

    def isolate(self, index: int, *, resets: bool = False) -> None:
        """Cut a member off from all others."""
        self.partition([index], [other for other in self._members if other != index], resets=resets)

    def heal(self) -> int:
        """Undo every cut.

        Returns:
            The number of packets and stream segments that were blocked since the last `heal`.

        Raises:
            AssertionError: the cuts blocked nothing, so the test proves nothing.
        """
        with _skipping():
            affected = self._world.heal()
        assert not self._cuts or affected > 0, f"the cuts {self._cuts} stopped no traffic"
        self._cuts.clear()
        return affected

    def set_cuts(self, cuts: Sequence[tuple[int, int]], *, resets: bool = False) -> None:
        """Replace all cuts by these directions, in one step.

        With `resets`, all of them answer streams with a reset, as a firewall may. Otherwise they are silent.
        """
        with _skipping():
            self._world.set_cuts(cuts, resets=resets)
        self._cuts = list(cuts)

    def slow(self, index: int, seconds: float) -> None:
        """Make each callback on a member's event loop take `seconds`. 0 restores normal speed."""
        with _skipping():
            self._world.slow(index, seconds)

    def mend(self, source: int, target: int, *, may_be_idle: bool = False) -> None:
        """Undo `link` for one direction.

        Args:
            source: index of the sender.
            target: index of the receiver.
            may_be_idle: accept a fault that affected nothing, for example because the member was killed.

        Raises:
            AssertionError: the fault affected no traffic, in a world that counts it.
        """
        with _skipping():
            affected = self._world.mend(source, target)
        self._links.pop((source, target), None)
        assert affected != 0 or may_be_idle, f"the link {source} to {target} affected no traffic"

    def link(self, source: int, target: int, **conditions: float) -> None:
        """Set `latency`, `jitter`, `loss`, `duplicate`, `reorder` or `bandwidth` of one direction."""
        with _skipping():
            self._world.link(source, target, **conditions)
        self._links[source, target] = None

    def clock(self, index: int, **shifts: float) -> None:
        """Set `skew`, `drift` or `jump` of a member's or a client's clocks."""
        if unknown := shifts.keys() - {"skew", "drift", "jump"}:
            raise TypeError(f"clock: {sorted(unknown)} is unknown; give skew, drift or jump")
        with _skipping():
            self._world.clock(index, **shifts)

    def disk(self, index: int, **faults: Any) -> None:  # Any: fields of DiskFaults
        """Inject faults into the disk of a member with a `data_dir`, until `mend_disk`.

        `full=True` fills the disk. `latency` is the minimum and maximum seconds of a sync. The other faults
        are probabilities from 0 to 1: `eio` (a sync fails), `lie` (a sync falsely reports success), `flip`
        (a read has a wrong bit) and `torn` (a power loss interrupts a commit).
        """
        assert self._configs[index].data_dir is not None, f"member {index} has no data_dir"
        with _skipping():
            self._world.disk(index, **faults)
        if index not in self._faulty_disks:
            self._faulty_disks.append(index)

    def mend_disk(self, index: int, *, may_be_idle: bool = False) -> Mapping[str, int]:
        """Remove the faults of a member's disk. Leaving the cluster's block does this for all members.

        Args:
            index: index of the member.
            may_be_idle: accept a fault that never occurred, for example because the member was killed.

        Returns:
            How often each injected fault occurred.

        Raises:
            AssertionError: a fault never occurred, so the test proves nothing.
        """
        assert index in self._faulty_disks, f"member {index} has a disk without faults"
        self._faulty_disks.remove(index)
        happened = self._world.mend_disk(index)
        missing = [name for name, count in happened.items() if not count]
        text = f"faults of the disk of member {index} that never happened: {missing}"
        assert may_be_idle or not missing, text
        return happened

    def rot(self, index: int, text: str) -> str:
        """Permanently corrupt the first record on a member's disk whose name contains `text`.

        Returns:
            The record's full name, as in `CorruptStorageError.record`: "entry 7 of group 'main'".
        """
        with _skipping():
            return self._world.rot(index, text)

    # -- waiting and inspecting --------------------------------------------------------------

    def now(self) -> float:
        """Return the world's time in seconds."""
        return self._world.now()

    async def sleep(self, seconds: float) -> None:
        """Let the world's time pass (virtual time in the simulated world)."""
        await self._world.sleep(seconds)

    async def eventually(
        self,
        probe: Callable[[], Awaitable[Any]],  # Any: only its truth counts
        *,
        within: float = 60.0,
        what: str = "the condition",
        describe: Callable[[], Awaitable[Sequence[str]]] | None = None,
    ) -> None:
        """Wait until `probe` returns true. On timeout, raise `AssertionError` with each member's view."""
        deadline = self.now() + within
        while not await probe():
            if self.now() >= deadline:
                lines = "\n  ".join(await (describe or self._describe)())
                raise AssertionError(f"{what} did not happen within {within} s\n  {lines}")
            await self.sleep(POLL_INTERVAL)

    async def wait_for_convergence(self, count: int | None = None, timeout: float = 60.0) -> None:
        """Wait until all members see the same members and table, and every replica is complete.

        `count` is the expected number of members, by default the number of running ones.
        """
        wanted = len(self._members) if count is None else count
        await self.eventually(
            lambda: self._converged(wanted), within=timeout, what=f"convergence of {wanted} members"
        )

    async def _converged(self, count: int) -> bool:
        expected = sorted(member.id for member in self.members)
        tables = []
        for member in self.members:
            status = await _try_inspect(member, "status")
            if status is None or status["members"] != count or not status["ready"]:
                return False
            if not status["settled"]:
                return False
            if count == len(expected) and await member.members() != expected:
                return False
            tables.append(status["table_id"])
        return len(set(tables)) == 1

    async def is_alive(self, index: int) -> bool:
        """Return whether a member is running and reports its status within 2 s."""
        member = self._members.get(index)
        if member is None:
            return False
        with suppress(TimeoutError):
            async with time_limit(RESPONSE_TIMEOUT):
                return await _try_inspect(member, "status") is not None
        return False

    # -- Raft groups -------------------------------------------------------------------------
    # `among` selects the members to query, such as one side of a split. The default is all running members.

    async def leader(
        self, *, among: Sequence[int] | None = None, group: str = "main"
    ) -> int | None:
        """Return the index of the member that claims leadership in the highest term, or None."""
        return await ObservedGroup(self, group, among).leader()

    async def wait_for_leader(
        self, timeout: float = 30.0, *, among: Sequence[int] | None = None, group: str = "main"
    ) -> int:
        """Wait until a member claims leadership, and return its index."""
        return await ObservedGroup(self, group, among).wait_for_leader(timeout)

    async def wait_for_no_leader(
        self, timeout: float = 30.0, *, among: Sequence[int] | None = None, group: str = "main"
    ) -> None:
        """Wait until no member claims leadership."""
        await ObservedGroup(self, group, among).wait_for_no_leader(timeout)

    async def wait_for_consensus(
        self, timeout: float = 60.0, *, among: Sequence[int] | None = None, group: str = "main"
    ) -> int:
        """Wait until every member responds and all replicas agree on the leader and the term.

        Every replica has then applied at least the first entry of the log.

        Returns:
            The index of the leader, which is one of the queried members and confirms its role.
        """
        return await ObservedGroup(self, group, among).wait_for_consensus(timeout)

    async def wait_for_voters(
        self, count: int, timeout: float = 60.0, *, group: str = "main"
    ) -> list[str]:
        """Wait until the group has `count` running voters, each with its log, and no learner.

        Returns:
            The sorted names of the voters.
        """
        return await ObservedGroup(self, group, None).wait_for_voters(count, timeout)

    async def wait_for_equal_states(
        self, timeout: float = 60.0, *, among: Sequence[int] | None = None, group: str = "main"
    ) -> list[int]:
        """Wait until all replicas have the same applied index. Return the members that hold a replica.

        Raises:
            AssertionError: the wait timed out, or the states differ at the same index.
        """
        return await ObservedGroup(self, group, among).wait_for_equal_states(timeout)

    async def has_quorum(self, *, among: Sequence[int] | None = None, group: str = "main") -> bool:
        """Return whether the members are a majority of the voters that the most up-to-date one knows."""
        return await ObservedGroup(self, group, among).has_quorum()

    # -- data --------------------------------------------------------------------------------

    async def copies(self, map_name: str, key: Key) -> list[int]:
        """Return the indexes of the members that actually store a live entry for `key`."""
        return [m.index for m in self.members if await m.holds(map_name, key)]

    async def key_copies(self, map_name: str) -> dict[bytes, list[int]]:
        """Return, for every encoded key of a map, the indexes of the members that hold it."""
        holders: dict[bytes, list[int]] = {}
        for member in self.members:
            for keys in (await member.inspect(f"keys:{map_name}")).values():
                for key in keys:
                    holders.setdefault(bytes(key), []).append(member.index)
        return holders

    async def owner_of(self, partition: int) -> int:
        """Return the index of the member that owns a partition by the first member's table."""
        rows = (await self.members[0].inspect("table"))["rows"]
        by_id = {member.id: member.index for member in self.members}
        return by_id[rows[partition][1][0]]

    async def _describe(self) -> list[str]:
        lines = []
        for member in self.members:
            status = await _try_inspect(member, "status")
            seen = await _try_inspect(member, "members") or []
            names = [f"{m['name']}:{m['state']}{'(leaving)' * m['leaving']}" for m in seen]
            lines.append(f"{member!r} sees {names}; {status}")
        return lines


async def _try_inspect(member: MemberHandle, what: str) -> Any:  # Any: MessagePack values
    try:
        return await member.inspect(what)
    except CacheError:
        return None


@contextmanager
def _skipping() -> Iterator[None]:
    """Skip the test if its world cannot inject a fault."""
    try:
        yield
    except UnsupportedFaultError as error:
        import pytest  # Imported here: the library itself does not need pytest.

        pytest.skip(str(error))
