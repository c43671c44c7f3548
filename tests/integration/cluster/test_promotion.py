"""A write that reached only the second backup takes effect once after the first backup is promoted."""

from __future__ import annotations

import asyncio

import pytest

from cache.cluster import StoreConfig
from cache.cluster.placement.table import Table
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import node_of, run_on


def roles(cluster: TestCluster) -> list[int]:
    """Return the owner and the backups of the only partition, and then the other members."""
    indexes = {one.id: one.index for one in cluster.members}
    (row,) = node_of(cluster, 0).partition_table().rows
    return [indexes.pop(one) for one in row.replicas] + list(indexes.values())


async def crash_twice(cluster: TestCluster, owner: int, heir: int, caller: int) -> None:
    """Kill the owner, let the heir add 10 to "a", and kill the heir. The caller is paused meanwhile."""
    await cluster.sleep(0.005)
    await cluster.pause(caller)
    await cluster.kill(owner)
    await cluster.member(heir).map("m").incr("a", 10)
    await cluster.kill(heir)
    await cluster.resume(caller)


@pytest.mark.sim
@pytest.mark.parametrize("how", ["alone", "pipeline"])
def test_a_late_retry_is_not_acknowledged_without_its_effect(how: str) -> None:
    """The first backup must not overwrite the increment, because the second one has its record."""

    async def scenario(cluster: TestCluster) -> None:
        owner, heir, second, caller = roles(cluster)
        await cluster.member(caller).map("m").set_many({"a": 0, "b": 0})
        counts = node_of(cluster, caller).map("m")
        cluster.cut(owner, heir)
        cluster.link(second, heir, latency=0.03)

        async def increment() -> None:
            if how == "alone":
                await asyncio.gather(counts.incr("a"), counts.incr("b"))
                return
            async with counts.pipeline() as pipeline:
                pipeline.incr("a")
                pipeline.incr("b")

        async def crash() -> None:
            await cluster.sleep(0.005)
            await cluster.pause(caller)
            await cluster.kill(owner)
            await cluster.member(heir).map("m").incr("a", 10)
            await cluster.sleep(0.5)
            await cluster.kill(heir)
            await cluster.resume(caller)

        await asyncio.gather(run_on(cluster, caller, increment), crash())

        assert {"a": 11, "b": 1} == await cluster.member(second).map("m").get_many(["a", "b"])

    run_cluster(scenario, size=4, replica_count=3, partition_count=1)


@pytest.mark.sim
def test_reads_do_not_wait_for_a_silent_second_backup() -> None:
    """The promoted backup has every acknowledged write."""

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(weight=100)
        await cluster.wait_for_convergence()
        owner, heir, second, caller = roles(cluster)
        assert owner != 0, "the death of a coordinator makes reads wait, see test_lost_tables.py"
        counts = cluster.member(caller).map("m")
        await counts.set("a", 1)
        owned = node_of(cluster, heir)._services.replication.owned
        cluster.link(second, heir, latency=0.8)
        await cluster.kill(owner)

        assert 1 == await counts.get("a")
        assert await counts.get_entry("a") is not None
        assert {"a": 1} == await counts.get_many(["a"])
        assert not owned[0].settled
        assert 2 == await counts.incr("a")

    run_cluster(scenario, size=3, replica_count=3, partition_count=1)


async def hide_a_handover(cluster: TestCluster, *, was_owner: bool) -> tuple[int, list[int]]:
    """Add a member, and cut a partition's first backup off from the table that names its new owner.

    Returns the partition and its replicas. `was_owner` says whether that backup is the former owner.
    """
    indexes = {one.id: one.index for one in cluster.members}
    moved: asyncio.Future[tuple[int, list[int]]] = asyncio.get_running_loop().create_future()

    def cut(old: Table, new: Table) -> None:
        for partition, (before, row) in enumerate(zip(old.rows, new.rows, strict=True)):
            replicas = [indexes.get(one, len(indexes)) for one in row.replicas]
            is_wanted = row.owner != before.owner and was_owner == (
                before.owner in row.replicas[1:2]
            )
            if is_wanted and 0 not in replicas and not moved.done():
                cluster.cut(0, replicas[1])
                cluster.cut(replicas[0], replicas[1])
                moved.set_result((partition, replicas))

    node_of(cluster, 0)._services.partitions.subscribe(cut)
    await cluster.add_member()
    return await asyncio.wait_for(moved, 5.0)


@pytest.mark.sim
@pytest.mark.parametrize(("was_owner", "partition_count"), [(False, 8), (True, 34)])
def test_a_backup_that_missed_a_handover_still_fetches_the_dead_owners_writes(
    was_owner: bool, partition_count: int
) -> None:
    """The owner in the backup's own table is alive, but the one that followed it has died."""

    async def scenario(cluster: TestCluster) -> None:
        partition, (owner, heir, second) = await hide_a_handover(cluster, was_owner=was_owner)
        caller = next(one for one in range(1, 5) if one not in (owner, heir, second))
        counts = node_of(cluster, caller).map("m")
        key = next(key for key in range(1000) if counts.partition_of(key) == partition)
        await cluster.sleep(0.005)
        cluster.link(second, heir, latency=0.03)

        async def crash() -> None:
            await cluster.sleep(0.005)
            await cluster.pause(caller)
            await cluster.kill(owner)
            await cluster.sleep(0.02)
            cluster.mend(0, heir, may_be_idle=True)
            await cluster.member(heir).map("m").incr(key, 10)
            await cluster.sleep(0.5)
            await cluster.kill(heir)
            await cluster.resume(caller)

        await asyncio.gather(run_on(cluster, caller, lambda: counts.incr(key)), crash())

        assert 11 == await cluster.member(second).map("m").get(key)

    run_cluster(scenario, size=5, replica_count=3, partition_count=partition_count)


@pytest.mark.sim
@pytest.mark.parametrize("write_quorum", [None, 2])
@pytest.mark.parametrize("how", ["incr", "set"])
@pytest.mark.parametrize("is_empty", [False, True], ids=["later write", "first write"])
def test_a_backup_gets_an_inherited_write_before_a_later_one(
    is_empty: bool, how: str, write_quorum: int | None
) -> None:
    """The later write makes the replicas equal, so no repair would send the record of the first one."""

    async def scenario(cluster: TestCluster) -> None:
        owner, heir, second, caller = roles(cluster)
        if not is_empty:
            await cluster.member(caller).map("m").set("a", 0)
        write = getattr(node_of(cluster, caller).map("m"), how)
        repair = node_of(cluster, heir)._services.repair
        repair._anti_entropy_due = asyncio.Event()  # As if a round with another backup took long.
        repair._start_urgent_repair = lambda ownership: None  # type: ignore[method-assign]
        cluster.cut(owner, second)
        cluster.cut(owner, caller)

        await asyncio.gather(
            run_on(cluster, caller, lambda: write("a", 1)),
            crash_twice(cluster, owner, heir, caller),
        )

        assert 11 == await cluster.member(second).map("m").get("a")

    run_cluster(scenario, size=4, replica_count=3, write_quorum=write_quorum, partition_count=1)


async def move(cluster: TestCluster, *holders: int) -> None:
    """Let the coordinator move the only partition to `holders`, and wait for that table."""
    partitions = node_of(cluster, 0)._services.partitions
    target = tuple(node_of(cluster, one).id for one in holders)
    partitions._coordinator._targets = [target]
    await run_on(cluster, 0, partitions._wake.set)
    await cluster.sleep(0.5)
    assert target == partitions.table.rows[0].replicas


def hide_tables(cluster: TestCluster, index: int, *, owner: int) -> None:
    """Let the member `index` miss every table in which `owner` owns the only partition."""
    partitions, owner_id = node_of(cluster, index)._services.partitions, node_of(cluster, owner).id
    adopt = partitions._adopt
    partitions._adopt = lambda table: None if table.owners[0] == owner_id else adopt(table)  # type: ignore[method-assign]


@pytest.mark.sim
@pytest.mark.parametrize("write_quorum", [None, 2])
@pytest.mark.parametrize("first_holders", [(1, 2, 3), (3, 2, 1)], ids=["owner", "backup"])
def test_a_member_that_missed_an_owner_compares_the_replicas(
    first_holders: tuple[int, ...], write_quorum: int | None
) -> None:
    """The last owner that the heir knows is alive, but the next one has died with a write."""

    async def scenario(cluster: TestCluster) -> None:
        heir, owner, second, caller = 1, 2, 3, 4
        await move(cluster, *first_holders)
        await cluster.member(caller).map("m").set("a", 0)
        counts = node_of(cluster, caller).map("m")
        hide_tables(cluster, heir, owner=owner)
        await move(cluster, owner, heir, second)
        cluster.cut(owner, heir)
        cluster.link(second, heir, latency=0.1)

        await asyncio.gather(
            run_on(cluster, caller, lambda: counts.incr("a")),
            crash_twice(cluster, owner, heir, caller),
        )

        assert 11 == await cluster.member(second).map("m").get("a")

    run_cluster(scenario, size=5, replica_count=3, write_quorum=write_quorum, partition_count=1)


@pytest.mark.sim
def test_an_inherited_clear_reaches_the_backup_with_its_queued_deletes() -> None:
    """The retry finds the record and the tombstones, so it does not queue the deletes again."""
    store = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        owner, heir, second, caller = roles(cluster)
        await cluster.member(caller).map("m").set_many({"a": 0, "b": 0})
        await cluster.sleep(3.0)
        cluster.cut(owner, second)
        cluster.cut(owner, caller)
        cluster.link(heir, second, latency=0.1)

        async def crash() -> None:
            await cluster.sleep(0.005)
            await cluster.pause(caller)
            await cluster.kill(owner)
            await cluster.member(heir).map("m").set("c", 0)
            await cluster.kill(heir)
            await cluster.resume(caller)

        clear = node_of(cluster, caller).map("m").clear
        await asyncio.gather(run_on(cluster, caller, clear), crash())
        await cluster.sleep(10.0)

        assert {"c": 0} == store.rows

    stores = {"m": StoreConfig(store=store, write="behind", delay=2.0)}
    run_cluster(scenario, size=4, replica_count=3, partition_count=1, stores=stores)


@pytest.mark.sim
def test_an_owner_whose_comparison_reveals_another_owner_fetches_its_writes() -> None:
    """The coordinator takes the partition, writes to one backup, and dies before its table arrives."""

    async def scenario(cluster: TestCluster) -> None:
        owner, heir, second, caller = 0, 1, 2, 3
        await move(cluster, heir, second, owner)
        await cluster.member(caller).map("m").set("a", 0)
        counts = node_of(cluster, caller).map("m")
        for index in (heir, second, 4):
            hide_tables(cluster, index, owner=owner)
        await move(cluster, owner, heir, second)
        cluster.cut(owner, heir)
        cluster.link(second, heir, latency=0.03)

        await asyncio.gather(
            run_on(cluster, caller, lambda: counts.incr("a")),
            crash_twice(cluster, owner, heir, caller),
        )

        assert 11 == await cluster.member(second).map("m").get("a")

    run_cluster(scenario, size=5, replica_count=3, partition_count=1)


@pytest.mark.sim
@pytest.mark.parametrize(("replica_count", "write_quorum"), [(2, None), (3, None), (3, 2)])
def test_a_write_on_a_replaced_backup_undoes_no_later_one(
    replica_count: int, write_quorum: int | None
) -> None:
    """The owner misses the table that replaces its backup. Its clock is ahead, but within the tolerance."""

    async def scenario(cluster: TestCluster) -> None:
        owner, former, heir, others = 1, 2, 3, [4] * (replica_count - 2)
        await move(cluster, owner, former, *others)
        client, partitions = await cluster.client(), node_of(cluster, 0)._services.partitions
        await client.map("m").set("a", 0)
        cluster.clock(owner, skew=0.3)
        await cluster.sleep(8.0)
        former_id, outdated = (
            node_of(cluster, former).id,
            node_of(cluster, owner)._services.partitions,
        )
        adopt = outdated._adopt
        outdated._adopt = lambda table: (  # type: ignore[method-assign]
            adopt(table) if former_id in table.rows[0].holders else None
        )
        await move(cluster, owner, heir, *others)
        cluster.set_cuts([(owner, one) for one in (heir, *others)])
        cluster.link(former, heir, latency=0.02)

        async def increment_twice() -> list[int]:
            return [await client.map("m").incr("a") for _ in range(2)]

        async def crash() -> None:
            await cluster.sleep(0.005)
            await cluster.kill(owner)

        sums, _ = await asyncio.gather(increment_twice(), crash())
        await cluster.sleep(3.0)

        assert former_id not in partitions.table.rows[0].holders
        assert ([1, 2], 2) == (sums, await client.map("m").get("a"))

    run_cluster(
        scenario,
        size=7,
        seed=1,
        replica_count=replica_count,
        write_quorum=write_quorum,
        partition_count=1,
    )


@pytest.mark.sim
def test_a_backup_that_is_replaced_during_the_comparison_is_still_compared() -> None:
    """Only the second backup has the dead owner's write, and it begins to leave right after the crash."""

    async def scenario(cluster: TestCluster) -> None:
        owner, heir, second = 1, 2, 3
        await move(cluster, owner, heir, second)
        counts = (await cluster.client()).map("m")
        await counts.set("a", 0)
        cluster.clock(owner, skew=0.4)
        await cluster.sleep(12.0)
        cluster.cut(owner, heir)
        cluster.link(second, heir, latency=0.03)

        async def increment_twice() -> list[int]:
            return [await counts.incr("a") for _ in range(2)]

        async def crash() -> None:
            await cluster.sleep(0.005)
            await cluster.kill(owner)
            await cluster.sleep(0.02)
            await cluster.remove_member(second)

        sums, _ = await asyncio.gather(increment_twice(), crash())
        await cluster.sleep(3.0)

        assert ([1, 2], 2) == (sums, await counts.get("a"))

    run_cluster(scenario, size=6, seed=1, replica_count=3, partition_count=1)


@pytest.mark.sim
@pytest.mark.parametrize("replica_count", [2, 3])
def test_a_backup_that_missed_a_join_fetches_the_write_of_the_joining_member(
    replica_count: int,
) -> None:
    """The joining member would keep the record of an overwritten increment, and acknowledge its retry."""

    async def scenario(cluster: TestCluster) -> None:
        owner, heir, joining, caller, others = 1, 2, 3, 4, [5] * (replica_count - 2)
        await move(cluster, owner, heir, *others)
        await cluster.member(caller).map("m").set("a", 0)
        counts = node_of(cluster, caller).map("m")
        hide_tables(cluster, heir, owner=owner)
        partitions = node_of(cluster, 0)._services.partitions
        partitions._coordinator._targets = [
            tuple(node_of(cluster, one).id for one in (owner, joining, *others))
        ]
        cluster.link(joining, owner, latency=0.1)
        cluster.link(joining, heir, latency=0.1)
        await run_on(cluster, 0, partitions._wake.set)
        await cluster.sleep(0.05)
        cluster.set_cuts([(owner, one) for one in (heir, *others)])

        async def crash() -> None:
            await cluster.sleep(0.005)
            await cluster.pause(caller)
            await cluster.kill(owner)
            await cluster.member(heir).map("m").incr("a", 10)
            await cluster.sleep(1.0)
            assert node_of(cluster, joining).id == partitions.table.rows[0].owner
            await cluster.resume(caller)

        await asyncio.gather(run_on(cluster, caller, lambda: counts.incr("a")), crash())

        assert 11 == await cluster.member(0).map("m").get("a")

    run_cluster(scenario, size=6, seed=1, replica_count=replica_count, partition_count=1)
