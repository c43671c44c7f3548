"""The only backup that has some writes dies while the new owner fetches them."""

from __future__ import annotations

import asyncio
from typing import Literal

import pytest

from cache.cluster import StoreConfig
from cache.cluster.replication import merger
from cache.errors import ResultLostError
from cache.testing import RecordingStore, TestCluster, run_cluster
from cache.testing.members import MemberHandle
from tests.integration.inside import forbid_tunnels, node_of, replicas_of_first

pytestmark = pytest.mark.sim

KEYS = range(300)


async def fail_during_fetch(
    cluster: TestCluster, owner: MemberHandle, lagging: MemberHandle, ahead: MemberHandle
) -> None:
    """Let writes reach only `ahead`. Kill the owner, and then `ahead` once it has sent a chunk."""
    forbid_tunnels(cluster)
    cluster.cut(owner.index, lagging.index)
    await cluster.sleep(0.1)
    await cluster.kill(owner.index)
    cluster.set_cuts([])
    fetched = node_of(cluster, lagging.index)._services.repair.merger._keys_fetched
    async with asyncio.timeout(5.0):
        while not fetched.value:
            await cluster.sleep(0.00002)
    await cluster.kill(ahead.index)


@pytest.mark.parametrize("chunk_bytes", [1024, 1080, 2**20])
@pytest.mark.parametrize("write", ["behind", "through"])
def test_each_increment_is_stored_once(
    write: Literal["behind", "through"], chunk_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merger, "TOGETHER_KEYS_MAX", 0)  # As in a large fetch.
    monkeypatch.setattr(merger, "FETCH_KEYS_FIRST", 255)  # It would split a pair.
    rows = RecordingStore(compares=True)
    rows.after = 0.1

    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, ahead = map(cluster.member, replicas_of_first(cluster))
        sums = lagging.map("sums")
        await sums.get(0)
        counting = asyncio.gather(*map(sums.incr, KEYS), return_exceptions=True)
        if write == "through":  # The lagging backup must confirm the intents.
            await cluster.sleep(0.05)
        await fail_during_fetch(cluster, owner, lagging, ahead)

        outcomes = dict(zip(KEYS, await counting, strict=True))
        await cluster.sleep(5.0)

        # The survivor cannot tell two deaths from a split, so it rejects a retry that has no record.
        counted = {key: one for key, one in outcomes.items() if type(one) is not ResultLostError}
        assert {1} == set(counted.values())
        assert counted == rows.rows

    run_cluster(
        scenario,
        size=3,
        replica_count=3,
        partition_count=1,
        chunk_bytes=chunk_bytes,
        stores={"sums": StoreConfig(store=rows, write=write)},
    )


def test_a_set_keeps_its_effect_if_another_map_has_the_same_key() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, lagging, ahead = map(cluster.member, replicas_of_first(cluster))
        avatars, users = map(lagging.map, ("avatars", "users"))
        await users.set("ada", "old")
        writes = asyncio.gather(avatars.set("ada", bytes(20_000)), users.set("ada", "new"))

        await fail_during_fetch(cluster, owner, lagging, ahead)
        await writes

        assert "new" == await users.get("ada")

    run_cluster(scenario, size=3, replica_count=3, partition_count=1)
