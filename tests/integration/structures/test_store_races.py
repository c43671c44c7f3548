"""Calls of a map's store overlap with cancellations, retries, expiry and migrations."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cache.cluster import LimitsConfig, Node, StoreConfig
from cache.cluster.maps.messages import GetMany
from cache.cluster.owner.answers import confirmed
from cache.codec import encode_key
from cache.errors import NotOwnerError, StoreError
from cache.testing import RecordingStore, run_cluster

pytestmark = pytest.mark.sim


def _alone(use: Callable[[Node], Awaitable[None]], rows: RecordingStore, **options: Any) -> None:
    """Run `use` on a lone member whose map "users" has the store. Any: fields of `StoreConfig`."""
    run_cluster(
        lambda cluster: cluster.member(0).run(use),
        size=1,
        partition_count=2,
        limits=LimitsConfig(value_bytes_max=2000),
        stores={"users": StoreConfig(store=rows, **options)},
    )


async def _advance(seconds: float) -> None:
    """Advance the simulated clock."""
    await asyncio.wait([asyncio.Future()], timeout=seconds)


def test_a_reader_that_gives_up_does_not_fail_the_others() -> None:
    rows = RecordingStore()
    rows.rows["ada"], rows.before = 36, 1.5

    async def use(node: Node) -> None:
        first, second = (asyncio.ensure_future(node.map("users").get("ada")) for _ in range(2))
        await _advance(0.1)
        first.cancel()

        assert 36 == await second
        assert [["ada"]] == rows.loads

    _alone(use, rows)


def test_a_slow_factory_blocks_no_read_of_its_key() -> None:
    async def use(node: Node) -> None:
        users = node.map("users")

        async def factory() -> int:
            assert await users.get("ada") is None
            return 36

        assert 36 == await users.get_or_set("ada", factory) == await users.get("ada")

    _alone(use, RecordingStore())


def test_a_batch_that_loses_a_partition_leaves_no_lease_behind() -> None:
    async def use(node: Node) -> None:
        request = GetMany("users", [0, 1], [encode_key("ada")] * 2, False)
        reading = node._services.structures.dispatch(request)
        node._services.replication.owned[1].frozen = True
        with pytest.raises(NotOwnerError):
            await confirmed(reading, None)

        assert 0 == node.inspect("stats")["loads.running"]

    _alone(use, RecordingStore())


@pytest.mark.parametrize(
    ("row", "problem"),
    [("x" * 3000, "value_bytes_max=2000"), (object(), "encoded")],
    ids=["large", "odd"],
)
def test_a_row_that_cannot_be_cached_is_named(row: object, problem: str) -> None:
    rows = RecordingStore()
    rows.rows["ada"] = row

    async def use(node: Node) -> None:
        with pytest.raises(StoreError, match=f"'ada' from the store of 'users'.*{problem}"):
            await node.map("users").get("ada")

    _alone(use, rows)


@pytest.mark.parametrize("write", ["through", "behind"])
@pytest.mark.parametrize("method", ["incr", "get_entry"])
def test_an_entry_that_expires_during_an_operation_is_not_absent(write: str, method: str) -> None:
    """A real clock advances between two lines. Each key expires at another reading of the clock."""
    rows = RecordingStore()

    async def use(node: Node) -> None:
        users, clock = node.map("users"), node._services.replication.clock
        for key in range(30):
            await users.set(key, 10, ttl=key * 1e-6 + 5e-7)
            ticks = itertools.count(clock.monotonic(), 1e-6)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(clock, "monotonic", ticks.__next__)
                assert await getattr(users, method)(key) not in (None, 1)

    _alone(use, rows, write=write)
