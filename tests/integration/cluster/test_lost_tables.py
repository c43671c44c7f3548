"""A coordinator dies when its last table has reached one owner, and that owner then fails, too.

The next coordinator continues from the table before, which lists a replica that lacks acknowledged writes.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import pytest

from cache.cluster.config import ClusterConfig
from cache.cluster.membership.members import Member
from cache.cluster.partitions.service import CALL_TIMEOUT
from cache.cluster.placement.table import Row, Table
from cache.errors import CacheError
from cache.testing import TestCluster, run_cluster
from tests.integration.inside import node_of

KEYS: Final = range(200)

Change = Callable[[Row, Row], bool]


def drops_owner(before: Row, after: Row) -> bool:
    return before.owner not in after.holders


def drops_first_backup(before: Row, after: Row) -> bool:
    return before.owner == after.owner and before.replicas[1] not in after.holders


def withhold_table(
    cluster: TestCluster, change: Change, *, receiver: int | None = None
) -> asyncio.Future[tuple[int, int]]:
    """Let member 0 push the first table with `change` only to `receiver`, by default the new owner.

    The future gives the new owner and the partition.
    """
    service, indexes = (
        node_of(cluster, 0)._services.partitions,
        {m.id: m.index for m in cluster.members},
    )
    found: asyncio.Future[tuple[int, int]] = asyncio.get_running_loop().create_future()
    push = service._push_once

    def on_table(old: Table, new: Table) -> None:
        for partition, (before, after) in enumerate(zip(old.rows, new.rows, strict=True)):
            is_elsewhere = cluster.member(0).id not in (*before.holders, *after.holders)
            if not found.done() and is_elsewhere and after.owner and change(before, after):
                found.set_result((indexes[after.owner], partition))

    async def push_to_one(member: Member, timeout: float = CALL_TIMEOUT) -> bool:
        is_withheld = found.done() and indexes.get(member.id) != (receiver or found.result()[0])
        return not is_withheld and await push(member, timeout)

    service.subscribe(on_table)
    service._push_once = push_to_one  # type: ignore[method-assign]
    return found


def values_read(
    change: Change,
    fail: Callable[[TestCluster, int], Awaitable[None]],
    *,
    seconds: float = 6.0,
    **config: Any,  # Any: fields of ClusterConfig
) -> set[int]:
    """Let an owner increment a key to 2 under the withheld table, call `fail`, and read for `seconds`."""
    seen = set[int]()

    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(1).map("m").set_many(dict.fromkeys(KEYS, 1))
        found = withhold_table(cluster, change)
        moving = asyncio.ensure_future(
            cluster.remove_member(5) if change is drops_owner else cluster.add_member()
        )
        owner, partition = await found
        await cluster.sleep(0.002)
        key = next(k for k in KEYS if node_of(cluster, owner).map("m").partition_of(k) == partition)
        assert 2 == await cluster.member(owner).map("m").incr(key)
        readers = [cluster.member(index).map("m") for index in range(1, 5) if index != owner]
        for source, target in itertools.permutations(set(range(1, 5)) - {owner}, 2):
            cluster.link(source, target, latency=0.04)  # Reads then arrive during a comparison.

        await fail(cluster, owner)
        until = cluster.now() + seconds

        async def read(index: int) -> None:
            while cluster.now() < until:
                with suppress(CacheError):
                    seen.add(await readers[index].get(key))
                await cluster.sleep(0.05)

        await asyncio.gather(moving, *map(read, range(len(readers))))

    run_cluster(scenario, size=6, seed=0, partition_count=32, replica_count=3, **config)
    return seen


@pytest.mark.sim
@pytest.mark.parametrize("change", [drops_owner, drops_first_backup])
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_no_read_is_stale_after_a_table_is_lost_with_its_coordinator(
    change: Change, fault: str
) -> None:
    async def fail(cluster: TestCluster, owner: int) -> None:
        await cluster.kill(0)
        await (cluster.kill(owner) if fault == "kill" else cluster.pause(owner))

    assert {2} == values_read(change, fail)


@pytest.mark.sim
@pytest.mark.parametrize("change", [drops_owner, drops_first_backup])
def test_no_read_is_stale_after_a_leaving_coordinator_hangs(change: Change) -> None:
    """The next coordinator takes over at the announcement, so its first table still lists the former one."""

    async def fail(cluster: TestCluster, owner: int) -> None:
        await cluster.kill(owner)
        node_of(cluster, 0)._services.membership.announce_leaving()
        await cluster.sleep(0.003)
        await cluster.pause(0)

    assert {2} == values_read(change, fail)


@pytest.mark.sim
@pytest.mark.slow
def test_no_read_is_stale_while_slow_probes_have_yet_to_detect_the_stalled_owner() -> None:
    """The owner counts as alive for over 30 s after the death of the coordinator."""

    async def fail(cluster: TestCluster, owner: int) -> None:
        await cluster.kill(0)
        await cluster.pause(owner)

    wan = ClusterConfig.wan()

    assert {2} == values_read(
        drops_first_backup, fail, seconds=50.0, gossip=wan.gossip, operation_timeout=15.0
    )


@pytest.mark.sim
@pytest.mark.parametrize("receiver", [3, 2], ids=["owner", "backup"])
def test_a_backup_that_only_a_lost_table_had_dropped_is_repaired(receiver: int) -> None:
    """With that table, the owner writes without the backup, and the backup discards its replica.

    The receiver stalls while the next coordinator collects the tables, so no merge follows.
    """

    async def scenario(cluster: TestCluster) -> None:
        replicas = (cluster.member(3).id, cluster.member(2).id)
        await cluster.member(1).map("m").set_many(dict.fromkeys(KEYS, 1))
        found = withhold_table(
            cluster,
            lambda before, after: before.replicas == replicas and drops_first_backup(before, after),
            receiver=receiver,
        )
        joining = asyncio.ensure_future(cluster.add_member())
        _, partition = await found
        await cluster.sleep(0.002)
        key = next(k for k in KEYS if node_of(cluster, 3).map("m").partition_of(k) == partition)
        await cluster.member(3).map("m").set(key, 2)
        await cluster.sleep(0.01)
        await cluster.kill(0)
        await cluster.pause(receiver)
        await cluster.sleep(1.6)
        await cluster.resume(receiver)
        await joining
        await cluster.wait_for_convergence()
        await cluster.sleep(0.1)

        await cluster.kill(3)

        await cluster.wait_for_convergence()
        assert dict.fromkeys(KEYS, 1) | {key: 2} == await cluster.member(1).map("m").get_many(KEYS)

    run_cluster(scenario, size=4, seed=0, partition_count=12, replica_count=2)
