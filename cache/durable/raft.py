"""`RaftStore`: ownership and records in a Raft group of the cluster.

All shards of an application are in one group, so one write is one entry. A member is gone when the session
of its process ends, or as soon as that process or its node is found dead.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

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
from cache.durable.claiming import ClaimingStore, View
from cache.durable.config import AppConfig
from cache.durable.grants import Claim, Grant
from cache.durable.placement import Offer
from cache.durable.store import Contents, ShardWrite
from cache.errors import CacheError, OverloadedError
from cache.retries import BACKGROUND

if TYPE_CHECKING:
    from cache.cluster.work_link import WorkLink
    from cache.durable.relayed import RelayedWork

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
    """A `Store` for the application `name` on a running node, or on one of its workers.

    Args:
        member: a result of `WorkLink.new_name` on a node, and a name without a slash on a worker.
        on_closed: awaited at the end of `close`.
    """

    def __init__(
        self,
        link: WorkLink | RelayedWork,
        name: str,
        member: str,
        config: AppConfig,
        on_closed: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._link = link
        election = link.config.consistent.raft.election_timeout_max
        lease = max(config.session_ttl, LEASE_ELECTIONS * election)
        interval = min(POLL_INTERVAL, lease / 5)
        super().__init__(member, clock=self._link.environment.clock, interval=interval, lease=lease)
        self._access = link.consistent._access("app", name)
        self._name = self._access.name
        self._on_closed = on_closed
        self._bytes_max = config.raft_bytes_max
        self._size_bytes = 0
        self._numbers = itertools.count(1)

    # -- ownership -------------------------------------------------------------------------------

    async def _first_look(self) -> None:
        """Leave the first look to `_poll`, because the group exists only once most hosts have started."""
        self._scope.spawn(self._watch_group(), name="watch_group")
        self._link.listeners.append(self.hurry)
        self.hurry()

    async def _watch_group(self) -> None:
        version = -1
        while True:
            poll = partial(self._access.poll, ReadOwners(self._name, version), ShardOwners)
            owners = await BACKGROUND.run(poll)  # The next look reports a failure.
            if owners is not None:
                version = owners.version
                self.hurry()

    async def _observe(self, offer: Offer) -> View:
        owners = await self._access.query(ReadOwners(self._name), ShardOwners)
        session = await self._access.context.group.session(self)
        commands: list[JoinOwners | EvictOwner] = [*await self._evictions(owners)]
        if owners.members.get(self._member) != (session, encoded := msgspec.msgpack.encode(offer)):
            commands.append(JoinOwners(self._name, self._member, encoded))
        for command in commands:
            await self._access.apply(command, CommandResult)
        if commands:
            owners = await self._access.query(ReadOwners(self._name), ShardOwners)
        self._size_bytes = owners.size_bytes
        grants = {shard: Grant(*grant) for shard, grant in owners.grants.items()}
        return View(grants, _offers(owners))

    async def _evictions(self, owners: ShardOwners) -> list[EvictOwner]:
        others = {
            name: one.address for name, one in _offers(owners).items() if name != self._member
        }
        return [EvictOwner(self._name, name) for name in await self._link.find_dead(others)]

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
                self._link.listeners.remove(self.hurry)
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
