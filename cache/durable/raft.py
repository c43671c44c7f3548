"""`RaftStore`: ownership and records in a Raft group of the cluster.

All shards of an application are in one group, so one write is one entry. A member is gone when the session
of its node ends, or as soon as another member finds that node dead.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from cache.cluster.cluster_events import ClusterEvents
from cache.cluster.consistent.access import error_of
from cache.cluster.consistent.state.commands import (
    ClaimShards,
    CommandFailure,
    CommandResult,
    EvictOwner,
    FencedShards,
    JoinOwners,
    ReadOwners,
    ReadShards,
    ShardOwners,
    ShardPage,
    WriteShards,
)
from cache.cluster.ids import MemberId
from cache.cluster.node import Node
from cache.durable.claiming import ClaimingStore, View
from cache.durable.config import AppConfig
from cache.durable.grants import Claim, Grant
from cache.durable.placement import Offer
from cache.durable.store import Contents, ShardWrite
from cache.errors import CacheError, OverloadedError
from cache.retries import BACKGROUND

POLL_INTERVAL: Final = 1.0
"""Seconds between two looks, which renew the lease. A long poll reports changes at once."""

LEASE_ELECTIONS: Final = 4
"""The shortest lease, in election timeouts. The loss of a leader must not stop the work of other members."""

EVICTION_TIMEOUT: Final = 1.0
"""Seconds for which `close` waits for the group. The node then repeats the request in the background."""

PART_BYTES: Final = 128 * 1024
"""Bytes of a write in one entry. Heartbeats queue behind one part of each member, so those parts together
must cross a link well within an election timeout.
"""

STEP_HEADROOM: Final = 2
"""The multiple of `raft_bytes_max` up to which the steps of stored runs may add work."""

_OFFERS: Final = msgspec.msgpack.Decoder(Offer)


class RaftStore(ClaimingStore):
    """A `Store` for the application `name` on a running node.

    Args:
        member: the node's id, a slash, and a suffix that no other member of the node has.
        on_closed: awaited at the end of `close`.
    """

    def __init__(
        self,
        node: Node,
        name: str,
        member: str,
        config: AppConfig,
        on_closed: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._link = node.work_link
        election = node.config.consistent.raft.election_timeout_max
        lease = max(config.session_ttl, LEASE_ELECTIONS * election)
        interval = min(POLL_INTERVAL, lease / 5)
        super().__init__(member, clock=self._link.environment.clock, interval=interval, lease=lease)
        self._node = node
        self._access = self._link.access(name)
        self._name = self._access.name
        self._on_closed = on_closed
        self._bytes_max = config.raft_bytes_max
        self._size_bytes = 0
        self._numbers = itertools.count(1)

    # -- ownership -------------------------------------------------------------------------------

    async def _first_look(self) -> None:
        """Leave the first look to `_poll`, because the group exists only once most hosts have started."""
        self._scope.spawn(self._watch_group(), name="watch_group")
        self._scope.spawn(self._watch_members(self._node.events()), name="watch_members")
        self.hurry()

    async def _watch_group(self) -> None:
        version = -1
        while True:
            poll = partial(self._access.poll, ReadOwners(self._name, version), ShardOwners)
            owners = await BACKGROUND.run(poll)  # The next look reports a failure.
            if owners is not None:
                version = owners.version
                self.hurry()

    async def _watch_members(self, events: ClusterEvents) -> None:
        async with events:
            async for _ in events:
                self.hurry()

    async def _observe(self, offer: Offer) -> View:
        owners = await self._access.query(ReadOwners(self._name), ShardOwners)
        session = await self._access.context.group.session(self)
        commands: list[JoinOwners | EvictOwner] = [*await self._evictions(owners)]
        if owners.members.get(self._member) != (session, encoded := msgspec.msgpack.encode(offer)):
            if self._member not in self.members():
                # A wrong time would start runs early, or set their timers and schedules days ahead.
                is_first = len(commands) == len(owners.members)
                pass
            commands.append(JoinOwners(self._name, self._member, encoded))
        for command in commands:
            await self._access.apply(command, CommandResult)
        if commands:
            owners = await self._access.query(ReadOwners(self._name), ShardOwners)
        self._size_bytes = owners.size_bytes
        grants = {shard: Grant(*grant) for shard, grant in owners.grants.items()}
        return View(grants, _offers(owners))

    async def _evictions(self, owners: ShardOwners) -> list[EvictOwner]:
        offers = _offers(owners)
        nodes = {name: MemberId(name.rpartition("/")[0]) for name in offers}
        dead = await self._link.find_dead({nodes[name]: offers[name].address for name in offers})
        return [EvictOwner(self._name, name) for name in offers if nodes[name] in dead]

    async def has_members(self) -> bool:
        """See `Keeper.has_members`."""
        return bool((await self._access.query(ReadOwners(self._name), ShardOwners)).members)

    async def _claim(self, claims: Sequence[Claim]) -> None:
        flat = [(shard, seen, grant.token, grant.member) for shard, seen, grant in claims]
        await self._access.apply(ClaimShards(self._name, flat), CommandResult)

    async def _release(self) -> None:
        context, leave = self._access.context, EvictOwner(self._name, self._member)
        try:
            if self._has_joined:
                self._has_joined = False
                context.settle(leave)
                with suppress(CacheError):
                    deadline = self._clock.monotonic() + EVICTION_TIMEOUT
                    await self._access.apply(leave, CommandResult, deadline=deadline)
        finally:
            context.group.release_session(self)
            if self._on_closed is not None:
                await self._on_closed()

    # -- records ---------------------------------------------------------------------------------

    def check_space(self, *, is_step: bool) -> None:
        """See `Records.check_space`."""
        if self._size_bytes > self._bytes_max * (STEP_HEADROOM if is_step else 1):
            raise OverloadedError(
                f"the stored work has {self._size_bytes:,} bytes, over raft_bytes_max={self._bytes_max:,};"
                " let runs end, keep them for less time, or raise the limit"
            )

    async def _write(self, writes: Sequence[ShardWrite]) -> Collection[int]:
        """Send the writes in parts, one at a time. The group applies them with the last part."""
        data, number = msgspec.msgpack.encode(writes), next(self._numbers)
        for part, start in enumerate(range(0, len(data), PART_BYTES)):
            end = start + PART_BYTES
            response = await self._access.send(
                WriteShards(
                    self._name, self._member, number, part, data[start:end], end >= len(data)
                )
            )
            if isinstance(response, CommandFailure):
                raise error_of(self._access.label, response)
            if isinstance(response, FencedShards):
                return response.shards
            if response == CommandResult(False):  # This member was evicted.
                return [write.shard for write in writes]
        return ()

    async def _load(self, shards: Collection[int]) -> tuple[Mapping[int, Grant], Contents]:
        grants: dict[int, Grant] = {}
        contents: Contents = {shard: {} for shard in shards}
        left, before = list(shards), 0
        while left:
            page = await self._access.query(ReadShards(self._name, left, before), ShardPage)
            for shard, token, records in page.shards:
                grants[shard] = Grant(token, "")
                contents[shard].update(records)
            left, before = left[len(page.shards) - bool(page.left) :], page.left
        return grants, contents


def _offers(owners: ShardOwners) -> dict[str, Offer]:
    return {name: _OFFERS.decode(offer) for name, (_, offer) in owners.members.items()}
