"""Pipelines send one message per member and return an outcome for each operation."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from cache.cluster import LimitsConfig, MutableEntry, Node, StoreConfig
from cache.cluster.maps.messages import Pipelined
from cache.errors import (
    BatchError,
    CacheError,
    ClosedError,
    CodecError,
    IndeterminateError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    StoreError,
    WrongTypeError,
)
from cache.keys import Key
from cache.testing import RecordingStore, TestCluster, cluster_test, run_cluster
from tests.integration.inside import run_on

KEYS = [f"key-{number}" for number in range(60)]
SMALL_FRAMES = LimitsConfig(value_bytes_max=8 * 1024, key_bytes_max=1024, frame_bytes_max=80 * 1024)


def double(entry: MutableEntry) -> int:
    """Write twice what is there."""
    entry.set(2 * entry.value)
    return int(entry.value)


async def piped(cluster: TestCluster, index: int, use: Any) -> Any:
    """Fill a pipeline of a member on that member's own loop; return what `use` returned."""
    # Any: a function of the pipeline.
    node = cluster.member(index).node

    async def body() -> Any:  # Any: as above
        async with node.map("users").pipeline() as batch:
            return use(batch)

    return await run_on(cluster, index, body)


def count_messages(node: Node) -> list[int]:
    """Count the operations of each pipeline message that this member sends from now on."""
    sent: list[int] = []
    call = node._rpc.call

    def counted(to: Any, request: Any, **options: Any) -> Any:  # Any: passed on
        if isinstance(request, Pipelined):
            sent.append(len(request.requests))
        return call(to, request, **options)

    node._rpc.call = counted  # type: ignore[method-assign]  # a spy
    return sent


@cluster_test("simulated", size=3, replica_count=2)
async def test_each_member_gets_one_message(cluster: TestCluster) -> None:
    """However many operations there are; the member's own keys need none."""
    sent = count_messages(cluster.member(0).node)
    entries = cluster.member(0).node.map("users")
    others = [key for key in KEYS if entries.owner_of(key) != cluster.member(0).id]

    def use(batch: Any) -> list[Any]:
        return [(batch.set(key, 1), batch.incr(key, 2), batch.get(key)) for key in KEYS]

    pending = await piped(cluster, 0, use)

    assert [(True, 3, 3)] * 60 == [tuple(one.result() for one in three) for three in pending]
    assert len(sent) == 2
    assert sum(sent) == 3 * len(others) > 60


@pytest.mark.slow
@cluster_test("simulated", size=3, replica_count=2)
async def test_every_operation_on_one_key_is_there(cluster: TestCluster) -> None:
    """With the same results as one by one, in order."""
    for member in cluster.members:
        member.node.register_processor("test.double", double)  # Also while it runs.

    def use(batch: Any) -> list[Any]:
        return [
            [
                batch.exists(key),
                batch.add(key, 1, ttl=100),
                batch.replace(key, 2, ttl=50),
                batch.ttl(key),
                batch.execute(key, "test.double"),
                batch.compare_and_set(key, 4, 5),
                batch.get_and_set(key, 6),
                batch.decr(key),
                batch.incr(key, 0.5),
                batch.touch(key, 9),
                batch.persist(key),
                batch.pop(key),
                batch.get(key, "gone"),
                batch.delete(key),
            ]
            for key in KEYS
        ]

    for row in await piped(cluster, 1, use):
        found = [pending.result() for pending in row]
        assert found[3] == pytest.approx(50, abs=0.1)
        assert found[:3] == [False, True, True]
        assert found[4:] == [4, True, 5, 5, 5.5, True, True, 5.5, "gone", False]


@cluster_test("simulated", size=3)
async def test_an_operation_that_fails_leaves_the_others(cluster: TestCluster) -> None:
    """The error names the key; each result says its own."""
    await cluster.member(0).map("users").set("text", "one")
    results: list[Any] = []

    def use(batch: Any) -> None:
        results.extend([batch.incr(key) for key in KEYS])
        results.append(batch.incr("text"))

    with pytest.raises(BatchError, match="1 of 61 operations failed: 'text'") as caught:
        await piped(cluster, 2, use)

    assert list(caught.value.failed) == ["text"]
    assert [1] * 60 == [pending.result() for pending in results[:-1]]
    with pytest.raises(WrongTypeError):
        results[-1].result()


@cluster_test("simulated", size=3)
async def test_a_block_that_raises_sends_nothing(cluster: TestCluster) -> None:
    """Neither does a value that cannot be stored."""
    results: list[Any] = []

    def use(batch: Any) -> None:
        results.append(batch.set("k", 1))
        batch.set("bad", object())

    with pytest.raises(CodecError):
        await piped(cluster, 0, use)

    assert await cluster.member(0).map("users").size() == 0
    with pytest.raises(ClosedError, match="not sent"):
        results[0].result()


@pytest.mark.slow
@cluster_test("simulated", size=4, replica_count=2)
async def test_a_pipeline_goes_on_when_an_owner_dies(cluster: TestCluster) -> None:
    """Operations that the batch left undone are retried, once each and in order."""
    await cluster.member(0).map("users").set_many(dict.fromkeys(KEYS, 0))
    await cluster.kill(3)

    def use(batch: Any) -> list[Any]:
        return [(batch.incr(key), batch.incr(key, 10), batch.get(key)) for key in KEYS]

    pending = await piped(cluster, 0, use)

    assert [(1, 11, 11)] * 60 == [tuple(one.result() for one in three) for three in pending]


@pytest.mark.slow
@pytest.mark.parametrize("call", ["pipeline", "get_many", "set_many", "delete_many"])
def test_a_large_batch_survives_a_failover(call: str) -> None:
    """The timeout is too short for a round trip per operation, even with 64 keys at a time."""
    items = dict.fromkeys(range(8000), 1)

    async def use(client: Any) -> None:  # Any: a client
        users = client.map("users")
        if call == "pipeline":
            async with users.pipeline() as batch:
                pending = [batch.incr("k") for _ in range(1000)]
            assert list(range(1, 1001)) == [one.result() for one in pending]
        elif call == "set_many":
            await users.set_many(dict.fromkeys(items, 2))
            assert dict.fromkeys(items, 2) == await users.get_many(items)
        elif call == "get_many":
            assert items == await users.get_many(items)
        else:
            assert len(items) == await users.delete_many([*items, "absent"])

    async def scenario(cluster: TestCluster) -> None:
        await cluster.wait_for_convergence()
        client, owner = await cluster.client(), await cluster.owner_of(0)
        await client.map("users").set_many(items)
        for member in range(3):
            cluster.link(member, client.index, latency=0.1)

        started_at = cluster.now()
        running = asyncio.ensure_future(client.run(use))
        await cluster.kill(owner)
        await running

        assert cluster.now() - started_at < 5.0

    run_cluster(scenario, size=3, partition_count=1, replica_count=2)


def key_of(cluster: TestCluster, owner: int) -> str:
    """Return a key that a member owns."""
    entries = cluster.member(0).node.map("users")
    return next(key for key in KEYS if entries.owner_of(key) == cluster.member(owner).id)


def refuse(cluster: TestCluster, owner: int, error: CacheError, *, times: int) -> list[int]:
    """Let a member refuse so many writes; return their partitions."""
    structures: Any = cluster.member(owner).node._services.map_owner  # Any: looked into
    admit = structures._replication.admit
    refused: list[int] = []

    def sometimes(partition: int, **options: bool) -> Any:  # Any: passed on
        if len(refused) < times:
            refused.append(partition)
            raise error
        return admit(partition, **options)

    structures._replication.admit = sometimes
    return refused


# -- order -----------------------------------------------------------------------------------


@pytest.mark.parametrize("batch_keys_max", [4096, 1], ids=["one message", "a message for each"])
def test_no_operation_overtakes_one_that_was_refused(batch_keys_max: int) -> None:
    """All are on one key; the owner is overloaded for the first, and free again for the others."""

    async def scenario(cluster: TestCluster) -> None:
        refused = refuse(cluster, 1, OverloadedError("for a moment"), times=1)
        key = key_of(cluster, 1)

        pending = await piped(cluster, 0, lambda batch: [batch.incr(key, n) for n in (1, 10, 100)])

        assert len(refused) == 1
        assert [1, 11, 111] == [one.result() for one in pending]

    run_cluster(scenario, size=2, limits=LimitsConfig(batch_keys_max=batch_keys_max))


@cluster_test("simulated", size=2, operation_timeout=1.0)
async def test_nothing_follows_an_operation_that_may_yet_arrive(cluster: TestCluster) -> None:
    """Its time is up, and the next one on its key is not tried."""
    refused = refuse(cluster, 1, IndeterminateError("who knows"), times=1_000_000)
    key = key_of(cluster, 1)
    results: list[Any] = []  # Any: pending results

    with pytest.raises(BatchError, match="2 of 2 operations failed") as caught:
        await piped(cluster, 0, lambda batch: results.extend([batch.incr(key), batch.incr(key)]))

    assert len(refused) > 2
    assert isinstance(caught.value.failed[key], IndeterminateError)
    with pytest.raises(IndeterminateError, match="not tried after an earlier one"):
        results[1].result()


@cluster_test("simulated", size=2, limits=SMALL_FRAMES)
async def test_a_pipeline_may_have_more_bytes_than_a_message(cluster: TestCluster) -> None:
    """Operations that do not fit into the batch are sent in smaller ones."""
    values = [bytes([number]) * 8000 for number in range(20)]
    key = key_of(cluster, 1)

    def use(batch: Any) -> list[Any]:
        return [batch.get_and_set(key, value) for value in values]

    pending = await piped(cluster, 0, use)

    assert [None, *values[:-1]] == [one.result() for one in pending]


@cluster_test("simulated", size=2, limits=replace(SMALL_FRAMES, memory_bytes_max=2**19))
async def test_a_pipeline_pops_more_than_a_reply_holds(cluster: TestCluster) -> None:
    """The owner cannot keep so many results for a retry, because they exceed a quarter of its memory."""
    users = cluster.member(0).map("users")
    owner_of = cluster.member(0).node.map("users").owner_of
    keys = [key for key in range(200) if owner_of(key) == cluster.member(1).id][:30]
    values = [bytes([number]) * 8000 for number in range(len(keys))]
    await users.set_many(dict(zip(keys, values, strict=True)))

    pending = await piped(cluster, 0, lambda batch: [batch.pop(key) for key in keys])

    assert values == [one.result() for one in pending]


def length(entry: MutableEntry) -> int:
    """Return the length of the value."""
    return len(entry.value)


@pytest.mark.sim
@pytest.mark.parametrize("has_store", [False, True])
def test_small_results_of_large_values_share_one_reply(*, has_store: bool) -> None:
    async def scenario(cluster: TestCluster) -> None:
        key = key_of(cluster, 1)
        cluster.member(1).node.register_processor("size", length)
        await cluster.member(0).map("users").set(key, bytes(8000))
        sent = count_messages(cluster.member(0).node)

        pending = await piped(cluster, 0, lambda one: [one.execute(key, "size") for _ in range(30)])

        assert ([30], {8000}) == (sent, {one.result() for one in pending})

    stores = {"users": StoreConfig(store=RecordingStore(), write="through")} if has_store else {}
    run_cluster(scenario, size=2, limits=SMALL_FRAMES, stores=stores)


@pytest.mark.sim
@pytest.mark.parametrize("write", ["through", "behind"])
def test_a_pipeline_pops_more_rows_of_a_store_than_a_reply_holds(write: Any) -> None:  # Any: a mode
    rows, values = RecordingStore(), [bytes([number]) * 8000 for number in range(30)]
    rows.rows = dict(enumerate(values))

    async def scenario(cluster: TestCluster) -> None:
        caller = await cluster.add_member(data=False)

        pending = await piped(cluster, caller.index, lambda batch: [*map(batch.pop, range(30))])

        assert values == [one.result() for one in pending]

    limits = replace(SMALL_FRAMES, memory_bytes_max=2**19)
    stores = {"users": StoreConfig(store=rows, write=write)}
    run_cluster(scenario, size=1, partition_count=1, limits=limits, stores=stores)


# -- errors ----------------------------------------------------------------------------------


@pytest.mark.parametrize("owner", [0, 1], ids=["here", "elsewhere"])
def test_a_key_that_was_written_is_not_called_rejected(owner: int) -> None:
    """Two of its operations were applied, the last one was refused."""

    async def scenario(cluster: TestCluster) -> None:
        results: list[Any] = []  # Any: pending results
        key = key_of(cluster, owner)

        def use(batch: Any) -> None:
            results.extend([batch.incr(key), batch.incr(key), batch.execute(key, "unknown")])

        with pytest.raises(BatchError, match="1 of 3 operations failed") as caught:
            await piped(cluster, 0, use)

        assert type(caught.value.failed[key]) is IndeterminateError
        assert [1, 2] == [one.result() for one in results[:2]]
        with pytest.raises(RejectedError):
            results[2].result()

    run_cluster(scenario, size=2, operation_timeout=1.0)


@cluster_test("simulated", size=2)
async def test_a_key_that_was_only_read_is_called_rejected(cluster: TestCluster) -> None:
    """Each error says what became of its own key."""
    refuse(cluster, 1, NoQuorumError("too few"), times=1)
    read, written = key_of(cluster, 1), key_of(cluster, 0)

    def use(batch: Any) -> None:
        batch.incr(read)
        batch.get(read)
        batch.incr(written)

    with pytest.raises(BatchError, match="1 of 3 operations failed") as caught:
        await piped(cluster, 0, use)

    assert {read: NoQuorumError} == {key: type(error) for key, error in caught.value.failed.items()}
    assert await cluster.member(0).map("users").get(read) is None


@cluster_test("simulated", size=2)
async def test_a_pipeline_that_was_refused_is_called_rejected(cluster: TestCluster) -> None:
    """And nothing of it was applied."""
    refuse(cluster, 1, NoQuorumError("too few"), times=3)
    key = key_of(cluster, 1)

    with pytest.raises(NoQuorumError, match="3 of 3 operations failed"):
        await piped(cluster, 0, lambda batch: [batch.incr(key) for _ in range(3)])

    assert await cluster.member(0).map("users").get(key) is None


@cluster_test("simulated", size=1, member_quorum=2, partition_count=1)
async def test_each_operation_gets_the_error_that_rejects_its_pipeline(
    cluster: TestCluster,
) -> None:
    """Below the member quorum nothing is sent."""
    queued: list[Any] = []  # Any: a `Pending`

    with pytest.raises(NoQuorumError):
        await piped(cluster, 0, lambda batch: queued.append(batch.incr("n")))

    with pytest.raises(NoQuorumError):
        queued[0].result()


class Picky(RecordingStore):
    """A store that refuses one key."""

    async def store_many(self, items: Mapping[Key, Any], versions: Mapping[Key, int]) -> None:
        """See `MapStore`."""
        if "bad" in items:
            raise OSError("not this one")
        await super().store_many(items, versions)


@cluster_test("simulated", size=1, stores={"users": StoreConfig(store=Picky())})
async def test_what_a_store_refuses_fails_alone(cluster: TestCluster) -> None:
    """Also in the middle of a message."""
    with pytest.raises(BatchError, match="1 of 3 operations failed: 'bad'") as caught:
        await piped(cluster, 0, lambda batch: [batch.set(key, 1) for key in ("a", "bad", "z")])

    assert [StoreError] == [type(error) for error in caught.value.failed.values()]
    assert {"a": 1, "z": 1} == await cluster.member(0).map("users").get_many(["a", "bad", "z"])


@cluster_test("simulated", size=3, replica_count=1, operation_timeout=1.0)
async def test_a_batch_without_an_owner_says_which_keys_in_time(cluster: TestCluster) -> None:
    """All keys share one deadline, and what was stored is not called failed."""
    cluster.isolate(2)
    entries = cluster.member(0).node.map("users")
    lost = {key for key in KEYS if entries.owner_of(key) == cluster.member(2).id}
    started_at = cluster.now()

    with pytest.raises(BatchError) as caught:
        await cluster.member(0).map("users").set_many(dict.fromkeys(KEYS, 1))

    assert cluster.now() - started_at <= 1.01
    assert set(caught.value.failed) == lost != set()
    for key in set(KEYS) - lost:
        assert await cluster.member(0).map("users").get(key) == 1


class SlowToLoad(RecordingStore):
    """Holds up the first attempt of a pipeline at the key "slow"."""

    async def load(self, key: Key) -> None:
        if key == "slow":
            await asyncio.wait([asyncio.Future[None]()], timeout=3.5)


@cluster_test(
    "simulated",
    size=2,
    partition_count=1,
    operation_timeout=4.0,
    stores={"users": StoreConfig(store=SlowToLoad(), write=None, timeout=4.0)},
)
async def test_an_operation_whose_retry_raised_does_not_run_later(cluster: TestCluster) -> None:
    """The first attempt reaches the increment after the retries have made the value a number."""
    caller = 1 - await cluster.owner_of(0)
    users = cluster.member(caller).map("users")
    await users.set("k", "text")

    with pytest.raises(BatchError):
        await piped(cluster, caller, lambda b: [b.get("slow"), b.incr("k"), b.set("k", 1)])
    await cluster.sleep(1.0)

    assert 1 == await users.get("k")


class RejectsOnce(SlowToLoad):
    """Rejects every other write of the value "first"."""

    rejects = False

    async def store(self, key: Key, value: object, version: int) -> None:
        if value == "first":
            self.rejects = not self.rejects
            if self.rejects:
                raise ValueError("busy")


@cluster_test(
    "simulated",
    size=2,
    partition_count=1,
    operation_timeout=4.0,
    stores={"users": StoreConfig(store=RejectsOnce(), timeout=4.0)},
)
async def test_no_write_overtakes_one_whose_retry_was_rejected(cluster: TestCluster) -> None:
    """The first attempt may still apply the earlier write."""
    caller = 1 - await cluster.owner_of(0)

    with pytest.raises(BatchError):
        await piped(
            cluster, caller, lambda b: [b.get("slow"), b.set("k", "first"), b.set("k", "last")]
        )
    await cluster.sleep(1.0)

    assert "last" == await cluster.member(caller).map("users").get("k")


@cluster_test("simulated", size=2, partition_count=1)
async def test_a_cancelled_pipeline_does_not_call_its_operations_unsent(
    cluster: TestCluster,
) -> None:
    """A caller that trusted "not sent" would repeat the increment."""
    owner = await cluster.owner_of(0)
    users = cluster.member(1 - owner).node.map("users")
    await cluster.pause(owner)

    async def give_up() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2), users.pipeline() as batch:
                visits = batch.incr("visits")
        with pytest.raises(IndeterminateError, match="cancelled"):
            visits.result()

    await run_on(cluster, 1 - owner, give_up)
    await cluster.resume(owner)

    assert 1 == await cluster.member(1 - owner).map("users").get("visits")
