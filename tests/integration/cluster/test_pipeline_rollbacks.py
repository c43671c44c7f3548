"""A pipeline keeps its order on each key if the owner loses the partition while it runs."""

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from cache.cluster import DistributedMap, StoreConfig
from cache.cluster.maps.messages import Get, Modification, Modify
from cache.cluster.wire.messages import NEVER
from cache.codec import encode_key
from cache.testing import RecordingStore, TestCluster, run_cluster
from tests.integration.inside import forbid_tunnels, node_of, replicas_of_first, run_on


async def _replace_owner_for_a_moment(cluster: TestCluster, *cuts: tuple[int, int]) -> None:
    """Let member 1 roll back its unconfirmed writes and regain its partitions. Only `cuts` remain."""
    await cluster.pause(1)
    await cluster.sleep(2.6)
    cluster.set_cuts(cuts)
    await cluster.resume(1)


def _keys_of_one_partition(cluster: TestCluster, index: int) -> list[int]:
    """Return keys of "users" that share a partition of member `index`."""
    node = node_of(cluster, index)
    partition = node.partition_table().owners.index(cluster.member(index).id)
    return [key for key in range(100) if node.map("users").partition_of(key) == partition]


def _run_with_store(
    scenario: Callable[[TestCluster], Coroutine[None, None, None]], store: RecordingStore
) -> None:
    stores = {"users": StoreConfig(store=store, write=None, timeout=5)}
    run_cluster(scenario, size=2, partition_count=12, stores=stores, operation_timeout=30)


every_load = pytest.mark.parametrize("loads_own_key", [False, True], ids=["other key", "own key"])


@every_load
def test_no_operation_overtakes_one_that_was_rolled_back_during_a_load(loads_own_key: bool) -> None:
    """The owner has its partition back when the load ends, and the caller then retries the first write."""
    store = RecordingStore()

    async def send(users: DistributedMap[int], key: int, absent: int) -> int:
        async with users.pipeline() as batch:
            if loads_own_key:
                batch.delete(key)
            else:
                batch.set(key, 0)
                batch.get(absent)
            count = batch.incr(key)
        return int(count.result())

    async def scenario(cluster: TestCluster) -> None:
        key, absent, *_ = _keys_of_one_partition(cluster, 1)
        owner = cluster.member(1)
        await owner.map("users").set(key, 100)
        forbid_tunnels(cluster)
        cluster.cut(1, 0)
        store.before = 4.9
        sending = asyncio.ensure_future(owner.run(lambda one: send(one.map("users"), key, absent)))
        await cluster.sleep(0.01)
        store.before = 0

        await _replace_owner_for_a_moment(cluster)

        assert 1 == await sending
        assert 1 == await owner.map("users").get(key)

    _run_with_store(scenario, store)


@every_load
def test_a_retried_delete_of_an_absent_key_spares_a_write_after_a_rollback(
    loads_own_key: bool,
) -> None:
    """Another caller's write carries the record of the delete, so its rollback discards that record."""
    store = RecordingStore()

    async def send(users: DistributedMap[int], key: int, absent: int) -> None:
        async with users.pipeline() as batch:
            batch.delete(key)
            if loads_own_key:
                batch.incr(key)
            else:
                batch.get(absent)
                batch.set(key, 1)

    async def scenario(cluster: TestCluster) -> None:
        key, absent, other, *_ = _keys_of_one_partition(cluster, 1)
        users, client = cluster.member(1).map("users"), await cluster.client(operation_timeout=30)
        await client.map("users").get(key)
        forbid_tunnels(cluster)
        cuts = [(client.index, 0), (1, client.index)]
        cluster.set_cuts([*cuts, (1, 0)])
        store.before = 0.01
        sending = asyncio.ensure_future(client.run(lambda one: send(one.map("users"), key, absent)))
        await cluster.sleep(0.005)
        store.before = 4.9
        await cluster.sleep(0.02)
        store.before = 0
        writing = asyncio.ensure_future(users.set(other, 1))
        await cluster.sleep(0.01)

        await _replace_owner_for_a_moment(cluster, *cuts)
        await cluster.sleep(15)
        cluster.heal()

        await asyncio.gather(sending, writing)
        assert 1 == await users.get(key)

    _run_with_store(scenario, store)


@pytest.mark.parametrize(
    ("waits_for", "is_read"),
    [("load", True), ("load", False), ("write-through", False), ("backup", True)],
)
def test_a_request_that_has_waited_does_not_continue_in_a_new_epoch(
    waits_for: str, is_read: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An earlier operation of its pipeline may have been rolled back in between."""
    store, place = RecordingStore(), ("users", 0, encode_key("ada"))
    store.before = 0.8
    request = Get(*place, False) if is_read else Modify(*place, 7, Modification.POP, b"", NEVER, 0)

    async def scenario(cluster: TestCluster) -> None:
        owner = await cluster.owner_of(0)
        services = node_of(cluster, owner)._services
        cluster.link(1 - owner, owner, latency=0.8 if waits_for == "backup" else 0.001)
        # Skip the settling in the new epoch, because it would reject the request first.
        monkeypatch.setattr("cache.cluster.replication.service.members_ahead", lambda *_, **__: [])

        async def send() -> object:
            sending = asyncio.ensure_future(
                services.router.to_members([(services.router.owner(0), request)])
            )
            await services.replication.partitions.report_fenced([0])
            return (await sending)[0]

        assert "moved while the request waited" in str(await run_on(cluster, owner, send))

    config = StoreConfig(store=store, write="through" if waits_for == "write-through" else None)
    stores, quorum = ({}, 2) if waits_for == "backup" else ({"users": config}, 1)
    run_cluster(scenario, size=2, partition_count=1, stores=stores, read_quorum=quorum)


def test_a_retry_does_not_follow_the_write_of_a_fetched_intent() -> None:
    """The promoted backup fetches the intent of `set` from the other one, with the result of `replace`."""
    store = RecordingStore()

    async def send(users: DistributedMap[str]) -> bool:
        async with users.pipeline() as batch:
            replaced = batch.replace("ada", "first")
            batch.set("ada", "second")
        return replaced.result()

    async def scenario(cluster: TestCluster) -> None:
        owner, successor, _ = replicas_of_first(cluster)
        client = await cluster.client()
        await client.map("users").get("ada")
        cluster.cut(owner, successor)
        sending = asyncio.ensure_future(client.run(lambda one: send(one.map("users"))))
        await cluster.sleep(0.02)

        await cluster.kill(owner)

        assert not await sending
        assert {"ada": "second"} == store.rows

    stores = {"users": StoreConfig(store=store, write="through")}
    run_cluster(scenario, size=3, replica_count=3, partition_count=1, stores=stores)


def test_a_new_epoch_discards_the_result_of_an_operation_that_still_waits() -> None:
    """The retry runs `ttl` again, so a record of `pop` alone would reverse their order."""

    async def send(users: DistributedMap[int]) -> tuple[float | None, int | None]:
        async with users.pipeline() as batch:
            remaining, popped = batch.ttl("ada"), batch.pop("ada")
        return remaining.result(), popped.result()

    async def scenario(cluster: TestCluster) -> None:
        owner, client = await cluster.owner_of(0), await cluster.client(operation_timeout=30)
        users = cluster.member(owner).map("users")
        partitions = node_of(cluster, owner)._services.replication.partitions
        await client.map("users").set("ada", 1)
        forbid_tunnels(cluster)
        cluster.link(1 - owner, owner, latency=0.4)
        cluster.set_cuts([(owner, client.index), (client.index, 1 - owner)])
        deleting = asyncio.ensure_future(users.delete("ada"))
        await cluster.sleep(0.01)
        sending = asyncio.ensure_future(client.run(lambda one: send(one.map("users"))))
        await cluster.sleep(0.01)

        await run_on(cluster, owner, lambda: partitions.report_fenced([0]))
        await deleting
        await users.set("ada", 2, ttl=1000)
        await cluster.sleep(15)
        cluster.heal()

        remaining, popped = await sending
        assert (True, 2) == (remaining is not None, popped)

    stores = {"users": StoreConfig(store=RecordingStore(), write=None)}
    run_cluster(scenario, size=2, partition_count=1, stores=stores, operation_timeout=30)


@pytest.mark.parametrize("written", ["users/ada", "users/other", "pages/ada", "retry"])
def test_a_pipeline_keeps_its_order_if_a_write_reached_only_the_second_backup(written: str) -> None:
    """Neither operation has an effect at first. The next owner dies after the retry of `replace`."""

    async def send(users: DistributedMap[str]) -> tuple[bool, str | None]:
        async with users.pipeline() as batch:
            replaced, popped = batch.replace("ada", "new"), batch.pop("ada")
        return replaced.result(), popped.result()

    async def scenario(cluster: TestCluster) -> None:
        first, second, third = replicas_of_first(cluster)
        client, users = (
            await cluster.client(operation_timeout=30),
            cluster.member(third).map("users"),
        )
        await client.map("users").set("ada", "deleted")
        router = node_of(cluster, third)._services.router
        delete = Modify("users", 0, encode_key("ada"), 7, Modification.DELETE, b"", NEVER, 0)

        async def send_delete() -> None:
            await run_on(cluster, third, lambda: router.to_members([(router.owner(0), delete)]))

        async def write() -> None:
            if written == "retry":
                await send_delete()
            else:
                name, key = written.split("/")
                await cluster.member(third).map(name).set(key, "old")

        await send_delete()
        forbid_tunnels(cluster)
        to_backups = [(client.index, second), (client.index, third)]
        cluster.set_cuts([(first, second), (first, client.index), *to_backups])
        sending = asyncio.ensure_future(client.run(lambda one: send(one.map("users"))))
        await cluster.sleep(0.01)
        writing = asyncio.ensure_future(write())
        await cluster.sleep(0.01)
        await cluster.kill(first)
        await writing
        await users.set("ada", "old")
        cluster.link(second, client.index, latency=0.2)
        cluster.set_cuts([])

        async def is_retried() -> bool:
            return sending.done() or "new" == await users.get("ada")

        await cluster.eventually(is_retried)
        await cluster.kill(second)

        expected = ((False, None), "old") if written == "users/ada" else ((True, "new"), None)
        assert expected == (await sending, await users.get("ada"))

    run_cluster(scenario, size=3, replica_count=3, partition_count=1)
