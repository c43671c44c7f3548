"""No order of starts and stops, and no change of settings, begins a second group beside one on disks."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import combinations, permutations
from typing import Any

import pytest

from cache.cluster import ConsistentConfig
from cache.cluster.raft.stored import StoredLogs
from cache.errors import NoQuorumError, StorageError, StorageMismatchError
from cache.testing import TestCluster, run_cluster
from tests.support.counting import Counter, leader_of, uuids

pytestmark = [pytest.mark.sim, pytest.mark.slow]

run = partial(run_cluster, partition_count=2, data_dir="kept")
TWO = ConsistentConfig.local(expected_size=2)


@pytest.mark.parametrize("is_graceful", [False, True])
@pytest.mark.parametrize(
    ("size", "before", "after"),
    [
        (3, {"expected_size": 2}, {}),
        (3, {"expected_size": 2}, {"voters": 3}),
        (3, {"expected_size": 3, "voters": 1}, {"expected_size": 2}),
        (4, {"expected_size": 2}, {"expected_size": 3}),
        (5, {"expected_size": 3, "voters": 1}, {}),
    ],
    ids=str,
)
def test_no_members_that_start_first_begin_a_second_group(
    size: int,
    before: dict[str, Any],  # Any: fields of ConsistentConfig
    after: dict[str, Any],  # Any: the same
    *,
    is_graceful: bool,
) -> None:
    """The founders stop right after the first write. Every quorum of old and new members starts first."""
    old, new = ConsistentConfig.local(**before), ConsistentConfig.local(**before | after)

    async def scene(first: tuple[int, ...], cluster: TestCluster) -> None:
        async def start(index: int) -> int:
            if index < old.expected_size:
                return (await cluster.restart(index, consistent=new)).index
            return (await cluster.add_member(consistent=new)).index

        totals = [await Counter(cluster, 0).add()]
        for index in reversed(range(old.expected_size)):
            if is_graceful:
                await cluster.remove_member(index)
            else:
                await cluster.kill(index, power_loss=True)
        started = [await start(index) for index in first]
        with suppress(NoQuorumError):
            totals.append(await Counter(cluster, started[0]).add(timeout=3.0))
        started += [await start(index) for index in range(size) if index not in first]
        totals += [await Counter(cluster, index).add() for index in started]

        assert list(range(1, len(totals) + 1)) == totals, first
        assert 1 == len(await uuids(cluster))

    for first in combinations(range(size), new.expected_size):
        run(partial(scene, first), size=old.expected_size, consistent=old)


def test_a_group_serves_only_after_enough_members_stored_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(*_: object) -> None:
        raise StorageError("the disk is full")

    async def scene(cluster: TestCluster) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(StoredLogs, "remember", fail)
            with pytest.raises(NoQuorumError, match="2 members have stored"):
                await Counter(cluster, 0).add(timeout=3.0)

        assert 1 == await Counter(cluster, 0).add()

    run(scene, size=2, consistent=TWO)


def test_an_unused_group_survives_the_loss_of_a_minority() -> None:
    async def scene(cluster: TestCluster) -> None:
        leader = await leader_of(cluster)
        await cluster.kill(leader)

        assert 1 == await Counter(cluster, (leader + 1) % 3).add()

    run(scene, size=3, consistent=ConsistentConfig.local(found_at_start=True))


def test_a_member_with_a_disk_forgets_a_group_in_memory() -> None:
    """It would otherwise wait for that group for ever after a full stop."""

    async def scene(cluster: TestCluster) -> None:
        await Counter(cluster, 0).add()
        await cluster.add_member(data_dir="kept")
        await leader_of(cluster)
        for index in (0, 1):
            await cluster.kill(index)
        await cluster.restart(1, data_dir="kept")

        assert 1 == await Counter(cluster, 1).add()

    run_cluster(scene, size=1, consistent=ConsistentConfig.local(expected_size=1))


@pytest.mark.parametrize(("before", "after"), list(permutations((1, 2, 3), 2)))
def test_another_number_of_groups_is_rejected(before: int, after: int) -> None:
    """A newcomer reaches no group. Neither the voter nor the other member starts."""
    old, new = (ConsistentConfig.local(expected_size=2, groups=one) for one in (before, after))

    async def scene(cluster: TestCluster) -> None:
        await Counter(cluster, 0).add()
        await cluster.add_member(consistent=new)
        with pytest.raises(NoQuorumError):
            await Counter(cluster, 2).add(timeout=3.0)
        for index in (2, 1, 0):
            await cluster.kill(index)
        for index in (0, 1):
            with pytest.raises(StorageMismatchError, match=f"groups={before}"):
                await cluster.restart(index, consistent=new)
            await cluster.restart(index, consistent=old)

        assert 2 == await Counter(cluster, 1).add()

    run(scene, size=2, consistent=old)
