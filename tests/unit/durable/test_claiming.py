"""The tokens that a member stops serving, although the store may still list them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

import pytest

from cache.clock import Clock
from cache.cluster.ids import Address
from cache.durable.claiming import ClaimingStore, View
from cache.durable.grants import Claim, Grant
from cache.durable.placement import Offer, Rank
from cache.durable.store import SHARD_COUNT, Contents, ShardWrite
from cache.errors import StorageFailedError
from cache.testing.sim.world import World
from tests.unit.durable.worlds import wait

LEASE = 5.0


class Stub(ClaimingStore):
    """Grants all shards to its member. Its first look takes `delay` seconds, and later ones hang."""

    def __init__(self, clock: Clock, delay: float) -> None:
        super().__init__("a", clock=clock, interval=1.0, lease=LEASE)
        self._delay = delay

    async def _observe(self, offer: Offer) -> View:
        await (asyncio.Event().wait() if self.members() else wait(self._delay))
        return View(dict.fromkeys(range(SHARD_COUNT), Grant(1, "a")), {})

    async def _claim(self, claims: Sequence[Claim]) -> None:
        raise StorageFailedError("no response")

    async def _release(self) -> None: ...

    async def has_members(self) -> bool:
        raise NotImplementedError

    async def _write(self, writes: Sequence[ShardWrite]) -> Collection[int]:
        raise NotImplementedError

    async def _load(self, shards: Collection[int]) -> tuple[Mapping[int, Grant], Contents]:
        return {0: Grant(1, "a"), 1: Grant(2, "b")}, {shard: {} for shard in shards}


def after_joining(scenario: Callable[[Stub], Awaitable[None]], *, delay: float = 0.0) -> None:
    world = World(0)
    process = world.process("a")

    async def run() -> None:
        store = Stub(process.environment().clock, delay)
        await store.join(Offer(Address("a:1"), Rank.WORKER))
        await scenario(store)
        await store.close()

    async def main() -> None:
        await process.run(run())

    world.run(main(), limit=100)


def test_a_lease_counts_from_the_beginning_of_a_slow_look() -> None:
    """The store may have received the heartbeat at once, and counts from then."""

    async def scenario(store: Stub) -> None:
        await wait(LEASE - 3.1)
        assert len(store.owned()) == SHARD_COUNT
        await wait(0.2)
        assert {} == store.owned()

    after_joining(scenario, delay=3.0)


def test_a_shard_is_not_served_again_after_an_unconfirmed_gift() -> None:
    """The claim may still take effect."""

    async def scenario(store: Stub) -> None:
        with pytest.raises(StorageFailedError):
            await store.give({0: 1})

        assert list(range(1, SHARD_COUNT)) == list(store.owned())

    after_joining(scenario)


def test_a_read_leaves_out_a_shard_that_has_a_later_owner() -> None:
    async def scenario(store: Stub) -> None:
        assert {0: {}} == await store.read({0: 1, 1: 1})

    after_joining(scenario)


def test_a_token_rises_even_if_the_previous_owner_had_a_clock_that_was_ahead() -> None:
    async def scenario(store: Stub) -> None:
        assert (0, 2**62, Grant(2**62 + 1, "a")) == store._next_grant(0, 2**62)

    after_joining(scenario)
