"""`ClaimingStore`: divides the shards among the members, wherever the grants are stored.

Every member looks at the grants and the living members, and computes the same plan. It claims its shards
whose owners are gone. A living owner passes a shard on when nothing runs in it. The store decides between
competing claims, so a late or wrong view costs time but never safety.

A *look* is one poll of the store: it publishes this member's offer, updates the view, and makes the claims.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from cache.clock import Clock
from cache.cluster.ids import Address
from cache.cluster.scope import Scope
from cache.cluster.waiters import wait_for_event
from cache.durable.errors import FencedError
from cache.durable.grants import NOBODY, Claim, Grant, plan
from cache.durable.placement import Offer, Rank
from cache.durable.store import SHARD_COUNT, Contents, ShardWrite
from cache.errors import CacheError
from cache.logs import GuardedLogger

logger = GuardedLogger(__name__)

POLL_INTERVAL_MIN: Final = 0.01
"""Seconds between two looks while calls find the view outdated."""


class View(NamedTuple):
    """The owners and the living members. An owner that is not among the members is gone."""

    grants: Mapping[int, Grant]
    members: Mapping[str, Offer]


class ClaimingStore(ABC):
    """Base of every `Store` that several members share.

    Args:
        member: a name that no other member ever has.
        interval: the longest time between two looks, in seconds.
        lease: seconds for which this member serves its shards after a successful look began. Others may
            have them after that. With None, it serves them until the store calls `_lapse`.
    """

    def __init__(self, member: str, *, clock: Clock, interval: float, lease: float | None) -> None:
        self.problem: Exception | None = None
        """See `Keeper.problem`."""
        self.is_cut_off = False
        """See `Keeper.is_cut_off`."""
        self._member = member
        self._clock = clock
        self._interval = interval
        self._lease = lease
        self._lease_timer: asyncio.TimerHandle | None = None
        self._scope = Scope(f"store.{member}")
        self._offer = Offer(Address(""), Rank.LEAVING)
        self._has_joined = False
        self._view = View({}, {})
        self._plan: list[str] = []
        self._lapsed: dict[int, int] = {}
        """The tokens that this member gave away or lost with its lease. It never serves them again."""
        self._changed = asyncio.Event()
        self._hurried = asyncio.Event()
        self._looking = asyncio.Lock()
        """Guards the view, so that an older look cannot replace a newer one."""

    # -- each store's own part -------------------------------------------------------------------

    @abstractmethod
    async def _observe(self, offer: Offer) -> View:
        """Publish that this member is alive, and return a view that includes its earlier claims."""

    @abstractmethod
    async def has_members(self) -> bool:
        """See `Keeper.has_members`."""

    @abstractmethod
    async def _claim(self, claims: Sequence[Claim]) -> None:
        """Durably replace each grant that still has the token which its claim has seen."""

    @abstractmethod
    async def _write(self, writes: Sequence[ShardWrite]) -> Collection[int]:
        """See `Records.write`, but return the shards with outdated tokens instead of raising."""

    @abstractmethod
    async def _load(self, shards: Collection[int]) -> tuple[Mapping[int, Grant], Contents]:
        """Return the records of `shards`, and grants that are not older than those records."""

    @abstractmethod
    async def _release(self) -> None:
        """Publish that this member is gone if it has joined, and free all resources. Idempotent."""

    # -- ownership -------------------------------------------------------------------------------

    async def join(self, offer: Offer) -> None:
        """See `Keeper.join`."""
        self._offer = offer
        self._has_joined = True
        await self._first_look()
        self._scope.spawn(self._poll(), name="poll")

    async def _first_look(self) -> None:
        await self._look()

    def owned(self) -> Mapping[int, int]:
        """See `Keeper.owned`."""
        return {
            shard: grant.token
            for shard, grant in self._view.grants.items()
            if grant.member == self._member and grant.token != self._lapsed.get(shard)
        }

    def owner(self, shard: int) -> Address | None:
        """See `Keeper.owner`."""
        offer = self._view.members.get(self._view.grants.get(shard, NOBODY).member)
        return None if offer is None else offer.address

    def members(self) -> Mapping[str, Offer]:
        """See `Keeper.members`."""
        return self._view.members

    def unwanted(self) -> Collection[int]:
        """See `Keeper.unwanted`."""
        return [shard for shard in self.owned() if self._plan[shard] != self._member]

    async def changed(self) -> None:
        """See `Keeper.changed`."""
        await self._changed.wait()
        self._changed.clear()

    def hurry(self) -> None:
        """See `Keeper.hurry`."""
        self._hurried.set()

    async def give(self, tokens: Mapping[int, int]) -> None:
        """See `Keeper.give`. If the plan has changed back, this member gets the shard with a new token."""
        # Without this, a failed call would let the member resume a shard whose claim may still take effect.
        self._lapsed.update(tokens)
        await self._claim([self._next_grant(*one) for one in tokens.items()])
        await self._look()

    def leave(self) -> None:
        """See `Keeper.leave`."""
        self._offer = replace(self._offer, rank=Rank.LEAVING)
        self.hurry()

    async def close(self) -> None:
        """See `Keeper.close`."""
        try:
            await self._scope.close()
        finally:
            if self._lease_timer is not None:
                self._lease_timer.cancel()
            await self._release()

    def _next_grant(self, shard: int, seen: int) -> Claim:
        # The clock keeps tokens rising even if the store was lost.
        token = max(seen + 1, int(self._clock.wall() * 1e6))
        return shard, seen, Grant(token, self._plan[shard])

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_MIN)
            await wait_for_event(self._hurried, self._interval - POLL_INTERVAL_MIN)
            self._hurried.clear()
            try:
                await self._look()
                self.problem = None
            except Exception as error:  # This loop must go on, or the view would stay old.
                is_expected = isinstance(error, CacheError)
                if str(error) != str(self.problem):
                    logger.error("durable.store_failed %s", error, exc_info=not is_expected)
                self.problem = error.with_traceback(None)

    async def _look(self) -> None:
        """Update the view, and claim the shards that this member should have and that nobody serves."""
        async with self._looking:
            await self._update()
            claims = [
                self._next_grant(shard, grant.token)
                for shard in range(SHARD_COUNT)
                if self._should_claim(shard, grant := self._view.grants.get(shard, NOBODY))
            ]
            if claims:
                await self._claim(claims)
                await self._update()

    def _should_claim(self, shard: int, grant: Grant) -> bool:
        if grant.member == self._member:
            return grant.token == self._lapsed.get(shard)
        return self._plan[shard] == self._member and grant.member not in self._view.members

    async def _update(self) -> None:
        loop, offer = asyncio.get_running_loop(), self._offer
        began_at = loop.time()
        grants, members = await self._observe(offer)
        self.is_cut_off = False
        view = View(grants, {**members, self._member: offer})
        if view.members != self._view.members:
            self._plan = plan(view.members)
        if view != self._view:
            self._view = view
            self._changed.set()
        if self._lease is not None:
            if self._lease_timer is not None:
                self._lease_timer.cancel()
            self._lease_timer = loop.call_at(began_at + self._lease, self._lapse)

    def _lapse(self) -> None:
        """Give up the current tokens, because other members may have claimed their shards."""
        if owned := self.owned():
            logger.warning("durable.lease_lapsed shards=%d: the store does not respond", len(owned))
            self._lapsed.update(owned)
        self.is_cut_off = True
        self._changed.set()

    # -- records ---------------------------------------------------------------------------------

    async def read(self, tokens: Mapping[int, int]) -> Contents:
        """See `Records.read`."""
        grants, contents = await self._load(list(tokens))
        # If a token has changed, the records may include those of a later owner.
        return {
            shard: records
            for shard, records in contents.items()
            if grants.get(shard, NOBODY).token == tokens[shard]
        }

    async def write(self, writes: Sequence[ShardWrite]) -> None:
        """See `Records.write`."""
        if fenced := await self._write(writes):
            self.hurry()
            raise FencedError(fenced)

    def check_space(self, *, is_step: bool) -> None:  # noqa: B027  # Most stores have no limit of their own.
        """See `Records.check_space`."""

    async def read_all(self) -> Contents:
        """See `Records.read_all`."""
        return (await self._load(range(SHARD_COUNT)))[1]
