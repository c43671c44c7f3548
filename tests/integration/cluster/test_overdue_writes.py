"""A write that times out on its owner stays pending until its backup confirms it or is removed."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from cache.asyncio_cleanup import cancel_and_wait
from cache.cluster import GossipConfig, StoreConfig
from cache.codec import encode_key
from cache.errors import BatchError, CacheError, IndeterminateError, UnavailableError
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import (
    add_hosts,
    node_of,
    replicas_of_first,
    reset_connections,
    run_on,
)

SHORT = 0.2
"""An `operation_timeout` that ends long before the owner reports a silent backup."""


@pytest.mark.parametrize("timeout", [0.2, 0.5, 0.75])
@pytest.mark.parametrize("later", ["repair", "incr", "set_many"])
def test_a_caller_with_a_longer_timeout_than_the_owner_increments_once(
    timeout: float, later: str
) -> None:
    """The owner dies as soon as a tunnel has brought the key to the backup. Then the caller retries."""

    async def write_later(cluster: TestCluster, owner: int) -> None:
        local = cluster.member(owner).map("m")
        with suppress(CacheError):
            await (local.incr("n") if later == "incr" else local.set_many({"n": 100, "o": 100}))

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        client = await cluster.client(operation_timeout=20)
        await client.map("m").set("other", 0)
        replica = node_of(cluster, backup)._services.replication.replicas[0]
        await cluster.sleep(1.0)
        cluster.cut(owner, backup)
        increment = asyncio.ensure_future(client.map("m").incr("n"))
        await cluster.sleep(0.01)
        cluster.cut(owner, client.index)
        for member in range(3):
            cluster.cut(client.index, member)
        await cluster.sleep(timeout + 0.05)
        writes = [] if later == "repair" else [asyncio.ensure_future(write_later(cluster, owner))]
        while replica.entry("m", encode_key("n")) is None:
            await cluster.sleep(0.0002)

        await cluster.kill(owner)
        cluster.set_cuts([])

        assert 1 == await increment
        await asyncio.gather(*writes, return_exceptions=True)

    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=timeout)


@pytest.mark.parametrize("is_reconciled", [False, True])
def test_no_rollback_undoes_a_write_that_was_confirmed_before_an_earlier_one(
    *, is_reconciled: bool
) -> None:
    """The backup responds to both increments at once, when the call for the first one has timed out.

    The owner resends the first one. The backup reports its later sum, and the owner then sends that sum.
    """

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        replication, local = (
            node_of(cluster, owner)._services.replication,
            cluster.member(owner).map("m"),
        )
        cluster.link(owner, backup, latency=0.05)
        await local.incr("n")
        await cluster.pause(backup)
        first = asyncio.ensure_future(local.incr("n"))
        await cluster.sleep(0.5)
        second = asyncio.ensure_future(local.incr("n"))
        await cluster.sleep(0.58)
        await cluster.resume(backup)
        assert 3 == await second
        ownership = replication.owned[0]
        (write,) = ownership.writes()
        sent = write.changes
        while is_reconciled and write.changes is sent:
            await cluster.sleep(0.001)

        async def fence() -> None:
            replication.fence(ownership, ownership.epoch + 1)

        await cluster.kill(backup)
        await run_on(cluster, owner, fence)

        assert (2, 3) == (await first, await local.get("n"))

    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=20)


@pytest.mark.parametrize("seed", range(6))
def test_no_rollback_undoes_a_write_whose_retry_was_acknowledged(tmp_path: Path, seed: int) -> None:
    """The backup confirms the first attempt late, so the owner resends it to correct its time to live."""

    async def scenario(cluster: TestCluster) -> None:
        await add_hosts(cluster, tmp_path, 2)
        owner, backup = replicas_of_first(cluster)
        client = await cluster.client()
        await cluster.member(owner).map("m").set("n", 100, ttl=3600)
        await client.map("m").get("n")
        cluster.link(owner, backup, latency=0.01)
        await cluster.pause(backup)
        increment = asyncio.ensure_future(client.map("m").incr("n"))
        await cluster.sleep(0.3)
        await reset_connections(cluster, client.index)
        await cluster.sleep(0.1)
        await cluster.resume(backup)
        assert 101 == await increment

        await cluster.kill(backup)
        await cluster.remove_member(owner)
        await asyncio.gather(cluster.restart(owner), cluster.restart(backup))

        assert 101 == await cluster.member(owner).map("m").get("n")

    run_cluster(scenario, size=0, seed=seed, partition_count=1, member_quorum=2)


def test_nobody_reads_an_overdue_write_before_its_backup_has_it() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        local = cluster.member(owner).map("m")
        await local.set("n", 1)
        await cluster.pause(backup)
        with pytest.raises(IndeterminateError):
            await local.set("n", 2)

        with pytest.raises(CacheError):
            await local.get("n")

        await cluster.resume(backup)
        assert 2 == await local.get("n")

    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=SHORT)


def test_no_writes_pile_up_behind_an_overdue_one() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        local = cluster.member(owner).map("m")
        await cluster.pause(backup)
        with pytest.raises(IndeterminateError):
            await local.set("n", 1)

        with pytest.raises(UnavailableError, match="timed out"):
            await local.incr("o")
        with pytest.raises((BatchError, UnavailableError)):
            await local.set_many({"p": 1, "q": 1})

        assert 1 == node_of(cluster, owner)._services.replication.unconfirmed_count
        await cluster.resume(backup)
        assert 1 == await local.incr("o")

    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=SHORT)


def test_a_write_waits_out_a_split_below_the_quorum_and_is_rolled_back() -> None:
    """No table removes the dead backup there. The owner must neither resend nor undo the other side."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        others = [backup, 3 - owner - backup]
        node = node_of(cluster, owner)
        cluster.partition([owner], others)
        with pytest.raises(CacheError):
            await cluster.member(owner).map("m").incr("n", 100)
        await cluster.sleep(20.0)
        assert 1 == await cluster.member(backup).map("m").incr("n")
        resent = node.stats().readings["replication.resent"]

        await cluster.sleep(20.0)

        assert resent == node.stats().readings["replication.resent"]
        cluster.heal()
        await cluster.wait_for_convergence()
        assert 1 == await cluster.member(owner).map("m").get("n")
        assert not node._services.replication.unconfirmed

    run_cluster(
        scenario, size=3, seed=1, partition_count=1, member_quorum=2, operation_timeout=SHORT
    )


def test_a_message_whose_write_was_overdue_is_delivered_once_it_is_confirmed() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        topic = node_of(cluster, owner).topic("news", reliable=True)

        async def publish_and_read() -> object:
            async with topic.subscribe() as messages:
                await cluster.pause(backup)
                with pytest.raises(IndeterminateError):
                    await topic.publish("late")
                await cluster.resume(backup)
                return (await anext(messages)).value

        assert "late" == await run_on(cluster, owner, publish_and_read)

    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=SHORT)


def test_a_write_ends_when_its_member_stops() -> None:
    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        node = node_of(cluster, owner)
        await cluster.pause(backup)

        async def write_and_stop() -> None:
            write = asyncio.ensure_future(node.map("m").set("n", 1))
            await cluster.sleep(0.01)
            await node.abort()
            async with asyncio.timeout(1.0):
                await write

        with pytest.raises(CacheError):
            await run_on(cluster, owner, write_and_stop)
        await cluster.resume(backup)

    run_cluster(scenario, size=3, seed=1, partition_count=1)


def test_a_write_times_out_after_all_tasks_were_cancelled() -> None:
    """The end of `asyncio.run` cancels them, and then waits for a write in a `finally` block."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        node = node_of(cluster, owner)
        await cluster.pause(backup)

        async def cancel_and_write() -> None:
            await cancel_and_wait(node._scope._tasks)
            async with asyncio.timeout(10 * SHORT):
                await node.map("m").set("n", 1)

        with pytest.raises(IndeterminateError):
            await run_on(cluster, owner, cancel_and_write)
        await cluster.kill(owner)
        await cluster.resume(backup)

    run_cluster(scenario, size=2, seed=1, partition_count=1, operation_timeout=SHORT)


def key_owned_by(cluster: TestCluster, member: int, *, start: int = 0) -> int:
    """Return a key of the map "m" that `member` owns."""
    node = node_of(cluster, member)
    owned = node._services.replication.owned
    return next(key for key in range(start, 100) if node.map("m")._access.locate(key)[1] in owned)


@pytest.mark.parametrize("dies", [False, True])
def test_a_store_receives_no_write_whose_intent_is_overdue(dies: bool) -> None:
    store = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        key, local = key_owned_by(cluster, 2), cluster.member(2).map("m")
        await local.set(key, "old")
        cluster.partition([0, 1], [2])
        with pytest.raises(IndeterminateError):
            await local.set(key, "new")
        await cluster.sleep(20.0)

        if dies:
            await cluster.kill(2)
        cluster.heal()
        await cluster.wait_for_convergence()

        assert store.rows[key] == await cluster.member(0).map("m").get(key)

    run_cluster(
        scenario,
        size=3,
        seed=1,
        partition_count=8,
        member_quorum=2,
        operation_timeout=1.0,
        stores={"m": StoreConfig(store=store)},
    )


def test_a_last_member_flushes_the_acknowledged_write_below_an_overdue_one() -> None:
    store = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        key, local = key_owned_by(cluster, 1), cluster.member(1).map("m")
        await local.set(key, "acknowledged")
        await cluster.kill(0)
        with pytest.raises(IndeterminateError):
            await local.set(key, "overdue")

        await cluster.remove_member(1)

        assert {key: "acknowledged"} == store.rows

    run_cluster(
        scenario,
        size=2,
        seed=1,
        partition_count=8,
        member_quorum=2,
        dump_lifetime=None,
        stores={"m": StoreConfig(store=store, write="behind", delay=10.0)},
    )


@pytest.mark.parametrize("is_hidden", [True, False], ids=["hidden", "dequeued"])
def test_an_isolated_member_that_leaves_late_overwrites_no_newer_row(is_hidden: bool) -> None:
    """The overdue write is a later one of the same key, or the key's removal from the queue."""
    store = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        key, local = key_owned_by(cluster, 2), cluster.member(2).map("m")
        other = key_owned_by(cluster, 2, start=key + 1)
        await local.set(key, "old")
        cluster.partition([0, 1], [2])
        with pytest.raises(IndeterminateError):
            await local.set(key if is_hidden else other, "overdue")
        await cluster.sleep(30.0)
        await cluster.member(0).map("m").set(key, "new")
        await cluster.sleep(5.0)

        receipt = await cluster.remove_member(2)

        assert ({key: "new"}, 0) == (store.rows, receipt["queued"])

    stores = {"m": StoreConfig(store=store, write="behind")}
    run_cluster(scenario, size=3, seed=1, partition_count=8, member_quorum=2, stores=stores)


def test_the_rollback_of_a_flushed_repetition_keeps_the_record_of_its_operation() -> None:
    """The acknowledged increment stays in the replica, so a further retry must find its record."""
    store = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        services = node_of(cluster, owner)._services
        ownership, maps = services.replication.owned[0], services.map_owner
        await (await cluster.client()).map("m").incr("n")
        [done] = ownership.replica.operations.to_pass_on(services.replication.clock.monotonic())
        keys = maps.stores.keys("m", encode_key("n"))
        await cluster.pause(backup)
        await run_on(cluster, owner, lambda: maps._commits.repeat(ownership, done, *keys))
        await cluster.sleep(0.8)
        assert ({"n": 1}, 0) == (store.rows, maps.behind.waiting())

        await run_on(cluster, owner, lambda: ownership.abandon(IndeterminateError("fenced")))

        assert ownership.replica.operations.get(done.id) is not None
        await cluster.resume(backup)

    stores = {"m": StoreConfig(store=store, write="behind", delay=0.5)}
    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=SHORT, stores=stores)


def test_resent_writes_do_not_keep_a_narrow_link_full() -> None:
    """The backup is the coordinator, so the owner's reports about it wait behind the writes."""

    async def scenario(cluster: TestCluster) -> None:
        owner, local = node_of(cluster, 1), cluster.member(1).map("m")
        keys = [key for key in range(600) if owner.map("m").owner_of(key) == owner.id]
        cluster.link(1, 0, bandwidth=100_000)

        await asyncio.gather(*(local.set(key, bytes(8000)) for key in keys), return_exceptions=True)

        async def is_confirmed() -> bool:
            return not any(one.pending for one in owner._services.replication.owned.values())

        await cluster.eventually(is_confirmed, within=60.0)

    run_cluster(scenario, size=2, seed=1, partition_count=128, gossip=GossipConfig())
