"""A write that is retried after a lost response takes effect once, at its original place in the order.

Invariant 10. The callers here are the library's own, or repeat a request by hand as `Router` does.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

from cache.cluster import ClusterClient, LimitsConfig, MapStore, Node, StoreConfig
from cache.cluster.config.cluster import OPERATION_TIMEOUT_MAX
from cache.cluster.maps.messages import (
    ClearEntries,
    Counted,
    InvalidateTags,
    Modification,
    Modify,
    Outcomes,
    Set,
    SetMany,
)
from cache.cluster.maps.removals import BATCH
from cache.cluster.replication.operations import KEPT_SECONDS, REPORT_INTERVAL
from cache.cluster.replication.upkeep import SWEEP_INTERVAL
from cache.cluster.transport.rpc import Peer
from cache.cluster.wire.messages import NEVER
from cache.codec import encode_key, encode_value
from cache.errors import BatchError, CacheError, IndeterminateError, WrongTypeError
from cache.keys import Key
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from tests.integration.inside import forbid_tunnels, node_of, replicas_of_first, run_on

KEY = "ada"
STRANGER = Peer(None, None)
"""A caller that is no member."""


def partition_of(cluster: TestCluster) -> int:
    return node_of(cluster, cluster.members[0].index).map("users").partition_of(KEY)


async def send(cluster: TestCluster, request: Any) -> Any:
    """Have the owner of the key answer a request, as if it came over the network. Any: a map request."""
    owner = await cluster.owner_of(partition_of(cluster))
    handler = node_of(cluster, owner)._rpc._handlers[type(request)]
    return await run_on(cluster, owner, lambda: handler(request, STRANGER))


async def replace_owner(cluster: TestCluster) -> None:
    """The owner of the key dies, and another member has its copy."""
    await cluster.kill(await cluster.owner_of(partition_of(cluster)))
    await cluster.wait_for_convergence()


async def lose_answers(cluster: TestCluster, caller: int) -> None:
    """Drop the owner's responses to the caller, and kill the owner once it has replicated the write."""
    owner = await cluster.owner_of(partition_of(cluster))
    forbid_tunnels(cluster)
    cluster.cut(owner, caller)

    async def is_copied() -> bool:
        return any(index != owner for index in await cluster.copies("users", KEY))

    await cluster.eventually(is_copied, within=1.0)
    await cluster.kill(owner)
    cluster.heal()


def set_of(cluster: TestCluster, value: int, number: int = 7) -> Set:
    place = ("users", partition_of(cluster), encode_key(KEY))
    return Set(*place, encode_value(value), NEVER, number)


def set_many_of(cluster: TestCluster, value: int) -> SetMany:
    partition, keys = partition_of(cluster), [encode_key(KEY), encode_key("other")]
    return SetMany("users", [partition] * 2, keys, [encode_value(value)] * 2, NEVER, 7)


# -- plain writes ----------------------------------------------------------------------------


@pytest.mark.parametrize("make", [set_of, set_many_of])
@pytest.mark.parametrize("dies", [False, True], ids=["owner lives", "owner dies"])
def test_a_repeated_set_does_not_overwrite_a_later_one(
    make: Callable[[TestCluster, int], Any], *, dies: bool
) -> None:
    """The later acknowledged write stays, even if the owner has changed."""

    async def scenario(cluster: TestCluster) -> None:
        await send(cluster, make(cluster, 1))
        await cluster.members[0].map("users").set(KEY, 2)
        if dies:
            await replace_owner(cluster)

        await send(cluster, set_of(cluster, 1))
        await send(cluster, make(cluster, 1))

        assert 2 == await cluster.members[0].map("users").get(KEY)

    run_cluster(scenario, size=3, partition_count=8)


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_caller_that_became_the_owner_does_not_repeat_its_set_many(
    cluster: TestCluster,
) -> None:
    """The retry is a local request, and must find the record of the first attempt like a remote one."""
    owner = await cluster.owner_of(partition_of(cluster))
    caller, handlers = cluster.member(1 - owner), node_of(cluster, owner)._rpc._handlers
    handle = handlers[SetMany]

    def never_respond(request: SetMany, peer: Peer) -> asyncio.Future[Outcomes]:
        handle(request, peer)
        return asyncio.get_running_loop().create_future()

    handlers[SetMany] = never_respond
    writing = asyncio.ensure_future(caller.run(lambda node: node.map("users").set_many({KEY: 1})))
    await cluster.eventually(lambda: caller.map("users").exists(KEY), within=1.0)
    await caller.map("users").set(KEY, 2)
    assert not writing.done()

    await replace_owner(cluster)
    await writing

    assert 2 == await caller.map("users").get(KEY)


@cluster_test("simulated", size=3, partition_count=8)
async def test_a_request_that_was_over_is_refused(cluster: TestCluster) -> None:
    """It was long on the way, and its caller has the answer to a later attempt."""
    later = Set("users", partition_of(cluster), encode_key(KEY), encode_value(1), NEVER, 9, 9)
    await send(cluster, later)

    with pytest.raises(IndeterminateError, match="stopped waiting"):
        await send(cluster, set_of(cluster, 2, number=8))
    reply = await send(cluster, set_many_of(cluster, 2))

    assert isinstance(reply, Outcomes)
    assert all(code < 0 for code in reply.codes)
    assert 1 == await cluster.members[0].map("users").get(KEY)


@pytest.mark.slow
@cluster_test("simulated", size=3, replica_count=2, partition_count=8)
async def test_many_increments_in_flight_count_once(cluster: TestCluster) -> None:
    """However many there are: nothing is forgotten by its number."""
    count = 1000
    caller = await cluster.add_member(data=False)
    await cluster.wait_for_convergence()

    async def increment(node: Node) -> list[int]:
        async with node.map("users").pipeline() as batch:
            sums = [batch.incr(KEY) for _ in range(count)]
        return [one.result() for one in sums]

    incrementing = asyncio.ensure_future(caller.run(increment))
    await lose_answers(cluster, caller.index)

    assert list(range(1, count + 1)) == await incrementing
    assert count == await caller.map("users").get(KEY)


@cluster_test("simulated", size=3, partition_count=8, limits=LimitsConfig(in_flight_max=2))
async def test_a_copy_that_missed_a_write_gets_no_later_one_first(cluster: TestCluster) -> None:
    """Else it has the sum of both and does not know the first, which is repeated when the owner dies."""
    caller, other = [await cluster.add_member(data=False) for _ in range(2)]
    await cluster.wait_for_convergence()
    owner = await cluster.owner_of(partition_of(cluster))

    async def increment(node: Node) -> list[int]:
        async with node.map("users").pipeline() as batch:  # More than may be under way to a copy.
            sums = [batch.incr(KEY) for _ in range(8)]
        return [one.result() for one in sums]

    first = asyncio.ensure_future(caller.run(increment))
    await cluster.sleep(0.01)
    last = asyncio.ensure_future(other.map("users").incr(KEY))
    await cluster.sleep(0.01)
    assert node_of(cluster, owner)._services.replication.unconfirmed
    await cluster.kill(owner)

    assert list(range(1, 10)) == sorted([*await first, await last])
    assert 9 == await caller.map("users").get(KEY)


@cluster_test("simulated", size=2, partition_count=8)
async def test_no_write_overtakes_one_that_timed_out_during_a_handshake(
    cluster: TestCluster,
) -> None:
    """The link to the backup is reset, and the backup stalls until the first increment has timed out."""
    first_caller, second_caller = await cluster.client(), await cluster.client()
    for caller in (first_caller, second_caller):
        await caller.map("users").set(KEY, 0)
    await cluster.sleep(12.0)
    owner = await cluster.owner_of(partition_of(cluster))

    async def disconnect(node: Node) -> None:
        node._rpc.disconnect(cluster.member(1 - owner).address)

    await cluster.pause(1 - owner)
    await cluster.member(owner).run(disconnect)
    first = asyncio.ensure_future(first_caller.map("users").incr(KEY))
    await cluster.sleep(0.5)
    second = asyncio.ensure_future(second_caller.map("users").incr(KEY))
    await cluster.sleep(0.52)
    await cluster.resume(1 - owner)
    await second
    await cluster.kill(owner)

    assert [1, 2] == [await first, await second]
    assert 2 == await first_caller.map("users").get(KEY)


@pytest.mark.parametrize("has_recovered", [False, True])
@pytest.mark.parametrize("is_batched", [False, True])
def test_a_stalled_backup_takes_no_write_before_one_that_it_rejected(
    has_recovered: bool, is_batched: bool
) -> None:
    """It rejects only times to live. Else it would pop a value whose write the retry runs again."""

    async def scenario(cluster: TestCluster) -> None:
        caller = await cluster.add_member(data=False)
        await cluster.wait_for_convergence()
        users = caller.map("users")
        await users.set(KEY, 0)
        owner = await cluster.owner_of(partition_of(cluster))
        (backup,) = {*await cluster.copies("users", KEY)} - {owner}
        validity = node_of(cluster, backup)._services.replication.validity
        cluster.link(backup, owner, latency=0.02)

        async def write(node: Node) -> None:
            if is_batched:
                await node.map("users").set_many({KEY: 1}, ttl=60)
            else:
                await node.map("users").get_and_set(KEY, 1, ttl=60)

        validity.until = 0.0
        async with asyncio.TaskGroup() as group:
            group.create_task(caller.run(write))
            await cluster.sleep(0.005)
            if has_recovered:
                validity.until = math.inf
            popping = group.create_task(users.pop(KEY))
            await cluster.sleep(0.03)
            await cluster.kill(owner)

        assert 1 == [popping.result(), await users.get(KEY)].count(1)

    run_cluster(scenario, size=3, partition_count=1)


# -- what is kept ----------------------------------------------------------------------------


@pytest.mark.slow
@cluster_test("simulated", size=2, replica_count=2, partition_count=8, operation_timeout=2.0)
async def test_results_are_kept_only_while_they_can_be_asked_for(cluster: TestCluster) -> None:
    """Large ones go as their caller goes on; the last ones with time, on all copies."""
    value, usages = (
        bytes(300_000),
        [node_of(cluster, n)._services.replication.budget.usage for n in (0, 1)],
    )

    async def pop(node: Node) -> None:
        for number in range(20):
            await node.map("users").set(f"k{number}", value)
            assert value == await node.map("users").pop(f"k{number}")

    await cluster.member(0).run(pop)
    assert all(0 < usage.result_bytes < 8 * len(value) for usage in usages)

    await cluster.sleep(2 * KEPT_SECONDS + SWEEP_INTERVAL)
    assert [0, 0] == [usage.result_bytes for usage in usages]
    kept = [
        c.operations
        for n in (0, 1)
        for c in node_of(cluster, n)._services.replication.replicas.values()
    ]
    assert 0 == sum(map(len, kept))


@pytest.mark.parametrize("kind", ["member", "client"])
@pytest.mark.parametrize("closes", [False, True], ids=["idle", "closed"])
def test_the_last_results_of_a_caller_go_without_another_write(kind: str, *, closes: bool) -> None:
    """That includes the records of plain writes, and the backups, to which a client has no link."""
    values = dict.fromkeys(map(str, range(20)), bytes(10_000))

    async def write(caller: Node | ClusterClient) -> None:
        users = caller.map("users")
        await users.set_many(values)
        await asyncio.gather(*map(users.pop, values))
        await users.set_many(values)
        if closes:
            await caller.close()

    async def scenario(cluster: TestCluster) -> None:
        holders = [node_of(cluster, index)._services.replication for index in range(3)]
        caller = await (cluster.client() if kind == "client" else cluster.add_member(data=False))
        await caller.run(write)

        await cluster.sleep((0.0 if closes else REPORT_INTERVAL) + 2 * SWEEP_INTERVAL)

        assert [0, 0, 0] == [one.budget.usage.result_bytes + len(one.unsorted) for one in holders]
        assert not any(replica.operations for one in holders for replica in one.replicas.values())

    run_cluster(scenario, size=3, replica_count=3, partition_count=1)


@cluster_test("simulated", size=1, partition_count=1)
async def test_an_open_pipeline_keeps_no_results_of_other_calls(cluster: TestCluster) -> None:
    value, usage = bytes(300_000), node_of(cluster, 0)._services.replication.budget.usage

    async def pop(node: Node) -> None:
        users = node.map("users")
        async with users.pipeline() as batch:
            batch.set("n", 1)
            batch.incr("n")
            batch.compare_and_set("n", 2, 3)
            for _ in range(20):
                await users.set("large", value)
                await users.pop("large")
            assert usage.result_bytes < 8 * len(value)
        assert 3 == await users.get("n")

    await cluster.member(0).run(pop)


def key_on(cluster: TestCluster, index: int) -> str:
    """Return a key that this member owns."""
    users = node_of(cluster, index).map("users")
    return next(
        f"k{n}" for n in range(100) if users.owner_of(f"k{n}") == node_of(cluster, index).id
    )


@cluster_test("simulated", size=2, replica_count=1, partition_count=8)
async def test_an_owner_that_gets_every_second_operation_discards_their_records(
    cluster: TestCluster,
) -> None:
    """The sets get only odd ids, and their owner gets no other request of this caller."""
    here, there, rounds = key_on(cluster, 0), key_on(cluster, 1), 150

    async def alternate(node: Node) -> None:
        users = node.map("users")
        if users._access.router.operations.last % 2:
            await users.incr(here)
        for number in range(rounds):
            await users.set(there, number)
            await users.incr(here)

    await cluster.member(0).run(alternate)
    await cluster.sleep(2 * SWEEP_INTERVAL)

    copies = node_of(cluster, 1)._services.replication.replicas.values()
    assert sum(len(copy.operations) for copy in copies) < rounds / 2


@cluster_test("simulated", size=2, replica_count=2, partition_count=8, chunk_bytes=1024)
async def test_a_new_copy_counts_only_with_the_operations(cluster: TestCluster) -> None:
    """Those whose keys are gone included, and more than fit into one message."""
    request = Modify(
        "users", partition_of(cluster), encode_key(KEY), 7, Modification.POP, b"", NEVER, 0
    )
    await cluster.member(0).map("users").set(KEY, "value")
    popped = await send(cluster, request)
    for number in range(100, 150):
        await send(cluster, set_of(cluster, 1, number=number))
    await cluster.kill(next(m.index for m in cluster.members if not _owns(cluster, m.index)))
    await cluster.add_member()
    await cluster.wait_for_convergence()

    await replace_owner(cluster)

    assert popped == await send(cluster, request)
    assert 1 == await cluster.members[0].map("users").get(KEY)


def _owns(cluster: TestCluster, index: int) -> bool:
    return partition_of(cluster) in node_of(cluster, index)._services.replication.owned


# -- pipelines -------------------------------------------------------------------------------


Steps = Callable[[Any], list[Any]]  # Any: a pipeline, and its pending results
PIPELINES: Mapping[str, tuple[Steps, list[Any], Any]] = {
    "set, incr": (lambda b: [b.set(KEY, 100), b.incr(KEY)], [True, 101], 101),
    "delete, add": (lambda b: [b.delete(KEY), b.add(KEY, 1)], [False, True], 1),
    "get, set": (lambda b: [b.get(KEY), b.set(KEY, 1), b.get(KEY)], [None, True, 1], 1),
    "replace, set": (lambda b: [b.replace(KEY, 1), b.set(KEY, 2)], [False, True], 2),
}


@pytest.mark.parametrize("name", PIPELINES)
def test_a_repeated_pipeline_keeps_the_order_of_its_operations(name: str) -> None:
    """An operation that changed nothing still precedes the operations after it."""

    async def scenario(cluster: TestCluster) -> None:
        steps, expected, left = PIPELINES[name]
        caller = await cluster.add_member(data=False)
        await cluster.wait_for_convergence()

        async def ask(node: Node) -> list[Any]:  # Any: results
            async with node.map("users").pipeline() as batch:
                asked = steps(batch)
            return [one.result() for one in asked]

        asking = asyncio.ensure_future(caller.run(ask))
        await lose_answers(cluster, caller.index)

        assert expected == await asking
        assert left == await caller.map("users").get(KEY)

    run_cluster(scenario, size=3, replica_count=2, partition_count=8)


@cluster_test("simulated", size=2, partition_count=8, operation_timeout=30)
async def test_a_pipeline_keeps_its_order_when_its_first_owner_returns(
    cluster: TestCluster,
) -> None:
    """Neither operation has an effect on the first owner. The second owner runs only `replace` again."""
    caller, users = await cluster.client(operation_timeout=30), cluster.member(0).map("users")
    partition = node_of(cluster, 0).map("users").partition_of
    key = await anext(key for key in range(100) if await cluster.owner_of(partition(key)) == 1)
    await caller.map("users").size()  # Connects to both members.

    async def replace_and_pop(client: ClusterClient) -> tuple[bool, object]:
        async with client.map("users").pipeline() as batch:
            replaced, popped = batch.replace(key, "new"), batch.pop(key)
        return replaced.result(), popped.result()

    async def is_replaced() -> bool:
        return bool("new" == await users.get(key))

    forbid_tunnels(cluster)
    cluster.set_cuts([(1, caller.index), (caller.index, 0)])
    sending = asyncio.ensure_future(caller.run(replace_and_pop))
    await cluster.sleep(0.01)
    await cluster.pause(1)
    await users.set(key, "old")
    cluster.link(0, caller.index, latency=0.2)
    cluster.set_cuts([])
    await cluster.eventually(is_replaced)
    cluster.set_cuts([(caller.index, 0), (caller.index, 1)])
    await cluster.resume(1)
    await cluster.sleep(4)
    assert 1 == await cluster.owner_of(partition(key))

    cluster.set_cuts([])

    assert (True, "new") == await sending
    assert await users.get(key) is None


# -- many keys at once -----------------------------------------------------------------------


def clear_of(cluster: TestCluster) -> ClearEntries:
    """Return a request that is its caller's oldest operation in progress."""
    return ClearEntries("users", [partition_of(cluster)], 7, finished_below=7, deletes_rows=True)


def invalidate_of(cluster: TestCluster) -> InvalidateTags:
    return InvalidateTags("users", [partition_of(cluster)], ["t"], 7)


@pytest.mark.parametrize("make", [clear_of, invalidate_of])
@pytest.mark.parametrize("dies", [False, True], ids=["owner lives", "owner dies"])
def test_a_repeated_removal_spares_later_writes(
    make: Callable[[TestCluster], Any], *, dies: bool
) -> None:
    """And it answers how many keys the first attempt found."""

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set(KEY, 1, tags=["t"])
        assert Counted(1, []) == await send(cluster, make(cluster))
        await users.set(KEY, 2, tags=["t"])
        if dies:
            await replace_owner(cluster)

        assert Counted(1, []) == await send(cluster, make(cluster))

        assert 2 == await cluster.members[0].map("users").get(KEY)

    run_cluster(scenario, size=3, partition_count=8)


@pytest.mark.parametrize("name", ["clear", "invalidate_tags"])
@pytest.mark.parametrize(
    ("write", "next_write", "size"),
    [
        *((write, write, size) for write in (None, "behind", "through") for size in (2, 3)),
        ("behind", "through", 2),
        ("through", "behind", 2),
    ],
)
def test_no_old_value_survives_a_removal_whose_owner_dies_halfway(
    name: str, write: str | None, next_write: str | None, size: int
) -> None:
    """The backups get only the first write. Another caller changes the other keys before the retry."""
    keys, rows = [f"k{number}" for number in range(BATCH + 2)], RecordingStore()

    def stores_of(mode: str | None) -> dict[str, StoreConfig]:
        return {"users": StoreConfig(store=rows, read=False, write=mode)} if mode else {}

    async def scenario(cluster: TestCluster) -> None:
        for _ in range(size - 1):
            await cluster.add_member(stores=stores_of(next_write))
        await cluster.wait_for_convergence()
        owner, backup, *_ = replicas_of_first(cluster)
        assert owner == 0 or write == next_write
        users, commits = (
            cluster.member(backup).map("users"),
            node_of(cluster, owner)._services.commits,
        )
        for key in keys:
            await users.set(key, 5, tags=["t"])
        await cluster.sleep(5.0)
        request, commit = (clear_of if name == "clear" else invalidate_of)(cluster), commits.commit
        calls = itertools.count()
        with patch.object(
            commits, "commit", lambda *a, **k: None if next(calls) else commit(*a, **k)
        ):
            rows.before = 1.0
            first = asyncio.ensure_future(send(cluster, request))
            await cluster.sleep(0.1)
            await cluster.kill(owner)
        rows.before = 0.0
        await asyncio.gather(first, return_exceptions=True)
        for key in reversed(keys):
            await users.touch(key, 600.0)

        assert Counted(len(keys), []) == await send(cluster, request)

        assert 0 == await users.size()
        await cluster.sleep(5.0)
        assert len(rows.rows) == (len(keys) if write and name != "clear" else 0)

    run_cluster(scenario, size=1, replica_count=size, partition_count=1, stores=stores_of(write))


@pytest.mark.parametrize("make", [clear_of, invalidate_of])
def test_a_repeated_removal_with_nothing_left_waits_for_the_backup(
    make: Callable[[TestCluster], Any],
) -> None:
    """A later write has replaced the key on the owner. The backup has neither the delete nor that write."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users = node_of(cluster, owner).map("users")
        await run_on(cluster, owner, lambda: users.set(KEY, "old", tags=["t"]))
        cluster.link(owner, backup, latency=0.1)
        first = asyncio.ensure_future(send(cluster, make(cluster)))
        await cluster.sleep(0.01)
        later = asyncio.ensure_future(
            run_on(cluster, owner, lambda: users.set(KEY, "new", tags=["t"]))
        )
        await cluster.sleep(0.01)

        assert Counted(1, []) == await send(cluster, make(cluster))

        assert first.done()
        await later

    run_cluster(scenario, size=2, partition_count=1)


def neighbour_of(cluster: TestCluster) -> str:
    """Return another key of the partition."""
    users = node_of(cluster, 0).map("users")
    return next(k for k in map(str, range(1000)) if users.partition_of(k) == partition_of(cluster))


@pytest.mark.parametrize("is_earlier", [False, True], ids=["later write", "earlier write"])
def test_a_clear_through_a_store_has_one_place_in_the_order(*, is_earlier: bool) -> None:
    """It waits for one key while another one is written: that one is counted and goes, or it stays."""
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        users, other = cluster.member(0).map("users"), neighbour_of(cluster)
        await users.set(KEY, 1)
        rows.before = 0.1
        under_way = [asyncio.ensure_future(users.set(KEY, 2))]
        for clears in (not is_earlier, is_earlier):
            await cluster.sleep(0.02)
            step = send(cluster, clear_of(cluster)) if clears else users.set(other, 3)
            under_way.append(asyncio.ensure_future(step))
        await asyncio.gather(*under_way)

        expected = (Counted(2, []), None) if is_earlier else (Counted(1, []), 3)
        assert expected == (await send(cluster, clear_of(cluster)), await users.get(other))
        assert expected[1] == rows.rows.get(other)

    run_cluster(scenario, size=3, partition_count=8, stores={"users": StoreConfig(store=rows)})


@pytest.mark.parametrize("write", ["through", "behind"])
def test_a_repeated_clear_spares_rows_that_were_loaded_since(write: str) -> None:
    """A load has the stamp of what it replaces, which is older than the clear."""
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        users, other = cluster.member(0).map("users"), neighbour_of(cluster)
        await users.set(KEY, 1)
        rows.rows[other] = 2
        assert Counted(1, []) == await send(cluster, clear_of(cluster))
        await cluster.sleep(0.1)
        assert await users.get(other) == 2

        assert Counted(1, []) == await send(cluster, clear_of(cluster))

        assert [(other, 2)] == [pair async for pair in node_of(cluster, 0).map("users").items()]

    stores = {"users": StoreConfig(store=rows, write=write)}
    run_cluster(scenario, size=1, partition_count=8, stores=stores)


@pytest.mark.parametrize("write", ["through", "behind"])
def test_a_new_owner_spares_rows_that_were_loaded_after_a_clear(write: str) -> None:
    """Each touch moves the version of a loaded key a millisecond ahead of the clock."""
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users = cluster.member(backup).map("users")
        rows.rows.update(dict.fromkeys(range(BATCH), 1))
        rows.rows["later"] = 2
        await users.get_many(list(range(BATCH)))
        await asyncio.gather(*(users.touch(0, 600.0) for _ in range(500)))
        await send(cluster, clear_of(cluster))
        assert 2 == await users.get("later")

        await cluster.remove_member(owner)
        await cluster.sleep(10.0)

        assert {"later": 2} == rows.rows

    run_cluster(
        scenario, size=2, partition_count=1, stores={"users": StoreConfig(store=rows, write=write)}
    )


class SingleRows(RecordingStore):
    """A store without batch methods, which gets the writes of a batch one after the other."""

    store_many = MapStore.store_many

    async def store(self, key: Key, value: Any, version: int) -> None:  # Any: values of the map
        await RecordingStore.store_many(self, {key: value}, {key: version})


@pytest.mark.parametrize("name", ["clear", "invalidate_tags"])
def test_a_new_owner_keeps_the_writes_that_a_removal_has_spared(name: str) -> None:
    """They were decided before the removal, and reach the store after it has listed its keys."""
    rows, keys = SingleRows(), ["a", "b", "c"]

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users = cluster.member(backup).map("users")
        for key in ("old", "older"):
            await users.set(key, 1, tags=["t"])
        rows.before = 0.01
        is_clear = name == "clear"
        write = (
            users.set_many(dict.fromkeys(keys, 1)) if is_clear else users.set("a", 1, tags=["t"])
        )
        writing = asyncio.ensure_future(write)
        await cluster.sleep(0.005)
        await send(cluster, (clear_of if is_clear else invalidate_of)(cluster))
        await writing
        spared = await users.get_many(keys), dict(rows.rows)

        await cluster.remove_member(owner)
        await cluster.sleep(10.0)

        assert spared[0]
        assert spared == (await users.get_many(keys), rows.rows)

    stores = {"users": StoreConfig(store=rows, read=False)}
    run_cluster(scenario, size=2, partition_count=1, stores=stores)


@pytest.mark.parametrize("slow", ["a", "b"])
def test_a_clear_through_a_store_removes_a_sum_that_was_made_while_it_waited(slow: str) -> None:
    """An increment that reads the old value precedes the clear, whichever lock the clear takes first."""
    rows, counter = RecordingStore(), "b" if slow == "a" else "a"

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many({"a": 5, "b": 5})
        rows.before = 0.1
        writing = asyncio.ensure_future(users.set(slow, 7))
        await cluster.sleep(0.01)
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        await cluster.sleep(0.01)

        total, *_ = await asyncio.gather(users.incr(counter), writing, clearing)

        assert (total, rows.rows) in ((6, {}), (1, {counter: 1}))

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


class FlakyDeletes(RecordingStore):
    """A store that deletes one row per call, and raises `error` at its second call."""

    delete_many = MapStore.delete_many

    def __init__(self, error: type[Exception] | None) -> None:
        super().__init__()
        self.before = 0.1
        self._errors = iter([None, error])

    async def delete(self, key: Key, version: int) -> None:
        await self._begin()
        if error := next(self._errors, None):
            raise error
        self.rows.pop(key, None)


@pytest.mark.parametrize("fault", ["rejection", "timeout", "death", "leave"])
@pytest.mark.parametrize("order", ["abcd", "dcba"])
def test_an_interrupted_clear_through_a_store_removes_each_key_once(fault: str, order: str) -> None:
    """An increment either precedes the delete of its key and is removed, or starts from 0 and stays."""
    rows = FlakyDeletes({"rejection": OSError, "timeout": TimeoutError}.get(fault))

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users = cluster.member(backup).map("users")
        await users.set_many(dict.fromkeys(order, 5))
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        await cluster.sleep(0.15)
        adding = asyncio.gather(*(users.incr(key) for key in order))
        if fault in ("death", "leave"):
            await (cluster.kill if fault == "death" else cluster.remove_member)(owner)

        totals = dict(zip(order, await adding, strict=True))

        assert len(order) == await clearing
        assert totals["a"] == 1, "the first delete was finished"
        expected = {key: 1 for key, total in totals.items() if total == 1}
        assert (expected, expected) == (await users.get_many(list(order)), rows.rows)

    run_cluster(scenario, size=2, partition_count=1, stores={"users": StoreConfig(store=rows)})


@pytest.mark.slow
@pytest.mark.parametrize(
    "modes", list(itertools.product(["through", "behind"], repeat=2)), ids="-".join
)
def test_a_clear_continues_on_two_later_owners_in_any_write_mode(modes: tuple[str, str]) -> None:
    """Each owner dies after some steps. The keys of these steps are written again, and must stay."""
    rows, keys = RecordingStore(compares=True), [f"k{number:04}" for number in range(4 * BATCH)]

    def stores_of(mode: str) -> dict[str, StoreConfig]:
        return {"users": StoreConfig(store=rows, read=False, write=mode)}

    async def scenario(cluster: TestCluster) -> None:
        for mode in modes:
            await cluster.add_member(stores=stores_of(mode))
        await cluster.wait_for_convergence()
        assert [0, 1, 2] == list(replicas_of_first(cluster))
        users, last = (await cluster.client()).map("users"), cluster.member(2)
        await users.set_many(dict.fromkeys(keys, 5))
        cluster.link(1, 2, bandwidth=300_000)
        rows.before = 0.05
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        for owner, deleted in enumerate(rewritten):
            while await last.holds("users", deleted):
                await cluster.sleep(0.001)
            assert await last.holds("users", keys[-1])
            await cluster.kill(owner)
            await last.map("users").set(deleted, 7)

        total = await last.map("users").incr(keys[-1])
        assert len(keys) == await clearing

        await cluster.sleep(10.0)
        expected = dict.fromkeys(rewritten, 7) | ({} if total == 6 else {keys[-1]: 1})
        assert (expected, expected) == (await users.get_many(keys), rows.rows)

    rewritten = [keys[1], keys[BATCH + 1]]
    run_cluster(scenario, size=1, replica_count=3, partition_count=1, stores=stores_of("through"))


@pytest.mark.slow
def test_a_write_through_owner_finishes_a_write_behind_clear_of_a_key_whose_version_is_ahead() -> (
    None
):
    """Each touch moves the version of a loaded key a millisecond ahead of the clock."""
    rows, keys = RecordingStore(), [f"k{number:04}" for number in range(BATCH)]

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(stores={"users": StoreConfig(store=rows)})
        await cluster.wait_for_convergence()
        users = (await cluster.client()).map("users")
        await users.set_many(dict.fromkeys(keys[:-1], 5))
        await cluster.sleep(5.0)
        rows.rows[keys[-1]] = 5
        await users.get(keys[-1])
        await asyncio.gather(*(users.touch(keys[-1], 600.0) for _ in range(500)))
        commits, calls = node_of(cluster, 0)._services.commits, itertools.count()
        commit = commits.commit
        with patch.object(
            commits, "commit", lambda *a, **k: None if next(calls) else commit(*a, **k)
        ):
            await send(cluster, clear_of(cluster))  # The backup gets only the first write.
            await replace_owner(cluster)

        assert Counted(len(keys), []) == await send(cluster, clear_of(cluster))

        await cluster.sleep(10.0)
        assert (0, {}) == (await users.size(), rows.rows)

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scenario, size=1, partition_count=1, stores=stores)


def test_a_write_through_owner_stores_an_inherited_queue_above_its_limit_of_locks() -> None:
    rows, limits = RecordingStore(), LimitsConfig(pending_writes_max=64)

    async def scenario(cluster: TestCluster) -> None:
        await cluster.add_member(stores={"users": StoreConfig(store=rows)})
        await cluster.wait_for_convergence()
        rows.is_down = True
        for key in range(100):
            await cluster.member(0).map("users").set(key, 1)

        await cluster.kill(0)
        rows.is_down = False
        await cluster.sleep(10.0)

        assert dict.fromkeys(range(100), 1) == rows.rows

    stores = {"users": StoreConfig(store=rows, write="behind")}
    run_cluster(scenario, size=1, partition_count=1, limits=limits, stores=stores)


def test_a_clear_through_a_store_removes_more_keys_than_its_limit_of_locks() -> None:
    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        for key in range(100):
            await users.set(key, 1)

        rows.before = 0.01
        writing = asyncio.ensure_future(cluster.member(0).map("other").set("busy", 1))
        await cluster.sleep(0.1)
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        await cluster.sleep(0.005)

        await users.set("new", 1)

        assert not clearing.done()
        assert (100, {"new": 1}, False) == (await clearing, rows.rows, writing.done())
        await writing

    rows, limits = RecordingStore(), LimitsConfig(pending_writes_max=64)
    slow = RecordingStore()
    slow.before = 1.5
    stores = {"users": StoreConfig(store=rows), "other": StoreConfig(store=slow)}
    run_cluster(scenario, size=1, partition_count=1, limits=limits, stores=stores)


def test_a_clear_counts_the_rows_that_it_deletes_although_their_keys_have_left_memory() -> None:
    rows = FlakyDeletes(None)

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(dict.fromkeys("abc", 5))
        await users.set("d", 5, ttl=0.25)
        await users.set("e", 5, tags=["t"])
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        await cluster.sleep(0.01)

        assert 1 == await cluster.member(0).run(lambda one: one.map("users").invalidate_tags("t"))
        assert await users.delete("c")
        assert (4, {}) == (await clearing, rows.rows)

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


@pytest.mark.parametrize("event", ["expiry", "incr"])
def test_a_clear_removes_a_key_that_leaves_memory_while_it_waits_for_another(event: str) -> None:
    """A write with an unknown outcome removes its key from memory, too."""
    rows = RecordingStore()

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set("b", 5, ttl=0.2 if event == "expiry" else 100.0)
        rows.before = 0.3
        calls: list[asyncio.Future[object]] = [asyncio.ensure_future(users.set("a", 9))]
        await cluster.sleep(0.1)
        rows.before = 0.0
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        await cluster.sleep(0.01)
        with patch.object(rows, "_begin", side_effect=TimeoutError):
            if event == "incr":
                calls.append(asyncio.ensure_future(users.incr("b")))
            await cluster.sleep(0.19)

        await clearing

        assert {} == rows.rows
        await asyncio.gather(*calls)
        assert ({}, {}) == (await users.get_many(["a", "b"]), rows.rows)

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


@pytest.mark.slow
def test_a_clear_whose_step_is_rolled_back_spares_the_keys_of_earlier_steps() -> None:
    """A write-behind owner continues the `clear`. It has no intent that would restore the record."""
    rows, keys = RecordingStore(compares=True), [f"k{number:04}" for number in range(4 * BATCH)]

    def stores_of(mode: str) -> dict[str, StoreConfig]:
        return {"users": StoreConfig(store=rows, read=False, write=mode)}

    async def scenario(cluster: TestCluster) -> None:
        for _ in range(2):
            last = await cluster.add_member(stores=stores_of("behind"))
        await cluster.wait_for_convergence()
        users = (await cluster.client(operation_timeout=30.0)).map("users")
        await users.set_many(dict.fromkeys(keys, 5))
        cluster.link(1, 2, bandwidth=300_000)
        rows.before = 0.05
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        while await last.holds("users", keys[1]):
            await cluster.sleep(0.001)
        await cluster.kill(0)
        await last.map("users").set(keys[1], 7)
        while await last.holds("users", keys[BATCH + 1]):
            await cluster.sleep(0.001)
        services = node_of(cluster, 1)._services
        ownership = services.replication.owned[0]
        while not any(len(one.changes) == BATCH and not one.is_over for one in ownership.writes()):
            await cluster.sleep(0.0002)

        async def roll_back() -> None:
            services.handover.fence(ownership, ownership.epoch + 1)

        await run_on(cluster, 1, roll_back)
        await cluster.kill(2)

        assert (len(keys), {keys[1]: 7}) == (await clearing, await users.get_many(keys))

    run_cluster(scenario, size=1, replica_count=3, partition_count=1, stores=stores_of("through"))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["through", "behind"])
def test_an_inherited_clear_returns_only_when_the_backup_has_its_last_step(mode: str) -> None:
    rows, keys = RecordingStore(), [f"k{number:0200}" for number in range(3 * BATCH)]

    def stores_of(mode: str) -> dict[str, StoreConfig]:
        return {"users": StoreConfig(store=rows, read=False, write=mode)}

    async def scenario(cluster: TestCluster) -> None:
        for _ in range(2):
            backup = await cluster.add_member(stores=stores_of(mode))
        await cluster.wait_for_convergence()
        assert [0, 1, 2] == list(replicas_of_first(cluster))
        users = cluster.member(1).map("users")
        await users.set_many(dict.fromkeys(keys, 5))
        cluster.link(1, 2, bandwidth=2_000_000)
        rows.before = 0.05
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        while await backup.holds("users", keys[0]):
            await cluster.sleep(0.001)

        await cluster.kill(0)

        assert len(keys) == await clearing
        assert not await backup.holds("users", keys[-1])

    run_cluster(scenario, size=1, replica_count=3, partition_count=1, stores=stores_of("through"))


def test_a_clear_whose_second_step_is_rejected_is_not_called_rejected() -> None:
    async def scenario(cluster: TestCluster) -> None:
        await cluster.member(0).map("users").set_many(dict.fromkeys("ab", 5))

        with pytest.raises(IndeterminateError, match="may have been removed"):
            await send(cluster, clear_of(cluster))

    stores = {"users": StoreConfig(store=FlakyDeletes(OSError))}
    run_cluster(scenario, size=1, partition_count=1, stores=stores)


def test_a_clear_that_outlasts_its_timeout_says_how_to_go_on() -> None:
    rows = FlakyDeletes(None)

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(dict.fromkeys(range(15), 5))

        with pytest.raises(
            IndeterminateError, match=r"Call it again .* slow store .* operation_timeout"
        ):
            await users.clear(delete_rows=True)

        await users.clear(delete_rows=True)
        assert {} == rows.rows

    stores = {"users": StoreConfig(store=rows)}
    run_cluster(scenario, size=1, partition_count=1, operation_timeout=1.0, stores=stores)


def test_a_clear_whose_caller_has_given_up_spares_the_callers_later_writes() -> None:
    """The keys have expired, so the second clear does not wait behind the first."""
    rows, keys = FlakyDeletes(None), [f"k{number:02}" for number in range(68)]

    async def scenario(cluster: TestCluster) -> None:
        users = (await cluster.client()).map("users")
        await users.set_many(dict.fromkeys(keys, 5), ttl=4.0)
        with pytest.raises(IndeterminateError):
            await users.clear(delete_rows=True)
        await users.clear(delete_rows=True)

        await users.set(keys[-1], 7)
        await cluster.sleep(5.0)

        assert (7, 7) == (await users.get(keys[-1]), rows.rows.get(keys[-1]))

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


def test_a_clear_stops_once_its_caller_reports_it_as_finished() -> None:
    """The caller was cancelled long before the deadline, and has written one of the keys since."""
    rows = FlakyDeletes(None)

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(dict.fromkeys("abcd", 5))
        clearing = asyncio.ensure_future(send(cluster, clear_of(cluster)))
        await cluster.sleep(0.05)

        await send(cluster, Set("users", 0, encode_key("d"), encode_value(7), NEVER, 9, 9))

        with pytest.raises(IndeterminateError, match="the caller has stopped waiting"):
            await clearing
        assert 7 == await users.get("d") == rows.rows["d"]

    run_cluster(scenario, size=1, partition_count=1, stores={"users": StoreConfig(store=rows)})


def test_a_retry_of_a_clear_takes_over_from_an_attempt_that_still_runs() -> None:
    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set_many(dict.fromkeys("abcd", 5))
        first = asyncio.ensure_future(send(cluster, clear_of(cluster)))
        await cluster.sleep(0.15)

        assert Counted(4, []) == await send(cluster, clear_of(cluster))

        with pytest.raises(IndeterminateError, match="a retry has replaced this attempt"):
            await first
        assert 0 == await users.size()

    stores = {"users": StoreConfig(store=FlakyDeletes(None))}
    run_cluster(scenario, size=1, partition_count=1, stores=stores)


def test_a_clear_whose_owner_dies_removes_a_sum_although_a_key_was_created_while_it_waited() -> (
    None
):
    rows = FlakyDeletes(None)

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        users = cluster.member(backup).map("users")
        await users.set_many(dict.fromkeys("bcd", 5))
        rows.rows["a"] = 1
        writing = asyncio.ensure_future(users.set("b", 7))
        await cluster.sleep(0.01)
        clearing = asyncio.ensure_future(users.clear(delete_rows=True))
        await cluster.sleep(0.01)
        total, *_ = await asyncio.gather(users.incr("d"), users.get("a"), writing)
        await cluster.sleep(0.15)

        await cluster.kill(owner)

        assert (6, 3, {"a": 1}) == (total, await clearing, rows.rows)

    run_cluster(scenario, size=2, partition_count=1, stores={"users": StoreConfig(store=rows)})


@cluster_test("simulated", size=1, partition_count=1)
async def test_the_count_of_a_removal_with_long_tags_stays_when_memory_is_short(
    cluster: TestCluster,
) -> None:
    for key in range(BATCH):
        await cluster.member(0).map("users").set(key, 1, tags=["t"])
    request = InvalidateTags("users", [0], ["t", "x" * 250], 7)
    await send(cluster, request)

    node_of(cluster, 0)._services.replication.replicas[0].operations.drop_results()

    assert Counted(BATCH, []) == await send(cluster, request)


@pytest.mark.parametrize("name", ["clear", "invalidate_tags"])
def test_a_removal_without_an_answer_is_not_called_rejected(name: str) -> None:
    """The requests of one owner arrive, and its answers do not."""

    async def scenario(cluster: TestCluster) -> None:
        caller = cluster.member(0)
        for number in range(20):
            await caller.map("users").set(f"k{number}", 1, tags=["t"])

        async def remove(node: Node) -> int:
            users = node.map("users")
            return await (
                users.clear(delete_rows=True) if name == "clear" else users.invalidate_tags("t")
            )

        forbid_tunnels(cluster)
        cluster.cut(1, 0)
        with pytest.raises(IndeterminateError, match="were removed, or may have been"):
            await caller.run(remove)

    run_cluster(scenario, size=3, replica_count=2, partition_count=8, operation_timeout=1.0)


def test_a_patient_caller_that_hears_nothing_for_long_has_each_write_once() -> None:
    """Its `operation_timeout` may be longer than the members' own: they keep operations for any caller."""

    async def scenario(cluster: TestCluster) -> None:
        users = cluster.member(0).map("users")
        await users.set("count", 0)
        client = await cluster.client(operation_timeout=OPERATION_TIMEOUT_MAX)
        await client.map("users").get("count")
        for member in cluster.members:
            cluster.cut(member.index, client.index)  # Requests arrive, answers do not.

        added = asyncio.ensure_future(client.map("users").incr("count"))
        written = asyncio.ensure_future(client.map("users").set("name", "early"))
        await cluster.sleep(1.0)
        assert [await users.get("count"), await users.get("name")] == [1, "early"]
        await users.set("name", "late")
        await cluster.sleep(45.0)
        cluster.heal()
        await written

        assert await added == 1
        assert [await users.get("count"), await users.get("name")] == [1, "late"]

    run_cluster(scenario, size=3, replica_count=2, partition_count=8)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize(
    ("method", "arguments", "expected"),
    [
        ("incr", (), WrongTypeError),
        ("incr", (0.5,), WrongTypeError),
        ("ttl", (), pytest.approx(1000, abs=1)),
        ("exists", (), True),
        ("get", (), "text"),
    ],
)
def test_a_repeated_pipeline_repeats_failures_and_reads_as_they_were(
    method: str, arguments: tuple[float, ...], expected: object, *, has_store: bool
) -> None:
    """The operation does not run a second time after the delete that follows it."""

    async def call(node: Node) -> object:
        with suppress(BatchError):
            async with node.map("users").pipeline() as pipeline:
                first = getattr(pipeline, method)(KEY, *arguments)
                pipeline.delete(KEY)
        try:
            return first.result()
        except WrongTypeError as error:
            return type(error)

    async def scene(cluster: TestCluster) -> None:
        caller = await cluster.add_member(data=False)
        await cluster.wait_for_convergence()
        await caller.map("users").set(KEY, "text", ttl=1000)
        owner = await cluster.owner_of(partition_of(cluster))
        forbid_tunnels(cluster)
        cluster.cut(owner, caller.index)
        calling = asyncio.ensure_future(caller.run(call))
        await cluster.sleep(0.2)
        await cluster.kill(owner)
        cluster.heal()

        assert expected == await calling
        assert await caller.map("users").get(KEY) is None

    stores = {"users": StoreConfig(store=RecordingStore())} if has_store else {}
    run_cluster(scene, size=3, replica_count=2, partition_count=8, stores=stores)


# -- small frames ----------------------------------------------------------------------------

TIGHT = LimitsConfig(key_bytes_max=1024, value_bytes_max=150_000, frame_bytes_max=220_000)


@cluster_test("simulated", size=2, partition_count=1, limits=TIGHT)
async def test_a_write_is_replicated_although_its_result_does_not_fit_beside_it(
    cluster: TestCluster,
) -> None:
    """The old and the new value each fit into a frame, but not both."""
    users = cluster.member(0).map("users")
    old, new = b"o" * 140_000, b"n" * 140_000
    await users.set(KEY, old)

    assert old == await users.get_and_set(KEY, new)

    await replace_owner(cluster)
    assert new == await cluster.members[0].map("users").get(KEY)


@cluster_test("simulated", size=2, partition_count=1, limits=TIGHT)
async def test_a_removal_of_long_keys_fits_into_small_frames(cluster: TestCluster) -> None:
    """The deletes of one partition are replicated in as many messages as the frame limit requires."""
    users = cluster.member(0).map("users")
    await users.set_many({f"{number:01000}": 1 for number in range(300)})

    assert 300 == await users.clear(delete_rows=True)
    assert {} == await cluster.key_copies("users")


def test_a_removal_without_any_count_is_not_called_rejected() -> None:
    """The only owner removes the key, and the caller receives no response at all."""

    async def scenario(cluster: TestCluster) -> None:
        client = await cluster.client(operation_timeout=1.0)
        await client.map("users").set("key", 1)
        cluster.cut(0, client.index)

        with pytest.raises(IndeterminateError, match="were removed, or may have been"):
            await client.map("users").clear(delete_rows=True)

        assert [] == await cluster.copies("users", "key")

    run_cluster(scenario, size=1, partition_count=1)


def test_later_writes_do_not_declare_a_failed_set_over() -> None:
    """The next owner would discard its record, and answer the retry with `IndeterminateError`."""

    async def scenario(cluster: TestCluster) -> None:
        client, owner = await cluster.client(), await cluster.owner_of(0)
        users = client.map("users")
        await users.get("a")
        await cluster.pause(owner)
        writes = asyncio.gather(*(users.set(key, 1) for key in "abcdefgh"))
        await cluster.sleep(0.01)

        await cluster.kill(owner)

        assert all(await writes)

    run_cluster(scenario, size=2, partition_count=1)


@cluster_test("simulated", size=2, partition_count=1, limits=TIGHT)
async def test_operations_without_effect_are_replicated_although_they_exceed_a_frame(
    cluster: TestCluster,
) -> None:
    """The next owner would otherwise repeat the delete, but not the set that followed it."""
    caller = await cluster.add_member(data=False)
    await cluster.wait_for_convergence()
    owner = await cluster.owner_of(0)

    async def delete_absent_keys(node: Node) -> None:
        async with node.map("users").pipeline() as batch:
            for number in range(100):
                batch.delete(f"{number:01000}")

    async def write(node: Node) -> bool:
        async with node.map("users").pipeline() as batch:
            deleted = batch.delete(KEY)
            batch.set("large", bytes(140_000))
            batch.set(KEY, 1)
        return deleted.result()

    await cluster.member(owner).run(delete_absent_keys)
    cluster.link(owner, 1 - owner, latency=0.03)  # A repair then comes after the set.
    writing = asyncio.ensure_future(caller.run(write))
    await lose_answers(cluster, caller.index)

    assert (False, 1) == (await writing, await caller.map("users").get(KEY))


# -- long keys -------------------------------------------------------------------------------


@cluster_test(
    "simulated", size=2, partition_count=1, limits=LimitsConfig(memory_bytes_max=1_000_000)
)
async def test_a_small_result_of_a_long_key_stays_when_memory_is_short(
    cluster: TestCluster,
) -> None:
    """Dropping a result frees nothing of its key, so the key does not make the result large."""
    key, zero = encode_key("k" * 300), encode_value(0)
    increment = Modify("users", 0, key, 7, Modification.INCREMENT, zero, NEVER, 1)
    first = await send(cluster, increment)
    await cluster.member(0).map("users").set(KEY, bytes(200_000))
    await send(cluster, Modify("users", 0, encode_key(KEY), 8, Modification.POP, b"", NEVER, 0))

    assert first == await send(cluster, increment)


def test_no_new_increment_passes_one_that_has_timed_out_on_the_owner() -> None:
    """A tunnel would deliver the second one, which includes the first but not its record."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        client = await cluster.client(operation_timeout=20)
        await client.map("m").get("n")
        await cluster.sleep(1.0)
        cluster.cut(owner, backup)
        first = asyncio.ensure_future(client.map("m").incr("n"))
        await cluster.sleep(0.01)
        cluster.cut(owner, client.index)
        for member in range(3):
            cluster.cut(client.index, member)
        await cluster.sleep(0.9)
        with suppress(CacheError):
            await cluster.member(owner).map("m").incr("n")

        await cluster.kill(owner)
        cluster.set_cuts([])

        assert 1 == await first

    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=0.75)


@cluster_test("simulated", size=3, partition_count=16, operation_timeout=0.5)
async def test_another_hung_member_delays_no_write_after_a_timeout(cluster: TestCluster) -> None:
    """The partition accepts writes as soon as its own backup is repaired."""
    owner, backup = replicas_of_first(cluster)
    users = node_of(cluster, owner).map("users")
    key = next(key for key in range(1000) if users.partition_of(key) == 0)
    await cluster.pause(3 - owner - backup)
    await cluster.pause(backup)
    with pytest.raises(IndeterminateError):
        await run_on(cluster, owner, lambda: users.incr(key))

    await cluster.resume(backup)

    assert 2 == await run_on(cluster, owner, lambda: users.incr(key))
    await cluster.resume(3 - owner - backup)


@pytest.mark.parametrize(("timeout", "is_overwritten"), [(0.75, True), (0.8, False), (0.9, False)])
def test_a_write_behind_one_that_times_out_takes_effect_once(
    timeout: float, is_overwritten: bool
) -> None:
    """Neither a batch nor a repair may reach the backup before the record of the increment."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        local = cluster.member(owner).map("m")
        remote = (await cluster.client(operation_timeout=timeout)).map("m")
        await remote.set("other", 0)
        replica = node_of(cluster, backup)._services.replication.replicas[0]
        await cluster.sleep(1.0)
        cluster.cut(owner, backup)
        lost = asyncio.ensure_future(remote.set("other", 1))
        await cluster.sleep(timeout - 0.02)
        increment = asyncio.ensure_future(remote.incr("n"))
        if is_overwritten:
            await cluster.sleep(0.03)
            assert 1 == await local.get("n")
            await local.set_many({"n": 100, "m": 100})
        while replica.entry("m", encode_key("n")) is None:
            await cluster.sleep(0.0002)

        await cluster.kill(owner)

        assert 1 == await increment
        assert (100 if is_overwritten else 1) == await remote.get("n")
        with pytest.raises(IndeterminateError):
            await lost

    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=timeout)


@pytest.mark.parametrize("timeout", [0.75, 0.8])
def test_a_repair_of_a_partition_without_a_timeout_passes_no_increment(timeout: float) -> None:
    """A timeout in one partition starts a repair of all, while the increment of another is still resent."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        local = node_of(cluster, owner).map("m")
        replication = node_of(cluster, backup)._services.replication
        rows = replication.partitions.table.rows
        second = next(one for one in range(1, 12) if rows[one].replicas == rows[0].replicas)
        keys = {local.partition_of(key): key for key in range(200)}
        remote = (await cluster.client(operation_timeout=timeout)).map("m")
        await remote.set(keys[0], 0)
        replica = replication.replica_of(second)
        await cluster.sleep(1.0)
        cluster.cut(owner, backup)
        lost = asyncio.ensure_future(remote.set(keys[0], 1))
        await cluster.sleep(timeout - 0.02)
        increment = asyncio.ensure_future(remote.incr(keys[second]))
        while replica.entry("m", encode_key(keys[second])) is None:
            await cluster.sleep(0.0002)

        await cluster.kill(owner)

        assert 1 == await increment
        with pytest.raises(IndeterminateError):
            await lost

    run_cluster(scenario, size=3, seed=1, partition_count=12, operation_timeout=timeout)


# -- copies that could overtake a write ------------------------------------------------------


async def kill_when_counted(cluster: TestCluster, owner: int, holder: int) -> None:
    """Kill the owner as soon as `holder` has the key "n"."""
    replicas = node_of(cluster, holder)._services.replication.replicas
    while 0 not in replicas or replicas[0].entry("m", encode_key("n")) is None:
        await cluster.sleep(0.0002)
    await cluster.kill(owner)


@pytest.mark.parametrize("later_count", [0, 1], ids=["by the copy", "by a later increment"])
def test_a_new_replica_gets_no_increment_without_its_record(later_count: int) -> None:
    """The promoted backup lacks the increment, and fetches the sum from the new replica."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, third = replicas_of_first(cluster)
        remote = (await cluster.client()).map("m")
        await remote.set("other", 0)
        await cluster.sleep(0.5)
        cluster.cut(owner, backup)
        increments = [asyncio.ensure_future(remote.incr("n"))]
        await cluster.sleep(0.01)
        killing = asyncio.ensure_future(cluster.kill(third))
        await cluster.sleep(0.1)
        increments += [asyncio.ensure_future(remote.incr("n")) for _ in range(later_count)]

        await kill_when_counted(cluster, owner, 6 - owner - backup - third)

        assert [1, 2][: 1 + later_count] == sorted(await asyncio.gather(*increments))
        await killing

    run_cluster(scenario, size=4, seed=1, partition_count=1, replica_count=3)


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_a_repair_does_not_overtake_a_rejected_increment(delay: float) -> None:
    """A backup that has stalled rejects a write with a time to live, and the writes behind it."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        remote = (await cluster.client()).map("m")
        await remote.set("other", 0)
        await cluster.pause(backup)
        await cluster.sleep(0.9)
        expiring = asyncio.ensure_future(remote.set("other", 1, ttl=100))
        increment = asyncio.ensure_future(remote.incr("n"))
        await cluster.sleep(0.3)
        await cluster.resume(backup)
        await cluster.sleep(delay)
        node_of(cluster, owner)._services.replication.request_repair(0)

        await kill_when_counted(cluster, owner, backup)

        assert 1 == await increment
        await expiring

    run_cluster(scenario, size=3, seed=1, partition_count=1)


def test_a_new_replica_that_missed_a_write_gets_no_increment_without_its_record() -> None:
    """The joining member no longer receives writes, so its transfer must not continue."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        remote = (await cluster.client()).map("m")
        await remote.set_many({key: bytes(20_000) for key in range(100)})
        await remote.set("n", 0)
        forbid_tunnels(cluster)
        joining = (await cluster.add_member()).index
        cluster.link(owner, joining, latency=0.01)
        replicas = node_of(cluster, joining)._services.replication.replicas
        while 0 not in replicas or not replicas[0].entry_count:
            await cluster.sleep(0.0002)
        await cluster.pause(joining)
        missed = asyncio.ensure_future(remote.set("other", 1))
        await cluster.sleep(1.1)
        cluster.cut(owner, backup)
        increment = asyncio.ensure_future(remote.incr("n"))
        await cluster.sleep(0.01)
        await cluster.resume(joining)

        await kill_when_counted(cluster, owner, joining)

        assert 1 == await increment
        await missed

    run_cluster(scenario, size=2, seed=1, partition_count=1, replica_count=3, chunk_bytes=65536)


@pytest.mark.parametrize("write_quorum", [1, 2])
def test_a_new_replica_gets_the_record_of_an_acknowledged_increment(write_quorum: int) -> None:
    """The response is lost. The promoted backup lags, and fetches the sum from the new replica first."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup, third = replicas_of_first(cluster)
        client = await cluster.client()
        await client.map("m").set("other", 0)
        await cluster.sleep(0.5)
        forbid_tunnels(cluster)
        cluster.cut(owner, backup)
        cluster.cut(owner, client.index)
        cluster.link(third, backup, latency=0.005)
        increment = asyncio.ensure_future(client.map("m").incr("n"))
        await cluster.sleep(0.01)

        await kill_when_counted(cluster, owner, (await cluster.add_member()).index)

        assert 1 == await increment

    run_cluster(
        scenario, size=3, seed=1, partition_count=1, replica_count=4, write_quorum=write_quorum
    )


def test_an_unreachable_backup_is_removed_under_a_short_timeout() -> None:
    """The write times out before it can report the backup, and the partition rejects all later ones."""

    async def scenario(cluster: TestCluster) -> None:
        owner, backup = replicas_of_first(cluster)
        counts = cluster.member(owner).map("m")
        await counts.set("n", 0)
        forbid_tunnels(cluster)
        cluster.cut(owner, backup)
        with pytest.raises(IndeterminateError):
            await counts.incr("n")

        await cluster.sleep(7)

        assert 2 == await counts.incr("n")

    run_cluster(scenario, size=3, seed=1, partition_count=1, operation_timeout=0.5)


@cluster_test("simulated", size=3, partition_count=16)
async def test_a_removal_shares_no_operation_id_with_later_writes(
    cluster: TestCluster,
) -> None:
    """It uses one id for each partition. A write with the same id would count as its retry."""
    nodes = [node_of(cluster, index) for index in range(3)]
    users = cluster.member(0).map("users")
    await users.set_many(dict.fromkeys(range(100), 1))

    assert 100 == await cluster.member(0).run(
        lambda node: node.map("users").clear(delete_rows=True)
    )

    replicas = [one for node in nodes for one in node._services.replication.replicas.values()]
    used = {record.id for replica in replicas for record in replica.operations.all()}
    assert max(used) == nodes[0]._services.router.operations.last


@cluster_test("simulated", size=2, partition_count=8)
async def test_a_set_on_its_owner_keeps_its_record_while_it_waits_for_the_backup(
    cluster: TestCluster,
) -> None:
    """The caller may still retry it on the next owner, so it must not report the operation as over."""
    owner = await cluster.owner_of(partition_of(cluster))
    services = node_of(cluster, owner)._services
    cluster.link(owner, 1 - owner, latency=0.1)

    writing = asyncio.ensure_future(cluster.member(owner).map("users").set(KEY, 1))
    await cluster.sleep(0.05)

    (operation,) = services.replication.replicas[partition_of(cluster)].operations.recent
    assert [operation] == list(services.router.operations.under_way)
    assert await writing
